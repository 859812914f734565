//! Templates in Go's notation (`text/template`), for `--format` and for specs.
//!
//! The lexer turns the source into tokens, the parser builds a tree, and the evaluator produces the output. Pure: the
//! data is JSON, the output is a string. Paths, pipelines, variables, `if`, `with`, `range`, comments, trimming and the
//! functions of a [`Dialect`] are supported; Go's other features are refused by name. Every template terminates with
//! output or an error after a bounded number of steps.
//!
//! Source: Go 1.24, `text/template`; docker/cli 28, `templates`; SwarmKit, `template`.

#![warn(missing_docs)]

mod evaluate;
mod format;
mod functions;
mod lexer;
mod parser;
mod tree;

use serde_json::Value;

use crate::evaluate::Evaluator;
use crate::tree::Node;

/// Upper bound on the size of a template in the data of a secret or config: no larger data is stored.
pub const PAYLOAD_BYTES_MAX: usize = 500 * 1024;

/// Upper bound on the nesting of blocks and parentheses.
const DEPTH_MAX: usize = 64;

/// The upper bounds on a template's size and cost. A template that exceeds them is refused, or fails while it is
/// executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Limits {
    /// Size of the template in bytes.
    source: usize,
    /// Number of steps, which bounds the cost of nested ranges.
    steps: usize,
    /// Size in bytes of the output and of any intermediate string.
    bytes: usize,
}

/// The set of functions that a template may call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// Functions of Docker's client, for `--format`.
    Client,
    /// Functions for specs, which the task's node expands.
    Spec,
    /// Functions for specs, and those that read the task's secrets, configs and environment.
    Payload,
}

impl Dialect {
    /// Returns the template's name in error messages.
    fn name(self) -> &'static str {
        match self {
            Self::Client => "",
            Self::Spec | Self::Payload => "expansion",
        }
    }

    /// Returns the limits. They are strict for specs, because nodes expand those alongside other work, whereas the
    /// user of a client waits for the result.
    fn limits(self) -> Limits {
        match self {
            Self::Client => Limits {
                source: 64 << 10,
                steps: 1_000_000,
                bytes: 16 << 20,
            },
            Self::Spec => Limits {
                source: 64 << 10,
                steps: 500,
                bytes: 64 << 10,
            },
            Self::Payload => Limits {
                source: PAYLOAD_BYTES_MAX,
                steps: 100_000,
                bytes: 1 << 20,
            },
        }
    }
}

/// An error in parsing or executing a template, with Go's message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("template: {text}")]
pub struct TemplateError {
    text: String,
    is_unknown_field: bool,
}

impl TemplateError {
    fn parse(source: &str, at: usize, reason: impl std::fmt::Display) -> Self {
        Self {
            text: format!(":{}: {reason}", line_of(source, at).0),
            is_unknown_field: false,
        }
    }

    /// Prepends the template's name to the error message.
    fn named(self, dialect: Dialect) -> Self {
        Self {
            text: format!("{}{}", dialect.name(), self.text),
            ..self
        }
    }

    /// Returns true if the template names a field that does not exist.
    pub fn is_unknown_field(&self) -> bool {
        self.is_unknown_field
    }
}

/// Returns the value of a field that an object lacks; `None` if there is no such field.
///
/// The arguments are the name of the object, empty at the top, and the name of the field.
pub type MissingField<'a> = &'a dyn Fn(&str, &str) -> Option<Value>;

/// Calls a function that reads data of a task, given its name and argument. Returns an error message if the data is
/// not available.
pub type Read<'a> = &'a dyn Fn(&str, &str) -> Result<String, String>;

/// The behaviour of a template's functions.
#[derive(Clone, Copy)]
enum Mode<'a> {
    /// Functions compute their values.
    Values,
    /// String functions return their argument unchanged, because the data is the headings of a table.
    Headings,
    /// Functions behave as in specs, and read data of the task with the given callback.
    Expansion(Read<'a>),
}

/// A parsed template.
#[derive(Debug, Clone, PartialEq)]
pub struct Template {
    dialect: Dialect,
    source: String,
    nodes: Vec<Node>,
}

impl Template {
    /// Parses a template for `--format`.
    pub fn parse(source: &str) -> Result<Self, TemplateError> {
        Self::parse_as(Dialect::Client, source)
    }

    /// Parses a template of the given dialect.
    pub fn parse_as(dialect: Dialect, source: &str) -> Result<Self, TemplateError> {
        let bytes_max = dialect.limits().source;
        if source.len() > bytes_max {
            let reason = format!("a template of more than {bytes_max} bytes is not supported");
            return Err(TemplateError::parse(source, 0, reason).named(dialect));
        }

        let nodes = lexer::lex(source).and_then(|tokens| parser::parse(dialect, source, tokens));
        Ok(Self {
            dialect,
            source: source.to_owned(),
            nodes: nodes.map_err(|error| error.named(dialect))?,
        })
    }

    /// Returns the output of the template for `data`.
    pub fn execute(&self, data: &Value, absent: MissingField<'_>) -> Result<String, TemplateError> {
        Evaluator::new(self, data, Mode::Values, absent).run()
    }

    /// Returns the output of the template for the headings of a table.
    pub fn execute_headings(&self, headings: &Value) -> Result<String, TemplateError> {
        Evaluator::new(self, headings, Mode::Headings, &|_, _| Some(Value::Null)).run()
    }

    /// Returns the output of a spec's template for `data`, which must contain every field that exists.
    pub fn expand(&self, data: &Value, read: Read<'_>) -> Result<String, TemplateError> {
        Evaluator::new(self, data, Mode::Expansion(read), &|_, _| None).run()
    }
}

/// Returns the line of an offset, from 1, and the offset within that line, from 0.
fn line_of(source: &str, at: usize) -> (usize, usize) {
    let before = source.as_bytes().get(..at).unwrap_or(source.as_bytes());
    let line = 1 + before.iter().filter(|&&byte| byte == b'\n').count();
    let start = before
        .iter()
        .rposition(|&byte| byte == b'\n')
        .map_or(0, |newline| newline + 1);
    (line, before.len() - start)
}

#[cfg(test)]
mod tests;
