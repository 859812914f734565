//! Chooses the source address from which a node connects to a task on behalf of a published port's client.
//!
//! Programs grant access by that address, so a stranger must never appear with a private one.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use shoal_protocol::network::subnet::Subnet;

/// First address of the block from which stand-ins are taken. No host has an address in it, since RFC 7526 has retired
/// 192.88.99.0/24, and libraries class it as public. Many class 240.0.0.0/4 and the documentation blocks as private.
const STAND_INS_FIRST: Ipv4Addr = Ipv4Addr::new(192, 88, 99, 128);

/// Prefix length of that block. The lower half of the /24 has the addresses that 6to4 and 6a44 relays once used.
const STAND_INS_PREFIX: u8 = 25;

/// The source addresses to which a task's replies come back to its node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Replies {
    /// Only those of the node itself.
    #[default]
    ToNode,
    /// Also the stand-ins.
    ToStandIns,
    /// All IPv4 addresses.
    ToClients,
}

/// The address that a task sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The node's own, which is private.
    Node,
    /// The client's own.
    Client(Ipv4Addr),
    /// A public address that stands in for one that cannot be passed on.
    StandIn(Ipv4Addr),
}

/// What decides where the replies of a node's tasks go.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Routing {
    /// What the node has set up for replies.
    pub replies: Replies,
    /// Subnets of the machine's interfaces, including the bridges of containers.
    pub machine_subnets: Vec<Subnet>,
    /// Subnets of the overlay networks that have containers on this node.
    pub overlay_subnets: Vec<Subnet>,
    /// True if replies to IPv6 clients come back to the node.
    pub has_ipv6_replies: bool,
    /// For each task with IPv6, the IPv6 address at which the node reaches it.
    pub ipv6_tasks: BTreeMap<IpAddr, Ipv6Addr>,
    /// The IPv6 address from which the node's own containers call it.
    pub ipv6_router: Option<Ipv6Addr>,
}

impl Routing {
    /// Returns the address with which `client` appears to the task at `task`.
    pub fn source(&self, client: IpAddr, task: IpAddr) -> Source {
        let client = client.to_canonical();
        let IpAddr::V4(task) = task else {
            return Source::Node;
        };
        if client.is_loopback() || task.is_loopback() || self.replies == Replies::ToNode {
            return Source::Node;
        }

        match client {
            IpAddr::V4(client) if self.returns_replies(client, task) => Source::Client(client),
            IpAddr::V4(client) if client.is_private() => Source::Node,
            IpAddr::V4(client) => Source::StandIn(stand_in(client.to_bits().into())),
            IpAddr::V6(client) => Source::StandIn(stand_in(network_of(client))),
        }
    }

    /// Returns the source and the destination of a connection by which the task at `task` sees an IPv6 client's own
    /// address. `None` if there is no such way.
    pub fn ipv6_way(&self, client: IpAddr, task: IpAddr) -> Option<(Ipv6Addr, Ipv6Addr)> {
        let IpAddr::V6(client) = client.to_canonical() else {
            return None;
        };
        let is_routable = !client.is_loopback()
            && !client.is_unicast_link_local()
            && Some(client) != self.ipv6_router;

        let destination = self.ipv6_tasks.get(&task)?;
        (self.has_ipv6_replies && is_routable).then_some((client, *destination))
    }

    /// Returns whether a task's replies to `client` pass through its node. A task sends those for its own subnets
    /// directly.
    fn returns_replies(&self, client: Ipv4Addr, task: Ipv4Addr) -> bool {
        let mut bridges = self
            .machine_subnets
            .iter()
            .filter(|subnet| subnet.contains(task));
        let mut overlays = self.overlay_subnets.iter();

        self.replies == Replies::ToClients
            && !bridges.any(|subnet| subnet.contains(client))
            && !overlays.any(|subnet| subnet.contains(client))
    }
}

/// Returns the block of all stand-ins.
pub fn stand_ins() -> Subnet {
    Subnet::new(STAND_INS_FIRST, STAND_INS_PREFIX)
}

