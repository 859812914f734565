//! Translates what a Compose file assumes of one machine into specs for a cluster.

pub(crate) mod anonymous_volumes;
pub(crate) mod binds;
pub(crate) mod discovery;
pub(crate) mod remarks;
pub(crate) mod renames;
