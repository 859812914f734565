//! Determines who sent a request, and tells the backend in headers that a client cannot forge.

use std::net::{IpAddr, SocketAddr};

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use ipnet::IpNet;

use crate::headers::{elements, remove_matching};
use crate::table::Scheme;

static X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Maximum number of addresses that are read from `X-Forwarded-For`. Earlier ones are dropped.
const HOPS_MAX: usize = 16;

/// A set of addresses, such as those of the proxies in front of this one.
#[derive(Default)]
pub(crate) struct Networks(pub(crate) Vec<IpNet>);

impl Networks {
    pub(crate) fn new(ranges: &[(IpAddr, u8)]) -> Self {
        Self(
            ranges
                .iter()
                .flat_map(|(address, prefix)| IpNet::new(*address, *prefix))
                .collect(),
        )
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address))
    }
}

/// The sender of a request.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) address: IpAddr,
    pub(crate) scheme: Scheme,
    /// `address` as text.
    real_ip: HeaderValue,
    /// The addresses from the client to the peer of the connection, if that is a trusted proxy.
    chain: Option<HeaderValue>,
}

impl Client {
    /// Returns the peer of a connection.
    pub(crate) fn new(address: IpAddr, scheme: Scheme) -> Self {
        Self {
            address,
            scheme,
            real_ip: join([address]),
            chain: None,
        }
    }

    /// Returns the sender of a request that came from this peer.
    ///
    /// Each proxy appends its own peer to `X-Forwarded-For`, so the list is reliable from its end back to the first
    /// untrusted address. That address is the client, which may have forged all entries before it.
    pub(crate) fn resolve(&self, headers: &HeaderMap, trusted: &Networks) -> Self {
        if !trusted.contains(self.address) {
            return self.clone();
        }

        let mut hops = vec![self.address];
        let nearest_first = elements(headers, &X_FORWARDED_FOR).rev().take(HOPS_MAX);
        // An entry that is not an address cannot be a trusted proxy, so nothing before it is reliable either.
        for hop in nearest_first.map_while(parse_address) {
            hops.insert(0, hop);
            if !trusted.contains(hop) {
                break;
            }
        }

        let scheme = forwarded_scheme(headers).unwrap_or(self.scheme);
        let client = Self::new(hops[0], scheme);
        Self {
            chain: Some(join(hops)),
            ..client
        }
    }

    /// Replaces the forwarded headers of a request for `authority`.
    pub(crate) fn set_headers(self, headers: &mut HeaderMap, authority: &HeaderValue) {
        remove_forged(headers, self.chain.is_some());

        headers.insert(
            &X_FORWARDED_FOR,
            self.chain.unwrap_or_else(|| self.real_ip.clone()),
        );
        headers.insert(
            &X_FORWARDED_PROTO,
            HeaderValue::from_static(self.scheme.as_str()),
        );
        // A value that is still here comes from a trusted proxy, which saw the host that the client asked for.
        headers
            .entry(&X_FORWARDED_HOST)
            .or_insert_with(|| authority.clone());
        headers.insert(&X_REAL_IP, self.real_ip);
    }
}

/// Removes the headers that a backend would trust as coming from a proxy. A trusted proxy keeps its `X-Forwarded-*`.
///
/// CGI and its successors treat other punctuation in a name as a hyphen, and `Proxy` as the variable `HTTP_PROXY`.
pub(crate) fn remove_forged(headers: &mut HeaderMap, is_trusted: bool) {
    remove_matching(headers, |name| is_forged(name.as_str(), is_trusted));
}

/// Removes the headers from which applications build their own URLs. Most load balancers pass them on unchecked.
pub(crate) fn remove_host(headers: &mut HeaderMap) {
    headers.remove(&X_FORWARDED_HOST);
    headers.remove("x-forwarded-prefix");
}

