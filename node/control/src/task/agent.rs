//! Manages all tasks of one node: compares what is wanted with what the driver reports, and queues the resulting
//! actions.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use shoal_protocol::labels::table::MIGRATION;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::guard::UPDATE;
use shoal_protocol::spec::{LABEL_STACK, OnNodeLoss, PublishedPort, TaskTemplate};
use shoal_protocol::value::{Startup, TaskReport};
use shoal_protocol::{Now, ServiceId, TaskId, TaskState, Time};

use super::admission::{
    self, ADMISSION_WAIT_MAX, Admission, Allocation, Capacity, Claims, QUIET_WAIT_MAX,
};
use super::lifecycle::{self, Call, Container, Goal, Lifecycle};
use super::writers::{self, Writer, Written};
use super::{Assignment, DriverCall, DriverReport, FoundContainer, FoundState, NodeIdentity, plan};

/// Time after the expiry of a lease during which the kill of a writer is attributed to the watchdog. The driver may
/// report the exit only after the lease was renewed.
const WATCHDOG_REPORT_DELAY: Duration = Duration::from_secs(10);

/// An action that the agent requests from the daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentAction {
    /// Make this call to the driver.
    Call(TaskId, DriverCall),
    /// Have the driver watch a found container, to learn when it exits.
    Adopt(TaskId),
    /// Publish this report about a task of this node.
    Report(TaskId, TaskReport),
    /// Withdraw the report about this task.
    Forget(TaskId),
}

#[derive(Debug)]
struct Entry {
    life: Lifecycle,
    wanted: Option<Assignment>,
    /// Resources that the task uses on the node. Kept when `wanted` is gone, as the container may still exist.
    claims: Claims,
    /// The storage that the task writes to; `None` until its template and its service are known.
    written: Option<Vec<Written>>,
    /// True while the task is prepared, and waits for another writer of its data.
    waits_for_writer: bool,
    /// False while the record of the task's service is missing, as after its removal.
    has_service: bool,
    /// Container that was found at the start, until it is known whether the task is wanted.
    found: Option<FoundContainer>,
    /// Last published report; `None` if there is none or it was withdrawn.
    published: Option<TaskReport>,
    waits_since: Option<Time>,
    /// True if an earlier daemon already recorded how the task ended.
    has_final_report: bool,
    /// True if the container had exited before this daemon started.
    was_found_ended: bool,
    /// True if it was running then.
    was_found_running: bool,
}

/// The agent for all tasks of one node. It does nothing until [`Agent::found`] has listed the existing containers, and
/// it keeps unwanted containers until [`Agent::sync_complete`].
///
/// Its queues are bounded by the number of tasks: each has at most one call, probe, scan, report and withdrawal.
#[derive(Debug)]
pub struct Agent {
    node: NodeIdentity,
    tasks: BTreeMap<TaskId, Entry>,
    listed: bool,
    synced: bool,
    forget: BTreeSet<TaskId>,
    adopt: BTreeSet<TaskId>,
    dirty: BTreeSet<TaskId>,
    calls: VecDeque<(TaskId, DriverCall)>,
    /// Final reports of tasks that had ended before the daemon started.
    ended: BTreeMap<TaskId, TaskReport>,
    /// The tasks that had not been reported as running when the daemon started.
    unready: BTreeSet<TaskId>,
    /// The tasks that had a container before the daemon started, and had not ended.
    created: BTreeSet<TaskId>,
    /// How the tasks had started that ran when the daemon started.
    startups: BTreeMap<TaskId, Startup>,
    /// The last time at which the lease of a volume was seen to have expired.
    lease_expired: Option<Time>,
}

impl Agent {
    /// Returns an agent that does not know of any task yet.
    pub fn new(node: NodeIdentity) -> Self {
        Self {
            node,
            tasks: BTreeMap::new(),
            listed: false,
            synced: false,
            forget: BTreeSet::new(),
            adopt: BTreeSet::new(),
            dirty: BTreeSet::new(),
            calls: VecDeque::new(),
            ended: BTreeMap::new(),
            unready: BTreeSet::new(),
            created: BTreeSet::new(),
            startups: BTreeMap::new(),
            lease_expired: None,
        }
    }

