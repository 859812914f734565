//! The decisions of a shoal node, without I/O: no sockets, files, clocks, threads or global randomness.
//!
//! Each part takes events and the current time, and returns the actions to carry out. [`core::Control`] owns the parts
//! and connects them. The daemon's shells carry the actions out and report the results as further events.
//!
//! A module uses only those before it in this list: `faults`, `limits`, `state`, `status`, `membership`, `lease`,
//! `scheduler`, `storage`, `network`, `task`, `scheduling`, `core`.

#![warn(missing_docs)]

pub mod core;
pub mod faults;
pub mod lease;
pub mod limits;
pub mod membership;
pub mod network;
pub mod scheduler;
pub mod scheduling;
pub mod state;
pub mod status;
pub mod storage;
pub mod task;
