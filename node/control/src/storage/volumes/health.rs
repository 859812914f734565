//! Finds data that its services cannot use, standby copies that are late or could not take over, and data that has no
//! second copy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::docker_api::{KnownVolume, StandbyStatus, age_text};
use shoal_protocol::labels::table;
use shoal_protocol::volume::{StandbyCopy, VolumeRecord, set_aside_from};
use shoal_protocol::{NodeId, WallTime};

use super::outage::outage;
use super::readiness::Obstacle;
use super::{
    Facts, Group, copy_on, holders, primary_loss, primary_name, readiness, report, users,
    volume_names,
};
use crate::state::store::Store;
use crate::status::findings::{EVENT, Findings, Problem, keys_of_node, one_line};
use crate::storage::data::is_unwritten;
use crate::storage::data::usage::Usage;

/// Upper bound on the volumes that one note lists.
const LISTED_MAX: usize = 20;

/// How long a promotion is reported.
const PROMOTION_SHOWN: Duration = Duration::from_hours(24);

/// Returns the state of each volume with a standby, and adds any problems to `findings`.
pub fn check(facts: Facts<'_>, now: WallTime, findings: &mut Findings) -> Vec<StandbyStatus> {
    let store = facts.store;
    check_volumes_without_standby(facts, findings);
    super::capacity::check(store, findings);

    let mut all: Vec<StandbyStatus> = Vec::new();
    let mut by_witness: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    for group in Group::promoted_together(store) {
        check_ambiguous_names(store, &group, findings);
        if let Some(witness) = sole_witness(facts, &group) {
            by_witness
                .entry(witness)
                .or_default()
                .extend(group.service_names());
        }

        let obstacle = readiness::warning(facts, &group, now);
        for record in group.records(store) {
            let status = standby_status(facts, &group, record, obstacle.as_ref(), now);
            if !status.problem.is_empty() {
                // The loss of another voter can be the obstacle.
                let down = store
                    .listed()
                    .filter(|node| obstacle.is_some() && facts.is_down(*node));
                let nodes = [record.primary]
                    .into_iter()
                    .chain(record.standby)
                    .chain(down);

                let problem = Problem::new(format!("standby/{}", record.name), &status.problem);
                findings.problems.push(
                    problem
                        .about(&record.name)
                        .caused_by(nodes.flat_map(keys_of_node)),
                );
            }
            all.push(status);
        }
    }
    all.sort_by(|one, other| one.volume.cmp(&other.volume));

    let witness_notes = by_witness
        .iter()
        .map(|(witness, services)| witness_note(store, *witness, services));
    findings.notes.extend(witness_notes);
    let promotions = recent_promotions(store, now).map(|event| event.message);
    findings.notes.extend(promotions.take(LISTED_MAX));
    findings.notes.extend(set_aside_note(store));
    findings.notes.extend(left_over_note(store));
    findings.notes.extend(single_copy_notes(store));
    all
}

/// Adds a problem for each volume of a group that gets no record, because several nodes have one of its name.
fn check_ambiguous_names(store: &Store, group: &Group<'_>, findings: &mut Findings) {
    for name in &group.volumes {
        if store.volume(name).is_none() && holders(store, name).count() > 1 {
            let text = format!(
                "volume {name} has no standby copy: several nodes have a volume of that name"
            );
            findings.problem(
                format!("standby/{name}"),
                format!("{text}; choose one with 'shoal service move'"),
            );
        }
    }
}

/// Describes the newest copy of a volume. `obstacle` is what would keep the copies of its group from taking over.
fn standby_status(
    facts: Facts<'_>,
    group: &Group<'_>,
    record: &VolumeRecord,
    obstacle: Option<&Obstacle>,
    now: WallTime,
) -> StandbyStatus {
    let store = facts.store;
    let (node, copy) = store
        .listed()
        .filter_map(|node| Some((node, copy_on(store, node, record)?)))
        .max_by_key(|(_, copy)| (copy.identity.generation, copy.taken))
        .unzip();

    let name = &record.name;
    let problem = match (group_outage(facts, group, record), obstacle) {
        (Some(outage), Some(obstacle)) if facts.is_down(record.primary) => {
            format!("{outage}; however, {obstacle}")
        }
        (Some(outage), _) => outage,
        (None, Some(obstacle)) => format!("volume {name} could not fail over: {obstacle}"),
        (None, None) => lateness(facts, group, record, copy, now).unwrap_or_default(),
    };

    StandbyStatus {
        volume: name.clone(),
        services: group.service_names(),
        generation: record.identity.generation,
        primary: primary_name(store, record),
        node: node
            .or(record.standby)
            .map(|node| store.hostname_or_id(node))
            .unwrap_or_default(),
        copied_at: copy.map(|copy| copy.taken.to_string()).unwrap_or_default(),
        age_seconds: copy.map(|copy| now.since(copy.taken).as_secs()),
        pause_ms: copy.map_or(0, |copy| copy.pause_ms),
        sent_bytes: copy.map_or(0, |copy| copy.sent_bytes),
        error: failure(facts, record).unwrap_or_default(),
        problem,
    }
}

