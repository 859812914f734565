//! Passes the decisions about volumes on to the shell and to the catalog.

use shoal_protocol::Now;
use shoal_protocol::peer::lease::LeaseId;

use crate::core::Control;
use crate::core::event::Action;

impl Control {
    /// Updates the shell's plan, and requests the record changes that are due. Returns whether there are any.
    ///
    /// This runs before the agent, so that the shell checks a task's volumes against the records that led to the task.
    pub(super) fn run_volumes(&mut self, now: Now) -> bool {
        // The records on this node's disk may predate a promotion.
        if !self.catch_up.is_synced() || self.strays.is_undecided() {
            return false;
        }

        let store = self.replica.store();
        if let Some(plan) = self.volumes.update_plan(store, self.me) {
            self.outbox.push(Action::Volumes(Box::new(plan)));
        }

        if self
            .leadership
            .writable_epoch(LeaseId::CATALOG, store, now.time)
            .is_none()
        {
            return false;
        }
        let writes = self.volumes.review(store, &self.nodes, now);
        let has_writes = !writes.is_empty();
        for write in writes {
            self.requests.add_internal(write, now.time);
        }
        has_writes
    }
}
