//! YAML as a tree that knows its lines.
//!
//! Words mean what they mean to Docker's client: YAML 1.2 with the octal numbers (`0444`) and merge keys (`<<`) of 1.1.
//! The parser is an iterator of events; anchors are resolved here, within limits.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, ScalarStyle, Tag};

use crate::error::Fault;

mod emit;
mod scalar;

pub(crate) use emit::{Written, compare_keys, write};
pub(crate) use scalar::{as_text, go_float, whole};

/// Upper bound on the levels of a file.
const DEPTH_MAX: usize = 100;
/// Upper bound on the size of a file after all its aliases are replaced, in bytes of text. Each value counts as
/// [`VALUE_BYTES`] more.
const EXPANDED_BYTES_MAX: usize = 32 << 20;
/// What a value counts besides its text.
const VALUE_BYTES: usize = 64;

/// A value with the line where it begins.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Node {
    pub(crate) line: usize,
    pub(crate) value: Value,
}

/// A value of a YAML document.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Whole(i128),
    Number(f64),
    Text(String),
    List(Vec<Node>),
    Map(BTreeMap<String, Node>),
}

impl Value {
    /// Returns the kind of value for messages.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Null => "nothing".to_owned(),
            Self::Bool(value) => format!("the word {value}"),
            Self::Whole(number) => format!("the number {number}"),
            Self::Number(number) => format!("the number {}", go_float(*number)),
            Self::Text(text) if text.chars().count() > 40 => "a text".to_owned(),
            Self::Text(text) => format!("'{text}'"),
            Self::List(_) => "a list".to_owned(),
            Self::Map(_) => "a mapping".to_owned(),
        }
    }
}

/// A parsed file.
#[derive(Debug)]
pub(crate) struct Document {
    pub(crate) root: Node,
    /// Keys that lead to values with the tags `!reset` and `!override`: what earlier files say there does not count.
    pub(crate) cleared: Vec<Vec<String>>,
}

/// Parses a file with one document.
pub(crate) fn read(text: &str) -> Result<Document, Fault> {
    let mut parser = Parser::new_from_str(text);
    let mut builder = Builder::default();
    while let Some(event) = parser.next_event() {
        let (event, span) = event.map_err(|error| {
            let mark = error.marker();
            let info = error.info();
            let remedy = if info.contains("tab") { "; indent with spaces" } else { "" };
            // What is not closed is only noticed behind the last line.
            Fault::new(
                mark.line().min(text.lines().count()),
                format!("the YAML is malformed at column {}: {info}{remedy}", mark.col() + 1),
            )
        })?;
        builder.handle_event(event, span.start.line())?;
    }
    let root = builder.root.unwrap_or(Node { line: 1, value: Value::Null });
    Ok(Document { root, cleared: builder.cleared })
}

/// A list or mapping that has not ended.
struct Open {
    line: usize,
    anchor: usize,
    /// What the finished parts count.
    size: usize,
    role: Role,
    content: Content,
}

/// What a value is to the mapping that it is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Plain,
    /// The key `<<`.
    Merge,
    /// Has the tag `!reset`, so the key goes.
    Reset,
}

enum Content {
    List(Vec<Node>),
    Map { entries: BTreeMap<String, Node>, key: Option<(String, usize)>, merged: Option<Node> },
}

#[derive(Default)]
struct Builder {
    root: Option<Node>,
    open: Vec<Open>,
    anchors: BTreeMap<usize, (Node, usize)>,
    cleared: Vec<Vec<String>>,
    size: usize,
}

impl Builder {
    fn handle_event(&mut self, event: Event<'_>, line: usize) -> Result<(), Fault> {
        match event {
            Event::DocumentStart(_) if self.root.is_some() => {
                Err(Fault::new(line, "a second document begins here: put it into a file of its own and add another -c"))
            }
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentStart(_) | Event::DocumentEnd => {
                Ok(())
            }
            Event::Alias(anchor) => {
                let size = self.anchors.get(&anchor).map_or(0, |(_, size)| *size);
                self.spend(size, line)?;
                let known = self.anchors.get(&anchor).cloned();
                let (node, size) = known.ok_or_else(|| Fault::new(line, "the alias is part of what it stands for"))?;
                self.add(Node { line, ..node }, size, Role::Plain)
            }
            Event::Scalar(text, style, anchor, tag) => {
                let is_plain = style == ScalarStyle::Plain;
                let (tag, role) = self.role(tag.as_deref());
                let role = if is_plain && tag.is_none() && text == "<<" { Role::Merge } else { role };
                let size = text.len() + VALUE_BYTES;
                self.spend(size, line)?;
                let value =
                    scalar::resolve(text.into_owned(), is_plain, tag).map_err(|reason| Fault::new(line, reason))?;
                let node = Node { line, value };
                self.keep(anchor, &node, size)?;
                self.add(node, size, role)
            }
            Event::SequenceStart(anchor, tag) => self.begin(line, anchor, tag.as_deref(), Content::List(Vec::new())),
            Event::MappingStart(anchor, tag) => {
                let content = Content::Map { entries: BTreeMap::new(), key: None, merged: None };
                self.begin(line, anchor, tag.as_deref(), content)
            }
            Event::SequenceEnd | Event::MappingEnd => self.end(),
        }
    }

