//! Remembers the node on which a slot keeps data, and makes the slot's next task wait if it would start without it.
//!
//! This applies the rule of [`crate::storage::volumes`] to data that has no record: host directories, volumes that are named
//! after their slot, and the volumes of an image.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::data::Storage;
use shoal_protocol::spec::data_class::{DataClass, Event};
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::spec::templates::volume_names;
use shoal_protocol::spec::{ModeKind, Mount, OnNodeLoss};
use shoal_protocol::value::{Slot, SlotTask, TaskReport};
use shoal_protocol::{NodeId, TaskState};

use super::DataPlacement;
use crate::scheduler::Node;
use crate::scheduling::orchestrator::wait::Wait;
use crate::scheduling::orchestrator::{reported_state, template_of};
use crate::storage::data::class::Subject;
use crate::storage::data::{FIRST_SLOT, class};

impl DataPlacement<'_, '_> {
    /// Returns where a task keeps its data.
    pub(crate) fn data_class(&self, task: &SlotTask) -> DataClass {
        let first = self.input.slots.get(&FIRST_SLOT);
        let is_first = first.is_some_and(|slot| slot.tasks.iter().any(|other| other.id == task.id));
        let owner = if is_first {
            self.image_owner(FIRST_SLOT)
        } else {
            None
        };
        self.class_with(task, owner.as_ref())
    }

    /// Returns the class of a task. Without their `owner`, the volumes of its image do not count.
    fn class_with(&self, task: &SlotTask, owner: Option<&Owner>) -> DataClass {
        let spec = &self.desired.spec;
        // Most tasks have the desired template, which is already parsed.
        let older = (!task.template.matches(&self.desired.template))
            .then(|| template_of(task).unwrap_or_default());

        let subject = Subject {
            task,
            container: &older.as_ref().unwrap_or(&spec.task_template).container_spec,
            report: self.report(task),
            node: task.node.and_then(|id| self.cluster.nodes.get(&id)),
            owner,
        };
        subject.class(spec)
    }

    /// Returns whether the mounts of a task tie its successors to its node, even if that is drained. The volumes of its
    /// image are located by their names instead, as they may be moved.
    pub(super) fn is_bound_to_node(&self, task: &SlotTask) -> bool {
        !self.class_with(task, None).moves_on(Event::Drain)
    }

    /// Updates the home of a slot from the report of its newest task that has started.
    pub(crate) fn remember_home(&self, slot: &mut Slot) {
        if !matches!(self.desired.spec.mode.kind(), ModeKind::Replicated { .. }) {
            return;
        }

        let started = slot.current().find(|task| {
            self.is_bound_to_node(task)
                || reported_state(task, self.input) == Some(TaskState::Running)
        });
        if let Some(task) = started {
            slot.home = if self.is_bound_to_node(task) {
                task.node
            } else {
                None
            };
        }
    }

    /// Fails with the reason if the next task of a slot has to wait, because its home cannot accept it and no other
    /// node has its data. `holders` are the nodes with its named volumes.
    pub(super) fn check_home(
        &self,
        name: SlotName,
        slot: &Slot,
        holders: &BTreeSet<NodeId>,
    ) -> Result<(), Wait> {
        let Some(home) = slot.home else {
            return Ok(());
        };
        // A service that waits for a lost node only for a limited time accepts to continue without its data.
        if self.on_node_loss.timeout(DataClass::Local).is_some() {
            return Ok(());
        }

        let node = self.cluster.nodes.get(&home);
        // A failed node without `failed_since` has left gracefully.
        let has_left = node.is_none_or(|node| node.failed && node.failed_since.is_none());

        let volumes = self.own_volumes(name);
        if has_left && !volumes.is_empty() && holders.iter().all(|holder| *holder == home) {
            return Err(Wait::DataNodeLeft {
                node: self.hostname(home),
                volumes: Vec::from_iter(volumes),
            });
        }

        let directories = self.own_directories();
        if directories.is_empty() || !holders.is_empty() || self.is_sent_away(slot, home) {
            return Ok(());
        }

        // If the home is down, `wait_for` makes the task wait for it.
        let refuses = node.is_some_and(|node| node.ready) && !self.accepts_task(home);
        if !has_left && !refuses {
            return Ok(());
        }
        Err(Wait::DirectoriesUnavailable {
            node: self.hostname(home),
            directories,
            has_left,
        })
    }

