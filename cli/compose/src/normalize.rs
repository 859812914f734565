//! Validates a file against the schema, and rewrites every value in its long syntax.
//!
//! Zero and empty values stay until the files are merged, because they override earlier ones. [`finish`] removes them.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json, json};
use shoal_protocol::spec::device_request::COUNT_ALL;
use shoal_protocol::text::units::{Bytes, Nanos, go_duration};

use crate::budget::Budget;
use crate::error::Fault;
use crate::merge::deduplicate;
use crate::schema::{Field, Kind, find};
use crate::tree::{INTERNAL_PREFIX, MERGED, entries_mut, text, texts};
use crate::yaml::{NO_BREAK_SPACE, NO_BREAK_SPACE_HINT, Node, Value, as_text, parse_integer};

mod short_syntax;

/// Normalizes values, and charges the budget for those that grow.
pub(crate) struct Normalizer<'a>(pub(crate) &'a Budget);

impl Normalizer<'_> {
    /// Normalizes an object with these fields.
    pub(crate) fn object(&self, node: &Node, fields: &[Field]) -> Result<Json, Fault> {
        let entries = match &node.value {
            Value::Null => return Ok(json!({})),
            Value::Map(entries) => entries,
            other => return Err(type_error(node.line, "a mapping", other)),
        };

        let mut object = Map::new();
        for (name, item) in entries {
            let kind = match find(fields, name) {
                Some(field) => &field.kind,
                None if allows_unknown_key(name, fields) => &Kind::Any,
                None => return Err(Fault::on_line(item.line, unknown_key(name, fields))),
            };

            if item.value != Value::Null {
                let value = self.value(item, kind).map_err(|fault| fault.within(name))?;
                object.insert(name.clone(), value);
            } else if matches!(kind, Kind::Command | Kind::Any) {
                // A null command overrides that of an earlier file.
                object.insert(name.clone(), Json::Null);
            }
        }
        Ok(Json::Object(object))
    }

    fn value(&self, node: &Node, kind: &Kind) -> Result<Json, Fault> {
        let fields = kind.fields();
        match (kind, &node.value) {
            (Kind::Any, value) => Ok(value.to_json()),
            (
                Kind::Text
                | Kind::TextOrNumber
                | Kind::OneOf(_)
                | Kind::Bool
                | Kind::Integer
                | Kind::FileMode,
                _,
            )
            | (Kind::Ratio | Kind::Duration | Kind::Size | Kind::Bytes, _) => scalar(node, kind),
            // Commands are split after merging, so that only those in use are refused.
            (Kind::Command, Value::Text(text)) => Ok(json!(text)),
            (Kind::HealthTest, Value::Text(text)) => Ok(json!(["CMD-SHELL", text])),
            (Kind::TextsOrOne, Value::Text(text)) => Ok(json!([text])),
            (Kind::Texts | Kind::TextsOrOne | Kind::Command | Kind::HealthTest, _)
            | (Kind::DependsOn, Value::List(_)) => list(node, |item| scalar(item, &Kind::Text)),
            (Kind::TextsOrNumbers, _) => list(node, |item| scalar(item, &Kind::TextOrNumber)),
            (Kind::Labels | Kind::Environment | Kind::Options, _) => pairs(node, kind),
            (Kind::Hosts, _) => self.hosts(node),
            (Kind::Ports, _) => list(node, |item| self.ports(item)).map(flatten),
            (Kind::Mounts, _) => list(node, |item| self.mount(item)),
            (Kind::Devices, _) => list(node, |item| self.device(item)),
            (Kind::Networks, Value::List(_)) => {
                let names = self.value(node, &Kind::Texts)?;
                Ok(texts(&names).map(|name| (name, Json::Null)).collect())
            }
            (Kind::Networks, _) => named(node, |item| match item.value {
                Value::Null => Ok(Json::Null),
                _ => self.object(item, fields),
            }),
            (Kind::Ulimits, _) => named(node, |item| match item.value {
                Value::Map(_) => self.object(item, fields),
                _ => scalar(item, &Kind::Integer),
            }),
            (Kind::External, _) => external(node),
            (Kind::Shorthand(fields), Value::Text(_)) => {
                let first = &fields[0];
                let value = self.value(node, &first.kind)?;
                self.0.copy(&json!({first.name: value}))
            }
            (Kind::Object(_) | Kind::Shorthand(_), _) => self.object(node, fields),
            (Kind::Shorthands(fields), Value::List(_)) => {
                list(node, |item| self.value(item, &Kind::Shorthand(fields)))
            }
            (Kind::Shorthands(fields), _) => {
                Ok(json!([self.value(node, &Kind::Shorthand(fields))?]))
            }
            (Kind::Count, Value::Text(text)) if text == "all" => Ok(json!(COUNT_ALL)),
            (Kind::Count, _) => scalar(node, &Kind::Integer),
            (Kind::Gpus, Value::Text(text)) if text == "all" => Ok(json!([{"count": COUNT_ALL}])),
            (Kind::Gpus, value) if !matches!(value, Value::List(_)) => {
                Err(type_error(node.line, "'all' or a list", value))
            }
            (Kind::Objects(_) | Kind::Gpus, _) => list(node, |item| self.object(item, fields)),
            (Kind::Named(_) | Kind::DependsOn, _) => named(node, |item| self.object(item, fields)),
        }
    }
}

