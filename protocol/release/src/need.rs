//! The conditions that `depends_on` can name.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What a service needs of a dependency. It is displayed as a verb.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Need {
    /// Its tasks have started.
    Started,
    /// Its tasks are healthy.
    Healthy,
    /// Its tasks have exited with 0.
    Completed,
    /// All its traffic goes to its new version, which may still be watched.
    NewVersion,
    /// It serves its new version, and the routes of the stack have passed a check since.
    Ready,
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Started => "start",
            Self::Healthy => "become healthy",
            Self::Completed => "complete",
            Self::NewVersion => "serve its new version",
            Self::Ready => "be ready for visitors",
        })
    }
}
