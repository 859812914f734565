//! The rules for creating, updating and removing services.

use std::collections::BTreeMap;

use shoal_protocol::http::access::keep_access;
use shoal_protocol::object::Sealed;
use shoal_protocol::spec::{PortConfig, ServiceSpec};
use shoal_protocol::value::ServiceObject;
use shoal_protocol::write::{CredentialsChange, WriteError};
use shoal_protocol::{Key, ServiceId};

use super::updates::History;
use super::{
    PlannedWrite, WriteVersion, credentials, missing_object, not_found, objects, schedules,
    updates, volumes,
};
use crate::network::allocator;
use crate::network::http::conflicts;
use crate::state::store::Store;

/// Upper bound on the services of a cluster. Further ones are refused.
pub const SERVICES_MAX: usize = 10_000;

pub(super) fn read_service_spec(json: &str) -> Result<ServiceSpec, WriteError> {
    ServiceSpec::parse(json).map_err(|error| WriteError::Invalid(error.to_string()))
}

pub(super) fn create_service(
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

pub(super) fn update_service(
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
    // This comes first: a rollback that has lost the race against the cluster's own is out of date, and not impossible.
    if current.index != version {
        return Err(WriteError::OutOfSequence);
    }

    let json = if rollback {
        &with_current_access(rollback_target(id, current)?, store.service_spec(id))?
    } else {
        json
    };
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
    if current.is_some_and(|current| keep_access(&mut restored, current)) {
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
pub(super) fn remove_service(id: ServiceId, store: &Store) -> Result<PlannedWrite, WriteError> {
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
