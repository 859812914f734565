//! Parses YAML into a tree with line numbers.
//!
//! The dialect is that of Docker's clients: YAML 1.2 with the octal numbers (`0444`) and merge keys (`<<`) of 1.1, and
//! the extensions in `lenient`. The parser yields events; aliases are resolved here, within the budget.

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

/// A character in text copied from web pages that looks like a space, but is not whitespace in YAML.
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
    /// Describes the value for a message.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Null => "nothing".to_owned(),
            Self::Bool(value) => format!("the word {value}"),
            Self::Integer(number) => format!("the number {number}"),
            Self::Float(number) => format!("the number {}", go_float(*number)),
            Self::Text(text) if text.chars().count() > 40 => "a string".to_owned(),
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

    /// Returns the budget charge for a copy.
    pub(crate) fn size(&self) -> usize {
        match &self.value {
            Value::Null | Value::Bool(_) | Value::Integer(_) | Value::Float(_) => VALUE_BYTES,
            Value::Text(text) => VALUE_BYTES + text.len(),
            Value::List(items) => VALUE_BYTES + items.iter().map(Self::size).sum::<usize>(),
            Value::Map(entries) => {
                let entry_sizes = entries.iter().map(|(key, item)| key.len() + item.size());
                MAPPING_BYTES + entry_sizes.sum::<usize>()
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

/// Parses the documents of a file, and omits empty ones.
pub(crate) fn parse(text: &str, budget: &Budget) -> Result<Vec<Document>, Fault> {
    parse_strict(text, budget).or_else(|fault| match lenient::to_strict(text) {
        Some(strict) => parse_strict(&strict, budget),
        None => Err(fault),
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
    // A missing bracket is only detected after the last line.
    let line = error.marker().line().min(text.lines().count());
    let found = text
        .lines()
        .nth(line.saturating_sub(1))
        .and_then(|line| line.chars().nth(error.marker().col()));
    let remedy = if let Some(control) = found.filter(|found| found.is_control() && *found != '\t') {
        format!(
            "; remove the control character U+{:04X}",
            u32::from(control)
        )
    } else if let Some('|' | '>') = found {
        "; put it in quotes".to_owned()
    } else if error.info().contains("tab") {
        "; indent with spaces".to_owned()
    } else if let Some(suspect) = last_no_break_space(text, line) {
        format!("; line {suspect} has {NO_BREAK_SPACE_HINT}")
    } else {
        String::new()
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

/// Returns the number of the last line up to `end` that has a no-break space outside a comment.
fn last_no_break_space(text: &str, end: usize) -> Option<usize> {
    let mut last = None;
    for (number, line) in (1..=end).zip(text.lines()) {
        let (code, _comment) = line.split_once('#').unwrap_or((line, ""));
        if code.contains(NO_BREAK_SPACE) {
            last = Some(number);
        }
    }
    last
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
    /// The items of a list, or the alternating keys and values of a mapping.
    children: Vec<Node>,
}

impl Builder<'_> {
    fn handle_event(&mut self, event: Event<'_>, line: usize) -> Result<(), Fault> {
        match event {
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd => Ok(()),
            Event::Alias(anchor) => self.add_alias(anchor, line),
            Event::Scalar(text, style, anchor, tag) => {
                self.budget.charge(VALUE_BYTES)?;
                let node = scalar_node(text.into_owned(), style, tag.as_deref(), line)?;
                self.add(node, anchor)
            }
            Event::SequenceStart(anchor, tag) | Event::MappingStart(anchor, tag) => {
                self.open_collection(anchor, tag.as_deref(), line)
            }
            Event::SequenceEnd => self.close_collection(|items| Ok(Value::List(items))),
            Event::MappingEnd => self.close_collection(mapping),
        }
    }

    fn add_alias(&mut self, anchor: usize, line: usize) -> Result<(), Fault> {
        // An anchor is only stored once its node is complete.
        let Some(node) = self.anchors.get(&anchor) else {
            return Err(Fault::on_line(
                line,
                "the alias refers to a value that contains it",
            ));
        };
        self.budget.charge(node.size())?;
        if self.open.len() + node.depth() > DEPTH_MAX {
            return Err(too_deep(line));
        }

        let copy = Node {
            line,
            ..node.clone()
        };
        self.add(copy, 0)
    }

    fn open_collection(
        &mut self,
        anchor: usize,
        tag: Option<&Tag>,
        line: usize,
    ) -> Result<(), Fault> {
        if self.open.len() >= DEPTH_MAX {
            return Err(too_deep(line));
        }
        let (tag, role) = split_tag(tag);
        if let Some(tag) = tag
            && !tag.is_yaml_core_schema()
        {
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

    /// Completes the innermost collection, whose value `build` makes from its children.
    fn close_collection(
        &mut self,
        build: fn(Vec<Node>) -> Result<Value, Fault>,
    ) -> Result<(), Fault> {
        let Some(collection) = self.open.pop() else {
            return Ok(());
        };

        let node = Node {
            line: collection.line,
            value: build(collection.children)?,
            role: collection.role,
        };
        self.add(node, collection.anchor)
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

fn too_deep(line: usize) -> Fault {
    Fault::on_line(
        line,
        format!("the file has more than {DEPTH_MAX} levels of nesting"),
    )
}

fn scalar_node(
    text: String,
    style: ScalarStyle,
    tag: Option<&Tag>,
    line: usize,
) -> Result<Node, Fault> {
    let is_plain = style == ScalarStyle::Plain;
    let (tag, mut role) = split_tag(tag);
    if is_plain && tag.is_none() && text == "<<" {
        role = Role::MergeKey;
    }

    let value = scalar::resolve(text, is_plain, tag).map_err(|fault| fault.with_line(line))?;
    Ok(Node { line, value, role })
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

/// Builds a mapping. Its own entries take precedence over those of `<<`. Source: yaml.org/type/merge.
fn mapping(children: Vec<Node>) -> Result<Value, Fault> {
    let mut entries = BTreeMap::new();
    let mut merged = None;
    let mut children = children.into_iter();
    while let Some((key, node)) = children.next().zip(children.next()) {
        let Some(name) = as_text(&key.value) else {
            return Err(Fault::on_line(
                key.line,
                format!("{} cannot be a key", key.value.describe()),
            ));
        };

        // Users look at the line of the key, even if the value begins below it.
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
            return Err(Fault::on_line(
                key.line,
                format!("the key {name} appears twice; keep one of them"),
            ));
        }
    }

    if let Some(merged) = merged {
        inherit(&mut entries, merged)?;
    }
    Ok(Value::Map(entries))
}

/// Adds the entries of the value of `<<` that are missing. In a list of mappings, earlier ones take precedence.
fn inherit(entries: &mut BTreeMap<String, Node>, merged: Node) -> Result<(), Fault> {
    let sources = match merged.value {
        Value::List(items) => items,
        _ => vec![merged],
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
    Ok(())
}

#[cfg(test)]
mod tests;
