//! The parts of `shoal top`: snapshots of the cluster, the state that keys and snapshots update, and its rendering.
//!
//! All modules except [`poll`] and [`screen`] are pure: the time is an argument, and tests need no terminal.

pub(crate) mod details;
pub(crate) mod keyboard;
pub(crate) mod log;
pub(crate) mod pane;
pub(crate) mod poll;
pub(crate) mod problems;
pub(crate) mod render;
pub(crate) mod rows;
pub(crate) mod screen;
pub(crate) mod snapshot;
pub(crate) mod state;
pub(crate) mod traffic;