/// Returns the outage of a volume. If only some volumes of its group have a copy, the remedy is a forced promotion.
fn group_outage(facts: Facts<'_>, group: &Group<'_>, record: &VolumeRecord) -> Option<String> {
    let Some(outage) = outage(facts, record) else {
        return unfit_primary(facts, group, record);
    };

    let uncopied = group.uncopied(facts.store);
    let copied = group.volumes.iter().find(|name| !uncopied.contains(name));
    match copied {
        Some(copied) if !uncopied.is_empty() && facts.is_down(record.primary) => Some(format!(
            "node {} is down and holds volume {}; {} has no standby copy yet, so bring that node back, or run 'shoal \
             volume promote --force {copied}' to fail over with an empty one",
            primary_name(facts.store, record),
            record.name,
            uncopied.join(" and ")
        )),
        Some(_) | None => Some(outage),
    }
}

/// Describes a live primary that can no longer use a volume of which another node has a copy.
fn unfit_primary(facts: Facts<'_>, group: &Group<'_>, record: &VolumeRecord) -> Option<String> {
    let store = facts.store;
    let fault = primary_loss::blocking_fault(store, group)?;
    let standby = record.standby.filter(|node| *node != record.primary)?;
    copy_on(store, standby, record)?;

    Some(format!(
        "node {} holds volume {name}, but {}; run 'shoal volume promote {name}' to fail over to the standby",
        primary_name(store, record),
        one_line(&fault.detail),
        name = record.name,
    ))
}

/// Returns the promotions of the last day, as events for the webhook.
pub fn recent_promotions(store: &Store, now: WallTime) -> impl Iterator<Item = Problem> {
    store.volumes().filter_map(move |record| {
        let promoted = record.promoted.as_ref()?;
        if now.since(promoted.at) >= PROMOTION_SHOWN {
            return None;
        }
        let key = format!("{EVENT}promotion/{}/{}", record.name, promoted.at.0);
        Some(Problem::new(key, &promoted.summary))
    })
}

/// Lists the volumes that were set aside.
fn set_aside_note(store: &Store) -> Option<String> {
    let mut found = BTreeSet::new();
    for node in store.listed() {
        for name in volume_names(store, node) {
            if set_aside_from(name).is_some() {
                found.insert(format!("{name} on {}", store.hostname_or_id(node)));
            }
        }
    }
    if found.is_empty() {
        return None;
    }

    Some(format!(
        "these volumes were set aside, and may have writes that the current data lacks: {}; run 'shoal volume promote' \
         to revert to one, or 'shoal volume rm' to free its space",
        list(found.iter().map(String::as_str).collect())
    ))
}

/// Lists the volumes that an edit or a removal has left without a service.
fn left_over_note(store: &Store) -> Option<String> {
    let usage = Usage::new(store);
    let mut found = BTreeSet::new();
    for node in store.listed() {
        for name in volume_names(store, node) {
            if let Some(owner) = usage.left_by(node, name) {
                found.insert(format!(
                    "{name} on {} ({owner})",
                    store.hostname_or_id(node)
                ));
            }
        }
    }
    if found.is_empty() {
        return None;
    }

    Some(format!(
        "no service mounts these volumes, which may hold earlier data: {}; mount one again or roll back to use it, or \
         run 'shoal volume rm' to delete it",
        list(found.iter().map(String::as_str).collect())
    ))
}

/// Returns the standby of a group if its loss would stop the services, because their primary would lose the quorum with it.
fn sole_witness(facts: Facts<'_>, group: &Group<'_>) -> Option<NodeId> {
    let record = *group.records(facts.store).first()?;
    let witness = record.fence?.witness;
    (witness != record.primary && !readiness::keeps_quorum(facts, witness)).then_some(witness)
}

fn witness_note(store: &Store, witness: NodeId, services: &[String]) -> String {
    let remedy = if readiness::is_only_voter(store, witness) {
        "have three managers, or use --on-node-loss wait"
    } else {
        "bring back the manager that is down"
    };
    format!(
        "{} would be stopped by the loss of node {}, which has both the standby copy and the quorum; {remedy}",
        list(services.iter().map(String::as_str).collect()),
        store.hostname_or_id(witness)
    )
}

/// Adds a problem for each volume without a standby that a service needs and cannot use.
fn check_volumes_without_standby(facts: Facts<'_>, findings: &mut Findings) {
    let store = facts.store;
    for (name, users) in users::by_volume(store) {
        let Some(record) = store.volume(name) else {
            continue;
        };

        // `standby_status` reports the volumes that have a standby. A service that is scaled to 0 needs no volume.
        let has_standby = users.iter().any(|(_, spec)| spec.standby().is_some());
        let is_needed = users.into_iter().any(|(service, spec)| {
            spec.tasks_at_once() != Some(0) && users::binds(store, record, (service, spec))
        });
        if is_needed
            && !has_standby
            && let Some(problem) = outage(facts, record)
        {
            let problem = Problem::new(format!("volume/{name}"), problem).about(name);
            findings
                .problems
                .push(problem.caused_by(keys_of_node(record.primary)));
        }
    }
}

