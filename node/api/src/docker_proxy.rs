//! The Docker Engine behind this node, which answers requests about containers, images, builds and volumes.
//!
//! Each request is passed on unchanged over a connection of its own: when either end closes, so does the other.
//! Requests that belong to the cluster never reach the engine (see [`routing`]), so that no client can make the engine
//! join a swarm of its own.

use std::path::PathBuf;
use std::pin::Pin;
use std::str::FromStr;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use std::{fmt, io};

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{Connection, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use shoal_control::quota::Limits;
use shoal_network::room::{Place, Room};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::task::AbortOnDropHandle;

use crate::ApiError;
use crate::server::api_version::{Asked, announced, versioned};
use crate::server::caller::{Account, Caller};
use crate::server::relay::{Client, outgoing, remove_hop_by_hop};

pub(super) mod overlay;
pub mod routing;

/// Requests in progress at the engine, streaming ones included: all, those of one client on another machine, and the
/// part that no single user can take. Further ones get status 503.
pub(super) const REQUESTS: Limits = Limits { total: 256, each: 64, own: 64 };
/// Timeout for connecting. The response itself has no timeout, because `docker stop -t 600` has to work.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the node's own queries to the engine.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a change that the node makes in the engine on behalf of a user.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Upper bound on the bytes of a response to the node's own queries; a larger one is an error.
const ANSWER_BYTES_MAX: usize = 4 << 20;
/// Upper bound on the bytes of a container listing that the node rewrites for a user.
const LIST_BYTES_MAX: usize = 64 << 20;
/// Timeout for the engine's `/_ping`, and the time for which its answer is cached.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
const PING_EVERY: Duration = Duration::from_secs(10);

/// The address of an engine: `unix://PATH`, `tcp://HOST:PORT` or `http://HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// The path of a Unix socket.
    Unix(PathBuf),
    /// The host and port of a TCP endpoint.
    Tcp(String),
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once("://") {
            Some(("unix", path)) if path.starts_with('/') => Ok(Self::Unix(path.into())),
            Some(("tcp" | "http", host)) if !host.is_empty() => Ok(Self::Tcp(host.trim_end_matches('/').to_owned())),
            _ => {
                Err(format!("'{text}' is not the address of a Docker Engine: expected unix://PATH or tcp://HOST:PORT"))
            }
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(host) => write!(f, "tcp://{host}"),
        }
    }
}

/// The API that an engine speaks, as it reports in its `/_ping`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Spoken {
    /// The newest supported version, such as `1.41`.
    pub(super) version: String,
    /// The builder that clients should use; empty for the classic one.
    pub(super) builder: String,
}

/// A Docker Engine to which requests are passed on.
pub struct Engine {
    address: Address,
    room: Room<Account>,
    /// The last answer to a ping, and the time of the last ping.
    spoken: Mutex<(Option<Spoken>, Option<Instant>)>,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

type Io = TokioIo<Box<dyn Stream>>;

impl Engine {
    /// Creates a client for an engine. Does not connect yet.
    pub fn new(address: Address) -> Self {
        Self { address, room: Room::new(REQUESTS), spoken: Mutex::default() }
    }

    /// Returns true if the engine answered its last ping, or an earlier one.
    pub async fn answers(&self) -> bool {
        self.spoken().await.is_some()
    }

    /// Passes a request on and returns the response as soon as it begins. A path without an API version gets the
    /// client's, or else the one that clients are told: an engine answers in its newest, whose events and objects may
    /// have other fields.
    pub(super) async fn pass(&self, mut request: Request) -> Result<Response, ApiError> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        if versioned(path).is_none() {
            let version = match request.extensions().get::<Asked>() {
                Some(Asked(version)) => Some(version.clone()),
                None => self.spoken().await.map(|spoken| announced(Some(&spoken.version)).to_owned()),
            };
            if let Some(version) = version {
                let uri = format!("/v{version}{path}").parse();
                *request.uri_mut() = uri.map_err(|_| ApiError::invalid("the path is malformed"))?;
            }
        }
        self.send(request).await
    }

