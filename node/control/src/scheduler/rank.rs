//! Ranks the nodes that may get a task.
//!
//! The better node is, in this order: neither suspect nor unfit, and without recent failures of the service; in the
//! emptier group of each placement preference; with fewer of the service's tasks; for a stateful task, with fewer
//! stateful ones; emptier.

use std::cmp::Reverse;

use shoal_protocol::NodeId;

use super::{NANOS_PER_CORE, Node, Request};

/// The rank of a node; the node with the lowest rank is chosen.
///
/// This is Swarm's spread strategy: the node with the fewest staying tasks of the service first, then the emptiest
/// node. Emptiness is measured in tenths of the scarcer reserved resource, so that one large reservation outweighs many
/// small tasks, then in tasks per core. Among equally empty nodes the one with the smaller reserved share wins, then
/// the one with more left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) suspect: bool,
    pub(super) avoided: bool,
    pub(super) service_tasks: u64,
    stateful_per_1000_cores: u64,
    reserved_tenths: u16,
    tasks_per_1000_cores: u64,
    reserved_thousandths: u16,
    /// Free CPU in thousandths of a core, then free memory in MiB.
    free: Reverse<(u32, u32)>,
    /// Orders equal nodes differently for each service, so that equal stacks do not get equal placements.
    lot: u64,
    pub(super) id: NodeId,
}

/// Returns the rank of a node that already has `service_tasks` tasks of the service.
pub(super) fn rank(request: &Request<'_>, id: NodeId, node: &Node, service_tasks: u64) -> Rank {
    let usage = &node.usage;
    let reserved = thousandths(usage.nano_cpus, node.nano_cpus)
        .max(thousandths(usage.memory_bytes, node.memory_bytes));
    let stateful_tasks = if request.is_stateful {
        usage.stateful_tasks
    } else {
        0
    };
    let leaving = request.leaving.get(&id).copied().unwrap_or(0);

    Rank {
        suspect: node.suspect || node.unfit.is_some() || node.is_last_resort,
        avoided: request.avoid.contains(&id),
        service_tasks: service_tasks.saturating_sub(leaving),
        stateful_per_1000_cores: node.per_1000_cores(stateful_tasks),
        reserved_tenths: reserved / 100,
        tasks_per_1000_cores: node.per_1000_cores(usage.tasks),
        reserved_thousandths: reserved,
        free: Reverse((
            remaining(usage.nano_cpus, node.nano_cpus, NANOS_PER_CORE / 1000),
            remaining(usage.memory_bytes, node.memory_bytes, 1 << 20),
        )),
        // IDs are random, so their product is too.
        lot: ((request.service.0 >> 64) as u64).wrapping_mul((id.0 >> 64) as u64),
        id,
    }
}

fn thousandths(used: u64, all: u64) -> u16 {
    let share = used.saturating_mul(1000).checked_div(all).unwrap_or(0);
    u16::try_from(share).unwrap_or(u16::MAX)
}

fn remaining(used: u64, all: u64, unit: u64) -> u32 {
    u32::try_from(all.saturating_sub(used) / unit).unwrap_or(u32::MAX)
}
