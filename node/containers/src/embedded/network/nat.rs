//! NAT and forwarding between a node's containers and other hosts, with nftables.
//!
//! Outgoing traffic is masqueraded, and only replies come back in. This needs IP forwarding. If that was off before,
//! the shared chain `FORWARD` gets the policy `drop`, as with Docker Engine. The host then forwards only the packets of
//! containers, and those for which other software adds rules.
//!
//! Containers of Docker Engine on this machine have bridges of their own. As between the engine's own networks, only
//! their published ports are reachable.
//!
//! If nftables rules cannot be set, the host does not forward packets of containers. They reach the host and each
//! other, and only the host has a route to them.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use rtnetlink::packet_route::route::{RouteMessage, RouteProtocol, RouteScope};
use rtnetlink::{RouteMessageBuilder, RuleMessageBuilder};
use shoal_control::limits::backoff;
use shoal_network::kernel::{EEXIST, ESRCH, ignore_errno, name_of_link, nft, nft_family};
use shoal_network::netlink_monitor::NetlinkMonitor;
use shoal_network::overlay::ipv6_uplink_name;
use shoal_protocol::network::subnet::Subnet;
use tokio::time::{Instant, sleep_until};

use super::forward_chain::{Chain, Forwarding, engine_rules, shared_rules};
use super::{AddressPool, NODE_PREFIX, Network, bridge_name, firewall, table_name};

/// The kernel's setting for forwarding packets between networks.
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Interval at which the rules are checked even without a change notification.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Number of the routing table that applies to all packets.
const MAIN_TABLE: u32 = 254;

/// Number of the routing table for packets of the host itself. It is arbitrary, but the same for all nodes of a host.
const HOST_ONLY_TABLE: u32 = 2377;

/// Initial backoff after a failure to set the rules. It doubles up to [`CHECK_INTERVAL`].
const RETRY_AFTER: Duration = Duration::from_secs(3);

/// The state of the node's nftables rules.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Rules {
    /// No attempt to set them has succeeded yet.
    #[default]
    Pending,
    Set(Forwarding),
    /// The node has left its cluster.
    Removed,
}

/// Whether containers reach other networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Egress {
    #[default]
    Open,
    /// The operator's setup prevents it: a firewall, or a machine without nftables.
    Limited(String),
    Failed(String),
}

/// The forwarding setting and the rules that were found on the host.
struct HostState {
    is_forwarding: bool,
    forwarding: Forwarding,
    has_own_rules: bool,
    /// The bridges of Docker Engine.
    docker_bridges: Vec<String>,
    /// The commands that add the missing rules to the chain `FORWARD`.
    shared_rules: String,
}

impl Network {
    /// Connects the containers to other networks if nftables rules can be set, and isolates them if not.
    pub(super) async fn set_up_nat(&self, rules: &mut Rules) -> io::Result<Egress> {
        let forwarded = match self.inspect_host(None).await {
            Ok(host) => self.forward(host).await,
            Err(error) => Err(error),
        };
        let error = match forwarded {
            Ok(forwarding) => {
                self.move_route(HOST_ONLY_TABLE, MAIN_TABLE).await?;
                *rules = Rules::Set(forwarding);
                return Ok(check_firewall().await);
            }
            Err(error) => error,
        };

        if let Err(other) = self.isolate_with_routes().await {
            return Err(io::Error::other(format!(
                "failed to isolate containers from other hosts with nftables ({error}) or routes ({other})"
            )));
        }

        let reason = format!("containers of this node reach no other networks: {error}");
        Ok(if error.kind() == io::ErrorKind::NotFound {
            Egress::Limited(reason)
        } else {
            Egress::Failed(reason)
        })
    }

