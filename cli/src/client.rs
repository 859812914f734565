//! A client of the daemon's HTTP/1.1 API over its Unix socket, its TCP port or ssh.

use std::fmt;
use std::io::{self, Write};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderName, SERVER, UPGRADE, USER_AGENT};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_protocol::Level;
use shoal_protocol::docker_api::{MARK_END, NO_QUORUM, Swarm};
use shoal_protocol::endpoint::TcpEndpoint;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;

use crate::error::CliError;

mod failover;
mod pool;
mod remote;
mod ssh;
mod ssh_config;
mod target;
mod tls;

use pool::{Connection, Pool};
pub(crate) use remote::{RUN_FIRST_LINE, Remote};
use ssh::Dialer;
pub(crate) use ssh::{FirstLine, READY, Session, start_session};
use target::TlsFiles;
pub(crate) use target::{OVERRIDING_VARIABLES, Target, TargetArgs};

/// Default socket of the daemon.
pub(crate) const SOCKET_DEFAULT: &str = "/run/shoal/shoal.sock";

/// Timeout for connecting to sshd, unless the user has configured one.
pub(crate) const SSH_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connecting, including a TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for learning why a connection was closed.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the start of a response. Long, because writes wait while a lease moves to another holder.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for loading an image.
const UPLOAD_TIMEOUT: Duration = Duration::from_mins(30);
/// Upper bound on the size of a response that is buffered in memory.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Number of bytes of an image archive that are read at once.
const CHUNK_BYTES: usize = 64 << 10;

/// The characters that are escaped in paths and queries: all but RFC 3986's unreserved ones.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// The header for registry credentials.
const REGISTRY_AUTH: HeaderName = HeaderName::from_static("x-registry-auth");

/// A client of one daemon.
#[derive(Debug)]
pub(crate) struct Client {
    target: Target,
    /// Opens connections over ssh. Initialised by the first request.
    dialer: OnceCell<Dialer>,
    pool: Pool,
    /// True once a listing has come from a node without a quorum.
    has_read_without_quorum: AtomicBool,
}

type RequestBody = BoxBody<Bytes, io::Error>;

/// A connection to the daemon.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection that carries the standard streams of a process.
pub(crate) struct Hijacked {
    pub(crate) connection: TokioIo<Upgraded>,
    /// True if the daemon sends an empty frame after the last output.
    pub(crate) marks_end: bool,
}

impl Client {
    /// Creates a client. Does not read files or connect yet.
    pub(crate) fn new(target: Target) -> Self {
        Self {
            target,
            dialer: OnceCell::new(),
            pool: Pool::new(),
            has_read_without_quorum: AtomicBool::new(false),
        }
    }

    pub(crate) fn target(&self) -> &Target {
        &self.target
    }

    /// Returns the machine that the client has logged in to over ssh, if any.
    pub(crate) fn remote(&self) -> Option<&Remote> {
        self.dialer.get().map(Dialer::remote)
    }

    pub(crate) fn has_read_without_quorum(&self) -> bool {
        self.has_read_without_quorum.load(Ordering::Relaxed)
    }

    /// Sends a GET request and returns the response with its headers.
    pub(crate) async fn get_response(&self, path: &str) -> Result<Response<Incoming>, CliError> {
        self.send(Method::GET, path, empty(), RESPONSE_TIMEOUT)
            .await
    }

