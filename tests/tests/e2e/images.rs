//! Registries, shared layers, pruning, and starts that fail.

mod build;
mod pruning;
pub(crate) mod registry;
mod start_failures;
pub(crate) mod transfer;
