//! Parses YAML into a tree with line numbers.
//!
//! The dialect is that of Docker's clients: YAML 1.2 with the octal numbers (`0444`) and merge keys (`<<`) of 1.1, and
//! the liberties in `lenient`. The parser yields events; aliases are resolved here, within the budget.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Tag};
use serde_json::{Value as Json, json};

use crate::budget::{Budget, MAPPING_BYTES, VALUE_BYTES};
use crate::error::Fault;

mod emit;
mod lenient;
mod scalar;

pub(crate) use emit::{Ordered, compare_keys, write};
pub(crate) use scalar::{as_text, go_float, parse_integer};

/// Looks like a space in text that was copied from a web page, but is none in YAML.
pub(crate) const NO_BREAK_SPACE: char = '\u{a0}';
/// Names that character in a message.
pub(crate) const NO_BREAK_SPACE_HINT: &str = "a no-break space (U+00A0): type a space in its place";
/// Upper bound on the nesting of a document, with its aliases resolved.
const DEPTH_MAX: usize = 100;

/// One document of a file.
#[derive(Debug)]
pub(crate) struct Document {
    pub(crate) root: Node,
    /// Nested mappings with `true` at each key that is tagged `!reset` or `!override`, and so discards earlier values.
    pub(crate) resets: Json,
}

/// A value with the line where it begins.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Node {
    pub(crate) line: usize,
    pub(crate) value: Value,
    role: Role,
}

/// The meaning of a node for merging.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Plain,
    /// The key `<<`.
    MergeKey,
    /// Tagged `!reset`.
    Reset,
    /// Tagged `!override`.
    Override,
}

/// A value of a YAML document.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    Map(BTreeMap<String, Node>),
}

impl Value {
    /// Returns the kind of value for messages.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Null => "nothing".to_owned(),
            Self::Bool(value) => format!("the word {value}"),
            Self::Integer(number) => format!("the number {number}"),
            Self::Float(number) => format!("the number {}", go_float(*number)),
            Self::Text(text) if text.chars().count() > 40 => "a text".to_owned(),
            Self::Text(text) => format!("'{text}'"),
            Self::List(_) => "a list".to_owned(),
            Self::Map(_) => "a mapping".to_owned(),
        }
    }

    pub(crate) fn to_json(&self) -> Json {
        match self {
            Self::Null => Json::Null,
            Self::Bool(value) => json!(value),
            Self::Integer(number) => serde_json::Number::from_i128(*number).into(),
            Self::Float(number) => json!(number),
            Self::Text(text) => json!(text),
            Self::List(items) => items.iter().map(|item| item.value.to_json()).collect(),
            Self::Map(entries) => entries
                .iter()
                .map(|(key, item)| (key, item.value.to_json()))
                .collect(),
        }
    }
}

impl Node {
    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        if let Value::Map(entries) = &self.value {
            entries.get(key)
        } else {
            None
        }
    }

    /// Returns the charge for a copy.
    pub(crate) fn size(&self) -> usize {
        match &self.value {
            Value::Null | Value::Bool(_) | Value::Integer(_) | Value::Float(_) => VALUE_BYTES,
            Value::Text(text) => VALUE_BYTES + text.len(),
            Value::List(items) => VALUE_BYTES + items.iter().map(Self::size).sum::<usize>(),
            Value::Map(entries) => {
                MAPPING_BYTES
                    + entries
                        .iter()
                        .map(|(key, item)| key.len() + item.size())
                        .sum::<usize>()
            }
        }
    }

    fn depth(&self) -> usize {
        match &self.value {
            Value::List(items) => 1 + items.iter().map(Self::depth).max().unwrap_or(0),
            Value::Map(entries) => 1 + entries.values().map(Self::depth).max().unwrap_or(0),
            _ => 0,
        }
    }

    /// Removes the values that are tagged `!reset`, and returns [`Document::resets`] for this node.
    fn take_resets(&mut self) -> Json {
        let mut resets = Json::Null;
        match &mut self.value {
            // Items of a list have no counterpart in earlier files.
            Value::List(items) => items.retain_mut(|item| {
                item.take_resets();
                item.role != Role::Reset
            }),
            Value::Map(entries) => entries.retain(|key, item| {
                let nested = item.take_resets();
                if !nested.is_null() {
                    resets[key] = nested;
                }
                item.role != Role::Reset
            }),
            _ => {}
        }
        if matches!(self.role, Role::Reset | Role::Override) {
            true.into()
        } else {
            resets
        }
    }
}

/// Parses the documents of a file, and leaves out empty ones.
pub(crate) fn parse(text: &str, budget: &Budget) -> Result<Vec<Document>, Fault> {
    parse_strict(text, budget).or_else(|fault| {
        lenient::to_strict(text).map_or(Err(fault), |text| parse_strict(&text, budget))
    })
}

fn parse_strict(text: &str, budget: &Budget) -> Result<Vec<Document>, Fault> {
    let mut parser = Parser::new_from_str(text);
    let mut builder = Builder {
        budget,
        documents: Vec::new(),
        open: Vec::new(),
        anchors: BTreeMap::new(),
    };
    while let Some(event) = parser.next_event() {
        let (event, span) = event.map_err(|error| syntax_error(text, &error))?;
        builder.handle_event(event, span.start.line())?;
    }
    Ok(builder.documents)
}

