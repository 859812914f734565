//! The syntax tree of a template.

use serde_json::Value;

/// A part of a template.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Node {
    /// Text that is written unchanged.
    Text(String),
    /// An action whose value is written, unless it sets variables.
    Output(Pipeline),
    /// `if`, `with` or `range`.
    Branch {
        kind: BranchKind,
        pipeline: Pipeline,
        body: Vec<Node>,
        otherwise: Vec<Node>,
    },
}

/// The kind of a block, which decides how its pipeline's value is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BranchKind {
    If,
    With,
    Range,
}

impl BranchKind {
    /// Returns the kind of block that a keyword starts.
    pub(super) fn from_keyword(keyword: &str) -> Option<Self> {
        match keyword {
            "if" => Some(Self::If),
            "with" => Some(Self::With),
            "range" => Some(Self::Range),
            _ => None,
        }
    }
}

/// A sequence of commands. Each one gets the value of the one before as its last argument.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Pipeline {
    /// Variables that are set to the value, without the dollar sign.
    pub(super) variables: Vec<String>,
    /// True if the variables exist already, false if they are declared here.
    pub(super) assigns: bool,
    /// The commands, at least one.
    pub(super) commands: Vec<Command>,
}

/// A function with its arguments, or a single operand.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Command {
    pub(super) first: Operand,
    pub(super) arguments: Vec<Operand>,
}

/// A value with its position in the source.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Operand {
    pub(super) kind: OperandKind,
    pub(super) start: usize,
    pub(super) end: usize,
}

/// The source of a value.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum OperandKind {
    /// A path from the dot; the dot itself if the path is empty.
    Field(Vec<String>),
    /// A path from a variable; the name of `$` is empty.
    Variable(String, Vec<String>),
    Function(String),
    Literal(Value),
    /// A path from the value of a pipeline in parentheses.
    Nested(Box<Pipeline>, Vec<String>),
}