    /// Moves the route to the containers to a table that only packets of the host itself use.
    async fn isolate_with_routes(&self) -> io::Result<()> {
        let rule = RuleMessageBuilder::<Ipv4Addr>::new()
            .input_interface("lo")
            .table_id(HOST_ONLY_TABLE)
            .priority(HOST_ONLY_TABLE)
            .build();
        ignore_errno(EEXIST, self.handle.rule().add(rule).execute().await)?;

        self.move_route(MAIN_TABLE, HOST_ONLY_TABLE).await
    }

    /// Retries setting the rules until that succeeds, and restores them whenever another process removes them, for
    /// example by reloading the firewall. Stops when the network is dropped.
    pub(crate) fn spawn_rule_repair(network: &Arc<Self>) {
        let mut failures = u32::from(network.setup_failure().is_some());
        let network = Arc::downgrade(network);
        let mut rules = NetlinkMonitor::nftables();
        let mut routing = NetlinkMonitor::routes();

        tokio::spawn(async move {
            let mut due = next_check(failures);
            loop {
                let is_healthy = failures == 0;
                // A failed attempt also causes notifications, which must not trigger an immediate retry.
                let needs_check = tokio::select! {
                    () = sleep_until(due) => true,
                    () = rules.changed(), if is_healthy => true,
                    () = routing.changed(), if is_healthy => !is_forwarding().unwrap_or(true),
                };
                let Some(network) = network.upgrade() else {
                    return;
                };

                if needs_check {
                    failures = if network.restore_rules().await {
                        0
                    } else {
                        failures.saturating_add(1)
                    };
                    due = next_check(failures);
                }
            }
        });
    }

    /// Restores missing rules. Returns false if that failed.
    async fn restore_rules(&self) -> bool {
        let mut rules = self.rules.lock().await;
        let result = match &mut *rules {
            Rules::Pending => self.set_up_nat(&mut rules).await,
            Rules::Set(forwarding) => self.restore(forwarding).await,
            Rules::Removed => return true,
        };

        let is_healthy = result.is_ok() && *rules != Rules::Pending;
        let egress = result.unwrap_or_else(|error| {
            Egress::Failed(format!(
                "containers of this node may be cut off, or open to other machines: {error}"
            ))
        });
        self.set_egress(egress);
        is_healthy
    }

    async fn restore(&self, forwarding: &mut Forwarding) -> io::Result<Egress> {
        let host = self.inspect_host(Some(*forwarding)).await?;

        let mut faults = Vec::new();
        if !host.has_own_rules {
            faults.push("the nftables rules for containers were removed");
        }
        if !host.shared_rules.is_empty() {
            faults.push("the chain FORWARD blocks container traffic");
        }
        if !host.is_forwarding {
            faults.push("forwarding was turned off");
        }

        if !faults.is_empty() {
            let faults = faults.join(", ");
            tracing::warn!(
                "another process has disconnected containers: {faults}; reconnecting them"
            );
            *forwarding = self.forward(host).await?;
        }
        self.forward_ipv6().await?;
        Ok(check_firewall().await)
    }

    /// Removes the node's nftables rules.
    pub(super) async fn remove_rules(&self) -> io::Result<()> {
        *self.rules.lock().await = Rules::Removed;
        nft(&delete_table(&table_name(self.node))).await.map(|_| ())
    }

    /// Reads the state of the host. `before` is the last known forwarding mode.
    async fn inspect_host(&self, before: Option<Forwarding>) -> io::Result<HostState> {
        let is_forwarding = is_forwarding()?;
        let list_own = format!("list table {} {}\n", nft_family(), table_name(self.node));
        let own = listing(nft(&list_own).await)?;
        let chain = Chain::read(&listing(nft("list chain ip filter FORWARD\n").await)?);
        let forwarding = Forwarding::detect(is_forwarding, before, &chain);

        let bridges = self.other_bridges().await?;
        let mut shared_rules = shared_rules(&chain, is_forwarding, forwarding, &bridges);
        if forwarding == Forwarding::ContainersOnly && !bridges.is_empty() {
            let engine_table = listing(nft("list table ip docker-bridges\n").await)?;
            shared_rules += &engine_rules(&chain, &engine_table, &bridges);
        }

        let docker_bridges: Vec<String> = bridges
            .into_iter()
            .filter(|name| is_docker_bridge(name))
            .collect();
        let has_own_rules =
            own.contains("masquerade") && docker_bridges.iter().all(|name| own.contains(name));
        Ok(HostState {
            is_forwarding,
            forwarding,
            has_own_rules,
            docker_bridges,
            shared_rules,
        })
    }

