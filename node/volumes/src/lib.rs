//! Moves and replicates named volumes between nodes. [`shoal_control::storage::volumes`] decides which volume holds the current
//! data; this package does the disk I/O.
//!
//! | module | subject |
//! | --- | --- |
//! | [`moves`] | moves a volume to another node, backs it up and restores it |
//! | [`standby`] | keeps copies on a second node, promotes them, and fences a primary that is cut off |
//! | `delta` | finds what has changed in a volume |
//! | `marker` | the on-disk identity of a volume and state of a copy |
//! | `space` | keeps copies from filling a disk |

use std::fs::{self, File};
use std::io;
use std::path::Path;

use shoal_fs::remove_tree;
use tokio::runtime::{Handle, RuntimeFlavor};

use self::error::Context;
pub use self::error::VolumeError;
pub use self::marker::copy_name;

mod contents;
mod delta;
mod error;
mod marker;
pub mod moves;
mod space;
pub mod standby;

/// Runs blocking disk I/O on another thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, VolumeError> {
    Ok(tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)??)
}

/// Runs blocking disk I/O while another thread takes over this one's tasks. The caller does not yield, so it cannot be
/// cancelled between updating the disk and the memory.
fn block_in_place<T>(write: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(write),
        _ => write(),
    }
}

/// Waits until all writes to the file system of a volume are on disk.
fn sync_file_system(data: &Path) -> io::Result<()> {
    let directory = File::open(data).context("open", data)?;
    rustix::fs::syncfs(directory).context("sync the file system of", data)
}

/// Returns true if a volume has no files.
fn is_empty(data: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(data).context("list", data)?.next().is_none())
}

/// Removes all files of a volume.
fn remove_files(data: &Path) -> io::Result<()> {
    for child in fs::read_dir(data).context("list", data)? {
        let path = child.context("list", data)?.path();
        remove_tree(&path).context("remove", &path)?;
    }
    Ok(())
}
