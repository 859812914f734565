//! The commands for the containers of tasks, on any node.

pub(super) mod attach;
pub(super) mod cp;
pub(super) mod exec;
pub(super) mod port_forward;
pub(super) mod ps;
pub(super) mod run;
pub(super) mod stats;
