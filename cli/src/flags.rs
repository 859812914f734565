//! Flags that several commands share: their parsers, and how they change a service's spec.

pub(crate) mod container;
pub(crate) mod health;
pub(crate) mod http;
pub(crate) mod mounts;
pub(crate) mod networks;
pub(crate) mod optional;
pub(crate) mod placement;
pub(crate) mod ports;
pub(crate) mod process;
mod schedule;
pub(crate) mod secrets;
pub(crate) mod service;
