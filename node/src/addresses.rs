//! Chooses the address on which a node listens for other nodes and the one that it advertises to them. Addresses that
//! the user gave when joining or initializing a cluster take precedence over the daemon's flags. Does no I/O.

use std::net::{IpAddr, SocketAddr};

use shoal_api::AddressOptions;
use shoal_protocol::network::subnet::Subnet;

use crate::config::Config;

/// Listen addresses that count as not given: Docker's client sends a default when the user chooses none.
const LISTEN_DEFAULTS: [&str; 4] = ["", "0.0.0.0", "0.0.0.0:2377", "[::]:2377"];

/// The forms that an address may have, for error messages.
const ADDRESS_FORMS: &str = "IP address or network interface (with optional port number)";

/// An error in choosing the addresses. The messages follow moby's `daemon/cluster/listen_addr.go`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("listen address must be an {ADDRESS_FORMS}")]
    InvalidListen,
    #[error("advertise address must be a non-zero {ADDRESS_FORMS}")]
    InvalidAdvertise,
    #[error("could not find the system's IP address - specify one with --advertise-addr")]
    NoRoute,
    #[error("interface {name} has more than one IPv4 address ({first} and {second})")]
    AmbiguousInterface {
        name: String,
        first: IpAddr,
        second: IpAddr,
    },
}

/// The addresses that were chosen for a member of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    /// Address on which the node listens for other nodes.
    pub listen: SocketAddr,
    /// Address at which other nodes reach this one.
    pub advertised: SocketAddr,
}

/// The machine's own addresses, from which the node's are chosen.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Machine {
    /// The addresses of the network interfaces, each with the interface's name.
    pub interfaces: Vec<(String, IpAddr)>,
    /// Source address of packets to other machines; `None` without a route.
    pub route: Option<IpAddr>,
    /// The IPv4 ranges that interfaces and routes use. Wide ranges, such as a company's whole network, are left out
    /// because they are mostly unused.
    pub ranges: Vec<Subnet>,
}

impl Addresses {
    /// Chooses the addresses. The caller looks up the interfaces each time, as their addresses may change.
    pub fn choose(
        given: &AddressOptions,
        config: &Config,
        machine: &Machine,
    ) -> Result<Self, AddressError> {
        let default = config.listen_addr;
        let listen = match given.listen.as_str() {
            placeholder if LISTEN_DEFAULTS.contains(&placeholder) => default,
            text => parse_address(text, default, machine)?.ok_or(AddressError::InvalidListen)?,
        };

        if !given.advertise.is_empty() {
            let advertised = parse_address(&given.advertise, listen, machine)?
                .filter(|address| !address.ip().is_unspecified())
                .ok_or(AddressError::InvalidAdvertise)?;
            return Ok(Self { listen, advertised });
        }

        let config = Config {
            listen_addr: listen,
            ..config.clone()
        };
        let advertised = config
            .advertised(machine.route)
            .ok_or(AddressError::NoRoute)?;
        Ok(Self { listen, advertised })
    }

    /// Returns true if an address routes to this node. The advertised one counts even if no interface has it, because a
    /// machine behind NAT may be unable to reach itself there.
    pub fn routes_here(&self, address: SocketAddr, machine: &Machine) -> bool {
        if address == self.advertised || address == self.listen {
            return true;
        }
        self.listen.ip().is_unspecified()
            && address.port() == self.listen.port()
            && machine.has(address.ip())
    }
}

impl Machine {
    /// Returns true if an address belongs to this machine.
    pub fn has(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.interfaces.iter().any(|(_, own)| *own == ip)
    }

    /// Returns the only IPv4 address of an interface, or else its first routable IPv6 address.
    fn interface_address(&self, name: &str) -> Result<Option<IpAddr>, AddressError> {
        let mut ips = self
            .interfaces
            .iter()
            .filter(|(other, _)| other == name)
            .map(|(_, ip)| *ip);
        let ipv4: Vec<IpAddr> = ips.clone().filter(IpAddr::is_ipv4).collect();

        match ipv4[..] {
            [ip] => Ok(Some(ip)),
            [first, second, ..] => Err(AddressError::AmbiguousInterface {
                name: name.to_owned(),
                first,
                second,
            }),
            // A link-local address cannot be reached without the name of the link, which is not advertised.
            [] => Ok(ips.find(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))),
        }
    }
}

