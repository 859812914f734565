//! The connection between a node's containers and other machines.
//!
//! With packet rules, containers reach other networks under the host's address, and only answers reach them. For that
//! the host has to forward packets. If it did not forward any before, it then forwards only those of containers, unless
//! other programs add rules for theirs: the chain `FORWARD`, where iptables and other engines put their rules, gets the
//! policy `drop`, as Docker Engine sets it.
//!
//! Containers of Docker Engine on this machine have bridges of their own. As between the engine's own networks, only
//! their published ports are reached.
//!
//! The ingress may connect to a container from the address of a client on another machine. What the container answers
//! would leave this machine; a mark leads it to the ingress. The kernel finds by itself which packets belong to such
//! connections.
//!
//! If packet rules cannot be set, the host does not forward packets of containers. They reach the host and each other,
//! and only the host has a route to them.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::TryStreamExt;
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkInfo};
use rtnetlink::packet_route::route::{RouteMessage, RouteProtocol, RouteScope, RouteType};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute};
use rtnetlink::{IpVersion, RouteMessageBuilder};
use shoal_network::kernel::{EEXIST, ESRCH, has_ipv6, name_of_link, nft, unless};
use shoal_network::rule_changes::RuleChanges;
use shoal_protocol::subnet::Subnet;
use tokio::time::{Instant, sleep_until};

use super::{Addresses, NODE_PREFIX, Network, bridge_name, firewall, table_name};

/// The kernel's setting for forwarding packets between networks.
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Interval at which the packet rules are checked even if nobody has told of a change.
const LOOK_EVERY: Duration = Duration::from_secs(30);

/// Number of the routing table for all packets.
const MAIN_ROUTES: u32 = 254;

/// Number of the routing table for packets of the host itself. It is arbitrary, but the same for all nodes of a host.
const OWN_ROUTES: u32 = 2377;

/// Pause after the rules could not be set.
const RETRY_AFTER: Duration = Duration::from_secs(3);

/// Mark of the packets by which containers answer clients on other machines, and number of the routing table for these.
/// It is arbitrary, but the same for all nodes of a host.
const ANSWERS: u32 = 2378;

/// Whose packets the machine forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Forwarding {
    /// Those of containers: the machine did not forward any before.
    ContainersOnly,
    /// Those that other programs allow.
    Anyone,
}

/// The state of the machine as far as containers need it to reach other networks.
struct Machine {
    is_forwarding: bool,
    forwarding: Forwarding,
    has_own_rules: bool,
    /// The bridges of Docker Engine.
    engine_bridges: Vec<String>,
    /// The commands that add what is missing in the chain `FORWARD`.
    shared_rules: String,
}

impl Network {
    /// Connects the containers to other networks if packet rules can be set, and isolates them if not. Returns the
    /// reason for isolating them.
    pub(super) async fn connect_to_world(&self) -> io::Result<Option<String>> {
        let mut forwarding = self.forwarding.lock().await;
        let forwarded = async { self.forward(self.inspect_machine(*forwarding).await?).await };
        let Err(error) = forwarded.await.map(|now| *forwarding = Some(now)) else {
            self.move_route(OWN_ROUTES, MAIN_ROUTES).await?;
            return Ok(firewall::obstacle().await);
        };
        let cut_off = async {
            let rule = self.handle.rule().add().v4().input_interface("lo".to_owned()).table_id(OWN_ROUTES);
            unless(EEXIST, rule.priority(OWN_ROUTES).action(RuleAction::ToTable).execute().await)?;
            self.move_route(MAIN_ROUTES, OWN_ROUTES).await
        };
        let both =
            |other| format!("neither packet rules ({error}) nor routes ({other}) keep other machines from containers");
        cut_off.await.map_err(|other| io::Error::other(both(other)))?;
        Ok(Some(format!("containers of this node reach no other networks: {error}")))
    }

