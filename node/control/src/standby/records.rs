//! Keeps the records of volumes up to date: registers volumes, follows their moves, chooses standby nodes, and removes
//! the records that protect nothing any more.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::volume::{VolumeChange, VolumeRecord};
use shoal_protocol::{NodeId, WallTime};

use super::{
    Facts, Group, Liveness, copy_on, holders, is_on_primary, move_destination, promotion, report,
};
use crate::store::Store;

/// Time for which a standby that is down keeps its role. A reboot costs less than a new copy of everything.
const STANDBY_PATIENCE: Duration = Duration::from_secs(10 * 60);

/// Returns the changes that are due. Each inner list has to be written as a whole.
pub fn reconcile(facts: Facts<'_>, now: WallTime) -> Vec<Vec<VolumeChange>> {
    let groups = Group::all(facts.store);
    let wanted: BTreeSet<&str> = groups
        .iter()
        .flat_map(|group| &group.volumes)
        .copied()
        .collect();
    let unwanted = facts
        .store
        .volumes()
        .filter(|record| !wanted.contains(&*record.name));
    let retired =
        unwanted.map(|record| Vec::from_iter(change(Some(record), retire(facts, record))));
    let all = groups
        .iter()
        .map(|group| reconcile_group(facts, group, now))
        .chain(retired);
    all.filter(|changes| !changes.is_empty()).collect()
}

fn change(from: Option<&VolumeRecord>, to: Option<VolumeRecord>) -> Option<VolumeChange> {
    (from != to.as_ref()).then(|| VolumeChange {
        from: from.cloned(),
        to,
    })
}

fn reconcile_group(facts: Facts<'_>, group: &Group<'_>, now: WallTime) -> Vec<VolumeChange> {
    let store = facts.store;
    let locate = |name: &&str| match store.volume(name) {
        None => change(None, register(store, group, name)),
        // The record outlives its data until the user provides a volume, so that no task starts with an empty one.
        Some(record) if is_lost(facts, record) && is_replaced(facts, group, record) => {
            change(Some(record), None)
        }
        Some(record) => change(
            Some(record),
            follow(store, record).or_else(|| Some(with_namesakes(facts, record))),
        ),
    };
    let located: Vec<VolumeChange> = group.volumes.iter().filter_map(locate).collect();
    if !located.is_empty() {
        return located;
    }
    promotion::after_node_loss(facts, group, now).unwrap_or_else(|| {
        let records = group.records(store);
        let Some(standby) = choose_standby(facts, group, &records) else {
            return Vec::new();
        };
        let assign = |record| {
            change(
                Some(record),
                Some(VolumeRecord {
                    standby: Some(standby),
                    ..record.clone()
                }),
            )
        };
        records.into_iter().filter_map(assign).collect()
    })
}

/// Returns the first record of a volume: for the one that the group's tasks use, or else the only one of that name.
fn register(store: &Store, group: &Group<'_>, name: &str) -> Option<VolumeRecord> {
    let slots = group
        .services
        .iter()
        .flat_map(|(service, _)| store.slots(*service));
    let used: BTreeSet<NodeId> = slots
        .flat_map(|(_, slot)| slot.current())
        .filter_map(|task| task.node)
        .collect();
    let candidates: Vec<NodeId> = holders(store, name)
        .filter(|node| used.is_empty() || used.contains(node))
        .collect();
    let [primary] = candidates[..] else {
        return None;
    };
    let identity = report(store, primary, name)?.identity?;
    Some(VolumeRecord::new(name, identity, primary))
}

/// Returns the record for a later generation that a node has: after a move, or after a promotion that a recovery of
/// the cluster forgot. Only the standby is believed while the primary still has the volume. If the primary was
/// removed, the same generation counts too, as its machine may have joined again.
fn follow(store: &Store, record: &VolumeRecord) -> Option<VolumeRecord> {
    let has_left = !is_on_primary(store, record);
    let oldest = if store.is_listed(record.primary) {
        record.identity.next()
    } else {
        record.identity
    };
    let believed = store
        .listed()
        .filter(|node| has_left || record.standby == Some(*node));
    let (primary, identity) = believed
        .filter_map(|node| Some((node, report(store, node, &record.name)?.identity?)))
        .filter(|(_, identity)| {
            identity.id == oldest.id && identity.generation >= oldest.generation
        })
        .max_by_key(|(_, identity)| identity.generation)?;
    let standby = record.standby.map(|node| {
        if node == primary {
            record.primary
        } else {
            node
        }
    });
    Some(VolumeRecord {
        identity,
        primary,
        standby,
        promoted_from: None,
        ..record.clone()
    })
}