    /// Restores the reports that this node stored before its restart. The containers alone do not show when the tasks
    /// ended, why some were never started, or which have yet to open their ports.
    pub fn restore_reports(&mut self, reports: BTreeMap<TaskId, TaskReport>) {
        for (task, report) in reports {
            if !report.state.is_terminal() && !report.container_id.is_empty() {
                self.created.insert(task);
            }

            if report.state.is_terminal() {
                self.ended.insert(task, report);
            } else if report.state < TaskState::Running {
                self.unready.insert(task);
            } else if let Some(startup) = report.startup {
                self.startups.insert(task, startup);
            }
        }
    }

    /// Returns a new entry for a task. Unless its container runs, it keeps the final report of an earlier daemon.
    fn new_entry(&self, task: TaskId, life: Lifecycle) -> Entry {
        let mut entry = Entry::new(life);
        if entry.life.container != Container::Running
            && let Some(report) = self.ended.get(&task)
        {
            entry.life.status = report.clone();
            entry.has_final_report = true;
        }
        entry
    }

    /// Replaces the list of wanted tasks. It has to contain every task that any slot places on this node, including
    /// history: a task that is missing is not wanted any more.
    pub fn set_wanted(&mut self, mut wanted: BTreeMap<TaskId, Assignment>, now: Now) {
        for (task, entry) in &mut self.tasks {
            entry.set_wanted(*task, wanted.remove(task), &self.node, now);
            if entry.wanted.is_none() && entry.published.take().is_some() {
                tracing::debug!(task = %task.short(), "no slot assigns the task to this node any more");
                self.dirty.remove(task);
                self.forget.insert(*task);
            }
        }

        // The tasks that are left in the list are new to this node.
        for (task, wanted) in wanted {
            let mut entry =
                self.new_entry(task, Lifecycle::assigned(wanted.service, wanted.slot, now));
            entry.set_wanted(task, Some(wanted), &self.node, now);
            self.tasks.insert(task, entry);
        }

        self.advance_all(now);
    }

    /// Replaces the capacity and the devices that the node offers to tasks.
    pub fn set_resources(&mut self, capacity: Capacity, devices: BTreeSet<String>) {
        self.node.capacity = capacity;
        self.node.devices = devices;
    }

    /// Records the containers that the driver listed. The first call, after the start, enables the agent; later calls
    /// only add containers of unknown tasks.
    pub fn found(&mut self, found: Vec<FoundContainer>, now: Now) {
        for container in found {
            // An entry from before the first listing was created without knowing of its container, so it is replaced.
            if !self.listed || !self.tasks.contains_key(&container.task) {
                self.add_found(container, now);
            }
        }

        self.listed = true;
        self.advance_all(now);
    }

    /// Creates the entry for a found container. Of an existing entry, only the assignment is kept.
    fn add_found(&mut self, found: FoundContainer, now: Now) {
        let task = found.task;
        let wanted = self.tasks.get(&task).and_then(|entry| entry.wanted.clone());
        let mut entry = self.new_entry(task, Lifecycle::adopted(&found, false, now));

        match &found.state {
            FoundState::Running(running) => {
                tracing::debug!(task = %task.short(), "adopting a container that was found running");
                self.adopt.insert(task);
                entry.was_found_running = true;
                entry.life.scans.found = self.startups.remove(&task);
                // A container without a health check is adopted as running, because its ports are not known yet. If the
                // earlier daemon was still waiting for them to accept connections, that wait has to continue.
                if running.health.is_none()
                    && running.address.is_some()
                    && self.unready.remove(&task)
                {
                    entry.life.resume_starting();
                }
            }
            FoundState::Created | FoundState::Exited { .. } => {}
        }

        entry.was_found_ended = entry.life.container == Container::Ended;
        entry.found = Some(found);
        entry.set_wanted(task, wanted, &self.node, now);
        self.tasks.insert(task, entry);
    }

    /// Records that this node has reached a manager since it started, so that tasks without a slot can be removed.
    pub fn sync_complete(&mut self, now: Now) {
        self.synced = true;
        self.advance_all(now);
    }

