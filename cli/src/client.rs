//! A client of the daemon's HTTP/1.1 API over its Unix socket, its TCP port or ssh.

use std::io::{self, Write};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderName, UPGRADE, USER_AGENT};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_protocol::docker_api::{MARK_END, Swarm};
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
pub(crate) use ssh::{READY, Session, start_session};
use target::TlsFiles;
pub(crate) use target::{OVERRIDING_VARIABLES, Target, TargetArgs};

/// Default socket of the daemon.
pub(crate) const SOCKET_DEFAULT: &str = "/run/shoal/shoal.sock";

/// Timeout for an sshd to answer, unless the user has configured one.
pub(crate) const SSH_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connecting, including a TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for learning why a connection ended.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the start of an answer. Long, because writes wait while a lease changes its holder.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for loading an image.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Upper bound on the bytes of an answer that is kept in memory.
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
    /// The way to the daemon by ssh, which the first request finds.
    dialer: OnceCell<Dialer>,
    pool: Pool,
}

type RequestBody = BoxBody<Bytes, io::Error>;

/// A connection to the daemon.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection that carries the streams of a program.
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
        }
    }

    pub(crate) fn target(&self) -> &Target {
        &self.target
    }

    /// Returns the machine to which a request has logged in by ssh.
    pub(crate) fn remote(&self) -> Option<&Remote> {
        self.dialer.get().map(Dialer::remote)
    }

    /// Sends a GET request and decodes the answer.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        let response = self
            .send(Method::GET, path, empty(), RESPONSE_TIMEOUT)
            .await?;
        decode(&collect(response).await?)
    }

    /// Sends a GET request and returns the answer as text.
    pub(crate) async fn get_text(&self, path: &str) -> Result<String, CliError> {
        let response = self
            .send(Method::GET, path, empty(), RESPONSE_TIMEOUT)
            .await?;
        Ok(String::from_utf8_lossy(&collect(response).await?).into_owned())
    }

    /// Sends a POST request and decodes the answer; an empty answer reads as JSON's `null`.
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

    /// Sends a POST request without a body, for something that may take as long as `timeout`.
    pub(crate) async fn post_and_wait(
        &self,
        path: &str,
        timeout: Duration,
    ) -> Result<(), CliError> {
        collect(self.send(Method::POST, path, empty(), timeout).await?)
            .await
            .map(drop)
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
            (hyper::header::HeaderName::from_static(MARK_END), "1"),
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

    /// Sends a POST request and writes the answer to `to` while it arrives. Returns the number of bytes.
    pub(crate) async fn post_to<B: Serialize, W: Write>(
        &self,
        path: &str,
        body: &B,
        to: &mut W,
    ) -> Result<u64, CliError> {
        write_to(
            self.send(Method::POST, path, json(body)?, RESPONSE_TIMEOUT)
                .await?,
            to,
        )
        .await
    }

    /// Sends a GET request and writes the answer to `to` while it arrives. Returns the number of bytes.
    pub(crate) async fn get_to<W: Write>(&self, path: &str, to: &mut W) -> Result<u64, CliError> {
        write_to(
            self.send(Method::GET, path, empty(), RESPONSE_TIMEOUT)
                .await?,
            to,
        )
        .await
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

    /// Writes the cluster's settings. Fails if they were changed after they were read. `query` adds requests such as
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

    /// Sends a GET request and returns the body, for answers that are read while they arrive.
    pub(crate) async fn stream(&self, path: &str) -> Result<Incoming, CliError> {
        Ok(self
            .send(Method::GET, path, empty(), RESPONSE_TIMEOUT)
            .await?
            .into_body())
    }

    /// Sends a POST request without a body, with registry credentials if there are any. Returns the body of the answer,
    /// which is read while it arrives.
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

    /// Sends a HEAD request, and returns one header of the answer.
    pub(crate) async fn header(&self, path: &str, name: &str) -> Result<Vec<u8>, CliError> {
        let response = self
            .send(Method::HEAD, path, empty(), RESPONSE_TIMEOUT)
            .await?;
        let value = response
            .headers()
            .get(name)
            .map(|value| value.as_bytes().to_vec());
        value.ok_or_else(|| CliError::Failed(format!("the daemon's answer has no header {name}")))
    }

    /// Sends everything that `reader` yields, and returns the whole answer.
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
        let (_turn, idle) = if is_ssh {
            (
                Some(self.pool.wait_for_turn().await),
                self.pool.take().await,
            )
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
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, self.target.authority())
            .header(USER_AGENT, concat!("shoal/", env!("CARGO_PKG_VERSION")))
            .header(CONTENT_TYPE, "application/json");
        let request = headers.iter().fold(request, |request, (name, value)| {
            request.header(name, *value)
        });
        let request = request
            .body(body)
            .map_err(|error| CliError::Misused(format!("'{path}': {error}")))?;
        let response = tokio::time::timeout(timeout, connection.sender.send_request(request))
            .await
            .map_err(|_| {
                CliError::Failed(format!(
                    "the daemon did not answer within {} s",
                    timeout.as_secs()
                ))
            })?;
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                // Only the connection's task learns why a daemon refuses a certificate, and only after the request was
                // sent.
                let ended = tokio::time::timeout(REASON_TIMEOUT, &mut connection.task).await;
                return Err(match ended {
                    Ok(Ok(Err(reason))) => self.connection_error(&reason),
                    Ok(_) | Err(_) => self.connection_error(&error),
                });
            }
        };
        let is_done =
            response.status().is_success() || response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if is_done {
            Ok(response)
        } else {
            Err(response_error(response).await)
        }
    }

    /// Opens a connection to the daemon.
    pub(crate) async fn connect(&self) -> Result<Box<dyn Stream>, CliError> {
        // What ssh needs is boxed, so that the future of every request does not grow by it.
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
                let open = || Box::pin(Dialer::open(remote, SSH_CONNECT_TIMEOUT));
                self.dialer.get_or_try_init(open).await?
            }
            Target::Context(name) => {
                let open = || Box::pin(failover::connect(name));
                self.dialer.get_or_try_init(open).await?
            }
        };
        Box::pin(dialer.connect()).await
    }

    async fn connect_unix(&self, socket: &Path) -> Result<Box<dyn Stream>, CliError> {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, UnixStream::connect(socket)).await;
        let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        Ok(Box::new(
            connected.map_err(|error| self.unreachable(error))?,
        ))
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
            .await;
        Ok(Box::new(
            stream.map_err(|error| self.connection_error(&error))?,
        ))
    }

    fn unreachable(&self, source: io::Error) -> CliError {
        CliError::Unreachable {
            daemon: self.target.to_string(),
            source,
        }
    }

    /// Returns an error that explains why a connection failed.
    fn connection_error(&self, error: &(dyn std::error::Error + 'static)) -> CliError {
        let is_unread = error
            .downcast_ref::<hyper::Error>()
            .is_some_and(hyper::Error::is_parse);
        let reason = match &self.target {
            Target::Tcp(_, Some(files)) => tls::explain(error, files),
            Target::Tcp(_, None) if is_unread => {
                Some("the answer is not HTTP; if the daemon uses TLS, add --tlsverify".to_owned())
            }
            Target::Ssh(_) | Target::Context(_) => self.dialer.get().map(|dialer| {
                // The advice after the semicolon is for a user on that machine.
                let cause = error.source().unwrap_or(error).to_string();
                let cause = cause.split(';').next().unwrap_or_default();
                format!("{cause}; {}", dialer.advice())
            }),
            Target::Tcp(_, None) | Target::Unix(_) => None,
        };
        let reason = reason.unwrap_or_else(|| error.to_string());
        CliError::Failed(format!(
            "failed to communicate with the daemon at {}: {reason}",
            self.target
        ))
    }
}

