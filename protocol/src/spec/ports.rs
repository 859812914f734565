//! Transport protocols, and the modes of published ports and of service discovery.
//!
//! TCP and UDP ports are numbered independently, so a number may be free in one and taken in the other. Docker ignores
//! the case of these words, and treats unknown ones as the default.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::PortConfig;

/// The transport protocol of a port. Stored as text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Transport {
    /// TCP, the default.
    #[default]
    Tcp,
    /// UDP, the second protocol that is forwarded.
    Udp,
    /// SCTP; not supported. Services that publish an SCTP port are refused.
    Sctp,
}

/// A port as clients see it. Ordered by transport, then by number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublishedPort {
    /// Transport protocol of the port.
    pub transport: Transport,
    /// Number of the port; 0 if the cluster or node has not assigned one yet.
    pub number: u16,
}

/// The nodes on which a published port is open. Stored as a number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PublishMode {
    /// Open on every node and balanced over all tasks.
    #[default]
    Ingress,
    /// Open on the node of each task and forwarded to that task only.
    Host,
}

/// How clients inside the cluster discover the tasks of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EndpointMode {
    /// Its DNS name resolves to one virtual address for all tasks.
    #[default]
    Vip,
    /// Its DNS name resolves to the addresses of all tasks.
    Dnsrr,
}

impl Transport {
    /// Returns the name in Docker's API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

impl EndpointMode {
    /// Returns the name in Docker's API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Vip => "vip",
            Self::Dnsrr => "dnsrr",
        }
    }
}

impl PublishMode {
    /// Returns the name in Docker's API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Host => "host",
        }
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Serialize for Transport {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl<'de> Deserialize<'de> for Transport {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        one_of(deserializer, &[("udp", Self::Udp), ("sctp", Self::Sctp)])
    }
}

impl<'de> Deserialize<'de> for PublishMode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return one_of(deserializer, &[("host", Self::Host)]);
        }

        match u32::deserialize(deserializer)? {
            0 => Ok(Self::Ingress),
            1 => Ok(Self::Host),
            other => Err(serde::de::Error::custom(format_args!(
                "{other} is not a publish mode"
            ))),
        }
    }
}

impl<'de> Deserialize<'de> for EndpointMode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        one_of(deserializer, &[("dnsrr", Self::Dnsrr)])
    }
}

/// Deserializes one of `words`, ignoring case. Any other word gives the default.
fn one_of<'de, D: Deserializer<'de>, T: Copy + Default>(
    deserializer: D,
    words: &[(&str, T)],
) -> Result<T, D::Error> {
    let word = String::deserialize(deserializer)?;
    let found = words
        .iter()
        .find(|(known, _)| known.eq_ignore_ascii_case(&word));
    Ok(found.map(|(_, value)| *value).unwrap_or_default())
}

impl PublishedPort {
    /// Returns the TCP port with this number.
    pub fn tcp(number: u16) -> Self {
        Self {
            transport: Transport::Tcp,
            number,
        }
    }

    /// Returns the UDP port with this number.
    pub fn udp(number: u16) -> Self {
        Self {
            transport: Transport::Udp,
            number,
        }
    }
}

impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.transport)
    }
}

impl PortConfig {
    /// Returns the port that clients connect to.
    pub fn published(&self) -> PublishedPort {
        PublishedPort {
            transport: self.protocol,
            number: self.published_port,
        }
    }

    /// Returns the port that a task occupies on its own node. `None` if every node publishes the port, or if the node
    /// picks a free one itself.
    pub fn host_port(&self) -> Option<PublishedPort> {
        (self.publish_mode == PublishMode::Host && self.published_port != 0)
            .then(|| self.published())
    }
}