/// Reports whether an object may have a key that is not among its fields: an extension, or any key of `build`.
fn allows_unknown_key(name: &str, fields: &[Field]) -> bool {
    let is_build = find(fields, "dockerfile").is_some();
    name.starts_with("x-") || (is_build && !name.starts_with(INTERNAL_PREFIX))
}

/// Fills in the defaults of `depends_on` in a project. They must not override the values of its earlier files.
pub(crate) fn add_defaults(tree: &mut Json) {
    let dependencies =
        entries_mut(tree, "services").flat_map(|(_, service)| entries_mut(service, "depends_on"));
    for dependency in dependencies.filter_map(|(_, dependency)| dependency.as_object_mut()) {
        dependency
            .entry("condition")
            .or_insert(json!("service_started"));
        dependency.entry("required").or_insert(json!(true));
    }
}

/// Removes duplicates, and zero or empty values that mean the same as missing ones, from a merged object.
pub(crate) fn finish(object: &mut Json, fields: &[Field]) {
    let Json::Object(entries) = object else {
        return;
    };

    entries.retain(|name, value| {
        let Some(field) = find(fields, name) else {
            return true;
        };
        finish_field(value, field);
        !value.is_null() && (field.keeps_zero || !is_zero(value, &field.kind))
    });

    // `docker stack` sorts the mounts of a merged service. The order has no meaning, but changing it replaces tasks.
    if entries.contains_key(MERGED)
        && let Some(Json::Array(mounts)) = entries.get_mut("volumes")
    {
        mounts.sort_by(|one, other| text(&one["target"]).cmp(text(&other["target"])));
    }
}

/// Applies [`finish`] to the value of one field.
fn finish_field(value: &mut Json, field: &Field) {
    deduplicate(value, field);

    let nested = field.kind.fields();
    match (&field.kind, value) {
        // An empty item comes from a variable without a value.
        (Kind::TextsOrOne, Json::Array(items)) => items.retain(|item| item != ""),
        (_, Json::Array(items)) => {
            for item in items {
                finish(item, nested);
            }
        }
        (kind, Json::Object(items)) if kind.is_keyed() => {
            for item in items.values_mut() {
                finish(item, nested);
            }
        }
        (_, value) => finish(value, nested),
    }
}

/// Normalizes each item of a list.
fn list(node: &Node, normalize: impl Fn(&Node) -> Result<Json, Fault>) -> Result<Json, Fault> {
    let Value::List(items) = &node.value else {
        return Err(type_error(node.line, "a list", &node.value));
    };
    items
        .iter()
        .enumerate()
        .map(|(index, item)| normalize(item).map_err(|fault| fault.at(index)))
        .collect()
}

/// Concatenates a list of lists.
fn flatten(mut lists: Json) -> Json {
    lists
        .as_array_mut()
        .into_iter()
        .flatten()
        .filter_map(Json::as_array_mut)
        .flat_map(std::mem::take)
        .collect()
}

