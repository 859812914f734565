//! Settings of published ports that Docker's API has no field for. They are kept in labels of the service,
//! `shoal.<setting>.<published port>`, followed by `/udp` or optionally `/tcp`. Clients of Docker keep and show them
//! like any label.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::str::FromStr;

use super::{PublishMode, PublishedPort, ServiceSpec, SpecError, Transport};

/// A version of the PROXY protocol. Source: HAProxy, `doc/proxy-protocol.txt`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProxyVersion {
    /// Version 1, a line of text.
    V1,
    /// Version 2, a binary header.
    V2,
}

impl fmt::Display for ProxyVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V1 => "v1",
            Self::V2 => "v2",
        })
    }
}

impl FromStr for ProxyVersion {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        match text {
            "v1" => Ok(Self::V1),
            "v2" => Ok(Self::V2),
            _ => Err(SpecError::Invalid(format!(
                "'{text}' is not a version of the PROXY protocol: expected v1 or v2"
            ))),
        }
    }
}

/// A setting of a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Setting {
    Proxy,
    Address,
    Connections,
}

impl Setting {
    const ALL: [Self; 3] = [Self::Proxy, Self::Address, Self::Connections];

    fn prefix(self) -> &'static str {
        match self {
            Self::Proxy => "shoal.proxy.",
            Self::Address => "shoal.publish.",
            Self::Connections => "shoal.connections.",
        }
    }

    /// Returns the setting and port of a label; `None` for any other label. The port is `None` if it is malformed.
    fn from_label(label: &str) -> Option<(Self, Option<PublishedPort>)> {
        let (setting, port) = Self::ALL
            .into_iter()
            .find_map(|setting| Some((setting, label.strip_prefix(setting.prefix())?)))?;
        let port = read_port(port).filter(|port| setting.applies_to(port.transport));
        Some((setting, port))
    }

    fn applies_to(self, transport: Transport) -> bool {
        match self {
            Self::Proxy | Self::Connections => transport == Transport::Tcp,
            Self::Address => transport != Transport::Sctp,
        }
    }

    fn label(self, port: PublishedPort) -> String {
        match port.transport {
            Transport::Tcp => format!("{}{}", self.prefix(), port.number),
            Transport::Udp | Transport::Sctp => format!("{}{port}", self.prefix()),
        }
    }
}

fn read_port(text: &str) -> Option<PublishedPort> {
    let (number, transport) = match text.split_once('/') {
        None => (text, Transport::Tcp),
        Some((number, "tcp")) => (number, Transport::Tcp),
        Some((number, "udp")) => (number, Transport::Udp),
        Some(_) => return None,
    };
    let number = number.parse().ok().filter(|number| *number != 0)?;
    Some(PublishedPort { number, transport })
}

/// The additional settings of a published port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortSettings {
    /// PROXY protocol header that tells tasks the address of their client (TCP only).
    pub proxy: Option<ProxyVersion>,
    /// The only address on which nodes open the port; `None` means all.
    pub address: Option<IpAddr>,
    /// Upper bound on the client connections that each node forwards at once (TCP only).
    pub connections: Option<NonZeroU32>,
}

impl PortSettings {
    /// Returns the settings of each port from the labels of a service. Malformed labels are ignored.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> BTreeMap<PublishedPort, Self> {
        let mut all: BTreeMap<PublishedPort, Self> = BTreeMap::new();
        for (label, value) in labels {
            if let Some((setting, Some(port))) = Setting::from_label(label) {
                // Labels that an earlier version accepted may be malformed; they count as absent.
                let _ = all.entry(port).or_default().set(setting, value);
            }
        }
        all
    }

    /// Returns the labels, names and values, that express these settings for `port`.
    pub fn labels(&self, port: PublishedPort) -> Vec<(String, String)> {
        Setting::ALL
            .into_iter()
            .filter_map(|setting| Some((setting.label(port), self.get(setting)?)))
            .collect()
    }

    /// Returns the port of a label; `None` for malformed labels and for those without a port setting.
    pub fn port_of(label: &str) -> Option<PublishedPort> {
        Setting::from_label(label)?.1
    }

    /// Returns a setting as the value of its label.
    fn get(&self, setting: Setting) -> Option<String> {
        match setting {
            Setting::Proxy => self.proxy.map(|version| version.to_string()),
            Setting::Address => self.address.map(|address| address.to_string()),
            Setting::Connections => self.connections.map(|limit| limit.to_string()),
        }
    }

    fn set(&mut self, setting: Setting, value: &str) -> Result<(), SpecError> {
        match setting {
            Setting::Proxy => self.proxy = Some(value.parse()?),
            Setting::Address => self.address = Some(parse_value(value, "an IP address")?),
            Setting::Connections => {
                self.connections = Some(parse_value(value, "a number of connections, 1 or more")?);
            }
        }
        Ok(())
    }
}

/// Parses the value of a label; `expected` describes valid values in the error.
fn parse_value<T: FromStr>(value: &str, expected: &str) -> Result<T, SpecError> {
    value
        .parse()
        .map_err(|_| SpecError::Invalid(format!("'{value}' is not {expected}")))
}

