//! Registry credentials in requests, and queries to image registries. Source: Docker Engine API v1.50,
//! `DistributionInspect`, "Authentication".

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use serde_json::{Value, json};
use shoal_containers::driver::images::RegistryError;
use shoal_identity::Purpose;
use shoal_protocol::ServiceId;
use shoal_protocol::credentials::registry_auth::{HEADER_CHARS_MAX, RegistryAuth};
use shoal_protocol::object::Sealed;
use zeroize::Zeroizing;

use crate::server::query;
use crate::{Api, ApiError};

/// The header with a user's registry credentials.
const HEADER: &str = "x-registry-auth";

/// The decoder for that header. It accepts text with and without padding, because clients differ in that.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The registry credentials in the header of a request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AuthHeader {
    /// The credentials; `None` if the header is absent or unreadable.
    pub(crate) auth: Option<RegistryAuth>,
    /// The warning for a malformed header. It is not an error, because Docker Engine also continues without
    /// credentials.
    pub(crate) warning: Option<String>,
}

/// Parses the registry credentials of a request.
pub(crate) fn auth_header(headers: &HeaderMap) -> Result<AuthHeader, ApiError> {
    auth_value(headers.get(HEADER).map(HeaderValue::as_bytes))
}

/// Parses a value of that header.
pub(crate) fn auth_value(value: Option<&[u8]>) -> Result<AuthHeader, ApiError> {
    let Some(value) = value.filter(|value| !value.is_empty()) else {
        return Ok(AuthHeader::default());
    };
    if value.len() > HEADER_CHARS_MAX {
        let chars = value.len();
        let text = format!(
            "X-Registry-Auth of {chars} characters is larger than the limit of {HEADER_CHARS_MAX}"
        );
        return Err(ApiError::invalid(text));
    }

    if let Some(auth) = parse(value) {
        return Ok(AuthHeader {
            auth: Some(auth),
            warning: None,
        });
    }

    // The content is left out, because warnings may be displayed.
    let warning = "the registry credentials of the request were ignored: X-Registry-Auth is not JSON in base64url";
    Ok(AuthHeader {
        auth: None,
        warning: Some(warning.to_owned()),
    })
}

/// Decodes JSON from standard or URL-safe base64. Some clients send `null` for no credentials.
fn parse(value: &[u8]) -> Option<RegistryAuth> {
    let text: Vec<u8> = value
        .iter()
        .map(|byte| match byte {
            b'+' => b'-',
            b'/' => b'_',
            other => *other,
        })
        .collect();
    let json = Zeroizing::new(BASE64.decode(Zeroizing::new(text).as_slice()).ok()?);

    let auth: Option<RegistryAuth> = serde_json::from_slice(&json).ok()?;
    Some(auth.unwrap_or_default())
}

/// Builds the request that queries a Docker Engine for the digest of an image.
fn distribution_request(image: &str, auth: Option<&RegistryAuth>) -> Result<Request, ApiError> {
    let mut request = Request::builder().uri(format!("/distribution/{image}/json"));
    if let Some(auth) = auth {
        let json =
            serde_json::to_vec(auth).map_err(|error| ApiError::internal(error.to_string()))?;
        request = request.header(HEADER, BASE64.encode(Zeroizing::new(json)));
    }
    request
        .body(Body::empty())
        .map_err(|error| ApiError::internal(error.to_string()))
}

impl Api {
    /// Asks the registry about an image, with either driver.
    pub(crate) async fn distribution(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<Value, ApiError> {
        if let Some(engine) = self.backend.engine() {
            return engine
                .forward_for_json(distribution_request(image, auth)?)
                .await;
        }

        let resolved = self.backend.inventory().await?.resolve(image, auth).await?;
        let descriptor = resolved.descriptor;
        Ok(json!({
            "Descriptor": {"mediaType": descriptor.media_type, "digest": descriptor.digest, "size": descriptor.size},
            "Platforms": resolved.platforms,
        }))
    }

    /// Encrypts the registry credentials of a service; `None` if they are empty.
    pub(crate) async fn seal_credentials(
        &self,
        id: ServiceId,
        auth: &RegistryAuth,
    ) -> Result<Option<Sealed>, ApiError> {
        if auth.is_empty() {
            return Ok(None);
        }

        let json =
            serde_json::to_vec(auth).map_err(|error| ApiError::internal(error.to_string()))?;
        let sealed = self
            .backend
            .seal(Purpose::Credentials(id), Zeroizing::new(json))
            .await?;
        Ok(Some(sealed))
    }
}

/// `GET /distribution/{name}/json`.
pub(crate) async fn distribution(
    State(api): State<Api>,
    Path(path): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    let Some(name) = path.strip_suffix("/json") else {
        return Err(ApiError::unsupported(&format!(
            "this registry query (GET /distribution/{path})"
        )));
    };

    let login = auth_header(&headers)?;
    api.distribution(name, login.auth.as_ref()).await.map(Json)
}

/// `POST /auth`: verifies credentials. Docker's client then stores them, and sends them with each request that needs
/// them.
pub(crate) async fn log_in(State(api): State<Api>, body: String) -> Result<Json<Value>, ApiError> {
    let body = Zeroizing::new(body);
    // The parser's own error could quote a password.
    let auth: RegistryAuth = query::json_body(&body).map_err(|_| {
        ApiError::invalid(
            "invalid JSON: expected an object with username, password and serveraddress",
        )
    })?;

    api.backend.inventory().await?.log_in(&auth).await?;
    Ok(Json(
        json!({"Status": "Login Succeeded", "IdentityToken": ""}),
    ))
}

impl From<RegistryError> for ApiError {
    fn from(error: RegistryError) -> Self {
        let status = match &error {
            RegistryError::Name(_) => StatusCode::BAD_REQUEST,
            RegistryError::Denied(_) => StatusCode::UNAUTHORIZED,
            RegistryError::Missing(_) => StatusCode::NOT_FOUND,
            RegistryError::Invalid { .. }
            | RegistryError::Busy { .. }
            | RegistryError::Interrupted { .. }
            | RegistryError::Unreachable { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_parsed_and_never_echoed() {
        let read = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(HEADER, value.parse().unwrap());
            auth_header(&headers)
        };
        for value in ["", "e30=", "bnVsbA=="] {
            let login = read(value).unwrap();
            assert!(
                login.auth.is_none_or(|auth| auth.is_empty()) && login.warning.is_none(),
                "{value}"
            );
        }
        assert_eq!(auth_header(&HeaderMap::new()), Ok(AuthHeader::default()));
        let json = r#"{"username":"u??>","password":"hidden"}"#;
        for engine in [
            &base64::engine::general_purpose::URL_SAFE,
            &base64::engine::general_purpose::URL_SAFE_NO_PAD,
            &base64::engine::general_purpose::STANDARD,
        ] {
            assert_eq!(
                &*read(&engine.encode(json)).unwrap().auth.unwrap().username,
                "u??>"
            );
        }
        let long = "a".repeat(HEADER_CHARS_MAX + 1);
        for value in ["hidden", "####", "MQ=="] {
            let login = read(value).unwrap();
            assert!(
                login.auth.is_none() && login.warning.is_some_and(|text| !text.contains("hidden")),
                "{value}"
            );
        }
        assert_eq!(read(&long).unwrap_err().status, StatusCode::BAD_REQUEST);
    }
}
