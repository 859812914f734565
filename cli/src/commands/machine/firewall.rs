//! The commands that open a port. They are only printed, because the operator owns the firewall.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};

use crate::table::printable;

/// The ports of HTTP and HTTPS.
const WEB_PORTS: [u16; 2] = [80, 443];

/// The tool that filters a machine's incoming packets.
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

    fn commands(&self, rules: &[Rule]) -> Vec<String> {
        match self {
            Self::Ufw => rules.iter().flat_map(Rule::ufw).collect(),
            Self::Firewalld => rules.iter().map(Rule::firewalld).collect(),
            Self::Iptables => rules.iter().flat_map(Rule::iptables).collect(),
            Self::Nftables(chain) => rules
                .iter()
                .filter_map(|rule| rule.nftables(chain))
                .collect(),
        }
    }
}

/// Who may connect to the cluster's ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Sources {
    /// Empty while there is no other node.
    Nodes(BTreeSet<IpAddr>),
    /// The address of the machine with this name is not known.
    Anywhere { unknown: String },
}

/// The inbound traffic that one machine must allow.
#[derive(Debug, Clone)]
pub(super) struct Opening {
    /// The machine's name in messages.
    pub(super) name: String,
    pub(super) firewall: Option<Firewall>,
    pub(super) tcp_port: u16,
    pub(super) udp_port: Option<u16>,
    pub(super) sources: Sources,
    /// True if the HTTP and HTTPS ports are opened too.
    pub(super) has_web_ports: bool,
}

impl Opening {
    /// Explains that `from` cannot connect to the machine, and how to fix that. If the TCP port is blocked, the
    /// WireGuard port is assumed to be blocked too.
    pub(super) fn explain_shut(&self, from: &str, address: SocketAddr) -> String {
        let name = &self.name;
        let mut ports = format!("TCP port {}", address.port());
        if let Some(port) = self.udp_port {
            ports += &format!(" and UDP port {port}");
        }
        if let Sources::Nodes(addresses) = &self.sources
            && !addresses.is_empty()
        {
            ports += &format!(" from {}", join(addresses, ", "));
        }

        let remedy = match self.remedy() {
            Some(remedy) => {
                format!("{remedy}\nIf its provider has a firewall too, allow {ports} in that one.")
            }
            None => format!(
                "No firewall was found on {name}: allow {ports} in that of its provider or router."
            ),
        };
        format!(
            "{from} cannot connect to {name} at {address}.\n{remedy}\nIf other machines reach it by another address, \
             set advertise-addr in its /etc/shoal/shoald.toml and restart shoald."
        )
    }

    /// Returns a sentence with the commands, if the machine has a firewall.
    pub(super) fn remedy(&self) -> Option<String> {
        let instruction = self.instruction()?;
        Some(format!("{} has a firewall: {instruction}.", self.name))
    }

    /// Prints the commands as a progress message, if the machine has a firewall.
    pub(super) fn mention(&self) {
        if let Some(notice) = self.notice() {
            eprintln!("{}", printable(&notice));
        }
    }

    fn notice(&self) -> Option<String> {
        let instruction = self.instruction()?;
        let who = match &self.sources {
            Sources::Nodes(addresses) if addresses.is_empty() => "visitors of websites",
            Sources::Nodes(_) | Sources::Anywhere { .. } => "other nodes and visitors of websites",
        };
        Some(format!(
            "{}: it has a firewall; to let {who} in, {instruction}",
            self.name
        ))
    }

    fn instruction(&self) -> Option<String> {
        let firewall = self.firewall.as_ref()?;
        let commands = firewall.commands(&self.rules()).join(" && ");
        if commands.is_empty() {
            return None;
        }

        let instruction = match firewall {
            Firewall::Ufw => format!("run '{commands}' there"),
            Firewall::Firewalld => format!("run '{commands} && firewall-cmd --reload' there"),
            Firewall::Iptables | Firewall::Nftables(_) => {
                format!("run '{commands}' there and save the rules")
            }
        };

        match &self.sources {
            Sources::Nodes(_) => Some(instruction),
            Sources::Anywhere { unknown } => Some(format!(
                "{instruction} (this admits any address, as the one that {unknown} connects from is not known)"
            )),
        }
    }

