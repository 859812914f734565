//! Temporary files for archives and layers in transit.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

/// A file that is removed on drop.
pub struct TempFile {
    pub path: PathBuf,
    pub file: File,
}

impl TempFile {
    /// Creates an empty file for reading and writing.
    pub fn create(path: PathBuf) -> io::Result<Self> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)?;
        Ok(Self { path, file })
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
