//! Parsers for the values of single settings.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use shoal_containers::driver::Capacity;
use shoal_protocol::text::units::{Bytes, Nanos, bytes_size};

/// An IP address with or without a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    pub ip: IpAddr,
    /// `None` stands for the port on which the node listens.
    pub port: Option<u16>,
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let address = match (text.parse::<IpAddr>(), text.parse::<SocketAddr>()) {
            (Ok(ip), _) => Self { ip, port: None },
            (_, Ok(socket)) => Self {
                ip: socket.ip(),
                port: Some(socket.port()),
            },
            _ => return Err("expected IP or IP:PORT".to_owned()),
        };

        if address.ip.is_unspecified() {
            return Err("other nodes cannot reach an unspecified address".to_owned());
        }
        Ok(address)
    }
}

/// How long something is kept. `None`, written `off` or `0`, means forever.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention(pub Option<Duration>);

impl FromStr for Retention {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "off" {
            return Ok(Self(None));
        }

        let Nanos(nanos) = text
            .parse::<Nanos>()
            .map_err(|_| "expected a duration such as 168h or 30m, or off".to_owned())?;
        if nanos == 0 {
            return Ok(Self(None));
        }
        Ok(Self(Some(Duration::from_nanos(nanos))))
    }
}

/// A label, written `KEY=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    pub key: String,
    /// May be empty.
    pub value: String,
}

impl FromStr for Label {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        if key.trim().is_empty() {
            return Err("expected KEY=VALUE".to_owned());
        }
        Ok(Self {
            key: key.to_owned(),
            value: value.to_owned(),
        })
    }
}

/// Parses a size that leaves some of this machine's memory to containers.
pub(super) fn memory_reserve(text: &str) -> Result<Bytes, String> {
    let reserve = text.parse::<Bytes>().map_err(|error| error.to_string())?;
    match Capacity::of_host() {
        Ok(host) if reserve.0 >= host.memory_bytes => Err(format!(
            "it must be less than this machine's memory of {}",
            bytes_size(host.memory_bytes)
        )),
        Ok(_) | Err(_) => Ok(reserve),
    }
}

/// Parses the address for metrics. Without a host it means all addresses, as with dockerd.
pub(super) fn metrics_addr(text: &str) -> Result<SocketAddr, String> {
    let everywhere = text.strip_prefix(':').map(|port| format!("0.0.0.0:{port}"));
    let address = everywhere.as_deref().unwrap_or(text).parse();
    address.map_err(|_| "expected an address such as 127.0.0.1:9323 or :9323".to_owned())
}
