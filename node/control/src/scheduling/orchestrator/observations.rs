//! The observations that a lease holder has made about one service since it acquired the lease.
//!
//! A new holder recovers the times on which an update's deadlines depend. Restart delays and the failures of nodes
//! start again with it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::value::Slot;
use shoal_protocol::{NodeId, TaskId, Time};

/// Number of recent failures of a service on a node that make the node a last resort. Source: SwarmKit, `maxFailures`.
const FAILURES_MAX: usize = 5;

/// Time for which a failure counts against a node. Source: SwarmKit, `monitorFailures`.
const FAILURES_WINDOW: Duration = Duration::from_mins(5);

/// Time for which a node that rejected a task of the service is a last resort. It is short, since a missing image may
/// be loaded meanwhile.
const REJECTION_WINDOW: Duration = Duration::from_secs(60);

/// Number of refusals by one node that count against a version. Each next task avoids that node, so no other takes it.
const REFUSALS_MAX: usize = 4;

/// Upper bound on the restarts that are remembered for each slot.
const RESTARTS_MAX: usize = 1_000;

/// A holder's observations of one service. They are kept from plan to plan and dropped with the lease.
#[derive(Debug, Clone, Default)]
pub struct Observations {
    /// True once the times from before this holder have been recovered.
    pub(super) is_recovered: bool,
    /// Time at which each task was first seen running.
    pub(super) running: BTreeMap<TaskId, Time>,
    /// Time at which each new task of a guarded update was first seen starting.
    pub(super) starting: BTreeMap<TaskId, Time>,
    /// Time at which each such task was first known to give good responses.
    pub(super) passed: BTreeMap<TaskId, Time>,
    /// Time at which each task that should run was first seen to have ended.
    pub(super) ended: BTreeMap<TaskId, Time>,
    /// Time from which each staged task has waited for the last writes of its predecessor.
    pub(super) last_writes: BTreeMap<TaskId, Time>,
    /// For each slot, the service index of its tasks and the times at which they were restarted, oldest first. A new
    /// version starts with all its attempts.
    restarts: BTreeMap<SlotName, (u64, Vec<Time>)>,
    /// Number of times in a row that nodes rejected the task of each slot.
    pub(super) rejections: BTreeMap<SlotName, u32>,
    /// Times at which tasks of the service failed on each node, oldest first; at most [`FAILURES_MAX`].
    failures: BTreeMap<NodeId, Vec<Time>>,
    /// Time at which each node last rejected a task of the service.
    rejected: BTreeMap<NodeId, Time>,
    /// Service index that began the job run whose restarts are counted.
    run: u64,
    /// Service index of the update that `update_failures` belongs to.
    update: u64,
    /// Tasks that have failed the current update.
    update_failures: BTreeSet<TaskId>,
    update_failed_last: Option<TaskId>,
    /// The service index of an update, and how often each node has failed to start one of its tasks.
    refusals: (u64, BTreeMap<NodeId, usize>),
}

impl Observations {
    pub(super) fn note_failure(&mut self, node: NodeId, now: Time) {
        let failures = self.failures.entry(node).or_default();
        failures.push(now);
        if failures.len() > FAILURES_MAX {
            failures.remove(0);
        }
    }

    pub(super) fn note_rejection(&mut self, node: NodeId, now: Time) {
        self.rejected.insert(node, now);
    }

    /// Records that a node has failed to start a task of the update with this index.
    pub(super) fn note_refusal(&mut self, index: u64, node: NodeId, now: Time) {
        if self.refusals.0 != index {
            self.refusals = (index, BTreeMap::new());
        }
        *self.refusals.1.entry(node).or_default() += 1;
        self.note_rejection(node, now);
    }

    /// Returns whether the refusals of an update's tasks are the fault of its version, rather than of one node.
    pub(super) fn is_version_refused(&self, index: u64) -> bool {
        let (update, by_node) = &self.refusals;
        *update == index && (by_node.len() > 1 || by_node.values().sum::<usize>() >= REFUSALS_MAX)
    }

    /// Returns whether a task has been counted as a failure of an update.
    pub(super) fn has_failed_update(&self, task: TaskId) -> bool {
        self.update_failures.contains(&task)
    }

    /// Returns the times at which tasks of a slot were restarted, counting only tasks made for `index`.
    pub(super) fn restarts(&self, name: SlotName, index: u64) -> &[Time] {
        match self.restarts.get(&name) {
            Some((counted_index, times)) if *counted_index == index => times,
            Some(_) | None => &[],
        }
    }

    pub(super) fn note_restart(&mut self, name: SlotName, index: u64, now: Time) {
        let (counted_index, restarts) = self.restarts.entry(name).or_default();
        if *counted_index != index {
            *counted_index = index;
            restarts.clear();
        }

        restarts.push(now);
        if restarts.len() > RESTARTS_MAX {
            restarts.remove(0);
        }
    }

    /// Clears the restarts of earlier runs when a new run of a job begins.
    pub(super) fn track_job_run(&mut self, index: u64) {
        if self.run != index {
            self.run = index;
            self.restarts.clear();
            self.rejections.clear();
        }
    }

    pub(super) fn note_update_failure(&mut self, index: u64, task: TaskId) {
        if self.update != index {
            self.update = index;
            self.update_failures.clear();
        }
        self.update_failures.insert(task);
        self.update_failed_last = Some(task);
    }

    /// Returns the number of tasks that have failed an update, and the last of them.
    pub(super) fn update_failures(&self, index: u64) -> (usize, Option<TaskId>) {
        if self.update != index {
            return (0, None);
        }
        (self.update_failures.len(), self.update_failed_last)
    }

    /// Returns the nodes that should be used only as a last resort.
    pub(super) fn nodes_to_avoid(&self, now: Time) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        for (&node, times) in &self.failures {
            // Only the last `FAILURES_MAX` failures are kept. If the oldest of them is recent, all are.
            let is_recent = times
                .first()
                .is_some_and(|first| now.since(*first) < FAILURES_WINDOW);
            if times.len() >= FAILURES_MAX && is_recent {
                nodes.insert(node);
            }
        }

        for (&node, &time) in &self.rejected {
            if now.since(time) < REJECTION_WINDOW {
                nodes.insert(node);
            }
        }
        nodes
    }

    /// Drops observations of tasks, slots and nodes that no longer exist.
    pub(super) fn prune(
        &mut self,
        slots: &BTreeMap<SlotName, Slot>,
        is_node: impl Fn(NodeId) -> bool,
    ) {
        let tasks: BTreeSet<TaskId> = slots
            .values()
            .flat_map(|slot| slot.tasks.iter())
            .map(|task| task.id)
            .collect();
        self.running.retain(|task, _| tasks.contains(task));
        self.starting.retain(|task, _| tasks.contains(task));
        self.passed.retain(|task, _| tasks.contains(task));
        self.ended.retain(|task, _| tasks.contains(task));
        self.last_writes.retain(|task, _| tasks.contains(task));

        self.restarts.retain(|name, _| slots.contains_key(name));
        self.rejections.retain(|name, _| slots.contains_key(name));
        self.failures.retain(|node, _| is_node(*node));
        self.rejected.retain(|node, _| is_node(*node));
    }
}
