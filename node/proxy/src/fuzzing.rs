//! The entry point of `tests/fuzz` into this package.

use crate::proxy_protocol::{Parsed, parse};

/// Parses the first bytes of a connection. A header must not depend on what follows it, or be accepted before its end.
pub fn parse_proxy_header(bytes: &[u8]) {
    let parsed = parse(bytes);
    if let Parsed::Header { length, .. } = parsed {
        assert_eq!(parse(&bytes[..length]), parsed);
        assert_eq!(parse(&bytes[..length - 1]), Parsed::Incomplete);
    }
}
