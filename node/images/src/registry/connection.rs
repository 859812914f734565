//! One request and its answer, over a connection of its own.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderName, TRANSFER_ENCODING};
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::endpoint::Endpoint;
use super::proxy::Proxy;
use super::{dial, tls};

/// Time limit for connecting, including the name lookup and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for reading a small answer to its end.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for the next piece of an answer.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time without a packet after which the other end is asked whether it is still there, and between further such
/// questions.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// Upper bound on those questions without an answer; the connection ends then.
const KEEPALIVE_QUESTIONS_MAX: u32 = 4;

/// A connection, encrypted or not.
pub(super) trait ForwardSeek: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ForwardSeek for T {}

/// The body of a request.
pub(super) trait Snapshot:
    Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static
{
}
impl<T: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static> Snapshot for T {}

/// An answer whose headers have arrived.
pub(super) struct Response {
    pub(super) status: StatusCode,
    headers: HeaderMap,
    body: Incoming,
    _connection: AbortOnDropHandle<()>,
}

/// Connects to a host. Without `tls` its identity is not verified: this tries TLS with any certificate first, then an
/// unencrypted connection. Only hosts with a verified identity are reached through a proxy.
pub(super) async fn connect(
    endpoint: &Endpoint,
    tls: Option<Arc<ClientConfig>>,
    proxy: Option<&Proxy>,
) -> io::Result<Box<dyn ForwardSeek>> {
    let Some(config) = tls else { return connect_somehow(endpoint).await };
    timeout(CONNECT_TIMEOUT, encrypted(endpoint, config, proxy)).await?
}

async fn connect_somehow(endpoint: &Endpoint) -> io::Result<Box<dyn ForwardSeek>> {
    let encrypted = encrypted(endpoint, tls::believing()?, None);
    let tls_error = match timeout(CONNECT_TIMEOUT / 2, encrypted).await.map_err(io::Error::from) {
        Ok(Ok(stream)) => return Ok(stream),
        Ok(Err(error)) | Err(error) => error,
    };
    match timeout(CONNECT_TIMEOUT / 2, tcp(endpoint, false, None)).await.map_err(io::Error::from) {
        Ok(Ok(stream)) => Ok(Box::new(stream)),
        Ok(Err(error)) | Err(error) => Err(io::Error::new(error.kind(), format!("{error} (with TLS: {tls_error})"))),
    }
}

/// Sends a request and waits for the headers of its answer, for as long as `policy`.
pub(super) async fn exchange(
    stream: Box<dyn ForwardSeek>,
    request: Request<impl Snapshot>,
    policy: Duration,
) -> io::Result<Response> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    let connection = AbortOnDropHandle::new(tokio::spawn(async move {
        // An error of the connection shows up in the answer, too.
        let _ = connection.await;
    }));
    let sent = timeout(policy, sender.send_request(request)).await?;
    let (parts, body) = sent.map_err(io::Error::other)?.into_parts();
    Ok(Response { status: parts.status, headers: parts.headers, body, _connection: connection })
}

async fn tcp(endpoint: &Endpoint, is_tls: bool, proxy: Option<&Proxy>) -> io::Result<TcpStream> {
    let stream = match proxy {
        Some(proxy) => proxy.connect(endpoint).await?,
        None => dial::connect(&endpoint.host, endpoint.port(is_tls)).await?,
    };
    // A registry may need minutes for the first byte of a blob. One that is gone must not be waited for as long.
    sockopt::set_tcp_keepidle(&stream, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(&stream, KEEPALIVE)?;
    sockopt::set_tcp_keepcnt(&stream, KEEPALIVE_QUESTIONS_MAX)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    Ok(stream)
}

async fn encrypted(
    endpoint: &Endpoint,
    config: Arc<ClientConfig>,
    proxy: Option<&Proxy>,
) -> io::Result<Box<dyn ForwardSeek>> {
    let name = endpoint.host.clone().try_into();
    let name = name.map_err(|_| io::Error::other(format!("'{}' is not a valid host name", endpoint.host)))?;
    Ok(Box::new(TlsConnector::from(config).connect(name, tcp(endpoint, true, proxy).await?).await?))
}

impl Response {
    /// Returns the value of a header; `None` if there is none or it is not text.
    pub(super) fn header(&self, name: HeaderName) -> Option<String> {
        Some(self.headers.get(name)?.to_str().ok()?.to_owned())
    }

    /// Returns the values of all headers of a name that are text.
    pub(super) fn headers(&self, name: HeaderName) -> Vec<String> {
        self.headers.get_all(name).iter().filter_map(|value| Some(value.to_str().ok()?.to_owned())).collect()
    }

    /// Returns true if the server has said where the body ends, so that its end is no broken connection.
    pub(super) fn has_length(&self) -> bool {
        self.headers.contains_key(CONTENT_LENGTH) || self.headers.contains_key(TRANSFER_ENCODING)
    }

    /// Returns true if the answer is a part of what was asked for.
    pub(super) fn is_partial(&self) -> bool {
        self.status == StatusCode::PARTIAL_CONTENT
    }

    /// Returns the place at which a part begins; `None` if the server does not say so.
    pub(super) fn range_start(&self) -> Option<u64> {
        let range = self.header(CONTENT_RANGE)?;
        let (start, _) = range.trim().strip_prefix("bytes")?.trim_start().split_once('-')?;
        start.trim().parse().ok()
    }

    /// Returns the next piece of the body; `None` at its end.
    pub(super) async fn chunk(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let Some(frame) = timeout(PIECE_TIMEOUT, self.body.frame()).await? else { return Ok(None) };
            // Trailers are not needed.
            if let Ok(data) = frame.map_err(io::Error::other)?.into_data() {
                return Ok(Some(data));
            }
        }
    }

    /// Reads the whole body. Fails if it has more than `limit` bytes.
    pub(super) async fn read_to_end(mut self, limit: u64) -> io::Result<Bytes> {
        let read = async {
            let mut bytes = Vec::new();
            while let Some(chunk) = self.chunk().await? {
                bytes.extend_from_slice(&chunk);
                if bytes.len() as u64 > limit {
                    let text = format!("an answer is larger than {limit} bytes");
                    return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                }
            }
            Ok(bytes.into())
        };
        // Without this, a server that sends a piece now and then could make it endless.
        timeout(ANSWER_TIMEOUT, read).await?
    }
}
