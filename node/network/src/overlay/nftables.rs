//! The router's nftables rules: load balancing of virtual addresses, NAT, and isolation between networks. Pure.
//!
//! Each connection to a virtual address is sent to a random healthy task by DNAT. If a task reaches itself that way
//! (hairpin), the source becomes the gateway's address, or the reply would bypass the router. Connections to removed
//! tasks are reset. Nothing is forwarded between networks. Packets for a virtual address without tasks reach the router
//! itself, and their conntrack entries must be deleted once there is a task. The router's own packets to other nodes
//! use a local container's address as their source, because all routers share the gateway address.
//!
//! A virtual address without a healthy task leads the service's own tasks back to themselves, for their health checks.
//!
//! IPv6 has a table of its own with the same rules, for the IPv6 addresses that belong to the IPv4 ones.
//!
//! Changes touch sets and maps alone, so they are short however many services there are.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::Ipv4Addr;

use sha2::{Digest, Sha256};
use shoal_control::overlay::{Plan, PlannedNetwork};
use shoal_protocol::NodeId;
use shoal_protocol::ipv6::Ipv6Subnet;
use shoal_protocol::subnet::Subnet;

use super::egress::{self, EGRESS_MARK, Egress};
use super::tun;

/// The sets and maps of the table, with their declarations. All data that changes is in them.
const SETS: [(&str, &str); 11] = [
    (
        "same",
        "set same { type ipv4_addr . ipv4_addr; flags interval;",
    ),
    ("own", "map own { type ipv4_addr . ipv4_addr : ipv4_addr;"),
    ("gone", "set gone { type ipv4_addr;"),
    ("marks", "map marks { type ipv4_addr : mark;"),
    ("gateways", "map gateways { type ipv4_addr : ipv4_addr;"),
    (
        "tasks",
        "map tasks { typeof ip daddr . numgen random mod 2 : ip daddr;",
    ),
    ("services", "map services { type ipv4_addr : verdict;"),
    (
        "hairpins",
        "map hairpins { type ipv4_addr . ipv4_addr : ipv4_addr;",
    ),
    ("inside", "map inside { type ipv4_addr : ipv4_addr;"),
    ("outside", "map outside { type ipv4_addr : ipv4_addr;"),
    ("leaving", "map leaving { type ipv4_addr : mark;"),
];

/// Rules for which IPv4 has kernel settings instead: containers must send from their own addresses, and are not
/// redirected past the router.
const IPV6_CHAINS: &str = "table ip6 shoal {\n\
    chain sources { type filter hook prerouting priority -300; fib saddr . iif oif missing drop; }\n\
    chain redirects { type filter hook output priority 0; icmpv6 type nd-redirect drop; }\n}\n";

/// Tells a container of a path's MTU from its own gateway. The kernel would take that of any network, which the
/// container's reverse path filter may refuse.
const IPV4_CHAINS: &str = "add chain ip shoal errors { type filter hook output priority 0; }\n\
    add rule ip shoal errors icmp type destination-unreachable icmp code frag-needed ip saddr set ip daddr . ip daddr map @own\n";

/// The data from which the packet rules are written.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Rules {
    ipv4: Table,
    /// Empty if no network has IPv6, as the kernel may not support it.
    ipv6: Table,
}

/// The data for the rules of one IP version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Table {
    /// The elements of each set.
    elements: BTreeMap<&'static str, BTreeSet<String>>,
    /// The distinct numbers of tasks behind virtual addresses. For each number there is a chain that draws one of that
    /// many tasks.
    backend_counts: BTreeSet<usize>,
}