    /// Connects the containers to other networks again whenever another program has cut them off, for example by
    /// loading the machine's firewall. Ends with the network.
    pub(crate) fn keep_rules(network: &Arc<Self>) {
        let network = Arc::downgrade(network);
        let mut rules = RuleChanges::of_packet_rules();
        let mut routing = RuleChanges::of_routing();
        tokio::spawn(async move {
            let mut due = Instant::now() + LOOK_EVERY;
            let mut is_well = true;
            loop {
                // An attempt that fails half way is a change too, and must not cause the next one at once.
                let needs_look = tokio::select! {
                    () = sleep_until(due) => true,
                    () = rules.changed(), if is_well => true,
                    () = routing.changed(), if is_well => !is_forwarding().unwrap_or(true),
                };
                let Some(network) = network.upgrade() else { return };
                if needs_look {
                    is_well = network.restore_rules().await;
                    due = Instant::now() + if is_well { LOOK_EVERY } else { RETRY_AFTER };
                }
                // Setting the routing rule again costs less than a look at it.
                if network.returns_answers.load(Ordering::Relaxed) && network.keep_way_back().await.is_err() {
                    due = due.min(Instant::now() + RETRY_AFTER);
                }
            }
        });
    }

    /// Sets the packet rules again that are missing. Returns whether all are there.
    async fn restore_rules(&self) -> bool {
        let mut forwarding = self.forwarding.lock().await;
        if forwarding.is_none() {
            return true; // there have never been any
        }
        let failure = self.restore(&mut forwarding).await.err();
        let failure =
            failure.map(|error| format!("containers of this node may be cut off, or open to other machines: {error}"));
        let is_well = failure.is_none();
        let failure = if is_well { firewall::obstacle().await } else { failure };
        if let Some(failure) = failure.as_ref().filter(|failure| self.cut_off().as_ref() != Some(*failure)) {
            tracing::warn!("{failure}");
        }
        self.set_cut_off(failure);
        is_well
    }

    async fn restore(&self, forwarding: &mut Option<Forwarding>) -> io::Result<()> {
        let machine = self.inspect_machine(*forwarding).await?;
        let faults = [
            (!machine.has_own_rules, "the packet rules of containers were removed"),
            (!machine.shared_rules.is_empty(), "the chain FORWARD refuses packets of containers"),
            (!machine.is_forwarding, "forwarding was turned off"),
        ];
        let faults: Vec<&str> = faults.iter().filter(|(is_there, _)| *is_there).map(|(_, fault)| *fault).collect();
        if !faults.is_empty() {
            let faults = faults.join(", ");
            tracing::warn!("another program has cut off containers: {faults}; connecting them again");
            *forwarding = Some(self.forward(machine).await?);
        }
        Ok(())
    }

    /// Has packets with the mark of answers delivered on this machine, wherever they are for. Other programs may have
    /// changed that.
    async fn keep_way_back(&self) -> io::Result<()> {
        let rule = self.handle.rule().add().v4().fw_mark(ANSWERS).table_id(ANSWERS).priority(ANSWERS);
        unless(EEXIST, rule.action(RuleAction::ToTable).execute().await)?;
        unless(EEXIST, self.handle.route().add(way_back()).execute().await)
    }

    /// Removes what [`Network::keep_way_back`] has set up.
    pub(super) async fn remove_way_back(&self) {
        let rules = self.handle.rule().get(IpVersion::V4).execute().try_collect::<Vec<_>>().await.unwrap_or_default();
        for rule in rules.into_iter().filter(|rule| rule.attributes.contains(&RuleAttribute::FwMark(ANSWERS))) {
            let _ = self.handle.rule().del(rule).execute().await; // harmless if it stays
        }
        let _ = self.handle.route().del(way_back()).execute().await;
    }

    /// Removes the node's packet rules.
    pub(super) async fn remove_rules(&self) -> io::Result<()> {
        *self.forwarding.lock().await = None;
        self.returns_answers.store(false, Ordering::Relaxed);
        nft(&without_table(&table_name(self.node))).await.map(|_| ())
    }

