//! Resolves YAML scalars to their types. Source: yaml.org/spec/1.2.2, core schema; go-yaml 3.

use saphyr_parser::Tag;

use super::Value;
use crate::error::Fault;

/// Returns the value of a scalar. Without a tag, only a plain (unquoted) scalar can be anything but a string.
pub(super) fn resolve(text: String, is_plain: bool, tag: Option<&Tag>) -> Result<Value, Fault> {
    match tag {
        None if is_plain => Ok(plain(text)),
        None => Ok(Value::Text(text)),
        Some(tag) if tag.is_yaml_core_schema() => {
            match (tag.suffix.as_str(), plain(text.clone())) {
                ("str" | "timestamp", _) => Ok(Value::Text(text)),
                ("int", value @ Value::Integer(_))
                | ("bool", value @ Value::Bool(_))
                | ("null", value @ Value::Null) => Ok(value),
                ("float", value @ Value::Float(_)) => Ok(value),
                ("float", Value::Integer(number)) => Ok(Value::Float(number as f64)),
                (kind, _) => Err(Fault::new(format!("'{text}' is not of the type {kind}"))),
            }
        }
        Some(tag) => Err(Fault::new(format!("the tag {tag} is not supported"))),
    }
}

/// Infers the type of a plain scalar.
pub(super) fn plain(text: String) -> Value {
    match text.as_str() {
        "" | "~" | "null" | "Null" | "NULL" => return Value::Null,
        "true" | "True" | "TRUE" => return Value::Bool(true),
        "false" | "False" | "FALSE" => return Value::Bool(false),
        _ => {}
    }
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return Value::Text(text);
    }

    let digits = text.replace('_', "");
    if let Some(number) = parse_integer(&digits) {
        return Value::Integer(number);
    }
    match digits.parse::<f64>() {
        Ok(number) if is_decimal(&digits) => Value::Float(number),
        _ => Value::Text(text),
    }
}

/// Parses an integer of at most 64 bits with an optional base prefix. A leading zero means octal, as in YAML 1.1.
pub(crate) fn parse_integer(text: &str) -> Option<i128> {
    let (sign, digits) = match text.as_bytes().first()? {
        b'-' => (-1, &text[1..]),
        b'+' => (1, &text[1..]),
        _ => (1, text),
    };
    let (digits, base) = match digits.as_bytes() {
        [b'0', b'x' | b'X', ..] => (&digits[2..], 16),
        [b'0', b'o' | b'O', ..] => (&digits[2..], 8),
        [b'0', b'b' | b'B', ..] => (&digits[2..], 2),
        [b'0', _, ..] => (&digits[1..], 8),
        _ => (digits, 10),
    };

    if !digits.chars().all(|digit| digit.is_digit(base)) {
        return None;
    }
    let number = sign * i128::from_str_radix(digits, base).ok()?;
    (i128::from(i64::MIN)..=i128::from(u64::MAX))
        .contains(&number)
        .then_some(number)
}

/// Reports whether a text is digits with an optional fraction and exponent. Rust would also parse words such as `inf`.
fn is_decimal(text: &str) -> bool {
    text.contains(|char: char| char.is_ascii_digit())
        && text
            .chars()
            .all(|char| char.is_ascii_digit() || "+-.eE".contains(char))
}

/// Converts a scalar to a string as Docker's client does. Returns `None` for lists and mappings.
pub(crate) fn as_text(value: &Value) -> Option<String> {
    match value {
        Value::Null => Some(String::new()),
        Value::Bool(value) => Some(value.to_string()),
        Value::Integer(number) => Some(number.to_string()),
        Value::Float(number) => Some(go_float(*number)),
        Value::Text(text) => Some(text.clone()),
        Value::List(_) | Value::Map(_) => None,
    }
}

/// Formats a number as Go's `%v` does: with an exponent of at least two digits below 0.0001 and from a million up.
pub(crate) fn go_float(number: f64) -> String {
    let text = format!("{number:e}");
    let Some((digits, exponent)) = text.split_once('e') else {
        return text;
    };
    let exponent: i32 = exponent.parse().unwrap_or_default();

    if (-4..6).contains(&exponent) {
        return number.to_string();
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{digits}e{sign}{:02}", exponent.abs())
}