impl Rules {
    /// Derives the rules from the node's plan and its containers' egress mappings.
    pub(super) fn new<'a>(plan: &Plan, mappings: impl IntoIterator<Item = &'a Egress>) -> Self {
        let mut rules = Self::default();
        for Egress {
            inside, outside, ..
        } in mappings
        {
            rules
                .ipv4
                .extend("inside", [format!("{outside} : {inside}")]);
            rules
                .ipv4
                .extend("outside", [format!("{inside} : {outside}")]);
            rules
                .ipv4
                .extend("leaving", [format!("{inside} : {EGRESS_MARK}")]);
        }
        for network in plan.networks.values() {
            rules.ipv4.add(network, &plan.gone, None);
            if network.ipv6.is_some() {
                rules.ipv6.add(network, &plan.gone, network.ipv6);
            }
        }
        rules
    }

    /// Returns the text that replaces all rules in one transaction. Open connections are not affected.
    pub(super) fn render(&self) -> String {
        self.ipv4.render() + IPV4_CHAINS + &self.render_ipv6()
    }

    /// Returns the commands that turn `earlier` into these rules. They cover only the difference, and may be empty.
    pub(super) fn render_diff(&self, earlier: &Self) -> String {
        let is_first = earlier.ipv6 == Table::default();
        let ipv6 = if is_first {
            self.render_ipv6()
        } else {
            to_ipv6(&self.ipv6.render_diff(&earlier.ipv6))
        };
        self.ipv4.render_diff(&earlier.ipv4) + &ipv6
    }

    fn render_ipv6(&self) -> String {
        if self.ipv6 == Table::default() {
            String::new()
        } else {
            to_ipv6(&self.ipv6.render()) + IPV6_CHAINS
        }
    }
}

/// Converts rules from IPv4 to IPv6, except for the addresses: `nft` has other keywords for the same.
fn to_ipv6(rules: &str) -> String {
    rules
        .replace("ip ", "ip6 ")
        .replace("ipv4_addr", "ipv6_addr")
}

/// Returns the text of an address, or of the one that belongs to it in a network's IPv6 block.
fn format_address(address: Ipv4Addr, ipv6: Option<Ipv6Subnet>) -> String {
    ipv6.map_or_else(
        || address.to_string(),
        |ipv6| ipv6.ipv6_of(address).to_string(),
    )
}

/// Returns the set element that allows traffic within a subnet.
fn same_subnet(subnet: Subnet, ipv6: Option<Ipv6Subnet>) -> String {
    let block = ipv6.map_or_else(
        || subnet.to_string(),
        |ipv6| ipv6.map_subnet(subnet).to_string(),
    );
    format!("{block} . {block}")
}

impl Table {
    /// Adds the data of a network; for IPv6 `ipv6` is its block.
    fn add(
        &mut self,
        network: &PlannedNetwork,
        gone: &BTreeSet<Ipv4Addr>,
        ipv6: Option<Ipv6Subnet>,
    ) {
        let text_of = |address: &Ipv4Addr| format_address(*address, ipv6);
        let subnet = network.subnet;
        let gateway = text_of(&network.gateway);
        self.extend("same", [same_subnet(subnet, ipv6)]);
        let here: Vec<String> = network.local_containers.keys().map(text_of).collect();
        self.extend(
            "gateways",
            here.first().map(|task| format!("{gateway} : {task}")),
        );
        // The gateway of the task's own network: replies to that of another one would not return through the router.
        self.extend(
            "own",
            here.iter()
                .map(|task| format!("{task} . {task} : {gateway}")),
        );
        self.extend(
            "gone",
            gone.range(subnet.host(0)..=subnet.host(u32::MAX))
                .map(text_of),
        );
        self.extend(
            "marks",
            network
                .services
                .keys()
                .map(|service| format!("{} : {}", text_of(service), mark(*service))),
        );
        let hairpin = |(task, service)| format!("{0} . {1} : {0}", text_of(task), text_of(service));
        self.extend("hairpins", network.hairpins.iter().map(hairpin));
        for (service, tasks) in network
            .services
            .iter()
            .filter(|(_, tasks)| !tasks.is_empty())
        {
            let service = text_of(service);
            let count = tasks.len();
            self.backend_counts.insert(count);
            self.extend("services", [format!("{service} : goto draw{count}")]);
            let numbered = tasks.iter().enumerate();
            self.extend(
                "tasks",
                numbered.map(|(number, task)| format!("{service} . {number} : {}", text_of(task))),
            );
            self.extend(
                "marks",
                tasks
                    .iter()
                    .map(|task| format!("{} : {}", text_of(task), mark(*task))),
            );
        }
    }

    fn extend(&mut self, set: &'static str, elements: impl IntoIterator<Item = String>) {
        self.elements.entry(set).or_default().extend(elements);
    }

