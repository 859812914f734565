//! Pins the tasks that mount a volume with a record to its primary, and those that mount a copy to the standby.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::mount::COPY_SUFFIX;
use shoal_protocol::volume::VolumeRecord;
use shoal_protocol::{NodeId, ServiceId};

use super::outage::outage;
use super::users::records_of;
use super::{
    Facts, Liveness, copy_on, generation_on, holders, inherited_record, is_being_promoted,
    move_destination,
};
use crate::scheduler::Cluster;
use crate::state::store::Store;

/// Where the tasks of one service may run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pin {
    /// The node for new tasks, or the reason why they have to wait.
    pub node: Result<NodeId, String>,
    /// By the source of a mount, the nodes on which tasks with that mount may stay.
    pub allowed: BTreeMap<String, BTreeSet<NodeId>>,
}

impl Pin {
    /// Returns the pin of a service; `None` if it mounts neither a volume with a record nor a copy.
    pub fn find(service: ServiceId, store: &Store, cluster: &Cluster) -> Option<Self> {
        // Placement does not depend on how long a node has been down.
        let liveness = |id| match cluster.nodes.get(&id) {
            Some(node) if node.ready => Liveness::Up,
            Some(node) if !node.failed => Liveness::Unknown,
            Some(_) | None => Liveness::Down(Duration::ZERO),
        };
        let facts = Facts {
            store,
            liveness: &liveness,
        };
        let spec = store.service_spec(service)?;

        let mut places = Vec::new();
        let mut allowed = BTreeMap::new();
        for record in records_of(store, (service, spec)) {
            let destination = if facts.is_up(record.primary) {
                move_destination(store, record)
            } else {
                None
            };
            let node = match outage(facts, record) {
                Some(reason) => Err(reason),
                None => Ok(destination.unwrap_or(record.primary)),
            };
            places.push((record.name.clone(), node));

            // A copy on the same node as its volume can take over only once the tasks there have exited.
            let may_stay: BTreeSet<NodeId> = if is_being_promoted(store, record) {
                BTreeSet::new()
            } else {
                owners(store, record).chain(destination).collect()
            };
            allowed.insert(record.name.clone(), may_stay);
        }

        // A service may be deployed before the copy that the cluster's first node brought along has a record.
        for name in spec.common_mounts().map(|mount| &mount.source) {
            if spec.shares_volumes()
                && store.volume(name).is_none()
                && let Some(record) = inherited_record(store, name)
                && let Some(reason) = outage(facts, &record)
            {
                places.push((name.clone(), Err(reason)));
            }
        }

        for name in spec.mounted_copies() {
            places.push((format!("{name}{COPY_SUFFIX}"), node_with_copy(facts, name)));
            // A promotion waits for the readers of its copy.
            if store
                .volume(name)
                .is_some_and(|record| is_being_promoted(store, record))
            {
                allowed.insert(format!("{name}{COPY_SUFFIX}"), BTreeSet::new());
            }
        }

        let node = match common_node(store, places) {
            Ok(None) => return None,
            Ok(Some(node)) => check_other_volumes(store, spec, node),
            Err(reason) => Err(reason),
        };
        Some(Self { node, allowed })
    }
}

/// Returns the single node that has all these volumes; `None` if there are no volumes.
fn common_node(
    store: &Store,
    places: Vec<(String, Result<NodeId, String>)>,
) -> Result<Option<NodeId>, String> {
    let mut by_node: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    for (volume, node) in places {
        by_node.entry(node?).or_default().push(volume);
    }
    if by_node.len() <= 1 {
        return Ok(by_node.into_keys().next());
    }

    let mut places = Vec::new();
    for (node, volumes) in by_node {
        let node = store.hostname_or_id(node);
        places.push(format!("{} on {node}", volumes.join(", ")));
    }
    places.sort();
    Err(format!(
        "its volumes are on several nodes: {}; bring them together with 'shoal volume move'",
        places.join("; ")
    ))
}

/// Returns the primary, and the nodes that may become the primary when the record catches up.
fn owners<'a>(store: &'a Store, record: &'a VolumeRecord) -> impl Iterator<Item = NodeId> + 'a {
    store
        .listed()
        .filter(|node| generation_on(store, *node, record) > Some(record.identity.generation))
        .chain([record.primary])
        .chain(record.destination)
}

fn node_with_copy(facts: Facts<'_>, name: &str) -> Result<NodeId, String> {
    let store = facts.store;
    let Some((record, node)) = store
        .volume(name)
        .and_then(|record| Some((record, record.standby?)))
    else {
        return Err(format!(
            "waiting for a standby copy of volume {name}; a service that mounts it needs the label shoal.standby"
        ));
    };

    if facts.is_down(node) {
        let node = store.hostname_or_id(node);
        return Err(format!(
            "waiting for a new copy of volume {name}, as node {node} is down"
        ));
    }
    if copy_on(store, node, record).is_none() || is_being_promoted(store, record) {
        return Err(format!(
            "waiting for the first copy of volume {name} on node {}",
            store.hostname_or_id(node)
        ));
    }
    Ok(node)
}

/// Fails if a task on `node` would get an empty volume instead of an existing one that has no record.
fn check_other_volumes(store: &Store, spec: &ServiceSpec, node: NodeId) -> Result<NodeId, String> {
    if !spec.shares_volumes() {
        return Ok(node);
    }

    for name in spec.common_mounts().map(|mount| &mount.source) {
        if store.volume(name).is_some() {
            continue;
        }
        let is_there = holders(store, name)
            .any(|holder| reported_destination(store, holder, name).unwrap_or(holder) == node);
        if !is_there && let Some(holder) = holders(store, name).next() {
            return Err(format!(
                "it has to run on node {}, but its volume {name} is on {}; move the volume, or create it there",
                store.hostname_or_id(node),
                store.hostname_or_id(holder)
            ));
        }
    }
    Ok(node)
}

/// Returns the node to which `holder` reports that it is moving a volume.
fn reported_destination(store: &Store, holder: NodeId, name: &str) -> Option<NodeId> {
    *store.node_status(holder)?.volumes.get(name)?
}