    /// Looks at the machine. `before` is whose packets it forwarded when this was last known.
    async fn inspect_machine(&self, before: Option<Forwarding>) -> io::Result<Machine> {
        let is_forwarding = is_forwarding()?;
        let own = listing(nft(&format!("list table {} {}\n", family(), table_name(self.node))).await)?;
        let chain = Chain::read(&listing(nft("list chain ip filter FORWARD\n").await)?);
        let forwarding = match before {
            _ if !is_forwarding => Forwarding::ContainersOnly,
            Some(before) => before,
            None if chain.drops && chain.has_ours => Forwarding::ContainersOnly,
            None => Forwarding::Anyone,
        };
        let bridges = self.other_bridges().await?;
        let shared_rules = shared_rules(&chain, is_forwarding, forwarding, &bridges);
        let engine_bridges: Vec<String> = bridges.into_iter().filter(|name| is_of_engine(name)).collect();
        let has_own_rules = own.contains("masquerade") && engine_bridges.iter().all(|name| own.contains(name));
        Ok(Machine { is_forwarding, forwarding, has_own_rules, engine_bridges, shared_rules })
    }

    /// Sets the packet rules, and only then turns on forwarding.
    async fn forward(&self, machine: Machine) -> io::Result<Forwarding> {
        let rules = |answers: &str| {
            let table = table_name(self.node);
            let bridge = bridge_name(self.node);
            own_rules(&table, &bridge, self.subnet, answers, &machine.engine_bridges) + &machine.shared_rules
        };
        let returned = async {
            nft(&rules(&returned_answers(&bridge_name(self.node)))).await?;
            self.keep_way_back().await
        };
        // The routing rule slows down every packet of the machine, so it is set only where it is of use.
        let returned = if self.has_host_ports { Some(returned.await) } else { None };
        if let Some(Err(error)) = &returned {
            tracing::warn!(%error, "tasks do not see the clients of their ports in host mode: the kernel lacks something for it");
        }
        let returns_answers = matches!(returned, Some(Ok(())));
        if !returns_answers {
            nft(&rules("")).await?;
        }
        self.returns_answers.store(returns_answers, Ordering::Relaxed);
        if !machine.is_forwarding {
            fs::write(FORWARDING, "1")
                .map_err(|error| io::Error::new(error.kind(), format!("failed to turn on {FORWARDING}: {error}")))?;
        }
        Ok(machine.forwarding)
    }

    async fn other_bridges(&self) -> io::Result<Vec<String>> {
        let is_bridge = |attribute: &LinkAttribute| match attribute {
            LinkAttribute::LinkInfo(info) => info.contains(&LinkInfo::Kind(InfoKind::Bridge)),
            _ => false,
        };
        let links = self.links().await?;
        let bridges = links.iter().filter(|link| link.attributes.iter().any(is_bridge)).filter_map(name_of_link);
        Ok(bridges.filter(|name| !name.starts_with("shl-")).map(str::to_owned).collect())
    }

    /// Moves the route to the containers from one routing table to another.
    async fn move_route(&self, from: u32, to: u32) -> io::Result<()> {
        let route = |table| {
            RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(self.subnet.host(0), NODE_PREFIX)
                .output_interface(self.bridge)
                .pref_source(self.subnet.host(Addresses::GATEWAY))
                .scope(RouteScope::Link)
                .protocol(RouteProtocol::Kernel)
                .table_id(table)
                .build()
        };
        unless(EEXIST, self.handle.route().add(route(to)).execute().await)?;
        unless(ESRCH, self.handle.route().del(route(from)).execute().await)
    }
}

/// Returns the route by which packets for any address stay on this machine.
fn way_back() -> RouteMessage {
    const LOOPBACK: u32 = 1;
    let route = RouteMessageBuilder::<Ipv4Addr>::new().table_id(ANSWERS).output_interface(LOOPBACK);
    route.kind(RouteType::Local).scope(RouteScope::Host).build()
}

/// Returns what `nft` has listed. It fails for rules that do not exist, which gives an empty text; its other failures
/// show up when rules are set. A timeout says nothing about the rules, and stays an error.
fn listing(listed: io::Result<String>) -> io::Result<String> {
    listed.or_else(|error| if error.kind() == io::ErrorKind::TimedOut { Err(error) } else { Ok(String::new()) })
}

/// Returns whether the machine forwards packets between networks.
fn is_forwarding() -> io::Result<bool> {
    Ok(fs::read_to_string(FORWARDING)?.trim() != "0")
}

/// Returns the family of packet rules that covers everything that this kernel forwards: `inet` needs IPv6.
fn family() -> &'static str {
    if has_ipv6() { "inet" } else { "ip" }
}

