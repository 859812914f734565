//! Chooses the proxy for a registry by `HTTPS_PROXY` and `NO_PROXY`. Source: Go, `golang.org/x/net/http/httpproxy`,
//! whose rules Docker Engine follows.

use std::fmt;
use std::io;
use std::net::IpAddr;

use hyper::Uri;
use hyper::header::HeaderValue;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;

use crate::auth::basic_header;
use crate::endpoint::{Endpoint, split};

/// Default port of a proxy.
const PORT: u16 = 80;

/// The proxy for registries with TLS, and the hosts that are reached without it.
#[derive(Debug, Default)]
pub struct Proxies {
    proxy: Option<Result<Proxy, ParseError>>,
    /// Hosts, domains and networks, separated by commas.
    no_proxy: String,
}

/// A proxy that opens connections to other hosts.
#[derive(Clone, PartialEq, Eq)]
pub struct Proxy {
    pub host: String,
    pub port: u16,
    /// Value of the `Proxy-Authorization` header.
    pub authorization: Option<HeaderValue>,
}

/// The reason why `HTTPS_PROXY` is unusable. The messages omit its value, which may contain a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum ParseError {
    #[error("HTTPS_PROXY is not a valid address")]
    Malformed,
    #[error("HTTPS_PROXY has an unsupported scheme; use a proxy with http://")]
    UnsupportedScheme,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl Proxies {
    /// Reads the variables `HTTPS_PROXY` and `NO_PROXY`, or their lowercase forms.
    pub fn from_environment() -> Self {
        Self::read(|name| std::env::var(name).ok())
    }

    pub fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        Self {
            proxy: lookup(&variable, "HTTPS_PROXY").map(|text| parse(text.trim())),
            no_proxy: lookup(&variable, "NO_PROXY").unwrap_or_default(),
        }
    }

    /// Returns the proxy for a host; `None` if the host is reached directly.
    pub fn get(&self, endpoint: &Endpoint) -> io::Result<Option<&Proxy>> {
        let Some(proxy) = &self.proxy else {
            return Ok(None);
        };
        if self.bypasses(&endpoint.host, endpoint.port(true)) {
            return Ok(None);
        }

        match proxy {
            Ok(proxy) => Ok(Some(proxy)),
            Err(error) => Err(io::Error::new(io::ErrorKind::InvalidData, *error)),
        }
    }

    fn bypasses(&self, host: &str, port: u16) -> bool {
        let ip = host.parse::<IpAddr>().ok();
        if host.eq_ignore_ascii_case("localhost") || ip.is_some_and(|ip| ip.is_loopback()) {
            return true;
        }

        let host = host.to_ascii_lowercase();
        self.no_proxy
            .split(',')
            .map(|entry| entry.trim().to_ascii_lowercase())
            .any(|entry| entry_matches(&entry, &host, ip, port))
    }
}

/// Returns the value of the variable `name`, or else of its lowercase form. A blank value counts as unset.
fn lookup(variable: impl Fn(&str) -> Option<String>, name: &str) -> Option<String> {
    [name, &name.to_ascii_lowercase()]
        .into_iter()
        .filter_map(variable)
        .find(|value| !value.trim().is_empty())
}

/// Returns true if an entry of `NO_PROXY` matches a host. Both are in lowercase. `ip` is set if the host is an address.
fn entry_matches(entry: &str, host: &str, ip: Option<IpAddr>, port: u16) -> bool {
    if let (Some(ip), Ok(network)) = (ip, entry.parse::<IpNet>()) {
        return network.contains(&ip);
    }

    let (name, only_port) = if entry.parse::<IpAddr>().is_ok() {
        (entry.to_owned(), None)
    } else {
        split(entry)
    };

    let domain = name.trim_start_matches('*');
    let is_match = if domain.starts_with('.') {
        host.ends_with(domain)
    } else if domain.is_empty() {
        name == "*"
    } else {
        host == domain || ip.is_none() && host.ends_with(&format!(".{domain}"))
    };
    is_match && only_port.is_none_or(|only| only == port)
}

