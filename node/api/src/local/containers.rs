//! The routes below `/containers`, and the lookup of a container by name or ID.

pub(crate) mod attach;
pub(crate) mod files;
pub(crate) mod list;
pub(crate) mod request;
pub(crate) mod start;
pub(crate) mod stats;
pub(crate) mod stop;