fn syntax_error(text: &str, error: &ScanError) -> Fault {
    // A missing bracket is only noticed after the last line.
    let line = error.marker().line().min(text.lines().count());
    let has_no_break_space = |content: &str| {
        content
            .split('#')
            .next()
            .is_some_and(|code| code.contains(NO_BREAK_SPACE))
    };
    let remedy = match (1..=line)
        .zip(text.lines())
        .filter(|(_, content)| has_no_break_space(content))
        .last()
    {
        _ if error.info().contains("tab") => "; indent with spaces".to_owned(),
        Some((suspect, _)) => format!("; line {suspect} has {NO_BREAK_SPACE_HINT}"),
        None => String::new(),
    };
    Fault::on_line(
        line,
        format!(
            "the YAML is malformed at column {}: {}{remedy}",
            error.marker().col() + 1,
            error.info()
        ),
    )
}

/// Builds documents from the parser's events.
struct Builder<'a> {
    budget: &'a Budget,
    documents: Vec<Document>,
    open: Vec<Collection>,
    anchors: BTreeMap<usize, Node>,
}

/// A list or mapping whose end has not been parsed yet.
struct Collection {
    line: usize,
    anchor: usize,
    role: Role,
    /// The items of a list, or the keys and values of a mapping in turns.
    children: Vec<Node>,
}

impl Builder<'_> {
    fn handle_event(&mut self, event: Event<'_>, line: usize) -> Result<(), Fault> {
        let too_deep = || {
            Err(Fault::on_line(
                line,
                format!("the file has more than {DEPTH_MAX} levels"),
            ))
        };
        match event {
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd => Ok(()),
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor);
                let node = node.ok_or_else(|| {
                    Fault::on_line(line, "the alias is part of what it stands for")
                })?;
                self.budget.charge(node.size())?;
                if self.open.len() + node.depth() > DEPTH_MAX {
                    return too_deep();
                }
                self.add(
                    Node {
                        line,
                        ..node.clone()
                    },
                    0,
                )
            }
            Event::Scalar(text, style, anchor, tag) => {
                let is_plain = style == ScalarStyle::Plain;
                let (tag, role) = split_tag(tag.as_deref());
                let role = if is_plain && tag.is_none() && text == "<<" {
                    Role::MergeKey
                } else {
                    role
                };
                self.budget.charge(VALUE_BYTES)?;
                let value = scalar::resolve(text.into_owned(), is_plain, tag)
                    .map_err(|reason| Fault::on_line(line, reason))?;
                self.add(Node { line, value, role }, anchor)
            }
            Event::SequenceStart(..) | Event::MappingStart(..) if self.open.len() >= DEPTH_MAX => {
                too_deep()
            }
            Event::SequenceStart(anchor, tag) | Event::MappingStart(anchor, tag) => {
                let (tag, role) = split_tag(tag.as_deref());
                if let Some(tag) = tag.filter(|tag| !tag.is_yaml_core_schema()) {
                    return Err(Fault::on_line(
                        line,
                        format!("the tag {tag} is not supported"),
                    ));
                }
                self.open.push(Collection {
                    line,
                    anchor,
                    role,
                    children: Vec::new(),
                });
                self.budget.charge(MAPPING_BYTES)
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let Some(Collection {
                    line,
                    anchor,
                    role,
                    children,
                }) = self.open.pop()
                else {
                    return Ok(());
                };
                let value = if event == Event::SequenceEnd {
                    Value::List(children)
                } else {
                    mapping(children)?
                };
                self.add(Node { line, value, role }, anchor)
            }
        }
    }

    /// Adds a complete node to its parent. `anchor` is 0 if it has none.
    fn add(&mut self, mut node: Node, anchor: usize) -> Result<(), Fault> {
        if anchor != 0 {
            self.budget.charge(node.size())?;
            self.anchors.insert(anchor, node.clone());
        }
        match self.open.last_mut() {
            Some(parent) => parent.children.push(node),
            None if node.value == Value::Null => {}
            None => self.documents.push(Document {
                resets: node.take_resets(),
                root: node,
            }),
        }
        Ok(())
    }
}

/// Returns the role that a tag gives its node, and the tag itself if it names a type.
fn split_tag(tag: Option<&Tag>) -> (Option<&Tag>, Role) {
    match tag.map(|tag| (tag.handle == "!", tag.suffix.as_str())) {
        Some((true, "reset")) => (None, Role::Reset),
        Some((true, "override")) => (None, Role::Override),
        Some((false, "merge")) => (None, Role::MergeKey),
        _ => (tag, Role::Plain),
    }
}

/// Builds a mapping. Its own entries win over those of `<<`, and earlier ones of those over later ones. Source:
/// yaml.org/type/merge.
fn mapping(children: Vec<Node>) -> Result<Value, Fault> {
    let mut entries = BTreeMap::new();
    let mut merged = None;
    let mut children = children.into_iter();
    while let Some((key, node)) = children.next().zip(children.next()) {
        let fault = |reason: String| Fault::on_line(key.line, reason);
        let name = as_text(&key.value)
            .ok_or_else(|| fault(format!("{} cannot be a key", key.value.describe())))?;
        // People look at the line of the key, even if the value begins below it.
        let node = Node {
            line: key.line,
            ..node
        };
        let earlier = if key.role == Role::MergeKey {
            merged.replace(node)
        } else {
            entries.insert(name.clone(), node)
        };
        if earlier.is_some() {
            return Err(fault(format!(
                "the key {name} is there twice: keep one of them"
            )));
        }
    }
    let sources = match merged {
        Some(Node {
            value: Value::List(items),
            ..
        }) => items,
        other => Vec::from_iter(other),
    };
    for Node { line, value, .. } in sources {
        let Value::Map(inherited) = value else {
            return Err(Fault::on_line(
                line,
                format!(
                    "<< expects a mapping or a list of them, not {}",
                    value.describe()
                ),
            ));
        };
        for (name, node) in inherited {
            entries.entry(name).or_insert(node);
        }
    }
    Ok(Value::Map(entries))
}

#[cfg(test)]
mod tests;
