//! Addresses of a daemon's API, as given in the flags of the daemon and its clients. Source: Docker's `-H`.

use std::fmt;
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::str::FromStr;

/// Default port of the API over TCP without TLS. Source: Docker.
pub const PORT_PLAIN: u16 = 2375;
/// Default port of the API over TCP with TLS. Source: Docker.
pub const PORT_TLS: u16 = 2376;
/// Default host of the API over TCP. Source: Docker.
const HOST_DEFAULT: &str = "localhost";

/// The address of a daemon's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    /// A Unix socket, by its absolute path: `unix:///run/shoal/shoal.sock`.
    Unix(PathBuf),
    /// A TCP port: `tcp://HOST[:PORT]`.
    Tcp(TcpEndpoint),
}

/// A host with an optional port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TcpEndpoint {
    /// Name or address of the host; an IPv6 address has no brackets.
    pub host: String,
    /// The port; `None` if none was given.
    pub port: Option<u16>,
}

/// Why a string is not the address of a daemon's API.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    /// A socket's path is relative.
    #[error("the path of a socket must be absolute, such as unix:///run/shoal/shoal.sock")]
    RelativePath,
    /// The text is an HTTP URL with this host.
    #[error("expected unix://PATH or tcp://HOST[:PORT]: did you mean 'tcp://{0}'?")]
    HttpUrl(String),
    /// The text is a path without a scheme.
    #[error("expected unix://PATH or tcp://HOST[:PORT]: did you mean 'unix://{0}'?")]
    BarePath(String),
    /// The scheme is one that only Docker has.
    #[error("{0}:// is not supported; use unix://PATH or tcp://HOST[:PORT]")]
    UnsupportedScheme(String),
    /// The scheme is missing or unknown.
    #[error("expected unix://PATH or tcp://HOST[:PORT]")]
    UnknownScheme,
    /// What follows `tcp://` is malformed.
    #[error("expected tcp://HOST[:PORT], with an IPv6 address in brackets")]
    HostOrPort,
}

impl TcpEndpoint {
    /// Returns the port, or Docker's default for connections with or without TLS if none was given.
    pub fn port(&self, with_tls: bool) -> u16 {
        self.port
            .unwrap_or(if with_tls { PORT_TLS } else { PORT_PLAIN })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(tcp) => write!(f, "tcp://{tcp}"),
        }
    }
}

impl fmt::Display for TcpEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]", self.host)?;
        } else {
            f.write_str(&self.host)?;
        }
        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        Ok(())
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        match text.split_once("://") {
            Some(("unix", path)) if path.starts_with('/') => Ok(Self::Unix(PathBuf::from(path))),
            Some(("unix", _)) => Err(EndpointError::RelativePath),
            Some(("tcp", rest)) => rest.parse().map(Self::Tcp),
            Some(("http" | "https", rest)) => Err(EndpointError::HttpUrl(rest.to_owned())),
            Some((scheme @ ("ssh" | "fd" | "npipe"), _)) => {
                Err(EndpointError::UnsupportedScheme(scheme.to_owned()))
            }
            None if text.starts_with('/') => Err(EndpointError::BarePath(text.to_owned())),
            _ => Err(EndpointError::UnknownScheme),
        }
    }
}

impl FromStr for TcpEndpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let text = text.trim_suffix('/');
        let (host, port) = split_host_port(text).ok_or(EndpointError::HostOrPort)?;

        let port = port
            .map(str::parse::<u16>)
            .transpose()
            .map_err(|_| EndpointError::HostOrPort)?;
        let host = if host.is_empty() { HOST_DEFAULT } else { host };
        Ok(Self {
            host: host.to_owned(),
            port,
        })
    }
}

/// Splits `HOST[:PORT]` or `[IPV6][:PORT]`. Returns `None` if the host is malformed; the port is not checked.
fn split_host_port(text: &str) -> Option<(&str, Option<&str>)> {
    if let Some(rest) = text.strip_prefix('[') {
        let (host, rest) = rest.split_once(']')?;
        host.parse::<Ipv6Addr>().ok()?;
        if rest.is_empty() {
            return Some((host, None));
        }
        let port = rest.strip_prefix(':')?;
        return Some((host, Some(port)));
    }

    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, Some(port)),
        None => (text, None),
    };
    let is_valid = host
        .chars()
        .all(|char| char.is_ascii_alphanumeric() || "-._".contains(char));
    is_valid.then_some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_read_as_docker_reads_them() {
        for (text, want, port) in [
            ("unix:///run/x.sock", "unix:///run/x.sock", None),
            ("tcp://", "tcp://localhost", Some((2375, 2376))),
            ("tcp://:4", "tcp://localhost:4", Some((4, 4))),
            ("tcp://192.0.2.1", "tcp://192.0.2.1", Some((2375, 2376))),
            (
                "tcp://node-1.example:2377/",
                "tcp://node-1.example:2377",
                Some((2377, 2377)),
            ),
            ("tcp://[::1]", "tcp://[::1]", Some((2375, 2376))),
            (
                "tcp://[2001:db8::1]:99",
                "tcp://[2001:db8::1]:99",
                Some((99, 99)),
            ),
        ] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!(endpoint.to_string(), want, "{text}");
            let ports = match endpoint {
                Endpoint::Unix(_) => None,
                Endpoint::Tcp(tcp) => Some((tcp.port(false), tcp.port(true))),
            };
            assert_eq!(ports, port, "{text}");
        }
    }

    #[test]
    fn other_texts_are_refused_with_what_is_expected() {
        for (text, want) in [
            ("unix://relative", "must be absolute"),
            ("/run/x.sock", "did you mean 'unix:///run/x.sock'?"),
            ("http://h:1", "did you mean 'tcp://h:1'?"),
            ("ssh://h", "ssh:// is not supported"),
            ("fd://", "fd:// is not supported"),
            ("", "expected unix://PATH"),
            ("tcp://h:port", "expected tcp://HOST[:PORT]"),
            ("tcp://h:70000", "expected tcp://HOST[:PORT]"),
            ("tcp://h/path", "expected tcp://HOST[:PORT]"),
            ("tcp://::1", "an IPv6 address in brackets"),
            ("tcp://[::1", "an IPv6 address in brackets"),
            ("tcp://[h]:1", "an IPv6 address in brackets"),
            ("tcp://user@h", "expected tcp://HOST[:PORT]"),
        ] {
            let error = text.parse::<Endpoint>().unwrap_err().to_string();
            assert!(error.contains(want), "{text}: {error}");
        }
    }
}
