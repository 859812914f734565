//! The YAML emitter. Its output matches that of Docker's client, so that the two can be compared.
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

/// Words that are booleans in YAML 1.1. They are quoted for parsers of that version.
const OLD_BOOLS: [&str; 22] = [
    "y", "Y", "yes", "Yes", "YES", "on", "On", "ON", "n", "N", "no", "No", "NO", "off", "Off",
    "OFF", "true", "True", "TRUE", "false", "False", "FALSE",
];

/// Serializes a value as a YAML document.
pub(crate) fn write(value: &Ordered) -> String {
    let mut text = String::new();
    block(&mut text, value, 0, true);
    text
}

/// Writes a value and its line end. `is_inline` is true if its first entry continues the current line.
fn block(text: &mut String, value: &Ordered, indent: usize, is_inline: bool) {
    match value {
        Ordered::List(items) if !items.is_empty() => {
            for (index, item) in items.iter().enumerate() {
                start_entry(text, index, indent, is_inline);
                text.push_str("- ");
                block(text, item, indent + 2, true);
            }
        }
        Ordered::Map(entries) if !entries.is_empty() => {
            for (index, (key, item)) in entries.iter().enumerate() {
                start_entry(text, index, indent, is_inline);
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

/// Moves to the column of a list item or mapping entry.
fn start_entry(text: &mut String, index: usize, indent: usize, is_inline: bool) {
    if index == 0 {
        if is_inline {
            return;
        }
        text.push('\n');
    }
    text.extend(std::iter::repeat_n(' ', indent));
}

fn is_break(char: char) -> bool {
    matches!(char, '\r' | '\n' | '\u{85}' | '\u{2028}' | '\u{2029}')
}

/// Reports whether go-yaml writes a character unescaped. Tabs are not included.
fn is_printable(char: char) -> bool {
    matches!(char, '\n' | ' '..='~' | '\u{a0}'..='\u{d7ff}' | '\u{e000}'..='\u{fefe}' | '\u{ff00}'..='\u{fffd}')
}

fn may_be_literal(value: &str) -> bool {
    let has_space_at_end = value.ends_with(' ') || value.contains(" \n");
    !has_space_at_end && value.chars().all(|char| is_printable(char) || char == '\t')
}

/// Writes a literal block scalar, with the indentation and chomping indicators that it needs.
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

    for line in value.trim_suffix('\n').split('\n') {
        if !line.is_empty() {
            text.extend(std::iter::repeat_n(' ', indent));
            text.push_str(line);
        }
        text.push('\n');
    }
}

/// Formats a string on one line, with quotes if it would otherwise mean something else.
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

/// Reports whether a value is a number such as `12:30`, which YAML 1.1 reads in base 60.
fn is_sexagesimal(value: &str) -> bool {
    let value = value.trim_prefix(['+', '-']);
    let parts: Vec<&str> = value.split(':').collect();
    let [first, middle @ .., last] = &parts[..] else {
        return false;
    };
    let (last, fraction) = last.split_once('.').unwrap_or((last, ""));

    first.starts_with(|char: char| char.is_ascii_digit())
        && is_digits_or_underscores(first)
        && middle.iter().all(|part| is_base_60_digit(part))
        && is_base_60_digit(last)
        && is_digits_or_underscores(fraction)
}

fn is_digits_or_underscores(text: &str) -> bool {
    text.chars()
        .all(|char| char.is_ascii_digit() || char == '_')
}

fn is_base_60_digit(part: &str) -> bool {
    matches!(part.as_bytes(), [b'0'..=b'9'] | [b'0'..=b'5', b'0'..=b'9'])
}

/// Reports whether a value is a date such as `2026-01-31`, which has its own type in YAML 1.1.
fn is_date(value: &str) -> bool {
    let (date, time) = value.split_once(['T', 't', ' ']).unwrap_or((value, ""));
    let parts: Vec<&str> = date.split('-').collect();
    let [year, month, day] = parts[..] else {
        return false;
    };

    let is_year = year.len() == 4 && year.bytes().all(|byte| byte.is_ascii_digit());
    let is_time = time
        .chars()
        .all(|char| char.is_ascii_digit() || ":.Z+-".contains(char));
    is_year && is_date_part(month, 12) && is_date_part(day, 31) && is_time
}

/// Reports whether `part` is a number from 1 to `max`, in at most two characters.
fn is_date_part(part: &str, max: u8) -> bool {
    part.len() <= 2
        && part
            .parse::<u8>()
            .is_ok_and(|number| (1..=max).contains(&number))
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
        (true, true) => left.cmp(&right),
        (true, false) if follows_digit => Ordering::Less,
        (true, false) => Ordering::Greater,
        (false, true) if follows_digit => Ordering::Greater,
        (false, true) => Ordering::Less,
        (false, false) => compare_numbers(&one, &other, index).then(left.cmp(&right)),
    }
}

/// Compares the numbers at `index`, where two keys first differ: by value, and then by their number of digits.
fn compare_numbers(one: &[char], other: &[char], index: usize) -> Ordering {
    let mut first = leading_digits(&one[index..]);
    let mut second = leading_digits(&other[index..]);

    let mut digits_before = one[..index]
        .iter()
        .rev()
        .take_while(|char| char.is_ascii_digit());
    if (one[index] == '0' || other[index] == '0') && digits_before.any(|char| *char != '0') {
        // The numbers began before `index`, so a zero here is not a leading zero.
        first.insert(0, '1');
        second.insert(0, '1');
    }

    let by_value = saturating_value(&first).cmp(&saturating_value(&second));
    by_value.then(first.len().cmp(&second.len()))
}

fn leading_digits(chars: &[char]) -> String {
    chars
        .iter()
        .take_while(|char| char.is_ascii_digit())
        .collect()
}

/// Returns the value of ASCII digits, which is 0 if there are none.
fn saturating_value(digits: &str) -> u128 {
    if digits.is_empty() {
        return 0;
    }
    digits.parse().unwrap_or(u128::MAX)
}
