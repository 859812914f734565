//! The JSON encoding of specs, with a size limit.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::{SpecError, invalid};
use crate::json;

/// Parses JSON of at most `limit` bytes.
pub(crate) fn read<T: DeserializeOwned>(json: &str, limit: usize) -> Result<T, SpecError> {
    if json.len() > limit {
        return invalid(format!(
            "spec of {} bytes is larger than the limit of {limit}",
            json.len()
        ));
    }

    let value: Value = serde_json::from_str(json)
        .map_err(|error| SpecError::Invalid(format!("spec is not JSON: {error}")))?;
    if !value.is_object() {
        return invalid("spec is not a JSON object");
    }

    json::read_value(value)
        .map_err(|error| SpecError::Invalid(format!("spec is malformed: {error}")))
}

/// Returns a spec as JSON. This cannot fail, because specs consist of strings, numbers, lists and maps with string
/// keys.
pub(crate) fn to_json<T: Serialize>(spec: &T) -> String {
    serde_json::to_string(spec).unwrap_or_default()
}
