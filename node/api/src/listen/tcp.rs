//! The API over TCP, with or without TLS.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::middleware::Next;
use axum::routing::get_service;
use axum::serve::Listener;
use rustix::net::sockopt;
use shoal_control::connections::network;
use shoal_control::quota::Limits;
use shoal_network::room::{Place, Room};
use shoal_protocol::endpoint::TcpEndpoint;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::connection::{Connection, Hangup};
use super::serve::{self, Client, linger};
use super::tls::{Tls, may_serve, name_in};
use super::{CONNECTIONS, ListenError, cross_origin};
use crate::server::caller::{Account, Caller, Who};

/// Timeout for a client's TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Handshakes in progress: all, and those of one IPv4 address or IPv6 /64 network. Further connections wait in the
/// kernel's queue if there are too many, and are closed if the client has too many.
const HANDSHAKES: Limits = Limits::new(128, 16);
/// Metrics requests that are answered at once: all, those of one client, and the part for this machine's own programs.
/// Others wait.
const METRICS: Limits = Limits { total: 4, each: 2, own: 1 };
/// Time that a refused client has to read the reason. Closing with unread input would make the system discard it.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The response to a client that speaks HTTP on a TLS port. Source: Go's net/http, whose words Docker's client
/// displays.
const NOT_TLS: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
/// Keepalive: a silent connection is probed after this time and again at the same interval. It is closed when this many
/// probes in a row get no answer. Source: the defaults of Go's net package, which Docker's daemon uses.
const PROBE_AFTER: Duration = Duration::from_secs(15);
const PROBES: u32 = 9;

pub(super) type TcpConnection = Either<Connection<TcpStream>, TlsStream<Connection<TcpStream>>>;

/// An open TCP port.
pub struct TcpSocket {
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    /// True if the port only reads.
    reads_only: bool,
    room: Room<Account>,
    /// The handshakes in progress. Each returns its connection, or `None` if it failed.
    handshakes: JoinSet<Option<(TlsStream<Connection<TcpStream>>, SocketAddr)>>,
    shaking: Room<IpAddr>,
}

impl TcpSocket {
    /// Opens a port. A host name stands for its first IPv4 address or, without one, for its first address, as in
    /// Docker.
    pub(super) async fn bind(endpoint: &TcpEndpoint, tls: Option<&Tls>, reads_only: bool) -> Result<Self, ListenError> {
        let failed = |source| ListenError::Tcp { endpoint: endpoint.clone(), source };
        let port = endpoint.port(tls.is_some());
        let found = tokio::net::lookup_host((endpoint.host.as_str(), port)).await.map_err(failed)?;
        let found: Vec<SocketAddr> = found.collect();
        let address = found.iter().find(|address| address.is_ipv4()).or(found.first());
        let address = *address.ok_or_else(|| failed(io::ErrorKind::AddrNotAvailable.into()))?;
        if !may_serve(address.ip(), tls) {
            return Err(ListenError::Open { endpoint: endpoint.clone(), address, with_tls: tls.is_some() });
        }
        let tls = tls.map(|tls| TlsAcceptor::from(tls.config.clone()));
        Self::listen(address, tls, reads_only).await.map_err(failed)
    }

    async fn listen(address: SocketAddr, tls: Option<TlsAcceptor>, reads_only: bool) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let room = Room::new(CONNECTIONS);
        let shaking = Room::new(HANDSHAKES);
        Ok(Self { listener, tls, reads_only, room, handshakes: JoinSet::new(), shaking })
    }

    /// Opens a port for metrics, which every client may read.
    pub async fn bind_for_metrics(address: SocketAddr) -> io::Result<Self> {
        Self::listen(address, None, true).await
    }

    /// Serves the metrics of an API and nothing else until `shutdown` resolves.
    pub async fn serve_metrics(self, api: Router, shutdown: impl Future<Output = ()> + Send) {
        // Metrics requests have their own limit, so that they do not use up the API's.
        let room = Room::new(METRICS);
        let in_turn = move |request: Request, next: Next| {
            let room = room.clone();
            async move {
                let _place = room.acquire(Caller::from_extensions(request.extensions()).account()).await;
                next.run(request).await
            }
        };
        let router = Router::new().route("/metrics", get_service(api)).layer(axum::middleware::from_fn(in_turn));
        serve::serve(self, router, shutdown).await;
    }

    /// Serves the API until `shutdown` resolves and the requests in progress are answered.
    pub(super) async fn serve(self, router: Router, shutdown: impl Future<Output = ()> + Send) {
        // A web page in a browser on this machine can reach a local port, but it cannot present a client certificate.
        let router =
            if self.tls.is_none() { router.layer(axum::middleware::from_fn(cross_origin::refuse)) } else { router };
        serve::serve(self, router, shutdown).await;
    }

    /// Starts a TLS handshake, unless the client's network has too many in progress.
    fn begin(&mut self, tls: TlsAcceptor, stream: TcpStream, address: SocketAddr, client: (Caller, Place<Account>)) {
        let Some(turn) = self.shaking.try_take(network(address.ip())) else {
            tracing::debug!(%address, "closed a connection: too many TLS handshakes from this client at once");
            return;
        };
        let handshake = async move {
            let _turn = turn;
            match tokio::time::timeout(HANDSHAKE_TIMEOUT, shake_hands(tls, stream, client)).await {
                Ok(Ok(stream)) => return stream.map(|stream| (stream, address)),
                Ok(Err(error)) => tracing::info!(%address, %error, "refused an API client: TLS handshake failed"),
                Err(_) => tracing::debug!(%address, "TLS handshake of an API client timed out"),
            }
            None
        };
        self.handshakes.spawn(handshake);
    }
}

