//! Scheduling: which tasks run, where and when.
//!
//! Start at [`orchestrator`], which decides the fate of each task. [`provisional`] acts while no lease can be held.

pub mod forecast;
pub mod orchestrator;
pub mod provisional;
pub(crate) mod rebalance;
pub mod releases;
pub mod schedule;
pub(crate) mod service_state;
pub mod updater;
