//! Interpolation of variables: `$NAME`, `${NAME}`, `${NAME:-default}` and the like.
//!
//! Defaults may contain variables. `$$` is a literal `$`, and so is a `$` that is not followed by a name. Source:
//! compose-go, `template/template.go`.

use std::collections::{BTreeMap, BTreeSet};

use crate::budget::{Budget, VALUE_BYTES};
use crate::error::Fault;
use crate::yaml::{Node, Value};

/// Upper bound on the nesting of variables within defaults.
const DEPTH_MAX: usize = 16;

/// The values of variables by name.
pub(crate) type Variables = BTreeMap<String, String>;
/// Returns the value of a variable.
pub(crate) type Lookup<'a, 'v> = &'a dyn Fn(&str) -> Option<&'v str>;

/// Replaces variables with their values.
pub(crate) struct Interpolator<'a, 'v> {
    lookup: Lookup<'a, 'v>,
    budget: &'a Budget,
    pub(crate) references: References,
}

/// The variables that a text refers to.
#[derive(Debug, Default)]
pub(crate) struct References {
    /// Those whose value was used.
    pub(crate) set: BTreeSet<String>,
    /// Those that had neither a value nor a default.
    pub(crate) unset: BTreeSet<String>,
}

/// Gets the keys above an interpolated text, the text as it is written, and its variables.
pub(crate) type Visit<'a> = &'a dyn Fn(&[&str], &str, References) -> Result<(), Fault>;

/// A part of a text with variables.
enum Token<'a> {
    Literal(&'a str),
    /// A variable with an operator such as `:-`, which may be empty, and the operator's argument.
    Variable {
        name: &'a str,
        operator: &'a str,
        argument: &'a str,
    },
}

impl<'a, 'v> Interpolator<'a, 'v> {
    pub(crate) fn new(lookup: Lookup<'a, 'v>, budget: &'a Budget) -> Self {
        Self {
            lookup,
            budget,
            references: References::default(),
        }
    }

    /// Interpolates all values of a tree, but not its keys. `keys` are those above `node`.
    pub(crate) fn tree<'n>(
        &mut self,
        node: &'n mut Node,
        keys: &mut Vec<&'n str>,
        visit: Visit<'_>,
    ) -> Result<(), Fault> {
        match &mut node.value {
            Value::Text(text) if text.contains('$') => {
                let value = self
                    .text(text)
                    .map_err(|fault| fault.with_line(node.line))?;
                visit(keys, text, std::mem::take(&mut self.references))?;
                *text = value;
            }
            Value::List(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.tree(item, keys, visit)
                        .map_err(|fault| fault.at(index))?;
                }
            }
            Value::Map(entries) => {
                for (key, item) in entries {
                    keys.push(key);
                    self.tree(item, keys, visit)
                        .map_err(|fault| fault.within(key))?;
                    keys.pop();
                }
            }
            Value::Null | Value::Bool(_) | Value::Integer(_) | Value::Float(_) | Value::Text(_) => {
            }
        }
        Ok(())
    }

    pub(crate) fn text(&mut self, text: &str) -> Result<String, Fault> {
        self.expand(text, 0)
    }

    fn expand(&mut self, text: &str, depth: usize) -> Result<String, Fault> {
        if depth > DEPTH_MAX {
            return Err(Fault::new(format!(
                "more than {DEPTH_MAX} variables are nested"
            )));
        }

        let mut expanded = String::new();
        let mut rest = text;
        while !rest.is_empty() {
            if rest.starts_with('$') {
                self.budget.charge(VALUE_BYTES)?;
            }
            match next_token(&mut rest) {
                Some(Token::Literal(literal)) => expanded.push_str(literal),
                Some(Token::Variable {
                    name,
                    operator,
                    argument,
                }) => {
                    expanded.push_str(&self.variable(name, operator, argument, depth)?);
                }
                None => {
                    return Err(Fault::new(format!(
                        "invalid interpolation format in '{text}': write $$ for a plain $"
                    )));
                }
            }
        }
        Ok(expanded)
    }

    fn variable(
        &mut self,
        name: &str,
        operator: &str,
        argument: &str,
        depth: usize,
    ) -> Result<String, Fault> {
        // With a colon in the operator, an empty variable counts as unset.
        let value = match (self.lookup)(name) {
            Some("") if operator.starts_with(':') => None,
            value => value,
        };

        match (operator.trim_start_matches(':'), value) {
            ("-", None) if is_password_hash(argument) => Ok(argument.to_owned()),
            ("-", None) | ("+", Some(_)) => self.expand(argument, depth + 1),
            (_, Some(value)) => {
                self.budget.charge(value.len())?;
                self.references.set.insert(name.to_owned());
                Ok(value.to_owned())
            }
            ("+", None) => Ok(String::new()),
            ("?", None) => {
                let message = self.expand(argument, depth + 1)?;
                let colon = if message.is_empty() { "" } else { ": " };
                Err(Fault::new(format!(
                    "required variable {name} is missing a value{colon}{message}"
                )))
            }
            (_, None) => {
                self.references.unset.insert(name.to_owned());
                Ok(String::new())
            }
        }
    }
}

