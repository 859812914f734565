//! What operators are told: the findings of `shoal status`, and alerts about them.

pub mod alerts;
pub mod crash_loops;
pub mod findings;
pub mod problems;