/// Returns the stand-in of a client. It is the same on every node, so that a task can ban a client or limit its rate.
fn stand_in(client: u64) -> Ipv4Addr {
    // Fibonacci hashing: Knuth, The Art of Computer Programming, volume 3, section 6.4.
    let hash = client.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let index = (hash >> 32) as u32 >> STAND_INS_PREFIX;
    stand_ins().host(index)
}

/// Returns the first 64 bits of an address. A client can choose the others freely.
fn network_of(client: Ipv6Addr) -> u64 {
    (client.to_bits() >> 64) as u64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn source(replies: Replies, client: &str, task: &str) -> String {
        let subnets = |subnets: &[&str]| subnets.iter().map(|text| text.parse().unwrap()).collect();
        let routing = Routing {
            replies,
            machine_subnets: subnets(&["192.168.1.0/24", "10.212.7.0/24", "172.17.0.0/16"]),
            overlay_subnets: subnets(&["10.248.0.0/24", "11.0.0.0/24"]),
            ..Routing::default()
        };
        match routing.source(client.parse().unwrap(), task.parse().unwrap()) {
            Source::Node => "node".to_owned(),
            Source::Client(address) => address.to_string(),
            Source::StandIn(address) => {
                assert!(stand_ins().contains(address), "{address}");
                "stand-in".to_owned()
            }
        }
    }

    #[test]
    fn a_task_sees_its_client_or_an_address_that_is_no_more_trusted() {
        use Replies::*;
        for (replies, client, task, want) in [
            (ToClients, "203.0.113.9", "10.212.7.2", "203.0.113.9"),
            (ToClients, "::ffff:203.0.113.9", "172.17.0.2", "203.0.113.9"),
            (ToClients, "192.168.1.5", "10.212.7.2", "192.168.1.5"),
            (ToClients, "172.17.0.3", "10.212.7.2", "172.17.0.3"),
            (ToClients, "2001:db8::9", "10.212.7.2", "stand-in"),
            (ToClients, "fd00::9", "10.212.7.2", "stand-in"),
            (ToClients, "127.0.0.1", "10.212.7.2", "node"),
            (ToClients, "::1", "10.212.7.2", "node"),
            (ToClients, "10.212.7.3", "10.212.7.2", "node"),
            (ToClients, "172.17.0.3", "172.17.0.2", "node"),
            (ToClients, "10.248.0.9", "10.212.7.2", "node"),
            (ToClients, "11.0.0.9", "10.212.7.2", "stand-in"),
            (ToStandIns, "203.0.113.9", "10.212.7.2", "stand-in"),
            (ToStandIns, "2001:db8::9", "10.212.7.2", "stand-in"),
            (ToStandIns, "192.168.1.5", "10.212.7.2", "node"),
            (ToNode, "203.0.113.9", "10.212.7.2", "node"),
        ] {
            let found = source(replies, client, task);
            assert_eq!(found, want, "{replies:?}: {client} to {task}");
        }
    }

    #[test]
    fn a_task_with_ipv6_sees_the_ipv6_clients_that_its_replies_can_reach() {
        let routing = Routing {
            has_ipv6_replies: true,
            ipv6_tasks: BTreeMap::from([([10, 212, 7, 2].into(), "fd01::1:0:2".parse().unwrap())]),
            ipv6_router: "fd01::2".parse().ok(),
            ..Routing::default()
        };
        for (client, task, want) in [
            ("2001:db8::9", 2, true),
            ("2001:db8::9", 3, false),
            ("::ffff:203.0.113.9", 2, false),
            ("::1", 2, false),
            ("fe80::9", 2, false),
            ("fd01::2", 2, false),
        ] {
            let way = routing.ipv6_way(client.parse().unwrap(), [10, 212, 7, task].into());
            assert_eq!(way.is_some(), want, "{client} to task {task}");
        }
    }

    #[test]
    fn a_client_keeps_its_stand_in_and_others_get_different_ones() {
        let of = |client: &str| stand_in(network_of(client.parse().unwrap()));
        assert_eq!(of("2001:db8:0:1::1"), of("2001:db8:0:1:dead:beef:0:7"));

        let neighbours = (0..1000).map(|number| of(&format!("2001:db8:0:{number:x}::1")));
        assert_eq!(BTreeSet::from_iter(neighbours).len(), 128);
    }
}
