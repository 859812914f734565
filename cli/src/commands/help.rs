//! The commands that generate completions and manual pages.

pub(super) mod completion;
pub(super) mod man;