    /// Takes note of the tags for merging, and returns all others.
    fn role<'a>(&mut self, tag: Option<&'a Tag>) -> (Option<&'a Tag>, Role) {
        let role = match tag.filter(|tag| tag.handle == "!").map(|tag| tag.suffix.as_str()) {
            Some("reset") => Role::Reset,
            Some("override") => Role::Plain,
            _ => return (tag, Role::Plain),
        };
        let key = |open: &Open| match &open.content {
            Content::Map { key: Some((name, _)), .. } => Some(name.clone()),
            Content::Map { .. } | Content::List(_) => None,
        };
        // Within a list, there is nothing that an earlier file could have said.
        self.cleared.extend(self.open.iter().map(key).collect::<Option<Vec<String>>>());
        (None, role)
    }

    fn begin(&mut self, line: usize, anchor: usize, tag: Option<&Tag>, content: Content) -> Result<(), Fault> {
        let (tag, role) = self.role(tag);
        if let Some(tag) = tag.filter(|tag| !tag.is_yaml_core_schema()) {
            return Err(Fault::new(line, format!("the tag {tag} is not supported")));
        }
        if self.open.len() >= DEPTH_MAX {
            return Err(Fault::new(line, format!("the file has more than {DEPTH_MAX} levels")));
        }
        self.spend(VALUE_BYTES, line)?;
        self.open.push(Open { line, anchor, size: VALUE_BYTES, role, content });
        Ok(())
    }

    fn end(&mut self) -> Result<(), Fault> {
        let Some(Open { line, anchor, size, role, content }) = self.open.pop() else { return Ok(()) };
        let value = match content {
            Content::List(items) => Value::List(items),
            Content::Map { mut entries, merged, .. } => {
                if let Some(merged) = merged {
                    merge(&mut entries, merged)?;
                }
                Value::Map(entries)
            }
        };
        let node = Node { line, value };
        self.keep(anchor, &node, size)?;
        self.add(node, size, role)
    }

    /// Remembers a value for its aliases.
    fn keep(&mut self, anchor: usize, node: &Node, size: usize) -> Result<(), Fault> {
        if anchor != 0 {
            self.spend(size, node.line)?;
            self.anchors.insert(anchor, (node.clone(), size));
        }
        Ok(())
    }

    /// Counts what is kept in memory.
    fn spend(&mut self, size: usize, line: usize) -> Result<(), Fault> {
        self.size += size;
        if self.size > EXPANDED_BYTES_MAX {
            let text = format!("with its aliases the file is larger than {EXPANDED_BYTES_MAX} bytes");
            return Err(Fault::new(line, text));
        }
        Ok(())
    }

    /// Adds a finished value to what is open.
    fn add(&mut self, node: Node, size: usize, role: Role) -> Result<(), Fault> {
        let Some(open) = self.open.last_mut() else {
            self.root = Some(node);
            return Ok(());
        };
        open.size += size;
        let (entries, key, merged) = match &mut open.content {
            Content::List(items) => {
                items.push(node);
                return Ok(());
            }
            Content::Map { entries, key, merged } => (entries, key, merged),
        };
        let line = node.line;
        let twice = |name: &str| Fault::new(line, format!("the key {name} is there twice: keep one of them"));
        match key.take() {
            None if role == Role::Merge => *key = Some((String::new(), 0)),
            None => {
                let name = scalar::as_text(&node.value)
                    .ok_or_else(|| Fault::new(line, format!("{} cannot be a key", node.value.name())))?;
                if entries.contains_key(&name) {
                    return Err(twice(&name));
                }
                *key = Some((name, line));
            }
            Some((_, 0)) if merged.is_some() => return Err(twice("<<")),
            Some((_, 0)) => *merged = Some(node),
            Some(_) if role == Role::Reset => {}
            // The line of the key is where people look, even if the value begins below it.
            Some((name, line)) => _ = entries.insert(name, Node { line, ..node }),
        }
        Ok(())
    }
}

/// Adds the entries of `<<` that a mapping does not have itself. Of several mappings, the first one counts. Source:
/// yaml.org/type/merge.
fn merge(entries: &mut BTreeMap<String, Node>, merged: Node) -> Result<(), Fault> {
    let all = match merged.value {
        Value::List(items) => items,
        value => vec![Node { line: merged.line, value }],
    };
    for Node { line, value } in all {
        let Value::Map(others) = value else {
            return Err(Fault::new(line, format!("<< expects a mapping or a list of them, not {}", value.name())));
        };
        for (name, node) in others {
            entries.entry(name).or_insert(node);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
