//! The shoal daemon: shells, which do the I/O for the decisions of `shoal-control`, and the event loop that connects
//! them.

pub mod addresses;
pub mod agent;
pub mod certificates;
pub mod config;
pub mod connection_tracker;
pub mod dedicated_runtime;
pub mod discovery;
pub mod disk;
pub mod gossip;
pub mod host_check;
pub mod ingress;
pub mod log_targets;
pub mod main_thread;
pub mod runtime;
pub mod transport;
#[cfg(test)]
mod wire_compat;