    fn rules(&self) -> Vec<Rule> {
        let mut groups = Vec::new();
        match &self.sources {
            Sources::Nodes(addresses) => {
                let (ipv4, ipv6) = addresses.iter().partition(|address| address.is_ipv4());
                groups.extend([ipv4, ipv6]);
                groups.retain(|group: &Vec<IpAddr>| !group.is_empty());
            }
            Sources::Anywhere { .. } => groups.push(Vec::new()),
        }

        let mut rules = Vec::new();
        for sources in groups {
            rules.push(Rule::new("tcp", &[self.tcp_port], &sources));
            if let Some(port) = self.udp_port {
                rules.push(Rule::new("udp", &[port], &sources));
            }
        }
        if self.has_web_ports {
            rules.push(Rule::new("tcp", &WEB_PORTS, &[]));
        }
        rules
    }
}

struct Rule {
    protocol: &'static str,
    ports: Vec<u16>,
    /// Addresses of one family. If empty, any source of either family is allowed.
    sources: Vec<IpAddr>,
}

impl Rule {
    fn new(protocol: &'static str, ports: &[u16], sources: &[IpAddr]) -> Self {
        Self {
            protocol,
            ports: ports.to_vec(),
            sources: sources.to_vec(),
        }
    }

    fn ufw(&self) -> Vec<String> {
        let protocol = self.protocol;
        let ports = join(&self.ports, ",");
        if self.sources.is_empty() {
            return vec![format!("ufw allow {ports}/{protocol}")];
        }

        self.sources
            .iter()
            .map(|source| format!("ufw allow proto {protocol} from {source} to any port {ports}"))
            .collect()
    }

