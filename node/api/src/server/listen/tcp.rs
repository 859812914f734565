//! The API over TCP, with or without TLS.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::get_service;
use axum::serve::Listener;
use rustix::net::sockopt;
use shoal_control::network::connections::client_key;
use shoal_protocol::endpoint::TcpEndpoint;
use shoal_semaphore::{FairSemaphore, Limits, Permit};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::connection::{Connection, Hangup};
use super::serve::{self, ClientConnection, linger};
use super::tls::{Tls, common_name, may_serve};
use super::{CONNECTION_LIMITS, ListenError, cross_origin};
use crate::server::caller::{Caller, Identity, QuotaKey};

/// Timeout for a client's TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits on concurrent TLS handshakes: in total, and per IPv4 address or IPv6 /64 network. Further connections wait in
/// the kernel's queue if there are too many, and are closed if the client has too many.
const HANDSHAKE_LIMITS: Limits = Limits::new(128, 16);
/// Limits on concurrent metrics requests: in total, per client, and reserved for local clients. Further requests wait.
const METRICS_LIMITS: Limits = Limits {
    total: 4,
    per_source: 2,
    local_reserve: 1,
};
/// Time that a rejected client has to read the reason. Closing with unread input would make the kernel discard it.
const REJECTION_LINGER: Duration = Duration::from_secs(1);
/// The response to a client that speaks HTTP on a TLS port. Source: Go's net/http, whose message Docker's client
/// displays.
const NOT_TLS: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
/// Idle time before the first keepalive probe, and the interval between probes. Source: the defaults of Go's net
/// package, which Docker's daemon uses.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Number of consecutive unacknowledged probes after which a connection is closed. From the same source.
const KEEPALIVE_PROBES: u32 = 9;

pub(super) type TcpConnection = Either<Connection<TcpStream>, TlsStream<Connection<TcpStream>>>;

/// An open TCP port.
pub struct TcpSocket {
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    /// True if the port is read-only.
    read_only: bool,
    connection_permits: FairSemaphore<QuotaKey>,
    /// The handshakes in progress. Each returns its connection, or `None` if it failed.
    handshakes: JoinSet<Option<(TlsStream<Connection<TcpStream>>, SocketAddr)>>,
    handshake_permits: FairSemaphore<IpAddr>,
}

impl TcpSocket {
    /// Opens a port.
    pub(super) async fn bind(
        endpoint: &TcpEndpoint,
        tls: Option<&Tls>,
        read_only: bool,
    ) -> Result<Self, ListenError> {
        let failed = |source| ListenError::Tcp {
            endpoint: endpoint.clone(),
            source,
        };
        let port = endpoint.port(tls.is_some());
        let found = tokio::net::lookup_host((endpoint.host.as_str(), port))
            .await
            .map_err(failed)?;
        let address = Self::choose_address(endpoint, found.collect(), tls)?;

        let tls = tls.map(|tls| TlsAcceptor::from(tls.config.clone()));
        Self::listen(address, tls, read_only).await.map_err(failed)
    }

    /// Chooses among the addresses that were `found` for an endpoint: the first IPv4 address, or else the first one, as
    /// Docker does. Fails if the API must not be served there.
    pub(super) fn choose_address(
        endpoint: &TcpEndpoint,
        found: Vec<SocketAddr>,
        tls: Option<&Tls>,
    ) -> Result<SocketAddr, ListenError> {
        let ipv4 = found.iter().find(|address| address.is_ipv4());
        let Some(&address) = ipv4.or(found.first()) else {
            return Err(ListenError::Tcp {
                endpoint: endpoint.clone(),
                source: io::ErrorKind::AddrNotAvailable.into(),
            });
        };

        if !may_serve(address.ip(), tls) {
            return Err(ListenError::Unauthenticated {
                endpoint: endpoint.clone(),
                address,
                with_tls: tls.is_some(),
            });
        }
        Ok(address)
    }

