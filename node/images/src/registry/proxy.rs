//! The proxy through which registries are reached. Source: Go, `golang.org/x/net/http/httpproxy`, whose rules Docker
//! Engine follows.

use std::fmt;
use std::io;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Uri;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zeroize::Zeroizing;

use super::dial;
use super::endpoint::{Endpoint, split};

/// Port of a proxy that is named without one.
const PORT: u16 = 80;
/// Upper bound on the answer of a proxy in bytes; longer ones are refused.
const ANSWER_BYTES_MAX: usize = 8 << 10;

/// The proxy for registries with TLS, and the hosts that are reached without it.
#[derive(Debug, Default)]
pub(super) struct Proxies {
    proxy: Option<Result<Proxy, String>>,
    /// Hosts, domains and networks, separated by commas.
    no_proxy: String,
}

/// A proxy that opens connections to other hosts.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Proxy {
    host: String,
    port: u16,
    /// User name and password for the proxy, as its header has them.
    login: Option<Zeroizing<String>>,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl Proxies {
    /// Reads the variables `HTTPS_PROXY` and `NO_PROXY`, or those of the same names in lowercase.
    pub(super) fn from_environment() -> Self {
        Self::read(|name| std::env::var(name).ok())
    }

    fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let either = |name: &str| {
            let set = |name: &str| variable(name).filter(|value| !value.trim().is_empty());
            set(name).or_else(|| set(&name.to_ascii_lowercase()))
        };
        Self {
            proxy: either("HTTPS_PROXY").map(|text| parse(text.trim())),
            no_proxy: either("NO_PROXY").unwrap_or_default(),
        }
    }

    /// Returns the proxy for a host; `None` if the host is reached without one.
    pub(super) fn get(&self, endpoint: &Endpoint) -> io::Result<Option<&Proxy>> {
        match &self.proxy {
            Some(proxy) if !self.bypasses(&endpoint.host, endpoint.port(true)) => {
                proxy.as_ref().map(Some).map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason.clone()))
            }
            _ => Ok(None),
        }
    }

    fn bypasses(&self, host: &str, port: u16) -> bool {
        let ip = host.parse::<IpAddr>().ok();
        if host.eq_ignore_ascii_case("localhost") || ip.is_some_and(|ip| ip.is_loopback()) {
            return true;
        }
        let host = host.to_ascii_lowercase();
        self.no_proxy.split(',').map(|entry| entry.trim().to_ascii_lowercase()).any(|entry| {
            if let (Some(ip), Ok(network)) = (ip, entry.parse::<IpNet>()) {
                return network.contains(&ip);
            }
            let (name, only_port) = if entry.parse::<IpAddr>().is_ok() { (entry.clone(), None) } else { split(&entry) };
            let domain = name.trim_start_matches('*');
            let is_match = match domain.strip_prefix('.') {
                Some(_) => host.ends_with(domain),
                None if domain.is_empty() => name == "*",
                None => host == domain || ip.is_none() && host.ends_with(&format!(".{domain}")),
            };
            is_match && only_port.is_none_or(|only| only == port)
        })
    }
}

/// Parses the address of a proxy. Fails with the reason, which does not repeat a password.
fn parse(text: &str) -> Result<Proxy, String> {
    let with_scheme = if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
    let uri = with_scheme.parse::<Uri>().map_err(|_| "HTTPS_PROXY is not a valid address".to_owned())?;
    if uri.scheme_str() != Some("http") {
        return Err("HTTPS_PROXY names a proxy of another kind than http://, which is not supported".to_owned());
    }
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    let (login, address) =
        authority.rsplit_once('@').map_or((None, authority), |(login, address)| (Some(login), address));
    let (host, port) = split(address);
    let login = login.map(|login| {
        let login = if login.contains(':') { login.to_owned() } else { format!("{login}:") };
        Zeroizing::new(STANDARD.encode(percent_decode_str(&login).collect::<Vec<u8>>()))
    });
    Ok(Proxy { host, port: port.unwrap_or(PORT), login })
}

