//! The overlay network plan of one node: the routes for its containers' packets, and the DNS names that they can
//! resolve.
//!
//! [`addresses`] assigns addresses to containers, and [`plan`] derives everything else from the replicated state. The
//! daemon compares a [`Plan`] with what is set up, and applies the difference.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};
use shoal_protocol::network::address::Share;
use shoal_protocol::network::ipv6::Ipv6Subnet;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::{NodeId, ObjectId, TaskId};

/// Prefix of the name that resolves to all tasks of a service, instead of its virtual address. Source: Docker.
const TASKS_PREFIX: &str = "tasks.";

pub mod addresses;
pub mod backlog;
pub mod names;
pub mod paths;
pub mod plan;
pub mod quarantine;
pub mod standalone;

pub use names::Lookup;
use names::{Caller, NameTable, StackNames};

/// Default limit for the size of a packet, in bytes: what fits into a packet of 1500 bytes between nodes after
/// encryption.
pub const MTU_DEFAULT: u16 = 1420;

/// The attachment of one container to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// ID of the network.
    pub network: ObjectId,
    /// Name of the network.
    pub name: String,
    /// IPv4 address of the container in the network.
    pub address: Ipv4Addr,
    /// Address block of the network that contains the container's address.
    pub subnet: Subnet,
    /// Address at which the container reaches its node. No container has this address on any node.
    pub gateway: Ipv4Addr,
    /// IPv6 block of the network, if it has one. The IPv6 addresses of container and gateway are derived from their
    /// IPv4 addresses.
    pub ipv6: Option<Ipv6Subnet>,
    /// Upper bound on the size of a packet in bytes.
    pub mtu: u16,
    /// True if the network has no connection to the outside.
    pub is_internal: bool,
}

/// Everything that a node has to set up for the networks of its containers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// Networks that containers of this node are attached to.
    pub networks: BTreeMap<ObjectId, PlannedNetwork>,
    /// Address blocks in those networks that belong to other nodes. No two blocks overlap.
    pub remote_shares: BTreeMap<Share, NodeId>,
    /// Addresses of tasks that have exited or were replaced on a lost node, and that no container has reused since.
    /// Connections to them are reset.
    pub gone: BTreeSet<Ipv4Addr>,
    /// DNS servers for names that no network knows, for containers that do not use those of the machine. With an empty
    /// list such names are not looked up, since the container reaches nothing outside its networks.
    pub servers: BTreeMap<TaskId, Vec<String>>,
    /// Local tasks that can respond to IPv6 clients: the address at which this node reaches each, with its IPv4 address
    /// in its network with IPv6.
    pub ipv6_tasks: BTreeMap<IpAddr, Ipv4Addr>,
    /// What decides the answers of each local task.
    pub callers: BTreeMap<TaskId, Caller>,
    /// The nodes to which the kernel may carry packets.
    pub paths: paths::PathPlan,
    /// True while a restarted daemon lacks the reports of other nodes' tasks. Names are then resolved by this plan, but
    /// the router keeps what the previous daemon has set up.
    pub is_partial: bool,
}

