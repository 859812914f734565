//! Checks a file against the keys that exist, and brings every value into one form.
//!
//! The result has the long forms only, without values that say nothing, so that merging and converting need no cases.

use std::collections::BTreeSet;

use serde_json::{Map, Value as Json, json};
use shoal_protocol::units::{Bytes, Nanos, go_duration};
use shoal_protocol::words::{self, Dialect};

use crate::error::Fault;
use crate::schema::{ATTACHMENT, Field, Kind, ULIMIT};
use crate::yaml::{Node, Value, as_text, whole};

mod short_syntax;

pub(crate) use short_syntax::host_ip;

pub(crate) use short_syntax::is_path;

/// What is worth telling the user about a file.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    /// Keys without effect.
    pub(crate) ignored: BTreeSet<String>,
    /// Warnings about anything else.
    pub(crate) warnings: BTreeSet<String>,
}

impl Notes {
    /// Returns the warnings in Docker's words, where it has them.
    pub(crate) fn into_warnings(self) -> Vec<String> {
        let ignored: Vec<String> = self.ignored.into_iter().collect();
        let first = (!ignored.is_empty()).then(|| format!("Ignoring unsupported options: {}", ignored.join(", ")));
        first.into_iter().chain(self.warnings).collect()
    }

    /// Returns a value in its one form; `null` if there is none.
    pub(crate) fn shape(&mut self, node: &Node, kind: &Kind) -> Result<Json, Fault> {
        if node.value == Value::Null && !matches!(kind, Kind::Any) {
            return Ok(Json::Null);
        }
        match kind {
            Kind::Any => Ok(plain(&node.value)),
            Kind::Ignored => Ok(Json::Null),
            Kind::Refused(reason) => Err(Fault::new(node.line, format!("this key is not supported: {reason}"))),
            Kind::Text | Kind::Number | Kind::Bool | Kind::Whole | Kind::Ratio => scalar(node, kind),
            Kind::Duration | Kind::Size | Kind::Bytes | Kind::Word(_) => scalar(node, kind),
            Kind::Texts => texts(node, false, false),
            Kind::TextsOrOne => texts(node, true, false),
            Kind::TextsOrNumbers => texts(node, false, true),
            Kind::Command => match &node.value {
                Value::Text(text) => {
                    words::split(text, Dialect::Stack).map(Json::from).map_err(|reason| Fault::new(node.line, reason))
                }
                _ => texts(node, false, false),
            },
            Kind::Test => match &node.value {
                Value::Text(text) => Ok(json!(["CMD-SHELL", text])),
                _ => texts(node, false, false),
            },
            Kind::Labels => pairs(node, true, false),
            Kind::Environment => pairs(node, true, true),
            Kind::Options => pairs(node, false, false),
            Kind::Hosts => short_syntax::hosts(node),
            Kind::Ports => self.ports(node),
            Kind::Mounts => self.mounts(node),
            Kind::Files => self.files(node),
            Kind::Networks => self.networks(node),
            Kind::Ulimits => self.ulimits(node),
            Kind::External => external(node),
            Kind::Order => self.order(node),
            Kind::Object(fields) => self.object(node, fields),
            Kind::Objects(fields) => self.list(node, |notes, item| notes.object(item, fields)),
            Kind::Named(fields) => self.named(node, |notes, item| notes.object(item, fields)),
        }
    }

    pub(crate) fn object(&mut self, node: &Node, fields: &[Field]) -> Result<Json, Fault> {
        let entries = match &node.value {
            Value::Null => return Ok(json!({})),
            Value::Map(entries) => entries,
            Value::Text(text) if fields.first().is_some_and(|field| field.name == "context") => {
                return Ok(json!({"context": text}));
            }
            other => return Err(wrong(node.line, "a mapping", other)),
        };
        let mut object = Map::new();
        for (name, item) in entries {
            let Some(field) = fields.iter().find(|field| field.name == name) else {
                if name.starts_with("x-") {
                    object.insert(name.clone(), plain(&item.value));
                    continue;
                }
                if fields.first().is_some_and(|field| field.name == "context") {
                    continue; // nothing of `build` has an effect
                }
                return Err(Fault::new(item.line, unknown(name, fields)));
            };
            if matches!(field.kind, Kind::Ignored) {
                self.ignored.insert(name.clone());
            }
            let value = self.shape(item, &field.kind).map_err(|fault| fault.within(name))?;
            if !value.is_null() && (field.keeps_zero || !is_zero(&value, &field.kind)) {
                object.insert(name.clone(), value);
            }
        }
        Ok(Json::Object(object))
    }

