//! Decides about standby copies of volumes: which node keeps them, which volume of a name is the data, and when a copy
//! takes over.
//!
//! The catalog has a [`VolumeRecord`] for each such volume, and nodes report what their disks have. Every decision is
//! a function of these two and of the nodes' health. This module knows nothing of files or rounds.
//!
//! | module | decides |
//! | --- | --- |
//! | [`records`] | the changes of records, at the holder of the catalog lease |
//! | [`promotion`] | whether a copy can take over, and which |
//! | [`plan`] | what one node does with its volumes and copies |
//! | [`placement`] | where the tasks that mount them may run |
//! | [`health`] | what `shoal status` says |

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::standby::StandbyPolicy;
use shoal_protocol::volume::{StandbyCopy, VolumeRecord, VolumeReport};
use shoal_protocol::{Level, NodeId, ServiceId};

use crate::scheduler::{Node, Request};
use crate::store::Store;

pub mod health;
pub mod placement;
pub mod plan;
pub mod promotion;
pub mod records;

/// The health of a node, as far as it matters here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// The node answers.
    Up,
    /// The node restarts, or was not heard from yet.
    Unknown,
    /// The node has failed, left or been removed, this long ago.
    Down(Duration),
}

/// The input of decisions that depend on the health of nodes.
#[derive(Clone, Copy)]
pub struct Facts<'a> {
    /// The replicated state.
    pub store: &'a Store,
    /// Returns the health of a node.
    pub liveness: &'a dyn Fn(NodeId) -> Liveness,
}

impl Facts<'_> {
    fn is_up(&self, node: NodeId) -> bool {
        (self.liveness)(node) == Liveness::Up
    }

    fn is_down(&self, node: NodeId) -> bool {
        matches!((self.liveness)(node), Liveness::Down(_))
    }
}

/// A consistency group: volumes that are copied at one moment and promoted together, because services with a standby
/// connect them.
struct Group<'a> {
    volumes: BTreeSet<&'a str>,
    services: Vec<(ServiceId, &'a ServiceSpec)>,
    policy: StandbyPolicy,
}

impl<'a> Group<'a> {
    fn all(store: &'a Store) -> Vec<Self> {
        let mut groups: Vec<Self> = Vec::new();
        if store.level() < Level::STANDBY {
            return groups;
        }
        for (id, _, spec) in store.services() {
            let Some(policy) = spec.standby() else {
                continue;
            };
            let own: BTreeSet<&str> = spec
                .common_mounts()
                .map(|mount| mount.source.as_str())
                .collect();
            let mut group = Self {
                volumes: own.clone(),
                services: vec![(id, spec)],
                policy,
            };
            for other in groups.extract_if(.., |other| !other.volumes.is_disjoint(&own)) {
                group.volumes.extend(other.volumes);
                group.services.extend(other.services);
                group.policy = group.policy.strictest(other.policy);
            }
            groups.push(group);
        }
        groups
    }

    /// Returns the records of the volumes. A volume has none until a task has created it.
    fn records(&self, store: &'a Store) -> Vec<&'a VolumeRecord> {
        self.volumes
            .iter()
            .filter_map(|name| store.volume(name))
            .collect()
    }

    fn service_names(&self) -> Vec<String> {
        self.services
            .iter()
            .map(|(_, spec)| spec.name.clone())
            .collect()
    }

    /// Returns true if a node could run all services once it is up and has no other tasks.
    fn fits(&self, store: &Store, id: NodeId) -> bool {
        let Some(spec) = store.node_spec(id) else {
            return false;
        };
        let cluster =
            crate::scheduler::Cluster::new([(id, Node::new(spec, store.node_status(id)))].into());
        let mut requests = self
            .services
            .iter()
            .map(|(service, spec)| Request::new(*service, &spec.task_template, &[]));
        requests.all(|request| request.refusal(id, &cluster).is_none())
    }
}

/// Returns what a member reports of a volume.
fn report<'a>(store: &'a Store, node: NodeId, name: &str) -> Option<&'a VolumeReport> {
    store
        .node_status(node)
        .filter(|_| store.is_listed(node))?
        .standby
        .get(name)
}

/// Returns a member's copy of a volume, of any generation.
fn copy_on(store: &Store, node: NodeId, record: &VolumeRecord) -> Option<StandbyCopy> {
    report(store, node, &record.name)?
        .copy
        .filter(|copy| copy.identity.id == record.identity.id)
}

