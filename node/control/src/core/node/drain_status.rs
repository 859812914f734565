//! Tells whether this node can give up its tasks before its daemon stops.

use shoal_protocol::TaskState;
use shoal_protocol::spec::Availability;

use crate::core::Control;
use crate::drain::{DrainStatus, LABEL};
use crate::view::Health;

impl Control {
    /// Returns the facts that decide whether this node is drained before it stops, and whether that is complete. Its
    /// tasks and the other nodes are only counted if it is `leaving`, because this is called after every event.
    pub fn drain_status(&self, leaving: bool) -> DrainStatus {
        let spec = self.replica.store().node_spec(self.me);
        let availability = spec.map(|spec| spec.availability);
        let is_marked = spec.is_some_and(|spec| spec.labels.contains_key(LABEL));
        if !leaving {
            return DrainStatus { availability, is_marked, tasks: 0, others: false };
        }
        let tasks = self.replica.store().slots_on(self.me).filter(|(_, _, task)| {
            match self.replica.store().report(self.me, task.id) {
                Some(report) => !report.state.is_terminal(),
                // The task has not started yet.
                None => task.desired <= TaskState::Running,
            }
        });
        // Without a quorum, no manager could drain this node. A daemon that has just started has none for a moment,
        // which does not count.
        let others = !self.requests.are_refused(self.next_tick)
            && self.replica.store().nodes().any(|(node, _, spec)| {
                node != self.me && spec.availability == Availability::Active && self.nodes.health(node) == Health::Alive
            });
        DrainStatus { availability, is_marked, tasks: tasks.count(), others }
    }
}
