//! Allocates the address blocks of networks: picks a free one, and refuses those that overlap with another network.
//!
//! Sources: SwarmKit's default address pool, and Docker's own error for blocks that overlap.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::object::network::Block;

/// The reason why a network cannot have its addresses. Nothing was allocated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// A requested block overlaps with another network.
    #[error(
        "invalid pool request: Pool overlaps with other one on this address space: {wanted} and {taken}"
    )]
    Overlap {
        /// Block that was requested.
        wanted: Subnet,
        /// Block of the other network.
        taken: Subnet,
    },
    /// No block is left in the address pools.
    #[error("no block of addresses is free in {}", pools.iter().map(Subnet::to_string).collect::<Vec<_>>().join(", "))]
    Exhausted {
        /// Address pools that were searched.
        pools: Vec<Subnet>,
    },
}

/// Returns the blocks of a network: the `wanted` ones, or else the first free block of the pools with the prefix length
/// `prefix`. `taken` are the blocks of all other networks. A block also counts as taken while one of its addresses is
/// `in_use`, since tasks may take a while to stop after their network was removed.
pub fn allocate_blocks(
    wanted: &[Block],
    pools: &[Subnet],
    prefix: u8,
    taken: &[Subnet],
    in_use: &BTreeSet<Ipv4Addr>,
) -> Result<Vec<Block>, BlockError> {
    check_blocks(wanted, taken)?;
    if !wanted.is_empty() {
        return Ok(wanted.to_vec());
    }

    let used: BTreeSet<Subnet> = in_use
        .iter()
        .map(|address| Subnet::new(*address, prefix))
        .collect();
    let taken: Vec<Subnet> = taken.iter().copied().chain(used).collect();

    let free = pools
        .iter()
        .find_map(|pool| first_free(*pool, prefix, &taken))
        .ok_or_else(|| BlockError::Exhausted {
            pools: pools.to_vec(),
        })?;
    Ok(vec![Block::new(free)])
}

/// Returns the first block of a pool that does not overlap with any of `taken`.
fn first_free(pool: Subnet, prefix: u8, taken: &[Subnet]) -> Option<Subnet> {
    let mut at = u64::from(pool.host(0).to_bits());
    let end = at + (1u64 << (32 - pool.prefix()));

    while at + (1u64 << (32 - prefix)) <= end {
        let candidate = Subnet::new(u32::try_from(at).ok()?.into(), prefix);
        let Some(overlapping) = taken.iter().find(|taken| taken.overlaps(candidate)) else {
            return Some(candidate);
        };

        // Skip the whole taken block, which may be larger than the wanted one. A pool has up to 2^29 blocks, but there
        // are few networks.
        let wider = Subnet::new(candidate.host(0), overlapping.prefix().min(prefix));
        at = u64::from(wider.host(0).to_bits()) + (1u64 << (32 - wider.prefix()));
    }
    None
}

/// Returns an error if a wanted block overlaps with one of another network.
pub fn check_blocks(wanted: &[Block], taken: &[Subnet]) -> Result<(), BlockError> {
    for block in wanted {
        if let Some(taken) = taken.iter().find(|taken| taken.overlaps(block.subnet)) {
            return Err(BlockError::Overlap {
                wanted: block.subnet,
                taken: *taken,
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnet(text: &str) -> Subnet {
        text.parse().unwrap()
    }

    #[test]
    fn networks_do_not_share_addresses() {
        for (wanted, taken, want) in [
            (vec![], vec!["10.0.0.0/24"], Ok("10.0.1.0/24")),
            (
                vec![],
                vec!["10.0.0.0/24", "10.0.2.0/24"],
                Ok("10.0.1.0/24"),
            ),
            (
                vec![],
                vec!["10.0.0.0/23", "10.0.2.128/25"],
                Ok("10.0.3.0/24"),
            ),
            (vec![], vec!["10.0.0.0/9"], Ok("10.128.0.0/24")),
            (
                vec![],
                vec!["10.0.0.0/8"],
                Err("no block of addresses is free in 10.0.0.0/8"),
            ),
            (
                vec!["10.50.0.0/24"],
                vec!["10.0.0.0/24"],
                Ok("10.50.0.0/24"),
            ),
            (
                vec!["10.0.0.0/16"],
                vec!["10.0.7.0/24"],
                Err(
                    "invalid pool request: Pool overlaps with other one on this address space: 10.0.0.0/16 and 10.0.7.0/24",
                ),
            ),
        ] {
            let wanted: Vec<Block> = wanted
                .into_iter()
                .map(|text| Block::new(subnet(text)))
                .collect();
            let taken: Vec<Subnet> = taken.into_iter().map(subnet).collect();
            let got = allocate_blocks(
                &wanted,
                &[subnet("10.0.0.0/8")],
                24,
                &taken,
                &BTreeSet::new(),
            );
            let got = got
                .map(|blocks| blocks[0].subnet.to_string())
                .map_err(|error| error.to_string());
            assert_eq!(got, want.map(str::to_owned).map_err(str::to_owned));
        }
    }

    #[test]
    fn pools_are_used_one_after_the_other() {
        let pools = [subnet("172.20.0.0/30"), subnet("255.255.255.0/24")];
        for (taken, want) in [
            (vec![], Ok("172.20.0.0/30")),
            (vec!["172.20.0.0/30"], Ok("255.255.255.0/30")),
            (
                vec!["172.20.0.0/16", "255.255.255.0/25"],
                Ok("255.255.255.128/30"),
            ),
            (
                vec!["172.0.0.0/8", "255.255.255.0/25", "255.255.255.192/26"],
                Ok("255.255.255.128/30"),
            ),
            (
                vec!["172.0.0.0/8", "255.255.0.0/16"],
                Err("no block of addresses is free in 172.20.0.0/30, 255.255.255.0/24"),
            ),
        ] {
            let taken: Vec<Subnet> = taken.into_iter().map(subnet).collect();
            let got = allocate_blocks(&[], &pools, 30, &taken, &BTreeSet::new());
            let got = got
                .map(|blocks| blocks[0].subnet.to_string())
                .map_err(|error| error.to_string());
            assert_eq!(got, want.map(str::to_owned).map_err(str::to_owned));
        }
    }

    #[test]
    fn a_block_is_free_when_the_last_task_of_its_network_has_ended() {
        let taken = [subnet("10.0.0.0/24")];
        for (in_use, want) in [
            (vec![], "10.0.1.0/24"),
            (vec![[10, 0, 1, 3], [10, 0, 2, 2]], "10.0.3.0/24"),
        ] {
            let in_use = in_use.into_iter().map(Ipv4Addr::from).collect();
            let free = |wanted: &[Block]| {
                allocate_blocks(wanted, &[subnet("10.0.0.0/8")], 24, &taken, &in_use)
            };
            assert_eq!(free(&[]).unwrap()[0].subnet, subnet(want));
            assert!(
                free(&[Block::new(subnet("10.0.1.0/24"))]).is_ok(),
                "a user may ask for it"
            );
        }
    }
}
