//! Data locality: places a slot's next task on the node that has its data, or on the node that the user asked for.
//!
//! This is for volumes without a [record](crate::storage::volumes), such as those of which each replica has its own. Nodes
//! report their named volumes. Data in host directories is only known from the slot's [home](super::home).
//!
//! A task with several volumes starts on a node that has all those that exist, or waits: with only a part of its
//! data, it could write changes that cannot be merged later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::NodeId;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::data_class::DataClass;
use shoal_protocol::spec::templates::{TaskContext, volume_names};
use shoal_protocol::value::{Slot, SlotTask, VOLUME_LIST_BYTES, volume_list_bytes};

use super::DataPlacement;
use crate::scheduler::{Cluster, Node};
use crate::scheduling::orchestrator::wait::{Location, Wait};
use crate::scheduling::orchestrator::{occupies, task_context, template_of};
use crate::storage::data::FIRST_SLOT;

/// The locations of the named volumes of a slot's next task.
#[derive(Default)]
struct VolumeLocations {
    /// Nodes that have all of the task's existing volumes. Empty if the task has no volumes, if they are all new, or if
    /// no node has all of them.
    holders: BTreeSet<NodeId>,
    /// The destination of a move in progress, if any, and whether the move includes all existing volumes.
    moving: Option<(NodeId, bool)>,
    /// The volumes on each node that has any.
    by_node: BTreeMap<NodeId, BTreeSet<String>>,
}

/// Finds the node, by host name or ID, on which a service's user wants its tasks to start. Returns `None` if no node
/// matches, or more than one.
pub(crate) fn find_node(name: Option<&str>, cluster: &Cluster) -> Option<NodeId> {
    let name = name?;
    let mut found = cluster
        .nodes
        .iter()
        .filter(|(id, node)| node.hostname == name || id.to_string() == name);
    match (found.next(), found.next()) {
        (Some((id, _)), None) => Some(*id),
        _ => None,
    }
}

impl DataPlacement<'_, '_> {
    /// Returns whether this task belongs to an earlier version, and the user asked for another node for the current
    /// one.
    pub(crate) fn is_requested_elsewhere(&self, task: &SlotTask) -> bool {
        if self.requested_node.is_none() {
            return false;
        }

        let requested = match self.report(task) {
            Some(report) => self.usable_requested_node(&self.locate_volumes(report.slot)),
            None => self.requested_node,
        };
        requested.is_some_and(|node| task.node != Some(node)) && !self.desired.matches(task)
    }

    /// Returns the node that the user asked for, unless the slot's volumes are elsewhere: they may have been moved
    /// since.
    fn usable_requested_node(&self, volumes: &VolumeLocations) -> Option<NodeId> {
        self.requested_node
            .filter(|node| volumes.by_node.is_empty() || volumes.holders.contains(node))
    }

    /// Returns the node on which a slot's next task has to start, or `None` if the scheduler is free to choose. Returns
    /// an error with the reason if the task has to wait for a node.
    pub(super) fn preferred_node(
        &self,
        name: SlotName,
        slot: &Slot,
    ) -> Result<Option<NodeId>, Wait> {
        if let Some(node) = self.pinned_node()? {
            return Ok(Some(node));
        }

        // The requested node applies only to the first task of a version that is placed in the slot.
        let was_placed = slot
            .tasks
            .iter()
            .any(|task| task.node.is_some() && self.desired.matches(task));
        let volumes = self.locate_volumes(name);
        if let Some(node) = self.node_with_unlisted_volumes(name, slot, &volumes)? {
            return Ok(Some(node));
        }
        if let Some(requested) = self.usable_requested_node(&volumes)
            && !was_placed
            && self.accepts_task(requested)
        {
            return Ok(Some(requested));
        }

        // Some of the volumes exist, but no node has all of them. The task must not start with a part of its data.
        if volumes.holders.is_empty() && !volumes.by_node.is_empty() && !self.is_data_disposable() {
            return Err(self.scattered_volumes(&volumes.by_node));
        }
        if let Some((to, moves_all)) = volumes.moving {
            return self.follow_move(to, moves_all).map(Some);
        }
        self.check_home(name, slot, &volumes.holders)?;

        let last = self.last_data_node(name, slot, &volumes)?;
        if let Some(last) = last {
            self.wait_for(last, DataClass::Local)?;
            if self.accepts_task(last) {
                return Ok(Some(last));
            }
        }
        self.fallback_holder(last, &volumes.holders)
    }

