//! Rejects cross-origin and DNS rebinding requests on the plain TCP port, which any web page in a local browser can
//! reach.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::ApiError;

/// Forwards a request, unless a foreign web page may have sent it.
pub(super) async fn reject(request: Request, next: Next) -> Response {
    match check(request.headers()) {
        Ok(()) => next.run(request).await,
        Err(reason) => {
            tracing::debug!(%reason, "rejected a request that may come from a web page");
            ApiError::new(StatusCode::FORBIDDEN, reason).into_response()
        }
    }
}

/// Checks the `Host` and `Origin` headers. A foreign page can point its own name at this machine (DNS rebinding), which
/// shows in `Host`, or send cross-origin requests, which browsers mark with `Origin`. Docker's clients do neither.
fn check(headers: &HeaderMap) -> Result<(), &'static str> {
    let host = header_text(headers, header::HOST).unwrap_or("localhost");
    if !is_localhost_or_ip(host) {
        return Err("without TLS the API accepts only localhost or an IP address as the host name");
    }

    match header_text(headers, header::ORIGIN) {
        Some(origin) if origin.strip_prefix("http://") != Some(host) => {
            Err("without TLS the API accepts no requests from web pages")
        }
        _ => Ok(()),
    }
}

/// Returns the value of a header; empty if it is not visible ASCII.
fn header_text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    let value = headers.get(name)?;
    Some(value.to_str().unwrap_or_default())
}

/// Returns true if the name in a `Host` header is `localhost` or an IP address. An attacker can point any other name at
/// this machine.
fn is_localhost_or_ip(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    name.is_empty() || name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cross_origin_and_rebound_requests_are_rejected() {
        for (host, origin, want) in [
            (None, None, true),
            (Some("localhost:2375"), None, true),
            (Some("127.0.0.1:2375"), None, true),
            (Some("[::1]:2375"), None, true),
            (Some("127.0.0.1:2375"), Some("http://127.0.0.1:2375"), true),
            (Some("127.0.0.1:2375"), Some("http://127.0.0.1:80"), false),
            (Some("127.0.0.1:2375"), Some("https://evil.example"), false),
            (Some("127.0.0.1:2375"), Some("null"), false),
            (Some("evil.example:2375"), None, false),
            (Some("localhost.evil.example"), None, false),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in [(header::HOST, host), (header::ORIGIN, origin)] {
                value.map(|value| headers.insert(name, value.parse().unwrap()));
            }
            assert_eq!(check(&headers).is_ok(), want, "{host:?} {origin:?}");
        }
    }
}
