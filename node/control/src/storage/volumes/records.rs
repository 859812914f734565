//! Keeps the records of volumes up to date: registers volumes, follows their moves, chooses standby nodes, and removes
//! the records that no longer protect anything.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::peer::lineage::Lineage;
use shoal_protocol::volume::{VolumeChange, VolumeRecord};
use shoal_protocol::{NodeId, WallTime};

use super::users::{self, User};
use super::{
    EARLIER_CLUSTER, Facts, Group, change, choice, chosen_volume, copy_on, fence, generation_on,
    has_copy, holders, inherited_copies, inherited_record, is_available, is_on_primary,
    move_destination, probation, promotion, report, rival, standby_node,
};
use crate::state::store::Store;
use crate::storage::data::{is_unwritten, is_written};

/// The name of a volume, and what the services require of it.
#[derive(Clone, Copy)]
struct Subject<'a> {
    name: &'a str,
    /// All services that mount a volume of this name.
    users: &'a [User<'a>],
    /// Its consistency group, if a service asks for a standby.
    group: Option<&'a Group<'a>>,
}

/// Returns the changes that are due. Each inner list has to be written atomically.
pub fn reconcile(facts: Facts<'_>, now: WallTime) -> Vec<Vec<VolumeChange>> {
    let store = facts.store;
    let users = users::by_volume(store);
    let recorded = store.volumes().map(|record| record.name.as_str());
    let mut ungrouped: BTreeSet<&str> = recorded.chain(users.keys().copied()).collect();
    ungrouped.extend(inherited_copies(store).map(|(name, _)| name));

    let mut due = Vec::new();
    for group in Group::promoted_together(store) {
        let mut changes = Vec::new();
        for name in &group.volumes {
            ungrouped.remove(name);
            changes.extend(review(facts, &users, name, Some(&group), now));
        }
        // Each change is a compare-and-set of the group's current records, so only one of these steps can apply.
        if changes.is_empty() {
            changes = probation::review(facts, &group, now);
        }
        if changes.is_empty() {
            changes = promotion::after_node_loss(facts, &group, now).unwrap_or_default();
        }
        due.push(changes);
    }

    // A record gets only one change at a time.
    let changing: BTreeSet<String> = due
        .iter()
        .flatten()
        .filter_map(|change| change.from.as_ref())
        .map(|record| record.name.clone())
        .collect();
    for group in Group::copied_together(store) {
        if group.volumes.iter().all(|name| !changing.contains(*name)) {
            due.push(standby_node::assign(facts, &group));
        }
    }

    for name in ungrouped {
        due.push(Vec::from_iter(review(facts, &users, name, None, now)));
    }

    due.retain(|changes| !changes.is_empty());
    due
}

/// Returns the change that the record of a volume needs, if any.
fn review(
    facts: Facts<'_>,
    users_by_volume: &BTreeMap<&str, Vec<User<'_>>>,
    name: &str,
    group: Option<&Group<'_>>,
    now: WallTime,
) -> Option<VolumeChange> {
    let users = users_by_volume.get(name).map_or(&[][..], Vec::as_slice);
    let next = next_record(facts, Subject { name, users, group }, now);
    change(facts.store.volume(name), next)
}

/// Returns the record that a volume should have now; `None` if it needs none.
fn next_record(facts: Facts<'_>, subject: Subject<'_>, now: WallTime) -> Option<VolumeRecord> {
    let store = facts.store;
    let Some(record) = store.volume(subject.name) else {
        return register(facts, subject).or_else(|| inherited_record(store, subject.name));
    };
    if let Some(moved) = follow(store, record).or_else(|| overrule_stray(facts, record)) {
        return Some(moved);
    }
    if is_given_up(facts, subject, record) || is_needless(facts, subject, record) {
        return None;
    }

    let mut record = refreshed(facts, subject, record);
    record.fence = fence::terms(facts, subject.group, &record, now);
    if subject.group.is_some() {
        return Some(record);
    }

    // Probations are reviewed only for groups, so this one would otherwise never end.
    record.end_probation();
    if is_available(facts, &record) {
        retire(store, record, now)
    } else {
        Some(record)
    }
}

