//! The parts of `shoal top`: readings of the cluster, a state that keys and readings change, and its drawing.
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
