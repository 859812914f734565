//! The router's nftables rules: load balancing of virtual addresses, NAT, and isolation between networks. Pure.
//!
//! Each connection to a virtual address is sent to a random healthy task by DNAT. If a task reaches itself that way
//! (hairpin), the source becomes the gateway's address, or the reply would bypass the router. Connections to removed
//! tasks are reset. Nothing is forwarded between networks. Packets for a virtual address without tasks reach the router
//! itself, and their conntrack entries must be deleted once there is a task. The router's own packets to other nodes
//! use a local container's address as their source, because all routers share the gateway address.
//!
//! An internal network has a way in for published ports, but no connection leaves it.
//!
//! For a service's own tasks, a virtual address without a healthy task routes back to the sender, for health checks.
//!
//! IPv6 has its own table with the same rules, for the IPv6 addresses that correspond to the IPv4 ones.
//!
//! Updates touch only sets and maps, so they stay small regardless of the number of services.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::Ipv4Addr;

use sha2::{Digest, Sha256};
use shoal_control::network::overlay::{Plan, PlannedNetwork};
use shoal_protocol::NodeId;
use shoal_protocol::network::ipv6::Ipv6Subnet;
use shoal_protocol::network::subnet::Subnet;

use super::egress::{self, EGRESS_MARK, Egress};
use super::{Ipv6Uplink, tun};

/// The sets and maps of the table, with their declarations. All data that changes is in them.
const SETS: [(&str, &str); 12] = [
    (
        "same",
        "set same { type ipv4_addr . ipv4_addr; flags interval;",
    ),
    ("own", "map own { type ipv4_addr . ipv4_addr : ipv4_addr;"),
    ("internal", "set internal { type ipv4_addr; flags interval;"),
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

/// Rules for which IPv4 has sysctls instead: containers must send from their own addresses, and get no redirects that
/// would bypass the router.
const IPV6_CHAINS: &str = "table ip6 shoal {\n\
    chain sources { type filter hook prerouting priority -300; fib saddr . iif oif missing drop; }\n\
    chain redirects { type filter hook output priority 0; icmpv6 type nd-redirect drop; }\n}\n";

/// Sends ICMP errors about a path's MTU from the container's own gateway. The kernel would pick the gateway of any
/// network, which the container's reverse path filter may reject.
const IPV4_CHAINS: &str = "add chain ip shoal errors { type filter hook output priority 0; }\n\
    add rule ip shoal errors icmp type destination-unreachable icmp code frag-needed \
    ip saddr set ip daddr . ip daddr map @own\n";

/// The data from which the nftables rules are rendered.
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
    /// The distinct numbers of tasks behind virtual addresses. For each number there is a chain that picks one of that
    /// many tasks at random.
    backend_counts: BTreeSet<usize>,
}

impl Rules {
    /// Derives the rules from the node's plan and its containers' egress mappings.
    pub(super) fn new<'a>(
        plan: &Plan,
        mappings: impl IntoIterator<Item = &'a Egress>,
        uplink: Ipv6Uplink,
    ) -> Self {
        let mut rules = Self::default();
        for mapping in mappings {
            rules.ipv4.add_egress(mapping);
        }

        for network in plan.networks.values() {
            rules.ipv4.add(network, &plan.gone, None);
            if network.ipv6.is_some() {
                rules.ipv6.add(network, &plan.gone, network.ipv6);
                rules.ipv6.add_entrances(network, uplink);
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
            let uplink = egress::IPV6_INTERFACE;
            let table = to_ipv6(&self.ipv6.render());
            format!(
                "{table}{IPV6_CHAINS}add rule ip6 shoal postrouting oifname \"{uplink}\" masquerade\n"
            )
        }
    }
}

/// Converts the keywords in rules from IPv4 to IPv6. Addresses are left unchanged.
fn to_ipv6(rules: &str) -> String {
    rules
        .replace("ip ", "ip6 ")
        .replace("ipv4_addr", "ipv6_addr")
        .replace(egress::INTERFACE, egress::IPV6_INTERFACE)
}

/// Formats an address or, if `ipv6` is given, the corresponding address in that IPv6 block.
fn format_address(address: Ipv4Addr, ipv6: Option<Ipv6Subnet>) -> String {
    match ipv6 {
        Some(ipv6) => ipv6.ipv6_of(address).to_string(),
        None => address.to_string(),
    }
}