    /// Sends a GET request and decodes the response.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        let response = self
            .send(Method::GET, path, empty(), RESPONSE_TIMEOUT)
            .await?;
        decode(&collect(response).await?)
    }

    /// Sends a GET request and returns the response as text.
    pub(crate) async fn get_text(&self, path: &str) -> Result<String, CliError> {
        let response = self
            .send(Method::GET, path, empty(), RESPONSE_TIMEOUT)
            .await?;
        Ok(String::from_utf8_lossy(&collect(response).await?).into_owned())
    }

    /// Sends a POST request and decodes the response. An empty body is decoded as `null`.
    pub(crate) async fn post<B: Serialize, T: DeserializeOwned>(
        &self,
        path: &str,
        body: &B,
    ) -> Result<T, CliError> {
        self.post_as(None, path, body).await
    }

    /// Same as [`Client::post`], with registry credentials if there are any.
    pub(crate) async fn post_as<B: Serialize, T: DeserializeOwned>(
        &self,
        auth: Option<&str>,
        path: &str,
        body: &B,
    ) -> Result<T, CliError> {
        let auth = auth.map(|auth| (REGISTRY_AUTH, auth));
        let response = self
            .send_with(
                auth.as_slice(),
                Method::POST,
                path,
                json(body)?,
                RESPONSE_TIMEOUT,
            )
            .await?;
        decode(&collect(response).await?)
    }

    /// Sends a POST request without a body, for an operation that may take up to `timeout`.
    pub(crate) async fn post_and_wait(
        &self,
        path: &str,
        timeout: Duration,
    ) -> Result<(), CliError> {
        let response = self.send(Method::POST, path, empty(), timeout).await?;
        collect(response).await.map(drop)
    }

    /// Sends a POST request that switches from HTTP to another protocol. Returns the connection for further use.
    pub(crate) async fn upgrade<B: Serialize>(
        &self,
        path: &str,
        body: &B,
    ) -> Result<Hijacked, CliError> {
        let headers = [
            (CONNECTION, "Upgrade"),
            (UPGRADE, "tcp"),
            (HeaderName::from_static(MARK_END), "1"),
        ];
        let response = self
            .send_with(&headers, Method::POST, path, json(body)?, RESPONSE_TIMEOUT)
            .await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(CliError::Failed(
                "the daemon did not switch protocols".to_owned(),
            ));
        }

        let marks_end = response.headers().contains_key(MARK_END);
        let connection = hyper::upgrade::on(response)
            .await
            .map_err(|error| self.connection_error(&error))?;
        Ok(Hijacked {
            connection: TokioIo::new(connection),
            marks_end,
        })
    }

    /// Sends a POST request and streams the response body to `to`. Returns the number of bytes written.
    pub(crate) async fn post_to<B: Serialize, W: Write>(
        &self,
        path: &str,
        body: &B,
        to: &mut W,
    ) -> Result<u64, CliError> {
        let response = self
            .send(Method::POST, path, json(body)?, RESPONSE_TIMEOUT)
            .await?;
        write_to(response, to).await
    }

    /// Sends a GET request and streams the response body to `to`. Returns the number of bytes written.
    pub(crate) async fn get_to<W: Write>(&self, path: &str, to: &mut W) -> Result<u64, CliError> {
        let response = self
            .send(Method::GET, path, empty(), RESPONSE_TIMEOUT)
            .await?;
        write_to(response, to).await
    }

    /// Returns a registry's data about an image, fetched with credentials if there are any.
    pub(crate) async fn distribution<T: DeserializeOwned>(
        &self,
        image: &str,
        auth: Option<&str>,
    ) -> Result<T, CliError> {
        // The daemon expects slashes and colons unescaped in this path.
        let path = format!("/distribution/{image}/json");
        let auth = auth.map(|auth| (REGISTRY_AUTH, auth));

        let response = self
            .send_with(
                auth.as_slice(),
                Method::GET,
                &path,
                empty(),
                RESPONSE_TIMEOUT,
            )
            .await?;
        decode(&collect(response).await?)
    }

    /// Writes the cluster's settings. Fails if they have changed since they were read. `query` adds parameters such as
    /// `&rotateWorkerToken=true`.
    pub(crate) async fn update_swarm(&self, swarm: &Swarm, query: &str) -> Result<(), CliError> {
        let path = format!("/swarm/update?version={}{query}", swarm.version.index);
        self.post::<_, Value>(&path, &swarm.spec).await.map(drop)
    }

    /// Sends a DELETE request.
    pub(crate) async fn delete(&self, path: &str) -> Result<(), CliError> {
        let response = self
            .send(Method::DELETE, path, empty(), RESPONSE_TIMEOUT)
            .await?;
        collect(response).await.map(drop)
    }

    /// Sends a GET request and returns the response body as a stream.
    pub(crate) async fn stream(&self, path: &str) -> Result<Incoming, CliError> {
        let response = self
            .send(Method::GET, path, empty(), RESPONSE_TIMEOUT)
            .await?;
        Ok(response.into_body())
    }

    /// Sends a POST request without a body, with registry credentials if there are any. Returns the response body as a
    /// stream.
    pub(crate) async fn post_stream(
        &self,
        auth: Option<&str>,
        path: &str,
    ) -> Result<Incoming, CliError> {
        let auth = auth.map(|auth| (REGISTRY_AUTH, auth));
        let response = self
            .send_with(
                auth.as_slice(),
                Method::POST,
                path,
                empty(),
                RESPONSE_TIMEOUT,
            )
            .await?;
        Ok(response.into_body())
    }

    /// Sends a HEAD request and returns one header of the response.
    pub(crate) async fn header(&self, path: &str, name: &str) -> Result<Vec<u8>, CliError> {
        let response = self
            .send(Method::HEAD, path, empty(), RESPONSE_TIMEOUT)
            .await?;
        let value = response
            .headers()
            .get(name)
            .map(|value| value.as_bytes().to_vec());
        value.ok_or_else(|| CliError::Failed(format!("the daemon's response has no header {name}")))
    }

    /// Sends the content of `reader` as the request body, and returns the whole response body.
    pub(crate) async fn upload<R>(
        &self,
        method: Method,
        path: &str,
        reader: R,
    ) -> Result<Bytes, CliError>
    where
        R: AsyncRead + Send + Sync + Unpin + 'static,
    {
        let body = ReaderBody {
            reader,
            buffer: vec![0; CHUNK_BYTES],
        }
        .boxed();
        let response = self.send(method, path, body, UPLOAD_TIMEOUT).await?;
        collect(response).await
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: RequestBody,
        timeout: Duration,
    ) -> Result<Response<Incoming>, CliError> {
        self.send_with(&[], method, path, body, timeout).await
    }

    async fn send_with(
        &self,
        headers: &[(HeaderName, &str)],
        method: Method,
        path: &str,
        body: RequestBody,
        timeout: Duration,
    ) -> Result<Response<Incoming>, CliError> {
        let is_ssh = matches!(self.target, Target::Ssh(_) | Target::Context(_));
        let (_permit, idle) = if is_ssh {
            let permit = self.pool.acquire_permit().await;
            (Some(permit), self.pool.take().await)
        } else {
            (None, None)
        };
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.handshake(self.connect().await?).await?,
        };

        // A daemon that has not read a request's body may close the connection without notice.
        let is_reusable = is_ssh && body.is_end_stream();
        let response = self
            .exchange(&mut connection, headers, method, path, body, timeout)
            .await?;
        if is_reusable {
            self.pool.put(connection);
        }
        Ok(response)
    }

    async fn handshake(&self, stream: Box<dyn Stream>) -> Result<Connection, CliError> {
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| self.connection_error(&error))?;
        Ok(Connection {
            sender,
            task: tokio::spawn(connection.with_upgrades()),
        })
    }

    async fn exchange(
        &self,
        connection: &mut Connection,
        headers: &[(HeaderName, &str)],
        method: Method,
        path: &str,
        body: RequestBody,
        timeout: Duration,
    ) -> Result<Response<Incoming>, CliError> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, self.target.authority())
            .header(USER_AGENT, concat!("shoal/", env!("CARGO_PKG_VERSION")))
            .header(CONTENT_TYPE, "application/json");
        for (name, value) in headers {
            request = request.header(name, *value);
        }
        let request = request
            .body(body)
            .map_err(|error| CliError::Misused(format!("'{path}': {error}")))?;

        let sent = connection.sender.send_request(request);
        let response = match tokio::time::timeout(timeout, sent).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(self.send_error(connection, &error).await),
            Err(_) => return Err(response_timeout(timeout)),
        };

        if response.headers().contains_key(NO_QUORUM) {
            self.has_read_without_quorum.store(true, Ordering::Relaxed);
        }

        let status = response.status();
        if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
            Ok(response)
        } else {
            Err(response_error(response).await)
        }
    }

    /// Returns the error for a failed request, preferring the reason why its connection was closed.
    async fn send_error(&self, connection: &mut Connection, error: &hyper::Error) -> CliError {
        // Only the connection's task learns why a daemon refuses a certificate, and only after the request was sent.
        match tokio::time::timeout(REASON_TIMEOUT, &mut connection.task).await {
            Ok(Ok(Err(reason))) => self.connection_error(&reason),
            Ok(_) | Err(_) => self.connection_error(error),
        }
    }

    /// Opens a connection to the daemon.
    pub(crate) async fn connect(&self) -> Result<Box<dyn Stream>, CliError> {
        // The futures for ssh are boxed, so that they do not enlarge the future of every request.
        let dialer = match &self.target {
            Target::Unix(path) => return self.connect_unix(path).await,
            Target::Tcp(tcp, tls) => {
                let connected =
                    tokio::time::timeout(CONNECT_TIMEOUT, self.connect_tcp(tcp, tls.as_ref()))
                        .await;
                return connected
                    .unwrap_or_else(|_| Err(self.unreachable(io::ErrorKind::TimedOut.into())));
            }
            Target::Ssh(remote) => {
                self.dialer
                    .get_or_try_init(|| Box::pin(Dialer::open(remote, SSH_CONNECT_TIMEOUT)))
                    .await?
            }
            Target::Context(name) => {
                self.dialer
                    .get_or_try_init(|| Box::pin(failover::connect(name)))
                    .await?
            }
        };

        Box::pin(dialer.connect()).await
    }

    async fn connect_unix(&self, socket: &Path) -> Result<Box<dyn Stream>, CliError> {
        match tokio::time::timeout(CONNECT_TIMEOUT, UnixStream::connect(socket)).await {
            Ok(Ok(stream)) => Ok(Box::new(stream)),
            Ok(Err(error)) => Err(self.unreachable(error)),
            Err(_) => Err(self.unreachable(io::ErrorKind::TimedOut.into())),
        }
    }

    async fn connect_tcp(
        &self,
        tcp: &TcpEndpoint,
        files: Option<&TlsFiles>,
    ) -> Result<Box<dyn Stream>, CliError> {
        let config = files.map(tls::config).transpose()?;
        let stream = TcpStream::connect((tcp.host.as_str(), tcp.port(files.is_some()))).await;
        let stream = stream.map_err(|error| self.unreachable(error))?;
        let Some(config) = config else {
            return Ok(Box::new(stream));
        };

        let name = tcp.host.clone().try_into();
        let name = name
            .map_err(|_| CliError::Misused(format!("'{}' is not a valid host name", tcp.host)))?;
        let stream = TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await
            .map_err(|error| self.connection_error(&error))?;
        Ok(Box::new(stream))
    }

    fn unreachable(&self, source: io::Error) -> CliError {
        CliError::Unreachable {
            daemon: self.target.to_string(),
            source,
        }
    }

    /// Returns an error that explains why a connection failed.
    fn connection_error(&self, error: &(dyn std::error::Error + 'static)) -> CliError {
        let is_parse_error = error
            .downcast_ref::<hyper::Error>()
            .is_some_and(hyper::Error::is_parse);
        let reason = match &self.target {
            Target::Tcp(_, Some(files)) => tls::explain(error, files),
            Target::Tcp(_, None) if is_parse_error => {
                Some("the response is not HTTP; if the daemon uses TLS, add --tlsverify".to_owned())
            }
            Target::Ssh(_) | Target::Context(_) => self.dialer.get().map(|_| {
                // The advice after the semicolon is for a user on that machine.
                let cause = error.source().unwrap_or(error).to_string();
                let cause = cause.split(';').next().unwrap_or_default();
                format!("{cause}; check that the daemon is running there and that this user can open its socket")
            }),
            Target::Tcp(_, None) | Target::Unix(_) => None,
        };

        let reason = reason.unwrap_or_else(|| error.to_string());
        CliError::Disconnected(format!(
            "failed to communicate with the daemon at {}: {reason}",
            self.target
        ))
    }
}

