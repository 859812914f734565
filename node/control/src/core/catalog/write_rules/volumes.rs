//! Validates the records of volumes, and the volumes and standbys that services ask for.

use std::collections::BTreeSet;

use shoal_protocol::spec::standby::STANDBY;
use shoal_protocol::spec::{OnNodeLoss, ServiceSpec, volume_sharing};
use shoal_protocol::value::Value;
use shoal_protocol::volume::{STANDBY_VOLUMES_MAX, VolumeChange};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, ServiceId};

use super::{PlannedWrite, WriteVersion};
use crate::scheduler::{Node, Request};
use crate::state::store::Store;

/// Changes all records or none.
pub(super) fn update(
    changes: &[VolumeChange],
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let mut planned = PlannedWrite::unchanged(at.index);
    for VolumeChange { from, to } in changes {
        let Some(name) = to.as_ref().or(from.as_ref()).map(|record| &record.name) else {
            continue;
        };
        if store.volume(name) != from.as_ref() {
            return Err(WriteError::OutOfSequence);
        }

        planned
            .changes
            .push((Key::volume(name), to.clone().map(Value::Volume)));
    }
    Ok(planned)
}

/// Checks the volumes of a new or changed service.
pub(super) fn check_service(
    id: ServiceId,
    spec: &ServiceSpec,
    store: &Store,
) -> Result<(), WriteError> {
    check_ownership(id, spec, store)?;
    check_standby(id, spec, store)
}

/// Refuses a second, unrelated writer. Services whose constraints keep them on different nodes have a volume each.
fn check_ownership(id: ServiceId, spec: &ServiceSpec, store: &Store) -> Result<(), WriteError> {
    let deployed: Vec<_> = store.services().map(|(_, _, spec)| spec).collect();
    volume_sharing::check_ownership(spec, &deployed, |other| {
        may_share_node(id, [spec, other], store)
    })
    .map_err(|error| WriteError::Conflict(error.to_string()))
}

/// Returns whether any node satisfies the placement rules of both services.
fn may_share_node(id: ServiceId, specs: [&ServiceSpec; 2], store: &Store) -> bool {
    let requests = specs.map(|spec| Request::new(id, &spec.task_template, &[]));
    store.nodes().any(|(node_id, _, node_spec)| {
        let node = Node::new(node_spec, store.node_status(node_id));
        requests
            .iter()
            .all(|request| request.matches_node(node_id, &node))
    })
}

/// Checks a service that uses standby copies: its settings, and the limit on volumes with one.
fn check_standby(id: ServiceId, spec: &ServiceSpec, store: &Store) -> Result<(), WriteError> {
    // An earlier version accepted the label with any value. Such a service can be updated if the label is unchanged.
    let is_inherited = store.service_spec(id).is_some_and(|before| {
        before.standby().is_none() && before.labels.get(STANDBY) == spec.labels.get(STANDBY)
    });
    // The cluster's default, the second argument, does not matter: only a label can ask for promotion.
    let promotes = matches!(
        OnNodeLoss::effective(&spec.labels, true),
        OnNodeLoss::Promote(_)
    );
    let has_label = spec.labels.contains_key(STANDBY) && !is_inherited;
    if !has_label && !promotes && spec.mounted_copies().is_empty() {
        return Ok(());
    }

    spec.check_standby()
        .map_err(|error| WriteError::Invalid(error.to_string()))?;

    let others = store
        .services()
        .filter(|(other, ..)| *other != id)
        .map(|(_, _, other)| other);
    let volumes: BTreeSet<_> = others
        .chain([spec])
        .filter(|spec| spec.standby().is_some())
        .flat_map(ServiceSpec::common_mounts)
        .map(|mount| &mount.source)
        .collect();
    if volumes.len() > STANDBY_VOLUMES_MAX {
        return Err(WriteError::Precondition(format!(
            "at most {STANDBY_VOLUMES_MAX} volumes can have a standby"
        )));
    }
    Ok(())
}
