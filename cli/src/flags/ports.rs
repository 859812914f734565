//! Published ports: the short and the long notation of `--publish`, and their form in listings.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::str::FromStr;

use shoal_protocol::spec::{PortConfig, PortSettings, PublishMode, SpecError, Transport};

/// Upper bound on the ports of one `--publish` flag.
const RANGE_MAX: usize = 1024;

/// The ports of one `--publish` flag, with the settings that Docker's API has no fields for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Publish(pub(crate) Vec<PortConfig>, PortSettings);

impl Publish {
    /// Returns the labels that express these settings.
    pub(crate) fn labels(&self) -> Vec<String> {
        let labels = self
            .0
            .iter()
            .flat_map(|port| self.1.labels(port.published()));
        labels
            .map(|(name, value)| format!("{name}={value}"))
            .collect()
    }
}

impl FromStr for Publish {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('=') {
            let (port, settings) = parse_long(text)?;
            return Ok(Self(vec![port], settings));
        }

        let (ports, address) = parse_short(text)?;
        if address.is_some() && ports.iter().any(|port| port.published_port == 0) {
            return Err("an address to publish on also needs a published port".to_owned());
        }

        let settings = PortSettings {
            address,
            ..PortSettings::default()
        };
        Ok(Self(ports, settings))
    }
}

/// Parses `target=80,published=8080,protocol=tcp,mode=ingress`. Source: docker/cli, `opts.PortOpt`; the fields `proxy`
/// and `connections` are specific to shoal.
fn parse_long(text: &str) -> Result<(PortConfig, PortSettings), String> {
    let mut settings = PortSettings::default();
    let mut port = PortConfig::default();
    for field in text.split(',') {
        let (key, value) = field
            .split_once('=')
            .ok_or_else(|| format!("'{field}' is not KEY=VALUE"))?;
        match key.trim().to_ascii_lowercase().as_str() {
            "target" => port.target_port = number(value)?,
            "published" => port.published_port = if value == "0" { 0 } else { number(value)? },
            "protocol" => port.protocol = protocol(value)?,
            "proxy" => {
                let proxy = value
                    .parse()
                    .map_err(|error: SpecError| error.to_string())?;
                settings.proxy = Some(proxy);
            }
            "connections" => settings.connections = Some(connections(value)?),
            "mode" => port.publish_mode = publish_mode(value)?,
            other => {
                return Err(format!(
                    "'{other}' is not a field of a port: expected target, published, protocol, mode, proxy or \
                     connections"
                ));
            }
        }
    }

    if port.target_port == 0 {
        return Err("missing mandatory field target".to_owned());
    }
    let is_ingress_tcp =
        port.protocol == Transport::Tcp && port.publish_mode == PublishMode::Ingress;
    if settings != PortSettings::default() && !(is_ingress_tcp && port.published_port != 0) {
        return Err("proxy and connections need a published TCP port in mode ingress".to_owned());
    }
    Ok((port, settings))
}

fn publish_mode(text: &str) -> Result<PublishMode, String> {
    match text.to_ascii_lowercase().as_str() {
        "ingress" => Ok(PublishMode::Ingress),
        "host" => Ok(PublishMode::Host),
        _ => Err(format!(
            "'{text}' is not a publish mode: expected ingress or host"
        )),
    }
}

fn connections(text: &str) -> Result<NonZeroU32, String> {
    text.parse()
        .map_err(|_| format!("'{text}' is not a number of connections: expected 1 or more"))
}

/// Parses `[[address:]published:]target[/protocol]`, where both ports may be ranges of the same length. The address is
/// specific to shoal: Docker's client refuses it for services.
fn parse_short(text: &str) -> Result<(Vec<PortConfig>, Option<IpAddr>), String> {
    let (ports, protocol_name) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol(protocol_name)?;

    let mut address = None;
    let (published, target) = match ports.rsplit_once(':') {
        None => (None, ports),
        Some((published, target)) => match published.rsplit_once(':') {
            None => (open_range(published)?, target),
            Some((host, published)) => {
                address = Some(read_address(host)?);
                (open_range(published)?, target)
            }
        },
    };

    let ports = pair_ports(published.unwrap_or(0..=0), range(target)?, protocol)?;
    Ok((ports, address))
}

