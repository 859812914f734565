//! The target of a request: reads its host and path from a client, and writes them for a backend.

use std::borrow::Cow;
use std::net::Ipv6Addr;

use hyper::header::{CONNECTION, HOST, HeaderValue, TE};
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Request, Uri, Version};
use percent_encoding::percent_decode_str;

use crate::error::Error;
use crate::table::Protocol;

/// Maximum length of a DNS name, in characters.
const NAME_LENGTH_MAX: usize = 253;

/// Maximum length of an ACME challenge token. Let's Encrypt's tokens have 43 characters.
const TOKEN_LENGTH_MAX: usize = 256;

const BAD_HOST: Error = Error::BadRequest("the request must name exactly one valid host");

/// Returns the host and port as the client wrote them. A request that names two hosts is rejected, since the proxy and
/// the backend might each use a different one.
pub(crate) fn authority(head: &Parts) -> Result<HeaderValue, Error> {
    if head.method == Method::CONNECT || !head.uri.path().starts_with('/') {
        return Err(Error::BadRequest(
            "the target of the request must be a path",
        ));
    }

    let in_uri = head.uri.authority().map(|authority| authority.as_str());
    let mut hosts = head.headers.get_all(HOST).iter();
    match (in_uri, hosts.next(), hosts.next()) {
        (None, Some(host), None) => Ok(host.clone()),
        (Some(authority), None, None) => HeaderValue::from_str(authority).map_err(|_| BAD_HOST),
        (Some(authority), Some(host), None)
            if host.as_bytes().eq_ignore_ascii_case(authority.as_bytes()) =>
        {
            Ok(host.clone())
        }
        _ => Err(BAD_HOST),
    }
}

/// Returns the host of an authority in lowercase, without the port or a trailing dot.
pub(crate) fn host(authority: &HeaderValue) -> Result<Cow<'_, str>, Error> {
    let authority = authority.to_str().map_err(|_| BAD_HOST)?;
    // Trailing digits are a port only if a colon precedes them. An IPv6 address is protected by its brackets.
    let host = authority
        .trim_end_matches(|c: char| c.is_ascii_digit())
        .strip_suffix(':')
        .unwrap_or(authority);

    if let Some(address) = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        let address: Ipv6Addr = address.parse().map_err(|_| BAD_HOST)?;
        return Ok(format!("[{address}]").into());
    }

    let name = host.trim_suffix('.');
    if name.len() > NAME_LENGTH_MAX || !name.as_bytes().split(|byte| *byte == b'.').all(is_word) {
        return Err(BAD_HOST);
    }

    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Ok(name.to_ascii_lowercase().into())
    } else {
        Ok(name.into())
    }
}

/// Returns the token if `path` is that of an HTTP-01 challenge (RFC 8555, 8.3). The response echoes the token, so
/// only base64url is accepted.
pub(crate) fn challenge_token(path: &str) -> Option<&str> {
    let token = path.strip_prefix("/.well-known/acme-challenge/")?;
    (token.len() <= TOKEN_LENGTH_MAX && is_word(token.as_bytes())).then_some(token)
}

/// Returns whether a backend might find a `..` segment in `path`, and so escape the prefix of its route. Some backends
/// decode the path first, treat a backslash as a slash, or drop parameters after a semicolon.
pub(crate) fn has_parent_segment(path: &str) -> bool {
    if !path.contains('%') {
        return has_literal_parent_segment(path);
    }

    let decoded = path
        .to_ascii_lowercase()
        .replace("%2e", ".")
        .replace("%2f", "/")
        .replace("%5c", "/")
        .replace("%3b", ";");
    has_literal_parent_segment(&decoded)
}

fn has_literal_parent_segment(path: &str) -> bool {
    path.split(['/', '\\'])
        .any(|segment| segment.split(';').next() == Some(".."))
}

