//! The address of a registry, whether its certificate is verified, and where it may redirect requests. Does no I/O.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use hyper::Uri;
use hyper::http::uri::InvalidUri;
use shoal_protocol::image::Reference;

const HTTPS_PORT: u16 = 443;
const HTTP_PORT: u16 = 80;

/// A registry whose identity is not verified, as `HOST` or `HOST:PORT`, spelled as in image references. Source: Docker,
/// `dockerd --insecure-registry`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InsecureRegistry(String);

/// The reason why a string is not a valid registry name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InsecureRegistryError {
    /// The text has a scheme, a path or a prefix length.
    #[error("'{0}' is not HOST[:PORT]: leave out the scheme; ranges are not supported")]
    UrlOrRange(String),
    /// The text cannot be the start of an image reference.
    #[error("'{0}' is not HOST[:PORT]")]
    Malformed(String),
}

impl FromStr for InsecureRegistry {
    type Err = InsecureRegistryError;

    fn from_str(text: &str) -> Result<Self, InsecureRegistryError> {
        if text.contains("://") || text.contains('/') {
            return Err(InsecureRegistryError::UrlOrRange(text.to_owned()));
        }

        let with_port = if text.contains(':') {
            text.to_owned()
        } else {
            format!("{text}:{HTTPS_PORT}")
        };
        if is_registry_host(&with_port) || is_registry_host(text) {
            Ok(Self(text.to_ascii_lowercase()))
        } else {
            Err(InsecureRegistryError::Malformed(text.to_owned()))
        }
    }
}

/// Returns true if `host` can precede the path in an image reference.
fn is_registry_host(host: &str) -> bool {
    Reference::parse(&format!("{host}/x")).is_some_and(|name| name.registry() == host)
}

/// A host that requests are sent to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Host name or IP address; an IPv6 address has no brackets.
    pub host: String,
    /// `None` means the default port of the scheme, which is not known before a connection succeeds.
    pub port: Option<u16>,
    /// True if the host may present any certificate, or not use TLS at all.
    pub is_insecure: bool,
}

/// The reason why a redirect is not followed. In the messages, "it" is the host that sent the redirect.
#[derive(Debug, thiserror::Error)]
pub enum RedirectError {
    /// The location is not a URI.
    #[error("it redirects to '{location}', which is not a valid address")]
    Malformed {
        /// The location as the host sent it.
        location: String,
        /// The parse error.
        source: InvalidUri,
    },
    /// The URI has no host.
    #[error("{0} names no host")]
    NoHost(Uri),
    /// The URI has user information before its host.
    #[error("it redirects to {0}, which contains a user name")]
    HasUser(Uri),
    /// A secure endpoint redirects to plain HTTP.
    #[error("it redirects to {0}, which is not encrypted")]
    NotEncrypted(Uri),
    /// The URI has another scheme, or none.
    #[error("it redirects to {0}, which is neither HTTPS nor HTTP")]
    UnknownScheme(Uri),
}

impl Endpoint {
    /// Returns the address of a registry.
    pub fn for_registry(registry: &str, insecure: &[InsecureRegistry]) -> Self {
        let (host, port) = split(registry);
        let is_listed = insecure
            .iter()
            .any(|InsecureRegistry(listed)| registry.eq_ignore_ascii_case(listed));
        let is_loopback =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        Self {
            host,
            port,
            is_insecure: is_listed || is_loopback,
        }
    }

    /// Returns the endpoint of a URI that this endpoint sent. A secure endpoint must not redirect to an insecure one.
    pub fn for_uri(&self, uri: &Uri) -> Result<Self, RedirectError> {
        let authority = uri
            .authority()
            .ok_or_else(|| RedirectError::NoHost(uri.clone()))?;
        if authority.as_str().contains('@') {
            return Err(RedirectError::HasUser(uri.clone()));
        }

        let (host, port) = split(authority.as_str());
        // The URI may spell out the default port, which this endpoint omits.
        let default_port = if uri.scheme_str() == Some("http") {
            HTTP_PORT
        } else {
            HTTPS_PORT
        };
        let is_self = host == self.host
            && self.port.is_none()
            && port.is_none_or(|port| port == default_port);

        match uri.scheme_str() {
            Some("https") if is_self => Ok(self.clone()),
            Some("http") if is_self && self.is_insecure => Ok(self.clone()),
            Some("https") if self.is_insecure && (&host, port) == (&self.host, self.port) => {
                Ok(self.clone())
            }
            Some("https") => Ok(Self {
                host,
                port,
                is_insecure: false,
            }),
            Some("http") if self.is_insecure => Ok(Self {
                host,
                port: port.or(Some(HTTP_PORT)),
                is_insecure: true,
            }),
            Some("http") => Err(RedirectError::NotEncrypted(uri.clone())),
            _ => Err(RedirectError::UnknownScheme(uri.clone())),
        }
    }

