//! The privileges of a container: its capabilities, its seccomp filter and its devices.

pub mod capabilities;
pub mod devices;
pub(super) mod seccomp;
