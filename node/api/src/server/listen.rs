//! The Unix sockets and TCP ports on which the API is served.
//!
//! Unless the socket is read-only, every admitted client may do everything: the API grants root privileges. So a TCP
//! port either requires client certificates or listens on a loopback address.

use std::net::ToSocketAddrs;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use axum::Router;
use axum::serve::Listener;
use shoal_protocol::endpoint::{Endpoint, TcpEndpoint};
use shoal_semaphore::{FairSemaphore, Limits};
use tokio::net::unix::SocketAddr;
use tokio::net::{UnixListener, UnixStream};

use self::connection::Connection;
use self::serve::ClientConnection;
use crate::server::caller::{Caller, Identity, QuotaKey};
use crate::server::refusal;

mod connection;
mod cross_origin;
mod request_target;
mod serve;
mod tcp;
#[cfg(test)]
mod tests;
mod tls;

pub use connection::Hangup;
pub use serve::serve_stream;
pub use tcp::TcpSocket;
pub use tls::{Tls, TlsError, TlsFiles};

/// Limits on open connections of one listener: in total, per remote client, and a reserve that no single user can take.
/// Further connections are refused.
const CONNECTION_LIMITS: Limits = Limits {
    total: 1024,
    per_source: 256,
    local_reserve: 128,
};
/// The Unix group whose members have full access to the API without being root.
const GROUP: &str = "shoal";
/// The Unix group whose members have read-only access.
const READ_ONLY_GROUP: &str = "shoal-read";
/// Permissions of the socket's file: read and write for owner and group.
const SOCKET_MODE: u32 = 0o660;

/// The reason why a socket or port could not be opened. No file that is in use was removed.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// Another daemon is listening on this socket.
    #[error("{0}: another daemon is listening on this socket")]
    InUse(PathBuf),
    /// The path exists and is not a socket.
    #[error("{0}: exists and is not a socket")]
    NotASocket(PathBuf),
    /// The operating system refused to open the socket.
    #[error("{path}: {source}")]
    Failed {
        /// The path of the socket.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The operating system refused to open the port, or the host name does not resolve.
    #[error("failed to listen on tcp://{endpoint}")]
    Tcp {
        /// The address as it was configured.
        endpoint: TcpEndpoint,
        /// The operating system's error.
        source: io::Error,
    },
    /// The port is reachable from other machines and does not check client certificates.
    #[error(
        "tcp://{endpoint}: every client that reaches {address} would be root on this machine{}: use --tlsverify with \
         --tlscacert, --tlscert and --tlskey, or listen on a loopback address such as tcp://127.0.0.1, which other \
         machines reach by 'ssh -L'",
        if *with_tls { ", as TLS without --tlsverify does not check client certificates" } else { "" }
    )]
    Unauthenticated {
        /// The address as it was configured.
        endpoint: TcpEndpoint,
        /// The address to which the host name resolves.
        address: std::net::SocketAddr,
        /// True if the port has TLS, though without client certificates.
        with_tls: bool,
    },
}

impl ListenError {
    fn failed(path: &Path, source: io::Error) -> Self {
        Self::Failed {
            path: path.to_owned(),
            source,
        }
    }
}

/// An open socket or port.
pub enum ApiListener {
    /// A Unix socket.
    Unix(UnixSocket),
    /// A TCP port.
    Tcp(Box<TcpSocket>),
}

impl ApiListener {
    /// Fails if [`ApiListener::open`] could never succeed. Opens nothing, since a daemon may be serving the endpoint.
    pub fn check(endpoint: &Endpoint, tls: Option<&Tls>) -> Result<(), ListenError> {
        match endpoint {
            Endpoint::Unix(path) => UnixSocket::check_path(path).map(drop),
            Endpoint::Tcp(tcp) => {
                match (tcp.host.as_str(), tcp.port(tls.is_some())).to_socket_addrs() {
                    Ok(found) => TcpSocket::choose_address(tcp, found.collect(), tls).map(drop),
                    Err(_) => Ok(()), // the daemon retries until the name resolves
                }
            }
        }
    }

    /// Opens a socket or port; `tls` is for ports only. Logs a warning if every user of this machine can change the
    /// cluster.
    pub async fn open(
        endpoint: &Endpoint,
        tls: Option<&Tls>,
        read_only: bool,
    ) -> Result<Self, ListenError> {
        let tcp = match endpoint {
            Endpoint::Unix(path) => return UnixSocket::bind(path, read_only).map(Self::Unix),
            Endpoint::Tcp(tcp) => tcp,
        };
        let socket = TcpSocket::bind(tcp, tls, read_only).await?;

        match tls {
            _ if read_only => {
                tracing::info!(%endpoint, "clients can read the state of the cluster here")
            }
            None => {
                tracing::warn!(%endpoint, "every user of this machine has root access through the API")
            }
            Some(tls) if !tls.verifies_clients => {
                tracing::warn!(
                    %endpoint,
                    "every user of this machine has root access through the API; restrict it with --tlsverify"
                );
            }
            Some(_) => {
                tracing::info!(%endpoint, "the API accepts clients with a certificate signed by --tlscacert")
            }
        }
        Ok(Self::Tcp(Box::new(socket)))
    }

