//! Requests for tokens, and headers with credentials. Source: Docker, "Token authentication" and "OAuth2 token
//! authentication". Pure.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use shoal_http::auth::{basic_header, sensitive_header};
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use zeroize::Zeroizing;

/// Upper bound on the response of a token server in bytes; larger ones are refused.
pub(super) const TOKEN_BYTES_MAX: u64 = 256 << 10;
/// Name of this client for OAuth2.
const CLIENT: &str = "shoal";

/// Returns the authorization header for a user name and password.
pub(super) fn basic(auth: &RegistryAuth) -> HeaderValue {
    basic_header(Zeroizing::new(format!("{}:{}", auth.username, auth.password)).as_bytes())
}

/// Returns the authorization header for a token; `None` if the token is malformed.
pub(super) fn bearer(token: &str) -> Option<HeaderValue> {
    if token.is_empty() {
        return None;
    }
    sensitive_header(&format!("Bearer {token}"))
}

/// Creates the request for a token. An empty `scope` is omitted. Fails if the URL of the token server is invalid.
pub(super) fn token_request(
    realm: &str,
    service: Option<&str>,
    scope: &str,
    auth: Option<&RegistryAuth>,
) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
    let mut fields = Vec::new();
    if !scope.is_empty() {
        fields.push(("scope", scope));
    }
    if let Some(service) = service {
        fields.push(("service", service));
    }
    let mut request = Request::builder().header(ACCEPT, "application/json");

    if let Some(auth) = auth
        && !auth.identitytoken.is_empty()
    {
        fields.extend([
            ("grant_type", "refresh_token"),
            ("refresh_token", &*auth.identitytoken),
            ("client_id", CLIENT),
        ]);
        return request
            .method(Method::POST)
            .uri(realm)
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(Full::new(form_encoded(&fields).into()));
    }

    if let Some(auth) = auth
        && !auth.username.is_empty()
    {
        fields.extend([("account", &*auth.username), ("client_id", CLIENT)]);
        request = request.header(AUTHORIZATION, basic(auth));
    }
    let separator = if realm.contains('?') { '&' } else { '?' };
    request
        .uri(format!("{realm}{separator}{}", form_encoded(&fields)))
        .body(Full::default())
}

fn form_encoded(fields: &[(&str, &str)]) -> String {
    let fields: Vec<String> = fields
        .iter()
        .map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)))
        .collect();
    fields.join("&")
}

/// Reads the token from a response and returns the authorization header for it.
pub(super) fn parse_token(bytes: &[u8]) -> Option<HeaderValue> {
    #[derive(Deserialize, Default)]
    #[serde(default)]
    struct Response {
        token: Option<String>,
        access_token: Option<String>,
    }

    let response: Response = serde_json::from_slice(bytes).ok()?;
    let token = response
        .token
        .filter(|token| !token.is_empty())
        .or(response.access_token)?;
    bearer(&Zeroizing::new(token))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn auth(change: impl FnOnce(&mut RegistryAuth)) -> RegistryAuth {
        let mut auth = RegistryAuth::default();
        change(&mut auth);
        auth
    }

    #[test]
    fn tokens_are_asked_for_as_docker_does() {
        let scope = "repository:a/b:pull";
        let anonymous = token_request("https://auth/token", Some("s r"), scope, None).unwrap();
        assert_eq!(
            *anonymous.uri(),
            "https://auth/token?scope=repository%3Aa%2Fb%3Apull&service=s%20r"
        );
        assert!(!anonymous.headers().contains_key(AUTHORIZATION));
        let user = auth(|auth| (auth.username, auth.password) = ("u".to_owned(), "p".to_owned()));
        let with_password =
            token_request("https://auth/token?x=y", None, "s", Some(&user)).unwrap();
        assert_eq!(
            *with_password.uri(),
            "https://auth/token?x=y&scope=s&account=u&client_id=shoal"
        );
        assert_eq!(with_password.headers()[AUTHORIZATION], "Basic dTpw");
        assert!(with_password.headers()[AUTHORIZATION].is_sensitive());
        let holder = auth(|auth| auth.identitytoken = "t&".to_owned());
        let refreshed = token_request("https://auth/token", None, "s", Some(&holder)).unwrap();
        assert_eq!(
            (refreshed.method(), refreshed.uri().query()),
            (&Method::POST, None)
        );
        assert!(token_request("not a place", None, "s", None).is_err());
    }

    #[test]
    fn tokens_are_read() {
        for (response, want) in [
            (r#"{"token":"a"}"#, Some("Bearer a")),
            (r#"{"access_token":"b","expires_in":60}"#, Some("Bearer b")),
            (r#"{"token":"","access_token":"b"}"#, Some("Bearer b")),
            (r#"{"token":"a\r\nx-evil: 1"}"#, None),
            (r#"{"token":1}"#, None),
            ("{}", None),
            ("", None),
        ] {
            let got = parse_token(response.as_bytes());
            assert_eq!(
                got.as_ref().and_then(|value| value.to_str().ok()),
                want,
                "{response}"
            );
        }
    }
}
