//! Colocates tasks that share a volume, as long as no live node has the volume yet.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::{NodeId, Time};

use super::DataPlacement;
use crate::scheduling::orchestrator::slot;
use crate::scheduling::orchestrator::wait::Wait;

/// Time between plans for a service that waits for another one. Changes of the other service do not trigger a plan.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl DataPlacement<'_, '_> {
    /// Returns the node on which other tasks use the volumes of a slot's next task; `None` if there is no such node.
    /// Returns an error with the reason if the task has to wait.
    pub(super) fn colocated_node(&self, name: SlotName) -> Result<Option<NodeId>, Wait> {
        // The tasks on a drained node leave it too, as no data keeps them there.
        let mut nodes = self.nodes_sharing_volumes(name);
        nodes.retain(|id, _| !self.cluster.nodes[id].is_drained());
        if let Some(node) = nodes.keys().find(|id| self.accepts_task(**id)) {
            return Ok(Some(*node));
        }

        match (nodes.first_key_value(), &self.input.sharers.unplanned) {
            (Some((id, service)), _) => Err(Wait::SharedNodeFull {
                node: self.hostname(*id),
                service: (*service).to_owned(),
            }),
            (None, Some(service)) => Err(Wait::SharerUnplaced {
                service: service.clone(),
            }),
            (None, None) => Ok(None),
        }
    }

    /// Returns the nodes of the other tasks that share a slot's volumes, each with the name of a service. Nodes that
    /// the constraints exclude are ignored: a volume of the same name there is a different volume.
    pub(super) fn nodes_sharing_volumes(&self, name: SlotName) -> BTreeMap<NodeId, &str> {
        let spec = &self.desired.spec;
        if !spec.shares_volumes() || spec.common_mounts().next().is_none() {
            return BTreeMap::new();
        }

        let replicas = self
            .slots
            .iter()
            .filter(|(other, _)| **other != name)
            .flat_map(|(_, slot)| slot.current())
            .filter_map(|task| Some((task.node?, spec.name.as_str())));
        let others = self
            .input
            .sharers
            .nodes
            .iter()
            .map(|(id, service)| (*id, service.as_str()));

        replicas
            .chain(others)
            .filter(|(id, _)| self.is_eligible_node(*id))
            .collect()
    }

    /// Returns whether a node has not failed and satisfies the service's constraints.
    fn is_eligible_node(&self, id: NodeId) -> bool {
        let node = self.cluster.nodes.get(&id);
        node.is_some_and(|node| !node.failed && self.request.matches_node(id, node))
    }

    /// Returns the time for another plan if a task may wait for another service.
    pub(crate) fn colocation_retry(&self) -> Option<Time> {
        let may_wait =
            self.input.sharers.unplanned.is_some() && self.slots.values().any(slot::is_pending);
        may_wait.then(|| self.input.now.time + POLL_INTERVAL)
    }
}