    /// Shapes each item of a list.
    fn list<F>(&mut self, node: &Node, mut shape: F) -> Result<Json, Fault>
    where
        F: FnMut(&mut Self, &Node) -> Result<Json, Fault>,
    {
        let Value::List(items) = &node.value else { return Err(wrong(node.line, "a list", &node.value)) };
        let shape = |(place, item)| shape(self, item).map_err(|fault: Fault| fault.at(place));
        items.iter().enumerate().map(shape).collect()
    }

    /// Shapes each value of a mapping.
    fn named<F>(&mut self, node: &Node, mut shape: F) -> Result<Json, Fault>
    where
        F: FnMut(&mut Self, &Node) -> Result<Json, Fault>,
    {
        let Value::Map(entries) = &node.value else { return Err(wrong(node.line, "a mapping", &node.value)) };
        let mut object = Map::new();
        for (name, item) in entries {
            if name.is_empty() || !name.chars().all(|char| char.is_ascii_alphanumeric() || "._-".contains(char)) {
                let reason = format!("the name '{name}' may only have letters, digits, '.', '_' and '-'");
                return Err(Fault::new(item.line, reason));
            }
            object.insert(name.clone(), shape(self, item).map_err(|fault| fault.within(name))?);
        }
        Ok(Json::Object(object))
    }

    fn networks(&mut self, node: &Node) -> Result<Json, Fault> {
        if matches!(node.value, Value::List(_)) {
            let names = texts(node, false, false)?;
            let names = names.as_array().into_iter().flatten().filter_map(Json::as_str);
            return Ok(names.map(|name| (name.to_owned(), Json::Null)).collect());
        }
        self.named(node, |notes, item| match item.value {
            Value::Null => Ok(Json::Null),
            _ => {
                let attachment = notes.object(item, ATTACHMENT)?;
                // Swarm chooses the addresses of tasks.
                let fixed = ["ipv4_address", "ipv6_address"].into_iter().filter(|key| attachment.get(key).is_some());
                notes.ignored.extend(fixed.map(str::to_owned));
                Ok(attachment)
            }
        })
    }

    fn ulimits(&mut self, node: &Node) -> Result<Json, Fault> {
        self.named(node, |notes, item| match item.value {
            Value::Map(_) => notes.object(item, ULIMIT),
            _ => scalar(item, &Kind::Whole),
        })
    }

    fn order(&mut self, node: &Node) -> Result<Json, Fault> {
        const CONDITIONS: [&str; 3] = ["service_started", "service_healthy", "service_completed_successfully"];
        if matches!(node.value, Value::List(_)) {
            return texts(node, false, false);
        }
        self.named(node, |_, item| {
            let Value::Map(entries) = &item.value else { return Err(wrong(item.line, "a mapping", &item.value)) };
            let condition = entries.get("condition").map(|node| as_text(&node.value).unwrap_or_default());
            let condition = condition.unwrap_or_else(|| CONDITIONS[0].to_owned());
            if !CONDITIONS.contains(&condition.as_str()) {
                let reason = format!("unknown condition '{condition}', expected one of {}", CONDITIONS.join(", "));
                return Err(Fault::new(item.line, reason).within("condition"));
            }
            let is_required = entries.get("required").is_none_or(|node| node.value != Value::Bool(false));
            Ok(json!({"condition": condition, "required": is_required}))
        })
    }
}