    /// Sets the nftables rules, and only then turns on forwarding.
    async fn forward(&self, host: HostState) -> io::Result<Forwarding> {
        nft(&self.rule_commands(&host)).await?;

        // This rule needs kernel modules that the others do not.
        let refusal = unroutable_rule(&table_name(self.node), &bridge_name(self.node));
        if let Err(error) = nft(&refusal).await {
            tracing::debug!(%error, "failed to add the rule that refuses connections without a route");
        }

        if !host.is_forwarding {
            tracing::debug!("turning on IP forwarding");
            fs::write(FORWARDING, "1").map_err(|error| {
                io::Error::new(
                    error.kind(),
                    format!("failed to turn on {FORWARDING}: {error}"),
                )
            })?;
        }
        Ok(host.forwarding)
    }

    /// Returns the commands that replace the node's own table and complete the shared chain.
    fn rule_commands(&self, host: &HostState) -> String {
        let table = table_name(self.node);
        let bridge = bridge_name(self.node);
        let own = own_rules(&table, &bridge, self.subnet, &host.docker_bridges);
        own + &ipv6_rules(&table, &ipv6_uplink_name(self.node), &host.docker_bridges)
            + &host.shared_rules
    }

    /// Returns the names of the host's bridges that belong to no node.
    pub(super) async fn other_bridges(&self) -> io::Result<Vec<String>> {
        let links = self.links().await?;
        Ok(links
            .iter()
            .filter(|link| is_bridge(link))
            .filter_map(name_of_link)
            .filter(|name| !name.starts_with("shl-"))
            .map(str::to_owned)
            .collect())
    }

    /// Moves the route to the containers from one routing table to another.
    async fn move_route(&self, from: u32, to: u32) -> io::Result<()> {
        let add = self.handle.route().add(self.container_route(to));
        ignore_errno(EEXIST, add.execute().await)?;

        let delete = self.handle.route().del(self.container_route(from));
        ignore_errno(ESRCH, delete.execute().await)
    }

    fn container_route(&self, table: u32) -> RouteMessage {
        RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(self.subnet.host(0), NODE_PREFIX)
            .output_interface(self.bridge)
            .pref_source(self.subnet.host(AddressPool::GATEWAY))
            .scope(RouteScope::Link)
            .protocol(RouteProtocol::Kernel)
            .table_id(table)
            .build()
    }
}

/// Returns the state of egress once the node's own rules are set: only a host firewall can still limit it.
async fn check_firewall() -> Egress {
    match firewall::find_problem().await {
        Some(problem) => Egress::Limited(problem),
        None => Egress::Open,
    }
}

fn is_bridge(link: &LinkMessage) -> bool {
    link.attributes.iter().any(|attribute| match attribute {
        LinkAttribute::LinkInfo(info) => info.contains(&LinkInfo::Kind(InfoKind::Bridge)),
        _ => false,
    })
}

/// Returns the time of the next check, given the number of consecutive failures.
fn next_check(failures: u32) -> Instant {
    let delay = match failures {
        0 => CHECK_INTERVAL,
        _ => backoff::exponential(RETRY_AFTER, CHECK_INTERVAL, failures - 1),
    };
    Instant::now() + delay
}

/// Returns the output of an `nft list` command. It fails for rules that do not exist, which yields an empty listing;
/// its other failures show up when rules are set. A timeout says nothing about the rules, so it remains an error.
pub(super) fn listing(listed: io::Result<String>) -> io::Result<String> {
    match listed {
        Err(error) if error.kind() != io::ErrorKind::TimedOut => Ok(String::new()),
        listed => listed,
    }
}

