//! The tasks that a node runs on its own authority while it has no quorum.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::id::{NodeId, ServiceId, TaskId};
use crate::record::SlotName;
use crate::spec::GenericResources;
use crate::task::TaskState;
use crate::time::WallTime;

/// Upper bound on the provisional tasks of a node, ended ones included.
pub const PROVISIONAL_TASKS_MAX: usize = 1024;

/// Upper bound on those of one slot: one that runs, the last that ended, and one that is being removed.
pub const PROVISIONAL_PER_SLOT_MAX: usize = 3;

/// A node's report of its provisional tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProvisionalTasks {
    /// True if the node has been without a quorum for a while, so that it takes part in covering for lost nodes.
    pub lacks_quorum: bool,
    /// The tasks, the oldest first.
    pub tasks: Vec<ProvisionalTask>,
}

/// A task that no lease holder has written into a slot. It runs the template of the task that it replaces, so a node
/// cannot invent a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProvisionalTask {
    /// Identifier of its service.
    pub service: ServiceId,
    /// The slot that it fills temporarily.
    pub slot: SlotName,
    /// The task of that slot which has ended, or whose node is lost.
    pub replaces: TaskId,
    /// A random number, from which [`ProvisionalTask::id`] is derived.
    pub nonce: u64,
    /// Desired state: running, shutdown or remove.
    pub desired: TaskState,
    /// Time of creation.
    pub created: WallTime,
    /// Generic resources of the node that were assigned to the task.
    pub generic: GenericResources,
}

impl ProvisionalTask {
    /// Returns the identifier of the task on `node`. It is a hash, so that no node can claim that of another task.
    pub fn id(&self, node: NodeId) -> TaskId {
        let hash = Sha256::new()
            .chain_update(node.0.to_le_bytes())
            .chain_update(self.replaces.0.to_le_bytes())
            .chain_update(self.nonce.to_le_bytes())
            .finalize();
        TaskId(u128::from_le_bytes(
            hash[..16].try_into().expect("SHA-256 has 32 bytes"),
        ))
    }

    /// Returns the service and the slot.
    pub fn place(&self) -> (ServiceId, SlotName) {
        (self.service, self.slot)
    }
}

impl ProvisionalTasks {
    /// Returns true if the report is within its limits, and has only the desired states that a node gives its tasks.
    pub(super) fn is_valid(&self) -> bool {
        if self.tasks.len() > PROVISIONAL_TASKS_MAX {
            return false;
        }

        let mut places: Vec<_> = self.tasks.iter().map(ProvisionalTask::place).collect();
        places.sort_unstable();
        let is_within_slot_limit = places
            .chunk_by(PartialEq::eq)
            .all(|same| same.len() <= PROVISIONAL_PER_SLOT_MAX);

        let has_valid_states = self.tasks.iter().all(|task| {
            matches!(
                task.desired,
                TaskState::Running | TaskState::Shutdown | TaskState::Remove
            )
        });
        is_within_slot_limit && has_valid_states
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(slot: u32) -> ProvisionalTask {
        ProvisionalTask {
            service: ServiceId(1),
            slot: SlotName::Replica(slot),
            replaces: TaskId(2),
            nonce: 3,
            desired: TaskState::Running,
            created: WallTime(4),
            generic: GenericResources::default(),
        }
    }

    /// The expected value was computed with Python's hashlib.
    #[test]
    fn golden_identifier() {
        assert_eq!(
            task(1).id(NodeId(5)),
            TaskId(259_095_975_690_517_543_167_418_935_329_433_111_745)
        );
    }

    #[test]
    fn a_report_has_limits() {
        let is_valid = |tasks: Vec<ProvisionalTask>| {
            let lacks_quorum = true;
            ProvisionalTasks {
                lacks_quorum,
                tasks,
            }
            .is_valid()
        };
        assert!(is_valid(vec![task(1); PROVISIONAL_PER_SLOT_MAX]));
        assert!(!is_valid(vec![task(1); PROVISIONAL_PER_SLOT_MAX + 1]));
        assert!(!is_valid(
            (0..=PROVISIONAL_TASKS_MAX as u32).map(task).collect()
        ));
        assert!(!is_valid(vec![ProvisionalTask {
            desired: TaskState::Ready,
            ..task(1)
        }]));
    }
}
