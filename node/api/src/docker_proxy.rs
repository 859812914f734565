//! The reverse proxy to this node's Docker Engine, which serves containers, images, builds and volumes.
//!
//! Each request is forwarded unchanged over a connection of its own: when either end closes, so does the other.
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
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{Connection, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use shoal_semaphore::{FairSemaphore, Limits, Permit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::task::AbortOnDropHandle;

use crate::ApiError;
use crate::server::api_version::{ApiVersion, max_version, split_version};
use crate::server::caller::{Caller, QuotaKey};
use crate::server::relay::{PendingUpgrade, remove_hop_by_hop, upstream_request};

pub(super) mod overlay;
mod redact;
pub mod routing;

/// Limits on concurrent requests to the engine, streaming ones included: in total, per remote client, and a reserve
/// that no single user can take. Further requests get status 503.
pub(super) const REQUEST_LIMITS: Limits = Limits {
    total: 256,
    per_source: 64,
    local_reserve: 64,
};
/// Timeout for connecting. The response itself has no timeout, because `docker stop -t 600` has to work.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the node's own queries to the engine.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a change that the node makes in the engine on behalf of a user.
const MUTATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Upper bound on the bytes of a response to the node's own queries; a larger one is an error.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Upper bound on the bytes of a container listing that the node rewrites for a user.
const LIST_BYTES_MAX: usize = 64 << 20;
/// Timeout for the engine's `/_ping`.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the result of a ping is cached.
const PING_CACHE_TTL: Duration = Duration::from_secs(10);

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
            Some(("tcp" | "http", host)) if !host.is_empty() => {
                Ok(Self::Tcp(host.trim_end_matches('/').to_owned()))
            }
            _ => Err(format!(
                "'{text}' is not the address of a Docker Engine: expected unix://PATH or tcp://HOST:PORT"
            )),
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

/// The versions that an engine reports in its `/_ping`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EngineVersion {
    /// The newest supported version, such as `1.41`.
    pub(super) version: String,
    /// The builder that clients should use; empty for the classic one.
    pub(super) builder: String,
}

impl EngineVersion {
    /// Reads the headers of a response to `/_ping`; `None` if they have no API version.
    fn from_headers(headers: &HeaderMap) -> Option<Self> {
        Some(Self {
            version: header_text(headers, "api-version")?,
            builder: header_text(headers, "builder-version").unwrap_or_default(),
        })
    }
}

fn header_text(headers: &HeaderMap, name: &str) -> Option<String> {
    let text = headers.get(name)?.to_str().ok()?;
    Some(text.to_owned())
}

/// The client that forwards requests to a Docker Engine.
pub struct DockerProxy {
    address: Address,
    permits: FairSemaphore<QuotaKey>,
    version_cache: Mutex<VersionCache>,
}

#[derive(Default)]
struct VersionCache {
    /// The version that the engine last reported.
    version: Option<EngineVersion>,
    /// Time of the last ping, successful or not.
    last_ping: Option<Instant>,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

type Io = TokioIo<Box<dyn Stream>>;

impl DockerProxy {
    /// Creates a client for an engine. Does not connect yet.
    pub fn new(address: Address) -> Self {
        Self {
            address,
            permits: FairSemaphore::new(REQUEST_LIMITS),
            version_cache: Mutex::default(),
        }
    }

    /// Returns true if the engine has ever responded to a ping.
    pub async fn has_responded(&self) -> bool {
        self.version().await.is_some()
    }

    /// Forwards a request and returns as soon as the response begins. A path without an API version gets the client's
    /// version, or else the advertised one: the engine would default to its newest, whose events and objects may have
    /// other fields.
    pub(super) async fn forward(&self, mut request: Request) -> Result<Response, ApiError> {
        let path = request
            .uri()
            .path_and_query()
            .map_or("/", |path| path.as_str());
        if split_version(path).is_none() {
            let version = match request.extensions().get::<ApiVersion>() {
                Some(ApiVersion(version)) => Some(version.clone()),
                None => self
                    .version()
                    .await
                    .map(|engine_version| max_version(Some(&engine_version.version)).to_owned()),
            };
            if let Some(version) = version {
                let uri = format!("/v{version}{path}").parse();
                *request.uri_mut() = uri.map_err(|_| ApiError::invalid("the path is malformed"))?;
            }
        }

        self.send(request).await
    }

    async fn send(&self, mut request: Request) -> Result<Response, ApiError> {
        let quota_key = Caller::from_extensions(request.extensions()).quota_key();
        let permit = self.permits.try_acquire(quota_key).ok_or_else(|| {
            ApiError::unavailable(crate::server::refusal::message(
                "requests to the Docker Engine",
                REQUEST_LIMITS,
            ))
        })?;

        let client = PendingUpgrade::from_request(&mut request);
        let request = upstream_request(request)?;
        let (mut sender, connection) = self.connect().await?;
        let connection = spawn_connection(connection);
        let mut response = sender
            .send_request(request)
            .await
            .map_err(|error| self.connection_error(&error))?;

        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let Some(client) = client else {
                return Err(ApiError::new(
                    StatusCode::BAD_GATEWAY,
                    "the Docker Engine switched protocols without an upgrade request",
                ));
            };
            client.splice(&mut response, (permit, connection));
            return Ok(response.map(|_| Body::empty()));
        }

        remove_hop_by_hop(response.headers_mut());
        Ok(response.map(|body| {
            Body::new(GuardedBody {
                body,
                _connection: connection,
                _permit: permit,
            })
        }))
    }

    /// Sends a `GET` whose response is a long stream, and returns the response as soon as it begins.
    pub(super) async fn stream(&self, path: &str) -> Result<Response, ApiError> {
        let request = empty_request(Method::GET, path)?;
        self.with_timeout(QUERY_TIMEOUT, self.forward_checked(request))
            .await
    }

    /// Returns the security features that the engine has enabled; `None` if it does not respond.
    pub async fn security_options(&self) -> Option<Vec<String>> {
        if !self.has_responded().await {
            return None;
        }
        let info = self.get_json("/info").await.unwrap_or_default();
        Some(serde_json::from_value(info["SecurityOptions"].clone()).unwrap_or_default())
    }

    /// Sends a `GET` and reads the whole response as JSON.
    pub(super) async fn get_json(&self, path: &str) -> Result<Value, ApiError> {
        let request = empty_request(Method::GET, path)?;
        self.with_timeout(QUERY_TIMEOUT, self.forward_for_json(request))
            .await
    }

    /// Forwards a request and reads the whole response as JSON.
    pub(super) async fn forward_for_json(&self, request: Request) -> Result<Value, ApiError> {
        let response = self.forward_checked(request).await?;
        self.read_json(response).await
    }

    /// Sends a mutating request with a JSON body.
    pub(super) async fn send_json(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<(), ApiError> {
        let mut request = empty_request(method, path)?;
        request.headers_mut().insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );
        *request.body_mut() = Body::from(body.to_string());

        self.with_timeout(MUTATION_TIMEOUT, self.forward_checked(request))
            .await?;
        Ok(())
    }

    /// Forwards a request, and turns an unsuccessful response into an error.
    async fn forward_checked(&self, request: Request) -> Result<Response, ApiError> {
        let response = self.forward(request).await?;
        if !response.status().is_success() {
            return Err(self.read_error(response).await);
        }
        Ok(response)
    }

    /// Reads the body of a response that is meant for a user.
    pub(super) async fn read_body(&self, body: Body) -> Result<Bytes, ApiError> {
        self.read_limited(body, LIST_BYTES_MAX).await
    }

    async fn read_limited(&self, body: Body, bytes_max: usize) -> Result<Bytes, ApiError> {
        let collected = Limited::new(body, bytes_max)
            .collect()
            .await
            .map_err(|error| self.connection_error(&error))?;
        Ok(collected.to_bytes())
    }

    async fn read_json(&self, response: Response) -> Result<Value, ApiError> {
        let body = self
            .read_limited(response.into_body(), RESPONSE_BYTES_MAX)
            .await?;
        serde_json::from_slice(&body).map_err(|error| self.connection_error(&error))
    }

    async fn read_error(&self, response: Response) -> ApiError {
        let status = response.status();
        match self.read_json(response).await {
            Ok(value) => ApiError::new(status, value["message"].as_str().unwrap_or_default()),
            Err(error) => error,
        }
    }

    /// Returns the engine's version, at most [`PING_CACHE_TTL`] old; `None` if it has never responded.
    pub(super) async fn version(&self) -> Option<EngineVersion> {
        let last_ping = self.version_cache.lock().last_ping;
        if last_ping.is_some_and(|last_ping| last_ping.elapsed() < PING_CACHE_TTL) {
            return self.cached_version();
        }

        let reported = self.ping().await;

        let mut cache = self.version_cache.lock();
        cache.last_ping = Some(Instant::now());
        // Keep the old version if the ping failed: a restarting engine will most likely come back with the same one.
        if reported.is_some() {
            cache.version = reported;
        }
        cache.version.clone()
    }

    async fn ping(&self) -> Option<EngineVersion> {
        let request = empty_request(Method::HEAD, "/_ping").ok()?;
        let response = self
            .with_timeout(PING_TIMEOUT, self.send(request))
            .await
            .ok()?;
        EngineVersion::from_headers(response.headers())
    }

    /// Returns the cached result of [`Self::version`] without asking the engine.
    pub(super) fn cached_version(&self) -> Option<EngineVersion> {
        self.version_cache.lock().version.clone()
    }

    /// Returns the number of requests in progress at the engine.
    #[cfg(test)]
    pub(super) fn in_flight(&self) -> usize {
        self.permits.used()
    }

    async fn connect(&self) -> Result<(SendRequest<Body>, Connection<Io, Body>), ApiError> {
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, self.dial())
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let stream = stream.map_err(|error| {
            ApiError::unavailable(format!(
                "the Docker Engine at {} does not respond: {error}",
                self.address
            ))
        })?;

        hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| self.connection_error(&error))
    }

    async fn dial(&self) -> io::Result<Box<dyn Stream>> {
        match &self.address {
            Address::Unix(path) => Ok(Box::new(UnixStream::connect(path).await?)),
            Address::Tcp(host) => Ok(Box::new(TcpStream::connect(host).await?)),
        }
    }

    async fn with_timeout<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        tokio::time::timeout(limit, call).await.unwrap_or_else(|_| {
            let seconds = limit.as_secs();
            Err(ApiError::unavailable(format!(
                "the Docker Engine at {} did not respond within {seconds} s",
                self.address
            )))
        })
    }

    fn connection_error(&self, error: &dyn fmt::Display) -> ApiError {
        let text = format!(
            "the connection to the Docker Engine at {} failed: {error}",
            self.address
        );
        ApiError::new(StatusCode::BAD_GATEWAY, text)
    }
}