    /// Returns the elements of a set that other rules do not have.
    fn difference<'a>(&'a self, other: &'a Self, set: &str) -> Vec<&'a str> {
        let (Some(own), others) = (self.elements.get(set), other.elements.get(set)) else {
            return Vec::new();
        };
        match others {
            Some(others) => own.difference(others).map(String::as_str).collect(),
            None => own.iter().map(String::as_str).collect(),
        }
    }

    fn render(&self) -> String {
        let mut text = "table ip shoal {}\ndelete table ip shoal\ntable ip shoal {\n".to_owned();
        for (set, declaration) in SETS {
            let elements = match self.difference(&Self::default(), set).join(", ") {
                none if none.is_empty() => none,
                some => format!(" elements = {{ {some} }}"),
            };
            let _ = writeln!(text, "{declaration}{elements} }}");
        }
        self.backend_counts.iter().for_each(|count| {
            text.push_str(&format!(
                "chain draw{count} {{ {}; }}\n",
                balance_rule(*count)
            ))
        });
        let machine = egress::INTERFACE;
        let tunnel = tun::NAME;
        // Every packet traverses the first rules of `leave` and `forward`, so they use comparisons, which are cheaper
        // than set lookups. A connection without NAT stays within its network. `forward` drops by a rule, since the
        // policy of a replaced chain stays in force for a moment after its rules are gone.
        let _ = write!(
            text,
            "chain leave {{ type filter hook prerouting priority -150; ct status & (confirmed | snat | dnat) == confirmed accept;\n\
             iifname \"{tunnel}*\" accept; iifname \"{machine}\" accept;\n\
             ip saddr . ip daddr @same accept; meta mark set ip saddr map @leaving; }}\n\
             chain prerouting {{ type nat hook prerouting priority -100; iifname \"{machine}\" dnat to ip daddr map @inside;\n\
             meta mark {EGRESS_MARK} accept; ip daddr vmap @services; dnat to ip saddr . ip daddr map @hairpins; }}\n\
             chain postrouting {{ type nat hook postrouting priority 100; oifname \"{machine}\" snat to ip saddr map @outside;\n\
             snat to ip saddr . ip daddr map @own;\n\
             oifname \"{tunnel}*\" snat to ip saddr map @gateways; }}\n\
             chain forward {{ type filter hook forward priority 0; ip daddr @gone meta l4proto tcp reject with tcp reset;\n\
             tcp flags syn / syn,rst tcp option maxseg size set rt mtu;\n\
             ct state established,related accept;\n\
             ct state new ct mark set ip daddr map @marks;\n\
             ip saddr . ip daddr @same accept;\n\
             iifname \"{machine}\" ct status dnat accept; oifname \"{machine}\" meta mark {EGRESS_MARK} accept; drop; }}\n\
             chain input {{ type filter hook input priority 0; ct state new ct mark set ip daddr map @marks; }}\n}}\n",
        );
        text
    }

    fn render_diff(&self, earlier: &Self) -> String {
        let mut text = String::new();
        for count in self.backend_counts.difference(&earlier.backend_counts) {
            // The rule is added in a separate command, since `nft` finds the map only then.
            let _ = writeln!(
                text,
                "add chain ip shoal draw{count}\nadd rule ip shoal draw{count} {}",
                balance_rule(*count)
            );
        }
        // To change the value of an element, it has to be deleted before it is added. So all deletions come first.
        for (verb, from, to) in [("delete", earlier, self), ("add", self, earlier)] {
            for (set, _) in SETS {
                let elements = from.difference(to, set);
                if !elements.is_empty() {
                    let _ = writeln!(
                        text,
                        "{verb} element ip shoal {set} {{ {} }}",
                        elements.join(", ")
                    );
                }
            }
        }
        for count in earlier.backend_counts.difference(&self.backend_counts) {
            let _ = writeln!(text, "delete chain ip shoal draw{count}");
        }
        text
    }
}

/// Returns the rule that sends a connection to one of `count` tasks.
fn balance_rule(count: usize) -> String {
    format!("dnat to ip daddr . numgen random mod {count} map @tasks")
}