    /// Returns the last node of a slot if its list of volumes is full, and may therefore lack those of the slot. Fails if
    /// that node cannot run the task, or if a new slot's volumes could be on any such node.
    fn node_with_unlisted_volumes(
        &self,
        name: SlotName,
        slot: &Slot,
        volumes: &VolumeLocations,
    ) -> Result<Option<NodeId>, Wait> {
        let mounts = &self.desired.spec.task_template.container_spec.mounts;
        let has_named = mounts.iter().any(Mount::is_local_volume);
        let unlisted_image = self.node_without_image_volumes(name, slot);
        if (!has_named && unlisted_image.is_none()) || self.is_data_disposable() {
            return Ok(None);
        }

        let last = slot.home.or(unlisted_image);
        for (id, node) in &self.cluster.nodes {
            let may_have_them =
                last.is_none_or(|last| last == *id) && !volumes.holders.contains(id);
            if !may_have_them || volume_list_bytes(node.volumes.keys()) < VOLUME_LIST_BYTES {
                continue;
            }
            if last.is_some() && self.accepts_task(*id) {
                return Ok(last);
            }
            return Err(Wait::VolumesUnlisted {
                node: node.hostname.clone(),
            });
        }
        Ok(None)
    }

    /// Returns the node to which a task's volumes are being moved, or the reason why the task cannot start there yet.
    fn follow_move(&self, to: NodeId, moves_all: bool) -> Result<NodeId, Wait> {
        let node = self.hostname(to);
        if !moves_all {
            return Err(Wait::PartialMove { node });
        }
        if !self.accepts_task(to) {
            return Err(Wait::MoveTargetFull { node });
        }
        Ok(to)
    }

    /// Returns the node that has the data which a slot last used, or `None` if that is not known. Returns an error with
    /// the reason if the task has to wait.
    fn last_data_node(
        &self,
        name: SlotName,
        slot: &Slot,
        volumes: &VolumeLocations,
    ) -> Result<Option<NodeId>, Wait> {
        let holders = &volumes.holders;
        let reported = slot.tasks.iter().find(|task| self.is_bound_to_node(task));
        if let Some(last) = slot.home.or(reported.and_then(|task| task.node)) {
            // An update added a volume that only another node has, and that node has its own copies of the others.
            let has_only_part = volumes.by_node.contains_key(&last) && !holders.contains(&last);
            if has_only_part && !self.is_data_disposable() && self.writes_volumes() {
                self.wait_for(last, DataClass::Local)?;
                if self.is_up(last) {
                    return Err(self.scattered_volumes(&volumes.by_node));
                }
            }

            // Without holders, the data may be in a host directory. If only other nodes hold the volumes, the task
            // follows them.
            if holders.is_empty() || holders.contains(&last) {
                return Ok(Some(last));
            }
        }

        let eligible = holders
            .iter()
            .copied()
            .filter(|id| self.satisfies_constraints(*id))
            .collect();
        self.choose_copy(name, slot, &eligible)
    }

    /// Chooses among the `holders` of a task's volumes when the node that it `last` used is unknown or does not accept
    /// it. Returns `None` if the scheduler is free to choose, or an error with the reason if the task has to wait.
    fn fallback_holder(
        &self,
        last: Option<NodeId>,
        holders: &BTreeSet<NodeId>,
    ) -> Result<Option<NodeId>, Wait> {
        let is_disposable = self.is_data_disposable();
        let other = holders.iter().copied().find(|id| self.accepts_task(*id));
        if other.is_some() {
            // The wait for the lost node has ended, but the other node's copy is probably stale.
            if last.is_some_and(|last| !self.is_up(last)) && self.needs_choice() {
                return Err(self.ambiguous_volumes(holders));
            }

            // A live node keeps the task's data even while it is drained or full. A volume of the same name on another
            // node has different data.
            let waits = self.on_node_loss.timeout(DataClass::Local).is_none();
            let stays = last.is_some_and(|last| {
                self.is_up(last) && (waits || self.satisfies_constraints(last))
            });
            if is_disposable || !stays || !self.writes_volumes() {
                return Ok(other);
            }
        }

        let home = match last {
            Some(last) if !holders.is_empty() => Some(last),
            Some(_) | None => holders
                .iter()
                .copied()
                .find(|id| self.satisfies_constraints(*id)),
        };
        let Some(home) = home else {
            return Ok(None);
        };

        if self.is_up(home) && !is_disposable {
            let node = self.hostname(home);
            return Err(match other {
                None => Wait::DataNodeRefuses { node },
                Some(_) => Wait::DataNodeRefusesWithCopies { node },
            });
        }
        // The slot's last node is unknown, but its volumes exist only on nodes that are down, which may return.
        if last.is_none() && !holders.iter().any(|id| self.is_up(*id)) {
            self.wait_for(home, DataClass::Local)?;
        }
        Ok(None)
    }

    fn is_up(&self, id: NodeId) -> bool {
        self.cluster.nodes.get(&id).is_some_and(|node| node.ready)
    }

