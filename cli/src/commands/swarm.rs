//! The commands of `shoal swarm …`, for membership, keys and settings.

pub(super) mod ca;
pub(super) mod cluster_secret;
pub(super) mod init;
pub(super) mod join;
pub(super) mod join_token;
pub(super) mod leave;
pub(super) mod swarm_update;
pub(super) mod unlock;
pub(super) mod unlock_key;