/// Reports whether every `${` in a text begins a valid variable.
pub(crate) fn is_well_formed(mut text: &str) -> bool {
    while !text.is_empty() && next_token(&mut text).is_some() {}
    text.is_empty()
}

/// Removes the first token from a text and returns it. Returns `None` if it is malformed.
fn next_token<'a>(text: &mut &'a str) -> Option<Token<'a>> {
    let (token, rest) = split_token(text)?;
    *text = rest;
    Some(token)
}

fn split_token(text: &str) -> Option<(Token<'_>, &str)> {
    if let Some(rest) = text.strip_prefix("$$") {
        return Some((Token::Literal("$"), rest));
    }
    if let Some(braced) = text.strip_prefix("${") {
        let end = closing_brace(braced)?;
        return Some((braced_variable(&braced[..end])?, &braced[end + 1..]));
    }
    if let Some((name, rest)) = text.strip_prefix('$').and_then(split_name) {
        let variable = Token::Variable {
            name,
            operator: "",
            argument: "",
        };
        return Some((variable, rest));
    }

    // A `$` that is not followed by a name is a literal of its own.
    let end = text.find('$').map_or(text.len(), |index| index.max(1));
    let (literal, rest) = text.split_at(end);
    Some((Token::Literal(literal), rest))
}

/// Parses the text between `${` and `}`.
fn braced_variable(text: &str) -> Option<Token<'_>> {
    let (name, modifier) = split_name(text)?;
    let operator = match modifier {
        "" => "",
        _ => [":-", ":+", ":?", "-", "+", "?"]
            .into_iter()
            .find(|operator| modifier.starts_with(operator))?,
    };

    Some(Token::Variable {
        name,
        operator,
        argument: &modifier[operator.len()..],
    })
}

/// Splits a text after the variable name that it begins with. Returns `None` if it does not begin with one.
fn split_name(text: &str) -> Option<(&str, &str)> {
    let end = text
        .find(|char: char| !char.is_ascii_alphanumeric() && char != '_')
        .unwrap_or(text.len());
    if end == 0 || text.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }
    Some(text.split_at(end))
}

/// Returns the index of the brace that ends a variable. Pairs of braces, as in JSON, belong to its default.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 0;
    for (index, char) in text.char_indices() {
        match char {
            '{' => open += 1,
            '}' if open == 0 => return Some(index),
            '}' => open -= 1,
            _ => {}
        }
    }
    text.rfind('}')
}

/// Reports whether a default is an unescaped hash in the format of crypt(5). Compose would corrupt it, so the file must
/// have been written for `docker stack`, which takes defaults literally.
fn is_password_hash(default: &str) -> bool {
    const SCHEMES: [&str; 10] = [
        "1", "2a", "2b", "2y", "5", "6", "apr1", "argon2i", "argon2id", "y",
    ];
    let parts: Vec<&str> = default.splitn(4, '$').collect();
    matches!(parts[..], [_, scheme, _, _] if SCHEMES.contains(&scheme))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn interpolate(text: &str) -> Result<String, String> {
        let variables = BTreeMap::from([("A", "1"), ("EMPTY", ""), ("long_1", "x")]);
        Interpolator::new(&|name| variables.get(name).copied(), &Budget::default())
            .text(text)
            .map_err(|fault| fault.reason)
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
            (
                "${A:+set}|${EMPTY:+set}|${EMPTY+set}|${NO+set}",
                "set||set|",
            ),
            ("${A:?gone}${EMPTY?gone}", "1"),
            ("${NO:-a:-b-c?d}", "a:-b-c?d"),
            ("^/a$|cost 5$ $1", "^/a$|cost 5$ $1"),
            ("${NO:-{\"a\":1}}${A:-{}}", "{\"a\":1}1"),
            ("${NO:-{}", "{"),
            ("${NO:-$$apr1$$x}|${NO:-$$$A}", "$apr1$x|$1"),
            ("${NO:-$NEITHER}", ""),
            ("${NO:-$2y$05$oZc/3V}", "$2y$05$oZc/3V"),
        ] {
            assert_eq!(interpolate(text).as_deref(), Ok(want), "{text}");
        }
        for (text, want) in [
            (
                "${NO:?set it}",
                "required variable NO is missing a value: set it",
            ),
            ("${EMPTY:?}", "required variable EMPTY is missing a value"),
            ("${A", "write $$ for a plain $"),
            ("${}", "write $$ for a plain $"),
            ("${A b}", "write $$ for a plain $"),
            (
                &format!("{}{}", "${NO:-".repeat(40), "}".repeat(40)),
                "more than 16 variables are nested",
            ),
        ] {
            let reason = interpolate(text).unwrap_err();
            assert!(reason.ends_with(want), "{text}: {reason}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in "[${}A:+?é-]{0,24}") {
            let _ = interpolate(&text);
        }
    }
}
