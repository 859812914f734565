//! The decisions of a shoal node, without I/O: no sockets, files, clocks, threads or global randomness.
//!
//! Each part takes events and the current time, and returns the actions to carry out. [`core::Control`] owns the parts
//! and connects them. The daemon's shells carry the actions out and report the results as further events.

#![warn(missing_docs)]

pub mod alerts;
pub mod allocator;
pub mod backoff;
pub mod catalog;
pub mod certificates;
mod clock_skew;
pub mod connections;
pub mod core;
pub mod data;
pub mod dialer;
pub mod discovery;
pub mod drain;
mod endpoints;
pub mod faults;
pub mod findings;
pub mod fitness;
pub mod flows;
pub mod forecast;
pub mod founding;
mod guard;
pub mod http;
pub mod images;
pub mod lease;
pub mod links;
pub mod load_balancer;
pub mod log_retention;
pub mod orchestrator;
pub mod overlay;
pub mod preview;
pub mod provisional;
pub mod proxy_protocol;
pub mod quota;
mod rebalance;
pub mod renewal;
pub mod routes;
pub mod schedule;
pub mod scheduler;
mod stale_state;
pub mod store;
pub mod task;
pub mod token_bucket;
pub mod topology;
pub mod updater;
pub mod view;
pub mod volumes;
