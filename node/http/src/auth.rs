//! Builds headers that carry credentials. Does no I/O.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;
use zeroize::Zeroizing;

/// Returns the authorization header for `USER:PASSWORD`.
pub fn basic_header(credentials: &[u8]) -> HeaderValue {
    let text = Zeroizing::new(format!("Basic {}", STANDARD.encode(credentials)));
    sensitive_header(&text).unwrap_or_else(|| HeaderValue::from_static("Basic Og=="))
}

/// Returns a header value that is hidden from debug output; `None` if the text is malformed.
pub fn sensitive_header(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}