/// Reports whether the machine forwards packets between networks.
fn is_forwarding() -> io::Result<bool> {
    Ok(fs::read_to_string(FORWARDING)?.trim() != "0")
}

/// Returns the commands that remove a table, even if it does not exist. Earlier versions created it for IPv4 alone.
fn delete_table(table: &str) -> String {
    let families: &[&str] = if nft_family() == "ip" {
        &["ip"]
    } else {
        &["ip", "inet"]
    };
    families
        .iter()
        .map(|family| format!("table {family} {table}\ndelete table {family} {table}\n"))
        .collect()
}

/// Returns the commands that reset the containers' connections for which the machine has no route.
///
/// The kernel limits the rate of its own ICMP errors. On a machine without IPv4, a client would wait seconds for one
/// before it tries the next address. A reply to the ingress has no outgoing interface either, so only the first
/// packet of a connection matches.
fn unroutable_rule(table: &str, bridge: &str) -> String {
    format!(
        "table {} {table} {{\n\
         chain unroutable {{ type filter hook prerouting priority 0; policy accept;\n\
         iifname \"{bridge}\" ip protocol tcp tcp flags & (syn | ack) == syn \
         fib daddr type != local fib daddr . mark oif missing reject with tcp reset\n}}\n}}\n",
        nft_family()
    )
}

/// Returns true for the bridges of Docker Engine: the default ones, and those named after a network's short ID.
fn is_docker_bridge(bridge: &str) -> bool {
    match bridge.strip_prefix("br-") {
        Some(id) => id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => ["docker0", "docker_gwbridge"].contains(&bridge),
    }
}

/// Returns the commands that add the same rules as [`own_rules`] for the router's IPv6 uplink.
fn ipv6_rules(table: &str, uplink: &str, docker_bridges: &[String]) -> String {
    let mut rules = vec![
        format!("postrouting iifname \"{uplink}\" masquerade"),
        format!("forward oifname \"{uplink}\" ct state != {{ established, related }} drop"),
    ];
    for other in docker_bridges {
        let pair = format!("forward iifname \"{uplink}\" oifname \"{other}\"");
        rules.extend([
            format!("{pair} ct status dnat accept"),
            format!("{pair} drop"),
        ]);
    }

    let family = nft_family();
    rules
        .iter()
        .map(|rule| format!("add rule {family} {table} {rule}\n"))
        .collect()
}

/// Returns the commands that replace the node's own table.
fn own_rules(table: &str, bridge: &str, subnet: Subnet, docker_bridges: &[String]) -> String {
    let before = delete_table(table);
    let family = nft_family();
    // Docker Engine forwards its published ports by DNAT.
    let to_docker: String = docker_bridges
        .iter()
        .map(|other| {
            let pair = format!("iifname \"{bridge}\" oifname \"{other}\"");
            format!("{pair} ct status dnat accept\n{pair} drop\n")
        })
        .collect();

    format!(
        "{before}table {family} {table} {{\n\
         chain postrouting {{ type nat hook postrouting priority 100; policy accept;\n\
         ip saddr {subnet} oifname != \"{bridge}\" masquerade\n}}\n\
         chain forward {{ type filter hook forward priority 0; policy accept;\n\
         oifname \"{bridge}\" iifname != \"{bridge}\" ct state != {{ established, related }} drop\n{to_docker}}}\n}}\n"
    )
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
            assert_eq!(is_docker_bridge(name), want, "{name}");
        }
    }

    #[test]
    fn an_nft_timeout_is_not_an_empty_rule_set() {
        assert_eq!(
            listing(Err(io::Error::other("nft: No such file or directory"))).unwrap(),
            ""
        );
        assert_eq!(
            listing(Err(io::ErrorKind::TimedOut.into()))
                .unwrap_err()
                .kind(),
            io::ErrorKind::TimedOut
        );
    }
}
