//! Makes one plan: reconciles every slot, takes the next step of an update, and returns what changed.
//!
//! [`observe`] reads the reports, [`decide`] gives each task its fate, and [`apply`] acts on it. The other modules
//! answer their questions.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::guard::Guard;
use shoal_protocol::spec::{Availability, ModeKind, OnNodeLoss, UpdateConfig};
use shoal_protocol::value::{Progress, Slot, SlotTask, TaskReport};
use shoal_protocol::{NodeId, TaskId, TaskState, Time};

use super::data_placement::{DataPlacement, find_node};
use super::slot::should_run;
use super::{
    Desired, Input, Observations, Plan, Stopped, invariants, report_of, reported_state, slot,
};
use crate::scheduler::{Cluster, Node, Placer, Request};

mod apply;
mod decide;
mod eviction;
mod global;
mod guard;
mod jobs;
mod last_writes;
mod node_loss;
mod observe;
mod replicas;
mod restart;
mod strategy;
mod successor;
mod update;

use strategy::Strategy;

pub(super) struct Reconciler<'a, 'w> {
    input: Input<'a>,
    desired: &'a Desired,
    cluster: &'w mut Cluster,
    observations: &'w mut Observations,
    ids: &'w mut dyn FnMut() -> TaskId,
    request: Request<'a>,
    placer: Option<Placer>,
    policy: UpdateConfig,
    /// Set if the service's updates are guarded.
    guard: Option<Guard>,
    /// True if a task that has to move keeps running until its successor runs. Otherwise a slot never has two running
    /// tasks, except when the node of one of them is lost.
    starts_first: bool,
    /// True if the service asks for start-first, but gets stop-first because it is stateful.
    has_one_writer: bool,
    /// True if the parallelism is one extra task per node, rather than the user's choice.
    surges: bool,
    /// True if, in stop-first order, a task keeps running until its successor is ready to start.
    prepares: bool,
    mode: ModeKind,
    slots: BTreeMap<SlotName, Slot>,
    /// Slots of a replicated service that may get a new task with this plan.
    fillable: BTreeSet<SlotName>,
    progress: Option<Progress>,
    /// True if this round freed resources on a node, a place among a job's concurrent tasks, or a turn in the update,
    /// so that slots which had to wait may now proceed.
    needs_another_round: bool,
    /// The earliest time at which a decision of this plan changes by itself.
    wake: Cell<Option<Time>>,
    stopped: Vec<Stopped>,
    /// Node that the service's user chose for the first task of the current version.
    requested_node: Option<NodeId>,
    on_node_loss: OnNodeLoss,
    /// True if any slot has [`Slot::keeps_running`].
    has_kept_running: bool,
}

/// Upper bound on the rounds of one plan. Each round may stop tasks that no node has started yet, which frees capacity
/// for others in the next round. If work remains after the last round, another plan follows at once.
const ROUNDS_MAX: usize = 8;

impl<'a, 'w> Reconciler<'a, 'w> {
    pub(super) fn new(
        input: Input<'a>,
        desired: &'a Desired,
        cluster: &'w mut Cluster,
        observations: &'w mut Observations,
        ids: &'w mut dyn FnMut() -> TaskId,
    ) -> Self {
        let request = Request {
            is_job: desired.spec.mode.is_job(),
            ..Request::new(input.service, &desired.spec.task_template, &desired.ports)
        };
        let requested_node = find_node(desired.spec.requested_node(), cluster);
        let Strategy {
            policy,
            guard,
            starts_first,
            has_one_writer,
            surges,
        } = Strategy::new(&input, desired, cluster);

        Self {
            input,
            desired,
            cluster,
            observations,
            ids,
            request,
            placer: None,
            policy,
            guard,
            starts_first,
            has_one_writer,
            surges,
            prepares: !desired.spec.mode.is_job(),
            mode: desired.spec.mode.kind(),
            slots: input.slots.clone(),
            fillable: BTreeSet::new(),
            progress: input.progress.cloned(),
            needs_another_round: false,
            wake: Cell::new(None),
            stopped: Vec::new(),
            requested_node,
            on_node_loss: OnNodeLoss::effective(&desired.spec.labels, input.waits_for_data),
            has_kept_running: input.slots.values().any(|slot| slot.keeps_running),
        }
    }

