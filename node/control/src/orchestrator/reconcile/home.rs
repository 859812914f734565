//! Remembers the node on which a slot keeps data, and holds the slot's next task back if it would start without them.
//!
//! This applies the rule of [`crate::volumes`] to data that have no record: directories of a node, volumes that are
//! named after their slot, and those of an image.

use std::collections::BTreeSet;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::data::Storage;
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::spec::templates::volume_names;
use shoal_protocol::spec::{ModeKind, OnNodeLoss};
use shoal_protocol::value::Slot;
use shoal_protocol::{NodeId, TaskState};

use super::Reconciler;
use crate::data::FIRST_SLOT;
use crate::data::writers::{self, Observed};
use crate::orchestrator::{Desired, Input, template_of};
use crate::scheduler::{Cluster, Node};

/// Returns true if the data of a service allow only one task of each slot at a time.
pub(super) fn needs_stop_first(input: &Input<'_>, desired: &Desired, cluster: &Cluster) -> bool {
    let spec = &desired.spec;
    let tasks = input.slots.values().flat_map(|slot| &slot.tasks);
    let mut reports = tasks.filter_map(|task| (input.report)(task.node?, task.id));
    let mut volumes = cluster.nodes.values().flat_map(|node| node.volumes.keys());
    let owner = Owner::of_slot(input.service, &spec.name, &spec.labels, FIRST_SLOT);

    let observed = Observed {
        keeps_data: reports.any(|report| report.keeps_data),
        has_image_volumes: owner.is_some_and(|owner| volumes.any(|volume| owner.has(volume))),
    };
    writers::needs_stop_first(spec, observed)
}

impl Reconciler<'_, '_> {
    /// Updates the home of a slot from the report of its newest task that has started.
    pub(super) fn remember_home(&self, slot: &mut Slot) {
        if !self.input.remembers_homes || !matches!(self.mode, ModeKind::Replicated { .. }) {
            return;
        }
        let started = slot
            .current()
            .find(|task| self.keeps_data(task) || self.state(task) == Some(TaskState::Running));
        if let Some(task) = started {
            slot.home = task.node.filter(|_| self.keeps_data(task));
        }
    }

    /// Fails with the reason if the next task of a slot has to wait, because its home cannot take it and no other node
    /// has its data. `holders` are the nodes with its named volumes.
    pub(super) fn check_home(
        &self,
        name: SlotName,
        slot: &Slot,
        holders: &BTreeSet<NodeId>,
    ) -> Result<(), String> {
        let waits = self.on_node_loss.timeout(true).is_none();
        let Some(home) = slot.home.filter(|_| waits) else {
            return Ok(());
        };
        let node = self.cluster.nodes.get(&home);
        let has_left = node.is_none_or(|node| node.failed && node.failed_since.is_none());
        let hostname = node.map_or_else(|| home.to_string(), |node| node.hostname.clone());

        let volumes = self.own_volumes(name);
        if has_left && !volumes.is_empty() && holders.iter().all(|holder| *holder == home) {
            return Err(format!(
                "node {hostname} has left the cluster with its volume {}; join that machine again, use 'shoal volume \
                 restore', or begin with no data by 'shoal volume create'",
                Vec::from_iter(volumes).join(", ")
            ));
        }

        let directories = self.own_directories();
        if directories.is_empty() || !holders.is_empty() || self.is_sent_away(slot, home) {
            return Ok(());
        }
        let state = match node {
            _ if has_left => "has left the cluster",
            Some(node) if node.ready && self.request.refusal(home, self.cluster).is_some() => {
                "does not take it now"
            }
            Some(_) | None => return Ok(()),
        };
        Err(format!(
            "its data is in {} on node {hostname}, which {state}; copy that to another node, and go on there with \
             'shoal service move'",
            directories.join(", ")
        ))
    }