/// Returns a path as the most lenient application would read it: decoded, in lower case, and without empty segments,
/// dot segments and parameters.
pub(crate) fn leniently(path: &str) -> String {
    let decoded = percent_decode_str(path)
        .decode_utf8_lossy()
        .to_ascii_lowercase();
    let mut segments = Vec::new();
    for segment in decoded.split(['/', '\\']) {
        match segment.split(';').next().unwrap_or_default() {
            "" | "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    format!("/{}", segments.join("/"))
}

/// Removes the prefix of a route from the path, and names it in `X-Forwarded-Prefix`.
pub(crate) fn strip_prefix(head: &mut Parts, prefix: &str) -> Result<(), Error> {
    const MALFORMED: Error = Error::BadRequest("the path is malformed");
    let target = head.uri.path_and_query().ok_or(MALFORMED)?.as_str();
    let rest = target.strip_prefix(prefix).ok_or(MALFORMED)?;
    // If the path is just the prefix, the rest is empty or only a query.
    let slash = if rest.starts_with('/') { "" } else { "/" };

    head.uri = format!("{slash}{rest}").try_into().map_err(|_| MALFORMED)?;
    head.headers.insert(
        "x-forwarded-prefix",
        prefix.try_into().map_err(|_| MALFORMED)?,
    );
    Ok(())
}

/// Puts the authority where `protocol` expects it: in `Host` or in the URI. A retried request may be in either form.
pub(crate) fn set_form<B>(request: &mut Request<B>, protocol: Protocol) -> Result<(), Error> {
    match protocol {
        Protocol::Http1 | Protocol::Https => set_http1_form(request),
        Protocol::H2c => set_http2_form(request),
    }
}

fn set_http1_form<B>(request: &mut Request<B>) -> Result<(), Error> {
    *request.version_mut() = Version::HTTP_11;

    // `Connection` must list `TE` (RFC 9110, 10.1.4). An upgrade is left as the only option, as some servers compare
    // the whole field.
    if request.headers().contains_key(TE) {
        request
            .headers_mut()
            .entry(CONNECTION)
            .or_insert(HeaderValue::from_static("TE"));
    }

    if let Some(authority) = request.uri().authority() {
        if !request.headers().contains_key(HOST) {
            let host = HeaderValue::from_str(authority.as_str()).map_err(|_| BAD_HOST)?;
            request.headers_mut().insert(HOST, host);
        }
        *request.uri_mut() = path_and_query(request.uri())?.into();
    }
    Ok(())
}

fn set_http2_form<B>(request: &mut Request<B>) -> Result<(), Error> {
    *request.version_mut() = Version::HTTP_2;

    if let Some(host) = request.headers_mut().remove(HOST) {
        let uri = Uri::builder()
            .scheme("http")
            .authority(host.as_bytes())
            .path_and_query(path_and_query(request.uri())?);
        *request.uri_mut() = uri.build().map_err(|_| BAD_HOST)?;
    }
    Ok(())
}

fn path_and_query(uri: &Uri) -> Result<PathAndQuery, Error> {
    uri.path_and_query().cloned().ok_or(BAD_HOST)
}

/// Returns true for non-empty text in the base64url alphabet, which also covers the labels of a host name.
fn is_word(text: &[u8]) -> bool {
    !text.is_empty()
        && text
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn host_of(authority: &str) -> Option<String> {
        host(&HeaderValue::from_bytes(authority.as_bytes()).ok()?)
            .ok()
            .map(Cow::into_owned)
    }

    #[test]
    fn hosts_are_normalized_or_refused() {
        for (text, want) in [
            ("Example.COM.:8443", "example.com"),
            ("192.0.2.1", "192.0.2.1"),
            ("[::1]:80", "[::1]"),
        ] {
            assert_eq!(host_of(text).as_deref(), Some(want));
        }
        for text in [
            "",
            ".a.com",
            "*.a.com",
            "a..com",
            "a.com:80@b.com",
            "a.com:x",
            "a.com/b",
            "a.com, b.com",
            "[a]",
        ] {
            assert_eq!(host_of(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_url_parser_finds_the_same_host(text in "[aB1.]{0,5}[-:@/\\\\\\[\\]#?% é]{0,2}[aB1.]{0,3}|\\PC{0,20}") {
            if let Some(host) = host_of(&text).filter(|host| !host.starts_with('[')) {
                let uri: Uri = format!("https://{text}/").parse().unwrap();
                prop_assert_eq!(uri.host().unwrap().trim_end_matches('.').to_lowercase(), host);
            }
        }

        #[test]
        fn parent_segments_are_found_in_any_spelling(path in "/a(/|%2[fF]|\\\\|%5C)(\\.|%2[eE]){2}(;x)?(/\\PC{0,5})?") {
            prop_assert!(has_parent_segment(&path));
        }

        #[test]
        fn other_dots_are_no_parent_segments(path in "(/(\\.{0,3}[aé]\\.{0,3}|\\.|\\.\\.\\.|%20)){1,5}") {
            prop_assert!(!has_parent_segment(&path));
        }

        #[test]
        fn only_base64url_is_a_token(token in "[-_a-zA-Z0-9]{1,64}", other in "[^-_a-zA-Z0-9]") {
            let path = format!("/.well-known/acme-challenge/{token}");
            prop_assert_eq!(challenge_token(&path), Some(&*token));
            prop_assert!(challenge_token(&(path + &other)).is_none());
        }

        #[test]
        fn changing_the_form_keeps_host_and_path(path in "(/[a.%2F;]{0,4}){1,4}(\\?[a=&/?]{0,6})?") {
            let mut request = Request::get(&path).header(HOST, "Example.com:8443").body(()).unwrap();
            set_form(&mut request, Protocol::H2c).unwrap();
            prop_assert_eq!(request.uri().to_string(), format!("http://Example.com:8443{path}"));
            set_form(&mut request, Protocol::Http1).unwrap();
            prop_assert_eq!(request.uri().to_string(), path);
            prop_assert_eq!(&request.headers()[HOST], "Example.com:8443");
        }
    }
}
