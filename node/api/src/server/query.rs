//! Parses query parameters and bodies as Docker does.

use serde::de::DeserializeOwned;
use shoal_protocol::json;

use crate::ApiError;

/// Parses a switch: empty, `0`, `no`, `false` and `none` are off, everything else is on.
pub(crate) fn is_on(value: Option<&str>) -> bool {
    let value = value.unwrap_or_default().trim().to_ascii_lowercase();
    !matches!(value.as_str(), "" | "0" | "no" | "false" | "none")
}

/// Parses the `version` parameter of an update.
pub(crate) fn version(kind: &str, value: Option<&str>) -> Result<u64, ApiError> {
    let value = value.unwrap_or_default();
    value.parse().map_err(|_| {
        ApiError::invalid(format!(
            "invalid {kind} version '{value}': strconv.ParseUint: parsing \"{value}\": invalid syntax"
        ))
    })
}

/// Parses a JSON body as Docker's engine does: `null` equals an object without fields.
pub(crate) fn body<T: DeserializeOwned>(body: &str) -> Result<T, ApiError> {
    json::read(body).map_err(|error| ApiError::invalid(format!("invalid JSON: {error}")))
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_as_docker_reads_them() {
        for (value, on) in [
            (None, false),
            (Some(""), false),
            (Some("0"), false),
            (Some("False"), false),
            (Some("1"), true),
            (Some("true"), true),
        ] {
            assert_eq!(is_on(value), on, "{value:?}");
        }
        assert_eq!(version("service", Some("12")), Ok(12));
        assert_eq!(
            version("service", None).unwrap_err().message,
            "invalid service version '': strconv.ParseUint: parsing \"\": invalid syntax"
        );
    }
}
