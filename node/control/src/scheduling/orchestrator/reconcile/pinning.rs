//! Applies a service's [`Pin`](crate::storage::volumes::placement::Pin): the record of a volume takes precedence over the volume
//! names that nodes report.

use shoal_protocol::NodeId;
use shoal_protocol::value::SlotTask;

use super::Reconciler;
use crate::scheduling::orchestrator::template_of;
use crate::scheduling::scheduler::Refusals;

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
            "its data is on node {hostname}, which cannot run it now: {}{remedy}",
            Refusals::from(filter)
        ))
    }

    /// Returns true if a task mounts a volume whose data is now on another node, or a copy that is being promoted.
    pub(super) fn is_superseded(&self, task: &SlotTask) -> bool {
        let (Some(pin), Some(node)) = (&self.input.sharers.pin, task.node) else {
            return false;
        };

        pin.allowed
            .iter()
            .any(|(source, nodes)| !nodes.contains(&node) && mounts_source(task, source))
    }
}

fn mounts_source(task: &SlotTask, source: &str) -> bool {
    template_of(task).is_some_and(|template| {
        let mounts = &template.container_spec.mounts;
        mounts.iter().any(|mount| mount.source == source)
    })
}