impl Proxy {
    /// Connects to a host through the proxy. Source: RFC 9110, section 9.3.6, "CONNECT".
    pub(super) async fn connect(&self, endpoint: &Endpoint) -> io::Result<TcpStream> {
        let failed = |reason: String| io::Error::other(format!("proxy {self:?}: {reason}"));
        let mut stream = dial::connect(&self.host, self.port).await.map_err(|error| failed(error.to_string()))?;
        let host = if endpoint.host.contains(':') { format!("[{}]", endpoint.host) } else { endpoint.host.clone() };
        let target = format!("{host}:{}", endpoint.port(true));
        let login = self.login.as_ref().map_or_else(String::new, |login| {
            let login: &str = login;
            format!("Proxy-Authorization: Basic {login}\r\n")
        });
        let request = Zeroizing::new(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n"));
        stream.write_all(request.as_bytes()).await?;
        // What follows the empty line belongs to the host, so it must not be read here.
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            if response.len() == ANSWER_BYTES_MAX {
                return Err(failed(format!("its answer is longer than {ANSWER_BYTES_MAX} bytes")));
            }
            response.push(stream.read_u8().await.map_err(|error| failed(error.to_string()))?);
        }
        let response = String::from_utf8_lossy(&response);
        let status = response.lines().next().unwrap_or_default();
        match status.split_once(' ') {
            Some((_, code)) if code.starts_with('2') => Ok(stream),
            _ => Err(failed(format!("it answers '{status}'"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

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
                proxies("proxy:3128", no_proxy).get(&endpoint).unwrap().is_none(),
                want,
                "{registry} in {no_proxy}"
            );
        }
    }

    #[test]
    fn a_proxy_is_an_address_with_or_without_a_login() {
        let proxy = |host: &str, port, login: Option<&str>| {
            let login = login.map(|login| Zeroizing::new(STANDARD.encode(login)));
            Ok(Proxy { host: host.to_owned(), port, login })
        };
        for (text, want) in [
            ("proxy.example:3128", proxy("proxy.example", 3128, None)),
            ("http://proxy.example/", proxy("proxy.example", 80, None)),
            ("http://u%40x:p%3A@[::1]:3128", proxy("::1", 3128, Some("u@x:p:"))),
            ("http://u@proxy", proxy("proxy", 80, Some("u:"))),
        ] {
            assert_eq!(parse(text), want, "{text}");
        }
        for text in ["socks5://proxy:1080", "https://proxy", "http://", "http://a b"] {
            let endpoint = Endpoint::for_registry("a.example", &[]);
            let error = proxies(text, "").get(&endpoint).unwrap_err().to_string();
            assert!(error.starts_with("HTTPS_PROXY "), "{error}");
        }
        assert!(Proxies::read(|_| Some(" ".to_owned())).proxy.is_none());
    }

    #[tokio::test]
    async fn a_proxy_is_asked_for_a_connection() {
        let endpoint = Endpoint::for_registry("a.example", &[]);
        for (response, want) in [
            ("HTTP/1.1 200 Connection established\r\nx: y\r\n\r\nhello", Ok("hello")),
            (
                "HTTP/1.1 407 Proxy Authentication Required\r\n\r\n",
                Err("it answers 'HTTP/1.1 407 Proxy Authentication Required'"),
            ),
            ("", Err("proxy 127.0.0.1:")),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = format!("http://u:p@{}", listener.local_addr().unwrap());
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(stream.read_u8().await.unwrap());
                }
                stream.write_all(response.as_bytes()).await.unwrap();
                String::from_utf8(request).unwrap()
            };
            let proxy = parse(&address).unwrap();
            let (connected, request) = tokio::join!(proxy.connect(&endpoint), server);
            let host = "a.example:443";
            assert_eq!(
                request,
                format!("CONNECT {host} HTTP/1.1\r\nHost: {host}\r\nProxy-Authorization: Basic dTpw\r\n\r\n")
            );
            match (connected, want) {
                (Ok(mut stream), Ok(want)) => {
                    let mut rest = String::new();
                    stream.read_to_string(&mut rest).await.unwrap();
                    assert_eq!(rest, want);
                }
                (Err(error), Err(want)) => assert!(error.to_string().contains(want), "{error}"),
                (got, want) => panic!("{got:?} {want:?}"),
            }
        }
    }
}
