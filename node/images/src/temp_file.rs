//! Temporary files for archives and layers in transit.

use std::fs::{self, File};
use std::path::PathBuf;

use crate::error::ImageError;

/// A file that is removed on drop.
pub struct TempFile {
    pub(crate) path: PathBuf,
    pub file: File,
}

impl TempFile {
    /// Creates an empty file for reading and writing.
    pub(crate) fn create(path: PathBuf) -> Result<Self, ImageError> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path);
        let file = file.map_err(|error| {
            ImageError::io(&format!("failed to create {}", path.display()), error)
        })?;
        Ok(Self { path, file })
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
