//! The rules for admitting, changing and removing nodes.

use std::collections::BTreeSet;

use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::KnownError;
use shoal_protocol::spec::{Availability, NodeSpec};
use shoal_protocol::value::{NodeObject, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, NodeId};

use super::{PlannedWrite, WriteVersion, missing_object, not_found};
use crate::lease;
use crate::membership::drain::{self, DrainRequest};
use crate::network::http::conflicts;
use crate::state::store::Store;

pub(super) fn admit_node(
    id: NodeId,
    role: Role,
    availability: Availability,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    if store.is_banned(id) {
        return Err(WriteError::Conflict(format!(
            "node {id} was removed from this cluster and cannot rejoin it"
        )));
    }
    if let Some(existing) = store.node(id) {
        let has_same_role = store.node_spec(id).is_some_and(|spec| spec.role == role);
        if !has_same_role {
            return Err(WriteError::Conflict(format!(
                "node {id} is already a member with a different role"
            )));
        }
        return Ok(PlannedWrite::unchanged(existing.index));
    }

    let spec = NodeSpec {
        role,
        availability,
        ..NodeSpec::default()
    };
    let node = NodeObject {
        index: at.index,
        created: at.wall,
        updated: at.wall,
        spec: encode_node_spec(&spec)?,
    };

    let mut planned = PlannedWrite::one(Key::Node(id), Some(Value::Node(node)), at.index);
    if role == Role::Manager {
        planned = planned.with_key_owner(id, store, at);
    }
    Ok(planned)
}

pub(super) fn update_node(
    id: NodeId,
    version: u64,
    json: &str,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let spec = NodeSpec::parse(json).map_err(|error| WriteError::Invalid(error.to_string()))?;
    let current = store
        .node(id)
        .ok_or_else(|| missing_object(&Key::Node(id), "node", id, store))?;
    if current.index != version {
        return Err(WriteError::OutOfSequence);
    }

    conflicts::check_node(id, &spec, store)?;
    let is_demoted = store
        .node_spec(id)
        .is_some_and(|before| (before.role, spec.role) == (Role::Manager, Role::Worker));
    if is_demoted {
        check_managers_without(id, "demote", store, is_down)?;
    }

    let node = NodeObject {
        index: at.index,
        created: current.created,
        updated: at.wall,
        spec: encode_node_spec(&spec)?,
    };
    let mut planned = PlannedWrite::one(Key::Node(id), Some(Value::Node(node)), at.index);
    if spec.role == Role::Manager {
        planned = planned.with_key_owner(id, store, at);
    }
    Ok(planned)
}

fn encode_node_spec(spec: &NodeSpec) -> Result<String, WriteError> {
    serde_json::to_string(spec).map_err(|error| WriteError::Invalid(error.to_string()))
}

/// Drains a node at its own request, or undoes that.
pub(super) fn set_self_drain(
    id: NodeId,
    is_back: bool,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let current = store
        .node(id)
        .ok_or_else(|| missing_object(&Key::Node(id), "node", id, store))?;

    let request = if is_back {
        DrainRequest::Resume
    } else {
        DrainRequest::Drain
    };
    let Some(spec) = drain::updated_spec(request, &current.spec, current.index, at.index) else {
        return Ok(PlannedWrite::unchanged(current.index));
    };

    let node = NodeObject {
        index: at.index,
        created: current.created,
        updated: at.wall,
        spec,
    };
    Ok(PlannedWrite::one(
        Key::Node(id),
        Some(Value::Node(node)),
        at.index,
    ))
}

/// Removes a node. A manager is demoted first: its vote may be needed until other voters are in place, and a removed
/// node cannot vote.
pub(super) fn remove_node(
    id: NodeId,
    force: bool,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    if !store.is_listed(id) {
        return Err(not_found("node", id));
    }

    let is_worker = store
        .node_spec(id)
        .is_some_and(|spec| spec.role == Role::Worker);
    if !force && !is_down(id) && !is_worker {
        let text = format!("node {id} {}", KnownError::RemovingManager);
        return Err(WriteError::Precondition(text));
    }
    if !force && !is_down(id) {
        let text = format!("node {id} {}", KnownError::RemovingLiveNode);
        return Err(WriteError::Precondition(text));
    }
    if is_worker {
        return Ok(PlannedWrite::one(Key::Node(id), None, 0));
    }

    check_managers_without(id, "remove", store, &is_down)?;
    let (Some(node), Some(spec)) = (store.node(id), store.node_spec(id)) else {
        // No manager can read the node's record, so it cannot be demoted first.
        return Ok(PlannedWrite::one(Key::Node(id), None, 0));
    };

    let spec = NodeSpec {
        role: Role::Worker,
        ..spec.clone()
    };
    let json = encode_node_spec(&spec)?;
    let demotion = update_node(id, node.index, &json, store, is_down, at)?;
    Ok(PlannedWrite {
        is_first_step: true,
        ..demotion
    })
}

/// Refuses to demote or remove a manager unless another live manager has the keys and the remaining live managers can
/// form a majority.
fn check_managers_without(
    id: NodeId,
    verb: &str,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
) -> Result<(), WriteError> {
    let others = other_managers(id, store);
    let text = if others.is_empty() {
        format!("attempting to {verb} the last manager of the swarm")
    } else if others.iter().all(|&other| is_down(other)) {
        format!(
            "node {id} is the last manager that is not down: promote another node, or bring a manager back"
        )
    } else if !others
        .iter()
        .any(|&other| !is_down(other) && has_key(other, store))
    {
        format!("node {id} is the only manager with the keys of the cluster: try again in a moment")
    } else if let Some((alive, voters)) = minority_among(&others, store, is_down) {
        format!(
            "failed to {verb} node {id}: only {alive} of the {voters} managers that would then vote are up, which is \
             not a majority; first remove or demote the managers that are down"
        )
    } else {
        return Ok(());
    };
    Err(WriteError::Precondition(text))
}

/// Returns all managers except `id`.
fn other_managers(id: NodeId, store: &Store) -> BTreeSet<NodeId> {
    store
        .nodes()
        .filter(|(other, _, spec)| *other != id && spec.role == Role::Manager)
        .map(|(other, ..)| other)
        .collect()
}

/// Returns the numbers of live voters and of all voters that there would be with only these `managers`. Returns `None`
/// if the live ones would be a majority.
fn minority_among(
    managers: &BTreeSet<NodeId>,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
) -> Option<(usize, usize)> {
    let alive = managers
        .iter()
        .copied()
        .filter(|other| !is_down(*other))
        .collect();
    let voters = lease::desired_voters(store.voters()?, &alive, managers, &BTreeSet::new());

    let present = voters.iter().filter(|voter| alive.contains(voter)).count();
    (present * 2 <= voters.len()).then_some((present, voters.len()))
}

/// Returns whether a node is known to have the current managers' key.
fn has_key(node: NodeId, store: &Store) -> bool {
    store
        .cluster()
        .is_none_or(|cluster| cluster.is_key_known_to(node, store.node_status(node)))
}
