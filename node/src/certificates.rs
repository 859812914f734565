//! The I/O and cryptography for the certificates of HTTP routes. [`shoal_control::network::http`] decides what is due.

pub mod acme;
pub mod bundle;
pub mod key_cache;
pub mod keyring;
pub mod private_ca;
mod self_check;
