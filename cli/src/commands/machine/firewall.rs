//! The commands that open a port. They are only printed: the firewall is the operator's.

use std::net::SocketAddr;

/// The program that filters a machine's incoming packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Firewall {
    Ufw,
    Firewalld,
    Iptables,
    /// With the family, table and name of the chain that drops packets.
    Nftables(String),
}

/// The ports to open.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ports<'a> {
    pub(super) tcp: &'a [u16],
    pub(super) udp: Option<u16>,
}

impl Firewall {
    /// Reads what `firewall` in `remote.sh` prints.
    pub(super) fn parse(text: &str) -> Option<Self> {
        match text {
            "ufw" => Some(Self::Ufw),
            "firewalld" => Some(Self::Firewalld),
            "iptables" => Some(Self::Iptables),
            other => other
                .strip_prefix("nftables ")
                .map(|chain| Self::Nftables(chain.to_owned())),
        }
    }

    /// Returns the instruction to open ports.
    pub(super) fn instruction(&self, ports: Ports<'_>, is_ipv6: bool) -> String {
        let mut commands = vec![self.command("tcp", ports.tcp, is_ipv6)];
        commands.extend(ports.udp.map(|port| self.command("udp", &[port], is_ipv6)));
        let commands = commands.join(" && ");
        match self {
            Self::Ufw => format!("run '{commands}' there"),
            Self::Firewalld => format!("run '{commands} && firewall-cmd --reload' there"),
            Self::Iptables | Self::Nftables(_) => {
                format!("run '{commands}' there and save the rules")
            }
        }
    }

    fn command(&self, protocol: &str, ports: &[u16], is_ipv6: bool) -> String {
        let list = Vec::from_iter(ports.iter().map(u16::to_string)).join(",");
        match self {
            Self::Ufw => format!("ufw allow {list}/{protocol}"),
            Self::Firewalld => {
                let flags = ports
                    .iter()
                    .map(|port| format!("--add-port={port}/{protocol}"));
                format!(
                    "firewall-cmd --permanent {}",
                    Vec::from_iter(flags).join(" ")
                )
            }
            Self::Iptables => {
                let program = if is_ipv6 { "ip6tables" } else { "iptables" };
                format!("{program} -I INPUT -p {protocol} -m multiport --dports {list} -j ACCEPT")
            }
            Self::Nftables(chain) => {
                format!("nft insert rule {chain} {protocol} dport {{ {list} }} accept")
            }
        }
    }
}

/// Explains that `from` cannot connect to the machine `to`, and what to do about it. Where the TCP port is shut, that
/// of WireGuard will be too.
pub(super) fn explain_shut(
    from: &str,
    to: &str,
    address: SocketAddr,
    firewall: Option<&Firewall>,
    udp: Option<u16>,
) -> String {
    let port = address.port();
    let remedy = match firewall {
        Some(firewall) => format!(
            "{to} has a firewall: {}.",
            firewall.instruction(Ports { tcp: &[port], udp }, address.is_ipv6())
        ),
        None => format!(
            "No firewall was found on {to}: allow TCP port {port}{} in that of its provider or router.",
            udp.map_or_else(String::new, |udp| format!(" and UDP port {udp}"))
        ),
    };
    format!(
        "{from} cannot connect to {to} at {address}.\n{remedy}\nIf other machines reach it by another address, set \
         advertise-addr in its /etc/shoal/shoald.toml and restart shoald."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shut_port_is_explained_with_the_command_of_the_machines_firewall() {
        for (firewall, address, want) in [
            (
                "ufw",
                "192.0.2.1:2377",
                "'ufw allow 2377/tcp && ufw allow 2378/udp'",
            ),
            (
                "firewalld",
                "192.0.2.1:99",
                "=99/tcp && firewall-cmd --permanent --add-port=2378/udp && firewall-cmd --reload'",
            ),
            ("iptables", "[2001:db8::1]:2377", "'ip6tables -I INPUT"),
            (
                "nftables inet own in",
                "192.0.2.1:2377",
                "'nft insert rule inet own in tcp dport { 2377 } accept && nft insert rule inet own in udp",
            ),
            (
                "",
                "192.0.2.1:2377",
                "allow TCP port 2377 and UDP port 2378 in that of its provider",
            ),
        ] {
            let text = explain_shut(
                "a",
                "b",
                address.parse().unwrap(),
                Firewall::parse(firewall).as_ref(),
                Some(2378),
            );
            assert!(text.contains(want), "{text}");
        }
    }
}
