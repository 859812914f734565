//! Validates a write at the holder of the catalog lease, and returns the records that it changes.
//!
//! This module does not know whether records are durable or whether a request was sent before. Of the leases it only
//! uses the rules for choosing voters.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::KnownError;
use shoal_protocol::http::labels::keep_access;
use shoal_protocol::object::Sealed;
use shoal_protocol::spec::{Availability, NodeSpec, PortConfig, ServiceSpec};
use shoal_protocol::value::{ClusterObject, NodeObject, ServiceObject, Value};
use shoal_protocol::write::{CredentialsChange, Write, WriteError, Written};
use shoal_protocol::{Key, NodeId, ServiceId, WallTime};

use crate::lease;
use crate::membership::drain::{self, DrainRequest};
use crate::network::allocator;
use crate::network::http::conflicts;
use crate::state::store::Store;

mod credentials;
pub(super) mod level;
mod objects;
mod rebalance;
mod release;
mod schedules;
mod stacks;
#[cfg(test)]
pub(crate) mod tests;
mod tls;
mod updates;
mod volumes;

pub use objects::{DATA_BYTES_TOTAL_MAX, OBJECTS_MAX};
use updates::History;

/// Upper bound on the services of a cluster. Further ones are refused.
pub const SERVICES_MAX: usize = 10_000;

/// The records to write for one request, and the response once they are decided.
#[derive(Debug, Clone, PartialEq)]
pub struct PlannedWrite {
    /// New values by key; `None` removes the object.
    pub changes: Vec<(Key, Option<Value>)>,
    /// The response for the user.
    pub written: Written,
    /// True if these changes only prepare the write, which has to be checked again after them.
    pub is_first_step: bool,
}

impl PlannedWrite {
    /// Returns the plan of a write that changes one record. `index` is the version that the response reports.
    fn one(key: Key, value: Option<Value>, index: u64) -> Self {
        let written = Written {
            index,
            warnings: Vec::new(),
        };
        Self {
            changes: vec![(key, value)],
            written,
            is_first_step: false,
        }
    }

    /// Lists a node as an owner of the managers' key before it becomes a manager. The key then has to be rotated when
    /// the node stops being a manager.
    fn with_key_owner(mut self, node: NodeId, store: &Store, at: WriteVersion) -> Self {
        let Some(cluster) = store.cluster() else {
            return self;
        };
        if cluster.keys.contains_key(&node) {
            return self;
        }

        let mut cluster = ClusterObject {
            index: at.index,
            updated: at.wall,
            ..cluster.clone()
        };
        // An empty value lists the node without a copy of the key, which it gets over a connection.
        cluster.keys.insert(node, Vec::new());
        self.changes
            .push((Key::Cluster, Some(Value::Cluster(cluster))));
        self
    }

    fn with_warnings(mut self, warnings: Vec<String>) -> Self {
        self.written.warnings.extend(warnings);
        self
    }

    /// Returns the plan of a write that changes nothing.
    fn unchanged(index: u64) -> Self {
        Self {
            changes: Vec::new(),
            written: Written {
                index,
                warnings: Vec::new(),
            },
            is_first_step: false,
        }
    }
}

/// The index and the time of a write.
#[derive(Debug, Clone, Copy)]
pub struct WriteVersion {
    /// The `Version.Index` for changed objects, greater than every earlier one.
    pub index: u64,
    /// The time of day. It is only shown to users.
    pub wall: WallTime,
}

