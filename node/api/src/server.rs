//! The HTTP server, and what all handlers share: middleware, query parsing, connection hijacking and forwarding.

pub(crate) mod api_version;
pub mod audit;
pub(crate) mod body_limit;
pub(crate) mod caller;
pub(crate) mod client_version;
pub(crate) mod fan_out;
pub mod filters;
pub(crate) mod frames;
pub(crate) mod hijack;
mod linger;
pub mod listen;
pub(crate) mod middleware;
pub(crate) mod query;
mod read_only;
pub(crate) mod refusal;
pub(crate) mod relay;
pub(crate) mod session;
mod task_privacy;
pub(crate) mod unsupported;