/// Formats a subnet or, if `ipv6` is given, the corresponding subnet in that IPv6 block.
fn format_subnet(subnet: Subnet, ipv6: Option<Ipv6Subnet>) -> String {
    match ipv6 {
        Some(ipv6) => ipv6.map_subnet(subnet).to_string(),
        None => subnet.to_string(),
    }
}

impl Table {
    /// Adds the one-to-one NAT of a container's egress.
    fn add_egress(&mut self, egress: &Egress) {
        let (inside, outside) = (egress.inside, egress.outside);
        self.extend("inside", [format!("{outside} : {inside}")]);
        self.extend("outside", [format!("{inside} : {outside}")]);
        self.extend("leaving", [format!("{inside} : {EGRESS_MARK}")]);
    }

    /// Adds the destination NAT by which the host reaches the IPv6 addresses of a network's local containers.
    fn add_entrances(&mut self, network: &PlannedNetwork, uplink: Ipv6Uplink) {
        let entrances = network.local_containers.keys().map(|address| {
            let own = format_address(*address, network.ipv6);
            format!("{} : {own}", uplink.entrance(*address))
        });
        self.extend("inside", entrances);
    }

    /// Adds the data of a network. In the IPv6 table, `ipv6` is the network's block.
    fn add(
        &mut self,
        network: &PlannedNetwork,
        gone: &BTreeSet<Ipv4Addr>,
        ipv6: Option<Ipv6Subnet>,
    ) {
        let subnet = network.subnet;
        let block = format_subnet(subnet, ipv6);
        self.extend("same", [format!("{block} . {block}")]);
        self.extend("internal", network.is_internal.then_some(block));

        let gateway = format_address(network.gateway, ipv6);
        let local: Vec<String> = network
            .local_containers
            .keys()
            .map(|address| format_address(*address, ipv6))
            .collect();
        let source = local.first().map(|task| format!("{gateway} : {task}"));
        self.extend("gateways", source);
        if ipv6.is_some() && !network.is_internal {
            self.extend(
                "leaving",
                local.iter().map(|task| format!("{task} : {EGRESS_MARK}")),
            );
        }

        // This must be the gateway of the task's own network: replies to another would not return through the router.
        let own = local
            .iter()
            .map(|task| format!("{task} . {task} : {gateway}"));
        self.extend("own", own);

        let gone = gone.range(subnet.host(0)..=subnet.host(u32::MAX));
        self.extend("gone", gone.map(|address| format_address(*address, ipv6)));

        let services = network.services.keys();
        self.extend(
            "marks",
            services.map(|service| mark_element(*service, ipv6)),
        );

        let hairpins = network.hairpins.iter().map(|(task, service)| {
            let task = format_address(*task, ipv6);
            let service = format_address(*service, ipv6);
            format!("{task} . {service} : {task}")
        });
        self.extend("hairpins", hairpins);

        for (service, tasks) in &network.services {
            if !tasks.is_empty() {
                self.add_backends(*service, tasks, ipv6);
            }
        }
    }

    /// Adds the elements that balance connections to a virtual address over its tasks.
    fn add_backends(
        &mut self,
        service: Ipv4Addr,
        tasks: &BTreeSet<Ipv4Addr>,
        ipv6: Option<Ipv6Subnet>,
    ) {
        let service = format_address(service, ipv6);
        let count = tasks.len();
        self.backend_counts.insert(count);
        self.extend("services", [format!("{service} : goto draw{count}")]);

        let numbered = tasks.iter().enumerate().map(|(number, task)| {
            format!("{service} . {number} : {}", format_address(*task, ipv6))
        });
        self.extend("tasks", numbered);
        self.extend("marks", tasks.iter().map(|task| mark_element(*task, ipv6)));
    }

    fn extend(&mut self, set: &'static str, elements: impl IntoIterator<Item = String>) {
        self.elements.entry(set).or_default().extend(elements);
    }

    /// Returns the elements of a set that `other` does not have.
    fn difference<'a>(&'a self, other: &'a Self, set: &str) -> Vec<&'a str> {
        let Some(own) = self.elements.get(set) else {
            return Vec::new();
        };
        match other.elements.get(set) {
            Some(others) => own.difference(others).map(String::as_str).collect(),
            None => own.iter().map(String::as_str).collect(),
        }
    }

