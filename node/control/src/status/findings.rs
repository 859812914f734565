//! The findings of `shoal status`. Problems make it fail and are sent to the webhook; notes do neither.

use shoal_protocol::NodeId;
pub use shoal_protocol::status::Problem;

/// Key prefix of problems that only the affected node knows of, such as its full disk.
pub const LOCAL: &str = "local/";

/// Key prefix of events, such as a promotion. An event is sent to the webhook at once, and is never resolved.
pub const EVENT: &str = "event/";

/// Upper bound on the bytes of a cause that is stored or sent.
const LINE_BYTES_MAX: usize = 600;

/// The results of checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// Conditions that make the cluster unhealthy.
    pub problems: Vec<Problem>,
    /// Facts that an operator should know, but that are not faults.
    pub notes: Vec<String>,
}

impl Findings {
    /// Adds a problem.
    pub fn problem(&mut self, key: impl Into<String>, message: impl Into<String>) {
        self.problems.push(Problem::new(key, message));
    }

    /// Adds problems of one kind that only this node knows of.
    pub fn local(&mut self, kind: &str, messages: impl IntoIterator<Item = String>) {
        for message in messages {
            self.problem(format!("{LOCAL}{kind}"), message);
        }
    }

    /// Adds a note.
    pub fn note(&mut self, message: impl Into<String>) {
        self.notes.push(message.into());
    }
}

/// Returns the keys of the problems that a node is down or cannot run tasks.
pub fn keys_of_node(node: NodeId) -> [String; 2] {
    [Problem::NODE, Problem::UNFIT].map(|prefix| format!("{prefix}{node}"))
}

/// Returns a text, which a task or another node may have written, as one line of limited length.
pub fn one_line(text: &str) -> String {
    let end = text.floor_char_boundary(LINE_BYTES_MAX);
    let ellipsis = if end < text.len() { "…" } else { "" };
    text[..end].replace(char::is_control, " ") + ellipsis
}
