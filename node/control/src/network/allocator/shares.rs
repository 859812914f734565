//! Allocates the addresses within a network: blocks of them (shares) to nodes, and single ones to services.
//!
//! Nodes get addresses from the lower end, services from the upper end. A node gets its missing addresses in as few
//! aligned blocks as possible, so that most nodes need only one route. In large networks a block has at least 1/1024 of
//! the addresses, which keeps the record small. A node keeps its blocks until it returns them, which it does when less
//! than an eighth of the network is free.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use shoal_protocol::network::address::{Share, Shares};
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::object::network::Block;
use shoal_protocol::{NodeId, ServiceId};

/// Upper bound on the blocks for nodes in one network.
const SHARES_MAX: u64 = 1024;

/// Nodes return unused shares while less than one in this many addresses of a network is free.
const LOW_WATERMARK_DIVISOR: u64 = 8;

/// The addresses that one node needs in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Need {
    /// Number of addresses the node needs in total, including those that it already has.
    pub addresses: u64,
    /// Blocks that the node releases.
    pub returned: Vec<Share>,
}

/// Returns the next assignment of addresses, all from `block`. `nodes` has to list all nodes of the cluster, and
/// `services` all services that need an address: addresses of any others become free. When no addresses are left, some
/// nodes or services get fewer than they need.
pub fn allocate(
    block: &Block,
    current: &Shares,
    nodes: &BTreeMap<NodeId, Need>,
    services: &BTreeSet<ServiceId>,
) -> Shares {
    let mut next = retained(block, current, nodes, services);
    let mut free = FreeRanges::new(block, &next);

    for service in services {
        if !next.services.contains_key(service)
            && let Some(address) = free.take_last()
        {
            next.services.insert(*service, address);
        }
    }

    for (node, need) in nodes {
        let mut missing = need.addresses.saturating_sub(count_assigned(&next, *node));
        while missing > 0
            && let Some(share) = free.allocate(missing)
        {
            missing = missing.saturating_sub(share.count());
            next.nodes.entry(*node).or_default().push(share);
        }
    }
    next
}

/// Returns the current assignments that lie within `block` and that their node or service still needs.
fn retained(
    block: &Block,
    current: &Shares,
    nodes: &BTreeMap<NodeId, Need>,
    services: &BTreeSet<ServiceId>,
) -> Shares {
    let mut retained = Shares::default();
    for (node, shares) in &current.nodes {
        let Some(need) = nodes.get(node) else {
            continue;
        };
        let kept: Vec<Share> = shares
            .iter()
            .filter(|share| {
                share.subnet().is_within(block.subnet) && !need.returned.contains(share)
            })
            .copied()
            .collect();
        if !kept.is_empty() {
            retained.nodes.insert(*node, kept);
        }
    }

    for (service, address) in &current.services {
        if services.contains(service) && block.subnet.contains(*address) {
            retained.services.insert(*service, *address);
        }
    }
    retained
}

/// Returns the number of addresses in the shares of a node.
fn count_assigned(shares: &Shares, node: NodeId) -> u64 {
    shares.of_node(node).iter().map(|share| share.count()).sum()
}

/// Gives nodes spare addresses, because none can be allocated without a quorum. Any half of the nodes gets enough to
/// run all `replicas`. Half of the network always stays free for actual demand.
pub fn add_spares(
    block: &Block,
    shares: &mut Shares,
    nodes: &BTreeMap<NodeId, Need>,
    replicas: u64,
) {
    // A single node has no other node to cover for.
    if nodes.len() < 2 {
        return;
    }

    let spare = replicas.div_ceil(nodes.len().div_ceil(2) as u64);
    let (left, all) = count_free(block, shares);
    let mut budget = left.saturating_sub(all / 2);
    let mut free = FreeRanges::new(block, shares);

    for (node, need) in nodes {
        let assigned = count_assigned(shares, *node);
        let mut missing = need
            .addresses
            .saturating_add(spare)
            .saturating_sub(assigned);
        // A share may be rounded up to `share_size_min`, so the budget has to cover that size too.
        while missing > 0
            && missing.max(free.share_size_min) <= budget
            && let Some(share) = free.allocate(missing)
        {
            missing = missing.saturating_sub(share.count());
            budget -= share.count();
            shares.nodes.entry(*node).or_default().push(share);
        }
    }
}

/// Returns whether less than 1/[`LOW_WATERMARK_DIVISOR`] of the addresses in a block are free. Nodes then return unused
/// shares, and no address is quarantined.
pub fn is_nearly_full(block: &Block, shares: &Shares) -> bool {
    let (left, all) = count_free(block, shares);
    left * LOW_WATERMARK_DIVISOR < all
}

/// Returns the number of free addresses in a block, and the number of all assignable ones.
pub fn count_free(block: &Block, shares: &Shares) -> (u64, u64) {
    let free = FreeRanges::new(block, shares).count();
    let all = FreeRanges::new(block, &Shares::default()).count();
    (free, all)
}