/// Normalizes each value of a mapping whose keys are user-defined names.
fn named(node: &Node, normalize: impl Fn(&Node) -> Result<Json, Fault>) -> Result<Json, Fault> {
    let Value::Map(entries) = &node.value else {
        return Err(type_error(node.line, "a mapping", &node.value));
    };

    let mut object = Map::new();
    for (name, item) in entries {
        if !is_valid_name(name) {
            let reason = format!(
                "the name '{name}' may only have letters, digits, '.', '_' and '-'{}",
                hint(name)
            );
            return Err(Fault::on_line(item.line, reason));
        }
        let value = normalize(item).map_err(|fault| fault.within(name))?;
        object.insert(name.clone(), value);
    }
    Ok(Json::Object(object))
}

fn is_valid_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || "._-".contains(char))
}

/// Returns a hint to append to a message if `text` contains a no-break space, which is invisible.
fn hint(text: &str) -> String {
    if text.contains(NO_BREAK_SPACE) {
        format!("; it has {NO_BREAK_SPACE_HINT}")
    } else {
        String::new()
    }
}

/// Parses a duration. Compose also allows weeks and days before Go's units.
fn parse_duration(mut text: &str) -> Option<u64> {
    let mut total = 0u64;
    for (unit, hours) in [('w', 7 * 24), ('d', 24)] {
        if let Some((count, rest)) = text.split_once(unit) {
            // Parse the count as a number of hours, and scale it to the unit.
            let Nanos(nanos) = format!("{count}h").parse().ok()?;
            total = total.checked_add(nanos.checked_mul(hours)?)?;
            text = if rest.is_empty() { "0" } else { rest };
        }
    }

    let Nanos(rest) = text.parse().ok()?;
    total
        .checked_add(rest)
        .filter(|nanos| i64::try_from(*nanos).is_ok())
}

/// Reports whether Docker's client omits a value.
fn is_zero(value: &Json, kind: &Kind) -> bool {
    match value {
        Json::Null => true,
        Json::Bool(value) => !value,
        Json::Number(number) => number.as_f64() == Some(0.0),
        Json::String(text) => match kind {
            Kind::Duration => text == "0s",
            Kind::Size => text == "0",
            _ => text.is_empty(),
        },
        Json::Array(items) => items.is_empty(),
        Json::Object(entries) => entries.is_empty(),
    }
}

fn type_error(line: usize, expected: &str, value: &Value) -> Fault {
    let hint = hint(&as_text(value).unwrap_or_default());
    Fault::on_line(
        line,
        format!("expected {expected}, not {}{hint}", value.describe()),
    )
}

/// Returns the message for an unknown key, with the most likely cause.
fn unknown_key(name: &str, fields: &[Field]) -> String {
    if name.contains(NO_BREAK_SPACE) {
        return format!("unknown key '{name}'{}", hint(name));
    }

    let closest = fields
        .iter()
        .map(|field| (strsim::jaro(name, field.name), field.name))
        .max_by(|one, other| one.0.total_cmp(&other.0));
    if let Some((similarity, known)) = closest
        && similarity > 0.8
    {
        return format!("unknown key '{name}'; did you mean '{known}'?");
    }

    let is_top_level = fields.iter().any(|field| field.name == "services");
    if is_top_level {
        format!("unknown key '{name}'; if it is a service, it belongs below services")
    } else {
        format!("unknown key '{name}'")
    }
}

