//! API version negotiation: the `/v1.NN` prefix of a path, and the range of versions that clients may use. Pure.

use axum::http::Uri;

use crate::ApiError;

/// The newest supported API version.
pub const API_VERSION: &str = "1.50";

/// The oldest supported API version.
pub const API_VERSION_MIN: &str = "1.24";

/// A request extension: the API version that was stripped from the path.
#[derive(Debug, Clone)]
pub(crate) struct ApiVersion(pub(crate) String);

/// Returns the newest API version that clients may use: the lower of this API's and the engine's.
pub(crate) fn max_version(engine: Option<&str>) -> &str {
    engine
        .filter(|engine| parse_version(engine).is_some())
        .filter(|engine| parse_version(engine) < parse_version(API_VERSION))
        .unwrap_or(API_VERSION)
}

/// Returns the oldest API version that clients may use: the higher of this API's and the engine's.
pub(crate) fn min_version(engine: Option<&str>) -> &str {
    engine
        .filter(|engine| parse_version(engine) > parse_version(API_VERSION_MIN))
        .unwrap_or(API_VERSION_MIN)
}

/// Removes `/v1.NN` from a path after checking that this version is supported.
pub(crate) fn strip_version(uri: &Uri) -> Result<Uri, ApiError> {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let Some((version, rest)) = split_version(path) else {
        return Ok(uri.clone());
    };

    if parse_version(version) > parse_version(API_VERSION) {
        return Err(ApiError::invalid(format!(
            "client version {version} is too new. Maximum supported API version is {API_VERSION}"
        )));
    }
    if parse_version(version) < parse_version(API_VERSION_MIN) {
        return Err(ApiError::invalid(format!(
            "client version {version} is too old. Minimum supported API version is {API_VERSION_MIN}, please upgrade \
             your client to a newer version"
        )));
    }

    rest.parse()
        .map_err(|_| ApiError::invalid("the path is malformed"))
}

/// Splits `/v1.41/info` into `1.41` and `/info`.
pub(crate) fn split_version(path: &str) -> Option<(&str, &str)> {
    let rest = path.strip_prefix("/v")?;
    let (version, _) = rest.split_once('/')?;
    parse_version(version)?;
    Some((version, &rest[version.len()..]))
}

fn parse_version(version: &str) -> Option<(u32, u32)> {
    let (major, minor) = version.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lower_version_is_announced() {
        for (engine, want) in [
            (None, "1.50"),
            (Some("1.41"), "1.41"),
            (Some("1.9"), "1.9"),
            (Some("1.52"), "1.50"),
            (Some("x"), "1.50"),
        ] {
            assert_eq!(max_version(engine), want, "{engine:?}");
        }
    }

    #[test]
    fn the_higher_minimum_is_announced() {
        for (engine, want) in [
            (None, "1.24"),
            (Some("1.12"), "1.24"),
            (Some("1.44"), "1.44"),
            (Some("x"), "1.24"),
            (Some("1.9"), "1.24"),
        ] {
            assert_eq!(min_version(engine), want, "{engine:?}");
        }
    }

    #[test]
    fn versions_are_taken_off_the_path() {
        for (path, want) in [
            ("/v1.41/info?a=b", Ok("/info?a=b")),
            ("/v1.50/services/x", Ok("/services/x")),
            ("/v1.24/nodes", Ok("/nodes")),
            ("/info", Ok("/info")),
            ("/version", Ok("/version")),
            ("/v1/x", Ok("/v1/x")),
            (
                "/v1.99/info",
                Err("client version 1.99 is too new. Maximum supported API version is 1.50"),
            ),
            (
                "/v2.0/info",
                Err("client version 2.0 is too new. Maximum supported API version is 1.50"),
            ),
        ] {
            let got = strip_version(&path.parse().unwrap());
            let got = got
                .as_ref()
                .map(Uri::to_string)
                .map_err(|error| error.message.as_str());
            assert_eq!(got.as_deref(), want.as_deref(), "{path}");
        }
        let old = strip_version(&"/v1.12/info".parse().unwrap()).unwrap_err();
        assert!(old.message.contains("too old"), "{old}");
    }
}