/// Validates a write and returns the records that it changes. `is_down` reports whether a node has failed or left.
pub fn plan_write(
    write: &Write,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    // The node that accepted the request ran the same check, but may run another version.
    write.check()?;

    let planned = match write {
        Write::CreateService {
            id,
            spec,
            credentials,
        } => create_service(*id, spec, credentials.as_ref(), store, at),
        Write::UpdateService {
            id,
            version,
            spec,
            rollback,
            credentials,
        } => update_service(*id, *version, spec, credentials, *rollback, store, at),
        Write::ResealCredentials {
            id,
            version,
            credentials,
            previous,
        } => credentials::reseal(*id, *version, credentials, previous, store),
        Write::RemoveService { id } => remove_service(*id, store),
        Write::AdmitNode {
            id,
            role,
            availability,
        } => admit_node(*id, *role, *availability, store, at),
        Write::UpdateNode { id, version, spec } => {
            update_node(*id, *version, spec, store, is_down, at)
        }
        Write::DrainForShutdown { id, is_back } => set_self_drain(*id, *is_back, store, at),
        Write::RemoveNode { id, force } => remove_node(*id, *force, store, is_down, at),
        Write::UpdateCluster { cluster } => update_cluster(cluster, store, at),
        Write::CreateObject {
            kind,
            id,
            spec,
            data,
            key_generation,
        } => objects::create(*kind, *id, spec, data, *key_generation, store, at),
        Write::ResealSecret {
            id,
            key_generation,
            data,
        } => objects::reseal(*id, *key_generation, data, store),
        Write::UpdateObject {
            kind,
            id,
            version,
            spec,
        } => objects::update(*kind, *id, *version, spec, store, at),
        Write::UpdateTls { changes } => tls::update(changes, store, at),
        Write::RemoveObject { kind, id } => objects::remove(*kind, *id, store),
        Write::UpdateStandbyVolumes { changes } | Write::UpdateVolumes { changes } => {
            volumes::update(changes, store, at)
        }
        Write::RaiseLevel { to } => level::raise(*to, store, at),
        Write::AdvanceSchedule { id, now } => Ok(schedules::advance(*id, *now, store, is_down, at)),
        Write::RunJob { id } => schedules::run_now(*id, store, at),
        Write::RunForDnsChallenge { id, challenge } => {
            Ok(schedules::run_for_dns_challenge(*id, challenge, store, at))
        }
        Write::RunForIngressNodes { id, addresses } => {
            Ok(schedules::run_for_ingress_nodes(*id, addresses, store, at))
        }
        Write::Rebalance {
            id,
            version,
            before,
            after,
        } => rebalance::compare_and_set(*id, *version, before.as_ref(), after, store),
        Write::Release(changes) => release::plan(changes, store, at),
        Write::Hold {
            services,
            token,
            step,
        } => release::hold(services, *token, *step, store),
        Write::Stack { name, change } => stacks::plan(name, change, store, at),
        Write::RecordAlerts { alerts } => Ok(PlannedWrite::one(
            Key::ALERTS,
            Some(Value::Alerts(alerts.clone())),
            0,
        )),
    };
    Ok(stacks::with_supersession(planned?, store, at))
}

/// Applies a planned change to a copy of the state, so that further writes can be planned on top of it.
pub(crate) fn rehearse(
    copy: &mut Store,
    key: Key,
    value: Option<&Value>,
) -> Result<(), WriteError> {
    // The stamp only has to win the merge into this copy.
    let mut stamp = copy
        .stamp(&key)
        .or(copy.stamp(&Key::Cluster))
        .unwrap_or_default();
    stamp.seq += 1;
    copy.put(key, stamp, NodeId(0), value)
        .map(drop)
        .map_err(WriteError::invalid)
}

fn not_found(kind: &str, id: impl std::fmt::Display) -> WriteError {
    WriteError::NotFound(format!("{kind} {id} not found"))
}

/// Returns the error for an object that has no value in the state: it does not exist, or this version cannot read its
/// record.
fn missing_object(key: &Key, kind: &str, id: impl std::fmt::Display, store: &Store) -> WriteError {
    match store.unreadable(key) {
        None => not_found(kind, id),
        Some(error) => WriteError::Precondition(format!(
            "failed to read the record of {kind} {id}: {error}; update shoald on all managers, or remove the {kind}"
        )),
    }
}

fn read_service_spec(json: &str) -> Result<ServiceSpec, WriteError> {
    ServiceSpec::parse(json).map_err(|error| WriteError::Invalid(error.to_string()))
}

fn create_service(
    id: ServiceId,
    json: &str,
    credentials: Option<&Sealed>,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    credentials::check(credentials)?;
    let spec = read_service_spec(json)?;

    // Tombstones have stamps too, so this also refuses the ID of a removed service.
    if store.stamp(&Key::Service(id)).is_some() {
        return Err(WriteError::Conflict(format!(
            "service {id} already exists or was removed"
        )));
    }
    if store
        .services()
        .any(|(_, _, other)| other.name == spec.name)
    {
        return Err(WriteError::Conflict(format!(
            "name conflicts with an existing object: service {} already exists",
            spec.name
        )));
    }
    if store.services().count() >= SERVICES_MAX {
        return Err(WriteError::Precondition(format!(
            "the cluster has {SERVICES_MAX} services, which is the limit"
        )));
    }

    objects::check_used(&spec, store)?;
    let warnings = conflicts::check_service(id, &spec, store)?;
    volumes::check_service(id, &spec, store)?;
    let ports = allocate_ports(id, &spec, &[], store)?;

    let service = ServiceObject {
        index: at.index,
        created: at.wall,
        updated: at.wall,
        spec: json.to_owned(),
        previous_spec: None,
        rolled_back: false,
        ports,
        credentials: credentials.cloned(),
        previous_credentials: None,
        update: None,
        runs: None,
        rebalance: None,
        ingress_nodes: Vec::new(),
        dns_challenge: None,
        skips_checks: false,
        hold: None,
    };
    Ok(schedules::with_runs(id, service, &spec, store, at)?.with_warnings(warnings))
}