    /// Returns the node that has the volumes which a slot keeps for its image, if that takes the next task. They may
    /// hold no data, so the task waits only for a node that restarts.
    pub(super) fn node_with_image_volumes(
        &self,
        name: SlotName,
        slot: &Slot,
    ) -> Result<Option<NodeId>, String> {
        let Some(owner) = self.image_owner(name) else {
            return Ok(None);
        };
        let has_volumes = |node: &Node| node.volumes.keys().any(|volume| owner.has(volume));

        // If the last node is up and lacks them, they were moved. If it is lost, older ones elsewhere do not count.
        let last = slot.tasks.iter().find_map(|task| task.node);
        let is_bound_to_last = last.is_some_and(|last| {
            let node = self.cluster.nodes.get(&last);
            node.is_none_or(|node| !node.ready || has_volumes(node))
        });
        let mut nodes = self.cluster.nodes.iter();
        let Some((&id, node)) =
            nodes.find(|(id, node)| has_volumes(node) && (!is_bound_to_last || last == Some(**id)))
        else {
            return Ok(None);
        };

        let id = self.image_volumes_target(name, id).unwrap_or(id);
        if !node.ready && !node.failed {
            return Err(format!(
                "waiting for node {}, which has the volumes of its image and is restarting",
                node.hostname
            ));
        }
        Ok(self
            .request
            .refusal(id, self.cluster)
            .is_none()
            .then_some(id))
    }

    fn image_owner(&self, slot: SlotName) -> Option<Owner> {
        let spec = &self.desired.spec;
        Owner::of_slot(self.input.service, &spec.name, &spec.labels, slot)
    }

    /// Returns the destination of a copy of the volumes that a slot keeps for its image on a live node.
    pub(super) fn image_volumes_target(&self, slot: SlotName, id: NodeId) -> Option<NodeId> {
        let node = self.cluster.nodes.get(&id).filter(|node| node.ready)?;
        let owner = self.image_owner(slot)?;
        let mut volumes = node.volumes.iter();
        volumes.find_map(|(name, to)| to.filter(|_| owner.has(name)))
    }

    /// Returns the volumes whose data no other replica has. A name that depends on the node means one for each node.
    fn own_volumes(&self, name: SlotName) -> BTreeSet<String> {
        let mut mounts = self
            .desired
            .spec
            .task_template
            .container_spec
            .mounts
            .clone();
        mounts.retain(|mount| mount.data().is_some());
        let names = |slot: SlotName, id: NodeId| {
            let node = Node {
                hostname: id.to_string(),
                ..Node::default()
            };
            volume_names(&mounts, &self.context(slot, id, &node))
        };
        let on_any_node = &names(name, NodeId(1)) & &names(name, NodeId(2));
        if self.desired.spec.shares_volumes() {
            on_any_node
        } else {
            &on_any_node - &names(SlotName::Replica(0), NodeId(1))
        }
    }

    /// Returns the directories that the only replica of a service writes to. A service with a policy of its own has
    /// said what they are: `wait` is for storage that several nodes share.
    fn own_directories(&self) -> Vec<String> {
        let is_single = self.desired.spec.tasks_at_once() == Some(1);
        if !is_single || self.on_node_loss != OnNodeLoss::WaitForData {
            return Vec::new();
        }
        let paths = self
            .desired
            .spec
            .data_mounts()
            .filter_map(|mount| match mount.storage {
                Storage::HostPath(path) => Some(path),
                Storage::Volume(_) => None,
            });
        paths.collect()
    }

    /// Returns true if a user has changed the constraints of the service, so that they rule out its home.
    fn is_sent_away(&self, slot: &Slot, home: NodeId) -> bool {
        if let Some(node) = self.cluster.nodes.get(&home) {
            return !self.request.matches_node(home, node);
        }
        let constraints = &self.desired.spec.task_template.placement.constraints;
        let last = slot.tasks.iter().find(|task| task.node == Some(home));
        let before = last.and_then(template_of);
        !constraints.is_empty()
            && before.is_none_or(|before| before.placement.constraints != *constraints)
    }
}