    fn satisfies_constraints(&self, id: NodeId) -> bool {
        let node = self.cluster.nodes.get(&id);
        node.is_some_and(|node| self.request.matches_node(id, node))
    }

    /// Chooses among several nodes that have volumes of the same names: the node of the slot's last task, or the one
    /// where other tasks use the volumes. If there is none and the copies are not interchangeable, returns an error
    /// that asks the user to choose.
    fn choose_copy(
        &self,
        name: SlotName,
        slot: &Slot,
        holders: &BTreeSet<NodeId>,
    ) -> Result<Option<NodeId>, Wait> {
        if holders.len() < 2 {
            return Ok(None);
        }

        let sharing: Vec<NodeId> = self
            .nodes_sharing_volumes(name)
            .into_keys()
            .filter(|id| holders.contains(id))
            .collect();
        let used = match sharing[..] {
            [only] => Some(only),
            _ => None,
        };
        if !self.needs_choice() {
            return Ok(used);
        }

        let last = slot
            .tasks
            .iter()
            .find_map(|task| task.node)
            .filter(|id| holders.contains(id));
        let requested = self.requested_node.filter(|id| holders.contains(id));
        match last.or(requested).or(used) {
            Some(chosen) => Ok(Some(chosen)),
            None => Err(self.ambiguous_volumes(holders)),
        }
    }

    /// Returns true if only the user may choose between two volumes of one name.
    fn needs_choice(&self) -> bool {
        self.desired.spec.shares_volumes() && self.writes_volumes() && !self.is_data_disposable()
    }

    /// Returns true if the user set the node loss timeout to zero, which marks the data as disposable, like a cache.
    fn is_data_disposable(&self) -> bool {
        self.on_node_loss.timeout(DataClass::Local) == Some(Duration::ZERO)
    }

    fn ambiguous_volumes(&self, holders: &BTreeSet<NodeId>) -> Wait {
        let nodes = holders.iter().map(|id| self.hostname(*id)).collect();
        Wait::VolumesAmbiguous { nodes }
    }

    /// Returns false if tasks only read their named volumes, so that one copy is as good as another.
    fn writes_volumes(&self) -> bool {
        let mounts = &self.desired.spec.task_template.container_spec.mounts;
        mounts
            .iter()
            .any(|mount| mount.is_local_volume() && !mount.read_only)
    }

    /// Returns an error while a node that has the task's data is away and may return.
    pub(super) fn wait_for(&self, id: NodeId, class: DataClass) -> Result<(), Wait> {
        let Some(node) = self.cluster.nodes.get(&id) else {
            return Ok(());
        };

        if let Some(until) = self.node_wait_deadline(id, class) {
            return Err(Wait::DataNodeLost {
                node: node.hostname.clone(),
                until: self.deadline(until),
            });
        }
        if !node.ready && !node.failed {
            return Err(Wait::DataNodeRestarting {
                node: node.hostname.clone(),
            });
        }
        Ok(())
    }

    /// Locates the named volumes of a slot's next task. Volumes that no node has yet do not restrict its placement.
    fn locate_volumes(&self, name: SlotName) -> VolumeLocations {
        let mounts = &self.desired.spec.task_template.container_spec.mounts;
        if !mounts.iter().any(Mount::is_local_volume) {
            return VolumeLocations::default();
        }

        let wanted: BTreeMap<NodeId, BTreeSet<String>> = self
            .cluster
            .nodes
            .iter()
            .map(|(&id, node)| (id, volume_names(mounts, &self.context(name, id, node))))
            .collect();
        let by_node = self.existing_volumes(name, &wanted);

        let existing: BTreeSet<&String> = by_node.values().flatten().collect();
        let mut holders = BTreeSet::new();
        for id in by_node.keys() {
            let node = &self.cluster.nodes[id];
            // A volume that exists nowhere yet will be created, so a node need not have it.
            let has_all = wanted[id]
                .iter()
                .all(|volume| node.volumes.contains_key(volume) || !existing.contains(volume));
            if has_all {
                holders.insert(*id);
            }
        }

        let moving = holders
            .iter()
            .find_map(|id| self.move_in_progress(*id, &by_node[id]));
        VolumeLocations {
            holders,
            moving,
            by_node,
        }
    }

