//! Reads JSON files, and replaces them atomically.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Number of reads that must fail with a disk error before a file counts as corrupt.
const READ_ATTEMPTS_MAX: usize = 3;

/// Returns true for an error of [`read_json`] that is about the file, and not about the state of the daemon, such as a
/// lack of descriptors.
pub fn is_corrupt(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// Reads a JSON file; `None` if it does not exist. See [`is_corrupt`] for its errors.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let corrupt = |error: &dyn Display| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{}: {error}", path.display()),
        )
    };
    let is_disk_error = |error: &io::Error| {
        matches!(
            error.raw_os_error(),
            Some(libc::EIO | libc::EUCLEAN | libc::EBADMSG)
        )
    };
    let mut read = fs::read(path);
    for _ in 1..READ_ATTEMPTS_MAX {
        if read.as_ref().is_err_and(is_disk_error) {
            read = fs::read(path);
        }
    }
    match read {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|error| corrupt(&error)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if is_disk_error(&error) => Err(corrupt(&error)),
        Err(error) => Err(error),
    }
}

/// Replaces a JSON file atomically. This survives a crash of the process. A power loss may undo it.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let partial = path.with_extension("partial");
    let mut file = File::create(&partial)?;
    file.write_all(&serde_json::to_vec(value)?)?;
    fs::rename(partial, path)
}

/// Replaces a JSON file atomically, so that not even a power loss undoes it.
pub fn write_json_durably<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let partial = path.with_extension("partial");
    let mut file = File::create(&partial)?;
    file.write_all(&serde_json::to_vec(value)?)?;
    file.sync_all()?;
    fs::rename(partial, path)?;
    path.parent()
        .map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}