    pub(super) fn run(mut self) -> Plan {
        self.observe();
        self.request.avoid = self.observations.nodes_to_avoid(self.input.now.time);

        for _ in 0..ROUNDS_MAX {
            self.needs_another_round = false;
            self.round();
            if !self.needs_another_round {
                if let Some(time) = self.data().colocation_retry() {
                    self.wake_at(time);
                }
                return self.finish();
            }
        }

        self.wake_at(self.input.now.time);
        self.finish()
    }

    fn round(&mut self) {
        if self.desired.is_idle {
            return self.stop_obsolete_job_tasks();
        }
        if self.desired.hold.is_some_and(|hold| hold.stops_tasks) {
            for name in self.slots_to_reconcile() {
                self.with_slot(name, |this, _, slot| this.hold_slot(slot));
            }
            return;
        }

        match self.mode {
            ModeKind::Replicated { replicas } => replicas::scale(self, replicas),
            ModeKind::Global => global::ensure_per_node(self),
            ModeKind::ReplicatedJob {
                completions,
                concurrent,
            } => self.run_replicated_job(completions, concurrent),
            ModeKind::GlobalJob => {
                self.observations.track_job_run(self.desired.index);
                global::ensure_per_node(self);
                self.stop_obsolete_job_tasks();
            }
        }

        for name in self.slots_to_reconcile() {
            self.with_slot(name, Self::reconcile_slot);
        }
        if !self.mode.is_job() && self.desired.hold.is_none() {
            self.update();
        }
    }

    /// Returns the slots that are live or may be filled. Those without a pending task come first: the resources of a
    /// task that was just stopped go to its own successor, not to a slot that was already waiting for resources.
    fn slots_to_reconcile(&self) -> Vec<SlotName> {
        let mut names = Vec::new();
        let mut pending = Vec::new();
        for (&name, slot) in &self.slots {
            if !self.fillable.contains(&name) && !slot::is_live(slot) {
                continue;
            }
            if slot::is_pending(slot) {
                pending.push(name);
            } else {
                names.push(name);
            }
        }

        names.extend(pending);
        names
    }

    fn wake_at(&self, time: Time) {
        let earliest = self.wake.get().map_or(time, |wake| wake.min(time));
        self.wake.set(Some(earliest));
    }

    /// Returns whether `time` has been reached. If not, schedules a plan for then.
    fn is_due(&self, time: Time) -> bool {
        let is_due = time <= self.input.now.time;
        if !is_due {
            self.wake_at(time);
        }
        is_due
    }

    /// Returns whether a node may get a new task of a global service. A node that joined after the last change of a
    /// global job does not take part in the job's current run.
    fn takes_tasks(&self, id: NodeId, node: &Node) -> bool {
        let is_up = node.ready && !node.failed && node.availability == Availability::Active;
        let takes_part = self.mode != ModeKind::GlobalJob || node.joined < self.desired.updated;
        let is_fit = node.unfit.is_none_or(|kind| self.request.tolerates(kind));
        is_up && is_fit && takes_part && self.request.covers(id, node)
    }

    /// Returns whether a node passes all of the scheduler's filters for the service's next task.
    fn accepts_task(&self, node: NodeId) -> bool {
        self.request.refusal(node, self.cluster).is_none()
    }

    /// Returns whether the slot belongs to a node that accepts no new tasks at the moment.
    fn node_takes_no_tasks(&self, name: SlotName) -> bool {
        match name {
            SlotName::Replica(_) => false,
            SlotName::Node(id) => !self
                .cluster
                .nodes
                .get(&id)
                .is_some_and(|node| self.takes_tasks(id, node)),
        }
    }