    /// Returns the volumes of a slot that exist on each node. `wanted` has the names that they would have there.
    fn existing_volumes(
        &self,
        name: SlotName,
        wanted: &BTreeMap<NodeId, BTreeSet<String>>,
    ) -> BTreeMap<NodeId, BTreeSet<String>> {
        let mounts = &self.desired.spec.task_template.container_spec.mounts;
        // Where replicas have the same names for their volumes, those on a node belong to the replica that runs there.
        let neighbours = if self.desired.spec.shares_volumes() {
            BTreeMap::new()
        } else {
            self.other_slots_by_node(name)
        };

        let mut by_node = BTreeMap::new();
        for (&id, wanted) in wanted {
            let node = &self.cluster.nodes[&id];
            let mut found: BTreeSet<String> = wanted
                .iter()
                .filter(|volume| node.volumes.contains_key(*volume))
                .cloned()
                .collect();
            if found.is_empty() {
                continue;
            }

            for other in neighbours.get(&id).into_iter().flatten() {
                let theirs = volume_names(mounts, &self.context(*other, id, node));
                found.retain(|volume| !theirs.contains(volume));
            }
            if !found.is_empty() {
                by_node.insert(id, found);
            }
        }
        by_node
    }

    /// Returns the node to which one of the `volumes` on node `id` is being moved, and whether all of them go there.
    fn move_in_progress(&self, id: NodeId, volumes: &BTreeSet<String>) -> Option<(NodeId, bool)> {
        // A lost node cannot move a volume.
        let node = &self.cluster.nodes[&id];
        if !node.ready {
            return None;
        }

        // A volume that is copied to its own node is being backed up, and stays.
        let to = volumes
            .iter()
            .filter_map(|volume| node.volumes[volume])
            .find(|to| *to != id)?;
        let moves_all = volumes
            .iter()
            .all(|volume| node.volumes[volume] == Some(to));
        Some((to, moves_all))
    }

    /// Returns the other slots that have a task on each node.
    fn other_slots_by_node(&self, name: SlotName) -> BTreeMap<NodeId, BTreeSet<SlotName>> {
        let mut neighbours: BTreeMap<NodeId, BTreeSet<SlotName>> = BTreeMap::new();
        for (other, slot) in self.slots.iter().filter(|(other, _)| **other != name) {
            for task in &slot.tasks {
                let Some(node) = task.node else { continue };
                if occupies(task, (self.input.report)(node, task.id)) {
                    neighbours.entry(node).or_default().insert(*other);
                }
            }
        }
        neighbours
    }

    fn scattered_volumes(&self, scattered: &BTreeMap<NodeId, BTreeSet<String>>) -> Wait {
        let mut locations = Vec::new();
        for (&id, volumes) in scattered {
            locations.push(Location {
                node: self.hostname(id),
                is_up: self.is_up(id),
                volumes: volumes.iter().cloned().collect(),
            });
        }
        Wait::VolumesScattered(locations)
    }

    /// Returns the destination of a copy of one of the task's volumes: another node for a move, the task's own node for
    /// a backup. The copy waits for the task to stop.
    pub(crate) fn volume_copy_target(&self, task: &SlotTask) -> Option<NodeId> {
        let id = task.node?;
        let node = self.cluster.nodes.get(&id)?;
        if !node.ready || node.volumes.values().all(Option::is_none) {
            return None;
        }

        let slot = (self.input.report)(id, task.id)?.slot;
        self.copy_target(&template_of(task)?.container_spec.mounts, slot, id)
    }

    /// Returns an error while a volume of the slot's next task is being copied for a backup: the copy would wait for
    /// that task, too. `on` is the task's node, or `None` if the scheduler may choose any.
    pub(crate) fn wait_for_backup(&self, slot: SlotName, on: Option<NodeId>) -> Result<(), Wait> {
        let mounts = &self.desired.spec.task_template.container_spec.mounts;
        // The first slot may keep the volumes of its image, even if the service mounts none.
        if !mounts.iter().any(Mount::is_local_volume) && slot != FIRST_SLOT {
            return Ok(());
        }

        for (&id, node) in &self.cluster.nodes {
            let is_backing_up = on.is_none_or(|on| on == id)
                && node.ready
                && node.volumes.values().any(|to| *to == Some(id))
                && self.copy_target(mounts, slot, id) == Some(id);
            if is_backing_up {
                return Err(Wait::Backup {
                    node: node.hostname.clone(),
                });
            }
        }
        Ok(())
    }

    /// Returns the destination of a copy of one of the volumes that a slot's task has on node `id`.
    fn copy_target(&self, mounts: &[Mount], slot: SlotName, id: NodeId) -> Option<NodeId> {
        let node = self.cluster.nodes.get(&id)?;
        let names = volume_names(mounts, &self.context(slot, id, node));
        let named = names.iter().find_map(|name| *node.volumes.get(name)?);
        named.or_else(|| self.image_volumes_target(slot, id))
    }

    pub(super) fn context(&self, slot: SlotName, id: NodeId, node: &Node) -> TaskContext {
        task_context(self.input.service, &self.desired.spec, slot, id, node)
    }
}