    /// Returns the node that has the volumes which a slot keeps for its image, if that node accepts the next task.
    /// Returns an error with the reason if the task has to wait for that node.
    pub(super) fn node_with_image_volumes(
        &self,
        name: SlotName,
        slot: &Slot,
    ) -> Result<Option<NodeId>, Wait> {
        let Some(owner) = self.image_owner(name) else {
            return Ok(None);
        };

        // If the last node is up and lacks them, they were moved. If it is lost, older ones elsewhere do not count.
        let last = match self.last_mounts(slot) {
            Some((task, _)) => task.node,
            None => slot.tasks.iter().find_map(|task| task.node),
        };
        let is_bound_to_last = last.is_some_and(|last| {
            let node = self.cluster.nodes.get(&last);
            node.is_none_or(|node| !node.ready || has_volumes_of(node, &owner))
        });
        let holder = self.cluster.nodes.iter().find(|(id, node)| {
            has_volumes_of(node, &owner) && (!is_bound_to_last || last == Some(**id))
        });
        let Some((&id, node)) = holder else {
            return Ok(None);
        };

        if !node.ready && !node.failed {
            return Err(Wait::ImageVolumesRestarting {
                node: node.hostname.clone(),
            });
        }

        // The same rules apply whether the last task still runs or, as during a reboot, has ended.
        let report = self.last_mounts(slot).map(|(_, report)| report);
        let mut volumes = class::image_volumes(report, &owner, node);
        let class = if volumes.any(|name| node.nonempty_image_volumes.contains(name)) {
            DataClass::Local
        } else {
            DataClass::Portable
        };

        let target = self.image_volumes_target(name, id).unwrap_or(id);
        let is_released = node.is_drained() && class.moves_on(Event::Drain);
        if target == id && !is_released && self.on_node_loss.timeout(class) != Some(Duration::ZERO)
        {
            self.wait_for(id, class)?;
            if node.ready && node.unfit.is_some() && !class.moves_on(Event::Unfit) {
                return Err(Wait::ImageVolumesUnfit {
                    node: node.hostname.clone(),
                });
            }
            if node.ready && !class.moves_on(Event::Drain) && !self.accepts_task(id) {
                return Err(Wait::DataNodeRefuses {
                    node: node.hostname.clone(),
                });
            }
        }

        Ok(self.accepts_task(target).then_some(target))
    }