fn update_service(
    id: ServiceId,
    version: u64,
    json: &str,
    credentials: &CredentialsChange,
    rollback: bool,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let current = store
        .service(id)
        .ok_or_else(|| missing_object(&Key::Service(id), "service", id, store))?;
    let json = if rollback {
        &with_current_access(rollback_target(id, current)?, store.service_spec(id))?
    } else {
        json
    };
    if current.index != version {
        return Err(WriteError::OutOfSequence);
    }

    let spec = read_service_spec(json)?;
    if let Some(before) = store.service_spec(id) {
        check_immutable_fields(before, &spec)?;
    }

    let credentials = if rollback {
        &CredentialsChange::Previous
    } else {
        credentials
    };
    let credentials = credentials::changed(id, current, credentials)?;

    objects::check_used(&spec, store)?;
    let warnings = conflicts::check_service(id, &spec, store)?;
    volumes::check_service(id, &spec, store)?;
    let ports = allocate_ports(id, &spec, &current.ports, store)?;

    let History {
        previous_spec,
        previous_credentials,
        rolled_back,
        update,
    } = updates::history(id, current, &spec, rollback, store);
    let service = ServiceObject {
        index: at.index,
        created: current.created,
        updated: at.wall,
        spec: json.to_owned(),
        previous_spec,
        rolled_back,
        ports,
        credentials,
        previous_credentials,
        update,
        // `with_runs` restores the runs and the ingress addresses that still apply. A rebalancing ends with its spec.
        runs: None,
        rebalance: None,
        ingress_nodes: Vec::new(),
        dns_challenge: None,
        skips_checks: update.is_some() && current.skips_checks,
        hold: None,
    };
    Ok(schedules::with_runs(id, service, &spec, store, at)?.with_warnings(warnings))
}

/// Returns the JSON of the spec that a rollback restores.
fn rollback_target(id: ServiceId, current: &ServiceObject) -> Result<&str, WriteError> {
    if let Some(previous) = &current.previous_spec {
        return Ok(previous);
    }

    // This is Docker's message, from which users can find out what to do.
    let mut text = format!("service {id} does not have a previous spec");
    if current.rolled_back {
        let why =
            "its last update was rolled back already; to try that again, use 'service update'";
        text = format!("{text}: {why}");
    }
    Err(WriteError::Precondition(text))
}

/// Returns the JSON of a spec that is restored, with the restrictions that the routes of the `current` one have.
fn with_current_access(json: &str, current: Option<&ServiceSpec>) -> Result<String, WriteError> {
    let mut restored = read_service_spec(json)?;
    if current.is_some_and(|current| keep_access(&mut restored.labels, &current.labels)) {
        tracing::info!(
            service = restored.name,
            "keeping the restrictions of routes through a rollback"
        );
        return Ok(restored.to_json());
    }
    Ok(json.to_owned())
}

/// Refuses an update that changes the name or the mode of a service.
fn check_immutable_fields(before: &ServiceSpec, after: &ServiceSpec) -> Result<(), WriteError> {
    if before.name != after.name {
        return Err(WriteError::Invalid(
            "renaming services is not supported".to_owned(),
        ));
    }
    if before.mode.kind().name() != after.mode.kind().name() {
        return Err(WriteError::Invalid(
            "service mode change is not allowed".to_owned(),
        ));
    }
    Ok(())
}

/// Removes a service, even if its record cannot be read.
fn remove_service(id: ServiceId, store: &Store) -> Result<PlannedWrite, WriteError> {
    let key = Key::Service(id);
    if store.is_removed(&key) || store.stamp(&key).is_none() {
        return Err(not_found("service", id));
    }
    Ok(PlannedWrite::one(key, None, 0))
}

