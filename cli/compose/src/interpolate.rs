//! Variables in the values of a file: `$NAME`, `${NAME}`, `${NAME:-default}` and the like.
//!
//! Follows the Compose specification, which allows more than `docker stack`: defaults may contain variables, and
//! `$NAME-x` is the variable followed by `-x`. A `$` that begins nothing stays. Source: compose-spec, "Interpolation";
//! docker/cli, `template`.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::Fault;
use crate::yaml::{Node, Value};

/// Upper bound on the bytes of one value after its variables are filled in.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// Upper bound on variables within the defaults of others.
const DEPTH_MAX: usize = 16;

/// The variables that files may use.
pub(crate) struct Variables<'a> {
    /// Values by name.
    pub(crate) known: &'a BTreeMap<String, String>,
    /// Names that were used without a value or default.
    pub(crate) missing: BTreeSet<String>,
}

impl Variables<'_> {
    /// Fills in the variables of a whole tree. Keys are left as they are.
    pub(crate) fn fill(&mut self, node: &mut Node) -> Result<(), Fault> {
        match &mut node.value {
            Value::Text(text) if text.contains('$') => {
                *text = self.substitute(text, 0).map_err(|reason| Fault::new(node.line, reason))?;
            }
            Value::List(items) => {
                for (place, item) in items.iter_mut().enumerate() {
                    self.fill(item).map_err(|fault| fault.at(place))?;
                }
            }
            Value::Map(entries) => {
                for (key, item) in entries {
                    self.fill(item).map_err(|fault| fault.within(key))?;
                }
            }
            Value::Null | Value::Bool(_) | Value::Whole(_) | Value::Number(_) | Value::Text(_) => {}
        }
        Ok(())
    }

    pub(crate) fn substitute(&mut self, text: &str, depth: usize) -> Result<String, String> {
        if depth > DEPTH_MAX {
            return Err(format!("more than {DEPTH_MAX} variables are nested"));
        }
        let mut filled = String::new();
        let mut rest = text;
        while let Some(place) = rest.find('$') {
            filled.push_str(&rest[..place]);
            rest = &rest[place + 1..];
            if let Some(after) = rest.strip_prefix('$') {
                filled.push('$');
                rest = after;
            } else if let Some(after) = rest.strip_prefix('{') {
                let end = closing(after).ok_or_else(|| malformed(text))?;
                filled.push_str(&self.braced(&after[..end], text, depth)?);
                rest = &after[end + 1..];
            } else {
                let name = name_of(rest);
                if name.is_empty() {
                    filled.push('$');
                } else {
                    filled.push_str(&self.value(name));
                }
                rest = &rest[name.len()..];
            }
            if filled.len() > TEXT_BYTES_MAX {
                return Err(format!("with its variables the value is larger than {TEXT_BYTES_MAX} bytes"));
            }
        }
        filled.push_str(rest);
        Ok(filled)
    }

    fn braced(&mut self, inner: &str, whole: &str, depth: usize) -> Result<String, String> {
        let name = name_of(inner);
        let rest = &inner[name.len()..];
        if name.is_empty() {
            return Err(malformed(whole));
        }
        if rest.is_empty() {
            return Ok(self.value(name));
        }
        let (counts_empty, rest) = rest.strip_prefix(':').map_or((true, rest), |rest| (false, rest));
        let value = self.known.get(name).filter(|value| counts_empty || !value.is_empty()).cloned();
        let mut chars = rest.chars();
        match (chars.next(), value) {
            (Some('-' | '?'), Some(value)) => Ok(value),
            (Some('-'), None) | (Some('+'), Some(_)) if self.has_variable(chars.as_str()) => {
                self.substitute(chars.as_str(), depth + 1)
            }
            // `docker stack` takes defaults as they are, `$$` too.
            (Some('-'), None) | (Some('+'), Some(_)) => Ok(chars.as_str().to_owned()),
            (Some('+'), None) => Ok(String::new()),
            (Some('?'), None) => {
                let message = self.substitute(chars.as_str(), depth + 1)?;
                let colon = if message.is_empty() { "" } else { ": " };
                Err(format!("required variable {name} is missing a value{colon}{message}"))
            }
            _ => Err(malformed(whole)),
        }
    }

    /// Returns true if a default uses a variable. `$$` is none, and neither is `$NAME` without a value, as in the hash
    /// of a password.
    fn has_variable(&self, default: &str) -> bool {
        let plain = default.replace("$$", "");
        plain.split('$').skip(1).any(|rest| rest.starts_with('{') || self.known.contains_key(name_of(rest)))
    }

    fn value(&mut self, name: &str) -> String {
        self.known.get(name).cloned().unwrap_or_else(|| {
            self.missing.insert(name.to_owned());
            String::new()
        })
    }
}