/// A network that containers of this node are attached to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedNetwork {
    /// Name of the network.
    pub name: String,
    /// True if the network has no connection to the outside.
    pub is_internal: bool,
    /// False if its packets may travel between nodes in the clear.
    pub is_encrypted: bool,
    /// Address block of the network's containers and services.
    pub subnet: Subnet,
    /// Address at which containers reach their node.
    pub gateway: Ipv4Addr,
    /// IPv6 block of the network, if it has one. All other addresses in this struct are IPv4; the IPv6 addresses are
    /// derived from them.
    pub ipv6: Option<Ipv6Subnet>,
    /// Upper bound on the size of a packet in bytes.
    pub mtu: u16,
    /// Containers of this node in the network, by address.
    pub local_containers: BTreeMap<Ipv4Addr, TaskId>,
    /// Virtual addresses of services with the addresses of the tasks behind them; empty if no task is healthy.
    pub services: BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
    /// Addresses of this node's tasks with the virtual address of their service. While that has no healthy task, it
    /// routes each task back to itself, so that a health check which calls the service can succeed.
    pub hairpins: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// For tasks of this node, the names of their own service that resolve to the task's own address, in lower case:
    /// those that its health check calls, so that no other replica responds, and those on which it may listen.
    pub own_names: BTreeMap<TaskId, NameTable>,
    /// Names in lower case with the addresses that they resolve to: one virtual address, or those of tasks.
    pub names: NameTable,
    /// Host names of containers in lower case with their addresses. A service of the same name takes precedence.
    pub hosts: NameTable,
    /// The same names for each stack. Empty if all services of the network belong to the stack for which it was created.
    pub by_stack: BTreeMap<String, StackNames>,
    /// Names of tasks by their addresses.
    pub tasks: BTreeMap<Ipv4Addr, String>,
    /// Stack for which the network was created; empty if there is none.
    pub stack: String,
}

/// A task that containers of this node can find by the name of its service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Neighbour {
    /// Name of a network that contains both the task and a container of this node.
    pub network: String,
    /// Name of the task.
    pub task: String,
    /// Address of the task in that network.
    pub address: IpAddr,
    /// Address of this node in that network.
    pub gateway: IpAddr,
}

impl PlannedNetwork {
    /// Returns a network without containers and services, with the default MTU.
    pub fn new(name: String, subnet: Subnet, gateway: Ipv4Addr) -> Self {
        Self {
            name,
            is_internal: false,
            is_encrypted: true,
            subnet,
            gateway,
            ipv6: None,
            mtu: MTU_DEFAULT,
            local_containers: BTreeMap::new(),
            services: BTreeMap::new(),
            hairpins: BTreeMap::new(),
            own_names: BTreeMap::new(),
            names: BTreeMap::new(),
            hosts: BTreeMap::new(),
            by_stack: BTreeMap::new(),
            tasks: BTreeMap::new(),
            stack: String::new(),
        }
    }

    /// Returns the address of a local container in this network.
    fn address_of(&self, task: TaskId) -> Option<Ipv4Addr> {
        self.local_containers
            .iter()
            .find(|(_, owner)| **owner == task)
            .map(|(address, _)| *address)
    }

    /// Returns the IPv4 address in this network from which an IPv6 address is derived.
    fn ipv4_of(&self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        let ipv4 = self.ipv6?.ipv4_of(address)?;
        self.subnet.contains(ipv4).then_some(ipv4)
    }

    /// Returns the addresses behind one name with [`TASKS_PREFIX`], or behind all such names.
    fn task_addresses(&self, name: Option<&str>) -> BTreeSet<Ipv4Addr> {
        let matching = self.names.iter().filter(|(known, _)| match name {
            Some(name) => *known == name,
            None => known.starts_with(TASKS_PREFIX),
        });
        // Aliases resolve to the same tasks, so addresses are collected in a set.
        matching
            .flat_map(|(_, addresses)| addresses)
            .copied()
            .collect()
    }
}

impl Plan {
    /// Returns the network that contains an address.
    pub fn network_of(&self, address: Ipv4Addr) -> Option<&PlannedNetwork> {
        self.networks
            .values()
            .find(|network| network.subnet.contains(address))
    }

    /// Returns the shares of other nodes, each with its owner and its network.
    pub fn remote_subnets(&self) -> impl Iterator<Item = (NodeId, Subnet, &PlannedNetwork)> {
        self.remote_shares.iter().filter_map(|(share, node)| {
            Some((*node, share.subnet(), self.network_of(share.first)?))
        })
    }

    /// Returns the IPv6 block of the network that contains an IPv4 address, if it has one.
    pub fn ipv6_subnet_of(&self, address: Ipv4Addr) -> Option<Ipv6Subnet> {
        self.network_of(address)?.ipv6
    }

