//! The error type of volume operations.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_containers::driver::DriverError;
use shoal_images::ImageError;
use shoal_protocol::spec::standby::MAX_PAUSE;

/// The reason why a step of a move, a backup or a replication cycle failed. The message includes the cause, as only the
/// message reaches another node.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// The other node does not know the move or the last replication cycle: it ended the move, or was restarted.
    #[error("the other node no longer knows about this move; start the move again")]
    Unknown,
    /// Containers are using the volume. The string names them.
    #[error("volume is in use by {0}")]
    InUse(String),
    /// The other node does not respond. The caller may retry.
    #[error("{0}")]
    Unreachable(String),
    /// This node or the other one refuses the step, for the given reason.
    #[error("{0}")]
    Refused(String),
    /// The writers were thawed before a replication cycle had captured their last changes. The previous copy is kept.
    #[error(
        "capturing the last changes took more than the pause of {0:?}; raise the label {MAX_PAUSE}, or use a file \
         system with reflinks"
    )]
    PauseExceeded(Duration),
    /// An operation on a file failed.
    #[error("failed to {operation} {}: {source}", path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// Unpacking an archive failed. The directory `path` contains some of its files.
    #[error("{}", with_cause(source))]
    Unpack { path: PathBuf, source: ImageError },
    /// The driver failed to list, create or remove a volume.
    #[error("{}", with_cause(.0))]
    Driver(#[from] DriverError),
    /// A stream between two nodes, threads or processes was interrupted or malformed.
    #[error(transparent)]
    Stream(io::Error),
}

fn with_cause(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

/// Lets an error pass through readers and writers without losing its type.
impl From<VolumeError> for io::Error {
    fn from(error: VolumeError) -> Self {
        if let VolumeError::Io { source, .. } | VolumeError::Stream(source) = &error {
            return Self::new(source.kind(), error);
        }
        Self::other(error)
    }
}

impl From<io::Error> for VolumeError {
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Stream)
    }
}

/// Adds the operation and the path to the error of a system call.
pub(crate) trait Context<T> {
    /// The result becomes a [`VolumeError::Io`], and keeps its [`io::ErrorKind`].
    fn context(self, operation: &'static str, path: &Path) -> io::Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, operation: &'static str, path: &Path) -> io::Result<T> {
        self.map_err(|error| {
            let error = error
                .into()
                .downcast()
                .unwrap_or_else(|source| VolumeError::Io {
                    operation,
                    path: path.to_owned(),
                    source,
                });
            error.into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_keeps_its_innermost_operation_its_path_and_its_cause() {
        let failed: io::Result<()> = Err(io::ErrorKind::StorageFull.into());
        let failed = failed.context("write", Path::new("/a/b"));
        let error = failed.context("copy", Path::new("/a")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);

        let error = VolumeError::from(error);
        assert!(matches!(error, VolumeError::Io { .. }) && error.source().is_some());
        assert!(error.to_string().starts_with("failed to write /a/b: "));
    }
}