    async fn listen(
        address: SocketAddr,
        tls: Option<TlsAcceptor>,
        read_only: bool,
    ) -> io::Result<Self> {
        Ok(Self {
            listener: TcpListener::bind(address).await?,
            tls,
            read_only,
            connection_permits: FairSemaphore::new(CONNECTION_LIMITS),
            handshakes: JoinSet::new(),
            handshake_permits: FairSemaphore::new(HANDSHAKE_LIMITS),
        })
    }

    /// Opens a port for metrics, which every client may read.
    pub async fn bind_for_metrics(address: SocketAddr) -> io::Result<Self> {
        Self::listen(address, None, true).await
    }

    /// Serves the metrics of an API and nothing else until `shutdown` resolves.
    pub async fn serve_metrics(self, api: Router, shutdown: impl Future<Output = ()> + Send) {
        // Metrics requests have their own limit, so that they do not use up the API's.
        let permits = FairSemaphore::new(METRICS_LIMITS);
        let router = Router::new()
            .route("/metrics", get_service(api))
            .layer(from_fn_with_state(permits, limit_concurrency));
        serve::serve(self, router, shutdown).await;
    }

    /// Serves the API until `shutdown` resolves and the requests in progress have completed.
    pub(super) async fn serve(self, router: Router, shutdown: impl Future<Output = ()> + Send) {
        // A web page in a browser on this machine can reach a local port, but it cannot present a client certificate.
        let router = if self.tls.is_none() {
            router.layer(from_fn(cross_origin::reject))
        } else {
            router
        };
        serve::serve(self, router, shutdown).await;
    }

    /// Configures an accepted connection and counts it against the limits; `None` if it has to be closed.
    fn admit(&self, stream: &TcpStream, address: SocketAddr) -> Option<(Caller, Permit<QuotaKey>)> {
        if let Err(error) = set_socket_options(stream) {
            tracing::debug!(%address, %error, "failed to configure an accepted connection");
            return None;
        }

        let caller = Caller {
            identity: Identity::TcpClient {
                address: address.ip(),
                name: None,
            },
            read_only: self.read_only,
        };
        let Some(permit) = self.connection_permits.try_acquire(caller.quota_key()) else {
            tracing::debug!(%address, "closed a connection: the client has reached the connection limit");
            return None;
        };
        Some((caller, permit))
    }

    /// Starts a TLS handshake, unless the client's network has too many in progress.
    fn spawn_handshake(
        &mut self,
        tls: TlsAcceptor,
        stream: TcpStream,
        address: SocketAddr,
        client: (Caller, Permit<QuotaKey>),
    ) {
        let Some(permit) = self.handshake_permits.try_acquire(client_key(address.ip())) else {
            tracing::debug!(%address, "closed a connection: too many concurrent TLS handshakes from this client");
            return;
        };

        let handshake = async move {
            let _permit = permit;
            match tokio::time::timeout(HANDSHAKE_TIMEOUT, accept_tls(tls, stream, client)).await {
                Ok(Ok(stream)) => return stream.map(|stream| (stream, address)),
                Ok(Err(error)) => {
                    tracing::info!(%address, %error, "refused an API client: TLS handshake failed")
                }
                Err(_) => tracing::debug!(%address, "TLS handshake of an API client timed out"),
            }
            None
        };
        self.handshakes.spawn(handshake);
    }
}

/// Middleware that makes a request wait for a permit.
async fn limit_concurrency(
    State(permits): State<FairSemaphore<QuotaKey>>,
    request: Request,
    next: Next,
) -> Response {
    let quota_key = Caller::from_extensions(request.extensions()).quota_key();
    let _permit = permits.acquire(quota_key).await;
    next.run(request).await
}

