//! The error of operations on images and archives.

use std::io;

/// A failed operation on images. The stored images are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The archive or the image is invalid.
    #[error("{0}")]
    Invalid(String),
    /// There is no such image.
    #[error("No such image: {0}")]
    Missing(String),
    /// Containers use the image.
    #[error("{0}")]
    InUse(String),
    /// A disk operation failed, for instance because the disk is full.
    #[error("{what}")]
    Io {
        /// The action that failed.
        what: String,
        source: io::Error,
    },
}

impl ImageError {
    /// Returns the error for a disk operation that failed.
    pub fn io(what: &str, error: impl Into<io::Error>) -> Self {
        Self::Io {
            what: what.to_owned(),
            source: error.into(),
        }
    }

    /// Returns the error for an archive that cannot be read. Anything but an OS error means that it is invalid.
    pub fn archive(error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(_) => Self::io("failed to read the archive", error),
            None => Self::Invalid(format!("failed to read the archive: {error}")),
        }
    }

    /// Returns the error for an entry of an archive that could not be created.
    pub fn entry(path: &str, error: rustix::io::Errno) -> Self {
        use rustix::io::Errno;
        match error {
            Errno::NAMETOOLONG
            | Errno::ISDIR
            | Errno::NOTDIR
            | Errno::NOENT
            | Errno::LOOP
            | Errno::XDEV
            | Errno::INVAL => Self::Invalid(format!("failed to unpack {path}: {error}")),
            error => Self::io(&format!("failed to unpack {path}"), error),
        }
    }
}