/// Runs a connection until the returned handle is dropped.
fn spawn_connection(connection: Connection<Io, Body>) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        // A failure surfaces in the response, or on the upgraded connection.
        let _ = connection.with_upgrades().await;
    }))
}

fn empty_request(method: Method, path: &str) -> Result<Request, ApiError> {
    Request::builder()
        .method(method)
        .uri(path)
        .body(Body::empty())
        .map_err(|error| ApiError::internal(error.to_string()))
}

/// A response's body together with its connection and permit, which are held until it is read.
struct GuardedBody {
    body: Incoming,
    _connection: AbortOnDropHandle<()>,
    _permit: Permit<QuotaKey>,
}

impl hyper::body::Body for GuardedBody {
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
    fn unix_tcp_and_http_addresses_are_parsed() {
        for (text, want) in [
            (
                "unix:///var/run/docker.sock",
                Some("unix:///var/run/docker.sock"),
            ),
            ("tcp://10.0.0.1:2375", Some("tcp://10.0.0.1:2375")),
            ("http://10.0.0.1:2375/", Some("tcp://10.0.0.1:2375")),
            ("unix://relative", None),
            ("ssh://host", None),
            ("tcp://", None),
            ("/var/run/docker.sock", None),
        ] {
            assert_eq!(
                text.parse::<Address>()
                    .ok()
                    .map(|address| address.to_string())
                    .as_deref(),
                want,
                "{text}"
            );
        }
    }
}
