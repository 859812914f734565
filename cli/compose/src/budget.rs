//! The budget that limits the memory and time of a load.
//!
//! Aliases, variables, port ranges, `include`, `extends` and `env_file` can all amplify a small input. Each step
//! charges what it reads or copies to the same budget, so their combinations are limited too.

use std::cell::Cell;

use serde_json::Value as Json;

use crate::error::Fault;

/// Upper bound on all charges of a load, in bytes. Beyond it the files are refused.
const LOAD_BYTES_MAX: usize = 96 << 20;
/// The charge for a value, in addition to its text.
pub(crate) const VALUE_BYTES: usize = 64;
/// The charge for a mapping, in addition to its entries.
pub(crate) const MAPPING_BYTES: usize = 512;

/// The bytes that a load has used so far.
#[derive(Debug, Default)]
pub(crate) struct Budget(Cell<usize>);

impl Budget {
    pub(crate) fn charge(&self, bytes: usize) -> Result<(), Fault> {
        self.0.set(self.0.get().saturating_add(bytes));
        if self.0.get() <= LOAD_BYTES_MAX {
            return Ok(());
        }
        Err(Fault::new(format!(
            "with their aliases, variables and includes the files are larger than {} MiB; split the stack",
            LOAD_BYTES_MAX >> 20
        )))
    }

    /// Charges a value and returns a copy of it.
    pub(crate) fn copy(&self, value: &Json) -> Result<Json, Fault> {
        self.charge(size(value))?;
        Ok(value.clone())
    }
}

/// Returns the charge for a value.
pub(crate) fn size(value: &Json) -> usize {
    match value {
        Json::Null | Json::Bool(_) | Json::Number(_) => VALUE_BYTES,
        Json::String(text) => VALUE_BYTES + text.len(),
        Json::Array(items) => VALUE_BYTES + items.iter().map(size).sum::<usize>(),
        Json::Object(entries) => {
            let entry_sizes = entries.iter().map(|(key, item)| key.len() + size(item));
            MAPPING_BYTES + entry_sizes.sum::<usize>()
        }
    }
}