/// Parses an IP address or the name of an interface. The port is that of `default` unless the text has one. Returns
/// `None` if the text is neither.
fn parse_address(
    text: &str,
    default: SocketAddr,
    machine: &Machine,
) -> Result<Option<SocketAddr>, AddressError> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok((address.port() != 0).then_some(address));
    }
    let unbracketed = text.trim_start_matches('[').trim_end_matches(']');
    if let Ok(ip) = unbracketed.parse::<IpAddr>() {
        return Ok(Some(SocketAddr::new(ip, default.port())));
    }

    let (name, port) = match text.rsplit_once(':') {
        None => (text, Some(default.port())),
        Some((name, port)) => (name, port.parse().ok().filter(|port| *port != 0)),
    };
    let Some(port) = port else { return Ok(None) };

    let ip = if name.is_empty() {
        Some(default.ip())
    } else {
        machine.interface_address(name)?
    };
    Ok(ip.map(|ip| SocketAddr::new(ip, port)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn every_address_on_which_the_node_listens_leads_to_it() {
        let machine = Machine {
            interfaces: [("public", "192.0.2.1"), ("private", "10.0.0.1")]
                .map(|(name, ip)| (name.to_owned(), ip.parse().unwrap()))
                .to_vec(),
            ..Machine::default()
        };
        for (listen, seed, want) in [
            ("0.0.0.0:2377", "10.0.0.1:2377", true),
            ("0.0.0.0:2377", "127.0.1.1:2377", true),
            ("0.0.0.0:2377", "203.0.113.1:2377", true),
            ("0.0.0.0:2377", "10.0.0.2:2377", false),
            ("0.0.0.0:7001", "127.0.0.1:7001", true),
            ("0.0.0.0:7001", "127.0.0.1:7002", false),
            ("127.0.0.1:2377", "127.0.0.1:2377", true),
            ("127.0.0.1:2377", "127.0.0.2:2377", false),
        ] {
            let addresses = Addresses {
                listen: listen.parse().unwrap(),
                advertised: "203.0.113.1:2377".parse().unwrap(),
            };
            let got = addresses.routes_here(seed.parse().unwrap(), &machine);
            assert_eq!(got, want, "{seed} with {listen}");
        }
    }

    #[test]
    fn given_addresses_override_the_daemons_flags() {
        let interfaces = [
            ("eth0", "10.0.0.5"),
            ("eth0", "fe80::1"),
            ("two", "10.1.0.1"),
            ("two", "10.1.0.2"),
            ("six", "fd00::6"),
        ];
        let machine = Machine {
            interfaces: interfaces
                .map(|(name, ip)| (name.to_owned(), ip.parse().unwrap()))
                .to_vec(),
            route: Some([10, 0, 0, 5].into()),
            ranges: Vec::new(),
        };
        for (flags, listen, advertise, want) in [
            (&[][..], "", "", Ok("0.0.0.0:2377 10.0.0.5:2377")),
            (
                &[],
                "0.0.0.0:2377",
                "10.0.0.9",
                Ok("0.0.0.0:2377 10.0.0.9:2377"),
            ),
            (&[], "0.0.0.0:4500", "", Ok("0.0.0.0:4500 10.0.0.5:4500")),
            (
                &[],
                "0.0.0.0:20589",
                "127.0.0.1",
                Ok("0.0.0.0:20589 127.0.0.1:20589"),
            ),
            (&[], "eth0", "eth0:9000", Ok("10.0.0.5:2377 10.0.0.5:9000")),
            (&[], "10.0.0.5:7000", "", Ok("10.0.0.5:7000 10.0.0.5:7000")),
            (&[], "six:7000", "", Ok("[fd00::6]:7000 [fd00::6]:7000")),
            (
                &["--listen-addr=10.78.0.1:2377"],
                "0.0.0.0:2377",
                "",
                Ok("10.78.0.1:2377 10.78.0.1:2377"),
            ),
            (
                &["--listen-addr=10.78.0.1:2377"],
                "",
                "10.78.0.1",
                Ok("10.78.0.1:2377 10.78.0.1:2377"),
            ),
            (
                &["--advertise-addr=1.2.3.4"],
                "0.0.0.0:4500",
                "",
                Ok("0.0.0.0:4500 1.2.3.4:4500"),
            ),
            (
                &["--advertise-addr=1.2.3.4"],
                "10.0.0.5:7000",
                "",
                Ok("10.0.0.5:7000 1.2.3.4:7000"),
            ),
            (
                &[],
                "",
                "10.0.0.5:0",
                Err("advertise address must be a non-zero IP address or network interface"),
            ),
            (
                &[],
                "eth9",
                "",
                Err("listen address must be an IP address or network interface"),
            ),
            (
                &[],
                "",
                "0.0.0.0",
                Err("advertise address must be a non-zero IP address or network interface"),
            ),
            (
                &[],
                "two",
                "",
                Err("interface two has more than one IPv4 address (10.1.0.1 and 10.1.0.2)"),
            ),
        ] {
            let config = Config::parse_from(["shoald"].iter().chain(flags));
            let given = AddressOptions {
                listen: listen.to_owned(),
                advertise: advertise.to_owned(),
            };
            let got =
                Addresses::choose(&given, &config, &machine).map_err(|error| error.to_string());
            let got = got.map(|addresses| format!("{} {}", addresses.listen, addresses.advertised));
            match want {
                Ok(want) => assert_eq!(got.as_deref(), Ok(want), "{given:?}"),
                Err(want) => assert!(
                    got.as_ref().is_err_and(|error| error.starts_with(want)),
                    "{given:?}: {got:?}"
                ),
            }
        }
    }
}