/// Pairs each published port with its target port. A `published` of `0..=0` lets the cluster choose.
fn pair_ports(
    published: RangeInclusive<u16>,
    targets: RangeInclusive<u16>,
    protocol: Transport,
) -> Result<Vec<PortConfig>, String> {
    let count = targets.len().max(published.len());
    // Several published ports may route to one target port.
    let can_pair = targets.len() == 1 || targets.len() == published.len() || published == (0..=0);
    if count > RANGE_MAX || !can_pair {
        return Err(format!(
            "both port ranges must have the same length, at most {RANGE_MAX} ports"
        ));
    }

    let ports = (0..count).map(|index| PortConfig {
        protocol,
        target_port: nth_port(&targets, index),
        published_port: nth_port(&published, index),
        ..PortConfig::default()
    });
    Ok(ports.collect())
}

/// Returns the port at `index` in a range. A range of one port has that port at every index.
fn nth_port(range: &RangeInclusive<u16>, index: usize) -> u16 {
    if range.len() == 1 {
        *range.start()
    } else {
        range.start() + index as u16
    }
}

fn read_address(text: &str) -> Result<IpAddr, String> {
    let bare = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'));
    let address = match bare {
        Some(bare) => bare.parse().ok().filter(IpAddr::is_ipv6),
        None => text.parse().ok().filter(IpAddr::is_ipv4),
    };
    address.ok_or_else(|| {
        format!("'{text}' is not an address to publish on: use one such as 127.0.0.1 or [::1]")
    })
}

/// Parses the published ports. Returns `None` for an empty string or 0, which let the cluster choose.
fn open_range(text: &str) -> Result<Option<RangeInclusive<u16>>, String> {
    if matches!(text, "" | "0") {
        Ok(None)
    } else {
        range(text).map(Some)
    }
}

fn range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = number(first)?;
    let last = number(last)?;
    if first > last {
        Err(format!("'{text}' is not a range of ports"))
    } else {
        Ok(first..=last)
    }
}

fn number(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(0) | Err(_) => Err(format!("'{text}' is not a port: expected 1 to 65535")),
        Ok(port) => Ok(port),
    }
}

fn protocol(text: &str) -> Result<Transport, String> {
    match text.to_ascii_lowercase().as_str() {
        "tcp" => Ok(Transport::Tcp),
        "udp" => Ok(Transport::Udp),
        "sctp" => Err("sctp ports are not supported yet".to_owned()),
        _ => Err(format!("'{text}' is not a protocol: expected tcp or udp")),
    }
}

/// Formats published ports as `service ls` and `service ps` do. `labels` are those of their service.
pub(crate) fn show(
    ports: &[PortConfig],
    mode: PublishMode,
    labels: &BTreeMap<String, String>,
) -> String {
    let mut shown: Vec<&PortConfig> = ports
        .iter()
        .filter(|port| port.publish_mode == mode)
        .collect();
    shown.sort_by_key(|port| (port.published_port, port.target_port, port.protocol));

    let settings = PortSettings::from_labels(labels);
    let texts: Vec<String> = shown
        .into_iter()
        .map(|port| format_port(port, settings.get(&port.published())))
        .collect();
    texts.join(", ")
}

