//! The decisions of a shoal node, without I/O: no sockets, files, clocks, threads or global randomness.
//!
//! Each part takes events and the current time, and returns the actions to carry out. [`core::Control`] owns the parts
//! and connects them. The daemon's shells carry the actions out and report the results as further events.

#![warn(missing_docs)]

pub mod core;
pub mod faults;
pub mod lease;
pub mod limits;
pub mod membership;
pub mod network;
pub mod scheduling;
pub mod state;
pub mod status;
pub mod storage;
pub mod task;