/// Percent-encodes a string for use in a path or query.
pub(crate) fn escape(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Returns the error for a daemon that did not respond within `timeout`.
pub(crate) fn response_timeout(timeout: Duration) -> CliError {
    CliError::Disconnected(format!(
        "the daemon did not respond within {} s",
        timeout.as_secs()
    ))
}

/// Converts a response with an error status to an error.
async fn response_error(response: Response<Incoming>) -> CliError {
    let status = response.status();
    let server = response.headers().get(SERVER);
    let level = server.and_then(|server| Level::from_product(server.to_str().ok()?));
    let body = match collect(response).await {
        Ok(body) => body,
        Err(error) => return error,
    };

    let mut message = error_message(&body).unwrap_or_else(|| status.to_string());
    if let Some(level) = level.filter(|level| *level < Level::OLDEST) {
        message.push_str(&format!("; the daemon is shoal {level}, which is too old for this client, so use the client of {level}"));
    }
    CliError::Daemon {
        status: status.as_u16(),
        message,
    }
}

/// Returns the `message` field of a JSON body, or else the body as text; `None` if it is blank or not UTF-8.
fn error_message(body: &[u8]) -> Option<String> {
    if let Ok(value) = serde_json::from_slice::<Value>(body)
        && let Some(message) = value.get("message").and_then(Value::as_str)
    {
        return Some(message.to_owned());
    }

    match std::str::from_utf8(body).ok()?.trim() {
        "" => None,
        text => Some(text.to_owned()),
    }
}

async fn collect(response: Response<Incoming>) -> Result<Bytes, CliError> {
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
    match tokio::time::timeout(RESPONSE_TIMEOUT, body.collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) => Err(body_error(error)),
        Err(_) => Err(body_timeout()),
    }
}