/// Returns true for a value that Docker's client leaves out.
pub(crate) fn is_zero(value: &Json, kind: &Kind) -> bool {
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

pub(crate) fn wrong(line: usize, expected: &str, value: &Value) -> Fault {
    Fault::new(line, format!("expected {expected}, not {}", value.name()))
}

fn unknown(name: &str, fields: &[Field]) -> String {
    let is_file = fields.iter().any(|field| field.name == "services");
    let best = fields.iter().map(|field| (strsim::jaro(name, field.name), field.name));
    match best.max_by(|one, other| one.0.total_cmp(&other.0)) {
        Some((likeness, known)) if likeness > 0.8 => format!("unknown key '{name}'; did you mean '{known}'?"),
        _ if is_file => format!("unknown key '{name}'; if it is a service, it belongs below services"),
        _ => format!("unknown key '{name}'"),
    }
}

fn scalar(node: &Node, kind: &Kind) -> Result<Json, Fault> {
    let line = node.line;
    let text = match &node.value {
        Value::List(_) | Value::Map(_) => None,
        value => as_text(value),
    };
    let read = |expected: &str, value: Option<Json>| value.ok_or_else(|| wrong(line, expected, &node.value));
    match kind {
        Kind::Bool => read("true or false", text.and_then(|text| bool_of(&text)).map(Json::Bool)),
        Kind::Whole => {
            // Texts too are octal with a leading zero, as people quote the modes of files.
            let number = text.and_then(|text| i64::try_from(whole(&text)?).ok());
            read("a whole number", number.map(Json::from))
        }
        Kind::Ratio => {
            let number = text.and_then(|text| text.parse::<f64>().ok()).filter(|number| number.is_finite());
            read("a number", number.map(Json::from))
        }
        Kind::Duration => {
            let nanos = text.and_then(|text| text.parse::<Nanos>().ok());
            read("a duration such as 10s, 1m30s or 500ms", nanos.map(|nanos| go_duration(nanos.0).into()))
        }
        Kind::Size | Kind::Bytes => {
            let bytes = text.and_then(|text| text.parse::<Bytes>().ok()).map(|bytes| match kind {
                Kind::Bytes => json!(bytes.0),
                _ => json!(bytes.0.to_string()),
            });
            read("a size such as 512m or 1.5g", bytes)
        }
        Kind::Word(words) => {
            let word = text.filter(|text| text.is_empty() || words.contains(&text.as_str()));
            read(&format!("one of {}", words.join(", ")), word.map(Json::from))
        }
        Kind::Number => read("a text or number", text.map(Json::from)),
        _ => match &node.value {
            Value::Text(text) => Ok(json!(text)),
            other => {
                let quotes = if text.is_some() { "; put it in quotes" } else { "" };
                Err(Fault::new(line, format!("expected a text, not {}{quotes}", other.name())))
            }
        },
    }
}

/// Source: yaml.org/type/bool, as variables are always texts.
fn bool_of(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "y" | "yes" | "true" | "on" => Some(true),
        "n" | "no" | "false" | "off" => Some(false),
        _ => None,
    }
}

fn texts(node: &Node, may_be_one: bool, may_be_numbers: bool) -> Result<Json, Fault> {
    let kind = if may_be_numbers { Kind::Number } else { Kind::Text };
    match &node.value {
        Value::List(items) => {
            let read = |(place, item)| scalar(item, &kind).map_err(|fault| fault.at(place));
            items.iter().enumerate().map(read).collect()
        }
        Value::Text(text) if may_be_one => Ok(json!([text])),
        other => Err(wrong(node.line, if may_be_one { "a text or a list of them" } else { "a list" }, other)),
    }
}

/// Reads a mapping to texts, or a list of `NAME=VALUE`. A name without a value has `null` if `may_be_null`, else an
/// empty text.
pub(crate) fn pairs(node: &Node, may_be_list: bool, may_be_null: bool) -> Result<Json, Fault> {
    let empty = || if may_be_null { Json::Null } else { json!("") };
    let mut object = Map::new();
    match &node.value {
        Value::Map(entries) => {
            for (name, item) in entries {
                let text = as_text(&item.value).ok_or_else(|| wrong(item.line, "a text", &item.value).within(name))?;
                object.insert(name.clone(), if item.value == Value::Null { empty() } else { text.into() });
            }
        }
        Value::List(items) if may_be_list => {
            for (place, item) in items.iter().enumerate() {
                let Value::Text(text) = &item.value else {
                    return Err(wrong(item.line, "NAME=VALUE", &item.value).at(place));
                };
                let (name, value) =
                    text.split_once('=').map_or((text.as_str(), empty()), |(name, value)| (name, value.into()));
                object.insert(name.to_owned(), value);
            }
        }
        other => return Err(wrong(node.line, if may_be_list { "a mapping or a list" } else { "a mapping" }, other)),
    }
    Ok(Json::Object(object))
}

/// Returns `true`, or the name in the older form `external: {name: …}`.
fn external(node: &Node) -> Result<Json, Fault> {
    match &node.value {
        Value::Map(entries) => {
            Ok(entries.get("name").and_then(|name| as_text(&name.value)).map_or(json!(true), Json::from))
        }
        _ => scalar(node, &Kind::Bool),
    }
}

/// Returns a value without any check.
pub(crate) fn plain(value: &Value) -> Json {
    match value {
        Value::Null => Json::Null,
        Value::Bool(value) => json!(value),
        Value::Whole(number) => match (i64::try_from(*number), u64::try_from(*number)) {
            (Ok(number), _) => json!(number),
            (_, Ok(number)) => json!(number),
            (Err(_), Err(_)) => json!(*number as f64),
        },
        Value::Number(number) => json!(number),
        Value::Text(text) => json!(text),
        Value::List(items) => items.iter().map(|item| plain(&item.value)).collect(),
        Value::Map(entries) => entries.iter().map(|(name, item)| (name.clone(), plain(&item.value))).collect(),
    }
}