/// Parses the address of a proxy.
fn parse(text: &str) -> Result<Proxy, ParseError> {
    let with_scheme = if text.contains("://") {
        text.to_owned()
    } else {
        format!("http://{text}")
    };
    let uri = with_scheme
        .parse::<Uri>()
        .map_err(|_| ParseError::Malformed)?;
    if uri.scheme_str() != Some("http") {
        return Err(ParseError::UnsupportedScheme);
    }

    let authority = uri.authority().map_or("", |authority| authority.as_str());
    let (authorization, address) = split_login(authority);
    let (host, port) = split(address);
    Ok(Proxy {
        host,
        port: port.unwrap_or(PORT),
        authorization,
    })
}

/// Splits `[USER[:PASSWORD]@]ADDRESS` into the header for basic authentication and the address.
pub(crate) fn split_login(authority: &str) -> (Option<HeaderValue>, &str) {
    let Some((login, address)) = authority.rsplit_once('@') else {
        return (None, authority);
    };

    let login = if login.contains(':') {
        login.to_owned()
    } else {
        format!("{login}:")
    };
    let credentials: Vec<u8> = percent_decode_str(&login).collect();
    (Some(basic_header(&credentials)), address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxies(https: &str, no_proxy: &str) -> Proxies {
        Proxies::read(|name| match name {
            "https_proxy" => Some(https.to_owned()),
            "NO_PROXY" => Some(no_proxy.to_owned()),
            _ => None,
        })
    }

    #[test]
    fn no_proxy_matches_hosts_as_docker_does() {
        for (no_proxy, registry, want) in [
            ("", "a.example", false),
            ("", "localhost:5000", true),
            ("", "127.0.0.2", true),
            ("", "[::1]:5000", true),
            ("*", "a.example", true),
            ("other.example, A.example", "a.example", true),
            ("example", "a.example", true),
            ("ample", "a.example", false),
            (".example", "a.example", true),
            (".a.example", "a.example", false),
            ("*.example", "a.example", true),
            ("a.example:5000", "a.example:5000", true),
            ("a.example:5000", "a.example", false),
            ("a.example:443", "a.example", true),
            ("10.0.0.0/8", "10.1.2.3:5000", true),
            ("10.0.0.0/8", "11.1.2.3", false),
            ("10.1.2.3", "10.1.2.3:5000", true),
            ("fd00::/8", "[fd00::1]:5000", true),
            ("fd00::1", "[fd00::1]:5000", true),
            (" ,", "a.example", false),
        ] {
            let endpoint = Endpoint::for_registry(registry, &[]);
            assert_eq!(
                proxies("proxy:3128", no_proxy)
                    .get(&endpoint)
                    .unwrap()
                    .is_none(),
                want,
                "{registry} in {no_proxy}"
            );
        }
    }

    #[test]
    fn a_proxy_is_an_address_with_or_without_a_login() {
        let proxy = |host: &str, port, login: Option<&str>| {
            let authorization = login.map(|login| basic_header(login.as_bytes()));
            Ok(Proxy {
                host: host.to_owned(),
                port,
                authorization,
            })
        };
        for (text, want) in [
            ("proxy.example:3128", proxy("proxy.example", 3128, None)),
            ("http://proxy.example/", proxy("proxy.example", 80, None)),
            (
                "http://u%40x:p%3A@[::1]:3128",
                proxy("::1", 3128, Some("u@x:p:")),
            ),
            ("http://u@proxy", proxy("proxy", 80, Some("u:"))),
        ] {
            assert_eq!(parse(text), want, "{text}");
        }
        for text in [
            "socks5://proxy:1080",
            "https://proxy",
            "http://",
            "http://a b",
        ] {
            let endpoint = Endpoint::for_registry("a.example", &[]);
            let error = proxies(text, "").get(&endpoint).unwrap_err().to_string();
            assert!(error.starts_with("HTTPS_PROXY "), "{error}");
        }
        assert!(Proxies::read(|_| Some(" ".to_owned())).proxy.is_none());
    }
}