    fn firewalld(&self) -> String {
        let protocol = self.protocol;
        let mut flags = Vec::new();
        for port in &self.ports {
            if self.sources.is_empty() {
                flags.push(format!("--add-port={port}/{protocol}"));
            }
            for source in &self.sources {
                let family = if source.is_ipv4() { "ipv4" } else { "ipv6" };
                let rule = format!(
                    "rule family={family} source address={source} port port={port} protocol={protocol} accept"
                );
                flags.push(format!(r#"--add-rich-rule="{rule}""#));
            }
        }
        format!("firewall-cmd --permanent {}", flags.join(" "))
    }

    fn iptables(&self) -> Vec<String> {
        let ports = join(&self.ports, ",");
        let rest = format!(
            "-p {} -m multiport --dports {ports} -j ACCEPT",
            self.protocol
        );

        let sources = join(&self.sources, ",");
        match self.sources.first() {
            Some(IpAddr::V4(_)) => vec![format!("iptables -I INPUT -s {sources} {rest}")],
            Some(IpAddr::V6(_)) => vec![format!("ip6tables -I INPUT -s {sources} {rest}")],
            None => vec![
                format!("iptables -I INPUT {rest}"),
                format!("ip6tables -I INPUT {rest}"),
            ],
        }
    }

    /// Returns `None` if the chain does not see packets of the sources' family.
    fn nftables(&self, chain: &str) -> Option<String> {
        let ports = join(&self.ports, ",");
        let rest = format!("{} dport {{ {ports} }} accept", self.protocol);
        let family = match self.sources.first() {
            Some(IpAddr::V4(_)) => "ip",
            Some(IpAddr::V6(_)) => "ip6",
            None => return Some(format!("nft insert rule {chain} {rest}")),
        };
        if !chain.starts_with("inet ") && !chain.starts_with(&format!("{family} ")) {
            return None;
        }

        let sources = join(&self.sources, ",");
        Some(format!(
            "nft insert rule {chain} {family} saddr {{ {sources} }} {rest}"
        ))
    }
}

fn join(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clusters_ports_admit_the_nodes_and_those_of_websites_everyone() {
        for (firewall, want) in [
            (
                "ufw",
                "ufw allow proto tcp from 192.0.2.2 to any port 2377 && \
                 ufw allow proto tcp from 2001:db8::3 to any port 2377 && ufw allow 80,443/tcp",
            ),
            (
                "firewalld",
                "firewall-cmd --permanent \
                 --add-rich-rule=\"rule family=ipv4 source address=192.0.2.2 port port=2377 protocol=tcp accept\" \
                 && firewall-cmd --permanent \
                 --add-rich-rule=\"rule family=ipv6 source address=2001:db8::3 port port=2377 protocol=tcp accept\" \
                 && firewall-cmd --permanent --add-port=80/tcp --add-port=443/tcp && firewall-cmd --reload",
            ),
            (
                "iptables",
                "iptables -I INPUT -s 192.0.2.2 -p tcp -m multiport --dports 2377 -j ACCEPT && \
                 ip6tables -I INPUT -s 2001:db8::3 -p tcp -m multiport --dports 2377 -j ACCEPT && \
                 iptables -I INPUT -p tcp -m multiport --dports 80,443 -j ACCEPT && \
                 ip6tables -I INPUT -p tcp -m multiport --dports 80,443 -j ACCEPT",
            ),
            (
                "nftables inet own in",
                "nft insert rule inet own in ip saddr { 192.0.2.2 } tcp dport { 2377 } accept && \
                 nft insert rule inet own in ip6 saddr { 2001:db8::3 } tcp dport { 2377 } accept && \
                 nft insert rule inet own in tcp dport { 80,443 } accept",
            ),
            (
                "nftables ip own in",
                "nft insert rule ip own in ip saddr { 192.0.2.2 } tcp dport { 2377 } accept && \
                 nft insert rule ip own in tcp dport { 80,443 } accept",
            ),
        ] {
            let opening = Opening {
                udp_port: None,
                ..opening(firewall, nodes(&["192.0.2.2", "2001:db8::3"]))
            };
            let instruction = opening.instruction().unwrap();
            assert_eq!(instruction.split('\'').nth(1), Some(want));
        }
    }

    #[test]
    fn a_single_machine_opens_only_the_ports_of_websites() {
        assert_eq!(
            opening("ufw", nodes(&[])).notice().unwrap(),
            "b: it has a firewall; to let visitors of websites in, run 'ufw allow 80,443/tcp' there"
        );
    }

    #[test]
    fn a_shut_port_is_explained_with_the_firewalls_of_machine_and_provider() {
        let anywhere = Sources::Anywhere {
            unknown: "a".to_owned(),
        };
        for (firewall, sources, want) in [
            (
                "ufw",
                nodes(&["192.0.2.2"]),
                "If its provider has a firewall too, allow TCP port 2377 and UDP port 2378 from 192.0.2.2 in that one",
            ),
            (
                "",
                nodes(&["192.0.2.2"]),
                "allow TCP port 2377 and UDP port 2378 from 192.0.2.2 in that of its provider",
            ),
            (
                "ufw",
                anywhere,
                "'ufw allow 2377/tcp && ufw allow 2378/udp && ufw allow 80,443/tcp' there (this admits any address",
            ),
        ] {
            let address = "192.0.2.1:2377".parse().unwrap();
            let text = opening(firewall, sources).explain_shut("a", address);
            assert!(text.contains(want), "{text}");
        }
    }

    fn opening(firewall: &str, sources: Sources) -> Opening {
        Opening {
            name: "b".to_owned(),
            firewall: Firewall::parse(firewall),
            tcp_port: 2377,
            udp_port: Some(2378),
            sources,
            has_web_ports: true,
        }
    }

    fn nodes(addresses: &[&str]) -> Sources {
        Sources::Nodes(addresses.iter().map(|text| text.parse().unwrap()).collect())
    }
}
