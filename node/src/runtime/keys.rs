//! Key management: certificates, rotation of the cluster's keys, and encryption of secrets.

pub(super) mod fetcher;
mod issuer;
pub(super) mod renewal;
mod rotation;
mod secrets;
