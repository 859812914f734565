//! Decides which volume of a name holds the data, which node keeps its standby copy, and when to fail over.
//!
//! One rule holds for every client: unless a user has explicitly allowed it for that data, nothing deletes its last
//! good copy, starts its service on empty or older data, or gives it a second, unrelated writer.
//!
//! The catalog has a [`VolumeRecord`] for each such volume, which outlives its node and its services. Nodes report what
//! is on their disks. Every decision is a function of these two and of the nodes' health. This module knows nothing of
//! files or replication cycles.
//!
//! | module | decides |
//! | --- | --- |
//! | [`users`] | which services a record binds |
//! | [`group`] | which volumes are copied together, and which are promoted together |
//! | [`standby_node`] | which node keeps the copies |
//! | [`records`] | how the holder of the catalog lease updates the records |
//! | [`outage`] | whether the data is usable now, and how to recover it |
//! | [`readiness`] | whether a standby could take over |
//! | [`promotion`] | when a copy is promoted, and which one |
//! | [`fence`] | until when a primary may write, and from when its successor |
//! | [`probation`] | whether a promotion is undone when the former volume returns |
//! | [`choice`] | how a volume that a user selects becomes the data |
//! | [`plan`] | what one node does with its volumes and copies |
//! | [`placement`] | where the tasks that mount them may run |
//! | [`health`] | what `shoal status` reports |

use std::fmt::Display;
use std::time::Duration;

use shoal_protocol::docker_api::Promotion;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::volume::{StandbyCopy, VolumeChange, VolumeCheck, VolumeRecord, VolumeReport};
use shoal_protocol::write::WriteError;
use shoal_protocol::{NodeId, WallTime};

use self::group::Group;
use crate::state::store::Store;
use crate::storage::data::holders;

mod capacity;
pub mod choice;
pub mod fence;
mod group;
pub mod health;
mod outage;
pub mod placement;
pub mod plan;
mod primary_loss;
mod probation;
pub mod promotion;
pub mod readiness;
pub mod records;
mod standby_node;
mod users;

/// Placeholder for the primary in the record of a copy that a machine has brought from an earlier cluster.
const EARLIER_CLUSTER: NodeId = NodeId(0);

/// The description of a promotion for the user, and the changes that carry it out.
pub type PlannedPromotion = (Promotion, Vec<VolumeChange>);

/// The health of a node, as far as it matters for volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// The node responds.
    Up,
    /// The node is restarting, or has not made contact yet.
    Unknown,
    /// The node has failed, left or been removed, or its restart has timed out. It has been away for this long.
    Down(Duration),
}

/// The input of decisions that depend on the health of nodes.
#[derive(Clone, Copy)]
pub struct Facts<'a> {
    /// The replicated state.
    pub store: &'a Store,
    /// Returns the health of a node.
    pub liveness: &'a dyn Fn(NodeId) -> Liveness,
}

impl Facts<'_> {
    fn is_up(&self, node: NodeId) -> bool {
        (self.liveness)(node) == Liveness::Up
    }

    fn is_down(&self, node: NodeId) -> bool {
        matches!((self.liveness)(node), Liveness::Down(_))
    }
}

/// Returns what a member reports of a volume.
fn report<'a>(store: &'a Store, node: NodeId, name: &str) -> Option<&'a VolumeReport> {
    member_status(store, node)?.standby.get(name)
}

/// Returns what a member reports about the failover of a volume.
fn check_on<'a>(store: &'a Store, node: NodeId, name: &str) -> Option<&'a VolumeCheck> {
    member_status(store, node)?.volume_checks.get(name)
}

/// Returns true if a member reports that the copy of a volume does not fit on its disk.
fn is_oversized(store: &Store, node: NodeId, name: &str) -> bool {
    member_status(store, node).is_some_and(|status| status.oversized_copies.contains(name))
}

/// Returns true if any member has a copy of a volume.
fn has_copy(store: &Store, record: &VolumeRecord) -> bool {
    store
        .listed()
        .any(|node| copy_on(store, node, record).is_some())
}

/// Returns the status of a node, unless it is no longer a member.
fn member_status(store: &Store, node: NodeId) -> Option<&NodeStatus> {
    if !store.is_listed(node) {
        return None;
    }
    store.node_status(node)
}

/// Returns the names of the volumes that a node has reported.
fn volume_names(store: &Store, node: NodeId) -> impl Iterator<Item = &String> {
    let status = store.node_status(node);
    status.into_iter().flat_map(|status| status.volumes.keys())
}

/// Returns the names of the copies that members have brought from earlier clusters, each with its member.
pub(crate) fn inherited_copies(store: &Store) -> impl Iterator<Item = (&str, NodeId)> {
    store.listed().flat_map(|node| {
        let status = store.node_status(node);
        let checks = status.into_iter().flat_map(|status| &status.volume_checks);
        let inherited = checks.filter(|(_, check)| check.is_inherited);
        inherited.map(move |(name, _)| (name.as_str(), node))
    })
}