    /// Returns the IPv4 address from which an IPv6 address is derived. An IPv4 address is returned unchanged.
    pub fn ipv4_of(&self, address: IpAddr) -> Option<Ipv4Addr> {
        match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(address) => self
                .networks
                .values()
                .find_map(|network| network.ipv4_of(address)),
        }
    }

    /// Returns the node to whose share an address belongs; `None` if this is the local node or the address is unknown.
    pub fn node_of(&self, address: impl Into<IpAddr>) -> Option<NodeId> {
        let address = self.ipv4_of(address.into())?;
        // Shares do not overlap, so only the last one that begins at or before the address can contain it.
        let upper_bound = Share {
            first: address,
            prefix: u8::MAX,
        };
        let (share, node) = self.remote_shares.range(..=upper_bound).next_back()?;
        share.subnet().contains(address).then_some(*node)
    }

    /// Returns the local container that has an address.
    pub fn container(&self, address: Ipv4Addr) -> Option<TaskId> {
        self.networks
            .values()
            .find_map(|network| network.local_containers.get(&address).copied())
    }

    /// Returns whether a local container is attached to any network.
    pub fn is_attached(&self, task: TaskId) -> bool {
        self.networks_of(task).next().is_some()
    }

    /// Returns the tasks that local containers can find by name: those of one service, or of all services.
    pub fn neighbours(&self, service: Option<&str>) -> Vec<Neighbour> {
        let name = service.map(|service| format!("{TASKS_PREFIX}{}", service.to_ascii_lowercase()));

        let mut neighbours = Vec::new();
        for network in self.networks.values() {
            for address in network.task_addresses(name.as_deref()) {
                let Some(task) = network.tasks.get(&address) else {
                    continue;
                };

                neighbours.push(Neighbour {
                    network: network.name.clone(),
                    task: task.clone(),
                    address: address.into(),
                    gateway: network.gateway.into(),
                });
                if let Some(ipv6) = network.ipv6 {
                    neighbours.push(Neighbour {
                        network: network.name.clone(),
                        task: task.clone(),
                        address: ipv6.ipv6_of(address).into(),
                        gateway: ipv6.ipv6_of(network.gateway).into(),
                    });
                }
            }
        }
        neighbours
    }

    /// Returns the attachments of a local container.
    pub fn attachments_of(&self, task: TaskId) -> Vec<Attachment> {
        let mut attachments = Vec::new();
        for (id, network) in &self.networks {
            let Some(address) = network.address_of(task) else {
                continue;
            };

            attachments.push(Attachment {
                network: *id,
                name: network.name.clone(),
                address,
                subnet: network.subnet,
                gateway: network.gateway,
                ipv6: network.ipv6,
                mtu: network.mtu,
                is_internal: network.is_internal,
            });
        }
        attachments
    }

    fn networks_of(&self, client: TaskId) -> impl Iterator<Item = &PlannedNetwork> {
        self.networks
            .values()
            .filter(move |network| network.address_of(client).is_some())
    }

    /// Returns the IPv6 addresses derived from `addresses`, without those whose network has no IPv6.
    pub fn to_ipv6(&self, addresses: &[Ipv4Addr]) -> Vec<Ipv6Addr> {
        addresses
            .iter()
            .filter_map(|address| Some(self.ipv6_subnet_of(*address)?.ipv6_of(*address)))
            .collect()
    }

    /// Returns the full name of the task at an address, as seen by a container. Returns `Some(None)` if the address is
    /// in a network of the container but belongs to no task, and `None` if it is in none of its networks.
    pub fn reverse_lookup(
        &self,
        client: TaskId,
        address: impl Into<IpAddr>,
    ) -> Option<Option<String>> {
        let address = self.ipv4_of(address.into())?;
        let network = self
            .networks_of(client)
            .find(|network| network.subnet.contains(address))?;

        let task = network.tasks.get(&address);
        Some(task.map(|task| format!("{task}.{}", network.name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKER: TaskId = TaskId(7);

    fn address(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 1, last)
    }

    fn plan() -> Plan {
        let names = [
            ("web", vec![254]),
            ("tasks.web", vec![2, 9]),
            ("web.1.x", vec![2]),
            ("gone", vec![]),
        ];
        let network = PlannedNetwork {
            local_containers: BTreeMap::from([(address(2), ASKER)]),
            names: names
                .map(|(name, of)| (name.to_owned(), of.into_iter().map(address).collect()))
                .into(),
            tasks: BTreeMap::from([(address(2), "web.1.x".to_owned())]),
            ..PlannedNetwork::new(
                "Skynet".to_owned(),
                "10.0.1.0/24".parse().unwrap(),
                address(1),
            )
        };
        let other = PlannedNetwork {
            names: BTreeMap::from([("db".to_owned(), BTreeSet::new())]),
            ..network.clone()
        };
        let other = PlannedNetwork {
            name: "other".to_owned(),
            local_containers: BTreeMap::new(),
            ..other
        };
        let away = [
            (
                Share {
                    first: address(8),
                    prefix: 30,
                },
                NodeId(1),
            ),
            (
                Share {
                    first: address(16),
                    prefix: 32,
                },
                NodeId(2),
            ),
        ];
        let networks = BTreeMap::from([(ObjectId(1), network), (ObjectId(2), other)]);
        Plan {
            networks,
            remote_shares: away.into(),
            ..Plan::default()
        }
    }

    /// Returns the same plan, but with IPv6 in the first network.
    fn with_ipv6() -> Plan {
        let mut plan = plan();
        plan.networks.get_mut(&ObjectId(1)).unwrap().ipv6 = Some("fd00:1::/64".parse().unwrap());
        plan
    }

    fn ipv6(last: u16) -> Ipv6Addr {
        Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0x0a00, 0x0100 + last)
    }

    #[test]
    fn a_container_has_an_attachment_in_each_of_its_networks() {
        let plan = with_ipv6();
        let places = plan.attachments_of(ASKER);
        let [attachment] = &places[..] else {
            panic!("{places:?}")
        };
        assert_eq!(
            (attachment.network, &*attachment.name, attachment.address),
            (ObjectId(1), "Skynet", address(2))
        );
        assert_eq!(
            (
                attachment.gateway,
                attachment.mtu,
                attachment.ipv6.is_some()
            ),
            (address(1), MTU_DEFAULT, true)
        );
        assert_eq!(plan.attachments_of(TaskId(8)), []);
    }

    #[test]
    fn ipv6_addresses_resolve_and_route_like_ipv4() {
        let (plan, without) = (with_ipv6(), plan());
        assert_eq!(
            plan.to_ipv6(&[address(9), Ipv4Addr::new(10, 0, 2, 9)]),
            [ipv6(9)],
            "the second is in no network"
        );
        assert_eq!(without.to_ipv6(&[address(9)]), [] as [Ipv6Addr; 0]);
        assert_eq!(
            (plan.node_of(ipv6(8)), without.node_of(ipv6(8))),
            (Some(NodeId(1)), None)
        );
        assert_eq!(
            plan.reverse_lookup(ASKER, ipv6(2)),
            Some(Some("web.1.x.Skynet".to_owned()))
        );
        let elsewhere = Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0x0a00, 0x0202);
        assert_eq!(
            (
                plan.ipv4_of(elsewhere.into()),
                plan.reverse_lookup(ASKER, elsewhere)
            ),
            (None, None)
        );
    }

    #[test]
    fn containers_resolve_names_of_their_own_networks() {
        let plan = plan();
        for (name, want) in [
            ("web", Some(vec![254])),
            ("WEB.", Some(vec![254])),
            ("tasks.web", Some(vec![2, 9])),
            ("web.skynet", Some(vec![254])),
            ("web.1.x.skynet.", Some(vec![2])),
            ("gone", Some(vec![])),
            ("db", None),
            ("web.other", None),
            ("skynet", None),
            ("example.org", None),
        ] {
            let want = want.map_or(Lookup::Unknown, |want| {
                Lookup::Addresses(want.into_iter().map(address).collect())
            });
            assert_eq!(plan.resolve(ASKER, name), want, "{name}");
        }
        assert_eq!(
            plan.resolve(TaskId(8), "web"),
            Lookup::Unknown,
            "it is in no network"
        );
        for (last, want) in [(2, Some(Some("web.1.x.Skynet"))), (3, Some(None))] {
            assert_eq!(
                plan.reverse_lookup(ASKER, address(last)),
                want.map(|name| name.map(str::to_owned)),
                "{last}"
            );
        }
        assert_eq!(plan.reverse_lookup(ASKER, Ipv4Addr::new(10, 0, 2, 2)), None);
    }

    #[test]
    fn a_name_in_several_networks_resolves_in_only_one() {
        let network =
            |name: &str, third: u8, stack: &str, names: &[(&str, u8)], hosts: &[(&str, u8)]| {
                let address = |last| Ipv4Addr::new(10, 0, third, last);
                let map = |names: &[(&str, u8)]| {
                    names
                        .iter()
                        .map(|(name, last)| ((*name).to_owned(), BTreeSet::from([address(*last)])))
                        .collect()
                };
                PlannedNetwork {
                    local_containers: BTreeMap::from([(address(2), ASKER)]),
                    names: map(names),
                    hosts: map(hosts),
                    stack: stack.to_owned(),
                    ..PlannedNetwork::new(name.to_owned(), Subnet::new(address(0), 24), address(1))
                }
            };
        let networks = [
            network(
                "a-proxy",
                1,
                "",
                &[("db", 5), ("cache", 6)],
                &[("rabbit-1", 7)],
            ),
            network(
                "shop_default",
                2,
                "shop",
                &[("db", 5), ("rabbit-1", 8)],
                &[("f00", 9), ("db", 9)],
            ),
        ];
        let networks = (1..).map(ObjectId).zip(networks).collect();
        let shared = Plan {
            networks,
            ..Plan::default()
        };
        let own = Plan {
            callers: BTreeMap::from([(
                ASKER,
                Caller {
                    stack: "shop".to_owned(),
                    ..Caller::default()
                },
            )]),
            ..shared.clone()
        };
        for (plan, name, third, last) in [
            (&own, "db", 2, 5),
            (&own, "db.a-proxy", 1, 5),
            (&own, "cache", 1, 6),
            (&shared, "db", 1, 5),
            (&shared, "rabbit-1", 2, 8), // a service comes before a host name
            (&shared, "F00", 2, 9),
        ] {
            let want = Lookup::Addresses(vec![Ipv4Addr::new(10, 0, third, last)]);
            assert_eq!(plan.resolve(ASKER, name), want, "{name}");
        }
    }

    #[test]
    fn neighbours_are_the_tasks_that_names_resolve_to() {
        let plan = plan();
        let found = |service| {
            plan.neighbours(service)
                .into_iter()
                .map(|found| found.address)
                .collect::<Vec<_>>()
        };
        let task = |last| vec![IpAddr::V4(address(last))];
        assert_eq!(
            (found(Some("Web")), found(None), found(Some("db"))),
            (task(2), task(2), vec![])
        );
        assert_eq!(plan.neighbours(None)[0].gateway, address(1));
        let pairs: Vec<_> = with_ipv6()
            .neighbours(None)
            .into_iter()
            .map(|found| (found.address, found.gateway))
            .collect();
        assert_eq!(
            pairs,
            [
                (address(2).into(), address(1).into()),
                (ipv6(2).into(), ipv6(1).into())
            ]
        );
    }

    #[test]
    fn packets_go_to_the_node_whose_share_they_are_for() {
        let plan = plan();
        let want = [
            (7, None),
            (8, Some(1)),
            (11, Some(1)),
            (12, None),
            (16, Some(2)),
            (17, None),
        ];
        for (last, want) in want {
            assert_eq!(plan.node_of(address(last)), want.map(NodeId), "{last}");
        }
        assert_eq!(
            (plan.container(address(2)), plan.container(address(3))),
            (Some(ASKER), None)
        );
    }
}