    /// Processes a report of the driver. Reports about unknown tasks, and responses without an outstanding call, are
    /// ignored.
    pub fn handle_report(&mut self, task: TaskId, report: DriverReport, now: Now) {
        self.advance(task, Some(report), now);

        // The report may have freed the resources or the data that other tasks wait for.
        let waiting: Vec<TaskId> = self
            .tasks
            .iter()
            .filter(|(_, entry)| entry.waits_since.is_some() || entry.waits_for_writer)
            .map(|(task, _)| *task)
            .collect();
        for task in waiting {
            self.advance(task, None, now);
        }
    }

    /// Records that the lease of a volume has expired, so that the watchdog kills its writers.
    pub fn note_expired_lease(&mut self, now: Time) {
        self.lease_expired = Some(now);
    }

    /// Performs what is due. Has to be called once [`Agent::poll_timeout`] has passed; calling it earlier is harmless.
    pub fn handle_timeout(&mut self, now: Now) {
        self.advance_all(now);
    }

    /// Makes [`Agent::poll_action`] return the reports of all tasks again.
    pub fn report_again(&mut self) {
        for entry in self.tasks.values_mut() {
            entry.published = None;
        }
        self.dirty.extend(self.tasks.keys());
    }

    /// Returns the next action, if there is one.
    pub fn poll_action(&mut self) -> Option<AgentAction> {
        if let Some(task) = self.forget.pop_first() {
            return Some(AgentAction::Forget(task));
        }
        if let Some(task) = self.adopt.pop_first() {
            return Some(AgentAction::Adopt(task));
        }

        while let Some(task) = self.dirty.pop_first() {
            let Some(entry) = self.tasks.get_mut(&task) else {
                continue;
            };
            if entry.wanted.is_some() && entry.published.as_ref() != Some(&entry.life.status) {
                entry.published = Some(entry.life.status.clone());
                return Some(AgentAction::Report(task, entry.life.status.clone()));
            }
        }

        self.calls
            .pop_front()
            .map(|(task, call)| AgentAction::Call(task, call))
    }

