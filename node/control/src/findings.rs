//! What the checks of `shoal status` find: problems, which fail it and reach the webhook, and notes, which do neither.

/// A condition that an operator has to mend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Identifies the problem for as long as it lasts, and on every node, as `kind/subject`.
    pub key: String,
    /// The cause and the remedy. It may change while the problem lasts.
    pub message: String,
}

/// The results of checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// Conditions that make the cluster unhealthy.
    pub problems: Vec<Problem>,
    /// Facts that an operator should know, but that are no fault.
    pub notes: Vec<String>,
}

impl Findings {
    /// Adds a problem.
    pub fn problem(&mut self, key: impl Into<String>, message: impl Into<String>) {
        self.problems.push(Problem { key: key.into(), message: message.into() });
    }

    /// Adds a note.
    pub fn note(&mut self, message: impl Into<String>) {
        self.notes.push(message.into());
    }
}