    /// Resolves a redirect from this host to an endpoint and a path.
    pub fn resolve(&self, location: &str) -> Result<(Self, String), RedirectError> {
        let uri: Uri = location
            .parse()
            .map_err(|source| RedirectError::Malformed {
                location: location.to_owned(),
                source,
            })?;
        let path = uri
            .path_and_query()
            .map_or("/", |path| path.as_str())
            .to_owned();

        if uri.scheme().is_none() && location.starts_with('/') && !location.starts_with("//") {
            return Ok((self.clone(), path));
        }
        Ok((self.for_uri(&uri)?, path))
    }

    /// Returns true if both have the same host, port and level of trust.
    pub fn is_same_origin(&self, other: &Self) -> bool {
        self.host.eq_ignore_ascii_case(&other.host)
            && self.port == other.port
            && self.is_insecure == other.is_insecure
    }

    /// Returns the value of the `Host` header for this host.
    pub fn authority(&self) -> String {
        self.to_string()
    }

    /// Returns the port. If none was given, it depends on whether TLS is used.
    pub fn port(&self, is_tls: bool) -> u16 {
        self.port
            .unwrap_or(if is_tls { HTTPS_PORT } else { HTTP_PORT })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = if self.host.contains(':') {
            format!("[{}]", self.host)
        } else {
            self.host.clone()
        };
        match self.port {
            Some(port) => write!(f, "{host}:{port}"),
            None => f.write_str(&host),
        }
    }
}

/// Splits `HOST[:PORT]`, where an IPv6 address is in brackets.
pub(crate) fn split(authority: &str) -> (String, Option<u16>) {
    if let Some((address, rest)) = authority
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']'))
    {
        let port = rest.strip_prefix(':').and_then(|port| port.parse().ok());
        return (address.to_owned(), port);
    }

    match authority.rsplit_once(':') {
        Some((host, port)) => (host.to_owned(), port.parse().ok()),
        None => (authority.to_owned(), None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guards against CVE-2026-92543: more registries than named need no certificate.
    #[test]
    fn only_listed_and_local_registries_are_insecure() {
        let listed: Vec<InsecureRegistry> = ["a.example", "b.example:5000"]
            .iter()
            .map(|text| text.parse().unwrap())
            .collect();
        for (registry, want) in [
            ("a.example", true),
            ("A.example", true),
            ("a.example:443", false),
            ("b.example:5000", true),
            ("b.example", false),
            ("localhost", true),
            ("localhost:5000", true),
            ("127.3.2.1:5000", true),
            ("[::1]:5000", true),
            ("10.0.0.1:5000", false),
            ("localhost.example", false),
            ("127.0.0.1.example", false),
        ] {
            assert_eq!(
                Endpoint::for_registry(registry, &listed).is_insecure,
                want,
                "{registry}"
            );
        }
        for text in ["http://a", "a/b", "10.0.0.0/8", "", "a:b", "a b"] {
            assert!(text.parse::<InsecureRegistry>().is_err(), "{text}");
        }
        assert!(
            "registry".parse::<InsecureRegistry>().is_ok()
                && "registry:5000".parse::<InsecureRegistry>().is_ok()
        );
    }

    #[test]
    fn a_secure_registry_redirects_only_to_secure_endpoints() {
        let secure = Endpoint::for_registry("a.example", &[]);
        let local = Endpoint::for_registry("127.0.0.1:5000", &[]);
        for (from, location, want) in [
            (
                &secure,
                "https://cdn.example/x?a=b",
                Some(("cdn.example", "/x?a=b", false)),
            ),
            (
                &secure,
                "https://a.example:443/x",
                Some(("a.example", "/x", false)),
            ),
            (&secure, "http://a.example/x", None),
            (
                &Endpoint::for_registry("localhost", &[]),
                "http://localhost/x",
                Some(("localhost", "/x", true)),
            ),
            (
                &secure,
                "/elsewhere",
                Some(("a.example", "/elsewhere", false)),
            ),
            (&secure, "http://cdn.example/x", None),
            (&secure, "//cdn.example/x", None),
            (&secure, "https://user:password@cdn.example/x", None),
            (&secure, "ftp://cdn.example/x", None),
            (&secure, "", None),
            (&secure, "x", None),
            (
                &local,
                "http://127.0.0.1:5000/x",
                Some(("127.0.0.1:5000", "/x", true)),
            ),
            (
                &local,
                "http://other.example/x",
                Some(("other.example:80", "/x", true)),
            ),
            (
                &local,
                "https://other.example/x",
                Some(("other.example", "/x", false)),
            ),
        ] {
            let got = from
                .resolve(location)
                .ok()
                .map(|(endpoint, path)| (endpoint.to_string(), path, endpoint.is_insecure));
            let want = want
                .map(|(endpoint, path, insecure)| (endpoint.to_owned(), path.to_owned(), insecure));
            assert_eq!(got, want, "{location}");
        }
    }
}
