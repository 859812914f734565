//! Chooses the copy that takes over from a volume.

use std::time::Duration;

use shoal_protocol::docker_api::Promotion;
use shoal_protocol::spec::{OnNodeLoss, ServiceSpec};
use shoal_protocol::volume::{VolumeChange, VolumeRecord, set_aside_from};
use shoal_protocol::write::WriteError;
use shoal_protocol::{NodeId, ServiceId, WallTime};

use super::outage::outage;
use super::{
    Facts, Group, Liveness, PlannedPromotion, choice, copy_on, is_being_promoted, is_on_primary,
    primary_name, rival,
};
use crate::store::Store;

/// What a user wants to go on with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// `shoal volume promote`: the standby copy of a volume, a volume that was set aside, or the volume of a node.
    Volume {
        /// Name of the volume.
        name: String,
        /// The node whose volume of that name is meant, rather than a copy.
        node: Option<NodeId>,
        /// True to take a copy although its volume is available.
        force: bool,
    },
    /// `shoal service move`: the volumes that a node has of those of a service.
    Service {
        /// Identifier of the service.
        id: ServiceId,
        /// The node to which it moves.
        node: NodeId,
        /// True if the volumes that the node lacks are created there, empty.
        leave_data: bool,
    },
}

/// Plans what a user asks for.
pub fn by_request(
    facts: Facts<'_>,
    request: &Request,
    now: WallTime,
) -> Result<PlannedPromotion, WriteError> {
    match *request {
        Request::Volume {
            ref name,
            node,
            force,
        } => {
            let record = facts.store.volume(name);
            let has_standby = record.is_some_and(|record| record.standby.is_some());
            if node.is_some() || set_aside_from(name).is_some() && !has_standby {
                choice::of_volume(facts, name, node, now)
            } else {
                of_copy(facts, name, force, now)
            }
        }
        Request::Service {
            id,
            node,
            leave_data,
        } => Ok(choice::of_service(facts, id, node, leave_data, now)),
    }
}

/// Plans the promotion of the newest copy of a volume, and of the others in its group.
fn of_copy(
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
    let is_copied = |record: &&VolumeRecord| {
        let has_copy = |node| copy_on(store, node, record).is_some();
        record.standby.is_some() || store.listed().any(has_copy)
    };
    let Some(record) = store.volume(name).filter(is_copied) else {
        return Err(WriteError::NotFound(format!(
            "volume {name} has no standby copy; 'shoal volume ls' lists them"
        )));
    };
    let from = primary_name(store, record);
    if let Some(reason) = rival(store, record).and_then(|_| outage(facts, record)) {
        return refuse(reason);
    }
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
    let users = group.map_or_else(|| choice::bound_users(store, name), |group| group.services);
    let services = users.iter().map(|(_, spec)| spec.name.clone()).collect();
    let promotion = Promotion {
        volumes,
        services,
        from,
        to,
        to_id: node.to_string(),
        copied_at: taken.to_string(),
        age_seconds: now.since(taken).as_secs(),
        chosen: Vec::new(),
    };
    Ok((promotion, changes(store, &records, node)))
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
    let is_disputed = records
        .iter()
        .any(|record| rival(facts.store, record).is_some());
    (is_whole && !was_late && !is_disputed).then(|| changes(facts.store, &records, node))
}

/// A copy that could take over from a lost node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Takeover {
    /// The name of one of the volumes.
    pub volume: String,
    /// The node that has the copy.
    pub node: NodeId,
    /// The age of the copy.
    pub age: Duration,
    /// True if it is promoted without an operator.
    pub is_automatic: bool,
}

/// Returns the copy that could take over for a service whose node has just been lost, according to `facts`.
pub fn forecast(facts: Facts<'_>, service: ServiceId, now: WallTime) -> Option<Takeover> {
    let groups = Group::all(facts.store);
    let group = groups
        .iter()
        .find(|group| group.services.iter().any(|(id, _)| *id == service))?;
    let volume = (*group.volumes.first()?).to_owned();
    let (promotion, changes) = of_copy(facts, &volume, false, now).ok()?;

    let patience =
        |(_, spec): &(ServiceId, &ServiceSpec)| match OnNodeLoss::effective(&spec.labels, true) {
            OnNodeLoss::Promote(patience) => patience,
            OnNodeLoss::Reschedule(_) | OnNodeLoss::Wait | OnNodeLoss::WaitForData => {
                Duration::ZERO
            }
        };
    let patience = group.services.iter().map(patience).max()?;
    let liveness = |node| match (facts.liveness)(node) {
        Liveness::Down(_) => Liveness::Down(patience),
        other => other,
    };
    let then = WallTime(
        now.0
            .saturating_add(u64::try_from(patience.as_nanos()).unwrap_or(u64::MAX)),
    );
    let is_automatic = after_node_loss(
        Facts {
            liveness: &liveness,
            ..facts
        },
        group,
        then,
    )
    .is_some();

    Some(Takeover {
        volume,
        node: changes.first()?.to.as_ref()?.primary,
        age: Duration::from_secs(promotion.age_seconds),
        is_automatic,
    })
}

/// Returns the volumes of the last round of one whose copy is retired.
fn copied_with<'a>(store: &'a Store, record: &VolumeRecord) -> Vec<&'a VolumeRecord> {
    let round = |record: &VolumeRecord| {
        let copies = store
            .listed()
            .filter_map(|node| copy_on(store, node, record));
        Some(copies.max_by_key(|copy| copy.taken)?.round)
    };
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

fn changes(store: &Store, records: &[&VolumeRecord], primary: NodeId) -> Vec<VolumeChange> {
    let change = |&record: &&VolumeRecord| {
        let former = Some(record.primary);
        let to = VolumeRecord {
            identity: choice::after_all_generations(store, record),
            standby: former,
            promoted_from: former,
            ..choice::with_primary(store, record, primary)
        };
        VolumeChange {
            from: Some(record.clone()),
            to: Some(to),
        }
    };
    records.iter().map(change).collect()
}
