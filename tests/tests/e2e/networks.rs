//! Overlay networks, names and published ports.

mod attachable;
mod client_address;
mod connections;
pub(crate) mod ipv6;
mod network_isolation;
pub(crate) mod overlay;
mod ports;
mod private_routes;
mod prometheus;
mod proxy;
pub(crate) mod reach;
mod shared;
pub(crate) mod slow_clients;
mod slow_reconnection;
mod udp;
