//! Decides which sources the firewall of each machine must allow when machines join a cluster.
//!
//! A machine named on the command line must allow all others. Any other member must allow only the named ones, because
//! it already allows the rest.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use shoal_protocol::docker_api::Node;
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::cluster::Cluster;
use super::facts::Facts;
use super::firewall::{Opening, Sources};
use super::host::{Host, read_facts};
use super::shell::Shell;
use crate::client::{Remote, SOCKET_DEFAULT};
use crate::error::CliError;

/// Timeout for resolving the name by which ssh reaches a machine.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The machines named on the command line, each with the traffic that it must allow.
pub(super) struct Openings {
    named: Vec<(Machine, Opening)>,
}

impl Openings {
    /// Computes, for each of `hosts`, the ports that its firewall must open and the source addresses to allow.
    /// `is_outbound_only` means that these hosts may be behind NAT.
    pub(super) async fn plan(
        cluster: &Cluster,
        hosts: &mut [(Remote, Host)],
        is_outbound_only: bool,
    ) -> Result<Self, CliError> {
        let mut machines = Vec::new();
        for (remote, host) in hosts.iter_mut() {
            let addresses = own_addresses(cluster, host).await?;
            let mut machine = Machine::new(&host.shell.name, addresses, Some(remote)).await;
            machine.is_outbound_only = is_outbound_only;
            machines.push(machine);
        }
        for node in &cluster.nodes {
            if hosts.iter().all(|(_, host)| host.facts.node != node.id) {
                machines.push(Machine::of_member(cluster, node).await);
            }
        }

        let mut named = Vec::new();
        for ((_, host), machine) in hosts.iter().zip(&machines) {
            let others = machines
                .iter()
                .filter(|other| !std::ptr::eq(*other, machine));
            named.push((machine.clone(), host.opening(machine.admit(others))));
        }
        Ok(Self { named })
    }

    /// Returns the traffic that the named machine `host` must allow.
    pub(super) fn of_host(&self, host: &Host) -> &Opening {
        self.find(&host.shell.name)
            .expect("the plan has all machines of the command")
    }

    /// Returns the traffic that a member must allow. Logs in to it unless it is one of the named machines.
    pub(super) async fn of_member(&self, cluster: &Cluster, node: &Node) -> Opening {
        let login = cluster.login(node).map(Remote::authority);
        if let Some(opening) = login.and_then(|name| self.find(&name)) {
            return opening.clone();
        }

        let facts = facts_of(cluster, node).await;
        let facts = facts.unwrap_or_else(|| Facts::parse(""));
        let machine = Machine::of_member(cluster, node).await;
        Opening {
            sources: machine.admit(self.named.iter().map(|(named, _)| named)),
            name: machine.name,
            firewall: facts.firewall,
            tcp_port: facts.port,
            udp_port: facts.wireguard_port,
            has_web_ports: false,
        }
    }

    /// Returns the commands for the named machines that have a firewall, other than those in `explained`.
    pub(super) fn remedies(&self, explained: &[String]) -> Vec<String> {
        self.named
            .iter()
            .filter(|(machine, _)| !explained.contains(&machine.name))
            .filter_map(|(_, opening)| opening.remedy())
            .collect()
    }

    /// Prints how to open the ports of the named machines. Most of those ports cannot be probed.
    pub(super) fn mention(&self) {
        for (_, opening) in &self.named {
            opening.mention();
        }
    }

    fn find(&self, name: &str) -> Option<&Opening> {
        let (_, opening) = self.named.iter().find(|(named, _)| named.name == name)?;
        Some(opening)
    }
}

/// A machine, and the addresses from which it connects to others.
#[derive(Debug, Clone)]
struct Machine {
    name: String,
    addresses: BTreeSet<IpAddr>,
    is_outbound_only: bool,
}

impl Machine {
    /// Behind 1:1 NAT a machine knows only its private address; its public address is the one that ssh connects to.
    async fn new(name: &str, addresses: BTreeSet<IpAddr>, login: Option<&Remote>) -> Self {
        let mut machine = Self {
            name: name.to_owned(),
            addresses,
            is_outbound_only: false,
        };

        if !machine.has_public_address()
            && let Some(login) = login
        {
            let public = public_addresses(login).await;
            machine.addresses.extend(public.unwrap_or_default());
        }
        machine
    }

