//! The local node: its status, its tasks, their network addresses and the routes of its traffic.

pub(super) mod attachments;
pub(super) mod drain_status;
pub(super) mod handover;
pub(super) mod status;
pub(super) mod tasks;
pub(super) mod traffic;