/// Refuses labels without effect, and two labels for the same setting of a port.
pub(super) fn validate(spec: &ServiceSpec) -> Result<(), SpecError> {
    let mut seen = BTreeSet::new();
    for (label, value) in &spec.labels {
        let Some((setting, port)) = Setting::from_label(label) else {
            continue;
        };
        let Some(port) = port else {
            return invalid_port(label, setting);
        };

        if let Err(SpecError::Invalid(reason)) = PortSettings::default().set(setting, value) {
            return invalid_label(label, &reason);
        }
        if !seen.insert((setting, port)) {
            return invalid_label(label, "another label has the same setting for this port");
        }

        let is_ingress_port = spec.endpoint_spec.ports.iter().any(|config| {
            config.published() == port && config.publish_mode == PublishMode::Ingress
        });
        if !is_ingress_port {
            let reason = format!("the service does not publish port {port} in ingress mode");
            return invalid_label(label, &reason);
        }
    }
    Ok(())
}

fn invalid_port(label: &str, setting: Setting) -> Result<(), SpecError> {
    let reason = if setting.applies_to(Transport::Udp) {
        "expected a published port, such as shoal.publish.80 or shoal.publish.53/udp"
    } else {
        &format!(
            "expected a published TCP port, such as {}80",
            setting.prefix()
        )
    };
    invalid_label(label, reason)
}

fn invalid_label(label: &str, reason: &str) -> Result<(), SpecError> {
    Err(SpecError::Invalid(format!("label {label}: {reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::PortConfig;

    fn labels(labels: &[(&str, &str)]) -> BTreeMap<String, String> {
        labels
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn labels_must_name_an_ingress_port() {
        let port = |published_port, protocol: &str, publish_mode| PortConfig {
            published_port,
            publish_mode,
            protocol: if protocol == "udp" {
                Transport::Udp
            } else {
                Transport::Tcp
            },
            target_port: 80,
            ..PortConfig::default()
        };
        let mut spec = ServiceSpec::default();
        spec.endpoint_spec.ports = vec![
            port(80, "", PublishMode::Ingress),
            port(53, "udp", PublishMode::Ingress),
            port(90, "tcp", PublishMode::Host),
        ];
        for (said, want) in [
            (
                &[
                    ("shoal.proxy.80", "v1"),
                    ("shoal.connections.80", "100"),
                    ("shoal.publish.80", "::1"),
                ][..],
                None,
            ),
            (
                &[
                    ("shoal.publish.80/tcp", "127.0.0.1"),
                    ("shoal.publish.53/udp", "0.0.0.0"),
                    ("other", "x"),
                ],
                None,
            ),
            (&[("shoal.proxy.80", "v3")], Some("expected v1 or v2")),
            (
                &[("shoal.publish.80", "localhost")],
                Some("'localhost' is not an IP address"),
            ),
            (
                &[("shoal.connections.80", "0")],
                Some("'0' is not a number of connections"),
            ),
            (
                &[("shoal.connections.80", "many")],
                Some("'many' is not a number of connections"),
            ),
            (
                &[("shoal.proxy.80", "v1"), ("shoal.proxy.80/tcp", "v1")],
                Some("another label"),
            ),
            (
                &[("shoal.publish.80", "::1"), ("shoal.publish.80/tcp", "::1")],
                Some("another label"),
            ),
            (&[("shoal.proxy.81", "v1")], Some("not publish port 81/tcp")),
            (
                &[("shoal.publish.53", "::1")],
                Some("not publish port 53/tcp"),
            ),
            (
                &[("shoal.publish.90", "::1")],
                Some("not publish port 90/tcp"),
            ),
            (
                &[("shoal.proxy.53/udp", "v2")],
                Some("expected a published TCP port, such as shoal.proxy.80"),
            ),
            (
                &[("shoal.connections.53/udp", "2")],
                Some("expected a published TCP port, such as shoal.connections.80"),
            ),
            (
                &[("shoal.publish.80/sctp", "::1")],
                Some("expected a published port"),
            ),
            (
                &[("shoal.proxy.0", "v2")],
                Some("expected a published TCP port"),
            ),
            (
                &[("shoal.publish.", "::1")],
                Some("expected a published port"),
            ),
        ] {
            spec.labels = labels(said);
            let got = validate(&spec).err().map(|error| error.to_string());
            match want {
                None => assert_eq!(got, None, "{said:?}"),
                Some(want) => assert!(
                    got.as_ref().is_some_and(|got| got.contains(want)),
                    "{said:?}: {got:?}"
                ),
            }
        }
    }

    #[test]
    fn port_settings_round_trip_through_labels() {
        let all = PortSettings {
            proxy: Some(ProxyVersion::V2),
            address: Some([127, 0, 0, 1].into()),
            connections: NonZeroU32::new(7),
        };
        let bound = PortSettings {
            address: Some([0; 16].into()),
            ..PortSettings::default()
        };
        let want = BTreeMap::from([
            (PublishedPort::tcp(80), all),
            (PublishedPort::udp(53), bound),
        ]);
        let mut said = BTreeMap::from_iter(
            want.iter()
                .flat_map(|(port, settings)| settings.labels(*port)),
        );
        assert_eq!(PortSettings::from_labels(&said), want);
        assert!(
            said.keys().all(|label| want
                .keys()
                .any(|port| PortSettings::port_of(label) == Some(*port))),
            "{said:?}"
        );
        said.extend(labels(&[
            ("shoal.publish.x", "::1"),
            ("a", "b"),
            ("shoal.proxy.53/udp", "v1"),
        ]));
        assert_eq!(
            PortSettings::from_labels(&said),
            want,
            "what is malformed says nothing"
        );
    }
}
