//! Allocates the IP addresses of containers: a /24 of the pool that nothing else on this host uses, and one address in
//! it for each container.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use shoal_protocol::network::subnet::Subnet;

/// Prefix length of the block that a node takes from the pool, in bits.
pub const NODE_PREFIX: u8 = 24;

/// Chooses the node's block: its previous one if that is free, otherwise the first free one. `seed` is where the search
/// starts, so that nodes start at different blocks.
///
/// `taken` are the ranges that interfaces and routes of this machine use, except the node's own bridge. A route that is
/// wider than the pool, such as that of a private network behind a tunnel, is avoided only if there is a choice.
pub fn choose(
    pool: Subnet,
    previous: Option<Subnet>,
    seed: u32,
    taken: &[Subnet],
) -> Option<Subnet> {
    let mut candidates = Vec::new();
    if let Some(previous) = previous
        && previous.is_within(pool)
        && previous.prefix() == NODE_PREFIX
    {
        candidates.push(previous);
    }
    let count = 1u32 << u32::from(NODE_PREFIX.saturating_sub(pool.prefix()));
    candidates.extend((0..count).map(|step| block(pool, seed.wrapping_add(step) % count)));

    if let Some(free) = first_free(&candidates, taken) {
        return Some(free);
    }

    let mut within_pool = taken.to_vec();
    within_pool.retain(|other| other.is_within(pool));
    first_free(&candidates, &within_pool)
}

/// Returns the block of `pool` with the given index.
fn block(pool: Subnet, index: u32) -> Subnet {
    let address = Ipv4Addr::from_bits(pool.host(0).to_bits() | (index << 8));
    Subnet::new(address, NODE_PREFIX)
}

fn first_free(candidates: &[Subnet], taken: &[Subnet]) -> Option<Subnet> {
    candidates
        .iter()
        .copied()
        .find(|candidate| !taken.iter().any(|other| other.overlaps(*candidate)))
}

/// The addresses of a node's block that containers use.
#[derive(Debug)]
pub struct AddressPool {
    subnet: Subnet,
    used: BTreeSet<Ipv4Addr>,
    last: u32,
}

impl AddressPool {
    /// Index of the bridge's own address, which is the containers' gateway.
    pub const GATEWAY: u32 = 1;

    /// Creates the pool with the addresses that containers already use.
    pub fn new(subnet: Subnet, used: BTreeSet<Ipv4Addr>) -> Self {
        Self {
            subnet,
            used,
            last: Self::GATEWAY,
        }
    }

    /// Allocates round-robin, so that a released address is reused as late as possible; `None` if all are in use.
    pub fn allocate(&mut self) -> Option<Ipv4Addr> {
        let last_host = (1u32 << (32 - u32::from(self.subnet.prefix()))) - 2;
        let count = last_host - Self::GATEWAY;
        let index = (1..=count)
            .map(|step| Self::GATEWAY + 1 + (self.last + count + step - Self::GATEWAY - 1) % count)
            .find(|index| !self.used.contains(&self.subnet.host(*index)))?;

        self.last = index;
        let address = self.subnet.host(index);
        self.used.insert(address);
        Some(address)
    }

    /// Returns an address to the pool.
    pub fn release(&mut self, address: Ipv4Addr) {
        self.used.remove(&address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnet(text: &str) -> Subnet {
        text.parse().unwrap()
    }

    #[test]
    fn a_free_block_is_chosen() {
        let pool = subnet("10.212.0.0/16");
        for (name, pool, before, seed, taken, want) in [
            (
                "a node keeps its block",
                pool,
                Some("10.212.9.0/24"),
                4,
                vec![],
                Some("10.212.9.0/24"),
            ),
            (
                "a new node starts at its seed",
                pool,
                None,
                4,
                vec![],
                Some("10.212.4.0/24"),
            ),
            (
                "taken ones are passed over",
                pool,
                None,
                255,
                vec!["10.212.255.0/24", "10.212.0.0/23"],
                Some("10.212.2.0/24"),
            ),
            (
                "a lost block is replaced",
                pool,
                Some("10.212.9.0/24"),
                1,
                vec!["10.212.9.7/32"],
                Some("10.212.1.0/24"),
            ),
            (
                "of another pool, too",
                pool,
                Some("10.9.9.0/24"),
                1,
                vec![],
                Some("10.212.1.0/24"),
            ),
            (
                "a wider route does not forbid all",
                pool,
                None,
                1,
                vec!["10.0.0.0/8", "10.212.1.0/24"],
                Some("10.212.2.0/24"),
            ),
            ("all are taken", pool, None, 1, vec!["10.212.0.0/16"], None),
            (
                "a pool of one",
                subnet("10.212.7.0/24"),
                None,
                1000,
                vec![],
                Some("10.212.7.0/24"),
            ),
        ] {
            let taken: Vec<Subnet> = taken.into_iter().map(subnet).collect();
            assert_eq!(
                choose(pool, before.map(subnet), seed, &taken),
                want.map(subnet),
                "{name}"
            );
        }
    }

    #[test]
    fn addresses_are_allocated_round_robin() {
        let block = subnet("10.212.7.0/24");
        let mut addresses = AddressPool::new(block, BTreeSet::from([block.host(3)]));
        assert_eq!(addresses.allocate(), Some(block.host(2)));
        assert_eq!(addresses.allocate(), Some(block.host(4)));
        addresses.release(block.host(2));
        assert_eq!(
            addresses.allocate(),
            Some(block.host(5)),
            "a freed one comes last"
        );
        let rest = std::iter::from_fn(|| addresses.allocate()).count();
        assert_eq!(rest, 253 - 4 + 1);
        addresses.release(block.host(254));
        assert_eq!(addresses.allocate(), Some(block.host(254)));
    }
}
