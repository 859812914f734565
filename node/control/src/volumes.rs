//! Decides which volume of a name is the data, which node keeps its standby copy, and when another one takes over.
//!
//! One rule holds for every client: unless a user has said so about that very data, nothing deletes its last good copy,
//! starts its service on empty or older data, or gives it a second, unrelated writer.
//!
//! The catalog has a [`VolumeRecord`] for each such volume, which outlives its node and its services. Nodes report what
//! their disks have. Every decision is a function of these two and of the nodes' health. This module knows nothing of
//! files or rounds.
//!
//! | module | decides |
//! | --- | --- |
//! | [`users`] | which services a record binds |
//! | [`records`] | the changes of records, at the holder of the catalog lease |
//! | [`outage`] | whether the data can be used now, and what brings them back |
//! | [`promotion`] | whether a copy can take over, and which |
//! | [`choice`] | how a volume that a user names becomes the data |
//! | [`plan`] | what one node does with its volumes and copies |
//! | [`placement`] | where the tasks that mount them may run |
//! | [`health`] | what `shoal status` says |

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::docker_api::Promotion;
use shoal_protocol::spec::standby::StandbyPolicy;
use shoal_protocol::volume::{StandbyCopy, VolumeChange, VolumeRecord, VolumeReport};
use shoal_protocol::{Level, NodeId};

use self::users::User;
use crate::store::Store;

pub mod choice;
pub mod health;
mod outage;
pub mod placement;
pub mod plan;
pub mod promotion;
pub mod records;
mod users;

/// The description of a promotion for the user, and the changes that carry it out.
pub type PlannedPromotion = (Promotion, Vec<VolumeChange>);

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
    services: Vec<User<'a>>,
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
        users::fit(store, &self.services, id)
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

/// Returns the generation of a member's volume, if that is of the recorded data.
fn generation_on(store: &Store, node: NodeId, record: &VolumeRecord) -> Option<u64> {
    let identity = report(store, node, &record.name)?.identity?;
    (identity.id == record.identity.id).then_some(identity.generation)
}

/// Returns true if the primary has yet to turn its copy, or a volume of another name, into the volume.
fn is_being_promoted(store: &Store, record: &VolumeRecord) -> bool {
    if let Some(chosen) = &record.chosen {
        return *chosen != record.name && !is_on_primary(store, record);
    }
    let copy = copy_on(store, record.primary, record);
    record.promoted_from.is_some()
        && !is_on_primary(store, record)
        && copy.is_some_and(|copy| copy.identity.generation < record.identity.generation)
}

/// Returns the volume that a user chose, while the primary has it or has just given it the name of the data.
fn chosen_volume<'a>(store: &Store, record: &'a VolumeRecord) -> Option<&'a str> {
    let chosen = record.chosen.as_deref()?;
    let volumes = &store.node_status(record.primary)?.volumes;
    (volumes.contains_key(chosen) || volumes.contains_key(&record.name)).then_some(chosen)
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

/// Returns a member with a later generation than the record. Only a cluster that was recovered or restored can have
/// forgotten one, so no other believes such a report.
fn rival(store: &Store, record: &VolumeRecord) -> Option<NodeId> {
    store.lineage()?;
    store
        .listed()
        .find(|node| generation_on(store, *node, record) > Some(record.identity.generation))
}

/// Returns the host name of the primary, also after its removal.
fn primary_name(store: &Store, record: &VolumeRecord) -> String {
    if store.is_listed(record.primary) || record.hostname.is_empty() {
        store.hostname_or_id(record.primary)
    } else {
        record.hostname.clone()
    }
}