    /// Returns when [`Agent::handle_timeout`] is next due; `None` if nothing is waiting.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.tasks.values().filter_map(Entry::next_timeout).min()
    }

    /// Returns the reports about all wanted tasks.
    pub fn statuses(&self) -> impl Iterator<Item = (TaskId, &TaskReport)> {
        self.tasks
            .iter()
            .filter(|(_, entry)| entry.wanted.is_some())
            .map(|(task, entry)| (*task, &entry.life.status))
    }

    /// Returns whether the driver has listed the existing containers.
    pub fn is_listed(&self) -> bool {
        self.listed
    }

    /// Returns whether a container that was running before this daemon started still runs.
    pub fn has_found_running(&self) -> bool {
        let mut entries = self.tasks.values();
        entries.any(|entry| entry.was_found_running && entry.life.container == Container::Running)
    }

    /// Returns whether the preparation of a task's container has finished.
    pub fn is_prepared(&self, task: TaskId) -> bool {
        self.tasks
            .get(&task)
            .is_some_and(|entry| match entry.life.status.state {
                TaskState::Ready => !entry.life.status.container_id.is_empty(),
                state => state > TaskState::Ready,
            })
    }

    /// Returns whether a task has, or may get, a running container; `None` if the task is unknown.
    pub fn may_run(&self, task: TaskId) -> Option<bool> {
        let life = &self.tasks.get(&task)?.life;
        Some(
            !life.status.state.is_terminal()
                || matches!(life.container, Container::Running | Container::Unknown),
        )
    }

    /// Returns whether this node has no tasks and no containers left. A node that leaves the cluster waits for this.
    pub fn is_empty(&self) -> bool {
        self.listed && self.tasks.is_empty()
    }

    fn advance_all(&mut self, now: Now) {
        let tasks: Vec<TaskId> = self.tasks.keys().copied().collect();
        for task in tasks {
            self.advance(task, None, now);
        }
    }

    /// Moves one task towards its goal, after applying the driver's `report` if there is one, and queues the resulting
    /// driver calls and status report.
    fn advance(&mut self, task: TaskId, report: Option<DriverReport>, now: Now) {
        if !self.listed {
            // The task may already have a container, which is unknown until the driver has listed them.
            return;
        }
        let Some(entry) = self.tasks.get(&task) else {
            return;
        };

        let goal = goal(entry.wanted.as_ref(), self.synced);
        if matches!(goal, Goal::Ready | Goal::Run) && entry.life.status.state <= TaskState::Assigned
        {
            self.try_admit(task, now);
        }

        let other_writer = if goal == Goal::Run {
            self.other_writer(task)
        } else {
            None
        };
        let has_lease_expired = self
            .lease_expired
            .is_some_and(|at| now.time.since(at) < WATCHDOG_REPORT_DELAY);
        let Some(entry) = self.tasks.get_mut(&task) else {
            return;
        };

        // The task is prepared meanwhile, which tells the managers that they can stop its predecessor.
        let goal = if other_writer.is_some() {
            Goal::Ready
        } else {
            goal
        };
        let (life, call) = lifecycle::step(entry.life.clone(), goal, report, now);
        entry.life = life;
        entry.set_other_writer(task, other_writer);
        entry.explain_kill(task, has_lease_expired);

        if matches!(goal, Goal::Keep | Goal::Run)
            && let Some(address) = entry.life.next_probe()
        {
            let pid = entry.life.status.pid;
            self.calls
                .push_back((task, DriverCall::ProbePort { address, pid }));
        }
        if entry.life.can_be_scanned() && entry.life.scans.take_due(now.time) {
            let pid = entry.life.status.pid;
            self.calls.push_back((task, DriverCall::ScanPorts { pid }));
        }
        let call = call.and_then(|call| entry.driver_call(task, call, &self.node, now));

        if entry.life.status.state > TaskState::Assigned || goal == Goal::Keep {
            entry.waits_since = None;
        }
        let is_gone = entry.wanted.is_none() && entry.life.status.state == TaskState::Remove;
        if entry.wanted.is_some() && entry.published.as_ref() != Some(&entry.life.status) {
            // The task may be wanted again before the withdrawal of its report was sent.
            self.forget.remove(&task);
            self.dirty.insert(task);
        }

        if let Some(mut call) = call {
            if let DriverCall::Check { new_ports, .. } = &mut call {
                *new_ports = self.new_ports(task);
            }
            self.calls.push_back((task, call));
        }
        if is_gone {
            self.tasks.remove(&task);
        }
    }

    fn try_admit(&mut self, task: TaskId, now: Now) {
        let Some(entry) = self.tasks.get(&task) else {
            return;
        };
        let Some(wanted) = &entry.wanted else {
            return;
        };
        let admission = self.check_admission(task, entry, wanted);
        let is_migration = wanted
            .annotations
            .as_ref()
            .is_ok_and(|service| service.labels.contains_key(MIGRATION.name));
        let is_assignment_complete = wanted.annotations.is_ok() && wanted.attachments.is_ok();

        let Some(entry) = self.tasks.get_mut(&task) else {
            return;
        };

        // Any other task starts again if a reboot has removed its container.
        if is_migration && self.created.contains(&task) && entry.life.container == Container::Absent
        {
            tracing::warn!(task = %task.short(), "not starting a migration again whose container is gone");
            return entry.life.fail(
                TaskState::Failed,
                "its container was lost in a restart of its node",
                now,
            );
        }

        match admission {
            Admission::Admit => {
                entry.life.status.error.clear();
                entry
                    .life
                    .advance(TaskState::Accepted, "accepted", now.wall);
            }
            Admission::Reject(reason) => entry.life.fail(TaskState::Rejected, &reason, now),
            Admission::Wait(reason) => {
                entry.wait_for_admission(reason, is_assignment_complete, now)
            }
        }
    }

    /// Decides whether a task may be prepared now, has to wait, or cannot run on this node.
    fn check_admission(&self, task: TaskId, entry: &Entry, wanted: &Assignment) -> Admission {
        if let Err(error) = &wanted.template {
            return Admission::Reject(error.clone());
        }

        // Unlike a template that cannot be read, the service's record and the network addresses may still arrive.
        if let Err(reason) = &wanted.annotations {
            return Admission::Wait(reason.clone());
        }
        if let Err(reason) = &wanted.attachments {
            return Admission::Wait(reason.clone());
        }

        admission::admit(
            &entry.claims,
            &self.allocations(task),
            &self.node.capacity,
            &self.node.hostname,
        )
    }

    /// Returns the reason why a task may not start yet, if another one writes to its data.
    fn other_writer(&self, task: TaskId) -> Option<String> {
        let entry = self.tasks.get(&task)?;
        // Only the start is delayed. A task that is already past it is not stopped for another writer.
        if entry.life.status.state > TaskState::Ready {
            return None;
        }

        let own = entry.writer();
        let mut others = self.tasks.values().filter(|other| other.may_write());
        others.find_map(|other| own.conflict(&other.writer()))
    }

    /// Returns the host-mode ports of a task that no other task of the node uses now.
    fn new_ports(&self, task: TaskId) -> Vec<PublishedPort> {
        let Some(entry) = self.tasks.get(&task) else {
            return Vec::new();
        };

        let mut ports = entry.claims.host_ports.clone();
        for (id, other) in &self.tasks {
            if *id != task && other.is_admitted() {
                ports.retain(|port| !other.claims.host_ports.contains(port));
            }
        }
        ports
    }

    /// Returns the resources on this node that `requester` cannot have: those of admitted tasks, until their containers
    /// have exited. A staged task takes over from the running task of its slot, so what both claim counts once.
    fn allocations(&self, requester: TaskId) -> Vec<Allocation<'_>> {
        let held: BTreeMap<_, (&TaskId, &Entry)> = self
            .tasks
            .iter()
            .filter_map(|(id, entry)| Some((entry.staged_slot()?, (id, entry))))
            .collect();

        let mut allocations = Vec::new();
        for (task, entry) in self.tasks.iter().filter(|(_, entry)| entry.is_admitted()) {
            let leaving = match goal(entry.wanted.as_ref(), self.synced) {
                Goal::Keep | Goal::Ready | Goal::Run => false,
                Goal::Stop | Goal::Discard => true,
            };
            let next = held
                .get(&(entry.life.status.service, entry.life.status.slot))
                .filter(|(id, _)| *id != task);
            let claims = match next {
                Some((id, _)) if **id == requester => continue,
                Some((_, next)) if next.is_admitted() => {
                    Cow::Owned(entry.claims.difference(&next.claims))
                }
                Some(_) | None => Cow::Borrowed(&entry.claims),
            };

            allocations.push(Allocation {
                task: *task,
                claims,
                leaving,
            });
        }
        allocations
    }
}

