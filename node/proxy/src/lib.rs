//! The reverse proxy of an ingress node: terminates TLS, routes HTTP/1.1 and HTTP/2 requests by host and path, and
//! balances them over backends.
//!
//! It knows nothing about the cluster. Its owner passes in listeners, a [`Table`] of routes and certificates, and a
//! [`Connector`] that reaches backends. A request goes through `listener`, `server`, `handler`, `forward`, `connect`
//! and `pool`, in this order. docs/design/proxy.md explains the rules.

#![forbid(unsafe_code)]

mod affinity;
mod backend_stream;
mod balancer;
mod budget;
mod canary;
mod clock;
mod config;
mod connect;
mod connections;
mod error;
mod exchange;
mod forward;
mod forwarded;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod handler;
mod handshake;
mod headers;
mod latency;
mod listener;
mod login;
mod metrics;
mod pacing;
mod passwords;
mod pool;
mod probe;
mod proxy_protocol;
mod quota;
mod recheck;
mod request_body;
mod request_log;
mod responses;
mod retry;
mod rollout;
mod router;
mod server;
mod stream;
mod table;
mod target;
mod tls;
mod upgrade;
mod worker;

pub use budget::{Budget, Grant, Share};
pub use config::{Config, Connector, Limits};
pub use handler::HEALTH_PATH;
pub use listener::Proxy;
pub use metrics::{Metrics, MetricsCollector, MetricsSnapshot};
pub use passwords::Users;
pub use request_log::{LoggedRequest, RequestBatch};
pub use shoal_balancer::judge::Verdict;
pub use stream::{Stream, guarded};
pub use table::{Access, Backend, Endpoint, Protocol, Route, Scheme, Table};

#[cfg(test)]
mod tests;
