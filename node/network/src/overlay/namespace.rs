//! The router's network namespace. A bind mount keeps it alive while no thread is in it.

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::thread;

use rustix::io::Errno;
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};
use shoal_protocol::NodeId;
use tokio::net::{TcpSocket, TcpStream};

use crate::kernel::{RUNTIME_DIR, create_runtime_dir};

/// The network namespace of the calling thread.
const CURRENT: &str = "/proc/thread-self/ns/net";

fn mount_path(node: NodeId) -> PathBuf {
    Path::new(RUNTIME_DIR).join(format!("router-{}", &node.to_string()[..8]))
}

/// Returns true if a node has a router.
pub(super) fn exists(node: NodeId) -> bool {
    mount_path(node).exists()
}

/// Moves this thread into the namespace of a node's router, creating the namespace if necessary. Returns true if it was
/// created.
pub(super) fn enter(node: NodeId) -> io::Result<bool> {
    create_runtime_dir()?;
    let path = mount_path(node);

    match File::open(&path).map(|file| join(&file)) {
        Ok(Ok(())) => return Ok(false),
        // The file exists without a mount: an earlier attempt was interrupted, or the machine was rebooted.
        Ok(Err(error)) if Errno::from_io_error(&error) == Some(Errno::INVAL) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => drop(File::create(&path)?),
        Ok(Err(error)) | Err(error) => return Err(error),
    }

    // SAFETY: only the network namespace is unshared; file descriptor tables stay shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
    mount_bind(CURRENT, &path)?;
    Ok(true)
}

/// Moves this thread into the network namespace that a file refers to.
fn join(namespace: impl AsFd) -> io::Result<()> {
    Ok(move_into_link_name_space(
        namespace.as_fd(),
        Some(LinkNameSpaceType::Network),
    )?)
}

/// Runs a function in a network namespace. It uses a new thread, because a thread stays in a namespace that it joins.
pub(super) fn run_in<T: Send>(
    namespace: &File,
    run: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    thread::scope(|scope| {
        let thread =
            thread::Builder::new().spawn_scoped(scope, || join(namespace).and_then(|()| run()))?;
        thread
            .join()
            .map_err(|_| io::Error::other("a thread in the network of a container panicked"))?
    })
}

/// Connects to an address from the network namespace of a process. The host itself has no route to a container that is
/// only in internal networks.
pub async fn connect_from(pid: u32, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = run_in(&of_process(pid)?, || match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    })?;
    socket.connect(address).await
}

/// Opens the network namespace of a process.
pub(super) fn of_process(pid: u32) -> io::Result<File> {
    File::open(format!("/proc/{pid}/ns/net"))
}

/// Removes a node's router with all its interfaces, including their ends in containers.
pub(super) fn remove(node: NodeId) -> io::Result<()> {
    let path = mount_path(node);
    match unmount(&path, UnmountFlags::DETACH) {
        Ok(()) | Err(Errno::INVAL | Errno::NOENT) => {}
        Err(error) => return Err(error.into()),
    }

    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