/// Returns the name of a variable at the start of a text; empty if there is none.
fn name_of(text: &str) -> &str {
    let end = text.find(|char: char| !char.is_ascii_alphanumeric() && char != '_').unwrap_or(text.len());
    if text.starts_with(|first: char| first.is_ascii_digit()) { "" } else { &text[..end] }
}

/// Returns the place of the brace that ends a variable. Pairs of braces belong to its default, such as other variables
/// or JSON.
fn closing(text: &str) -> Option<usize> {
    let mut open = 0;
    for (place, char) in text.char_indices() {
        match char {
            '{' => open += 1,
            '}' if open == 0 => return Some(place),
            '}' => open -= 1,
            _ => {}
        }
    }
    text.find('}')
}

fn malformed(text: &str) -> String {
    format!("invalid interpolation format in '{text}': write $$ for a plain $")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fill(text: &str) -> Result<String, String> {
        let known = [("A", "1"), ("EMPTY", ""), ("long_1", "x")].map(|(name, value)| (name.into(), value.into()));
        Variables { known: &known.into(), missing: BTreeSet::new() }.substitute(text, 0)
    }

    #[test]
    fn variables_are_filled_in_as_compose_does() {
        for (text, want) in [
            ("a$A-b", "a1-b"),
            ("${A}${long_1}$long_1", "1xx"),
            ("$$A $${A}", "$A ${A}"),
            ("${NO:-x y}|${EMPTY:-x}|${EMPTY-x}|${A:-x}", "x y|x||1"),
            ("${NO-}${NO}$NO.", "."),
            ("${NO:-${EMPTY:-${A}}}}", "1}"),
            ("${A:+set}|${EMPTY:+set}|${EMPTY+set}|${NO+set}", "set||set|"),
            ("${A:?gone}${EMPTY?gone}", "1"),
            ("${NO:-a:-b-c?d}", "a:-b-c?d"),
            ("^/a$|cost 5$ $1", "^/a$|cost 5$ $1"),
            ("${NO:-{\"a\":1}}${A:-{}}", "{\"a\":1}1"),
            ("${NO:-{}", "{"),
            ("${NO:-$$apr1$$x}|${NO:-$$$A}", "$$apr1$$x|$1"),
            ("${NO:-$2y$05$oZc/3V}", "$2y$05$oZc/3V"),
        ] {
            assert_eq!(fill(text).as_deref(), Ok(want), "{text}");
        }
        for (text, want) in [
            ("${NO:?set it}", "required variable NO is missing a value: set it"),
            ("${EMPTY:?}", "required variable EMPTY is missing a value"),
            ("${A", "write $$ for a plain $"),
            ("${}", "write $$ for a plain $"),
            ("${A b}", "write $$ for a plain $"),
            (&format!("{}{}", "${NO:-".repeat(40), "}".repeat(40)), "more than 16 variables are nested"),
        ] {
            let reason = fill(text).unwrap_err();
            assert!(reason.ends_with(want), "{text}: {reason}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in "[${}A:+?é-]{0,24}") {
            let _ = fill(&text);
        }
    }
}