/// Performs a TLS handshake. Returns `None` for a client that does not speak TLS, after telling it so.
async fn accept_tls(
    tls: TlsAcceptor,
    mut stream: TcpStream,
    (caller, permit): (Caller, Permit<QuotaKey>),
) -> io::Result<Option<TlsStream<Connection<TcpStream>>>> {
    let mut first = [0];
    // The first byte of TLS is not a letter (RFC 8446, section 5.1); HTTP begins with the name of a method.
    if stream.peek(&mut first).await? == 1 && first[0].is_ascii_uppercase() {
        stream.write_all(NOT_TLS).await?;
        linger(&mut stream, REJECTION_LINGER).await;
        return Ok(None);
    }

    let connection = Connection::new(stream, caller, permit);
    match tls.accept(connection).into_fallible().await {
        Ok(stream) => Ok(Some(stream)),
        Err((error, mut stream)) => {
            linger(&mut stream, REJECTION_LINGER).await;
            Err(error)
        }
    }
}

impl Listener for TcpSocket {
    type Io = TcpConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpConnection, SocketAddr) {
        loop {
            let has_capacity = self.handshakes.len() < HANDSHAKE_LIMITS.total;
            tokio::select! {
                biased;
                Some(handshake) = self.handshakes.join_next() => {
                    if let Ok(Some((stream, address))) = handshake {
                        return (Either::Right(stream), address);
                    }
                }
                (stream, address) = Listener::accept(&mut self.listener), if has_capacity => {
                    let Some((caller, permit)) = self.admit(&stream, address) else {
                        continue;
                    };
                    match self.tls.clone() {
                        None => return (Either::Left(Connection::new(stream, caller, permit)), address),
                        Some(tls) => self.spawn_handshake(tls, stream, address, (caller, permit)),
                    }
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// Disables Nagle's algorithm, and turns on keepalive so that a dead client is detected.
fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    Ok(())
}

impl ClientConnection for TcpConnection {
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
                if let Identity::TcpClient { name, .. } = &mut caller.identity {
                    *name = session
                        .peer_certificates()
                        .and_then(|chain| common_name(chain.first()?));
                }
                caller
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::NodeId;
    use shoal_semaphore::Source;

    use super::*;

    #[test]
    fn one_caller_cannot_starve_another() {
        let address = |text: &str| QuotaKey::Address(client_key(text.parse().unwrap()));
        let remotes = [
            address("2001:db8::1"),
            address("10.0.0.1"),
            QuotaKey::Node(NodeId(1)),
            QuotaKey::ReadOnlyUser(0),
        ];
        for (name, limits) in [
            ("connections", CONNECTION_LIMITS),
            ("metrics", METRICS_LIMITS),
            ("requests", crate::REQUEST_LIMITS),
        ] {
            for greedy in remotes
                .into_iter()
                .chain([QuotaKey::User(0), address("127.0.0.1")])
            {
                let connection_permits = FairSemaphore::new(limits);
                let held: Vec<_> =
                    std::iter::from_fn(|| connection_permits.try_acquire(greedy)).collect();
                let others = [
                    QuotaKey::User(1000),
                    QuotaKey::User(0),
                    address("127.0.0.1"),
                    QuotaKey::Daemon,
                ];
                for other in others.into_iter().filter(|other| *other != greedy) {
                    assert!(
                        connection_permits.try_acquire(other).is_some(),
                        "{name}: {greedy:?} keeps {other:?} out"
                    );
                }
                if !greedy.is_local() {
                    assert!(
                        connection_permits
                            .try_acquire(address("10.0.0.2"))
                            .is_some(),
                        "{name}: {greedy:?} keeps strangers out"
                    );
                }
                drop(held);
                assert_eq!(connection_permits.used(), 0);
            }
            // All remote clients together cannot starve local users.
            let connection_permits = FairSemaphore::new(limits);
            let mut held = Vec::new();
            for last in 0..20 {
                held.extend(std::iter::from_fn(|| {
                    connection_permits.try_acquire(QuotaKey::Address([10, 0, 0, last].into()))
                }));
            }
            assert!(
                connection_permits.try_acquire(QuotaKey::User(0)).is_some(),
                "{name}"
            );
        }
    }
}
