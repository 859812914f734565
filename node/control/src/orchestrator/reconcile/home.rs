//! Remembers the node on which a slot keeps data, and holds the slot's next task back if it would start without them.
//!
//! This applies the rule of [`crate::volumes`] to data that have no record: directories of a node, volumes that are
//! named after their slot, and those of an image.

use std::collections::BTreeSet;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::mount::MountKind;
use shoal_protocol::spec::templates::volume_names;
use shoal_protocol::spec::{ModeKind, Mount, OnNodeLoss, image_volumes};
use shoal_protocol::value::Slot;
use shoal_protocol::{NodeId, TaskState};

use super::Reconciler;
use crate::orchestrator::template_of;
use crate::scheduler::Node;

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
        if !image_volumes::are_kept(&self.desired.spec.labels, name) {
            return Ok(None);
        }
        let service = self.input.service.short();
        let is_kept = |volume: &String| image_volumes::keeper(volume) == Some(&service);
        let last = slot.tasks.iter().find_map(|task| task.node);
        let mut nodes = self.cluster.nodes.iter();
        let Some((&id, node)) = nodes.find(|(id, node)| {
            last.is_none_or(|last| last == **id) && node.volumes.keys().any(is_kept)
        }) else {
            return Ok(None);
        };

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

    fn written_mounts(&self) -> impl Iterator<Item = &Mount> {
        let mounts = &self.desired.spec.task_template.container_spec.mounts;
        mounts.iter().filter(|mount| !mount.read_only)
    }

    /// Returns the volumes whose data no other replica has. A name that depends on the node means one for each node.
    fn own_volumes(&self, name: SlotName) -> BTreeSet<String> {
        let mounts: Vec<Mount> = self.written_mounts().cloned().collect();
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
    fn own_directories(&self) -> Vec<&str> {
        let is_single = self.desired.spec.tasks_at_once() == Some(1);
        if !is_single || self.on_node_loss != OnNodeLoss::WaitForData {
            return Vec::new();
        }
        self.written_mounts()
            .filter(|mount| mount.kind == MountKind::Bind && !mount.source.ends_with(".sock"))
            .map(|mount| mount.source.as_str())
            .collect()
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