    async fn of_member(cluster: &Cluster, node: &Node) -> Self {
        let addresses = node.status.addr.parse().into_iter().collect();
        Self::new(&node.description.hostname, addresses, cluster.login(node)).await
    }

    /// Returns the sources that this machine must allow for `others` to connect.
    fn admit<'a>(&self, others: impl Iterator<Item = &'a Self>) -> Sources {
        let mut addresses = BTreeSet::new();
        for other in others {
            let is_outside = other.is_outbound_only || !self.has_private_address();
            if other.addresses.is_empty() || is_outside && !other.has_public_address() {
                return Sources::Anywhere {
                    unknown: other.name.clone(),
                };
            }
            addresses.extend(&other.addresses);
        }
        Sources::Nodes(addresses)
    }

    fn has_public_address(&self) -> bool {
        self.addresses.iter().any(|address| !is_private(*address))
    }

    fn has_private_address(&self) -> bool {
        self.addresses.iter().any(|address| is_private(*address))
    }
}

/// Returns the source addresses of a machine's routes to the managers, and the address that it advertises as a member.
async fn own_addresses(cluster: &Cluster, host: &mut Host) -> Result<BTreeSet<IpAddr>, CliError> {
    let mut addresses = BTreeSet::new();
    for node in &cluster.nodes {
        let Ok(address) = node.status.addr.parse::<IpAddr>() else {
            continue;
        };

        if node.id == host.facts.node {
            addresses.insert(address);
        } else if node.manager_status.is_some() {
            let request = format!("source_address {address}");
            let source = host.shell.request("look at the routes", &request).await?;
            addresses.extend(source.parse::<IpAddr>());
        }
    }
    Ok(addresses)
}

async fn public_addresses(login: &Remote) -> Option<Vec<IpAddr>> {
    let host = login.real_host().await?;
    let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host((host, 0))).await else {
        return None;
    };

    let mut addresses: Vec<IpAddr> = found.map(|address| address.ip()).collect();
    addresses.retain(|address| !address.is_loopback() && !is_private(*address));
    Some(addresses)
}

/// Sources: RFC 1918; RFC 6598, whose range Tailscale uses; RFC 4193.
pub(super) fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            address.is_private() || matches!(address.octets(), [100, 64..=127, ..])
        }
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// Returns the facts of a member, if the user can become root there.
async fn facts_of(cluster: &Cluster, node: &Node) -> Option<Facts> {
    let login = cluster.logins.get(&node.id)?;
    let mut shell = Shell::open(login.as_ref()).await.ok()?;
    shell.become_root().await.ok()?;
    read_facts(&mut shell, SOCKET_DEFAULT).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_admits_any_address_only_if_that_of_another_is_not_known() {
        let translated = "10.0.0.2 192.0.2.2";
        for (name, own, other, is_outbound_only, is_known) in [
            ("public addresses", "192.0.2.1", "192.0.2.2", false, true),
            ("a private network", "10.0.0.1", "10.0.0.2", false, true),
            ("1:1 NAT", "192.0.2.1", translated, false, true),
            ("behind NAT", "192.0.2.1", "192.168.1.2", false, false),
            ("said to be behind NAT", "10.0.0.1", "10.0.0.2", true, false),
            ("only a firewall", "192.0.2.1", "192.0.2.2", true, true),
            ("no address", "10.0.0.1", "", false, false),
        ] {
            let other = machine(other, is_outbound_only);
            let want = match is_known {
                true => Sources::Nodes(other.addresses.clone()),
                false => Sources::Anywhere {
                    unknown: other.name.clone(),
                },
            };
            let sources = machine(own, false).admit([&other].into_iter());
            assert_eq!(sources, want, "{name}");
        }
    }

    fn machine(addresses: &str, is_outbound_only: bool) -> Machine {
        let addresses = addresses.split_whitespace();
        Machine {
            name: "n2".to_owned(),
            addresses: addresses.map(|text| text.parse().unwrap()).collect(),
            is_outbound_only,
        }
    }
}
