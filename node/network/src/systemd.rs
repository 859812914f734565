//! Talks to the service manager: reports the daemon's state, and passes listening sockets from one daemon to the next
//! through its file descriptor store. During a restart, clients then queue in the kernel instead of being refused.
//!
//! A socket is in the store for as long as the daemon uses it, so it also survives a crash. A starting daemon first
//! empties the store: if it keeps failing, clients are refused and can try another node. Source: sd_notify(3),
//! sd_listen_fds(3).

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{self as unix, UnixDatagram};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, fs};

use parking_lot::Mutex;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, Shutdown, sendmsg};
use tracing::{debug, warn};

const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";
const FIRST_DESCRIPTOR: RawFd = 3;

/// Timeout for a notification that the service manager does not read.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which unclaimed inherited sockets are closed.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(30);

/// The sockets of the previous daemon, by name. They are global because descriptors are process-wide.
static INHERITED: Mutex<BTreeMap<String, OwnedFd>> = Mutex::new(BTreeMap::new());
/// True once sockets that are closed stay in the store.
static IS_EXITING: AtomicBool = AtomicBool::new(false);

/// Keeps a socket in the store. It must be dropped with the socket.
#[derive(Debug)]
pub struct Kept {
    /// The name and a duplicate of the socket; `None` without a service manager.
    stored: Option<(String, OwnedFd)>,
}

impl Drop for Kept {
    fn drop(&mut self) {
        let Some((name, socket)) = &self.stored else {
            return;
        };
        if IS_EXITING.load(Ordering::Relaxed) || std::thread::panicking() {
            return;
        }

        // This frees a TCP port at once, while the service manager closes its descriptor a little later.
        let _ = rustix::net::shutdown(socket, Shutdown::Read);
        if let Err(error) = remove_from_store(name) {
            warn!(name, %error, "failed to take a closed socket from the service manager");
        }
    }
}

/// Returns true if a service manager has started this daemon.
pub fn is_supervised() -> bool {
    env::var_os(NOTIFY_SOCKET).is_some()
}

/// Reports a state if the service manager has started this daemon with `Type=notify`.
pub fn notify(state: &str) -> io::Result<()> {
    send(state, &[])
}

/// Takes ownership of the sockets that the service manager has passed, and hides them from child processes.
///
/// # Safety
///
/// The process must have one thread, and nothing else may own these descriptors.
pub unsafe fn inherit_sockets() {
    let [pid, count, names] = ["LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"].map(|variable| {
        let value = env::var(variable).unwrap_or_default();
        // SAFETY: no other thread reads the environment.
        unsafe { env::remove_var(variable) };
        value
    });
    if pid.parse() != Ok(std::process::id()) {
        return;
    }

    let names = names.split(':').take(count.parse().unwrap_or(0));
    for (descriptor, name) in (FIRST_DESCRIPTOR..).zip(names) {
        // SAFETY: the service manager has opened the descriptor for this process.
        let socket = unsafe { OwnedFd::from_raw_fd(descriptor) };
        if let Err(error) = adopt(name, socket) {
            warn!(name, %error, "failed to take over a socket of the previous daemon");
        }
    }
}

fn adopt(name: &str, socket: OwnedFd) -> io::Result<()> {
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    // systemd clears this flag on the sockets that it passes.
    rustix::io::ioctl_fionbio(&socket, true)?;
    INHERITED.lock().insert(name.to_owned(), socket);
    remove_from_store(name)
}

fn remove_from_store(name: &str) -> io::Result<()> {
    notify(&format!("FDSTOREREMOVE=1\nFDNAME={name}"))
}

/// Returns the previous daemon's socket for an address in this thread's network namespace, or else calls `open`.
pub fn inherit_or_open<S: AsFd + From<OwnedFd>>(
    protocol: &str,
    address: SocketAddr,
    open: impl FnOnce() -> io::Result<S>,
) -> io::Result<(S, Kept)> {
    if !is_supervised() {
        return Ok((open()?, Kept { stored: None }));
    }

    let namespace = fs::metadata("/proc/thread-self/ns/net")?.ino();
    let name = format!("{protocol}-{namespace}-{address}").replace(':', "_");
    let inherited = INHERITED.lock().remove(&name);
    debug!(
        name,
        is_inherited = inherited.is_some(),
        "opening a listening socket"
    );
    let socket = match inherited {
        Some(socket) => socket.into(),
        None => open()?,
    };

    let duplicate = socket.as_fd().try_clone_to_owned()?;
    if let Err(error) = send(&format!("FDSTORE=1\nFDNAME={name}"), &[socket.as_fd()]) {
        warn!(name, %error, "failed to pass a socket to the service manager; a restart will close it");
    }
    let stored = Some((name, duplicate));
    Ok((socket, Kept { stored }))
}

/// Waits for a while, then closes the inherited sockets of ports and containers that no longer exist.
pub async fn close_unclaimed() {
    tokio::time::sleep(CLAIM_TIMEOUT).await;
    for name in std::mem::take(&mut *INHERITED.lock()).into_keys() {
        debug!(name, "closing an unclaimed socket of the previous daemon");
    }
}

/// Leaves all open sockets to the service manager, which closes them unless it restarts the daemon.
pub fn keep_sockets() {
    IS_EXITING.store(true, Ordering::Relaxed);
}

/// Sends a notification with at most one descriptor.
fn send(state: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let Some(path) = env::var_os(NOTIFY_SOCKET) else {
        return Ok(());
    };
    let address = match path.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => unix::SocketAddr::from_abstract_name(name)?,
        None => unix::SocketAddr::from_pathname(&path)?,
    };

    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.connect_addr(&address)?;

    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(descriptors));
    }
    sendmsg(
        &socket,
        &[IoSlice::new(state.as_bytes())],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}