/// The addresses that are not assigned.
#[derive(Debug)]
struct FreeRanges {
    /// Half-open ranges of free addresses, in ascending order.
    ranges: Vec<(u64, u64)>,
    /// Smallest number of addresses that a node gets at once.
    share_size_min: u64,
}

impl FreeRanges {
    fn new(block: &Block, shares: &Shares) -> Self {
        let mut taken: Vec<(u64, u64)> = shares
            .nodes
            .values()
            .flatten()
            .map(|share| bounds(share.subnet()))
            .collect();
        taken.extend(shares.services.values().copied().map(address_bounds));
        // The first and the last address are the network and broadcast addresses.
        let reserved = [
            block.subnet.host(0),
            block.gateway,
            block.subnet.host(u32::MAX),
        ];
        taken.extend(reserved.map(address_bounds));
        taken.sort_unstable();

        let (mut at, end) = bounds(block.range.unwrap_or(block.subnet));
        let share_size_min = ((end - at) / SHARES_MAX).max(1);
        let mut ranges = Vec::new();
        for (from, to) in taken.into_iter().filter(|(from, _)| *from < end) {
            if from > at {
                ranges.push((at, from));
            }
            at = at.max(to);
        }
        if at < end {
            ranges.push((at, end));
        }

        Self {
            ranges,
            share_size_min,
        }
    }

    /// Returns the number of free addresses.
    fn count(&self) -> u64 {
        self.ranges.iter().map(|(from, to)| to - from).sum()
    }

    /// Takes the highest free address.
    fn take_last(&mut self) -> Option<Ipv4Addr> {
        let (from, to) = self.ranges.last_mut()?;
        *to -= 1;
        let address = u32::try_from(*to).ok().map(Ipv4Addr::from_bits);
        if from == to {
            self.ranges.pop();
        }
        address
    }

    /// Takes a free aligned block with at most `wanted` addresses, or `share_size_min` if that is more. The largest
    /// size that is available is preferred, then the lowest address.
    fn allocate(&mut self, wanted: u64) -> Option<Share> {
        // A share is a subnet, so its size is rounded down to a power of two. Callers ask again for the remainder.
        let mut size = 1 << wanted.max(self.share_size_min).ilog2();
        loop {
            let index = self
                .ranges
                .iter()
                .position(|(from, to)| from.next_multiple_of(size) + size <= *to);
            if let Some(index) = index {
                let (from, to) = self.ranges[index];
                let first = from.next_multiple_of(size);
                let rest = [(from, first), (first + size, to)];
                self.ranges.splice(
                    index..=index,
                    rest.into_iter().filter(|(from, to)| from < to),
                );
                return Some(Share {
                    first: Ipv4Addr::from_bits(u32::try_from(first).ok()?),
                    prefix: 32 - size.ilog2() as u8,
                });
            }

            // In a large network the remaining small ranges are left to services.
            if size <= self.share_size_min {
                return None;
            }
            size /= 2;
        }
    }
}

/// Returns the first address of a block and the one after its last.
fn bounds(subnet: Subnet) -> (u64, u64) {
    let first = u64::from(subnet.host(0).to_bits());
    (first, first + (1 << (32 - subnet.prefix())))
}