    async fn send(&self, mut request: Request) -> Result<Response, ApiError> {
        let place = self.room.try_take(Caller::from_extensions(request.extensions()).account());
        let place = place.ok_or_else(|| ApiError::unavailable("too many requests to the Docker Engine; try again"))?;
        let client = Client::from_request(&mut request);
        let request = outgoing(request)?;
        let (mut sender, connection) = self.connect().await?;
        let connection = drive(connection);
        let sent = sender.send_request(request).await;
        let mut response = sent.map_err(|error| self.broken(&error))?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let Some(client) = client else {
                return Err(ApiError::new(
                    StatusCode::BAD_GATEWAY,
                    "the Docker Engine switched protocols without being asked",
                ));
            };
            client.join(&mut response, (place, connection));
            return Ok(response.map(|_| Body::empty()));
        }
        remove_hop_by_hop(response.headers_mut());
        Ok(response.map(|body| Body::new(Held { body, _connection: connection, _place: place })))
    }

    /// Sends a `GET` whose response is a long stream, and returns the response as soon as it begins.
    pub(super) async fn stream(&self, path: &str) -> Result<Response, ApiError> {
        let ask = async {
            let response = self.pass(question(Method::GET, path)?).await?;
            if response.status().is_success() { Ok(response) } else { Err(self.refusal(response).await) }
        };
        self.within(QUESTION_TIMEOUT, ask).await
    }

    /// Sends a `GET` and reads the whole response as JSON.
    pub(super) async fn get_json(&self, path: &str) -> Result<Value, ApiError> {
        self.within(QUESTION_TIMEOUT, async { self.pass_for_value(question(Method::GET, path)?).await }).await
    }

    /// Passes a request on and reads the whole response as JSON.
    pub(super) async fn pass_for_value(&self, request: Request) -> Result<Value, ApiError> {
        let response = self.pass(request).await?;
        if !response.status().is_success() {
            return Err(self.refusal(response).await);
        }
        self.value(response).await
    }

    /// Sends a request that changes something, with a JSON body.
    pub(super) async fn send_json(&self, method: Method, path: &str, body: &Value) -> Result<(), ApiError> {
        let mut request = question(method, path)?;
        request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        *request.body_mut() = Body::from(body.to_string());
        let tell = async {
            let response = self.pass(request).await?;
            if response.status().is_success() { Ok(()) } else { Err(self.refusal(response).await) }
        };
        self.within(CHANGE_TIMEOUT, tell).await
    }

    /// Reads the body of a response that is meant for a user.
    pub(super) async fn read(&self, body: Body) -> Result<Bytes, ApiError> {
        self.read_within(body, LIST_BYTES_MAX).await
    }

    async fn read_within(&self, body: Body, bytes_max: usize) -> Result<Bytes, ApiError> {
        let body = Limited::new(body, bytes_max).collect().await;
        Ok(body.map_err(|error| self.broken(&error))?.to_bytes())
    }

    async fn value(&self, response: Response) -> Result<Value, ApiError> {
        let body = self.read_within(response.into_body(), ANSWER_BYTES_MAX).await?;
        serde_json::from_slice(&body).map_err(|error| self.broken(&error))
    }

    async fn refusal(&self, response: Response) -> ApiError {
        let status = response.status();
        match self.value(response).await {
            Ok(value) => ApiError::new(status, value["message"].as_str().unwrap_or_default()),
            Err(error) => error,
        }
    }

    /// Returns the API that the engine speaks, at most [`PING_EVERY`] old; `None` if it never answered.
    pub(super) async fn spoken(&self) -> Option<Spoken> {
        let asked = self.known().1;
        if asked.is_some_and(|asked| asked.elapsed() < PING_EVERY) {
            return self.last_spoken();
        }
        let ping = async { self.send(question(Method::HEAD, "/_ping")?).await };
        let said = self.within(PING_TIMEOUT, ping).await.ok().and_then(|answer| {
            let text = |name| Some(answer.headers().get(name)?.to_str().ok()?.to_owned());
            Some(Spoken { version: text("api-version")?, builder: text("builder-version").unwrap_or_default() })
        });
        let mut known = self.known();
        known.1 = Some(Instant::now());
        // An engine that is restarting will most likely speak the same version as before.
        if said.is_some() {
            known.0 = said;
        }
        known.0.clone()
    }

    /// Returns the cached answer of [`Self::spoken`] without asking the engine.
    pub(super) fn last_spoken(&self) -> Option<Spoken> {
        self.known().0.clone()
    }

    /// Returns the number of requests in progress at the engine.
    #[cfg(test)]
    pub(super) fn in_use(&self) -> usize {
        self.room.used()
    }

    fn known(&self) -> MutexGuard<'_, (Option<Spoken>, Option<Instant>)> {
        self.spoken.lock()
    }

    async fn connect(&self) -> Result<(SendRequest<Body>, Connection<Io, Body>), ApiError> {
        let connect = async {
            let stream: Box<dyn Stream> = match &self.address {
                Address::Unix(path) => Box::new(UnixStream::connect(path).await?),
                Address::Tcp(host) => Box::new(TcpStream::connect(host).await?),
            };
            Ok::<_, io::Error>(stream)
        };
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, connect).await;
        let stream = stream.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let stream = stream.map_err(|error| {
            ApiError::unavailable(format!("the Docker Engine at {} does not answer: {error}", self.address))
        })?;
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(|error| self.broken(&error))
    }

    async fn within<T>(&self, limit: Duration, call: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
        tokio::time::timeout(limit, call).await.unwrap_or_else(|_| {
            let seconds = limit.as_secs();
            Err(ApiError::unavailable(format!(
                "the Docker Engine at {} did not answer within {seconds} s",
                self.address
            )))
        })
    }

    fn broken(&self, error: &dyn fmt::Display) -> ApiError {
        let text = format!("the connection to the Docker Engine at {} failed: {error}", self.address);
        ApiError::new(StatusCode::BAD_GATEWAY, text)
    }
}

/// Runs a connection until the returned handle is dropped.
fn drive(connection: Connection<Io, Body>) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        // A failure shows in the response, or on the upgraded connection.
        let _ = connection.with_upgrades().await;
    }))
}

fn question(method: Method, path: &str) -> Result<Request, ApiError> {
    let request = Request::builder().method(method).uri(path).body(Body::empty());
    request.map_err(|error| ApiError::internal(error.to_string()))
}

/// A response's body together with the connection and the place, which have to last until it is read.
struct Held {
    body: Incoming,
    _connection: AbortOnDropHandle<()>,
    _place: Place<Account>,
}

impl hyper::body::Body for Held {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_those_that_the_driver_takes() {
        for (text, want) in [
            ("unix:///var/run/docker.sock", Some("unix:///var/run/docker.sock")),
            ("tcp://10.0.0.1:2375", Some("tcp://10.0.0.1:2375")),
            ("http://10.0.0.1:2375/", Some("tcp://10.0.0.1:2375")),
            ("unix://relative", None),
            ("ssh://host", None),
            ("tcp://", None),
            ("/var/run/docker.sock", None),
        ] {
            assert_eq!(text.parse::<Address>().ok().map(|address| address.to_string()).as_deref(), want, "{text}");
        }
    }
}
