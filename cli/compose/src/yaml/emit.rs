//! The YAML emitter. It writes as Docker's client does, so that outputs can be compared.
//! Source: go-yaml 3 with an indentation of two.

use std::cmp::Ordering;
use std::fmt::Write as _;

use super::{Value, go_float, scalar};

/// A value with its entries in the order in which they are written.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Ordered {
    Null,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text(String),
    List(Vec<Ordered>),
    Map(Vec<(String, Ordered)>),
}

impl FromIterator<Ordered> for Ordered {
    fn from_iter<I: IntoIterator<Item = Ordered>>(items: I) -> Self {
        Self::List(items.into_iter().collect())
    }
}

/// Words that YAML 1.1 takes for true or false. They are quoted for readers of that version.
const OLD_BOOLS: [&str; 22] = [
    "y", "Y", "yes", "Yes", "YES", "on", "On", "ON", "n", "N", "no", "No", "NO", "off", "Off",
    "OFF", "true", "True", "TRUE", "false", "False", "FALSE",
];

/// Returns a document.
pub(crate) fn write(value: &Ordered) -> String {
    let mut text = String::new();
    block(&mut text, value, 0, true);
    text
}

/// Writes a value and its line end. `is_inline` is true if its first entry continues the current line.
fn block(text: &mut String, value: &Ordered, indent: usize, is_inline: bool) {
    let start_entry = |text: &mut String, index: usize| {
        if index > 0 || !is_inline {
            if index == 0 {
                text.push('\n');
            }
            text.extend(std::iter::repeat_n(' ', indent));
        }
    };
    match value {
        Ordered::List(items) if !items.is_empty() => {
            for (index, item) in items.iter().enumerate() {
                start_entry(text, index);
                text.push('-');
                text.push(' ');
                block(text, item, indent + 2, true);
            }
        }
        Ordered::Map(entries) if !entries.is_empty() => {
            for (index, (key, item)) in entries.iter().enumerate() {
                start_entry(text, index);
                text.push_str(&quoted(key, true));
                text.push(':');
                let is_block = match item {
                    Ordered::List(items) => !items.is_empty(),
                    Ordered::Map(entries) => !entries.is_empty(),
                    _ => false,
                };
                if !is_block {
                    text.push(' ');
                }
                block(text, item, indent + 2, !is_block);
            }
        }
        Ordered::List(_) => text.push_str("[]\n"),
        Ordered::Map(_) => text.push_str("{}\n"),
        Ordered::Null => text.push_str("null\n"),
        Ordered::Bool(value) => text.push_str(if *value { "true\n" } else { "false\n" }),
        Ordered::Integer(number) => _ = writeln!(text, "{number}"),
        Ordered::Float(number) => _ = writeln!(text, "{}", go_float(*number)),
        Ordered::Text(value) if value.contains('\n') && may_be_literal(value) => {
            literal(text, value, indent)
        }
        Ordered::Text(value) => _ = writeln!(text, "{}", quoted(value, false)),
    }
}

fn is_break(char: char) -> bool {
    matches!(char, '\r' | '\n' | '\u{85}' | '\u{2028}' | '\u{2029}')
}

/// Returns true for the characters that go-yaml writes as they are, except for tabs.
fn is_printable(char: char) -> bool {
    matches!(char, '\n' | ' '..='~' | '\u{a0}'..='\u{d7ff}' | '\u{e000}'..='\u{fefe}' | '\u{ff00}'..='\u{fffd}')
}

fn may_be_literal(value: &str) -> bool {
    let has_space_at_end = value.ends_with(' ') || value.contains(" \n");
    !has_space_at_end && value.chars().all(|char| is_printable(char) || char == '\t')
}

fn literal(text: &mut String, value: &str, indent: usize) {
    text.push('|');
    if value.starts_with([' ', '\n']) {
        text.push('2');
    }
    match value.strip_suffix('\n') {
        None => text.push('-'),
        Some(rest) if rest.is_empty() || rest.ends_with('\n') => text.push('+'),
        Some(_) => {}
    }
    text.push('\n');
    for line in value.strip_suffix('\n').unwrap_or(value).split('\n') {
        if !line.is_empty() {
            text.extend(std::iter::repeat_n(' ', indent));
            text.push_str(line);
        }
        text.push('\n');
    }
}

/// Returns a text of one line, with quotes if it would mean something else without.
fn quoted(value: &str, is_key: bool) -> String {
    let has_other_meaning =
        !matches!(scalar::plain(value.to_owned()), Value::Text(_)) || is_date(value);
    if has_other_meaning || OLD_BOOLS.contains(&value) || is_sexagesimal(value) {
        return double_quoted(value);
    }
    let has_special = !value.chars().all(is_printable)
        || (is_key && value.contains('\n'))
        || value.contains(" \n");
    if has_special || value.contains(is_break) {
        return double_quoted(value);
    }
    if needs_quotes(value) {
        format!("'{}'", value.replace('\'', "''"))
    } else {
        value.to_owned()
    }
}

fn needs_quotes(value: &str) -> bool {
    let first_is_mark = value.starts_with(|first: char| "#,[]{}&*!|>'\"%@`".contains(first));
    let first_is_alone = ["?", ":", "-"]
        .iter()
        .any(|mark| value == *mark || value.starts_with(&format!("{mark} ")));
    let is_separator = value.starts_with("---") || value.starts_with("...");
    let has_mark = value.ends_with(':') || value.contains(": ") || value.contains(" #");
    first_is_mark
        || first_is_alone
        || is_separator
        || has_mark
        || value.starts_with(' ')
        || value.ends_with(' ')
}