/// Returns the volumes that have a record, and the others that members had when they last reported.
pub fn known_volumes(facts: Facts<'_>) -> Vec<KnownVolume> {
    let store = facts.store;
    let usage = Usage::new(store);
    let mut known = Vec::new();
    for record in store.volumes() {
        known.push(KnownVolume {
            hostname: primary_name(store, record),
            services: record.services.iter().cloned().collect(),
            outage: outage(facts, record).unwrap_or_default(),
            ..known_volume(store, &usage, record.primary, &record.name)
        });
    }

    for node in store.listed() {
        for name in volume_names(store, node) {
            let is_primary = store
                .volume(name)
                .is_some_and(|record| record.primary == node);
            if !is_primary {
                known.push(known_volume(store, &usage, node, name));
            }
        }
    }

    known.sort_by(|one, other| (&one.name, &one.hostname).cmp(&(&other.name, &other.hostname)));
    known
}

/// Describes the volume of a node. A service that a record binds to another node does not mount it.
fn known_volume(store: &Store, usage: &Usage<'_>, node: NodeId, name: &str) -> KnownVolume {
    let mut services = usage.services(node, name);
    if let Some(record) = store.volume(name).filter(|record| record.primary != node) {
        services.retain(|user| !users::binds(store, record, *user));
    }

    KnownVolume {
        name: name.to_owned(),
        node_id: node.to_string(),
        hostname: store.hostname_or_id(node),
        mounted_by: services.iter().map(|(_, spec)| spec.name.clone()).collect(),
        left_by: usage.left_by(node, name).unwrap_or_default(),
        is_unwritten: is_unwritten(store, node, name),
        ..KnownVolume::default()
    }
}

/// Returns the reason why a volume's copy is not being updated.
fn failure(facts: Facts<'_>, record: &VolumeRecord) -> Option<String> {
    let node = record.standby?;
    let hostname = facts.store.hostname_or_id(node);
    if let Some(down) = [node, record.primary]
        .into_iter()
        .find(|node| facts.is_down(*node))
    {
        return Some(format!("node {} is down", facts.store.hostname_or_id(down)));
    }

    if !facts.is_up(node) {
        return Some(format!("its standby {hostname} does not respond"));
    }

    let error = &report(facts.store, node, &record.name)?.error;
    if error.is_empty() {
        return None;
    }
    Some(format!(
        "the last replication cycle to node {hostname} failed: {error}"
    ))
}

/// Describes a standby copy that is late, or that is missing because its first replication cycle failed.
fn lateness(
    facts: Facts<'_>,
    group: &Group<'_>,
    record: &VolumeRecord,
    copy: Option<StandbyCopy>,
    now: WallTime,
) -> Option<String> {
    let name = &record.name;
    let failure = failure(facts, record);
    // The duration of the first replication cycle depends on the volume's size, so only its failure is a problem.
    let Some(copy) = copy else {
        return Some(format!("volume {name} has no standby copy: {}", failure?));
    };

    let age = now.since(copy.taken);
    if age <= group.policy.late_after() {
        return None;
    }

    let age = age_text(age.as_secs());
    let cause = failure.as_deref().unwrap_or(
        "a replication cycle is still in progress; raise the label shoal.standby or shoal.standby.max-rate",
    );
    Some(format!(
        "the standby copy of volume {name} is {age} old: {cause}"
    ))
}

/// Lists the volumes that services write to and that the loss of one machine would destroy, in one note per remedy.
fn single_copy_notes(store: &Store) -> Vec<String> {
    let mut by_remedy: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for (_, _, spec) in store.services() {
        if !spec.shares_volumes() {
            continue;
        }
        for mount in spec.common_mounts() {
            if !mount.read_only && !has_second_copy(store, &mount.source) {
                let remedy = table::STANDBY.advice("1m", spec);
                by_remedy.entry(remedy).or_default().insert(&mount.source);
            }
        }
    }

    by_remedy
        .into_iter()
        .map(|(remedy, names)| single_copy_note(names, &remedy))
        .collect()
}

/// Returns true if a volume with a standby has a copy on another node, or is about to get one.
fn has_second_copy(store: &Store, name: &str) -> bool {
    let Some(record) = store.volume(name).filter(|record| record.standby.is_some()) else {
        return false;
    };

    // After a promotion the next copy is already being set up.
    if record.promoted_from.is_some() && record.standby != Some(record.primary) {
        return true;
    }
    let mut others = store.listed().filter(|node| *node != record.primary);
    others.any(|node| copy_on(store, node, record).is_some())
}

/// Joins at most [`LISTED_MAX`] names, and counts the others.
fn list(names: BTreeSet<&str>) -> String {
    let more = names.len().saturating_sub(LISTED_MAX);
    let listed = Vec::from_iter(names.into_iter().take(LISTED_MAX)).join(", ");
    match more {
        0 => listed,
        _ => format!("{listed} and {more} more"),
    }
}

fn single_copy_note(names: BTreeSet<&str>, remedy: &str) -> String {
    let names = list(names);
    format!(
        "these volumes have no copy on a second node: {names}; a copy requires {remedy}, and another node that \
         could run the service"
    )
}
