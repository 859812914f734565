//! Reads JSON files, and replaces them atomically.

use std::fmt::{self, Display};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Number of reads that must fail with a disk error before a file counts as corrupt.
const READ_ATTEMPTS_MAX: usize = 3;

/// Returns true if an error from [`read_json`] concerns the file itself, as opposed to the state of the daemon (such as
/// a lack of file descriptors).
pub fn is_corrupt(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// Returns true if a file counts as corrupt only because the disk fails to read it. The whole file system may have
/// failed, and the file may be intact after a repair.
pub fn is_disk_failure(error: &io::Error) -> bool {
    error
        .get_ref()
        .is_some_and(|inner| inner.is::<DiskFailure>())
}

#[derive(Debug)]
struct DiskFailure(String);

impl Display for DiskFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for DiskFailure {}

/// Reads a JSON file; `None` if it does not exist. See [`is_corrupt`] for its errors.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let mut result = fs::read(path);
    for _ in 1..READ_ATTEMPTS_MAX {
        if result.as_ref().is_err_and(is_disk_error) {
            result = fs::read(path);
        }
    }

    match result {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, describe(path, &error))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if is_disk_error(&error) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            DiskFailure(describe(path, &error)),
        )),
        Err(error) => Err(error),
    }
}

fn is_disk_error(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EIO | libc::EUCLEAN | libc::EBADMSG)
    )
}

fn describe(path: &Path, error: &dyn Display) -> String {
    format!("{}: {error}", path.display())
}

/// Replaces a JSON file atomically. The change survives a process crash, but a power loss may undo it.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let partial = path.with_extension("partial");
    let mut file = File::create(&partial)?;
    file.write_all(&serde_json::to_vec(value)?)?;
    fs::rename(partial, path)
}

/// Replaces a JSON file atomically and durably: the change survives a power loss.
pub fn write_json_durably<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let partial = path.with_extension("partial");
    let mut file = File::create(&partial)?;
    file.write_all(&serde_json::to_vec(value)?)?;
    file.sync_all()?;
    fs::rename(partial, path)?;
    sync_parent(path)
}

/// Like [`write_json_durably`], but keeps the replaced file and overwrites it the next time. After the first call it
/// allocates no new block, so it works on a full disk. The file must exist.
pub fn swap_json_durably<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let spare = path.with_extension("spare");
    let json = serde_json::to_vec(value)?;

    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&spare)?;
    file.write_all(&json)?;
    file.set_len(json.len() as u64)?;
    file.sync_all()?;

    // Not all file systems can exchange two names.
    if renameat_with(CWD, &spare, CWD, path, RenameFlags::EXCHANGE).is_err() {
        fs::rename(spare, path)?;
    }
    sync_parent(path)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(directory) => File::open(directory)?.sync_all(),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn swapping_alternates_between_two_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("marker.json");
        write_json_durably(&path, &"a long first value").unwrap();
        let first = fs::metadata(&path).unwrap().ino();

        for value in ["second", "third"] {
            swap_json_durably(&path, &value).unwrap();
            assert_eq!(read_json(&path).unwrap(), Some(value.to_owned()));
        }
        assert_eq!(fs::metadata(&path).unwrap().ino(), first);
    }
}
