//! Removes hop-by-hop headers (RFC 9110, 7.6.1), and recomputes the framing of each message.

use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, HeaderName, HeaderValue,
    MAX_FORWARDS, TE, TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::{request, response};
use hyper::{HeaderMap, Method, StatusCode, Version};

use crate::error::Error;

/// Prepares the headers of a request whose body has `length` bytes, if that is known. Returns whether the request
/// still asks for an upgrade.
pub(crate) fn prepare_request(
    head: &mut request::Parts,
    length: Option<u64>,
) -> Result<bool, Error> {
    let headers = &mut head.headers;
    let mut upgrade = None;
    if headers.keys().any(is_hop_by_hop) {
        if !is_at_most_chunked(headers) {
            return Err(Error::BadRequest(
                "the only supported transfer coding is chunked",
            ));
        }

        // Of the hop-by-hop headers, only an upgrade and `TE: trailers` are forwarded.
        upgrade = allowed_upgrade(headers, head.version);
        let accepts_trailers = has_token(headers, &TE, "trailers");
        remove_hop_by_hop(headers);
        if accepts_trailers {
            headers.insert(TE, HeaderValue::from_static("trailers"));
        }
    }

    // `expect_continue` sets it again if the backend's interim response can be forwarded.
    headers.remove(EXPECT);
    set_framing(headers, &head.method, length);
    if head.version == Version::HTTP_2 {
        join_cookies(headers);
    }

    let is_upgrade = upgrade.is_some();
    set_upgrade(headers, upgrade);
    Ok(is_upgrade)
}

/// Returns true if a client waits for `100 Continue`, and hyper can send that.
pub(crate) fn expects_continue(head: &request::Parts) -> bool {
    head.version == Version::HTTP_11 && has_token(&head.headers, &EXPECT, "100-continue")
}

/// Counts this hop in `Max-Forwards` (RFC 9110, 7.6.2). Returns false if the request must not be forwarded.
pub(crate) fn count_hop(head: &mut request::Parts) -> bool {
    if !matches!(head.method, Method::OPTIONS | Method::TRACE) {
        return true;
    }
    let Some(value) = head.headers.get_mut(MAX_FORWARDS) else {
        return true;
    };

    match value.to_str().unwrap_or_default().parse::<u64>() {
        Ok(0) => return false,
        Ok(left) => *value = (left - 1).into(),
        Err(_) => {}
    }
    true
}

/// Prepares the head of a backend's response for the client.
pub(crate) fn prepare_response(head: &mut response::Parts) -> Result<(), Error> {
    let headers = &mut head.headers;
    if headers.contains_key(TRANSFER_ENCODING) {
        if !is_at_most_chunked(headers) {
            return Err(Error::InvalidResponse);
        }
        // The transfer coding overrides the length, which therefore need not match the body.
        headers.remove(CONTENT_LENGTH);
    }

    let upgrade = if head.status == StatusCode::SWITCHING_PROTOCOLS {
        headers.remove(UPGRADE)
    } else {
        None
    };
    remove_hop_by_hop(headers);
    set_upgrade(headers, upgrade);

    // hyper lowers the version for a client that speaks HTTP/1.0.
    head.version = Version::HTTP_11;
    Ok(())
}

/// Returns the elements of a comma-separated header, over all its lines.
pub(crate) fn elements<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl DoubleEndedIterator<Item = &'a [u8]> + use<'a> {
    let lines = headers.get_all(name).into_iter();
    lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
}

/// Removes the headers whose names match.
pub(crate) fn remove_matching(headers: &mut HeaderMap, matches: impl Fn(&HeaderName) -> bool) {
    let names: Vec<HeaderName> = headers
        .keys()
        .filter(|name| matches(name))
        .cloned()
        .collect();
    for name in names {
        headers.remove(name);
    }
}

/// Returns whether a response is an open-ended stream of server-sent events.
pub(crate) fn is_event_stream(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    content_type.is_some_and(|value| value.starts_with(b"text/event-stream"))
        && !headers.contains_key(CONTENT_LENGTH)
}

/// Returns the protocol to which a request asks to upgrade, if the proxy allows that.
fn allowed_upgrade(headers: &HeaderMap, version: Version) -> Option<HeaderValue> {
    if version != Version::HTTP_11 || !has_token(headers, &CONNECTION, "upgrade") {
        return None;
    }
    headers
        .get(UPGRADE)
        .filter(|protocol| is_opaque(protocol))
        .cloned()
}

