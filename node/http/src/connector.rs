//! Opens connections to a registry: TCP with Happy Eyeballs, a proxy tunnel, TLS, and the fallback to plain HTTP.

use std::any::Any;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, poll_fn};
use hyper::Uri;
use hyper::http::uri::Scheme;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tower_service::Service;

use crate::endpoint::Endpoint;
use crate::proxy::Proxy;
use crate::tls;

/// Timeout for connecting, including the name lookup and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the other address family is tried in parallel. Source: RFC 8305, "Connection Attempt Delay".
const HAPPY_EYEBALLS_DELAY: Duration = Duration::from_millis(250);
/// Idle time before the first TCP keepalive probe, and the interval between probes.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// Number of unanswered probes after which the connection is closed.
const KEEPALIVE_PROBES_MAX: u32 = 4;

/// A connection with or without TLS.
pub trait Stream: Any + AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: Any + AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Connection for Box<dyn Stream> {
    /// Tags each response with the scheme of its connection, which is not known in advance for an insecure endpoint.
    fn connected(&self) -> Connected {
        let is_plain = (&**self as &dyn Any).is::<TcpStream>();
        Connected::new().extra(if is_plain {
            Scheme::HTTP
        } else {
            Scheme::HTTPS
        })
    }
}

/// Connects to one endpoint, regardless of the request's URI.
#[derive(Clone)]
pub struct Connector {
    pub endpoint: Endpoint,
    pub tls: Arc<ClientConfig>,
    pub proxy: Option<Proxy>,
    /// The registry whose certificates apply, for error messages.
    pub registry: String,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect().await.map(TokioIo::new) })
    }
}

impl Connector {
    /// Connects with TLS. Only an insecure endpoint falls back to plain TCP.
    async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        if !self.endpoint.is_insecure {
            return self
                .connect_tls(CONNECT_TIMEOUT)
                .await
                .map_err(|error| tls::explain(error, &self.registry));
        }

        let tls_error = match self.connect_tls(CONNECT_TIMEOUT / 2).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };

        let plain_port = self.endpoint.port(false);
        match self.connect_tcp(plain_port, CONNECT_TIMEOUT / 2).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(io::Error::new(
                error.kind(),
                format!("{error} (with TLS: {tls_error})"),
            )),
        }
    }

    pub(crate) async fn connect_tls(&self, time_limit: Duration) -> io::Result<Box<dyn Stream>> {
        let host = &self.endpoint.host;
        let name = host
            .clone()
            .try_into()
            .map_err(|_| io::Error::other(format!("'{host}' is not a valid host name")))?;

        let handshake = async {
            let stream = self
                .connect_tcp(self.endpoint.port(true), time_limit)
                .await?;
            TlsConnector::from(self.tls.clone())
                .connect(name, stream)
                .await
        };
        Ok(Box::new(timeout(time_limit, handshake).await??))
    }

    async fn connect_tcp(&self, port: u16, time_limit: Duration) -> io::Result<TcpStream> {
        connect_tcp(&self.endpoint.host, port, self.proxy.as_ref(), time_limit).await
    }
}

pub(crate) async fn connect_tcp(
    host: &str,
    port: u16,
    proxy: Option<&Proxy>,
    time_limit: Duration,
) -> io::Result<TcpStream> {
    let mut tcp = HttpConnector::new();
    // hyper-util divides this among the addresses of a family, so a dead address leaves time for the others.
    tcp.set_connect_timeout(Some(time_limit));
    tcp.set_happy_eyeballs_timeout(Some(HAPPY_EYEBALLS_DELAY));
    tcp.set_nodelay(true);
    // A registry may take minutes to send the first byte of a blob. Keepalive detects a dead one sooner.
    tcp.set_keepalive(Some(KEEPALIVE));
    tcp.set_keepalive_interval(Some(KEEPALIVE));
    tcp.set_keepalive_retries(Some(KEEPALIVE_PROBES_MAX));

    let target = uri(host, port)?;
    let Some(proxy) = proxy else {
        return timeout(time_limit, dial(tcp, target)).await?;
    };

    let mut tunnel = Tunnel::new(uri(&proxy.host, proxy.port)?, tcp);
    if let Some(authorization) = &proxy.authorization {
        tunnel = tunnel.with_auth(authorization.clone());
    }
    let stream = timeout(time_limit, dial(tunnel, target)).await?;
    stream.map_err(|error| {
        io::Error::other(format!(
            "proxy {proxy:?}: {error}; check HTTPS_PROXY and the proxy's log"
        ))
    })
}

async fn dial<C>(mut connector: C, target: Uri) -> io::Result<TcpStream>
where
    C: Service<Uri, Response = TokioIo<TcpStream>, Error: Error + 'static>,
{
    poll_fn(|context| connector.poll_ready(context))
        .await
        .map_err(|error| io_error(&error))?;
    connector
        .call(target)
        .await
        .map(TokioIo::into_inner)
        .map_err(|error| io_error(&error))
}

fn uri(host: &str, port: u16) -> io::Result<Uri> {
    let text = if host.contains(':') {
        format!("http://[{host}]:{port}")
    } else {
        format!("http://{host}:{port}")
    };
    text.parse().map_err(io::Error::other)
}

/// Recovers the I/O error that hyper-util has wrapped. Retries depend on its kind, and only its text names the cause.
pub fn io_error(error: &(dyn Error + 'static)) -> io::Error {
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    match causes.find_map(|cause| cause.downcast_ref::<io::Error>()) {
        Some(cause) if cause.get_ref().is_some_and(|inner| inner.is::<Elapsed>()) => {
            io::ErrorKind::TimedOut.into()
        }
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None => io::Error::other(error.to_string()),
    }
}
