//! Errors with their place: the file, the line, and the keys that lead to the value.

use std::fmt;

/// A reason for not taking a Compose file. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ComposeError {
    /// Name of the file as the user gave it; empty if the error is about several files.
    pub file: String,
    /// What is wrong, and where in the file.
    pub fault: Fault,
}

impl fmt::Display for ComposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, fault: Fault { line, path, reason } } = self;
        match (file.is_empty(), line) {
            (false, 0) => write!(f, "{file}: ")?,
            (false, line) => write!(f, "{file}:{line}: ")?,
            (true, _) => {}
        }
        if path.is_empty() { f.write_str(reason) } else { write!(f, "{path}: {reason}") }
    }
}

/// What is wrong in a file. Functions add the keys while they return, so the innermost one only knows its own value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// Line of the value, counted from one; 0 if it is not known.
    pub line: usize,
    /// Keys that lead to the value, such as `services.web.ports[0]`.
    pub path: String,
    /// Cause and remedy, in lower case without a full stop.
    pub reason: String,
}

impl Fault {
    pub(crate) fn new(line: usize, reason: impl Into<String>) -> Self {
        Self { line, path: String::new(), reason: reason.into() }
    }

    /// Adds the key under which the value is.
    #[must_use]
    pub(crate) fn within(mut self, key: &str) -> Self {
        let dot = if self.path.is_empty() || self.path.starts_with('[') { "" } else { "." };
        self.path = format!("{key}{dot}{}", self.path);
        self
    }

    /// Adds the place in a list.
    #[must_use]
    pub(crate) fn at(self, place: usize) -> Self {
        self.within(&format!("[{place}]"))
    }

    /// Names the file.
    pub(crate) fn in_file(self, file: &str) -> ComposeError {
        ComposeError { file: file.to_owned(), fault: self }
    }
}

/// Why reading stops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Stop {
    /// The files are refused.
    Refused(ComposeError),
    /// The content of this file is needed first.
    Wanted(String),
}

impl From<ComposeError> for Stop {
    fn from(error: ComposeError) -> Self {
        Self::Refused(error)
    }
}
