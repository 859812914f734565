//! Decides whether a standby could take over. The automatic promotion and `shoal status` share one function, so the
//! status warns in advance of anything that would prevent a promotion.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::volume::VolumeRecord;
use shoal_protocol::{NodeId, WallTime};

use super::{Facts, Group, check_on, copied_at, rival};
use crate::membership::fitness;
use crate::state::store::Store;
use crate::status::findings::one_line;

/// Time within which a primary has to report that it enforces the terms of a new fence.
const FENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why a copy would not take over. Nodes are given by their host names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    /// This resolves by itself, or has its own warning.
    #[error("its standby is being set up, or does not respond")]
    Pending,
    #[error(
        "no other node could run its services, so its copy is on its own node; add a node, or loosen the constraints"
    )]
    NoSecondNode,
    #[error(
        "node {0} has the copy but does not accept its tasks; check its health, availability and constraints"
    )]
    RefusesTasks(String),
    #[error(
        "the copy on node {node} is damaged: {cause}; it is repaired from the volume, if that is possible"
    )]
    Damaged { node: String, cause: String },
    #[error("node {node} has the copy, but {cause}")]
    CannotStart { node: String, cause: String },
    #[error("node {0} has not confirmed that it stops the writers when it is cut off; see its log")]
    Unfenced(String),
    #[error(
        "the managers have no quorum without node {0}; have three managers, or use --on-node-loss wait"
    )]
    NoQuorum(String),
    #[error(
        "the managers have no quorum without node {0} while another one is down or unfit; bring that one back"
    )]
    NoSpareVoter(String),
    #[error(
        "only some of the services that share it ask for a promotion; give all of them --on-node-loss promote"
    )]
    MixedPolicies,
}

/// Returns the standby that could take over from a group's primary without an operator, and the time of its copies.
pub(super) fn check(
    facts: Facts<'_>,
    group: &Group<'_>,
    now: WallTime,
) -> Result<(NodeId, WallTime), Obstacle> {
    let store = facts.store;
    let records = group.records(store);
    let primary = group.primary(store).ok_or(Obstacle::Pending)?;
    let standby = records[0].standby.ok_or(Obstacle::Pending)?;

    if group.grace_period().is_none() {
        return Err(Obstacle::MixedPolicies);
    }
    if standby == primary {
        return Err(Obstacle::NoSecondNode);
    }
    if !facts.is_up(standby) {
        return Err(Obstacle::Pending);
    }
    if let Some(obstacle) = on_standby(store, group, standby) {
        return Err(obstacle);
    }

    let is_disputed = records.iter().any(|record| rival(store, record).is_some());
    // Only a user resolves a dispute over the latest generation, or lets a volume without a record start empty.
    if is_disputed || records.len() < group.volumes.len() {
        return Err(Obstacle::Pending);
    }
    let (_, taken) = copied_at(store, standby, &records).ok_or(Obstacle::Pending)?;

    for record in records {
        check_fence(store, record, standby, now)?;
    }
    Ok((standby, taken))
}

/// Returns what would prevent a manual or automatic failover of a group if its primary were lost now.
pub(super) fn warning(facts: Facts<'_>, group: &Group<'_>, now: WallTime) -> Option<Obstacle> {
    let store = facts.store;
    let primary = group.primary(store)?;
    // If no service asks for an automatic promotion, only the obstacles to a manual one matter.
    if group.grace_periods().next().is_none() {
        let standby = group.records(store)[0].standby?;
        let obstacle = on_standby(store, group, standby)?;
        // The operator who promotes can also make a drained node active.
        if matches!(obstacle, Obstacle::RefusesTasks(_)) {
            return None;
        }
        return Some(obstacle);
    }

    // A promotion is a write to the catalog, so it also needs a quorum that survives the loss of the primary.
    match check(facts, group, now) {
        Ok(_) | Err(Obstacle::Pending) if keeps_quorum(facts, primary) => None,
        Ok(_) | Err(Obstacle::Pending) if !is_only_voter(store, primary) => {
            Some(Obstacle::NoSpareVoter(store.hostname_or_id(primary)))
        }
        Ok(_) | Err(Obstacle::Pending) => Some(Obstacle::NoQuorum(store.hostname_or_id(primary))),
        Err(obstacle) => Some(obstacle),
    }
}

/// Returns true if a majority of the voters would remain without the node `lost`.
pub(super) fn keeps_quorum(facts: Facts<'_>, lost: NodeId) -> bool {
    facts.store.voters().is_none_or(|voters| {
        let others = voters.members.iter().filter(|voter| **voter != lost);
        let usable = others
            .filter(|voter| !facts.is_down(**voter) && fitness::can_vote(facts.store, **voter));
        usable.count() >= voters.majority()
    })
}

/// Returns true if no quorum can exist without a node.
pub(super) fn is_only_voter(store: &Store, node: NodeId) -> bool {
    store
        .voters()
        .is_some_and(|voters| voters.members == [node])
}

/// Returns what keeps a node from running a group's services on its copies.
pub(super) fn on_standby(store: &Store, group: &Group<'_>, standby: NodeId) -> Option<Obstacle> {
    if let Some(obstacle) = reported(store, &group.records(store), standby) {
        return Some(obstacle);
    }
    if !group.fits(store, standby) {
        return Some(Obstacle::RefusesTasks(store.hostname_or_id(standby)));
    }
    None
}

/// Returns the obstacle that a node itself reports for its copies. Damage takes precedence.
pub(super) fn reported(
    store: &Store,
    records: &[&VolumeRecord],
    standby: NodeId,
) -> Option<Obstacle> {
    let node = store.hostname_or_id(standby);
    let mut checks = records
        .iter()
        .filter_map(|record| check_on(store, standby, &record.name));

    if let Some(check) = checks.clone().find(|check| !check.damage.is_empty()) {
        let cause = one_line(&check.damage);
        return Some(Obstacle::Damaged { node, cause });
    }

    let check = checks.find(|check| !check.obstacle.is_empty())?;
    let cause = one_line(&check.obstacle);
    Some(Obstacle::CannotStart { node, cause })
}

/// Fails unless the primary has confirmed that it enforces the current terms. It may have been cut off before it
/// received them.
fn check_fence(
    store: &Store,
    record: &VolumeRecord,
    standby: NodeId,
    now: WallTime,
) -> Result<(), Obstacle> {
    let Some(fence) = record.fence.filter(|fence| fence.witness == standby) else {
        return Err(Obstacle::Pending);
    };

    let confirmed = check_on(store, record.primary, &record.name).and_then(|check| check.fence);
    if confirmed == Some(fence) {
        Ok(())
    } else if now.since(fence.since) < FENCE_TIMEOUT {
        Err(Obstacle::Pending)
    } else {
        Err(Obstacle::Unfenced(store.hostname_or_id(record.primary)))
    }
}

/// Returns the services that a node would have to start after a promotion, each with the volumes that it copies for it.
pub fn duties(store: &Store, me: NodeId) -> Vec<(ServiceSpec, BTreeSet<String>)> {
    let mut duties = Vec::new();
    for group in Group::promoted_together(store) {
        let mut records = group.records(store);
        records.retain(|record| record.standby == Some(me) && record.primary != me);
        if records.is_empty() {
            continue;
        }

        let volumes: BTreeSet<String> = records.iter().map(|record| record.name.clone()).collect();
        for (_, spec) in group.services {
            duties.push((spec.clone(), volumes.clone()));
        }
    }
    duties
}