fn double_quoted(value: &str) -> String {
    let mut text = String::from("\"");
    for char in value.chars() {
        match char {
            '"' => text.push_str("\\\""),
            '\\' => text.push_str("\\\\"),
            '\0' => text.push_str("\\0"),
            '\u{7}' => text.push_str("\\a"),
            '\u{8}' => text.push_str("\\b"),
            '\t' => text.push_str("\\t"),
            '\n' => text.push_str("\\n"),
            '\u{b}' => text.push_str("\\v"),
            '\u{c}' => text.push_str("\\f"),
            '\r' => text.push_str("\\r"),
            '\u{1b}' => text.push_str("\\e"),
            '\u{85}' => text.push_str("\\N"),
            '\u{a0}' => text.push_str("\\_"),
            '\u{2028}' => text.push_str("\\L"),
            '\u{2029}' => text.push_str("\\P"),
            char if is_printable(char) => text.push(char),
            char => {
                _ = match u32::from(char) {
                    code @ ..=0xff => write!(text, "\\x{code:02X}"),
                    code @ ..=0xffff => write!(text, "\\u{code:04X}"),
                    code => write!(text, "\\U{code:08X}"),
                };
            }
        }
    }
    text.push('"');
    text
}

/// Returns true for numbers such as `12:30`, which YAML 1.1 reads with the base 60.
fn is_sexagesimal(value: &str) -> bool {
    let value = value.strip_prefix(['+', '-']).unwrap_or(value);
    let mut parts = value.split(':');
    let is_first = parts.next().is_some_and(|first| {
        first.starts_with(|char: char| char.is_ascii_digit())
            && first
                .chars()
                .all(|char| char.is_ascii_digit() || char == '_')
    });
    let rest: Vec<&str> = parts.collect();
    let is_part = |part: &str| match part.as_bytes() {
        [digit] => digit.is_ascii_digit(),
        [b'0'..=b'5', digit] => digit.is_ascii_digit(),
        _ => false,
    };
    is_first
        && rest.split_last().is_some_and(|(last, others)| {
            let (whole, fraction) = last.split_once('.').unwrap_or((last, ""));
            others.iter().all(|part| is_part(part))
                && is_part(whole)
                && fraction
                    .chars()
                    .all(|char| char.is_ascii_digit() || char == '_')
        })
}

/// Returns true for dates such as `2026-01-31`, which are a type of their own in YAML 1.1.
fn is_date(value: &str) -> bool {
    let (date, time) = value.split_once(['T', 't', ' ']).unwrap_or((value, ""));
    if !time
        .chars()
        .all(|char| char.is_ascii_digit() || ":.Z+-".contains(char))
    {
        return false;
    }
    let parts: Vec<&str> = date.split('-').collect();
    let is_number = |part: &&str, digits| {
        digits
            && part
                .parse::<u8>()
                .is_ok_and(|number| (1..=31).contains(&number))
    };
    match &parts[..] {
        [year, month, day] => {
            let is_year = year.len() == 4 && year.bytes().all(|byte| byte.is_ascii_digit());
            is_year
                && is_number(month, month.len() <= 2)
                && is_number(day, day.len() <= 2)
                && month.parse::<u8>().is_ok_and(|month| month <= 12)
        }
        _ => false,
    }
}

/// Compares keys as go-yaml sorts them: numbers within them by value, and letters after everything else.
pub(crate) fn compare_keys(one: &str, other: &str) -> Ordering {
    let one: Vec<char> = one.chars().collect();
    let other: Vec<char> = other.chars().collect();
    let Some(index) = one.iter().zip(&other).position(|(one, other)| one != other) else {
        return one.len().cmp(&other.len());
    };
    let left = one[index];
    let right = other[index];
    let follows_digit = index > 0 && one[index - 1].is_numeric();
    match (left.is_alphabetic(), right.is_alphabetic()) {
        (true, true) => return left.cmp(&right),
        (true, false) => {
            return if follows_digit {
                Ordering::Less
            } else {
                Ordering::Greater
            };
        }
        (false, true) => {
            return if follows_digit {
                Ordering::Greater
            } else {
                Ordering::Less
            };
        }
        (false, false) => {}
    }
    let digits = |chars: &[char]| -> String {
        chars[index..]
            .iter()
            .take_while(|char| char.is_ascii_digit())
            .collect()
    };
    let mut first = digits(&one);
    let mut second = digits(&other);
    let before = one[..index]
        .iter()
        .rev()
        .take_while(|char| char.is_ascii_digit());
    if (left == '0' || right == '0') && before.into_iter().any(|char| *char != '0') {
        // The numbers have begun before the index where they differ.
        first.insert(0, '1');
        second.insert(0, '1');
    }
    let number = |digits: &str| {
        digits
            .parse::<u128>()
            .unwrap_or(if digits.is_empty() { 0 } else { u128::MAX })
    };
    let by_number = number(&first).cmp(&number(&second));
    by_number
        .then(first.len().cmp(&second.len()))
        .then(left.cmp(&right))
}