impl Entry {
    fn new(life: Lifecycle) -> Self {
        Self {
            life,
            wanted: None,
            claims: Claims::default(),
            written: None,
            waits_for_writer: false,
            has_service: false,
            found: None,
            published: None,
            waits_since: None,
            has_final_report: false,
            was_found_ended: false,
            was_found_running: false,
        }
    }

    fn set_wanted(
        &mut self,
        task: TaskId,
        wanted: Option<Assignment>,
        node: &NodeIdentity,
        now: Now,
    ) {
        let before = std::mem::replace(&mut self.wanted, wanted);
        let Some(wanted) = &mut self.wanted else {
            return;
        };

        self.has_service = wanted.annotations.is_ok();
        // The service may be removed before its task has ended, so name and labels are kept.
        if wanted.annotations.is_err()
            && let Some(Assignment {
                annotations: Ok(known),
                ..
            }) = before
        {
            wanted.annotations = Ok(known);
        }

        if let Ok(service) = &wanted.annotations {
            self.life.readiness.set_ports(&service.routed_ports);
            self.life.readiness.expect(service.expected_ports.clone());
            self.life.scans.is_enabled = [LABEL_STACK, UPDATE]
                .iter()
                .any(|label| service.labels.contains_key(*label));
        }
        if let Ok(template) = &wanted.template {
            self.life.may_have_secrets = template.container_spec.has_secrets();
            self.claims = Claims::new(
                &template.resources.reservations,
                &wanted.ports,
                &wanted.generic,
            );
        }
        if self.written.is_none()
            && let (Ok(template), Ok(service)) = (&wanted.template, &wanted.annotations)
        {
            let context = plan::context(task, wanted, service, node);
            self.written = Some(writers::written(&template.container_spec, &context));
        }

        // A found container may have been adopted before its assignment was known. If the task was meant to stop, its
        // exit code is interpreted again, so that a normal shutdown is not reported as a failure.
        let should_stop = wanted.desired > TaskState::Running;
        if let Some(found) = self.found.take()
            && should_stop
            && !self.has_final_report
            && self.life.container == Container::Ended
            && matches!(found.state, FoundState::Exited { .. })
        {
            self.life = Lifecycle::adopted(&found, should_stop, now);
        }
    }

