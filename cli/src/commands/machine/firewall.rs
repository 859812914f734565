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

    /// Returns the instruction to open TCP ports.
    pub(super) fn instruction(&self, ports: &[u16], is_ipv6: bool) -> String {
        let list = ports
            .iter()
            .map(u16::to_string)
            .collect::<Vec<_>>()
            .join(",");
        match self {
            Self::Ufw => format!("run 'ufw allow {list}/tcp' there"),
            Self::Firewalld => {
                let flags: Vec<_> = ports
                    .iter()
                    .map(|port| format!("--add-port={port}/tcp"))
                    .collect();
                format!(
                    "run 'firewall-cmd --permanent {} && firewall-cmd --reload' there",
                    flags.join(" ")
                )
            }
            Self::Iptables => {
                let program = if is_ipv6 { "ip6tables" } else { "iptables" };
                format!(
                    "run '{program} -I INPUT -p tcp -m multiport --dports {list} -j ACCEPT' there and save the rule"
                )
            }
            Self::Nftables(chain) => {
                format!(
                    "run 'nft insert rule {chain} tcp dport {{ {list} }} accept' there and save the rule"
                )
            }
        }
    }
}

/// Explains that `from` cannot connect to the machine `to`, and what to do about it.
pub(super) fn explain_shut(
    from: &str,
    to: &str,
    address: SocketAddr,
    firewall: Option<&Firewall>,
) -> String {
    let port = address.port();
    let remedy = match firewall {
        Some(firewall) => format!(
            "{to} has a firewall: {}.",
            firewall.instruction(&[port], address.is_ipv6())
        ),
        None => format!(
            "No firewall was found on {to}: allow TCP port {port} in that of its provider or router."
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
            ("ufw", "192.0.2.1:2377", "'ufw allow 2377/tcp'"),
            (
                "firewalld",
                "192.0.2.1:99",
                "--permanent --add-port=99/tcp && firewall-cmd --reload'",
            ),
            ("iptables", "[2001:db8::1]:2377", "'ip6tables -I INPUT"),
            (
                "nftables inet own in",
                "192.0.2.1:2377",
                "'nft insert rule inet own in tcp dport { 2377 } accept'",
            ),
            (
                "",
                "192.0.2.1:2377",
                "allow TCP port 2377 in that of its provider",
            ),
        ] {
            let text = explain_shut(
                "a",
                "b",
                address.parse().unwrap(),
                Firewall::parse(firewall).as_ref(),
            );
            assert!(text.contains(want), "{text}");
        }
    }
}