    /// Calls `change` with a slot, which is created if it is missing. During the call, `self.slots` has only the other
    /// slots.
    fn with_slot(&mut self, name: SlotName, change: impl FnOnce(&mut Self, SlotName, &mut Slot)) {
        let mut slot = self.slots.remove(&name).unwrap_or_default();
        change(self, name, &mut slot);
        self.slots.insert(name, slot);
    }

    fn node_of(&self, task: &SlotTask) -> Option<&Node> {
        self.cluster.nodes.get(&task.node?)
    }

    /// Returns what answers all questions about the service's data.
    fn data(&self) -> DataPlacement<'a, '_> {
        DataPlacement {
            input: &self.input,
            desired: self.desired,
            cluster: self.cluster,
            request: &self.request,
            slots: &self.slots,
            requested_node: self.requested_node,
            on_node_loss: self.on_node_loss,
        }
    }

    fn report(&self, task: &SlotTask) -> Option<&'a TaskReport> {
        report_of(task, &self.input)
    }

    fn state(&self, task: &SlotTask) -> Option<TaskState> {
        reported_state(task, &self.input)
    }

    /// Returns whether the slot's last task ended by itself and should not be restarted.
    fn is_finished(&self, slot: &Slot) -> bool {
        if self.mode.is_job() {
            return self.is_job_finished(slot);
        }
        let Some(task) = slot.tasks.first() else {
            return false;
        };

        let has_ended = matches!(
            task.last_seen,
            Some(TaskState::Complete | TaskState::Shutdown | TaskState::Failed)
        );
        if !has_ended || task.desired != TaskState::Shutdown {
            return false;
        }

        // A paused update returns to the previous version, but not in a slot where that version had failed as well.
        let is_of_paused_update = task.index > self.desired.index;
        self.desired.matches(task) || (is_of_paused_update && slot::follows_an_ended_task(slot, 0))
    }

    /// Returns whether a task that was told to stop may still run on a live node, so that its successor has to wait.
    fn is_stopping(&self, slot: &Slot) -> bool {
        slot.tasks.iter().any(|task| {
            // With start-first, tasks that are left from a removal of the slot do not delay a new one.
            let counts = task.desired == TaskState::Shutdown || !self.starts_first;
            counts && !should_run(task) && !self.runs_nowhere(task)
        })
    }

    fn error_of(&self, task: &SlotTask) -> String {
        self.report(task)
            .map(|report| report.error.clone())
            .unwrap_or_default()
    }

    fn restart_policy(&self) -> &'a shoal_protocol::spec::RestartPolicy {
        &self.desired.spec.task_template.restart_policy
    }

    /// Trims the history of each slot, and returns the plan with what differs from the input.
    fn finish(mut self) -> Plan {
        let mut slots = Vec::new();
        let mut kept = BTreeMap::new();
        for (name, mut slot) in std::mem::take(&mut self.slots) {
            slot::trim(
                &mut slot,
                self.input.history,
                self.desired.kept_task,
                |task| self.runs_nowhere(task),
            );
            slot::trim_decisions(&mut slot);

            let before = self.input.slots.get(&name);
            if cfg!(debug_assertions) {
                invariants::assert_valid_change(before, &slot);
            }
            if slot.tasks.is_empty() {
                if before.is_some() {
                    slots.push((name, None));
                }
                continue;
            }

            if before != Some(&slot) {
                slots.push((name, Some(slot.clone())));
            }
            kept.insert(name, slot);
        }

        let cluster = &self.cluster;
        self.observations
            .prune(&kept, |node| cluster.nodes.contains_key(&node));

        let is_same = self.progress.as_ref() == self.input.progress;
        Plan {
            slots,
            progress: (!is_same).then_some(self.progress),
            wake: self.wake.get(),
            stopped: self.stopped,
        }
    }
}
