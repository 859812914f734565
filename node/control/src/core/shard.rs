//! The work of a shard's lease holder: it takes the shard over, plans its services and writes their slots.

pub(super) mod lease_handover;
pub(super) mod planner;
mod shared_templates;
pub(super) mod writer;
