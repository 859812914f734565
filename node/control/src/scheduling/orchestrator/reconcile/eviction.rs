//! Finds out whether a task has to leave its node.
//!
//! A node with a failed disk or runtime may be unable to stop a container, so nothing waits for its tasks to exit: the
//! successor starts first, whatever the update order. A shutdown is planned, so it keeps the order, as a drain does.

use shoal_protocol::TaskState;
use shoal_protocol::spec::OnNodeLoss;
use shoal_protocol::value::{SlotTask, UnfitnessKind};

use super::Reconciler;
use crate::membership::fitness;
use crate::scheduler::Request;
use crate::scheduling::orchestrator::fate::Eviction;
use crate::scheduling::orchestrator::template_of;

impl Reconciler<'_, '_> {
    /// Returns the reason why a task has to leave its node, if there is one. A task of an older version is checked
    /// against its own template, so that an update replaces it at the update's pace.
    pub(super) fn eviction(&self, task: &SlotTask) -> Option<Eviction> {
        let id = task.node?;
        let node = self.cluster.nodes.get(&id)?;

        if self.data().is_superseded(task) {
            return Some(Eviction::VolumeSuperseded);
        }
        if self.is_started_migration(task) {
            return None;
        }
        if node.is_drained() {
            return Some(Eviction::Drain);
        }
        match self.evicting_unfitness(task) {
            Some(UnfitnessKind::ShuttingDown) => return Some(Eviction::Shutdown),
            Some(_) => return Some(Eviction::Unfit),
            None => {}
        }

        if let Some(to) = self.data().volume_copy_target(task) {
            return Some(if to == id {
                Eviction::Backup
            } else {
                Eviction::VolumeMove
            });
        }
        let moving = self.desired.moving;
        if moving.is_some_and(|moving| moving.task == task.id) {
            return Some(Eviction::Rebalance);
        }

        let fits = if self.desired.matches(task) {
            self.request.matches_node(id, node)
        } else {
            template_of(task).is_none_or(|template| {
                Request::new(self.input.service, &template, &[]).matches_node(id, node)
            })
        };
        // A node that is not ready may not have reported the description that the constraints are checked against.
        if node.ready && !fits {
            return Some(Eviction::Constraints);
        }
        None
    }

    /// Returns whether a task is that of a migration, and may have begun its work. Its node's report may be late, so it
    /// counts from the moment at which it is told to run. Only a newer version replaces such a task.
    pub(super) fn is_started_migration(&self, task: &SlotTask) -> bool {
        self.desired.spec.is_migration()
            && self.desired.matches(task)
            && task.node.is_some()
            && task.desired == TaskState::Running
            && !self.state(task).is_some_and(TaskState::is_terminal)
    }

    /// Returns the unfitness of a task's node, if the task has to move because of it.
    fn evicting_unfitness(&self, task: &SlotTask) -> Option<UnfitnessKind> {
        let id = task.node?;
        let kind = self.cluster.nodes.get(&id)?.unfit?;
        if self.request.tolerates(kind) {
            return None;
        }

        // A job that has begun its work is left to finish it.
        if self.mode.is_job() && self.state(task) == Some(TaskState::Running) {
            return None;
        }

        fitness::is_movable(&self.desired.spec, self.data().data_class(task)).then_some(kind)
    }

    /// Returns whether nothing waits for a task to exit, because its node may be unable to stop it.
    pub(super) fn is_written_off(&self, task: &SlotTask) -> bool {
        let Some(node) = task.node.and_then(|id| self.cluster.nodes.get(&id)) else {
            return false;
        };
        let has_fault = node.unfit.is_some_and(UnfitnessKind::is_fault);
        if has_fault && self.evicting_unfitness(task).is_some() {
            return true;
        }

        // After a promotion the successor has another volume, whose lease makes it wait for the former writer.
        let is_fenced = !node.ready && matches!(self.on_node_loss, OnNodeLoss::Promote(_));
        (has_fault || is_fenced) && self.data().is_superseded(task)
    }
}
