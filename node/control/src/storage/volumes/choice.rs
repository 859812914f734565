//! Promotes a volume that a user selects: one that was set aside, or one of several with the same name.
//!
//! The volume that held the data before is never removed. It is set aside, or stays where it is under its name.

use std::collections::BTreeSet;

use shoal_protocol::docker_api::Promotion;
use shoal_protocol::volume::{Identity, Promoted, VolumeChange, VolumeRecord, set_aside_from};
use shoal_protocol::write::WriteError;
use shoal_protocol::{NodeId, ServiceId, WallTime};

use super::users::{self, User};
use super::{
    Facts, PlannedPromotion, copy_on, generation_on, holders, is_on_primary, primary_name,
    promotion_refused, rival,
};
use crate::state::store::Store;

/// Plans the promotion of `volume`, together with the corresponding volumes of its services. `node` is needed only if
/// several nodes have a volume of that name.
pub(super) fn of_volume(
    facts: Facts<'_>,
    volume: &str,
    node: Option<NodeId>,
    now: WallTime,
) -> Result<PlannedPromotion, WriteError> {
    let store = facts.store;

    let node = find_holder(store, volume, node)?;
    let hostname = store.hostname_or_id(node);
    if !facts.is_up(node) {
        let reason = format!("node {hostname} does not respond");
        return Err(promotion_refused(volume, reason));
    }

    let name = set_aside_from(volume).unwrap_or(volume);
    if is_the_data(store, name, volume, node) {
        let reason = format!("the volume on node {hostname} already holds the current data");
        return Err(promotion_refused(volume, reason));
    }

    // Volumes that were set aside together have the same suffix.
    let suffix = &volume[name.len()..];
    let users = bound_users(store, name);
    let mounted = users
        .iter()
        .flat_map(|user| users::volumes_of(store, *user));
    let mut names: BTreeSet<&str> = mounted.collect();
    names.insert(name);

    let mut planned = describe(store, name, node, &users);
    for name in names {
        let chosen = format!("{name}{suffix}");
        let is_there = holders(store, &chosen).any(|holder| holder == node);
        if is_there && !is_the_data(store, name, &chosen, node) {
            add(facts, &mut planned, name, chosen, node, now);
        }
    }

    let (_, changes) = &mut planned;
    for record in changes.iter_mut().filter_map(|change| change.to.as_mut()) {
        let name = &record.name;
        let summary = format!(
            "volume {name}{suffix} on node {hostname} was promoted manually to be the data of {name}; the former data \
             is kept"
        );
        record.promoted = Some(Promoted::new(now, summary));
    }
    Ok(planned)
}

/// Plans for a service to continue with the volumes that `node` has, as `shoal service move` promises. With
/// `leave_data`, it also gets those that the caller is about to create there. Volumes with a standby are left alone.
pub(super) fn of_service(
    facts: Facts<'_>,
    service: ServiceId,
    node: NodeId,
    leave_data: bool,
    now: WallTime,
) -> PlannedPromotion {
    let store = facts.store;
    let mut planned = PlannedPromotion::default();
    let Some(spec) = store.service_spec(service) else {
        return planned;
    };

    for record in users::records_of(store, (service, spec)) {
        let name = &record.name;
        let is_there = leave_data || holders(store, name).any(|holder| holder == node);
        let is_arriving = record.destination == Some(node);
        if record.standby.is_none() && record.primary != node && is_there && !is_arriving {
            add(facts, &mut planned, name, name.clone(), node, now);
        }
    }
    planned
}

/// Returns true if the volume `chosen` on `node` already is the undisputed data of `name`.
fn is_the_data(store: &Store, name: &str, chosen: &str, node: NodeId) -> bool {
    let Some(record) = store.volume(name) else {
        return false;
    };
    let is_settled = is_on_primary(store, record) && rival(store, record).is_none();
    chosen == name && record.primary == node && is_settled
}

