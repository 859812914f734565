//! Key management: certificates, rotation of the cluster's keys, and encryption of secrets.

pub(super) mod issuer;
pub(super) mod renewal;
pub(super) mod secrets;