    /// Returns whether the task was admitted and has not ended.
    fn is_admitted(&self) -> bool {
        (TaskState::Accepted..=TaskState::Running).contains(&self.life.status.state)
    }

    /// Returns when the task's next retry, or the next deadline of its wait for admission, is due.
    fn next_timeout(&self) -> Option<Time> {
        let life = &self.life;
        let is_backing_off = life.attempts > 0 && life.call.is_none();
        let retry = is_backing_off.then_some(life.retry);
        let wait = self
            .waits_since
            .map(|since| since + admission::next_deadline(&life.status.error));
        let scan = life.scans.due().filter(|_| life.can_be_scanned());
        [retry, wait, scan].into_iter().flatten().min()
    }

    /// Shows in the task's report why it is not admitted yet, or rejects it once it has waited for too long.
    fn wait_for_admission(&mut self, reason: String, is_assignment_complete: bool, now: Now) {
        let since = *self.waits_since.get_or_insert(now.time);
        if now.time >= since + ADMISSION_WAIT_MAX {
            self.life.fail(TaskState::Rejected, &reason, now);
            return;
        }

        let waiting = if is_assignment_complete {
            "waiting for tasks to stop"
        } else {
            "waiting"
        };
        self.life.status.message = format!("{waiting}: {reason}");
        if now.time >= since + QUIET_WAIT_MAX {
            self.life.status.error = reason;
        }
    }

    /// Returns whether the task's container runs, or may run at any moment.
    fn may_write(&self) -> bool {
        self.life.call == Some(Call::Start)
            || matches!(self.life.container, Container::Running | Container::Unknown)
    }

