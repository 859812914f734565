//! Errors of commands.

use std::io;

use shoal_protocol::docker_api::KnownError;
use shoal_template::TemplateError;

/// The reasons for a command to fail. Changes that the daemon has already made are not undone.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// The daemon refused the request.
    #[error("Error response from daemon: {message}")]
    Daemon {
        /// HTTP status code of the response.
        status: u16,
        /// The daemon's error message.
        message: String,
    },
    /// The daemon's socket or port does not accept connections.
    #[error(
        "cannot connect to the shoal daemon at {daemon}: {source}; {}",
        connect_hint(source)
    )]
    Unreachable {
        /// Address of the daemon.
        daemon: String,
        /// Error of the attempt to connect.
        source: io::Error,
    },
    /// The connection failed after it was opened, or the response did not arrive. The request may have had its effect.
    #[error("{0}")]
    Disconnected(String),
    /// A template of `--format` cannot be parsed or executed. Nothing was printed.
    #[error("template parsing error: {0}")]
    Template(#[from] TemplateError),
    /// No service has this name. The message is that of Docker's client, which differs between commands.
    #[error("{message}")]
    NoSuchService {
        /// The name that the user gave.
        name: String,
        /// The complete error message.
        message: String,
    },
    /// A plan does not fit the cluster, which may have changed since the plan was made.
    #[error("{0}")]
    Conflict(String),
    /// The command line is invalid.
    #[error("{0}")]
    Misused(String),
    /// The remote process exited with this status. It has printed its own errors.
    #[error("")]
    Exited(u8),
    /// The user detached from a process with the detach keys. The message is that of Docker's client.
    #[error("read escape sequence")]
    Detached,
    /// Any other error; empty if everything was printed already.
    #[error("{0}")]
    Failed(String),
}

/// Returns advice for a failed attempt to connect.
fn connect_hint(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::PermissionDenied => {
            "run as root, or as a user with write access to the socket"
        }
        io::ErrorKind::NotFound => {
            "is shoald running on this machine? For a cluster elsewhere, use 'shoal context create', \
             'shoal context use' or -H"
        }
        _ => "is shoald running, and does -H, SHOAL_HOST or DOCKER_HOST match its listen address?",
    }
}

impl CliError {
    /// Returns the error for a missing service, with the message `PREFIX: NAME`.
    pub(crate) fn no_such_service(prefix: &str, name: &str) -> Self {
        Self::NoSuchService {
            name: name.to_owned(),
            message: format!("{prefix}: {name}"),
        }
    }

    /// Returns the exit status of the process.
    pub(crate) fn exit_status(&self) -> u8 {
        match self {
            Self::Daemon { .. }
            | Self::Unreachable { .. }
            | Self::Disconnected(_)
            | Self::Template(_)
            | Self::NoSuchService { .. }
            | Self::Conflict(_)
            | Self::Detached
            | Self::Failed(_) => 1,
            Self::Misused(_) => 2,
            Self::Exited(status) => *status,
        }
    }

    /// Appends a line with advice.
    pub(crate) fn with(self, hint: &str) -> Self {
        match self {
            Self::Daemon { status, message } => Self::Daemon {
                status,
                message: format!("{message}\n{hint}"),
            },
            Self::Disconnected(text) => Self::Disconnected(format!("{text}\n{hint}")),
            Self::Failed(text)
            | Self::Conflict(text)
            | Self::NoSuchService { message: text, .. } => Self::Failed(format!("{text}\n{hint}")),
            Self::Unreachable { .. }
            | Self::Template(_)
            | Self::Misused(_)
            | Self::Exited(_)
            | Self::Detached => self,
        }
    }

    /// Returns true if the daemon responded with this error, even if a command has added context to it.
    pub(crate) fn is(&self, known: KnownError) -> bool {
        self.known() == Some(known)
    }

    /// Returns the daemon's error if it is one that clients react to.
    pub(crate) fn known(&self) -> Option<KnownError> {
        KnownError::parse(&self.to_string())
    }

    /// Returns true if the daemon or its cluster was out of reach, which says nothing about the request.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. }
                | Self::Disconnected(_)
                | Self::Daemon {
                    status: 429 | 503,
                    ..
                }
        )
    }

    /// Returns true if a write of another client can be the cause.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(
            self,
            Self::Conflict(_)
                | Self::Daemon {
                    status: 404 | 409,
                    ..
                }
        ) || self.is(KnownError::OutOfSequence)
    }

    /// Replaces the message. A conflict stays one.
    pub(crate) fn reworded(self, message: impl FnOnce(&Self) -> String) -> Self {
        if self.is_conflict() {
            Self::Conflict(message(&self))
        } else {
            Self::Failed(message(&self))
        }
    }

    /// Returns true if the daemon does not know the requested object.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Daemon { status: 404, .. })
    }
}

/// Returns the error for a response of the daemon that is not the expected JSON.
pub(crate) fn decode_error(error: serde_json::Error) -> CliError {
    CliError::Failed(format!("failed to decode the daemon's response: {error}"))
}

impl From<shoal_plan::PlanError> for CliError {
    fn from(error: shoal_plan::PlanError) -> Self {
        if matches!(error, shoal_plan::PlanError::Refused { .. }) {
            return Self::Conflict(error.to_string());
        }
        Self::Failed(error.to_string())
    }
}
