//! Chooses the copy that takes over from a volume.

use shoal_protocol::docker_api::Promotion;
use shoal_protocol::spec::OnNodeLoss;
use shoal_protocol::volume::{VolumeChange, VolumeRecord};
use shoal_protocol::write::WriteError;
use shoal_protocol::{NodeId, WallTime};

use super::{Facts, Group, Liveness, copy_on, is_being_promoted, is_on_primary};
use crate::store::Store;

/// The description of a promotion for the user, and the changes that carry it out.
pub type PlannedPromotion = (Promotion, Vec<VolumeChange>);

/// Plans the promotion that a user asks for: that of the newest copy of a volume and of the others in its group. With
/// `force`, the volume may be available.
pub fn by_request(
    facts: Facts<'_>,
    name: &str,
    force: bool,
    now: WallTime,
) -> Result<PlannedPromotion, WriteError> {
    let store = facts.store;
    let refuse = |reason: String| {
        Err(WriteError::Precondition(format!(
            "failed to promote volume {name}: {reason}"
        )))
    };
    let Some(record) = store.volume(name) else {
        return Err(WriteError::NotFound(format!(
            "volume {name} has no standby copy; 'shoal volume ls' lists them"
        )));
    };
    let from = store.hostname_or_id(record.primary);
    if facts.is_up(record.primary) && is_being_promoted(store, record) {
        return refuse(format!("node {from} is promoting its copy already"));
    }
    if !force && !facts.is_down(record.primary) && is_on_primary(store, record) {
        return refuse(format!(
            "node {from} has it and is not down; 'shoal volume move' loses no writes, --force goes back to the copy"
        ));
    }
    let group = Group::all(store)
        .into_iter()
        .find(|group| group.volumes.contains(name));
    let records = group
        .as_ref()
        .map_or_else(|| copied_with(store, record), |group| group.records(store));
    let volumes: Vec<String> = records.iter().map(|record| record.name.clone()).collect();
    let copies = store
        .listed()
        .filter_map(|node| Some((copied_at(store, node, &records)?, node)));
    let Some(((_, taken), node)) =
        copies.max_by_key(|(version, node)| (facts.is_up(*node), *version))
    else {
        return refuse(format!(
            "no node has a whole copy of {}",
            volumes.join(" and ")
        ));
    };
    let to = store.hostname_or_id(node);
    if !facts.is_up(node) {
        return refuse(format!("node {to}, which has the copy, does not answer"));
    }
    if group.as_ref().is_some_and(|group| !group.fits(store, node)) {
        return refuse(format!(
            "node {to} has the copy but does not take its tasks; check availability and constraints"
        ));
    }
    let promotion = Promotion {
        volumes,
        services: group.map(|group| group.service_names()).unwrap_or_default(),
        from,
        to,
        to_id: node.to_string(),
        copied_at: taken.to_string(),
        age_seconds: now.since(taken).as_secs(),
    };
    Ok((promotion, changes(&records, node)))
}

/// Plans the promotion of a group whose services all ask for one after the loss of their node, once their patience is
/// over. A copy that was late at that loss is left to the operator, as it lacks more than they agreed to lose.
pub(super) fn after_node_loss(
    facts: Facts<'_>,
    group: &Group<'_>,
    now: WallTime,
) -> Option<Vec<VolumeChange>> {
    let records = group.records(facts.store);
    let first = records.first()?;
    let Liveness::Down(down_for) = (facts.liveness)(first.primary) else {
        return None;
    };
    let mut policies = group
        .services
        .iter()
        .map(|(_, spec)| OnNodeLoss::effective(&spec.labels, true));
    let is_due = policies
        .all(|policy| matches!(policy, OnNodeLoss::Promote(patience) if patience <= down_for));
    let node = first
        .standby
        .filter(|node| is_due && facts.is_up(*node) && group.fits(facts.store, *node))?;
    let (_, taken) = copied_at(facts.store, node, &records)?;
    let is_whole = records.len() == group.volumes.len()
        && records.iter().all(|other| other.primary == first.primary);
    let was_late = now.since(taken).saturating_sub(down_for) > group.policy.late_after();
    (is_whole && !was_late).then(|| changes(&records, node))
}

/// Returns the volumes of the last round of one whose services are gone.
fn copied_with<'a>(store: &'a Store, record: &VolumeRecord) -> Vec<&'a VolumeRecord> {
    let round = |record: &VolumeRecord| Some(copy_on(store, record.standby?, record)?.round);
    let own = round(record);
    store
        .volumes()
        .filter(|other| *other == record || own.is_some() && round(other) == own)
        .collect()
}

/// Returns the generation and the time of a node's copies, if it has one of each volume and all are of one round.
fn copied_at(store: &Store, node: NodeId, records: &[&VolumeRecord]) -> Option<(u64, WallTime)> {
    let first = copy_on(store, node, records.first()?)?;
    let is_of_round = |record: &&VolumeRecord| {
        copy_on(store, node, record).is_some_and(|copy| copy.round == first.round)
    };
    records
        .iter()
        .all(is_of_round)
        .then_some((first.identity.generation, first.taken))
}

fn changes(records: &[&VolumeRecord], primary: NodeId) -> Vec<VolumeChange> {
    let change = |&record: &&VolumeRecord| {
        let former = Some(record.primary);
        // A move that was under way may have given the next generation to another node.
        let identity = record.identity.next().next();
        let to = VolumeRecord {
            identity,
            primary,
            standby: former,
            promoted_from: former,
            ..record.clone()
        };
        VolumeChange {
            from: Some(record.clone()),
            to: Some(to),
        }
    };
    records.iter().map(change).collect()
}