    fn writer(&self) -> Writer<'_> {
        let wanted = self.wanted.as_ref();
        Writer {
            status: &self.life.status,
            service: wanted.and_then(|wanted| wanted.annotations.as_ref().ok()),
            written: self.written.as_deref(),
            is_removed: !self.has_service || goal(wanted, true) == Goal::Discard,
        }
    }

    /// Shows in the task's report why it does not start, for as long as that holds.
    fn set_other_writer(&mut self, task: TaskId, reason: Option<String>) {
        let status = &mut self.life.status;
        let reason = if status.state == TaskState::Ready {
            reason
        } else {
            None
        };
        let has_waited = std::mem::replace(&mut self.waits_for_writer, reason.is_some());

        match reason {
            Some(reason) => {
                if !has_waited {
                    tracing::info!(task = %task.short(), reason, "task waits for another writer of its data");
                }
                let error = format!("waiting for its data: {reason}");
                status.error = lifecycle::ellipsize(&error, lifecycle::ERROR_BYTES_MAX);
            }
            None if has_waited && !status.state.is_terminal() => status.error.clear(),
            None => {}
        }
    }

    /// Attributes the kill of a task with a fenced volume to the watchdog, if the lease has expired or no daemon ran.
    fn explain_kill(&mut self, task: TaskId, has_lease_expired: bool) {
        let Some(Ok(service)) = self.wanted.as_ref().map(|wanted| &wanted.annotations) else {
            return;
        };
        if !std::mem::take(&mut self.life.was_killed) || self.has_final_report {
            return;
        }

        let policy = OnNodeLoss::effective(&service.labels, true);
        if matches!(policy, OnNodeLoss::Promote(_)) && (has_lease_expired || self.was_found_ended) {
            tracing::warn!(task = %task.short(), "task was stopped because the lease of its volume expired");
            self.life.blame_watchdog();
        }
    }

    /// Returns the slot of a task that is staged in the state `ready`.
    fn staged_slot(&self) -> Option<(ServiceId, SlotName)> {
        let wanted = self
            .wanted
            .as_ref()
            .filter(|wanted| wanted.desired == TaskState::Ready)?;
        Some((wanted.service, wanted.slot))
    }

    fn template(&self) -> Option<&TaskTemplate> {
        self.wanted.as_ref()?.template.as_deref().ok()
    }

    fn driver_call(
        &mut self,
        task: TaskId,
        call: Call,
        node: &NodeIdentity,
        now: Now,
    ) -> Option<DriverCall> {
        match call {
            Call::Prepare => self.prepare_call(task, node, now),
            Call::Start => Some(DriverCall::Start(task)),
            Call::Stop => Some(self.stop_call(task)),
            Call::Remove => Some(DriverCall::Remove(task)),
            Call::CancelPull => Some(DriverCall::CancelPull(task)),
        }
    }

    /// Returns the call that prepares the task's container. If the task cannot be resolved, rejects it instead.
    fn prepare_call(&mut self, task: TaskId, node: &NodeIdentity, now: Now) -> Option<DriverCall> {
        let planned = match self.wanted.as_ref().zip(self.template()) {
            Some((wanted, template)) => plan::container_plan(task, wanted, template, node),
            None => Err(plan::PlanError::NoTemplate),
        };
        let plan = match planned {
            Ok(plan) => Box::new(plan),
            Err(error) => {
                self.life.call = None;
                self.life.fail(TaskState::Rejected, &error.to_string(), now);
                return None;
            }
        };

        self.life.status.networks = plan
            .attachments
            .iter()
            .map(|attachment| (attachment.network, attachment.address))
            .collect();

        // A predecessor may still run and use the same volumes and ports, so this task is only checked for now.
        if self.staged_slot().is_some() {
            // `Agent::advance` fills in the ports, which depend on the other tasks.
            let new_ports = Vec::new();
            return Some(DriverCall::Check { plan, new_ports });
        }
        Some(DriverCall::Prepare(plan))
    }

    fn stop_call(&self, task: TaskId) -> DriverCall {
        let grace = self
            .template()
            .map_or(plan::STOP_GRACE_UNKNOWN, plan::stop_grace);
        let status = &self.life.status;
        let in_network = (!status.networks.is_empty()).then_some(status.pid);
        let pre_stop = self
            .wanted
            .as_ref()
            .map(|wanted| plan::pre_stop(&wanted.ports, in_network, grace));

        DriverCall::Stop {
            task,
            grace,
            pre_stop: pre_stop.unwrap_or_default(),
        }
    }
}

/// Returns the goal for a task. One without an assignment is discarded only once this node has reached a manager
/// (`synced`), since its slot may just not have arrived yet.
fn goal(wanted: Option<&Assignment>, synced: bool) -> Goal {
    let Some(wanted) = wanted else {
        return if synced { Goal::Discard } else { Goal::Keep };
    };

    match wanted.desired {
        TaskState::New | TaskState::Pending | TaskState::Assigned | TaskState::Accepted => {
            Goal::Keep
        }
        TaskState::Preparing | TaskState::Ready if !wanted.fenced => Goal::Ready,
        TaskState::Starting | TaskState::Running if !wanted.fenced => Goal::Run,
        // A fenced slot may be outdated or incomplete, so it starts nothing: see `Assignment::fenced`.
        TaskState::Preparing | TaskState::Ready | TaskState::Starting | TaskState::Running => {
            Goal::Keep
        }
        TaskState::Complete
        | TaskState::Shutdown
        | TaskState::Failed
        | TaskState::Rejected
        | TaskState::Orphaned => Goal::Stop,
        TaskState::Remove => Goal::Discard,
    }
}

#[cfg(test)]
mod tests;