/// Returns the commands that remove a table, even if it does not exist. Earlier versions created it for IPv4 alone.
fn without_table(table: &str) -> String {
    let families: &[&str] = if family() == "ip" { &["ip"] } else { &["ip", "inet"] };
    families.iter().map(|family| format!("table {family} {table}\ndelete table {family} {table}\n")).collect()
}

/// Returns the chain that marks what containers answer to connections of the ingress from other machines' addresses.
fn returned_answers(bridge: &str) -> String {
    format!(
        "chain answers {{ type filter hook prerouting priority -150; policy accept;\n\
         iifname \"{bridge}\" socket transparent 1 meta mark set {ANSWERS} accept\n}}\n"
    )
}

/// Returns true if Docker Engine made the bridge: by default, or for a network, with a part of its identifier.
fn is_of_engine(bridge: &str) -> bool {
    let is_part = |part: &str| part.len() == 12 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    ["docker0", "docker_gwbridge"].contains(&bridge) || bridge.strip_prefix("br-").is_some_and(is_part)
}

/// Returns the commands that replace the node's own rules. `answers` is a further chain.
fn own_rules(table: &str, bridge: &str, subnet: Subnet, answers: &str, engine_bridges: &[String]) -> String {
    let before = without_table(table);
    let family = family();
    // The engine leads what comes for a published port to its container.
    let to_engine: String = engine_bridges
        .iter()
        .map(|other| {
            let pair = format!("iifname \"{bridge}\" oifname \"{other}\"");
            format!("{pair} ct status dnat accept\n{pair} drop\n")
        })
        .collect();
    format!(
        "{before}table {family} {table} {{\n\
         {answers}chain postrouting {{ type nat hook postrouting priority 100; policy accept;\n\
         ip saddr {subnet} oifname != \"{bridge}\" masquerade\n}}\n\
         chain forward {{ type filter hook forward priority 0; policy accept;\n\
         oifname \"{bridge}\" iifname != \"{bridge}\" ct state != {{ established, related }} drop\n{to_engine}}}\n}}\n"
    )
}

/// What the chain `FORWARD` does with packets of containers. All programs of the machine share it.
#[derive(Debug, Default, PartialEq, Eq)]
struct Chain {
    /// True if it drops what no rule accepts.
    drops: bool,
    /// Handle of the first rule that refuses all packets that come to it.
    refusal: Option<u32>,
    /// True if it has the rules that accept packets of containers, with no such refusal before them.
    has_ours: bool,
}

impl Chain {
    /// Reads the chain as `nft` lists it with handles; an empty text means that there is none.
    fn read(listed: &str) -> Self {
        let mut chain = Self::default();
        for line in listed.lines().map(str::trim) {
            chain.drops |= line.ends_with("policy drop;");
            chain.has_ours |= line.contains("\"shl-*\"") && chain.refusal.is_none();
            let Some((rule, handle)) = line.split_once(" # handle ") else { continue };
            let words: Vec<&str> = rule.split(' ').collect();
            let verdict = match &words[..] {
                ["counter", "packets", _, "bytes", _, verdict @ ..] => verdict,
                verdict => verdict,
            };
            if matches!(verdict, ["drop" | "reject", ..] | ["xt", "target", "\"REJECT\"", ..]) {
                chain.refusal = chain.refusal.or(handle.parse().ok());
            }
        }
        chain
    }
}

