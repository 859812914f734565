//! The functions of templates: Go's own, those of Docker's client and those of Swarm's specs.

use std::borrow::Cow;
use std::cmp::Ordering;

use serde_json::Value;

use crate::{Dialect, Mode, format};

/// Functions of every dialect.
const COMMON_FUNCTIONS: [&str; 15] = [
    "and", "eq", "ge", "gt", "index", "join", "le", "len", "lt", "ne", "not", "or", "print",
    "printf", "println",
];
/// Additional functions of Docker's client.
const CLIENT_FUNCTIONS: [&str; 7] = [
    "json", "lower", "pad", "split", "title", "truncate", "upper",
];
/// Additional functions in the data of secrets and configs.
const PAYLOAD_FUNCTIONS: [&str; 3] = ["config", "env", "secret"];
/// Functions of Go that are not supported.
pub(super) const UNSUPPORTED: [&str; 5] = ["call", "html", "js", "slice", "urlquery"];

/// Upper bound on the spaces that `pad` adds on each side.
const PAD_MAX: usize = 1024;

/// Returns true if the dialect has the function.
pub(super) fn has_function(dialect: Dialect, name: &str) -> bool {
    let extra: &[&str] = match dialect {
        Dialect::Client => &CLIENT_FUNCTIONS,
        Dialect::Spec => &[],
        Dialect::Payload => &PAYLOAD_FUNCTIONS,
    };
    COMMON_FUNCTIONS.contains(&name) || extra.contains(&name)
}

/// Returns true if a value is neither zero nor empty, which is Go's rule for conditions.
pub(super) fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(truth) => *truth,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

/// Returns the name of a value's type in Go.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "nil",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}

/// Calls a function that the dialect has.
pub(super) fn call<'v>(
    name: &str,
    arguments: Vec<Cow<'v, Value>>,
    mode: Mode<'_>,
) -> Result<Cow<'v, Value>, String> {
    check_argument_count(name, arguments.len(), mode)?;

    let mut arguments = arguments.into_iter();
    let Some(first) = arguments.next() else {
        // Only `print` and `println` can be called without arguments.
        let output = if name == "println" { "\n" } else { "" };
        return Ok(Cow::Owned(Value::from(output)));
    };
    let rest: Vec<Cow<'v, Value>> = arguments.collect();

    match mode {
        Mode::Headings if is_string_function(name) => return Ok(first),
        // Swarm's `join` takes the separator first and then the strings.
        Mode::Expansion(_) if name == "join" => {
            let texts: Vec<&str> = rest
                .iter()
                .map(|value| text(value))
                .collect::<Result<_, _>>()?;
            return Ok(Cow::Owned(Value::from(texts.join(text(&first)?))));
        }
        Mode::Expansion(read) if PAYLOAD_FUNCTIONS.contains(&name) => {
            return read(name, text(&first)?).map(|read| Cow::Owned(Value::from(read)));
        }
        Mode::Values | Mode::Headings | Mode::Expansion(_) => {}
    }

    match name {
        "and" | "or" => Ok(rest.into_iter().next_back().unwrap_or(first)),
        "index" => index(first, &rest, mode),
        _ => compute(name, &first, &rest).map(Cow::Owned),
    }
}

fn check_argument_count(name: &str, count: usize, mode: Mode<'_>) -> Result<(), String> {
    let wanted = match name {
        "not" | "len" | "json" | "lower" | "upper" | "title" | "secret" | "config" | "env" => 1..=1,
        "join" if matches!(mode, Mode::Expansion(_)) => 1..=usize::MAX,
        "ne" | "lt" | "le" | "gt" | "ge" | "join" | "split" | "truncate" => 2..=2,
        "pad" => 3..=3,
        "eq" => 2..=usize::MAX,
        "and" | "or" | "index" | "printf" => 1..=usize::MAX,
        _ => 0..=usize::MAX,
    };
    if wanted.contains(&count) {
        return Ok(());
    }

    let least = if wanted.end() == wanted.start() {
        ""
    } else {
        "at least "
    };
    Err(format!(
        "wrong number of args: want {least}{} got {count}",
        wanted.start()
    ))
}

/// Returns true for the functions that leave a table's headings unchanged.
fn is_string_function(name: &str) -> bool {
    matches!(
        name,
        "json" | "lower" | "upper" | "title" | "join" | "split" | "truncate" | "pad"
    )
}

