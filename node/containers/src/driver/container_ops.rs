//! The interface for operations on one container of the embedded driver: copy and compare files, attach, signal, pause
//! and wait. Docker Engine has its own API for that.
//!
//! If one of them stops a task's container, the agent sees an ordinary exit.

use std::os::fd::OwnedFd;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use shoal_images::archive::TarStream;
pub use shoal_images::archive::{Change, ChangeKind};
use shoal_protocol::{TaskId, WallTime};

use super::exec::StdioStream;
use super::{DriverError, Exit};

/// The status of a file or directory in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathStatus {
    /// The last component of the requested path.
    pub name: String,
    pub bytes: u64,
    /// File type and permissions, as in stat(2).
    pub mode: u32,
    pub modified: WallTime,
    /// The fully resolved target of a symbolic link; empty for everything else.
    pub link_target: String,
}

/// Options for copying files into a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CopyOptions {
    /// True to refuse to replace a directory with a file, or a file with a directory.
    pub no_overwrite_dir_non_dir: bool,
    /// True to make the container's user the owner of the files. Otherwise the owners in the archive apply.
    pub copy_uid_gid: bool,
}

/// The streams of a container that a client attaches to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachOptions {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    /// True if the client reads the logs first, so that the output has to continue where they end.
    pub from_start: bool,
}

/// The daemon's ends of those requested streams that the container has.
pub struct Attached {
    pub stdin: Option<StdioStream>,
    /// With a terminal, this carries all output.
    pub stdout: Option<StdioStream>,
    pub stderr: Option<StdioStream>,
    /// The master side of the container's terminal.
    pub terminal: Option<OwnedFd>,
    /// The time of the last stored line that is not in these streams.
    pub since: WallTime,
}

/// Access to individual containers. Paths are resolved as inside the container, wherever its symbolic links point.
#[async_trait]
pub trait ContainerOps: Send + Sync {
    /// Returns the status of a path; `None` if it does not exist.
    async fn stat_path(&self, task: TaskId, path: &str) -> Result<Option<PathStatus>, DriverError>;

    /// Returns a file, or a directory with its contents, as a tar archive whose entries start with the path's last
    /// component.
    async fn copy_out(&self, task: TaskId, path: &str) -> Result<TarStream, DriverError>;

    /// Unpacks a tar archive, compressed or not, in a directory of a running container.
    async fn copy_in(
        &self,
        task: TaskId,
        directory: &str,
        archive: TarStream,
        options: CopyOptions,
    ) -> Result<(), DriverError>;

    /// Lists the files that differ from those of the container's image, each directory before its content.
    async fn changes(&self, task: TaskId) -> Result<Vec<Change>, DriverError>;

    /// Returns a container's file system as a tar archive, excluding mounts.
    async fn export(&self, task: TaskId) -> Result<TarStream, DriverError>;

    /// Connects to the streams of a running container's main process.
    async fn attach(&self, task: TaskId, options: AttachOptions) -> Result<Attached, DriverError>;

    /// Sends a signal to a running container. For SIGKILL it returns when the container has exited.
    async fn signal(&self, task: TaskId, signal: &str) -> Result<(), DriverError>;

    /// Pauses or unpauses a running container. Fails if it is in that state already.
    async fn pause(&self, task: TaskId, is_paused: bool) -> Result<(), DriverError>;

    /// Stops a container with a signal, and with SIGKILL after a timeout. `None` means the service's setting.
    async fn stop(
        &self,
        task: TaskId,
        signal: Option<&str>,
        timeout: Option<Duration>,
    ) -> Result<(), DriverError>;

    /// Removes a standalone container while the node is not in a cluster and therefore runs no watchers. With
    /// `volumes`, also removes its anonymous volumes.
    async fn remove_unmanaged(&self, task: TaskId, volumes: bool) -> Result<(), DriverError>;

    /// Waits until a container has exited, even if it has not started yet. With `is_removed`, waits until it is
    /// removed.
    async fn wait(&self, task: TaskId, is_removed: bool) -> Result<Exit, DriverError>;
}