/// Escapes a text for use in a path or query.
pub(crate) fn escape(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

async fn response_error(response: Response<Incoming>) -> CliError {
    let status = response.status();
    let body = match collect(response).await {
        Ok(body) => body,
        Err(error) => return error,
    };
    let message = serde_json::from_slice::<Value>(&body)
        .ok()
        .and_then(|value| {
            value
                .get("message")
                .and_then(|text| text.as_str().map(str::to_owned))
        })
        .unwrap_or_else(|| match std::str::from_utf8(&body) {
            Ok(text) if !text.trim().is_empty() => text.trim().to_owned(),
            _ => status.to_string(),
        });
    CliError::Daemon {
        status: status.as_u16(),
        message,
    }
}

async fn collect(response: Response<Incoming>) -> Result<Bytes, CliError> {
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
    match tokio::time::timeout(RESPONSE_TIMEOUT, body.collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) => Err(CliError::Failed(format!(
            "failed to read the daemon's answer: {error}"
        ))),
        Err(_) => Err(CliError::Failed(
            "the daemon's answer did not end in time".to_owned(),
        )),
    }
}

async fn write_to<W: Write>(response: Response<Incoming>, to: &mut W) -> Result<u64, CliError> {
    let mut answer = response.into_body();
    let mut bytes = 0;
    loop {
        let frame = tokio::time::timeout(RESPONSE_TIMEOUT, answer.frame()).await;
        let frame = frame
            .map_err(|_| CliError::Failed("the daemon's answer did not end in time".to_owned()))?;
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|error| {
            CliError::Failed(format!("failed to read the daemon's answer: {error}"))
        })?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        to.write_all(&data)
            .map_err(|error| CliError::Failed(format!("failed to write: {error}")))?;
        bytes += data.len() as u64;
    }
    to.flush()
        .map_err(|error| CliError::Failed(format!("failed to write: {error}")))?;
    Ok(bytes)
}

/// Decodes an answer; an empty one reads as `null`.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, CliError> {
    let failed = |error: &dyn std::fmt::Display| {
        CliError::Failed(format!("failed to decode the daemon's answer: {error}"))
    };
    let value = if body.is_empty() {
        Value::Null
    } else {
        serde_json::from_slice(body).map_err(|error| failed(&error))?
    };
    shoal_protocol::json::read_value(value).map_err(|error| failed(&error))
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

/// A request body that is read while it is sent.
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
        Poll::Ready(if filled.is_empty() {
            None
        } else {
            Some(Ok(Frame::data(Bytes::copy_from_slice(filled))))
        })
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