/// Returns the conntrack mark for connections to a task, or to a virtual address without tasks. Entries are deleted by
/// this mark.
pub(super) fn mark(address: Ipv4Addr) -> u32 {
    address.to_bits()
}

/// Returns the rules for bridges, which are set in the machine's own network.
pub(super) fn bridge_rules(node: NodeId, plan: &Plan) -> String {
    let mac = format_mac(router_mac(node));
    let redirect = |networks: Vec<(&PlannedNetwork, Option<Ipv6Subnet>)>| {
        let from = networks.iter().flat_map(|(network, ipv6)| {
            network
                .local_containers
                .keys()
                .map(|task| format_address(*task, *ipv6))
        });
        let from = from.collect::<Vec<_>>().join(", ");
        let rule = format!("ip saddr {{ {from} }} ether daddr set {mac}\n");
        if from.is_empty() { String::new() } else { rule }
    };
    let ipv4 = redirect(
        plan.networks
            .values()
            .map(|network| (network, None))
            .collect(),
    );
    let with_ipv6 = plan
        .networks
        .values()
        .filter(|network| network.ipv6.is_some());
    let ipv6 = to_ipv6(&redirect(
        with_ipv6.map(|network| (network, network.ipv6)).collect(),
    ));
    // Neighbour discovery is not redirected, as it has to reach the container that is asked.
    let neighbours = if ipv6.is_empty() {
        ""
    } else {
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept\n"
    };
    format!(
        "{}table bridge {} {{\nchain prerouting {{ type filter hook prerouting priority -300;\niifname \"shu*\" accept\n\
         {ipv4}{neighbours}{ipv6}}}\n}}\n",
        delete_bridge_rules(node),
        table(node),
    )
}

/// Returns the command that lists the rules for bridges.
pub(super) fn list_bridge_rules(node: NodeId) -> String {
    format!("list table bridge {}\n", table(node))
}

/// Returns the commands that remove the rules for bridges.
pub(super) fn delete_bridge_rules(node: NodeId) -> String {
    let table = table(node);
    format!("table bridge {table} {{}}\ndelete table bridge {table}\n")
}

/// Returns the MAC address of a node's router on Docker bridges.
pub(super) fn router_mac(node: NodeId) -> [u8; 6] {
    let digest = Sha256::digest(format!("router {node}"));
    [0x02, digest[0], digest[1], digest[2], digest[3], digest[4]]
}

/// Returns a MAC address as `nft` reads it.
pub(super) fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

fn table(node: NodeId) -> String {
    format!("shoal-{}", &node.to_string()[..8])
}

#[cfg(test)]
mod tests {
    use shoal_protocol::{ObjectId, TaskId};

    use super::*;