/// Returns the record with the nodes that have another volume of its name. One that appears while the data are
/// unavailable is left out, as that is how a backup is restored.
fn with_namesakes(facts: Facts<'_>, record: &VolumeRecord) -> VolumeRecord {
    let store = facts.store;
    let is_available = facts.is_up(record.primary) && is_on_primary(store, record);
    let others = holders(store, &record.name).filter(|node| *node != record.primary);
    let namesakes = others
        .filter(|node| is_available || record.namesakes.contains(node))
        .collect();
    VolumeRecord {
        namesakes,
        ..record.clone()
    }
}

/// Returns true if the user has provided a new volume, and no task could take an older one of that name for it.
fn is_replaced(facts: Facts<'_>, group: &Group<'_>, record: &VolumeRecord) -> bool {
    holders(facts.store, &record.name)
        .any(|node| facts.is_up(node) && !record.namesakes.contains(&node))
        && !record
            .namesakes
            .iter()
            .any(|node| group.fits(facts.store, *node))
}

/// Returns true if a node has the volume in any generation, or a copy of it.
fn has_data(store: &Store, node: NodeId, record: &VolumeRecord) -> bool {
    let identity = report(store, node, &record.name).and_then(|report| report.identity);
    identity.is_some_and(|identity| identity.id == record.identity.id)
        || copy_on(store, node, record).is_some()
}

/// Returns true if it is certain that no member has the data.
fn is_lost(facts: Facts<'_>, record: &VolumeRecord) -> bool {
    let store = facts.store;
    let has_reported = |node: NodeId| {
        !store.is_listed(node) || facts.is_up(node) && store.node_status(node).is_some()
    };
    [Some(record.primary), record.standby]
        .into_iter()
        .flatten()
        .all(has_reported)
        && !(store.is_listed(record.primary) && move_destination(store, record).is_some())
        && !store.listed().any(|node| has_data(store, node, record))
}

/// Returns the next record of a volume for which no service wants a standby. The copy is given up only while the
/// volume is available, and the record stays until no other node could return with an older generation.
fn retire(facts: Facts<'_>, record: &VolumeRecord) -> Option<VolumeRecord> {
    let store = facts.store;
    if let Some(moved) = follow(store, record) {
        return Some(moved);
    }
    if !facts.is_up(record.primary) || !is_on_primary(store, record) {
        return (!is_lost(facts, record)).then(|| record.clone());
    }
    let is_needed = record.standby.is_some()
        || copy_on(store, record.primary, record).is_some()
        || store
            .listed()
            .any(|node| node != record.primary && has_data(store, node, record));
    is_needed.then(|| VolumeRecord {
        standby: None,
        ..record.clone()
    })
}

/// Chooses the node for a group's copies; `None` while there is nothing to copy from.
fn choose_standby(
    facts: Facts<'_>,
    group: &Group<'_>,
    records: &[&VolumeRecord],
) -> Option<NodeId> {
    let store = facts.store;
    let primary = records.first()?.primary;
    if !facts.is_up(primary)
        || !records
            .iter()
            .all(|record| record.primary == primary && is_on_primary(store, record))
    {
        return None;
    }
    let has_copy = |node: NodeId| {
        records
            .iter()
            .any(|record| copy_on(store, node, record).is_some())
    };
    let current = records.iter().find_map(|record| record.standby);
    let current = current.filter(|node| *node != primary && store.is_listed(*node));
    let stays = |node: &NodeId| match (facts.liveness)(*node) {
        Liveness::Up | Liveness::Unknown => group.fits(store, *node),
        Liveness::Down(down_for) => has_copy(*node) && down_for < STANDBY_PATIENCE,
    };
    let best = || {
        let load = |node: NodeId| {
            store
                .volumes()
                .filter(|record| record.standby == Some(node))
                .count()
        };
        let candidates = store
            .listed()
            .filter(|node| *node != primary && facts.is_up(*node));
        candidates
            .filter(|node| group.fits(store, *node))
            .min_by_key(|node| (!has_copy(*node), load(*node)))
    };
    current
        .filter(stays)
        .or_else(best)
        .or(current)
        .or(Some(primary))
}