    fn render(&self) -> String {
        let mut text = "table ip shoal {}\ndelete table ip shoal\ntable ip shoal {\n".to_owned();
        for (set, declaration) in SETS {
            let elements = self.difference(&Self::default(), set).join(", ");
            text.push_str(declaration);
            if !elements.is_empty() {
                let _ = write!(text, " elements = {{ {elements} }}");
            }
            text.push_str(" }\n");
        }

        for count in &self.backend_counts {
            let _ = writeln!(text, "chain draw{count} {{ {}; }}", balance_rule(*count));
        }

        let machine = egress::INTERFACE;
        let tunnel = tun::NAME;
        // Every packet traverses the first rules of `leave` and `forward`, so they use comparisons, which are cheaper
        // than set lookups. A connection without NAT stays within its network. `forward` drops by a rule, since the
        // policy of a replaced chain stays in force for a moment after its rules are gone.
        let _ = write!(
            text,
            "chain leave {{ type filter hook prerouting priority -150; \
             ct status & (confirmed | snat | dnat) == confirmed accept;\n\
             iifname \"{tunnel}*\" accept; iifname \"{machine}\" accept;\n\
             ip saddr . ip daddr @same accept; meta mark set ip saddr map @leaving; }}\n\
             chain prerouting {{ type nat hook prerouting priority -100; \
             iifname \"{machine}\" dnat to ip daddr map @inside;\n\
             meta mark {EGRESS_MARK} accept; ip daddr vmap @services; dnat to ip saddr . ip daddr map @hairpins; }}\n\
             chain postrouting {{ type nat hook postrouting priority 100; \
             oifname \"{machine}\" snat to ip saddr map @outside;\n\
             snat to ip saddr . ip daddr map @own;\n\
             oifname \"{tunnel}*\" snat to ip saddr map @gateways; }}\n\
             chain forward {{ type filter hook forward priority 0; \
             ip daddr @gone meta l4proto tcp reject with tcp reset;\n\
             tcp flags syn / syn,rst tcp option maxseg size set rt mtu;\n\
             ct state established,related accept;\n\
             ct state new ct mark set ip daddr map @marks;\n\
             ip saddr . ip daddr @same accept;\n\
             iifname \"{machine}\" ct status dnat accept;\n\
             ip saddr @internal meta l4proto tcp reject with tcp reset; ip saddr @internal drop;\n\
             oifname \"{machine}\" meta mark {EGRESS_MARK} accept; drop; }}\n\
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

/// Returns the element of the `marks` map for an address.
fn mark_element(address: Ipv4Addr, ipv6: Option<Ipv6Subnet>) -> String {
    format!("{} : {}", format_address(address, ipv6), mark(address))
}

/// Returns the rules for bridges, which are set in the host's network namespace.
pub(super) fn bridge_rules(node: NodeId, plan: &Plan) -> String {
    let mut ipv4_sources = Vec::new();
    let mut ipv6_sources = Vec::new();
    for network in plan.networks.values() {
        for address in network.local_containers.keys() {
            ipv4_sources.push(address.to_string());
            if let Some(ipv6) = network.ipv6 {
                ipv6_sources.push(ipv6.ipv6_of(*address).to_string());
            }
        }
    }

    let mac = format_mac(router_mac(node));
    let ipv4 = redirect_rule(&ipv4_sources, &mac);
    let ipv6 = to_ipv6(&redirect_rule(&ipv6_sources, &mac));

    // Neighbour discovery is not redirected, as it has to reach the container whose address is being resolved.
    let neighbours = if ipv6.is_empty() {
        ""
    } else {
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept\n"
    };

    format!(
        "{}table bridge {} {{\nchain prerouting {{ type filter hook prerouting priority -300;\n\
         iifname \"shu*\" accept\n{ipv4}{neighbours}{ipv6}}}\n}}\n",
        delete_bridge_rules(node),
        table(node),
    )
}

/// Returns the rule that redirects packets from `sources` to a MAC address; empty if there are no sources.
fn redirect_rule(sources: &[String], mac: &str) -> String {
    if sources.is_empty() {
        return String::new();
    }
    let from = sources.join(", ");
    format!("ip saddr {{ {from} }} ether daddr set {mac}\n")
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

/// Formats a MAC address for `nft`.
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
        Rules::new(&plan(services, None), [], Ipv6Uplink::of(NodeId(1)))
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
        let both = Rules::new(
            &plan(&[(254, &[2, 9])], Some("fd00:1::/64")),
            [],
            Ipv6Uplink::of(NodeId(1)),
        );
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
        let fewer = Rules::new(
            &plan(&[(254, &[2])], Some("fd00:1::/64")),
            [],
            Ipv6Uplink::of(NodeId(1)),
        )
        .render_diff(&both);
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
