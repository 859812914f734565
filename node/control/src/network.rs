//! The traffic of services: HTTP routes, published ports and overlay networks.
//!
//! Start at `endpoints`, from which all three take their tasks.

pub mod allocator;
pub mod client_address;
pub mod connections;
pub(crate) mod endpoints;
pub mod flows;
pub(crate) mod guard;
pub mod http;
pub mod load_balancer;
pub mod overlay;
pub mod proxy_protocol;
pub mod routes;