fn find_holder(store: &Store, volume: &str, node: Option<NodeId>) -> Result<NodeId, WriteError> {
    let found: Vec<NodeId> = holders(store, volume)
        .filter(|holder| node.is_none_or(|node| node == *holder))
        .collect();
    match found[..] {
        [node] => Ok(node),
        [] => Err(WriteError::NotFound(format!(
            "get {volume}: no such volume"
        ))),
        _ => {
            let names = Vec::from_iter(found.iter().map(|node| store.hostname_or_id(*node)));
            Err(WriteError::Precondition(format!(
                "several nodes have a volume {volume}: {}; select one with --node",
                names.join(", ")
            )))
        }
    }
}

/// Returns the services that a volume's record binds, or would bind if there were one.
pub(super) fn bound_users<'a>(store: &'a Store, name: &str) -> Vec<User<'a>> {
    let mut users = users::by_volume(store).remove(name).unwrap_or_default();
    users.retain(|&(service, spec)| match store.volume(name) {
        Some(record) => users::binds(store, record, (service, spec)),
        None => spec.shares_volumes(),
    });
    users
}

fn describe(store: &Store, name: &str, node: NodeId, users: &[User<'_>]) -> PlannedPromotion {
    let record = store.volume(name);
    let promotion = Promotion {
        services: users.iter().map(|(_, spec)| spec.name.clone()).collect(),
        from: record
            .map(|record| primary_name(store, record))
            .unwrap_or_default(),
        to: store.hostname_or_id(node),
        to_id: node.to_string(),
        ..Promotion::default()
    };
    (promotion, Vec::new())
}

/// Adds the change that makes the volume `chosen` on `node` the data of `name`.
fn add(
    facts: Facts<'_>,
    (promotion, changes): &mut PlannedPromotion,
    name: &str,
    chosen: String,
    node: NodeId,
    now: WallTime,
) {
    let store = facts.store;
    let new_identity = Identity {
        id: now.0,
        generation: 1,
    };
    let from = store.volume(name);
    let mut to = match from {
        Some(record) => with_primary(store, record, node),
        None => VolumeRecord::new(name, new_identity, node),
    };

    // By default the data gets a new identity. That leaves the former volume as it is, and sets its copy aside.
    to.identity = new_identity;
    if let Some(record) = from {
        // The chosen volume is related to the recorded data if it was set aside from it, or has the same ID.
        let is_related = chosen != name || generation_on(store, node, record).is_some();
        // A related volume becomes a later generation, which sets the former volume aside and overwrites its copy. That
        // is safe only while the primary is up and has the volume: otherwise the copy may be all that is left of it.
        // Files that replace the data in place, as in a restore, are other data: the copy must not take over from them.
        let is_replacement = chosen != name && node == record.primary;
        if is_related
            && !is_replacement
            && facts.is_up(record.primary)
            && is_on_primary(store, record)
        {
            to.identity = after_all_generations(store, record);
        }
    }
    to.promoted_from = from.map(|record| record.primary);
    to.chosen = Some(chosen.clone());

    promotion.volumes.push(name.to_owned());
    promotion.chosen.push(chosen);
    changes.push(VolumeChange {
        from: from.cloned(),
        to: Some(to),
    });
}

/// Returns a record with another primary. If that was the standby, the two swap roles.
pub(super) fn with_primary(store: &Store, record: &VolumeRecord, primary: NodeId) -> VolumeRecord {
    let mut next = VolumeRecord {
        primary,
        promoted_from: None,
        destination: None,
        chosen: None,
        hostname: store.hostname_or_id(primary),
        ..record.clone()
    };
    next.end_probation();

    if record.standby == Some(primary) {
        next.standby = Some(record.primary);
    }
    next
}

/// Returns an identity that supersedes every volume and copy of the data. It skips a generation, which a move in
/// progress may have given to another node.
pub(super) fn after_all_generations(store: &Store, record: &VolumeRecord) -> Identity {
    let mut latest = record.identity;
    for node in store.listed() {
        if let Some(copy) = copy_on(store, node, record) {
            latest.generation = latest.generation.max(copy.identity.generation);
        }
        if let Some(generation) = generation_on(store, node, record) {
            latest.generation = latest.generation.max(generation);
        }
    }
    latest.next().next()
}