fn allocate_ports(
    id: ServiceId,
    spec: &ServiceSpec,
    before: &[PortConfig],
    store: &Store,
) -> Result<Vec<PortConfig>, WriteError> {
    // A service that this version cannot read keeps the ports of its tasks.
    let unreadable: Vec<(ServiceId, String, Vec<PortConfig>)> = store
        .unreadable_services()
        .map(|service| (service, service.to_string(), store.ports_of_tasks(service)))
        .collect();

    let mut others: BTreeMap<ServiceId, (&str, &[PortConfig])> = BTreeMap::new();
    for (other, object, spec) in store.services() {
        others.insert(other, (&spec.name, &object.ports));
    }
    for (other, name, ports) in &unreadable {
        others.insert(*other, (name, ports));
    }
    others.remove(&id);

    allocator::allocate(&spec.endpoint_spec.ports, before, &others)
        .map_err(|error| WriteError::Invalid(error.to_string()))
}

fn admit_node(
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

fn update_node(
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
fn set_self_drain(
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
fn remove_node(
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

fn update_cluster(
    cluster: &ClusterObject,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let Some(current) = store.cluster() else {
        return Err(WriteError::NotFound(
            "the cluster has no settings yet".to_owned(),
        ));
    };
    if current.id != cluster.id {
        return Err(WriteError::Invalid(
            "a cluster's identity cannot be changed".to_owned(),
        ));
    }
    if current.index != cluster.index {
        return Err(WriteError::OutOfSequence);
    }
    objects::check_named(cluster, current, store)?;

    // The root certificate and the managers' key are always replaced together, as one key generation.
    let is_new_root = current.root_pem != cluster.root_pem;
    let key_generation = if is_new_root {
        current.key_generation + 1
    } else {
        current.key_generation
    };
    if cluster.key_generation != key_generation {
        return Err(WriteError::Invalid(
            "a new root needs the next key generation".to_owned(),
        ));
    }
    if is_new_root {
        check_new_key_owners(cluster, store)?;
    }

    // `lock` numbers the unlock keys from 1, so 0 means that there has been none.
    let is_same_or_next_lock = (current.lock..=current.lock + 1).contains(&cluster.lock);
    let lacks_unlock_key = cluster.settings.auto_lock && cluster.lock == 0;
    if !is_same_or_next_lock || lacks_unlock_key {
        return Err(WriteError::Invalid(
            "a new unlock key needs the next number".to_owned(),
        ));
    }

    let cluster = ClusterObject {
        index: at.index,
        created: current.created,
        updated: at.wall,
        ..cluster.clone()
    };
    Ok(PlannedWrite::one(
        Key::Cluster,
        Some(Value::Cluster(cluster)),
        at.index,
    ))
}

/// Refuses new keys that too few managers would get. Roles may have changed since the keys were created.
fn check_new_key_owners(cluster: &ClusterObject, store: &Store) -> Result<(), WriteError> {
    let managers: Vec<NodeId> = store
        .nodes()
        .filter(|(_, _, spec)| spec.role == Role::Manager)
        .map(|(node, ..)| node)
        .collect();

    // Without the keys, a manager could not order writes.
    if managers.iter().any(|node| !cluster.keys.contains_key(node)) {
        return Err(WriteError::Precondition(
            "a manager was added after the keys were created; create them again".to_owned(),
        ));
    }

    // This write survives the loss of any minority of the voters, so the key has to survive it too.
    if let Some(voters) = store.voters()
        && count_key_owners(cluster, &voters.members) < voters.majority()
    {
        return Err(WriteError::Precondition(
            "fewer than a majority of the voting managers would get the new keys; create them again".to_owned(),
        ));
    }

    // A demoted node votes until it is replaced, but does not pass the key on, so all secrets would be lost.
    if count_key_owners(cluster, &managers) == 0 {
        return Err(WriteError::Precondition(
            "the managers that would get the new keys were demoted meanwhile; create the keys again".to_owned(),
        ));
    }
    Ok(())
}

/// Returns the number of `nodes` for which the cluster object has a copy of the key.
fn count_key_owners(cluster: &ClusterObject, nodes: &[NodeId]) -> usize {
    nodes
        .iter()
        .filter_map(|node| cluster.keys.get(node))
        .filter(|key| !key.is_empty())
        .count()
}