/// Performs a TLS handshake. Returns `None` for a client that does not speak TLS, after telling it so.
async fn shake_hands(
    tls: TlsAcceptor,
    mut stream: TcpStream,
    (caller, place): (Caller, Place<Account>),
) -> io::Result<Option<TlsStream<Connection<TcpStream>>>> {
    let mut first = [0];
    // The first byte of TLS is not a letter (RFC 8446, section 5.1); HTTP begins with the name of a method.
    if stream.peek(&mut first).await? == 1 && first[0].is_ascii_uppercase() {
        stream.write_all(NOT_TLS).await?;
        linger(&mut stream, REFUSAL_TIMEOUT).await;
        return Ok(None);
    }
    match tls.accept(Connection::new(stream, caller, place)).into_fallible().await {
        Ok(stream) => Ok(Some(stream)),
        Err((error, mut stream)) => {
            linger(&mut stream, REFUSAL_TIMEOUT).await;
            Err(error)
        }
    }
}

impl Listener for TcpSocket {
    type Io = TcpConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpConnection, SocketAddr) {
        loop {
            tokio::select! {
                biased;
                Some(ended) = self.handshakes.join_next() => {
                    if let Ok(Some((stream, address))) = ended {
                        return (Either::Right(stream), address);
                    }
                }
                (stream, address) = Listener::accept(&mut self.listener), if self.handshakes.len() < HANDSHAKES.total => {
                    if let Err(error) = prepare(&stream) {
                        tracing::debug!(%address, %error, "failed to configure an accepted connection");
                        continue;
                    }
                    let who = Who::Client { address: address.ip(), name: None };
                    let caller = Caller { who, reads_only: self.reads_only };
                    let Some(place) = self.room.try_take(caller.account()) else {
                        tracing::debug!(%address, "closed a connection: this client has too many");
                        continue;
                    };
                    match self.tls.clone() {
                        None => return (Either::Left(Connection::new(stream, caller, place)), address),
                        Some(tls) => self.begin(tls, stream, address, (caller, place)),
                    }
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// Sends responses without delay, and turns on keepalive so that a dead client is noticed.
fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepcnt(stream, PROBES)?;
    Ok(())
}

impl Client for TcpConnection {
    fn hangup(&self) -> Hangup {
        match self {
            Either::Left(connection) => connection.hangup(),
            Either::Right(tls) => tls.get_ref().0.hangup(),
        }
    }

    fn caller(&self) -> Caller {
        match self {
            Either::Left(connection) => connection.caller.clone(),
            Either::Right(tls) => {
                let (connection, session) = tls.get_ref();
                let mut caller = connection.caller.clone();
                if let Who::Client { name, .. } = &mut caller.who {
                    *name = session.peer_certificates().and_then(|chain| name_in(chain.first()?));
                }
                caller
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_control::quota::Source;
    use shoal_protocol::NodeId;

    use super::*;

    #[test]
    fn one_caller_leaves_room_for_another() {
        let address = |text: &str| Account::Address(network(text.parse().unwrap()));
        let strangers = [address("2001:db8::1"), address("10.0.0.1"), Account::Node(NodeId(1)), Account::Reader(0)];
        for (name, limits) in [("connections", CONNECTIONS), ("metrics", METRICS), ("requests", crate::REQUESTS)] {
            for greedy in strangers.into_iter().chain([Account::User(0), address("127.0.0.1")]) {
                let room = Room::new(limits);
                let held: Vec<_> = std::iter::from_fn(|| room.try_take(greedy)).collect();
                let others = [Account::User(1000), Account::User(0), address("127.0.0.1"), Account::Daemon];
                for other in others.into_iter().filter(|other| *other != greedy) {
                    assert!(room.try_take(other).is_some(), "{name}: {greedy:?} keeps {other:?} out");
                }
                if !greedy.is_own() {
                    assert!(room.try_take(address("10.0.0.2")).is_some(), "{name}: {greedy:?} keeps strangers out");
                }
                drop(held);
                assert_eq!(room.used(), 0);
            }
            // All strangers together leave room for this machine's users.
            let room = Room::new(limits);
            let mut held = Vec::new();
            for last in 0..20 {
                held.extend(std::iter::from_fn(|| room.try_take(Account::Address([10, 0, 0, last].into()))));
            }
            assert!(room.try_take(Account::User(0)).is_some(), "{name}");
        }
    }
}
