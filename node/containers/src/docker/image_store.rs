//! Finds the directory in which Docker Engine keeps its images.
//!
//! With containerd's image store, that is containerd's root, whatever the engine's `data-root` is. No API tells where
//! that is, but containerd keeps its database there open. Source: containerd, `docs/ops.md`.

use std::fs;
use std::path::{Path, PathBuf};

use bollard::models::SystemInfo;
use tokio::net::UnixStream;

/// The entry of the engine's `DriverStatus` with that store.
const CONTAINERD_STORE: [&str; 2] = ["driver-type", "io.containerd.snapshotter.v1"];
/// The socket of containerd if the engine does not name one, as before API 1.46.
const CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";
const CONTAINERD_DATABASE: &str = "io.containerd.metadata.v1.bolt/meta.db";

/// Returns a directory on the disk with the engine's images.
pub(super) async fn directory(info: &SystemInfo) -> PathBuf {
    let engine_root = PathBuf::from(info.docker_root_dir.clone().unwrap_or_default());
    let mut status = info.driver_status.iter().flatten();
    if !status.any(|entry| *entry == CONTAINERD_STORE) {
        return engine_root;
    }

    let named = info
        .containerd
        .as_ref()
        .and_then(|it| it.address.as_deref());
    let socket = named.unwrap_or(CONTAINERD_SOCKET);
    let root = containerd_root(socket).await;
    tracing::debug!(socket, ?root, "the engine uses containerd's image store");
    root.unwrap_or(engine_root)
}

async fn containerd_root(socket: &str) -> Option<PathBuf> {
    let connection = UnixStream::connect(socket).await.ok()?;
    let pid = connection.peer_cred().ok()?.pid()?;

    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let mut files = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
    let database = files.find(|path| path.ends_with(CONTAINERD_DATABASE))?;
    database.ancestors().nth(2).map(Path::to_owned)
}
