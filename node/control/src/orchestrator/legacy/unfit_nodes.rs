//! Moves stateless tasks off the nodes that report that they [cannot work](crate::fitness).
//!
//! A node with a failed disk or runtime may be unable to stop a container, so nothing waits for its tasks to exit: the
//! successor starts first, whatever the update order. A shutdown is planned, so it keeps the order, as a drain does.

use shoal_protocol::TaskState;
use shoal_protocol::spec::OnNodeLoss;
use shoal_protocol::value::{ImpairmentKind, SlotTask};

use super::Reconciler;
use crate::fitness;

impl Reconciler<'_, '_> {
    /// Returns the impairment of a task's node, if the task has to move because of it.
    pub(super) fn evicting_impairment(&self, task: &SlotTask) -> Option<ImpairmentKind> {
        let id = task.node?;
        let kind = self.cluster.nodes.get(&id)?.unfit?;
        if self.request.tolerates(kind) {
            return None;
        }

        // A job that has begun its work is left to finish it.
        if self.mode.is_job() && self.state(task) == Some(TaskState::Running) {
            return None;
        }

        fitness::is_movable(&self.desired.spec, self.data_class(task)).then_some(kind)
    }

    /// Returns whether nothing waits for a task to exit, because its node may be unable to stop it.
    pub(super) fn is_written_off(&self, task: &SlotTask) -> bool {
        let Some(node) = task.node.and_then(|id| self.cluster.nodes.get(&id)) else {
            return false;
        };
        let has_fault = node.unfit.is_some_and(ImpairmentKind::is_fault);
        if has_fault && self.evicting_impairment(task).is_some() {
            return true;
        }

        // After a promotion the successor has another volume, whose lease makes it wait for the former writer.
        let is_fenced = !node.ready && matches!(self.on_node_loss, OnNodeLoss::Promote(_));
        (has_fault || is_fenced) && self.is_superseded(task)
    }
}
