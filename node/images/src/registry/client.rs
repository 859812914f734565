//! The HTTP client for registries and its connection pool, built on hyper-util.
//!
//! A pool serves one operation, such as a pull, because certificates are loaded for each operation. Each endpoint has a
//! client of its own, so an unverified connection is never reused for an endpoint that must be verified.

use std::collections::VecDeque;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderName, TRANSFER_ENCODING};
use hyper::http::uri::Scheme;
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::rt::TokioTimer;
use parking_lot::Mutex;
use shoal_http::connector::{Connector, io_error};
use shoal_http::endpoint::Endpoint;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Timeout for reading a small body to its end.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the next chunk of a body.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which an idle connection is not reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Upper bound on the idle connections to one endpoint; further ones are closed.
const IDLE_CONNECTIONS_MAX: usize = 2;
/// Upper bound on the endpoints of a pool; the least recently used one is evicted. Most pulls use three: the registry,
/// its token server and its blob storage.
const ENDPOINTS_MAX: usize = 4;

pub(super) type RequestBody = UnsyncBoxBody<Bytes, io::Error>;

/// The clients of recently used endpoints, most recent first.
#[derive(Default)]
pub(super) struct Pool(Mutex<VecDeque<Client>>);

impl Pool {
    /// Removes and returns the client for an endpoint.
    pub(super) fn take(&self, endpoint: &Endpoint) -> Option<Client> {
        let mut clients = self.0.lock();
        let index = clients
            .iter()
            .position(|client| client.endpoint == *endpoint)?;
        clients.remove(index)
    }

    pub(super) fn put(&self, client: Client) {
        let mut clients = self.0.lock();
        clients.push_front(client);
        clients.truncate(ENDPOINTS_MAX);
    }
}

/// A client for one endpoint. Its connections close when it and all its responses are dropped.
pub(super) struct Client {
    pub(super) endpoint: Endpoint,
    inner: legacy::Client<Connector, RequestBody>,
    tasks: Arc<DropGuard>,
}

/// The reason why a request got no response.
pub(super) enum SendError {
    /// No connection was established.
    Connect(io::Error),
    /// The connection broke, or the response timed out.
    Request(io::Error),
}

impl Client {
    pub(super) fn new(connector: Connector) -> Self {
        let endpoint = connector.endpoint.clone();
        let cancel = CancellationToken::new();
        let inner = legacy::Client::builder(CancellableExecutor(cancel.clone()))
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .build(connector);
        Self {
            endpoint,
            inner,
            tasks: Arc::new(cancel.drop_guard()),
        }
    }

    /// Sends a request and waits for the response headers. `response_timeout` starts once there is a connection.
    pub(super) async fn send(
        &self,
        mut request: Request<RequestBody>,
        response_timeout: Duration,
    ) -> Result<Response, SendError> {
        let mut connection = capture_connection(&mut request);
        let deadline = async {
            connection.wait_for_connection_metadata().await;
            tokio::time::sleep(response_timeout).await;
        };

        let result = tokio::select! {
            result = self.inner.request(request) => result,
            () = deadline => return Err(SendError::Request(io::ErrorKind::TimedOut.into())),
        };

        let (parts, body) = match result {
            Ok(response) => response.into_parts(),
            Err(error) if error.is_connect() => return Err(SendError::Connect(io_error(&error))),
            Err(error) => {
                let cause = error.source().unwrap_or(&error);
                return Err(SendError::Request(io::Error::other(cause.to_string())));
            }
        };

        Ok(Response {
            status: parts.status,
            scheme: parts.extensions.get().cloned().unwrap_or(Scheme::HTTPS),
            headers: parts.headers,
            body,
            _tasks: self.tasks.clone(),
        })
    }
}

/// Spawns the connection tasks of a client. Without cancellation, an upload that the registry has refused would
/// continue in the background.
#[derive(Clone)]
struct CancellableExecutor(CancellationToken);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for CancellableExecutor {
    fn execute(&self, task: F) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}

/// A response whose headers have arrived.
pub(super) struct Response {
    pub(super) status: StatusCode,
    pub(super) scheme: Scheme,
    headers: HeaderMap,
    body: Incoming,
    _tasks: Arc<DropGuard>,
}

impl Response {
    /// Returns the value of a header; `None` if there is none or it is not text.
    pub(super) fn header(&self, name: HeaderName) -> Option<String> {
        Some(self.headers.get(name)?.to_str().ok()?.to_owned())
    }

    /// Returns the values of all headers of a name that are text.
    pub(super) fn headers(&self, name: HeaderName) -> Vec<String> {
        self.headers
            .get_all(name)
            .iter()
            .filter_map(|value| Some(value.to_str().ok()?.to_owned()))
            .collect()
    }

    /// Reports whether the body's end is explicit, and so can be distinguished from a broken connection.
    pub(super) fn has_length(&self) -> bool {
        self.headers.contains_key(CONTENT_LENGTH) || self.headers.contains_key(TRANSFER_ENCODING)
    }

    /// Reports whether this is a range response.
    pub(super) fn is_partial(&self) -> bool {
        self.status == StatusCode::PARTIAL_CONTENT
    }

    /// Returns the offset at which a range response starts; `None` if the server does not state it.
    pub(super) fn range_start(&self) -> Option<u64> {
        let range = self.header(CONTENT_RANGE)?;
        let (start, _) = range
            .trim()
            .strip_prefix("bytes")?
            .trim_start()
            .split_once('-')?;
        start.trim().parse().ok()
    }

    /// Returns the next chunk of the body; `None` at its end.
    pub(super) async fn chunk(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let Some(frame) = timeout(READ_TIMEOUT, self.body.frame()).await? else {
                return Ok(None);
            };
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
                    let text = format!("a response is larger than {limit} bytes");
                    return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                }
            }
            Ok(bytes.into())
        };

        // Otherwise a server that sends a chunk now and then could prolong the read indefinitely.
        timeout(BODY_TIMEOUT, read).await?
    }
}

#[cfg(test)]
mod tests;