/// Derives the framing from the body as it was parsed, so that the backend agrees on where the request ends.
fn set_framing(headers: &mut HeaderMap, method: &Method, length: Option<u64>) {
    let had_length = headers.remove(CONTENT_LENGTH).is_some();
    let Some(length) = length else {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        return;
    };

    // A length of zero is added only where the method expects a body (RFC 9110, 8.6).
    let expects_body = matches!(*method, Method::POST | Method::PUT | Method::PATCH);
    if length > 0 || had_length || expects_body {
        headers.insert(CONTENT_LENGTH, length.into());
    }
}

/// Removes the standard hop-by-hop headers, and any others that `Connection` names as such.
fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named: Vec<HeaderName> = elements(headers, &CONNECTION)
        .filter(|option| !option.eq_ignore_ascii_case(b"keep-alive"))
        .filter_map(|option| HeaderName::from_bytes(option).ok())
        .collect();
    for name in named {
        headers.remove(name);
    }

    headers.remove(CONNECTION);
    remove_matching(headers, is_hop_by_hop);
}

fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "http2-settings"
            | "keep-alive"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "proxy-connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
    )
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    elements(headers, name).any(|element| element.eq_ignore_ascii_case(token.as_bytes()))
}

/// Returns true if there is no transfer coding, or only `chunked`. hyper decodes no other, so the body would be
/// forwarded still encoded, but without the header that says so.
fn is_at_most_chunked(headers: &HeaderMap) -> bool {
    let mut codings = elements(headers, &TRANSFER_ENCODING);
    codings
        .next()
        .is_none_or(|coding| coding.eq_ignore_ascii_case(b"chunked"))
        && codings.next().is_none()
}

/// Returns whether an upgrade names a single protocol that does not carry HTTP. After an upgrade to `h2c`, a client
/// could send the backend requests with any path and any forwarded headers.
fn is_opaque(protocol: &HeaderValue) -> bool {
    let protocol = protocol.as_bytes().to_ascii_lowercase();
    let is_single = protocol
        .iter()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-./_".contains(byte));
    let carries_http = ["h2", "http", "tls"]
        .iter()
        .any(|prefix| protocol.starts_with(prefix.as_bytes()));
    is_single && !carries_http
}

fn set_upgrade(headers: &mut HeaderMap, protocol: Option<HeaderValue>) {
    if let Some(protocol) = protocol {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, protocol);
    }
}

/// Joins the cookies that HTTP/2 sends as separate fields (RFC 9113, 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<&[u8]> = headers
        .get_all(COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::try_from(cookies.join(b"; ".as_slice()))
    {
        headers.insert(COOKIE, joined);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::Request;
    use proptest::prelude::*;

    const NAME: &str =
        "connection|upgrade|te|keep-alive|transfer-encoding|content-length|x-private";
    const VALUE: &str =
        "((Upgrade|h2c|websocket|chunked|trailers|content-length|X-Private|7|é)(, ?)?){1,2}";

    proptest! {
        #[test]
        fn a_request_leaves_with_one_framing_and_no_header_of_the_last_hop(
            lines in prop::collection::vec((NAME, VALUE), 0..8),
            length in prop::option::of(0..9u64),
        ) {
            let request = lines.iter().fold(Request::post("/"), |all, (name, value)| all.header(name, value.as_bytes()));
            let mut head = request.body(()).unwrap().into_parts().0;
            let is_private = has_token(&head.headers, &CONNECTION, "x-private");
            let Ok(is_upgrade) = prepare_request(&mut head, length) else {
                prop_assert!(head.headers.contains_key(TRANSFER_ENCODING));
                return Ok(());
            };
            let values = |name| head.headers.get_all(name).iter().cloned().collect::<Vec<_>>();
            prop_assert_eq!(values("content-length"), Vec::from_iter(length.map(HeaderValue::from)));
            prop_assert_eq!(values("transfer-encoding"), Vec::from_iter(length.is_none().then_some("chunked")));
            prop_assert_eq!(values("connection"), Vec::from_iter(is_upgrade.then_some("Upgrade")));
            prop_assert!(values("keep-alive").is_empty() && !has_token(&head.headers, &UPGRADE, "h2c"));
            prop_assert!(!is_private || values("x-private").is_empty());
        }
    }
}