/// Returns the half-open range that contains only `address`.
fn address_bounds(address: Ipv4Addr) -> (u64, u64) {
    let first = u64::from(address.to_bits());
    (first, first + 1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn network(subnet: &str) -> Block {
        Block::new(subnet.parse().unwrap())
    }

    fn needs(counts: &[u64]) -> BTreeMap<NodeId, Need> {
        let need = |(node, addresses): (usize, &u64)| {
            (
                NodeId(node as u128),
                Need {
                    addresses: *addresses,
                    ..Need::default()
                },
            )
        };
        counts.iter().enumerate().map(need).collect()
    }

    fn shown(shares: &Shares) -> Vec<String> {
        shares
            .nodes
            .values()
            .map(|of| {
                of.iter()
                    .map(|share| share.subnet().to_string())
                    .collect::<Vec<_>>()
                    .join(" ")
            })
            .collect()
    }

    #[test]
    fn spares_let_half_of_the_nodes_run_all_replicas_but_leave_half_of_the_network() {
        let block = network("10.0.1.0/24");
        for (each, has_all) in [(2, true), (25, false)] {
            let needs = needs(&[each; 4]);
            let mut shares = allocate(&block, &Shares::default(), &needs, &BTreeSet::new());

            add_spares(&block, &mut shares, &needs, 4 * each);

            let count = |node: &NodeId| {
                shares
                    .of_node(*node)
                    .iter()
                    .map(|share| share.count())
                    .sum::<u64>()
            };
            assert_eq!(needs.keys().all(|node| count(node) >= 3 * each), has_all);
            let (left, all) = count_free(&block, &shares);
            assert!(left >= all / 2, "{left} of {all}");
        }
    }

    #[test]
    fn nodes_get_missing_addresses_in_few_blocks() {
        let services = BTreeSet::from([ServiceId(1), ServiceId(2)]);
        let block = network("10.0.1.0/24");
        let first = allocate(&block, &Shares::default(), &needs(&[1, 4, 0]), &services);
        assert_eq!(shown(&first), ["10.0.1.2/32", "10.0.1.4/30"]);
        assert_eq!(
            first
                .services
                .values()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
            ["10.0.1.254", "10.0.1.253"]
        );
        let second = allocate(
            &block,
            &first,
            &needs(&[2, 2, 9]),
            &BTreeSet::from([ServiceId(2), ServiceId(3)]),
        );
        assert_eq!(
            shown(&second),
            [
                "10.0.1.2/32 10.0.1.3/32",
                "10.0.1.4/30",
                "10.0.1.8/29 10.0.1.16/32"
            ]
        );
        assert_eq!(
            second.services[&ServiceId(3)],
            Ipv4Addr::new(10, 0, 1, 254),
            "that of a service that is gone"
        );
        let returned = vec![second.nodes[&NodeId(2)][0]];
        let mut needs = needs(&[2, 2, 1]);
        needs.get_mut(&NodeId(2)).unwrap().returned = returned;
        needs.remove(&NodeId(0));
        let third = allocate(&block, &second, &needs, &BTreeSet::new());
        assert_eq!(
            shown(&third),
            ["10.0.1.4/30", "10.0.1.16/32"],
            "a node has left, and one gave a block back"
        );
    }

    #[test]
    fn a_network_serves_as_many_tasks_as_it_has_addresses() {
        for (name, subnet, counts, blocks_max) in [
            ("three nodes of 80", "10.0.1.0/24", vec![80; 3], 5),
            ("200 nodes of one", "10.0.1.0/24", vec![1; 200], 1),
            ("1,000 nodes of 50", "10.1.0.0/16", vec![50; 1000], 1),
        ] {
            let shares = allocate(
                &network(subnet),
                &Shares::default(),
                &needs(&counts),
                &BTreeSet::new(),
            );
            for (node, wanted) in counts.iter().enumerate() {
                let of = shares.of_node(NodeId(node as u128));
                let have: u64 = of.iter().map(|share| share.count()).sum();
                assert!(have >= *wanted && of.len() <= blocks_max, "{name}: {of:?}");
            }
        }
    }

    #[test]
    fn reserved_addresses_go_to_no_task() {
        let gateway = Ipv4Addr::new(10, 0, 1, 5);
        let range = Some("10.0.1.0/29".parse().unwrap());
        let block = Block {
            gateway,
            range,
            subnet: "10.0.1.0/24".parse().unwrap(),
        };
        let shares = allocate(&block, &Shares::default(), &needs(&[99]), &BTreeSet::new());
        assert_eq!(
            shown(&shares),
            ["10.0.1.2/31 10.0.1.6/31 10.0.1.1/32 10.0.1.4/32"]
        );
        assert_eq!(count_free(&block, &shares), (0, 6));
        assert_eq!(
            allocate(
                &block,
                &shares,
                &needs(&[99, 1]),
                &BTreeSet::from([ServiceId(1)])
            ),
            shares,
            "nothing is left"
        );
    }

    #[test]
    fn addresses_of_another_block_are_replaced() {
        let services = BTreeSet::from([ServiceId(1), ServiceId(2)]);
        let other = allocate(
            &network("10.9.0.0/24"),
            &Shares::default(),
            &needs(&[2]),
            &BTreeSet::from([ServiceId(1)]),
        );
        let next = allocate(&network("10.0.1.0/24"), &other, &needs(&[2]), &services);
        assert_eq!(shown(&next), ["10.0.1.2/31"]);
        assert_eq!(
            next.services
                .values()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
            ["10.0.1.254", "10.0.1.253"]
        );
    }

    proptest! {
        #[test]
        fn no_address_has_two_owners(steps in prop::collection::vec((prop::collection::vec(0u64..40, 1..6), 0u128..6), 1..12)) {
            let block = network("10.0.1.0/25");
            let mut shares = Shares::default();
            for (counts, services) in steps {
                let services: BTreeSet<ServiceId> = (0..services).map(ServiceId).collect();
                let mut needs = needs(&counts);
                for (node, need) in &mut needs {
                    need.returned = shares.of_node(*node).iter().step_by(2).copied().collect();
                }
                shares = allocate(&block, &shares, &needs, &services);
                let mut all: Vec<Ipv4Addr> = shares.nodes.values().flatten().flat_map(|share| share.addresses()).collect();
                all.extend(shares.services.values());
                let count = all.len() as u64;
                let unique: BTreeSet<Ipv4Addr> = all.into_iter().collect();
                prop_assert_eq!(unique.len() as u64, count);
                prop_assert!(unique.iter().all(|address| (2..127).contains(&address.octets()[3])));
                prop_assert_eq!(count_free(&block, &shares).0 + count, 125);
            }
        }
    }
}
