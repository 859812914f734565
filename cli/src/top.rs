//! The parts of `shoal top`: readings of the cluster, a state that keys and readings change, and its drawing.
//!
//! All modules except [`watch`] and [`screen`] are pure: the time is an argument, and tests need no terminal.

pub(crate) mod details;
pub(crate) mod keyboard;
pub(crate) mod log;
pub(crate) mod look;
pub(crate) mod pane;
pub(crate) mod picture;
pub(crate) mod rows;
pub(crate) mod screen;
pub(crate) mod state;
pub(crate) mod traffic;
pub(crate) mod watch;
