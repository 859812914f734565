//! The settings that are fixed when the proxy starts.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;

use crate::budget::{Budget, Share};
use crate::metrics::Metrics;
use crate::stream::Stream;
use crate::table::Endpoint;

/// Maximum size of a request or response head, in bytes. A larger request gets 431.
pub(crate) const HEAD_BYTES_MAX: u32 = 64 << 10;

/// Bytes that are buffered for one direction of a request before backpressure is applied to the sender.
pub(crate) const BUFFER_BYTES_MAX: usize = 128 << 10;

/// The flow-control window of an HTTP/2 stream.
pub(crate) const WINDOW_BYTES: u32 = 512 << 10;

/// The flow-control window of an HTTP/2 connection. It is larger, so that one stalled stream does not block the others.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 2 * WINDOW_BYTES;

/// The memory that a request may use without drawing on the buffer budget.
const REQUEST_BYTES: u64 = 192 << 10;

/// The number of requests whose memory allowance equals the window of an HTTP/2 connection.
pub(crate) const REQUESTS_PER_WINDOW: usize =
    (CONNECTION_WINDOW_BYTES as u64).div_ceil(REQUEST_BYTES) as usize;

/// What a proxy needs from its owner.
pub struct Config {
    /// Single-threaded runtimes, at least one. A connection and all its requests stay on one of them.
    pub runtimes: Vec<Handle>,
    /// The runtime on which passwords are verified. That blocks its thread, so it should serve nothing else.
    pub password_runtime: Handle,
    pub connector: Arc<dyn Connector>,
    pub metrics: Arc<Metrics>,
    pub limits: Limits,
    /// The bytes by which buffers may grow beyond their small initial size.
    pub buffers: Arc<Budget>,
}

/// Opens connections to backends.
#[async_trait]
pub trait Connector: Send + Sync + 'static {
    /// Makes one attempt, which succeeds only once the backend has accepted the connection. It needs no timeout, as the
    /// proxy has its own.
    ///
    /// The stream must fail when the backend's node is declared down, and must charge large buffers to `buffers`.
    /// [`io::ErrorKind::QuotaExceeded`] means that the site has used up its share of connections, and
    /// [`io::ErrorKind::HostUnreachable`] that the backend's node could not be asked.
    async fn connect(
        &self,
        endpoint: Endpoint,
        buffers: &Arc<Share>,
    ) -> io::Result<Box<dyn Stream>>;
}

/// The limits and timeouts of a proxy. A client is an IPv4 address or an IPv6 /64 network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Client connections. Beyond this limit, a new connection evicts another one or is closed.
    pub connections: usize,
    /// Requests in flight, each with a connection to a backend. A request beyond its client's share gets 429, and one
    /// beyond its service's share 503.
    pub requests: usize,
    /// TLS handshakes per second for one client, after a burst of four times as many. Further ones wait.
    pub handshakes_per_second: u32,
    /// HTTP/2 requests that one client may reset per second, after a burst of four times as many. A further reset
    /// closes its connection.
    pub resets_per_second: u32,
    /// Time from accepting a connection to the end of its first request's head.
    pub header_timeout: Duration,
    /// Time from the last response of a connection to the end of the next request's head.
    pub keep_alive_timeout: Duration,
    /// Idle timeout of a connection that has open streams, or that comes from a trusted proxy.
    pub idle_timeout: Duration,
    /// Time within which one of a route's backends must accept a connection.
    pub connect_timeout: Duration,
    /// Time for which a request waits while its route expects backends.
    pub queue_timeout: Duration,
    /// Maximum idle time before the response head arrives, unless the route overrides it.
    pub response_timeout: Duration,
    /// Delay before each probe of a backend that has left a request unanswered. The probe times out after twice this.
    pub probe_interval: Duration,
}

impl Limits {
    /// Returns the default limits, lowered so that a tenth of a process's file descriptors and half of the machine's
    /// memory are left for other uses.
    pub fn for_machine(descriptors: u64, memory_bytes: u64) -> Self {
        let connections = descriptors / 10 * 6;
        let requests = (descriptors / 10 * 3).min(memory_bytes / 2 / REQUEST_BYTES);

        let default = Self::default();
        Self {
            connections: at_most(default.connections, connections),
            requests: at_most(default.requests, requests),
            ..default
        }
    }
}

fn at_most(limit: usize, capacity: u64) -> usize {
    limit.min(capacity.try_into().unwrap_or(usize::MAX))
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 16_384,
            requests: 16_384,
            handshakes_per_second: 500,
            resets_per_second: 100,
            header_timeout: Duration::from_secs(10),
            keep_alive_timeout: Duration::from_secs(75),
            idle_timeout: Duration::from_hours(1),
            connect_timeout: Duration::from_secs(5),
            queue_timeout: Duration::from_secs(30),
            response_timeout: Duration::from_secs(60),
            probe_interval: Duration::from_secs(1),
        }
    }
}