/// Returns the commands that add to the chain `FORWARD` what is missing there.
fn shared_rules(chain: &Chain, is_forwarding: bool, forwarding: Forwarding, bridges: &[String]) -> String {
    let mut rules = String::new();
    // If the rules are there, a changed policy is what the operator wants.
    let is_closed = !is_forwarding || (forwarding == Forwarding::ContainersOnly && !chain.has_ours);
    if is_closed {
        rules += "table ip filter {\nchain FORWARD { type filter hook forward priority 0; policy drop; }\n}\n";
        // The host does not forward packets within a bridge, but these rules apply to them if the kernel has
        // `br_netfilter`.
        for bridge in bridges {
            rules += &format!("add rule ip filter FORWARD iifname \"{bridge}\" oifname \"{bridge}\" accept\n");
        }
    }
    if (is_closed || chain.drops || chain.refusal.is_some()) && !chain.has_ours {
        // These come last, so that packets that other rules forbid stay forbidden. A rule that refuses all the rest is
        // like a policy.
        let place = chain.refusal.map_or_else(
            || "add rule ip filter FORWARD".to_owned(),
            |handle| format!("insert rule ip filter FORWARD position {handle}"),
        );
        rules += &format!("{place} iifname \"shl-*\" accept\n{place} oifname \"shl-*\" accept\n");
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bridges_of_the_engine_are_known_by_name() {
        for (name, want) in [
            ("docker0", true),
            ("docker_gwbridge", true),
            ("br-0123456789ab", true),
            ("br-lan", false),
            ("br0", false),
            ("virbr0", false),
            ("docker1", false),
        ] {
            assert_eq!(is_of_engine(name), want, "{name}");
        }
    }

    #[test]
    fn a_slow_machine_is_not_taken_for_one_without_rules() {
        assert_eq!(listing(Err(io::Error::other("nft: No such file or directory"))).unwrap(), "");
        assert_eq!(listing(Err(io::ErrorKind::TimedOut.into())).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn others_keep_their_forwarding_and_their_rules() {
        let chain = |policy: &str, rules: &[&str]| {
            let numbered = (2..).zip(rules).map(|(handle, rule)| format!("\t\t{rule} # handle {handle}\n"));
            let rules: String = numbered.collect();
            format!(
                "table ip filter {{\n\tchain FORWARD {{ # handle 1\n\t\ttype filter hook forward priority filter; policy {policy};\n{rules}\t}}\n}}\n"
            )
        };
        let docker = "iifname \"docker0\" counter packets 0 bytes 0 accept";
        let ours = ["iifname \"shl-*\" accept", "oifname \"shl-*\" accept"];
        let drop = "drop";
        let reject = "counter packets 7 bytes 9 reject with icmp type host-prohibited";
        let last = Some("add rule ip filter FORWARD");
        let before_3 = Some("insert rule ip filter FORWARD position 3");
        use Forwarding::{Anyone, ContainersOnly};
        for (name, chain, is_forwarding, forwarding, drops, accepts) in [
            ("nobody forwards", String::new(), false, ContainersOnly, true, last),
            ("a firewall without forwarding", chain("accept", &[]), false, ContainersOnly, true, last),
            ("a router without a firewall", String::new(), true, Anyone, false, None),
            ("a router with a firewall", chain("accept", &[docker]), true, Anyone, false, None),
            ("Docker Engine", chain("drop", &[docker]), true, Anyone, false, last),
            ("another node was first", chain("drop", &ours), true, Anyone, false, None),
            ("another node is just about to forward", chain("drop", &ours), false, ContainersOnly, true, None),
            ("a firewall that ends with a refusal", chain("accept", &[docker, reject]), true, Anyone, false, before_3),
            ("the same without a reason", chain("accept", &[docker, drop]), true, Anyone, false, before_3),
            ("our rules before it", chain("accept", &[ours[0], ours[1], drop]), true, Anyone, false, None),
            ("our rules after it", chain("drop", &[docker, drop, ours[0], ours[1]]), true, Anyone, false, before_3),
            ("a refusal of some", chain("accept", &["ip saddr 10.0.0.1 drop"]), true, Anyone, false, None),
            ("a firewall was loaded later", chain("accept", &[docker]), true, ContainersOnly, true, last),
            ("all rules were flushed", String::new(), true, ContainersOnly, true, last),
            ("the operator changed the policy", chain("accept", &ours), true, ContainersOnly, false, None),
        ] {
            let rules = shared_rules(&Chain::read(&chain), is_forwarding, forwarding, &["br0".to_owned()]);
            assert_eq!(rules.contains("policy drop"), drops, "{name}: {rules}");
            assert_eq!(rules.contains("iifname \"br0\" oifname \"br0\" accept"), drops, "{name}: {rules}");
            let accepted = rules.lines().find_map(|rule| rule.strip_suffix(" oifname \"shl-*\" accept"));
            assert_eq!(accepted, accepts, "{name}: {rules}");
        }
    }
}