/// Returns the initial record for data of which only an inherited copy is left, so that its service waits for it.
fn inherited_record(store: &Store, name: &str) -> Option<VolumeRecord> {
    if holders(store, name).next().is_some() {
        return None;
    }

    let (_, node) = inherited_copies(store).find(|(copy, _)| *copy == name)?;
    let copy = report(store, node, name)?.copy?;
    Some(VolumeRecord {
        hostname: "an earlier cluster".to_owned(),
        ..VolumeRecord::new(name, copy.identity, EARLIER_CLUSTER)
    })
}

/// Returns the generation and the time of a node's copies, if it has one of each volume and all are from the same
/// replication cycle.
fn copied_at(store: &Store, node: NodeId, records: &[&VolumeRecord]) -> Option<(u64, WallTime)> {
    let first = copy_on(store, node, records.first()?)?;
    let mut taken = first.taken;
    for record in records {
        let copy = copy_on(store, node, record)?;
        if copy.cycle != first.cycle {
            return None;
        }
        taken = taken.min(copy.taken);
    }
    Some((first.identity.generation, taken))
}

/// Returns true if the primary is up and has the volume.
fn is_available(facts: Facts<'_>, record: &VolumeRecord) -> bool {
    facts.is_up(record.primary) && is_on_primary(facts.store, record)
}

/// Returns the change from one record to another; `None` if they are equal.
fn change(from: Option<&VolumeRecord>, to: Option<VolumeRecord>) -> Option<VolumeChange> {
    if from == to.as_ref() {
        return None;
    }
    Some(VolumeChange {
        from: from.cloned(),
        to,
    })
}

/// Returns a member's copy of a volume, of any generation.
fn copy_on(store: &Store, node: NodeId, record: &VolumeRecord) -> Option<StandbyCopy> {
    report(store, node, &record.name)?
        .copy
        .filter(|copy| copy.identity.id == record.identity.id)
}

/// Returns true if the primary reports the volume with the recorded identity.
fn is_on_primary(store: &Store, record: &VolumeRecord) -> bool {
    report(store, record.primary, &record.name)
        .is_some_and(|report| report.identity == Some(record.identity))
}

/// Returns the generation of a member's volume, if that volume has the record's ID.
fn generation_on(store: &Store, node: NodeId, record: &VolumeRecord) -> Option<u64> {
    let identity = report(store, node, &record.name)?.identity?;
    (identity.id == record.identity.id).then_some(identity.generation)
}

/// Returns true if the primary has yet to turn its copy, or a volume of another name, into the volume.
fn is_being_promoted(store: &Store, record: &VolumeRecord) -> bool {
    if let Some(chosen) = &record.chosen {
        return *chosen != record.name && !is_on_primary(store, record);
    }

    let copy = copy_on(store, record.primary, record);
    record.promoted_from.is_some()
        && !is_on_primary(store, record)
        && copy.is_some_and(|copy| copy.identity.generation < record.identity.generation)
}

/// Returns the volume that a user chose, while the primary has it or has just renamed it to the record's name.
fn chosen_volume<'a>(store: &Store, record: &'a VolumeRecord) -> Option<&'a str> {
    let chosen = record.chosen.as_deref()?;
    let volumes = &store.node_status(record.primary)?.volumes;
    (volumes.contains_key(chosen) || volumes.contains_key(&record.name)).then_some(chosen)
}

/// Returns the node to which the primary is moving the volume.
fn move_destination(store: &Store, record: &VolumeRecord) -> Option<NodeId> {
    let status = store.node_status(record.primary)?;
    let destination = *status.volumes.get(&record.name)?;

    // While it copies a volume for a backup, a node reports itself as the destination.
    destination.filter(|to| *to != record.primary)
}

/// Returns a member with a later generation than the record. Only a cluster that was recovered or restored can have
/// forgotten a generation, so other clusters ignore such a report.
fn rival(store: &Store, record: &VolumeRecord) -> Option<NodeId> {
    store.lineage()?;
    store
        .listed()
        .find(|node| generation_on(store, *node, record) > Some(record.identity.generation))
}

/// Returns the host name of the primary, even after its removal.
fn primary_name(store: &Store, record: &VolumeRecord) -> String {
    if store.is_listed(record.primary) || record.hostname.is_empty() {
        store.hostname_or_id(record.primary)
    } else {
        record.hostname.clone()
    }
}

/// Returns the error for a promotion that a user requested and that is refused.
fn promotion_refused(volume: &str, reason: impl Display) -> WriteError {
    WriteError::Precondition(format!("failed to promote volume {volume}: {reason}"))
}