/// Calls a function that returns a new value.
fn compute(name: &str, first: &Value, rest: &[Cow<'_, Value>]) -> Result<Value, String> {
    Ok(match name {
        "not" => Value::from(!is_true(first)),
        "eq" => {
            let mut equal = false;
            for other in rest {
                equal |= equals(first, other)?;
            }
            Value::from(equal)
        }
        "ne" => Value::from(!equals(first, &rest[0])?),
        "lt" => Value::from(compare(first, &rest[0])?.is_lt()),
        "le" => Value::from(compare(first, &rest[0])?.is_le()),
        "gt" => Value::from(compare(first, &rest[0])?.is_gt()),
        "ge" => Value::from(compare(first, &rest[0])?.is_ge()),
        "len" => Value::from(length(first)?),
        "json" => Value::from(first.to_string()),
        "lower" => Value::from(text(first)?.to_lowercase()),
        "upper" => Value::from(text(first)?.to_uppercase()),
        "title" => Value::from(title(text(first)?)),
        "truncate" => truncate(text(first)?, number(&rest[0])?),
        "pad" => pad(text(first)?, number(&rest[0])?, number(&rest[1])?)?,
        "split" => split(text(first)?, text(&rest[0])?),
        "join" => join(first, text(&rest[0])?)?,
        "printf" => Value::from(format::printf(text(first)?, rest)?),
        "println" => Value::from(format::println(first, rest)),
        _ => Value::from(format::print(first, rest)),
    })
}

fn text(value: &Value) -> Result<&str, String> {
    value
        .as_str()
        .ok_or_else(|| format!("expected string; found {}", format::action_output(value)))
}

fn number(value: &Value) -> Result<usize, String> {
    let number = value
        .as_u64()
        .and_then(|number| usize::try_from(number).ok());
    number.ok_or_else(|| {
        format!(
            "expected a number that is not negative; found {}",
            format::action_output(value)
        )
    })
}

fn length(value: &Value) -> Result<usize, String> {
    match value {
        Value::String(text) => Ok(text.len()),
        Value::Array(list) => Ok(list.len()),
        Value::Object(fields) => Ok(fields.len()),
        Value::Null => Err("len of nil pointer".to_owned()),
        Value::Bool(_) | Value::Number(_) => Err(format!("len of type {}", type_name(value))),
    }
}

fn index<'v>(
    mut value: Cow<'v, Value>,
    keys: &[Cow<'v, Value>],
    mode: Mode<'_>,
) -> Result<Cow<'v, Value>, String> {
    for key in keys {
        value = match (value, key.as_ref()) {
            // Indexing a heading returns the heading itself.
            (value @ (Cow::Borrowed(Value::String(_)) | Cow::Owned(Value::String(_))), _)
                if matches!(mode, Mode::Headings) =>
            {
                value
            }
            (Cow::Borrowed(Value::Object(fields)), Value::String(key)) => match fields.get(key) {
                Some(field) => Cow::Borrowed(field),
                None => Cow::Owned(Value::from("")),
            },
            (Cow::Owned(Value::Object(mut fields)), Value::String(key)) => {
                Cow::Owned(fields.remove(key).unwrap_or_else(|| Value::from("")))
            }
            (Cow::Borrowed(Value::Array(list)), key) => Cow::Borrowed(&list[element(list, key)?]),
            (Cow::Owned(Value::Array(mut list)), key) => {
                let at = element(&list, key)?;
                Cow::Owned(list.swap_remove(at))
            }
            // An absent object is an empty string, and so are its labels.
            (value, Value::String(_)) if value.as_str() == Some("") => value,
            (value, _) if value.is_null() => return Err("index of untyped nil".to_owned()),
            (value, key) => {
                return Err(format!(
                    "cannot index {} with {}",
                    type_name(&value),
                    type_name(key)
                ));
            }
        };
    }
    Ok(value)
}

/// Converts `key` to a valid index of `list`.
fn element(list: &[Value], key: &Value) -> Result<usize, String> {
    let at = key
        .as_i64()
        .ok_or_else(|| format!("cannot index slice/array with type {}", type_name(key)))?;
    usize::try_from(at)
        .ok()
        .filter(|at| *at < list.len())
        .ok_or_else(|| format!("index out of range: {at}"))
}

fn equals(one: &Value, other: &Value) -> Result<bool, String> {
    match (one, other) {
        (Value::Number(_), Value::Number(_)) => Ok(compare(one, other)? == Ordering::Equal),
        (Value::Array(_) | Value::Object(_), _) | (_, Value::Array(_) | Value::Object(_)) => {
            Err("non-comparable type".to_owned())
        }
        _ if type_name(one) == type_name(other) || one.is_null() || other.is_null() => {
            Ok(one == other)
        }
        _ => Err("incompatible types for comparison".to_owned()),
    }
}

fn compare(one: &Value, other: &Value) -> Result<Ordering, String> {
    let order = match (one, other) {
        (Value::String(one), Value::String(other)) => Some(one.cmp(other)),
        (Value::Number(one), Value::Number(other)) => match (one.as_i64(), other.as_i64()) {
            (Some(one), Some(other)) => Some(one.cmp(&other)),
            _ => one.as_f64().partial_cmp(&other.as_f64()),
        },
        _ => None,
    };
    order.ok_or_else(|| "incompatible types for comparison".to_owned())
}

/// Converts the first letter of each word to upper case.
fn title(text: &str) -> String {
    let mut titled = String::new();
    let mut is_in_word = false;
    for char in text.chars() {
        if char.is_alphanumeric() && !is_in_word {
            titled.extend(char.to_uppercase());
        } else {
            titled.push(char);
        }
        is_in_word = char.is_alphanumeric() || char == '_';
    }
    titled
}

/// Truncates a string to a number of characters. Docker's client counts bytes and may cut a character in two.
fn truncate(text: &str, chars: usize) -> Value {
    Value::from(text.chars().take(chars).collect::<String>())
}

fn pad(text: &str, before: usize, after: usize) -> Result<Value, String> {
    if before.max(after) > PAD_MAX {
        return Err(format!("more than {PAD_MAX} spaces are not supported"));
    }
    Ok(if text.is_empty() {
        Value::from("")
    } else {
        Value::from(" ".repeat(before) + text + &" ".repeat(after))
    })
}

fn split(text: &str, separator: &str) -> Value {
    if separator.is_empty() {
        return text.chars().map(String::from).collect();
    }
    text.split(separator).collect()
}

fn join(list: &Value, separator: &str) -> Result<Value, String> {
    match list {
        Value::Array(list) => {
            let texts: Vec<&str> = list.iter().map(text).collect::<Result<_, _>>()?;
            Ok(Value::from(texts.join(separator)))
        }
        Value::Null => Ok(Value::from("")),
        Value::String(text) if text.is_empty() => Ok(Value::from("")),
        _ => Err(format!(
            "expected a list of strings; found {}",
            format::action_output(list)
        )),
    }
}