    fn address(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 1, last)
    }

    /// Returns the rules for virtual addresses with these tasks.
    fn rules(services: &[(u8, &[u8])]) -> Rules {
        Rules::new(&plan(services, None), [])
    }

    fn plan(services: &[(u8, &[u8])], ipv6: Option<&str>) -> Plan {
        let tasks = |tasks: &[u8]| tasks.iter().map(|task| address(*task)).collect();
        let network = PlannedNetwork {
            ipv6: ipv6.map(|subnet| subnet.parse().unwrap()),
            local_containers: BTreeMap::from([(address(2), TaskId(1))]),
            services: services
                .iter()
                .map(|(service, of)| (address(*service), tasks(of)))
                .collect(),
            ..PlannedNetwork::new(String::new(), "10.0.1.0/24".parse().unwrap(), address(1))
        };
        let gone = BTreeSet::from([address(7), Ipv4Addr::new(10, 0, 2, 7)]);
        Plan {
            networks: BTreeMap::from([(ObjectId(1), network)]),
            gone,
            ..Plan::default()
        }
    }

    #[test]
    fn virtual_addresses_balance_over_healthy_tasks_only() {
        let text = rules(&[(254, &[2, 9]), (253, &[])]).render();
        for line in [
            "chain draw2 { dnat to ip daddr . numgen random mod 2 map @tasks; }",
            "elements = { 10.0.1.254 . 0 : 10.0.1.2, 10.0.1.254 . 1 : 10.0.1.9 }",
            "elements = { 10.0.1.254 : goto draw2 }",
            "elements = { 10.0.1.0/24 . 10.0.1.0/24 }",
            "elements = { 10.0.1.2 . 10.0.1.2 : 10.0.1.1 }",
            "elements = { 10.0.1.1 : 10.0.1.2 }",
        ] {
            assert!(text.contains(line), "{line}: {text}");
        }
        assert!(
            !text.contains("10.0.1.253 : goto") && !text.contains("10.0.1.253 . "),
            "the router itself refuses what is for a service without tasks: {text}"
        );
    }

    #[test]
    fn an_update_contains_only_the_difference() {
        let before = rules(&[(254, &[2, 9]), (253, &[3, 4])]);
        let after = rules(&[(254, &[2]), (253, &[3, 4])]);
        assert_eq!(before.render_diff(&before), "");
        assert_eq!(
            after.render_diff(&before),
            "add chain ip shoal draw1\n\
             add rule ip shoal draw1 dnat to ip daddr . numgen random mod 1 map @tasks\n\
             delete element ip shoal marks { 10.0.1.9 : 167772425 }\n\
             delete element ip shoal tasks { 10.0.1.254 . 1 : 10.0.1.9 }\n\
             delete element ip shoal services { 10.0.1.254 : goto draw2 }\n\
             add element ip shoal services { 10.0.1.254 : goto draw1 }\n"
        );
        assert!(
            rules(&[])
                .render_diff(&after)
                .ends_with("delete chain ip shoal draw1\ndelete chain ip shoal draw2\n")
        );
    }

    #[test]
    fn ipv6_has_the_same_rules_for_its_own_addresses() {
        let ipv4 = rules(&[(254, &[2, 9])]);
        let both = Rules::new(&plan(&[(254, &[2, 9])], Some("fd00:1::/64")), []);
        let text = both.render();
        let added = text.strip_prefix(&ipv4.render()).unwrap();
        for line in [
            "table ip6 shoal {}\ndelete table ip6 shoal\n",
            "chain draw2 { dnat to ip6 daddr . numgen random mod 2 map @tasks; }",
            "elements = { fd00:1::a00:1fe . 0 : fd00:1::a00:102, fd00:1::a00:1fe . 1 : fd00:1::a00:109 }",
            "elements = { fd00:1::a00:100/120 . fd00:1::a00:100/120 }",
            "elements = { fd00:1::a00:102 . fd00:1::a00:102 : fd00:1::a00:101 }",
            "set gone { type ipv6_addr; elements = { fd00:1::a00:107 } }",
            "elements = { fd00:1::a00:102 : 167772418, fd00:1::a00:109 : 167772425, fd00:1::a00:1fe : 167772670 }",
            IPV6_CHAINS,
        ] {
            assert!(added.contains(line), "{line}: {added}");
        }
        assert!(
            !added.contains("ip saddr") && !added.contains("10.0.1."),
            "{added}"
        );
        assert_eq!(
            both.render_diff(&ipv4),
            added,
            "the first network with IPv6"
        );
        assert_eq!(both.render_diff(&both), "");
        let fewer = Rules::new(&plan(&[(254, &[2])], Some("fd00:1::/64")), []).render_diff(&both);
        assert!(
            fewer.contains(
                "delete element ip6 shoal tasks { fd00:1::a00:1fe . 1 : fd00:1::a00:109 }\n"
            ),
            "{fewer}"
        );
        assert!(!ipv4.render_diff(&both).contains("add"));
    }

    #[test]
    fn packets_on_a_bridge_are_redirected_to_the_router() {
        let text = |ipv6| bridge_rules(NodeId(1), &plan(&[], ipv6));
        let redirect = "ip saddr { 10.0.1.2 } ether daddr set 02:";
        assert!(
            text(None).contains(redirect) && !text(None).contains("ip6"),
            "{}",
            text(None)
        );
        let redirect = "ip6 saddr { fd00:1::a00:102 } ether daddr set 02:";
        assert!(
            text(Some("fd00:1::/64")).contains(redirect),
            "{}",
            text(Some("fd00:1::/64"))
        );
    }
}
