//! Applies a service's [`Pin`](crate::storage::volumes::placement::Pin): the record of a volume takes precedence over the volume
//! names that nodes report.

use shoal_protocol::NodeId;
use shoal_protocol::value::SlotTask;

use super::DataPlacement;
use crate::scheduler::Refusals;
use crate::scheduling::orchestrator::template_of;
use crate::scheduling::orchestrator::wait::Wait;

impl DataPlacement<'_, '_> {
    /// Returns the node to which the service is pinned, if any. Returns an error with the reason if tasks have to wait.
    pub(super) fn pinned_node(&self) -> Result<Option<NodeId>, Wait> {
        let Some(pin) = &self.input.sharers.pin else {
            return Ok(None);
        };
        let id = pin.node.clone().map_err(Wait::VolumeOutage)?;
        let Some(filter) = self.request.refusal(id, self.cluster) else {
            return Ok(Some(id));
        };

        Err(Wait::PrimaryRefuses {
            node: self.hostname(id),
            refusals: Refusals::from(filter),
            is_movable: !pin.allowed.is_empty(),
        })
    }

    /// Returns true if a task mounts a volume whose data is now on another node, or a copy that is being promoted.
    pub(crate) fn is_superseded(&self, task: &SlotTask) -> bool {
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