/// Returns true if the primary reports the volume with the recorded identity.
fn is_on_primary(store: &Store, record: &VolumeRecord) -> bool {
    report(store, record.primary, &record.name)
        .is_some_and(|report| report.identity == Some(record.identity))
}

/// Returns true if the primary has yet to turn its copy into the volume.
fn is_being_promoted(store: &Store, record: &VolumeRecord) -> bool {
    let copy = copy_on(store, record.primary, record);
    record.promoted_from.is_some()
        && !is_on_primary(store, record)
        && copy.is_some_and(|copy| copy.identity.generation < record.identity.generation)
}

/// Returns the node to which the primary is moving the volume.
fn move_destination(store: &Store, record: &VolumeRecord) -> Option<NodeId> {
    (*store
        .node_status(record.primary)?
        .volumes
        .get(&record.name)?)
    .filter(|to| *to != record.primary)
}

/// Returns the members that have any volume of this name.
fn holders<'a>(store: &'a Store, name: &'a str) -> impl Iterator<Item = NodeId> + 'a {
    store.listed().filter(move |node| {
        store
            .node_status(*node)
            .is_some_and(|status| status.volumes.contains_key(name))
    })
}

/// Returns the records that bind a service. The same name means another volume to a service that has one on each node,
/// or whose constraints keep it away from the data.
fn records_of<'a>(
    store: &'a Store,
    service: ServiceId,
    spec: &ServiceSpec,
) -> Vec<&'a VolumeRecord> {
    let matches = |id: NodeId| {
        let node = store
            .node_spec(id)
            .map(|node| Node::new(node, store.node_status(id)));
        node.is_some_and(|node| {
            Request::new(service, &spec.task_template, &[]).matches_node(id, &node)
        })
    };
    let binds = |record: &&VolumeRecord| {
        spec.standby().is_some()
            || spec.task_template.placement.constraints.is_empty()
            || [Some(record.primary), record.promoted_from]
                .into_iter()
                .flatten()
                .any(matches)
    };
    let mounts = spec.common_mounts().filter(|_| spec.shares_volumes());
    mounts
        .filter_map(|mount| store.volume(&mount.source))
        .filter(binds)
        .collect()
}

/// Returns the reason why no task can use a volume now, with the remedy; `None` if its primary has it.
fn outage(facts: Facts<'_>, record: &VolumeRecord) -> Option<String> {
    let store = facts.store;
    let name = &record.name;
    let primary = store.hostname_or_id(record.primary);
    let is_down = facts.is_down(record.primary);
    if !is_down && (is_on_primary(store, record) || move_destination(store, record).is_some()) {
        return None;
    }
    if !is_down && is_being_promoted(store, record) {
        let error = report(store, record.primary, name).map_or("", |report| &report.error);
        let colon = if error.is_empty() { "" } else { ": " };
        return Some(format!(
            "node {primary} is promoting its copy of volume {name}{colon}{error}"
        ));
    }
    let has_copy = |node: NodeId| {
        !(is_down && node == record.primary) && copy_on(store, node, record).is_some()
    };
    let has_volume = |node: &NodeId| {
        *node != record.primary
            && report(store, *node, name).is_some_and(|own| own.identity == Some(record.identity))
    };
    let remedy = if let Some(node) = store.listed().find(has_volume) {
        format!(
            "node {} has that volume too, which counts after 'shoal node rm {}'",
            store.hostname_or_id(node),
            record.primary
        )
    } else if store.listed().any(has_copy) {
        format!("'shoal volume promote {name}' goes on with the standby copy")
    } else if is_down && store.is_listed(record.primary) {
        "there is no copy: start that node, or remove it and restore a backup".to_owned()
    } else if let Some(node) = record.namesakes.first() {
        format!(
            "there is no copy, and node {} has another volume of that name: remove that and use 'shoal volume \
             restore', or accept it with 'shoal service update --standby 0'",
            store.hostname_or_id(*node)
        )
    } else {
        "there is no copy: use 'shoal volume restore', or 'shoal volume create' to begin with an empty one".to_owned()
    };
    let cause = match (store.is_listed(record.primary), is_down) {
        (false, _) => "was removed, and had",
        (true, true) => "is down, and has",
        (true, false) => "no longer has",
    };
    Some(format!(
        "node {primary} {cause} the data of volume {name}; {remedy}"
    ))
}
