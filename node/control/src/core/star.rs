//! Dissemination in a star topology: each spoke follows one manager, which relays statuses and health to it.

pub(super) mod follower;
pub(super) mod relay;