/// Returns the initial record of a volume, for the one that its services use. If they ask for a standby and have no
/// task, the record is for the only volume of that name.
fn register(facts: Facts<'_>, subject: Subject<'_>) -> Option<VolumeRecord> {
    let store = facts.store;
    let name = subject.name;
    let mut owners = subject.users.to_vec();
    match subject.group {
        Some(group) => owners.clone_from(&group.services),
        None => owners.retain(|(_, spec)| users::keeps_data_in(store, spec, name)),
    }
    let used = users::nodes_of(store, &owners);
    if used.is_empty() && subject.group.is_none() {
        return None;
    }

    let candidates: Vec<NodeId> = holders(store, name)
        .filter(|node| used.is_empty() || used.contains(node))
        .filter(|node| subject.group.is_some() || !is_unwritten(store, *node, name))
        .collect();
    // With several candidates it is unknown which one holds the data, so none gets the record.
    let [primary] = candidates[..] else {
        return None;
    };

    let identity = report(store, primary, name)?.identity?;
    let record = refreshed(facts, subject, &VolumeRecord::new(name, identity, primary));
    (subject.group.is_some() || !record.services.is_empty()).then_some(record)
}

/// Returns the record for a later generation that a node has: after a move, or after a promotion that a recovery of
/// the cluster forgot. If the primary was removed, the same generation counts too, as its machine may have rejoined.
fn follow(store: &Store, record: &VolumeRecord) -> Option<VolumeRecord> {
    let moved = record.identity.next().generation;
    let oldest = if store.is_listed(record.primary) {
        moved
    } else {
        record.identity.generation
    };
    let has_left = !is_on_primary(store, record);
    let was_recovered = store
        .lineage()
        .is_some_and(|lineage| !lineage.is_started_by_majority());

    let mut latest: Option<(u64, NodeId)> = None;
    for node in store.listed() {
        // While the primary still reports the volume, only the nodes that it sends the data to are trusted.
        let is_standby = record.standby == Some(node);
        let is_receiver = is_standby || record.destination == Some(node);
        if !has_left && !is_receiver {
            continue;
        }
        let Some(generation) = generation_on(store, node, record) else {
            continue;
        };

        // While the primary has the volume, only the generation of a move is expected. The exception is a standby
        // whose promotion a recovery made the cluster forget.
        let may_have_been_promoted = is_standby && was_recovered;
        let is_trusted = has_left || generation == moved || may_have_been_promoted;
        if generation >= oldest && is_trusted {
            latest = latest.max(Some((generation, node)));
        }
    }

    let (generation, primary) = latest?;
    let mut next = choice::with_primary(store, record, primary);
    next.identity.generation = generation;
    Some(next)
}

/// Returns the record that puts the primary's volume ahead of one that a minority promoted, once the majority has
/// rejected that minority's recovery. The node with the stray volume then sets it aside.
fn overrule_stray(facts: Facts<'_>, record: &VolumeRecord) -> Option<VolumeRecord> {
    let store = facts.store;
    let is_due = store.lineage().is_some_and(Lineage::is_started_by_majority)
        && is_available(facts, record)
        && record.destination.is_none()
        && move_destination(store, record).is_none()
        && rival(store, record).is_some();
    if !is_due {
        return None;
    }

    Some(VolumeRecord {
        identity: choice::after_all_generations(store, record),
        chosen: Some(record.name.clone()),
        ..record.clone()
    })
}

/// Returns the record, updated from the current reports of the nodes and specs of the services.
fn refreshed(facts: Facts<'_>, subject: Subject<'_>, record: &VolumeRecord) -> VolumeRecord {
    let store = facts.store;
    let mut next = record.clone();
    next.namesakes = namesakes(facts, subject, record);

    next.services = users::remembered(store, &next, subject.users);
    if let Some(hostname) = store.hostname(record.primary) {
        hostname.clone_into(&mut next.hostname);
    }

    let destination = move_destination(store, record);
    // The destination is remembered after the volume has left the primary, until the record follows it.
    if destination.is_some() || is_on_primary(store, record) {
        next.destination = destination;
    }
    if is_on_primary(store, record) {
        next.chosen = None;
    }
    next
}

/// Returns the nodes that have another volume of the record's name. One that a user creates while the data is
/// unavailable is left out, as that is how a backup is restored. It has no task and no identity yet.
fn namesakes(facts: Facts<'_>, subject: Subject<'_>, record: &VolumeRecord) -> BTreeSet<NodeId> {
    let store = facts.store;
    let mut others: BTreeSet<NodeId> = holders(store, &record.name).collect();
    others.remove(&record.primary);
    if others.is_empty() || is_available(facts, record) {
        return others;
    }

    let used = users::nodes_of(store, subject.users);
    others.retain(|node| {
        record.namesakes.contains(node)
            || used.contains(node)
            || report(store, *node, &record.name).is_some_and(|own| own.identity.is_some())
    });
    others
}