fn format_port(port: &PortConfig, settings: Option<&PortSettings>) -> String {
    let published = match settings.and_then(|settings| settings.address) {
        Some(address) => SocketAddr::new(address, port.published_port).to_string(),
        None => format!("*:{}", port.published_port),
    };
    format!("{published}->{}/{}", port.target_port, port.protocol)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Vec<(u16, u16, PublishMode)> {
        let ports = text.parse::<Publish>().unwrap().0;
        ports
            .iter()
            .map(|port| (port.published_port, port.target_port, port.publish_mode))
            .collect()
    }

    #[test]
    fn both_notations_are_read() {
        use PublishMode::{Host, Ingress};
        assert_eq!(read("8080:80"), [(8080, 80, Ingress)]);
        assert_eq!(read("80"), [(0, 80, Ingress)]);
        assert_eq!(read("80/tcp"), [(0, 80, Ingress)]);
        assert_eq!(
            read("8000-8001:80-81"),
            [(8000, 80, Ingress), (8001, 81, Ingress)]
        );
        assert_eq!(
            read("8000-8002:80"),
            [
                (8000, 80, Ingress),
                (8001, 80, Ingress),
                (8002, 80, Ingress)
            ]
        );
        assert_eq!(
            (read("0:80"), read(":80")),
            (vec![(0, 80, Ingress)], vec![(0, 80, Ingress)])
        );
        assert_eq!(read("80-81"), [(0, 80, Ingress), (0, 81, Ingress)]);
        assert_eq!(read("published=0,target=80,mode=HOST"), [(0, 80, Host)]);
        assert_eq!(
            read("mode=host,published=9090,target=8080"),
            [(9090, 8080, Host)]
        );
        assert_eq!(read("target=80"), [(0, 80, Ingress)]);
    }

    #[test]
    fn ports_of_two_protocols_differ() {
        for (text, want) in [
            ("53:53/udp", "*:53->53/udp"),
            ("53:53/UDP", "*:53->53/udp"),
            ("published=53,target=5353,protocol=udp", "*:53->5353/udp"),
            ("53:53", "*:53->53/tcp"),
        ] {
            let ports = text.parse::<Publish>().unwrap().0;
            assert_eq!(
                show(&ports, PublishMode::Ingress, &BTreeMap::new()),
                want,
                "{text}"
            );
        }
    }

    #[test]
    fn a_port_is_shown_with_its_address() {
        let labels = BTreeMap::from([("shoal.publish.80".to_owned(), "::1".to_owned())]);
        let ports = "80-81:80-81".parse::<Publish>().unwrap().0;
        assert_eq!(
            show(&ports, PublishMode::Ingress, &labels),
            "[::1]:80->80/tcp, *:81->81/tcp"
        );
    }

    #[test]
    fn options_of_ports_that_docker_lacks_become_labels() {
        let labels = |text: &str| text.parse::<Publish>().unwrap().labels();
        assert_eq!(
            labels("published=8080,target=80,proxy=v2"),
            ["shoal.proxy.8080=v2"]
        );
        assert_eq!(
            labels("published=80,target=80,connections=9,proxy=v1"),
            ["shoal.proxy.80=v1", "shoal.connections.80=9"]
        );
        assert_eq!(labels("published=8080,target=80"), [""; 0]);
        assert_eq!(
            labels("127.0.0.1:8080:80"),
            ["shoal.publish.8080=127.0.0.1"]
        );
        assert_eq!(
            labels("[::1]:53-54:53-54/udp"),
            ["shoal.publish.53/udp=::1", "shoal.publish.54/udp=::1"]
        );
    }

    #[test]
    fn malformed_ports_are_refused() {
        for (text, reason) in [
            ("", "not a port"),
            ("0-1:80", "not a port"),
            ("8000:80-81", "the same length"),
            ("80:70000", "not a port"),
            (
                "localhost:80:80",
                "'localhost' is not an address to publish on",
            ),
            ("::1:80:80", "'::1' is not an address to publish on"),
            ("[127.0.0.1]:80:80", "is not an address to publish on"),
            ("127.0.0.1::80", "also needs a published port"),
            ("53:53/sctp", "not supported yet"),
            ("80/xyz", "not a protocol"),
            ("1-3:1-2", "the same length"),
            ("3-1", "not a range"),
            ("published=80", "missing mandatory field target"),
            ("target=80,mode=x", "not a publish mode"),
            ("target=80,published=80,proxy=v3", "expected v1 or v2"),
            (
                "target=80,published=80,connections=0",
                "'0' is not a number of connections",
            ),
            (
                "target=80,published=80,mode=host,connections=1",
                "need a published TCP port",
            ),
            ("target=80,proxy=v2", "need a published TCP port"),
            (
                "target=53,published=53,protocol=udp,proxy=v2",
                "need a published TCP port",
            ),
            (
                "target=80,published=80,mode=host,proxy=v1",
                "need a published TCP port",
            ),
            ("target=80,colour=x", "not a field"),
        ] {
            let error = text.parse::<Publish>().unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