async fn write_to<W: Write>(response: Response<Incoming>, to: &mut W) -> Result<u64, CliError> {
    let mut body = response.into_body();
    let mut written = 0;
    while let Some(frame) = next_frame(&mut body).await? {
        if let Ok(data) = frame.into_data() {
            to.write_all(&data).map_err(write_error)?;
            written += data.len() as u64;
        }
    }

    to.flush().map_err(write_error)?;
    Ok(written)
}

async fn next_frame(body: &mut Incoming) -> Result<Option<Frame<Bytes>>, CliError> {
    match tokio::time::timeout(RESPONSE_TIMEOUT, body.frame()).await {
        Ok(frame) => frame.transpose().map_err(body_error),
        Err(_) => Err(body_timeout()),
    }
}

fn body_error(error: impl fmt::Display) -> CliError {
    CliError::Disconnected(format!("failed to read the daemon's response: {error}"))
}

fn body_timeout() -> CliError {
    CliError::Disconnected("timed out reading the daemon's response".to_owned())
}

fn write_error(error: io::Error) -> CliError {
    CliError::Failed(format!("failed to write: {error}"))
}

/// Decodes a response body. An empty one is decoded as `null`.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, CliError> {
    let value = if body.is_empty() {
        Value::Null
    } else {
        serde_json::from_slice(body).map_err(decode_error)?
    };
    shoal_protocol::json::read_value(value).map_err(decode_error)
}

fn decode_error(error: impl fmt::Display) -> CliError {
    CliError::Failed(format!("failed to decode the daemon's response: {error}"))
}

fn json<B: Serialize>(body: &B) -> Result<RequestBody, CliError> {
    let json = serde_json::to_vec(body).map_err(|error| CliError::Failed(error.to_string()))?;
    Ok(Full::new(Bytes::from(json))
        .map_err(|never| match never {})
        .boxed())
}

fn empty() -> RequestBody {
    Empty::new().map_err(|never| match never {}).boxed()
}

/// A request body that is streamed from a reader.
struct ReaderBody<R> {
    reader: R,
    buffer: Vec<u8>,
}

impl<R: AsyncRead + Unpin> Body for ReaderBody<R> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let this = self.get_mut();
        let mut buffer = ReadBuf::new(&mut this.buffer);
        if let Err(error) = ready!(Pin::new(&mut this.reader).poll_read(context, &mut buffer)) {
            return Poll::Ready(Some(Err(error)));
        }

        let filled = buffer.filled();
        if filled.is_empty() {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(filled)))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_characters_are_escaped() {
        assert_eq!(escape("a b/{é}"), "a%20b%2F%7B%C3%A9%7D");
    }
}