/// Returns true if a volume holds only sent files, which any node can unpack again. It may have seemed written while
/// they were unpacked.
fn is_needless(facts: Facts<'_>, subject: Subject<'_>, record: &VolumeRecord) -> bool {
    let status = facts.store.node_status(record.primary);
    let is_plain = subject.group.is_none() && record.standby.is_none() && record.chosen.is_none();
    is_plain
        && status.is_some_and(|status| status.unwritten_volumes.contains(&record.name))
        && !is_written(facts.store, &record.name)
}

/// Returns true if the data is gone, and a user has chosen how to continue without it. Until then the record outlives
/// the data, so that no task starts with an empty volume.
fn is_given_up(facts: Facts<'_>, subject: Subject<'_>, record: &VolumeRecord) -> bool {
    let store = facts.store;
    if !is_lost(facts, record) {
        return false;
    }

    // Only a user removes a volume from a live node. A retired copy is then set aside. The record may still name a
    // standby if the volume and its copy were removed right after their service.
    let is_listed = store.is_listed(record.primary);
    let is_expected = record.destination.is_some() || record.chosen.is_some();
    let has_standby = record.standby.is_some() && has_copy(store, record);
    let is_removed = is_listed && !has_standby && !is_expected;
    if is_removed && subject.group.is_none() {
        return true;
    }

    // Otherwise the record stays while a copy could be promoted, and while services wait for a replacement.
    let is_unwanted = subject.group.is_none() && record.services.is_empty();
    let is_unwanted = is_unwanted || record.primary == EARLIER_CLUSTER;
    !has_copy(store, record) && (is_unwanted || is_replaced(facts, subject, record))
}

/// Returns true if it is certain that no member has the volume, in any generation.
fn is_lost(facts: Facts<'_>, record: &VolumeRecord) -> bool {
    let store = facts.store;
    let is_in_transit = store.is_listed(record.primary)
        && (chosen_volume(store, record).is_some() || move_destination(store, record).is_some());
    let is_unreported = holders(store, &record.name)
        .filter_map(|node| store.node_status(node))
        .any(|status| !status.can_report(&record.name));
    if is_on_primary(store, record) || is_in_transit || is_unreported {
        return false;
    }

    let have_reported = is_accounted_for(facts, record.primary)
        && record
            .standby
            .is_none_or(|node| is_accounted_for(facts, node));
    let mut members = store.listed();
    have_reported && !members.any(|node| generation_on(store, node, record).is_some())
}

/// Returns true if a node is no longer a member, or is up and has reported its volumes.
fn is_accounted_for(facts: Facts<'_>, node: NodeId) -> bool {
    !facts.store.is_listed(node) || facts.is_up(node) && facts.store.node_status(node).is_some()
}

/// Returns true if a user has provided a new volume, and no task could mistake an older one of that name for it.
fn is_replaced(facts: Facts<'_>, subject: Subject<'_>, record: &VolumeRecord) -> bool {
    let store = facts.store;
    let namesakes = namesakes(facts, subject, record);
    let mut bound = subject.users.to_vec();
    bound.retain(|user| users::binds(store, record, *user));

    let has_new_volume =
        holders(store, &record.name).any(|node| facts.is_up(node) && !namesakes.contains(&node));
    has_new_volume
        && !namesakes
            .iter()
            .any(|node| users::fit(store, &bound, *node))
}

/// Returns the next record of an available volume for which no service wants a standby. The record stays while the
/// volume holds a service's data, while a copy is kept, and while another node could return with an older generation.
fn retire(store: &Store, mut record: VolumeRecord, now: WallTime) -> Option<VolumeRecord> {
    if record.standby.take().is_some() {
        record.retired = now;
        return Some(record);
    }

    let is_needed = !record.services.is_empty()
        || store
            .listed()
            .any(|node| has_duplicate(store, node, &record));
    is_needed.then_some(record)
}

/// Returns true if a node has a copy of the data, or a volume with it although it is not the primary.
fn has_duplicate(store: &Store, node: NodeId, record: &VolumeRecord) -> bool {
    copy_on(store, node, record).is_some()
        || node != record.primary && generation_on(store, node, record).is_some()
}
