//! Registries, shared layers, pruning, and starts that fail.

mod build;
mod built_code;
mod engine;
mod history;
mod load;
mod pruning;
pub(crate) mod registry;
mod spares;
mod start_failures;
pub(crate) mod transfer;