fn scalar(node: &Node, kind: &Kind) -> Result<Json, Fault> {
    let text = as_text(&node.value);
    match kind {
        Kind::Bool => require(
            node,
            "true or false",
            text.and_then(|text| parse_bool(&text)),
        ),
        Kind::FileMode if matches!(node.value, Value::Text(_)) => {
            let mode =
                text.and_then(|text| u32::from_str_radix(text.trim_start_matches("0o"), 8).ok());
            require(node, "an octal mode such as 0440", mode)
        }
        // Docker accepts -1 for no limit.
        Kind::Size if text.as_deref() == Some("-1") => Ok(json!("0")),
        Kind::Integer | Kind::FileMode => {
            let number = text.and_then(|text| i64::try_from(parse_integer(&text)?).ok());
            require(node, "a whole number", number)
        }
        Kind::Ratio => {
            let number = text
                .and_then(|text| text.parse::<f64>().ok())
                .filter(|number| number.is_finite());
            require(node, "a number", number)
        }
        Kind::Duration => {
            let duration = text.and_then(|text| parse_duration(&text)).map(go_duration);
            require(node, "a duration such as 10s, 1m30s or 500ms", duration)
        }
        Kind::Size | Kind::Bytes => {
            let bytes = text
                .and_then(|text| text.parse::<Bytes>().ok())
                .map(|bytes| match kind {
                    Kind::Bytes => json!(bytes.0),
                    _ => json!(bytes.0.to_string()),
                });
            require(node, "a size such as 512m or 1.5g", bytes)
        }
        Kind::OneOf(words) => {
            let word = text.filter(|text| text.is_empty() || words.contains(&text.as_str()));
            require(node, &format!("one of {}", words.join(", ")), word)
        }
        Kind::TextOrNumber => require(node, "a string or number", text),
        _ => strict_text(node),
    }
}

/// Returns the value that was parsed from `node`, or else an error that says what was `expected`.
fn require(node: &Node, expected: &str, parsed: Option<impl Into<Json>>) -> Result<Json, Fault> {
    match parsed {
        Some(value) => Ok(value.into()),
        None => Err(type_error(node.line, expected, &node.value)),
    }
}

/// Returns a string. Unlike [`as_text`], it refuses other scalars.
fn strict_text(node: &Node) -> Result<Json, Fault> {
    if let Value::Text(text) = &node.value {
        return Ok(json!(text));
    }

    let is_scalar = as_text(&node.value).is_some();
    let quotes = if is_scalar { "; put it in quotes" } else { "" };
    Err(Fault::on_line(
        node.line,
        format!("expected a string, not {}{quotes}", node.value.describe()),
    ))
}

/// Parses a boolean of YAML 1.1, as Compose does with the value of a variable. Source: yaml.org/type/bool.
fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "y" | "yes" | "true" | "on" => Some(true),
        "n" | "no" | "false" | "off" => Some(false),
        _ => None,
    }
}

/// Normalizes a mapping to strings, or a list of `NAME=VALUE`. A missing value is `null` for a variable, and empty for
/// a label.
fn pairs(node: &Node, kind: &Kind) -> Result<Json, Fault> {
    let may_be_list = !matches!(kind, Kind::Options);
    let missing = if matches!(kind, Kind::Environment) {
        Json::Null
    } else {
        json!("")
    };

    match &node.value {
        Value::Map(entries) => pairs_from_mapping(entries, &missing),
        Value::List(items) if may_be_list => pairs_from_list(items, &missing),
        other if may_be_list => Err(type_error(node.line, "a mapping or a list", other)),
        other => Err(type_error(node.line, "a mapping", other)),
    }
}

fn pairs_from_mapping(entries: &BTreeMap<String, Node>, missing: &Json) -> Result<Json, Fault> {
    let mut object = Map::new();
    for (name, item) in entries {
        let value = match as_text(&item.value) {
            Some(_) if item.value == Value::Null => missing.clone(),
            Some(text) => text.into(),
            None => return Err(type_error(item.line, "a string", &item.value).within(name)),
        };
        object.insert(name.clone(), value);
    }
    Ok(Json::Object(object))
}

fn pairs_from_list(items: &[Node], missing: &Json) -> Result<Json, Fault> {
    let mut object = Map::new();
    for (index, item) in items.iter().enumerate() {
        let Value::Text(text) = &item.value else {
            return Err(type_error(item.line, "NAME=VALUE", &item.value).at(index));
        };
        // An empty item comes from a variable without a value.
        if text.is_empty() {
            continue;
        }

        match text.split_once('=') {
            Some((name, value)) => object.insert(name.to_owned(), value.into()),
            None => object.insert(text.clone(), missing.clone()),
        };
    }
    Ok(Json::Object(object))
}

/// Returns `true`, or the name in the older form `external: {name: …}`.
fn external(node: &Node) -> Result<Json, Fault> {
    match &node.value {
        Value::Map(entries) => Ok(entries
            .get("name")
            .and_then(|name| as_text(&name.value))
            .map_or(json!(true), Json::from)),
        _ => scalar(node, &Kind::Bool),
    }
}
