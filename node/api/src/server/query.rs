//! Parses query parameters and bodies as Docker does.

use axum::extract::{Query, Request};
use serde::de::DeserializeOwned;
use shoal_protocol::{WallTime, json};

use crate::ApiError;

/// Parses a boolean as Docker does: empty, `0`, `no`, `false` and `none` are false, everything else is true.
pub(crate) fn is_true(value: Option<&str>) -> bool {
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
pub(crate) fn json_body<T: DeserializeOwned>(body: &str) -> Result<T, ApiError> {
    json::read(body).map_err(|error| ApiError::invalid(format!("invalid JSON: {error}")))
}

pub(crate) fn parse_query<T: DeserializeOwned>(request: &Request) -> Result<T, ApiError> {
    Query::try_from_uri(request.uri())
        .map(|Query(query)| query)
        .map_err(|error| ApiError::invalid(error.body_text()))
}

/// Parses a Unix timestamp; an empty string and zero mean none.
pub(crate) fn parse_timestamp(
    name: &str,
    text: Option<&str>,
) -> Result<Option<WallTime>, ApiError> {
    let text = text.unwrap_or_default();
    if text.is_empty() {
        return Ok(None);
    }

    match parse_seconds(text) {
        Some(WallTime(0)) => Ok(None),
        Some(time) => Ok(Some(time)),
        None => Err(ApiError::invalid(format!(
            "invalid value for {name}: {text}"
        ))),
    }
}

/// Parses seconds since 1970 with an optional fraction.
fn parse_seconds(text: &str) -> Option<WallTime> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if fraction.len() > 9 || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let seconds: u64 = whole.parse().ok()?;
    let nanos: u64 = format!("{fraction:0<9}").parse().ok()?;
    let total = seconds.checked_mul(1_000_000_000)?.checked_add(nanos)?;
    Some(WallTime(total))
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
            assert_eq!(is_true(value), on, "{value:?}");
        }
        assert_eq!(version("service", Some("12")), Ok(12));
        assert_eq!(
            version("service", None).unwrap_err().message,
            "invalid service version '': strconv.ParseUint: parsing \"\": invalid syntax"
        );
    }

    #[test]
    fn timestamps_are_seconds_with_an_optional_fraction() {
        assert_eq!(
            parse_seconds("1795398702.5").unwrap(),
            WallTime(1_795_398_702_500_000_000)
        );
        assert_eq!(parse_seconds("0").unwrap(), WallTime(0));
        for text in ["x", "1.x", "-1", "1.0123456789", "99999999999999999999"] {
            assert!(parse_seconds(text).is_none(), "{text}");
        }
    }
}