fn is_forged(name: &str, is_trusted: bool) -> bool {
    if !name.starts_with('x') {
        return matches!(name, "forwarded" | "proxy");
    }

    if words(name).take(2).eq(["x", "forwarded"]) {
        // A trusted proxy may have passed on a client's `X_Forwarded_For` without recognizing it.
        let is_plain = name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        return !is_trusted || !is_plain;
    }
    words(name).eq(["x", "real", "ip"])
}

fn words(name: &str) -> impl Iterator<Item = &str> {
    name.split(|c: char| !c.is_ascii_alphanumeric())
}

/// Returns the scheme by which the client reached the first proxy.
fn forwarded_scheme(headers: &HeaderMap) -> Option<Scheme> {
    let first = elements(headers, &X_FORWARDED_PROTO).next()?;
    match first.to_ascii_lowercase().as_slice() {
        b"https" | b"wss" => Some(Scheme::Https),
        b"http" | b"ws" => Some(Scheme::Http),
        _ => None,
    }
}

/// Parses an address. Some load balancers append the port.
fn parse_address(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?;
    let address = text
        .parse()
        .or_else(|_| text.parse().map(|address: SocketAddr| address.ip()));
    Some(address.ok()?.to_canonical())
}

fn join(addresses: impl IntoIterator<Item = IpAddr>) -> HeaderValue {
    let texts: Vec<String> = addresses
        .into_iter()
        .map(|address| address.to_string())
        .collect();
    texts
        .join(", ")
        .try_into()
        .expect("addresses are printed in ASCII")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn forward(peer: &str, lines: &[(String, String)]) -> HeaderMap {
        let line = |(name, value): &(String, String)| {
            (name.parse().unwrap(), value.as_bytes().try_into().unwrap())
        };
        let mut headers = lines.iter().map(line).collect();
        let trusted = Networks(vec!["10.0.0.0/8".parse().unwrap()]);
        let client = Client::new(peer.parse().unwrap(), Scheme::Http).resolve(&headers, &trusted);
        client.set_headers(&mut headers, &HeaderValue::from_static("example.com"));
        headers
    }

    #[test]
    fn the_chain_begins_at_the_last_address_that_is_not_trusted() {
        for (sent, want) in [
            ("192.0.2.1:4711,10.0.0.2", "192.0.2.1, 10.0.0.2, 10.0.0.1"),
            (
                "[2001:db8::1]:80, ::ffff:10.0.0.2",
                "2001:db8::1, 10.0.0.2, 10.0.0.1",
            ),
            ("192.0.2.1, unknown", "10.0.0.1"),
            ("", "10.0.0.1"),
        ] {
            assert_eq!(
                forward("10.0.0.1", &[("x-forwarded-for".into(), sent.into())])[&X_FORWARDED_FOR],
                want
            );
        }
    }

    const NAME: &str =
        "x[-_.]forwarded[-_](for|proto|host|port|ssl)|x[-_]real[-_]ip|forwarded|proxy";
    const VALUE: &str = "https|(10\\.0\\.0\\.[0-9],? ?){1,20}|\\PC{0,20}";

    proptest! {
        #[test]
        fn nothing_that_a_stranger_claims_reaches_the_backend(lines in prop::collection::vec((NAME, VALUE), 0..8)) {
            prop_assert_eq!(forward("192.0.2.1", &lines), forward("192.0.2.1", &[]));
        }

        #[test]
        fn a_client_behind_a_trusted_proxy_cannot_choose_its_address(
            mut lines in prop::collection::vec((NAME, VALUE), 0..8),
            claimed in VALUE,
        ) {
            lines.push(("x-forwarded-for".into(), format!("{claimed}, 192.0.2.1")));
            let headers = forward("10.0.0.1", &lines);
            prop_assert_eq!(Vec::from_iter(headers.get_all(&X_FORWARDED_FOR)), ["192.0.2.1, 10.0.0.1"]);
            prop_assert_eq!(Vec::from_iter(headers.get_all(&X_REAL_IP)), ["192.0.2.1"]);
            prop_assert!(!headers.keys().any(|name| name.as_str().contains(['_', '.']) || name == "forwarded"));
        }
    }
}
