//! The TCP listener and accept loop of one published port.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::SocketFlags;
use shoal_network::port_socket::Families;
use shoal_network::systemd::{self, Kept};
use shoal_protocol::spec::PublishedPort;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::{TcpSocket, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, error, info, trace, warn};

use super::port::{Port, PortPermit};
use super::shutdown::Phase;
use super::{Shared, forward, relay};

/// Delay between attempts to bind a port that is in use.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Delay after a failed accept, so that other connections can close and free descriptors or memory.
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Upper bound on connections that wait in the kernel to be accepted. The kernel caps it at `net.core.somaxconn`, and
/// drops further connections.
pub(super) const BACKLOG: u32 = 4096;

/// Opens a TCP port and forwards its connections until `closing` is cancelled. The socket is closed when this returns.
pub(super) async fn listen(shared: Arc<Shared>, port: Arc<Port>, closing: CancellationToken) {
    let opened = closing
        .run_until_cancelled(open_port(&shared, &port, open))
        .await;
    let Some((listener, _kept)) = opened else {
        return;
    };

    let forwarder = shared
        .config
        .forwarders
        .acceptor(port.published.number)
        .clone();
    let published = port.published;
    let acceptor_shared = shared.clone();
    // Aborted when this future is dropped. A detached acceptor would keep its own thread alive forever.
    let accepting = AbortOnDropHandle::new(forwarder.spawn(async move {
        let accepting = accept(&acceptor_shared, &port, listener);
        closing
            .run_until_cancelled(acceptor_shared.until(Phase::FinishingConnections, accepting))
            .await
            .flatten()
            .unwrap_or(Ok(()))
    }));

    if let Err(error) = accepting.await.map_err(io::Error::other).flatten() {
        error!(port = %published, %error, "failed to accept connections; the published port is closed");
        shared.set_port_error(published, error.to_string());
    }
}

/// Opens a port with `open`, retrying until that succeeds. Records the result of each attempt.
pub(super) async fn open_port<T>(
    shared: &Shared,
    port: &Port,
    open: fn(SocketAddr, Families) -> io::Result<T>,
) -> T {
    if port.families == Families::Ipv6 {
        return bind_ipv6(shared, port.published, open).await;
    }

    bind_with_retry(shared, port.published, port.address, open, |result| {
        shared.bind_results.send_modify(|results| {
            results.insert(port.published, result);
        });
    })
    .await
}

/// Binds the IPv6 side of a port that the engine serves for IPv4, retrying until that succeeds. A failure is no problem
/// of the node: the machine may have no IPv6, or the engine may have opened that side as well.
async fn bind_ipv6<T>(
    shared: &Shared,
    published: PublishedPort,
    open: fn(SocketAddr, Families) -> io::Result<T>,
) -> T {
    let address = match shared.config.publish_addr {
        None => Ipv6Addr::UNSPECIFIED,
        Some(IpAddr::V6(address)) => address,
        Some(IpAddr::V4(_)) => return std::future::pending().await,
    };

    loop {
        match open((address, published.number).into(), Families::Ipv6) {
            Ok(opened) => return opened,
            Err(error) => trace!(port = %published, %error, "failed to listen on IPv6"),
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
}

/// Binds a socket, and reports the error in the node's status until that succeeds.
pub(super) async fn bind_with_retry<T>(
    shared: &Shared,
    published: PublishedPort,
    wanted: Option<IpAddr>,
    open: fn(SocketAddr, Families) -> io::Result<T>,
    on_attempt: impl Fn(Result<(), String>),
) -> T {
    let mut reported = false;
    loop {
        let address = listen_address(shared.config.publish_addr, wanted);
        let opened = address.and_then(|address| bind(address, published.number, open));
        on_attempt(opened.as_ref().map(drop).map_err(ToString::to_string));

        match opened {
            Ok(opened) => {
                info!(port = %published, "listening on published port");
                shared.clear_port_error(published);
                return opened;
            }
            Err(error) => {
                if !reported {
                    warn!(port = %published, %error, "failed to open published port; trying again");
                }
                reported = true;

                let text = match wanted {
                    Some(address) => format!("{address}: {error}"),
                    None => error.to_string(),
                };
                shared.set_port_error(published, text);
                tokio::time::sleep(BIND_RETRY_DELAY).await;
            }
        }
    }
}

/// Returns the address to listen on, given the node's address for published ports (`own`) and the service's (`wanted`).
/// The node's address is a restriction set by its operator, so a service that wants another one is refused.
pub(super) fn listen_address(
    own: Option<IpAddr>,
    wanted: Option<IpAddr>,
) -> io::Result<Option<IpAddr>> {
    match (own, wanted) {
        (Some(own), Some(wanted)) if !own.is_unspecified() && own != wanted => {
            let reason = format!("this node publishes ports only on {own} (--publish-addr)");
            Err(io::Error::new(io::ErrorKind::AddrNotAvailable, reason))
        }
        (own, wanted) => Ok(wanted.or(own)),
    }
}

/// Binds to `address`, or without one to all addresses: of both families if the machine has IPv6, and else of IPv4.
fn bind<T>(
    address: Option<IpAddr>,
    port: u16,
    open: fn(SocketAddr, Families) -> io::Result<T>,
) -> io::Result<T> {
    let open = |address| open(address, Families::Both);
    if let Some(address) = address {
        return open(SocketAddr::new(address, port));
    }

    match open(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port)) {
        // A port that is in use is reported. Falling back would hide the conflict and serve only IPv4 clients.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            debug!(%error, "failed to listen on IPv6; using only IPv4");
            open(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port))
        }
        result => result,
    }
}

