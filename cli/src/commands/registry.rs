//! The commands for the credentials of registries.

pub(super) mod login;
pub(super) mod logout;