    /// Returns the last task of a slot that has run, and so has reported the volumes of its image.
    fn last_mounts<'s>(&self, slot: &'s Slot) -> Option<(&'s SlotTask, &TaskReport)> {
        slot.tasks.iter().find_map(|task| {
            let report = self.report(task)?;
            report.unnamed_volumes.is_some().then_some((task, report))
        })
    }

    /// Returns whether a live node has data in the volumes that tie a slot only once they are written: those of its image
    /// and of its sent files. Returns `None` if it has no such volume at rest, or if the service may start without them.
    pub(crate) fn has_late_data(&self, name: SlotName, slot: &Slot, id: NodeId) -> Option<bool> {
        let spec = &self.desired.spec;
        let node = self.cluster.nodes.get(&id).filter(|node| node.ready)?;
        let is_disposable = self.on_node_loss.timeout(DataClass::Local) == Some(Duration::ZERO);
        if is_disposable || spec.standby().is_some() {
            return None;
        }

        let is_at_rest = |volume: &str| node.volumes.get(volume) == Some(&None);
        let mut written = Vec::new();
        if let Some(owner) = self.image_owner(name) {
            let report = self.last_mounts(slot).map(|(_, report)| report);
            let kept =
                class::image_volumes(report, &owner, node).filter(|volume| is_at_rest(volume));
            written.extend(kept.map(|volume| node.nonempty_image_volumes.contains(volume)));
        }
        for mount in spec
            .common_mounts()
            .filter(|mount| mount.archive().is_some())
        {
            if node.unwritten_volumes.contains(&mount.source) {
                written.push(false);
            } else if is_at_rest(&mount.source) {
                written.push(true);
            }
        }
        written.into_iter().max()
    }

    /// Returns whether the task at `position` could be placed on its node now.
    pub(crate) fn allows_node(&self, name: SlotName, slot: &Slot, position: usize) -> bool {
        let mut earlier = slot.clone();
        let task = earlier.tasks.remove(position);
        self.replica_node(name, &earlier)
            .is_ok_and(|node| node.is_none() || node == task.node)
    }

    /// Returns the last node of a slot if that has its writable sent files, and accepts the next task. They tie the
    /// slot to no node, but the report of their first write may be on its way.
    pub(super) fn node_with_sent_files(&self, slot: &Slot) -> Option<NodeId> {
        let last = slot.tasks.iter().find_map(|task| task.node)?;
        let unwritten = &self.cluster.nodes.get(&last)?.unwritten_volumes;

        let mut volumes = self.desired.spec.written_volumes();
        let has_them = volumes.any(|name| unwritten.contains(name));
        (has_them && self.accepts_task(last)).then_some(last)
    }

    /// Returns the node on which a slot's last task has mounted volumes of its image, if that node does not list them.
    pub(super) fn node_without_image_volumes(&self, name: SlotName, slot: &Slot) -> Option<NodeId> {
        let owner = self.image_owner(name)?;
        let (task, mounted) = slot
            .tasks
            .iter()
            .find_map(|task| Some((task, self.report(task)?.unnamed_volumes.as_ref()?)))?;
        let node = self.cluster.nodes.get(&task.node?)?;

        let is_unlisted =
            mounted.values().any(|volume| owner.has(volume)) && !has_volumes_of(node, &owner);
        task.node.filter(|_| is_unlisted)
    }

    fn image_owner(&self, slot: SlotName) -> Option<Owner> {
        let spec = &self.desired.spec;
        Owner::of_slot(self.input.service, &spec.name, &spec.labels, slot)
    }

    /// Returns the destination of a copy of the volumes that a slot keeps for its image on a live node.
    pub(super) fn image_volumes_target(&self, slot: SlotName, id: NodeId) -> Option<NodeId> {
        let node = self.cluster.nodes.get(&id).filter(|node| node.ready)?;
        let owner = self.image_owner(slot)?;
        node.volumes
            .iter()
            .filter(|(name, _)| owner.has(name))
            .find_map(|(_, target)| *target)
    }

    /// Returns the volumes whose data no other replica has. A name that depends on the node denotes one volume for each
    /// node, and is left out.
    fn own_volumes(&self, name: SlotName) -> BTreeSet<String> {
        let spec = &self.desired.spec;
        let mut mounts = spec.task_template.container_spec.mounts.clone();
        mounts.retain(|mount| mount.data().is_some());

        // A name that is the same on two made-up nodes does not depend on the node.
        let on_one_node = self.sample_volume_names(&mounts, name, NodeId(1));
        let on_another_node = self.sample_volume_names(&mounts, name, NodeId(2));
        let on_any_node = &on_one_node & &on_another_node;
        if spec.shares_volumes() {
            return on_any_node;
        }

        // Likewise, a name that another slot would have too does not belong to this replica alone.
        let of_another_slot = self.sample_volume_names(&mounts, SlotName::Replica(0), NodeId(1));
        &on_any_node - &of_another_slot
    }

    /// Returns the names that the volumes of a slot would have on a made-up node.
    fn sample_volume_names(
        &self,
        mounts: &[Mount],
        slot: SlotName,
        id: NodeId,
    ) -> BTreeSet<String> {
        let node = Node {
            hostname: id.to_string(),
            ..Node::default()
        };
        volume_names(mounts, &self.context(slot, id, &node))
    }

    /// Returns the directories that the only replica of a service writes to. An explicit policy of the service
    /// overrides this: `wait` is for storage that several nodes share.
    fn own_directories(&self) -> Vec<String> {
        let is_single = self.desired.spec.tasks_at_once() == Some(1);
        if !is_single || self.on_node_loss != OnNodeLoss::WaitForData {
            return Vec::new();
        }

        self.desired
            .spec
            .data_mounts()
            .filter_map(|mount| match mount.storage {
                Storage::HostPath(path) => Some(path),
                Storage::Volume(_) => None,
            })
            .collect()
    }

    /// Returns true if a user has changed the constraints of the service, so that they rule out its home.
    fn is_sent_away(&self, slot: &Slot, home: NodeId) -> bool {
        if let Some(node) = self.cluster.nodes.get(&home) {
            return !self.request.matches_node(home, node);
        }

        // The node is no longer known, so it cannot be checked. Any new constraints count as ruling it out.
        let constraints = &self.desired.spec.task_template.placement.constraints;
        let last = slot.tasks.iter().find(|task| task.node == Some(home));
        let before = last.and_then(template_of);
        !constraints.is_empty()
            && before.is_none_or(|before| before.placement.constraints != *constraints)
    }
}

fn has_volumes_of(node: &Node, owner: &Owner) -> bool {
    node.volumes.keys().any(|volume| owner.has(volume))
}
