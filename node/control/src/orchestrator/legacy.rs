//! Makes one plan: reconciles every slot, takes the next step of an update, and returns what changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::guard::Guard;
use shoal_protocol::spec::{
    Availability, GenericResources, ModeKind, OnNodeLoss, Reservations, RestartCondition,
    UpdateConfig, UpdateOrder,
};
use shoal_protocol::value::{Progress, Slot, SlotTask, TaskReport, UpdateState};
use shoal_protocol::{NodeId, TaskId, TaskState, Time};

use super::slot::{head, is_held_back, should_run};
use super::usage::resources_of;
use super::{
    Desired, Input, Observations, Plan, is_lost, report_of, reported_state, slot, template_of,
};
use crate::scheduler::{Cluster, Node, Placer, Refusals, Request};

mod colocation;
mod false_alarm;
mod global;
mod guard;
mod home;
mod jobs;
mod locality;
mod node_loss;
mod pinning;
mod replacement;
mod replicas;
mod restart;
mod successor;
mod unfit_nodes;
mod update;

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
    wake: Option<Time>,
    /// Node that the service's user chose for the first task of the current version.
    requested_node: Option<NodeId>,
    on_node_loss: OnNodeLoss,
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
        let mut policy = if desired.rolled_back {
            desired.spec.rollback_policy()
        } else {
            desired.spec.update_policy()
        };
        let requested_node = locality::find_node(desired.spec.requested_node(), cluster);

        let mut starts_first = !desired.spec.mode.is_job()
            && desired.spec.update_policy().order == UpdateOrder::StartFirst;
        // Start-first would let two tasks of a slot write to the same data, so stateful services stop first.
        let has_one_writer = (starts_first || policy.order == UpdateOrder::StartFirst)
            && home::needs_stop_first(&input, desired, cluster);
        if has_one_writer {
            starts_first = false;
            policy.order = UpdateOrder::StopFirst;
        }

        // A guard that nobody asked for must not stop a process that is slow to migrate its data.
        let has_lapsed = has_one_writer && desired.spec.has_default_guard();
        let guard = if input.guards && !has_lapsed {
            desired.spec.guard()
        } else {
            None
        };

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
            prepares: input.prepares && !desired.spec.mode.is_job(),
            mode: desired.spec.mode.kind(),
            slots: input.slots.clone(),
            fillable: BTreeSet::new(),
            progress: input.progress.cloned(),
            needs_another_round: false,
            wake: None,
            requested_node,
            on_node_loss: OnNodeLoss::effective(&desired.spec.labels, input.waits_for_data),
        }
    }

    pub(super) fn run(mut self) -> Plan {
        self.observe();
        self.request.avoid = self.observations.nodes_to_avoid(self.input.now.time);

        for _ in 0..ROUNDS_MAX {
            self.needs_another_round = false;
            self.round();
            if !self.needs_another_round {
                self.schedule_colocation_retry();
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
        if !self.mode.is_job() {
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

    /// Tells a task to stop. If its node has not reported the task yet, its resources are free at once.
    fn shut_down(
        &mut self,
        slot: &mut Slot,
        position: usize,
        last_seen: Option<TaskState>,
        note: &str,
    ) {
        self.release_resources(slot, &slot.tasks[position]);
        shut_down(&mut slot.tasks[position], last_seen, note);
    }

    /// Releases the resources of a task that is about to stop, if its node has not reported the task yet.
    fn release_resources(&mut self, slot: &Slot, task: &SlotTask) {
        let Some(node) = task.node else {
            return;
        };
        if !should_run(task) || self.state(task).is_some() {
            return;
        }

        let reservations = reservations_of(task);
        let resources = resources_of(task, &reservations);
        if is_held_back(task)
            && let Some(other) = self.colocated_task(slot, task)
        {
            // The two were counted as one, and the other task still needs its part.
            let other_reservations = reservations_of(other);
            let kept = resources_of(other, &other_reservations);
            self.cluster.vacate_extra(node, resources, kept);
        } else {
            self.cluster.vacate(node, self.input.service, resources);
        }

        // The placer has ranked the nodes by the former counts.
        self.placer = None;
        self.needs_another_round = true;
    }

    fn wake_at(&mut self, time: Time) {
        self.wake = Some(self.wake.map_or(time, |wake| wake.min(time)));
    }

    /// Returns whether a node may get a new task of a global service. A node that joined after the last change of a
    /// global job does not take part in the job's current run.
    fn takes_tasks(&self, id: NodeId, node: &Node) -> bool {
        let is_up = node.ready && !node.failed && node.availability == Availability::Active;
        let takes_part = self.mode != ModeKind::GlobalJob || node.joined < self.desired.updated;
        let is_fit = node.unfit.is_none_or(|kind| self.request.tolerates(kind));
        is_up && is_fit && takes_part && self.request.matches_node(id, node)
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

    fn report(&self, task: &SlotTask) -> Option<&'a TaskReport> {
        report_of(task, &self.input)
    }

    fn state(&self, task: &SlotTask) -> Option<TaskState> {
        reported_state(task, &self.input)
    }

    /// Records when tasks were first seen running or ended, and counts failures.
    fn observe(&mut self) {
        self.schedule_wait_deadline();
        for (&name, slot) in self.input.slots {
            for position in slot::current_positions(slot, 0) {
                self.observe_task(name, slot, position);
            }
        }
    }

    fn observe_task(&mut self, name: SlotName, slot: &Slot, position: usize) {
        let now = self.input.now.time;
        let task = &slot.tasks[position];
        let (Some(node), Some(state)) = (task.node, self.state(task)) else {
            return;
        };

        // The last report of a lost node does not show that the task keeps running, so its monitor period starts again.
        if is_lost(task, self.cluster) && !state.is_terminal() {
            self.observations.running.remove(&task.id);
            return;
        }

        if state == TaskState::Running {
            self.observations.running.entry(task.id).or_insert(now);
        }
        self.observe_candidate(task, state);
        // Later plans see the same report again, but each end must be counted only once.
        if !state.is_terminal() || self.observations.ended.contains_key(&task.id) {
            return;
        }

        self.observations.ended.insert(task.id, now);
        match state {
            TaskState::Rejected => self.observations.note_rejection(node, now),
            TaskState::Failed => self.observations.note_failure(node, now),
            _ => {}
        }

        if self.fails_the_update(task, state) && !self.is_on_trial(name, slot, position, state) {
            self.observations
                .note_update_failure(self.desired.update, task.id);
        }
    }

    /// Returns whether the end of a task counts as a failure of the update in progress.
    fn fails_the_update(&self, task: &SlotTask, state: TaskState) -> bool {
        let is_updating = self.input.progress.is_some_and(|progress| {
            progress.index == self.desired.update
                && matches!(
                    progress.state,
                    UpdateState::Updating | UpdateState::RollbackStarted
                )
        });
        // A one-off task that completed is not a failure: a rollback would make the old version do its work again.
        let is_done = state == TaskState::Complete
            && self.restart_policy().condition != RestartCondition::Any;
        if !is_updating || !self.desired.is_updated(task) || is_done {
            return false;
        }

        // A crash counts until the update ends, unless the user has limited that to a monitor period.
        let counts_late = self.guard.is_some()
            || (state == TaskState::Failed && self.desired.spec.chosen_monitor().is_none());
        if counts_late && !self.desired.rolled_back {
            return true;
        }

        let monitor = Duration::from_nanos(self.policy.monitor);
        let since = self.observations.running.get(&task.id);
        // A task that was never seen running counts as having ended within the monitor period.
        since.is_none_or(|since| self.input.now.time.since(*since) < monitor)
    }

    fn reconcile_slot(&mut self, name: SlotName, slot: &mut Slot) {
        self.remember_home(slot);
        if let Some(position) = head(slot) {
            self.stop_predecessors(slot, position, |reconciler, task| {
                reconciler.eviction_reason(task).is_some() && !reconciler.keeps_running(task)
            });
        }

        match head(slot) {
            None => {
                // A replicated job fills only the slots that were chosen within its limit of concurrent tasks.
                let may_fill = !matches!(self.mode, ModeKind::ReplicatedJob { .. })
                    || self.fillable.contains(&name);
                if may_fill && !self.is_finished(slot) && !self.is_stopping(slot) {
                    self.add_task(name, slot, !self.starts_first);
                }
            }
            Some(position) if slot.tasks[position].node.is_none() => {
                self.reconcile_pending(name, slot, position)
            }
            Some(position) => self.reconcile_placed(name, slot, position),
        }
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

    /// Tries to place the task at `position`, which has no node yet.
    fn reconcile_pending(&mut self, name: SlotName, slot: &mut Slot, position: usize) {
        let predecessor = slot.tasks[position + 1..]
            .iter()
            .find(|task| should_run(task));
        if predecessor.is_some_and(|predecessor| self.may_stay(predecessor)) {
            slot.tasks.remove(position); // the node is back before the task was placed elsewhere
            self.needs_another_round = true;
            return;
        }

        if !self.starts_first {
            // The node of these tasks is back, but they have to leave it anyway.
            self.stop_predecessors(slot, position, |reconciler, task| {
                !reconciler.is_abandoned(task) && !reconciler.keeps_running(task)
            });
            if self.is_stopping(slot) {
                return;
            }
        }

        // The index is updated even if only the registry credentials changed, so that the task pulls its image with the
        // current ones.
        let is_current = self.desired.matches(&slot.tasks[position]);
        let task = &mut slot.tasks[position];
        task.index = self.desired.index;
        if !is_current {
            task.template = self.desired.template.clone().into();
            task.ports.clone_from(&self.desired.ports);
        }

        let stops_first = is_held_back(&slot.tasks[position]) || self.stops_first(slot);
        match self.place_in_order(name, slot, stops_first) {
            Ok((placed, stops_first)) => {
                slot.tasks[position].node = Some(placed.node);
                slot.tasks[position].generic = placed.generic;
                slot.tasks[position].note.clear();
                slot.tasks[position].desired =
                    self.initial_desired_state(slot, position, stops_first);

                // A lost task stayed wanted in case its node returned first. That ends now, unless it may resume.
                self.stop_predecessors(slot, position, |reconciler, task| {
                    (reconciler.is_abandoned(task) && !reconciler.may_resume(task))
                        || reconciler.state(task).is_some_and(TaskState::is_terminal)
                });
                // One of several older tasks may be able to take the slot back.
                self.needs_another_round |= slot.current().count() > 2;
            }
            Err(note) => {
                self.note_blocked_eviction(slot, position, &note);
                if slot.tasks[position].note != note {
                    slot.tasks[position].note = note;
                }
            }
        }
    }

    /// Returns whether a task is up to date, has not ended, and does not have to leave its node.
    fn may_stay(&self, task: &SlotTask) -> bool {
        !self.is_abandoned(task)
            && self.eviction_reason(task).is_none()
            && self.desired.matches(task)
            && !self.state(task).is_some_and(TaskState::is_terminal)
    }

    /// Reconciles the task at `position`, which has a node.
    fn reconcile_placed(&mut self, name: SlotName, slot: &mut Slot, position: usize) {
        if self.resume_original(slot, position) {
            return;
        }

        let task = &slot.tasks[position];
        let state = self.state(task);
        if let Some(state) = state
            && state.is_terminal()
        {
            self.reconcile_ended(name, slot, position, state);
            return;
        }
        if self.reject_candidate(slot, position) {
            return;
        }

        let task = &slot.tasks[position];
        let note = self.node_wait_note(task).unwrap_or_default();
        if task.note != note {
            slot.tasks[position].note = note;
        }

        let task = &slot.tasks[position];
        if is_held_back(task) {
            self.reconcile_held_back(slot, position);
        } else if self.is_abandoned(task) {
            // The slot of a global service belongs to its node, so its task cannot run elsewhere.
            if matches!(name, SlotName::Replica(_)) {
                // A task that has to leave its node anyway cannot be adopted if that node returns.
                let until = if self.eviction_reason(task).is_some() {
                    KeepUntil::Now
                } else {
                    KeepUntil::Placed
                };
                self.replace(name, slot, "its node failed", until);
            }
        } else if let Some(reason) = self.eviction_reason(task) {
            if self.mode.is_job() {
                // Its work starts elsewhere only after it has stopped here.
                self.shut_down(slot, position, None, reason);
            } else {
                self.replace(name, slot, reason, KeepUntil::Now);
            }
        } else if state == Some(TaskState::Running) {
            if self.desired.matches(task) {
                // The desired version runs, which resets the slot's backoff after rejections.
                self.observations.rejections.remove(&name);
            }
            if !self.withdraw_outdated(slot, position) {
                self.retire_predecessors(slot, position);
            }
        } else if state == Some(TaskState::Ready) && self.has_one_writer {
            // The task was placed start-first before its data was known, and its node now waits for the predecessor.
            self.stop_predecessors(slot, position, |_, _| true);
        }
    }

    fn error_of(&self, task: &SlotTask) -> String {
        self.report(task)
            .map(|report| report.error.clone())
            .unwrap_or_default()
    }

    fn restart_policy(&self) -> &'a shoal_protocol::spec::RestartPolicy {
        &self.desired.spec.task_template.restart_policy
    }

    /// Adds a new task to a slot, either placed on a node or pending. With `stops_first` it starts only after the
    /// slot's other tasks have ended.
    fn add_task(&mut self, name: SlotName, slot: &mut Slot, stops_first: bool) {
        if self.node_takes_no_tasks(name) {
            return;
        }

        let placement = self.place_in_order(name, slot, stops_first);
        let (node, generic, note, stops_first) = match placement {
            Ok((placed, stops_first)) => (
                Some(placed.node),
                placed.generic,
                String::new(),
                stops_first,
            ),
            Err(note) => (None, GenericResources::default(), note, stops_first),
        };

        let task = SlotTask {
            id: (self.ids)(),
            node,
            // The task is not in the slot yet, so `usize::MAX` makes all tasks of the slot count as other tasks.
            desired: self.initial_desired_state(slot, usize::MAX, stops_first),
            created: self.input.now.wall,
            index: self.desired.index,
            template: self.desired.template.clone().into(),
            ports: self.desired.ports.clone(),
            note,
            last_seen: None,
            generic,
        };
        slot.tasks.insert(0, task);
    }

    /// Returns the node on which the next task of a slot has to start, or `None` if the scheduler is free to choose.
    /// Returns an error with the reason if the task has to wait.
    fn required_node(&self, name: SlotName, slot: &Slot) -> Result<Option<NodeId>, String> {
        if let Some(target) = self.rebalance_target(slot) {
            return target.map(Some);
        }

        let chosen = match name {
            SlotName::Replica(_) => self.replica_node(name, slot)?,
            SlotName::Node(id) => match self.request.refusal(id, self.cluster) {
                Some(filter) => return Err(Refusals::from(filter).to_string()),
                None => Some(id),
            },
        };
        self.wait_for_backup(name, chosen)?;
        Ok(chosen)
    }

    /// Returns the node to which a replica is tied. The first rule that names a node, or a reason to wait, decides.
    fn replica_node(&self, name: SlotName, slot: &Slot) -> Result<Option<NodeId>, String> {
        if let Some(node) = self.preferred_node(name, slot)? {
            return Ok(Some(node));
        }
        if let Some(node) = self.colocated_node(name)? {
            return Ok(Some(node));
        }
        self.node_with_image_volumes(name, slot)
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

            let before = self.input.slots.get(&name);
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
            wake: self.wake,
            stopped: Vec::new(),
        }
    }
}

/// Returns what a task reserves; nothing if its template cannot be read.
fn reservations_of(task: &SlotTask) -> Reservations {
    match template_of(task) {
        Some(template) => Reservations::clone(&template.resources.reservations),
        None => Reservations::default(),
    }
}

/// How long replaced tasks stay wanted while their successor has no node yet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeepUntil {
    /// Replaced tasks are stopped at once.
    Now,
    /// Replaced tasks stay wanted, and are adopted if their node returns before the successor is placed.
    Placed,
}

/// Tells a task to stop; it stays in the slot as history.
fn shut_down(task: &mut SlotTask, last_seen: Option<TaskState>, note: &str) {
    task.desired = TaskState::Shutdown;
    task.last_seen = last_seen;
    if !note.is_empty() {
        note.clone_into(&mut task.note);
    }
}
