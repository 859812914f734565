//! Applies a service's [`Pin`](crate::volumes::placement::Pin): the record of a volume overrules what
//! the names of the nodes' volumes suggest.

use shoal_protocol::NodeId;
use shoal_protocol::value::SlotTask;

use super::Reconciler;
use crate::orchestrator::template_of;
use crate::scheduler::Refusals;

impl Reconciler<'_, '_> {
    /// Returns the node to which the service is pinned, if any. Returns an error with the reason if tasks have to wait.
    pub(super) fn pinned_node(&self) -> Result<Option<NodeId>, String> {
        let Some(pin) = &self.input.sharers.pin else {
            return Ok(None);
        };
        let id = pin.node.clone()?;
        let Some(filter) = self.request.refusal(id, self.cluster) else {
            return Ok(Some(id));
        };
        let hostname = self
            .cluster
            .nodes
            .get(&id)
            .map_or("", |node| &node.hostname);
        let remedy = if pin.allowed.is_empty() {
            ""
        } else {
            "; move it with 'shoal volume move'"
        };
        Err(format!(
            "its data is on node {hostname}, which does not take it now: {}{remedy}",
            Refusals::from(filter)
        ))
    }

    /// Returns true if a task mounts a volume whose data are on another node now, or a copy that is being promoted.
    pub(super) fn is_superseded(&self, task: &SlotTask) -> bool {
        let (Some(pin), Some(node)) = (&self.input.sharers.pin, task.node) else {
            return false;
        };
        let mounts = |source: &String| {
            let mounts = template_of(task).map(|template| template.container_spec.mounts.clone());
            mounts.is_some_and(|mounts| mounts.iter().any(|mount| mount.source == *source))
        };
        pin.allowed
            .iter()
            .any(|(source, nodes)| !nodes.contains(&node) && mounts(source))
    }
}
