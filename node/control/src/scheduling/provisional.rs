//! Keeps services running without a quorum, using *provisional tasks*: tasks that a node starts on its own authority
//! and reports in its status, so that nothing is written under a lease. `docs/design/peers.md` gives the reasons.
//!
//! A node starts one to restart a task of its own, or to *cover* for a task of a lost node.
//!
//! | module | decides |
//! | --- | --- |
//! | `presence` | how long there has been no quorum, and how long each node has been unreachable |
//! | `eligibility` | which tasks may run provisionally at all |
//! | `starter` | which provisional tasks this node starts now |
//! | `placement` | which of the survivors covers for a task |
//! | `acceptance` | which provisional tasks of other nodes count |
//! | `withdrawal` | when this node stops its own |
//! | `adoption` | which ones a lease holder writes into their slots |

use std::time::Duration;

use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{NodeId, Now, TaskId, TaskState};

use crate::state::store::Store;
pub use presence::Presence;
pub use starter::Starter;

pub mod acceptance;
pub mod adoption;
pub mod eligibility;
pub mod placement;
mod presence;
mod starter;
pub mod withdrawal;

/// Time without a quorum after which a node restarts its own tasks, and tells the others that it takes part in
/// covering. A change of lease holders takes a third of that.
pub const RESTART_AFTER: Duration = Duration::from_secs(10);

/// Time for which the quorum has to be lost, and a node unreachable, before the survivors cover for that node. A daemon
/// that has just started waits this long for the voters.
pub const COVER_AFTER: Duration = Duration::from_secs(30);

/// Time for which a node has to be reachable before its reports can stop a provisional task. Until then they may be
/// from before its reboot.
const TRUSTED_AFTER: Duration = Duration::from_secs(5);

/// The inputs of the decisions about provisional tasks.
#[derive(Debug, Clone, Copy)]
pub struct Situation<'a> {
    /// The replicated state.
    pub store: &'a Store,
    /// This node.
    pub me: NodeId,
    /// The quorum and the other nodes, as this node has seen them.
    pub presence: &'a Presence,
    /// The current time.
    pub now: Now,
}

impl Situation<'_> {
    /// Returns the state that the node of a task reports.
    fn state(self, task: &SlotTask) -> Option<TaskState> {
        Some(self.store.report(task.node?, task.id)?.state)
    }

    /// Returns whether a task is known to run.
    fn serves(self, node: NodeId, task: TaskId) -> bool {
        let is_trusted =
            node == self.me || self.presence.reachable_for(node) >= Some(TRUSTED_AFTER);
        is_trusted
            && self
                .store
                .report(node, task)
                .is_some_and(|report| report.state == TaskState::Running)
    }

    /// Returns whether a slot, as it was written, needs no provisional task: it wants no task, or has one that runs.
    fn is_satisfied(self, slot: &Slot) -> bool {
        slot.current().next().is_none()
            || slot
                .current()
                .any(|task| task.node.is_some_and(|node| self.serves(node, task.id)))
    }
}
