//! Compares the cached tables with a fresh computation.
//!
//! A part recomputes its table only after a `mark_…` call. The simulator runs this check, so a missing call fails a
//! test.

use crate::core::Control;

impl Control {
    /// Returns the name of a table that is out of date although it is not marked as stale.
    pub fn find_outdated_table(&self) -> Option<&'static str> {
        // A removed node no longer updates anything.
        if self.is_removed {
            return None;
        }

        let store = self.replica.store();
        let voters = self.leadership.voters();
        self.topology
            .find_outdated(store, &self.nodes, voters)
            .or_else(|| self.tasks.find_outdated(store))
            .or_else(|| self.traffic.find_outdated(store, &self.nodes, &self.tasks))
    }
}
