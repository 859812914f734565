//! Errors with their location: the file, the line, and the key path of the value.

use std::fmt;

/// Why Compose files were refused. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ComposeError {
    /// No file was specified, and no file with a default name exists.
    #[error(
        "there is no compose.yaml in this directory or above it; specify a Compose file (with --compose-file)"
    )]
    NoFile,
    /// A file is unreadable or malformed, or asks for something unsupported.
    #[error(transparent)]
    Invalid(#[from] Fault),
}

/// An error in a file. Callers add keys as it propagates, so a function only needs to know its own value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Fault {
    /// Name of the file; empty if it is unknown.
    pub file: String,
    /// Line of the value, counted from one; 0 if it is unknown.
    pub line: usize,
    /// Key path of the value, such as `services.web.ports[0]`.
    pub path: String,
    /// Cause and remedy, in lower case without a full stop.
    pub reason: String,
}

impl Fault {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self::on_line(0, reason)
    }

    pub(crate) fn on_line(line: usize, reason: impl Into<String>) -> Self {
        Self {
            file: String::new(),
            line,
            path: String::new(),
            reason: reason.into(),
        }
    }

    /// Sets the line.
    #[must_use]
    pub(crate) fn with_line(self, line: usize) -> Self {
        Self { line, ..self }
    }

    /// Prepends a key to the path. A fault whose file is set is complete, and is returned unchanged.
    #[must_use]
    pub(crate) fn within(mut self, key: &str) -> Self {
        if self.file.is_empty() {
            let dot = if self.path.is_empty() || self.path.starts_with('[') {
                ""
            } else {
                "."
            };
            self.path = format!("{key}{dot}{}", self.path);
        }
        self
    }

    /// Prepends the index in a list to the path.
    #[must_use]
    pub(crate) fn at(self, index: usize) -> Self {
        self.within(&format!("[{index}]"))
    }

    #[must_use]
    pub(crate) fn in_service(self, key: &str) -> Self {
        self.within(key).within("services")
    }

    /// Sets the file, unless the fault has one.
    #[must_use]
    pub(crate) fn in_file(mut self, file: &str) -> Self {
        if self.file.is_empty() {
            file.clone_into(&mut self.file);
        }
        self
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            file,
            line,
            path,
            reason,
        } = self;

        match (file.is_empty(), line) {
            (false, 0) => write!(f, "{file}: ")?,
            (false, line) => write!(f, "{file}:{line}: ")?,
            (true, _) => {}
        }

        if path.is_empty() {
            f.write_str(reason)
        } else {
            write!(f, "{path}: {reason}")
        }
    }
}