    /// Serves the API until `shutdown` resolves and the requests in progress have completed.
    pub async fn serve(self, router: Router, shutdown: impl Future<Output = ()> + Send) {
        match self {
            Self::Unix(socket) => socket.serve(router, shutdown).await,
            Self::Tcp(socket) => socket.serve(router, shutdown).await,
        }
    }
}

/// An open Unix socket. Its file is removed when it is dropped.
#[derive(Debug)]
pub struct UnixSocket {
    listener: UnixListener,
    file: SocketFile,
    read_only: bool,
    connection_permits: FairSemaphore<QuotaKey>,
}

#[derive(Debug)]
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The daemon is shutting down, so a failure to remove the file cannot be handled.
        let _ = fs::remove_file(&self.0);
    }
}

fn temporary_path(socket: &Path) -> PathBuf {
    let mut path = socket.as_os_str().to_owned();
    path.push(format!(".{}", std::process::id()));
    path.into()
}

/// Creates the socket under a temporary name and renames it, so that it never exists at `path` with other permissions.
fn bind_with_permissions(path: &Path, group: &str) -> io::Result<UnixListener> {
    let temporary = SocketFile(temporary_path(path));
    let listener = UnixListener::bind(&temporary.0)?;

    if let Some(group) = group_id(group) {
        std::os::unix::fs::chown(&temporary.0, None, Some(group))?;
    }
    fs::set_permissions(&temporary.0, fs::Permissions::from_mode(SOCKET_MODE))?;
    fs::rename(&temporary.0, path)?;
    Ok(listener)
}

impl UnixSocket {
    /// Opens a socket. Replaces a file that a dead daemon left behind.
    pub fn bind(path: &Path, read_only: bool) -> Result<Self, ListenError> {
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).map_err(|error| ListenError::failed(path, error))?;
        }

        if Self::check_path(path)? {
            match std::os::unix::net::UnixStream::connect(path) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    tracing::debug!(path = %path.display(), "replacing a stale socket");
                }
                Ok(_) => return Err(ListenError::InUse(path.to_owned())),
                Err(error) => return Err(ListenError::failed(path, error)),
            }
        }

        let group = if read_only { READ_ONLY_GROUP } else { GROUP };
        let listener =
            bind_with_permissions(path, group).map_err(|error| ListenError::failed(path, error))?;
        Ok(Self {
            listener,
            file: SocketFile(path.to_owned()),
            read_only,
            connection_permits: FairSemaphore::new(CONNECTION_LIMITS),
        })
    }

    /// Fails if a socket cannot be created at `path`. Returns true if one exists already.
    fn check_path(path: &Path) -> Result<bool, ListenError> {
        // The kernel limits the length of the path.
        std::os::unix::net::SocketAddr::from_pathname(temporary_path(path))
            .map_err(|error| ListenError::failed(path, error))?;

        match fs::symlink_metadata(path) {
            Ok(metadata) if metadata.file_type().is_socket() => Ok(true),
            Ok(_) => Err(ListenError::NotASocket(path.to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(ListenError::failed(path, error)),
        }
    }

    /// Serves the API until `shutdown` resolves and the requests in progress have completed.
    pub async fn serve(self, router: Router, shutdown: impl Future<Output = ()> + Send) {
        serve::serve(self, router, shutdown).await;
    }

    /// Returns the path of the socket.
    pub fn path(&self) -> &Path {
        &self.file.0
    }
}

/// Looks up a group in `/etc/group`. Groups from other sources are not found; then only root can use the socket.
fn group_id(name: &str) -> Option<u32> {
    let groups = fs::read_to_string("/etc/group").ok()?;
    groups.lines().find_map(|line| {
        let mut fields = line.split(':');
        if fields.next() != Some(name) {
            return None;
        }
        // The fields are name, password and ID.
        fields.nth(1)?.parse().ok()
    })
}

impl Listener for UnixSocket {
    type Io = Connection<UnixStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection<UnixStream>, SocketAddr) {
        loop {
            let (stream, address) = Listener::accept(&mut self.listener).await;
            let Ok(peer) = stream.peer_cred() else {
                continue;
            };

            let identity = Identity::UnixProcess {
                uid: peer.uid(),
                pid: peer.pid().unwrap_or_default(),
            };
            let caller = Caller {
                identity,
                read_only: self.read_only,
            };

            match self.connection_permits.try_acquire(caller.quota_key()) {
                Some(permit) => return (Connection::new(stream, caller, permit), address),
                None => {
                    tracing::debug!(
                        uid = peer.uid(),
                        "closed a connection: the user has reached the connection limit"
                    );
                    refusal::refuse_connection(stream, CONNECTION_LIMITS);
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl ClientConnection for Connection<UnixStream> {
    fn hangup(&self) -> Hangup {
        self.hangup()
    }

    fn caller(&self) -> Caller {
        self.caller.clone()
    }
}
