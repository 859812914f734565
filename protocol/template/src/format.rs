//! Formatting of values. Source: Go's package `fmt`.

use std::borrow::Cow;

use serde_json::Value;

/// Upper bound on the width and precision in a format of `printf`.
const WIDTH_MAX: usize = 1024;

/// Formats the value of an action.
pub(super) fn action_output(value: &Value) -> String {
    if value.is_null() {
        "<no value>".to_owned()
    } else {
        nested_value(value)
    }
}

/// Formats a value that is part of another one.
fn nested_value(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::Array(list) => format!(
            "[{}]",
            list.iter().map(nested_value).collect::<Vec<_>>().join(" ")
        ),
        Value::Object(fields) => {
            let fields: Vec<String> = fields
                .iter()
                .map(|(key, value)| format!("{key}:{}", nested_value(value)))
                .collect();
            format!("map[{}]", fields.join(" "))
        }
    }
}

/// Formats values, with a space between two neighbours if neither is a string.
pub(super) fn print(first: &Value, rest: &[Cow<'_, Value>]) -> String {
    let mut text = nested_value(first);
    let mut previous = first;
    for value in rest {
        if !previous.is_string() && !value.is_string() {
            text.push(' ');
        }
        text.push_str(&nested_value(value));
        previous = value;
    }
    text
}

/// Formats values with spaces between them and a newline at the end.
pub(super) fn println(first: &Value, rest: &[Cow<'_, Value>]) -> String {
    let mut text = nested_value(first);
    for value in rest {
        text.push(' ');
        text.push_str(&nested_value(value));
    }
    text + "\n"
}

/// The flags, width and precision of a verb.
#[derive(Default)]
struct Layout {
    left: bool,
    zeros: bool,
    width: usize,
    precision: Option<usize>,
}

/// Formats values by a format string. Missing and surplus arguments are errors.
pub(super) fn printf(format: &str, arguments: &[Cow<'_, Value>]) -> Result<String, String> {
    let mut arguments = arguments.iter();
    let mut text = String::new();
    let mut rest = format;

    while let Some((before, after)) = rest.split_once('%') {
        text.push_str(before);
        let (layout, after) = parse_layout(after)?;
        let mut chars = after.chars();
        let verb = chars.next().ok_or("the format ends with %")?;
        rest = chars.as_str();

        if verb == '%' {
            text.push('%');
            continue;
        }

        let argument = arguments
            .next()
            .ok_or_else(|| format!("missing argument for %{verb}"))?;
        let formatted = format_verb(verb, argument, layout.precision)?;
        push_padded(&mut text, &formatted, &layout, argument.is_number());
    }

    text.push_str(rest);
    match arguments.next() {
        Some(argument) => Err(format!("extra argument {}", nested_value(argument))),
        None => Ok(text),
    }
}

/// Parses the flags, width and precision at the start of `text`. Also returns the rest.
fn parse_layout(mut text: &str) -> Result<(Layout, &str), String> {
    let mut layout = Layout::default();
    loop {
        match text.as_bytes().first() {
            Some(b'-') => layout.left = true,
            Some(b'0') => layout.zeros = true,
            _ => break,
        }
        text = &text[1..];
    }

    (layout.width, text) = digits(text)?;
    if let Some(after) = text.strip_prefix('.') {
        let (precision, after) = digits(after)?;
        (layout.precision, text) = (Some(precision), after);
    }
    Ok((layout, text))
}

/// Parses the number at the start of `text`, which is 0 if there are no digits. Also returns the rest.
fn digits(text: &str) -> Result<(usize, &str), String> {
    let end = text
        .find(|char: char| !char.is_ascii_digit())
        .unwrap_or(text.len());
    if end == 0 {
        return Ok((0, text));
    }

    match text[..end].parse() {
        Ok(number) if number <= WIDTH_MAX => Ok((number, &text[end..])),
        Ok(_) | Err(_) => Err(format!("a width of more than {WIDTH_MAX} is not supported")),
    }
}

fn format_verb(verb: char, value: &Value, precision: Option<usize>) -> Result<String, String> {
    let formatted = match (verb, value) {
        ('v', _) => Some(nested_value(value)),
        ('s', _) => match precision {
            Some(chars) => Some(nested_value(value).chars().take(chars).collect()),
            None => Some(nested_value(value)),
        },
        ('q', _) => value
            .as_str()
            .map(|text| format!("\"{}\"", text.escape_debug())),
        ('t', _) => value.as_bool().map(|truth| truth.to_string()),
        ('d', _) => value
            .as_i64()
            .map(|number| number.to_string())
            .or(value.as_u64().map(|number| number.to_string())),
        ('x', Value::String(text)) => Some(hex::encode(text)),
        ('x', _) => value.as_u64().map(|number| format!("{number:x}")),
        ('f', _) => value
            .as_f64()
            .map(|number| format!("{number:.0$}", precision.unwrap_or(6))),
        _ => return Err(format!("the verb %{verb} is not supported")),
    };

    formatted.ok_or_else(|| format!("%{verb} does not fit {}", nested_value(value)))
}

fn push_padded(text: &mut String, written: &str, layout: &Layout, is_number: bool) {
    let missing = layout.width.saturating_sub(written.chars().count());
    let zeros = layout.zeros && is_number && !layout.left;

    if layout.left {
        text.push_str(written);
        text.push_str(&" ".repeat(missing));
    } else if zeros {
        let (sign, digits) = written.split_at(usize::from(written.starts_with('-')));
        text.push_str(sign);
        text.push_str(&"0".repeat(missing));
        text.push_str(digits);
    } else {
        text.push_str(&" ".repeat(missing));
        text.push_str(written);
    }
}