/// Opens a listening socket that is not registered with a runtime yet, or inherits that of the previous daemon.
pub(super) fn open(
    address: SocketAddr,
    families: Families,
) -> io::Result<(std::net::TcpListener, Kept)> {
    let kind = match families {
        Families::Both => "tcp",
        Families::Ipv6 => "tcp6",
    };
    systemd::inherit_or_open(kind, address, || open_new(address, families))
}

fn open_new(address: SocketAddr, families: Families) -> io::Result<std::net::TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };

    if address.ip() == Ipv6Addr::UNSPECIFIED {
        rustix::net::sockopt::set_ipv6_v6only(&socket, families == Families::Ipv6)?;
    }
    // Connections of an earlier listener may still be in TIME_WAIT, and would make the bind fail.
    socket.set_reuseaddr(true)?;
    relay::set_socket_options(&socket);

    socket.bind(address)?;
    socket.listen(BACKLOG)?.into_std()
}

/// Accepts connections as the port's limit allows. Other clients wait in the kernel's backlog.
async fn accept(
    shared: &Arc<Shared>,
    port: &Arc<Port>,
    listener: std::net::TcpListener,
) -> io::Result<()> {
    // SAFETY: the listener owns its descriptor, which stays open and unchanged until the `AsyncFd` that holds it is
    // dropped.
    let listener = unsafe { AsyncFd::register_with_interest(listener, Interest::READABLE) }
        .map_err(io::Error::from)?;

    loop {
        // Yields to the thread's other connections during a flood of new ones.
        tokio::task::coop::consume_budget().await;
        // A client is awaited first, so that an idle listener does not take up one of the port's permits.
        let mut waiting = listener.readable().await?;
        let admitted = port.admit().await;

        // Accepted without tokio: the connection may go to another forwarder, and must be registered with that
        // forwarder's runtime only.
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let accepted = waiting.try_io(|listener| Ok(rustix::net::accept_with(listener, flags)?));
        match accepted {
            Err(_would_block) => {}
            Ok(Ok(client)) => spawn_forwarding(shared, port, admitted, client.into()),
            Ok(Err(error)) => {
                shared.metrics.accept_errors.add(1);
                debug!(port = %port.published, %error, "failed to accept");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Forwards `client` in its own tokio task.
fn spawn_forwarding(
    shared: &Arc<Shared>,
    port: &Arc<Port>,
    admitted: PortPermit,
    client: std::net::TcpStream,
) {
    port.metrics.add(|port| &port.accepted, 1);
    let shared = shared.clone();
    let port = port.clone();
    let forwarders = shared.config.forwarders.clone();
    let number = port.published.number;

    forwarders.spawn(number, |load| async move {
        let _admitted = admitted;
        match TcpStream::from_std(client) {
            Ok(client) => forward::forward(&shared, &port, client, load).await,
            Err(error) => {
                shared.metrics.accept_errors.add(1);
                debug!(port = %port.published, %error, "failed to register a connection with its forwarder");
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::net::sockopt;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn accepted_connections_are_set_up_as_the_listener_is() {
        let listener = TcpListener::from_std(
            open_new((Ipv4Addr::LOCALHOST, 0).into(), Families::Both).unwrap(),
        )
        .unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        assert!(sockopt::tcp_nodelay(&accepted).unwrap());
        assert!(sockopt::socket_keepalive(&accepted).unwrap());
        assert_eq!(
            sockopt::tcp_keepidle(&accepted).unwrap(),
            relay::KEEPALIVE_IDLE
        );
    }
}
