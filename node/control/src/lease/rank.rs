//! Chooses which manager should hold which lease, and which managers should vote.

use std::collections::BTreeSet;

use shoal_protocol::NodeId;
use shoal_protocol::peer::lease::{LeaseId, VoterSet, voter_count};

/// Returns the number of `nodes` that rank before `me` as the holder of `lease`.
pub(super) fn rank(lease: LeaseId, me: NodeId, nodes: &[NodeId]) -> usize {
    let mine = (lease.weight(me), me);
    nodes
        .iter()
        .filter(|&&node| (lease.weight(node), node) > mine)
        .count()
}

/// Returns the node among `nodes` that should hold `lease`. The greater ID wins a tie.
pub(super) fn preferred_holder(
    lease: LeaseId,
    nodes: impl IntoIterator<Item = NodeId>,
) -> Option<NodeId> {
    nodes
        .into_iter()
        .max_by_key(|&node| (lease.weight(node), node))
}

/// Returns the managers among `listed` that should vote: as many as [`voter_count`] gives.
///
/// A voter stays a voter while it is listed, even if it is down. Once it is in `lost`, which means that it has been
/// down for a long time, a live manager replaces it, the lowest ID first. If there is no such manager, the set shrinks
/// to the size that fits the remaining managers. So five managers survive the loss of three, one after the other.
/// Lost voters never shrink the set below three, because a smaller set tolerates no failure.
///
/// If the removal of a voter leaves an even number, a manager that is down may fill the seat, which costs nothing.
pub fn desired_voters(
    current: &VoterSet,
    alive: &BTreeSet<NodeId>,
    listed: &BTreeSet<NodeId>,
    lost: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    if listed.is_empty() {
        return current.members.clone();
    }

    // The minimum of three applies only to losses. It does not grow a smaller set, or keep the set from shrinking when
    // fewer managers are listed.
    let size_min = current.members.len().min(3).min(voter_count(listed.len()));
    let target = voter_count(listed.difference(lost).count()).max(size_min);

    let (lost_voters, mut members): (Vec<NodeId>, Vec<NodeId>) = current
        .members
        .iter()
        .copied()
        .filter(|node| listed.contains(node))
        .partition(|node| lost.contains(node));
    let (live_others, down_others): (Vec<NodeId>, Vec<NodeId>) = listed
        .iter()
        .copied()
        .filter(|&node| !current.contains(node))
        .partition(|node| alive.contains(node));

    // Seats go to live voters, voters that are down, other live managers and lost voters, in this order.
    members.sort_by_key(|node| (!alive.contains(node), *node));
    members.extend(live_others);
    members.extend(lost_voters);
    members.truncate(target);
    if members.is_empty() {
        return current.members.clone();
    }

    // Make the number odd: leave out the last newcomer, or else add a manager that is down.
    if members.len().is_multiple_of(2) {
        if let Some(newcomer) = members.iter().rposition(|node| !current.contains(*node)) {
            members.remove(newcomer);
        } else if let Some(&node) = down_others.first() {
            members.push(node);
        }
    }

    members.sort_unstable();
    members
}
