//! The commands that inspect and maintain the cluster as a whole.

pub(super) mod alert;
pub(super) mod backup;
pub(super) mod events;
pub(super) mod node_loss;
pub(super) mod recover;
pub(crate) mod status;
pub(super) mod top;
pub(super) mod upgrade;
pub(super) mod web;
