//! The target of a request: reads its host and path from a client, and writes them for a backend.

use std::borrow::Cow;
use std::net::Ipv6Addr;

use hyper::header::{CONNECTION, HOST, HeaderValue, TE};
use hyper::http::request::Parts;
use hyper::{Method, Request, Uri, Version};

use crate::error::Error;
use crate::table::Protocol;

/// Longest name in DNS, in characters.
const NAME_LENGTH_MAX: usize = 253;

/// Longest token of a challenge that is answered. Let's Encrypt's have 43 characters.
const TOKEN_LENGTH_MAX: usize = 256;

const BAD_HOST: Error = Error::BadRequest("the request must name exactly one valid host");

/// Returns the host and port as the client wrote them. A request that names two is refused, since the proxy and the
/// backend might each believe another.
pub(crate) fn authority(head: &Parts) -> Result<HeaderValue, Error> {
    if head.method == Method::CONNECT || !head.uri.path().starts_with('/') {
        return Err(Error::BadRequest(
            "the target of the request must be a path",
        ));
    }
    let mut hosts = head.headers.get_all(HOST).iter();
    match (
        head.uri.authority().map(|authority| authority.as_str()),
        hosts.next(),
        hosts.next(),
    ) {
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

/// Returns the host of an authority in lower case, without the port and a final dot.
pub(crate) fn host(authority: &HeaderValue) -> Result<Cow<'_, str>, Error> {
    let authority = authority.to_str().map_err(|_| BAD_HOST)?;
    let host = authority
        .trim_end_matches(|c: char| c.is_ascii_digit())
        .strip_suffix(':')
        .unwrap_or(authority);
    if let Some(address) = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        return address
            .parse::<Ipv6Addr>()
            .map(|address| format!("[{address}]").into())
            .map_err(|_| BAD_HOST);
    }
    let name = host.strip_suffix('.').unwrap_or(host);
    if name.len() > NAME_LENGTH_MAX || !name.as_bytes().split(|byte| *byte == b'.').all(is_word) {
        return Err(BAD_HOST);
    }
    Ok(if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        name.to_ascii_lowercase().into()
    } else {
        name.into()
    })
}

/// Returns the token if `path` is that of an HTTP-01 challenge (RFC 8555, 8.3). The response repeats the token, so
/// only base64url is accepted.
pub(crate) fn challenge_token(path: &str) -> Option<&str> {
    let token = path.strip_prefix("/.well-known/acme-challenge/")?;
    (token.len() <= TOKEN_LENGTH_MAX && is_word(token.as_bytes())).then_some(token)
}

/// Returns whether a backend might find a `..` segment in `path`, and so leave the prefix of its route. Some decode
/// the path first, take a backslash for a slash, or drop parameters after a semicolon.
pub(crate) fn has_parent_segment(path: &str) -> bool {
    let check = |path: &str| {
        path.split(['/', '\\'])
            .any(|segment| segment.split(';').next() == Some(".."))
    };
    if !path.contains('%') {
        return check(path);
    }
    check(
        &path
            .to_ascii_lowercase()
            .replace("%2e", ".")
            .replace("%2f", "/")
            .replace("%5c", "/")
            .replace("%3b", ";"),
    )
}

/// Removes the prefix of a route from the path, and names it in `X-Forwarded-Prefix`.
pub(crate) fn strip_prefix(head: &mut Parts, prefix: &str) -> Result<(), Error> {
    const MALFORMED: Error = Error::BadRequest("the path is malformed");
    let target = head.uri.path_and_query().ok_or(MALFORMED)?.as_str();
    let rest = target.strip_prefix(prefix).ok_or(MALFORMED)?;
    let slash = if rest.starts_with('/') { "" } else { "/" };

    head.uri = format!("{slash}{rest}").try_into().map_err(|_| MALFORMED)?;
    head.headers.insert(
        "x-forwarded-prefix",
        prefix.try_into().map_err(|_| MALFORMED)?,
    );
    Ok(())
}

/// Puts the authority where `protocol` has it: in `Host` or in the URI. A retried request may be in either form.
pub(crate) fn set_form<B>(request: &mut Request<B>, protocol: Protocol) -> Result<(), Error> {
    let path = |uri: &Uri| uri.path_and_query().cloned().ok_or(BAD_HOST);
    match protocol {
        Protocol::Http1 | Protocol::Https => {
            *request.version_mut() = Version::HTTP_11;
            // RFC 9110, 10.1.4. The option of an upgrade stays alone, as some servers compare the whole field.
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
                *request.uri_mut() = path(request.uri())?.into();
            }
        }
        Protocol::H2c => {
            *request.version_mut() = Version::HTTP_2;
            if let Some(host) = request.headers_mut().remove(HOST) {
                let uri = Uri::builder()
                    .scheme("http")
                    .authority(host.as_bytes())
                    .path_and_query(path(request.uri())?);
                *request.uri_mut() = uri.build().map_err(|_| BAD_HOST)?;
            }
        }
    }
    Ok(())
}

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
