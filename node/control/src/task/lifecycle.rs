//! The lifecycle of one task on its node, as a state machine: tracks the container and the outstanding driver call, and
//! decides the next call.
//!
//! It knows nothing of other tasks or of records, and time only matters for backoff. The task's state only moves
//! forward: once the task has ended, later events can only concern its container.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use shoal_protocol::docker_api::TaskBlocker;
use shoal_protocol::docker_api::Unhealthy;
use shoal_protocol::record::SlotName;
use shoal_protocol::text::units::human_size;
use shoal_protocol::value::TaskReport;
use shoal_protocol::{Now, ServiceId, TaskState, Time, WallTime};

use super::health::HealthStatus;
use super::readiness::{ExpectedPorts, Readiness};
use super::startup::Scans;
use super::{DriverReport, FoundContainer, FoundState, Running};
use crate::limits::backoff;

/// Number of failed attempts to stop a container after which it is removed by force, including its output.
pub const STOP_ATTEMPTS_MAX: u32 = 3;

/// Backoff after the first failed attempt to stop or remove a container. It doubles up to [`RETRY_DELAY_MAX`].
pub const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);

/// Upper bound on that backoff. Retries never end: a container that cannot be removed is a leak that has to be
/// reported, and an engine may be back after an hour.
pub const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Backoff before preparing a task again while something it needs is missing. It doubles up to [`PREPARE_DELAY_MAX`].
/// Retries continue as long as the task is wanted.
pub const PREPARE_DELAY_MIN: Duration = Duration::from_millis(250);

/// Upper bound on the backoff between attempts to prepare a task.
pub const PREPARE_DELAY_MAX: Duration = Duration::from_secs(8);

/// Upper bound on a stored error text in bytes. Drivers pass on errors of other processes, and the text is sent to
/// every node.
pub const ERROR_BYTES_MAX: usize = 512;

/// Exit code of a process that was killed by SIGKILL.
const KILLED_CODE: i32 = 137;

/// Upper bound on the output of the last health check that is included in an error, in bytes.
const CHECK_OUTPUT_BYTES_MAX: usize = 200;

/// What takes the place of that output if the task may have secrets.
const CHECK_OUTPUT_WITHHELD: &str = "see the task's log";

/// The state of a task's container, as far as it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Container {
    /// There is no container.
    Absent,
    /// The container may have been created, but was never started.
    Created,
    /// The container runs.
    Running,
    /// The container has exited and still exists.
    Ended,
    /// Starting the container failed in a way that leaves open whether it runs.
    Unknown,
}

/// The kinds of driver call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// Get the image and create the container, or check whether that is possible.
    Prepare,
    /// Start the prepared container.
    Start,
    /// Stop the container, with its grace period.
    Stop,
    /// Remove the container and everything that belongs to it.
    Remove,
    /// Cancel the image pull that the outstanding [`Call::Prepare`] waits for. This call is never outstanding itself.
    CancelPull,
}

/// The goal for a task, derived from its desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// Leave the task as it is, because the desired state is uncertain.
    Keep,
    /// Prepare the container, but do not start it.
    Ready,
    /// Run the container.
    Run,
    /// Stop the container and keep its output.
    Stop,
    /// Stop the container and remove everything.
    Discard,
}

impl Goal {
    fn stops_container(self) -> bool {
        matches!(self, Self::Stop | Self::Discard)
    }
}

/// The state of one task on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lifecycle {
    /// Report about the task that the node publishes.
    pub status: TaskReport,
    /// State of the task's container.
    pub container: Container,
    /// Driver call that has no response yet.
    pub call: Option<Call>,
    /// Number of failed attempts in a row to prepare, stop or remove the container.
    pub attempts: u32,
    /// Earliest time for the next call.
    pub retry: Time,
    /// Reason for stopping a running container because its health check failed; once set, it is never cleared.
    pub unhealthy: Option<String>,
    /// True until the task is known to have no secrets. Its output then stays out of its report, which all nodes get.
    pub may_have_secrets: bool,
    /// Final state and error of a task whose start failed. They are reported once the container has certainly exited:
    /// until then the task may run, and no other one may take its place.
    pub start_failure: Option<(TaskState, String)>,
    /// The probes of the ports that routes forward to.
    pub readiness: Readiness,
    /// The scans for the ports that its successor will need.
    pub scans: Scans,
    /// True while the task is starting until these ports accept connections, since its container has no health check.
    pub waits_for_ports: bool,
    /// True if the task has failed because of a SIGKILL whose cause the driver does not know.
    pub was_killed: bool,
}

/// Advances a task towards `goal`, by one driver report or only by the passing of time. Returns the next driver call,
/// if any, which then counts as outstanding.
pub fn step(
    mut life: Lifecycle,
    goal: Goal,
    report: Option<DriverReport>,
    now: Now,
) -> (Lifecycle, Option<Call>) {
    if let Some(report) = report {
        life.observe(report, goal, now);
    }
    life.apply_readiness(now);
    let call = life.decide(goal, now);
    (life, call)
}

impl Lifecycle {
    /// Returns the state of a task that was just assigned to the node.
    pub fn assigned(service: ServiceId, slot: SlotName, now: Now) -> Self {
        let status = TaskReport {
            service,
            slot,
            state: TaskState::Assigned,
            since: now.wall,
            message: "assigned".to_owned(),
            error: String::new(),
            container_id: String::new(),
            pid: 0,
            exit_code: None,
            address: None,
            networks: BTreeMap::new(),
            keeps_data: false,
            unnamed_volumes: None,
            startup: None,
            is_interrupted: false,
        };

        Self {
            status,
            container: Container::Absent,
            call: None,
            attempts: 0,
            retry: Time(0),
            unhealthy: None,
            may_have_secrets: true,
            start_failure: None,
            readiness: Readiness::default(),
            scans: Scans::default(),
            waits_for_ports: false,
            was_killed: false,
        }
    }

    /// Returns the state of a task whose container existed when the daemon started. `should_stop` is true if the
    /// cluster wants the task to have stopped; an exit code that a stop can cause then counts as a normal shutdown.
    pub fn adopted(found: &FoundContainer, should_stop: bool, now: Now) -> Self {
        let mut life = Self::assigned(found.service, found.slot, now);
        life.status.networks.clone_from(&found.networks);

        match &found.state {
            FoundState::Created => life.container = Container::Created,
            FoundState::Running(running) => life.on_started(running.clone(), now),
            FoundState::Exited { code, error } => {
                // `on_exited` ignores the exit of a container that was not running.
                life.container = Container::Running;
                // 137 and 143 are the exit codes after SIGKILL and SIGTERM.
                let stopped = should_stop && matches!(code, 0 | 137 | 143);
                life.on_exited(*code, error, stopped, now);
                life.status.is_interrupted = life.status.state == TaskState::Failed;
            }
        }
        life
    }

    /// Resumes waiting for the ports of an adopted task, which an earlier daemon had not found ready.
    pub(super) fn resume_starting(&mut self) {
        self.status.state = TaskState::Starting;
        self.waits_for_ports = true;
    }

    /// Returns the address to probe now. A task with a health check is probed too once it runs, for the diagnosis.
    pub(super) fn next_probe(&mut self) -> Option<SocketAddr> {
        if !self.waits_for_ports && self.status.state != TaskState::Running {
            return None;
        }
        Some(SocketAddr::new(
            self.status.address?,
            self.readiness.next_probe()?,
        ))
    }

    /// Returns true if the task runs in a network of its own, so that the sockets there are its own.
    pub(super) fn can_be_scanned(&self) -> bool {
        self.status.state == TaskState::Running
            && self
                .status
                .address
                .is_some_and(|address| !address.is_loopback())
    }

    /// Shows the result of the port probes in the task's report, and ends the wait once all ports accept connections.
    fn apply_readiness(&mut self, now: Now) {
        // The diagnosis is set again below for as long as it applies. Other errors are left alone.
        if TaskBlocker::parse(&self.status.error) == Some(TaskBlocker::NotListening) {
            self.status.error.clear();
        }
        if self.container != Container::Running {
            return;
        }

        self.status.startup.clone_from(&self.scans.found);
        if !self.waits_for_ports {
            self.readiness.expect(ExpectedPorts::default());
        }
        if self.status.error.is_empty()
            && let Some(diagnosis) = self.readiness.diagnosis()
        {
            self.status.error = diagnosis.to_owned();
        }

        if !self.waits_for_ports {
            return;
        }
        if self.readiness.is_ready() {
            self.waits_for_ports = false;
            self.advance(TaskState::Running, "started", now.wall);
        } else if let Some(port) = self.readiness.pending_port() {
            self.status.message = format!("waiting for port {port}");
        }
    }

    /// Moves the task forward to `state`. Does nothing if the task has already reached or passed that state.
    pub fn advance(&mut self, state: TaskState, message: &str, since: WallTime) {
        if state > self.status.state {
            self.status.state = state;
            self.status.message = message.to_owned();
            self.status.since = since;
        }
    }

    /// Ends the task with an error. The message stays, and shows how far the task had come.
    pub fn fail(&mut self, state: TaskState, error: &str, now: Now) {
        if !self.status.state.is_terminal() {
            self.status.state = state;
            self.status.since = now.wall;
            self.status.error = ellipsize(error, ERROR_BYTES_MAX);
        }
    }

    /// Attributes a kill to the watchdog. The process has not failed, so the task counts as rejected by its node, to
    /// which no restart policy applies.
    pub(super) fn blame_watchdog(&mut self) {
        if self.status.state == TaskState::Failed {
            self.status.state = TaskState::Rejected;
            "stopped by the watchdog: its node was cut off or stalled, and the lease of its volume expired"
                .clone_into(&mut self.status.error);
        }
    }

    fn observe(&mut self, report: DriverReport, goal: Goal, now: Now) {
        match report {
            DriverReport::Checked => {
                if self.complete_call(Call::Prepare) {
                    self.reset_backoff();
                    self.advance(TaskState::Ready, "checked", now.wall);
                }
            }
            DriverReport::Prepared { container_id } => {
                if self.complete_call(Call::Prepare) {
                    self.reset_backoff();
                    if !self.status.state.is_terminal() {
                        self.status.error.clear(); // what was missing is available now
                    }
                    self.status.container_id = container_id;
                    self.advance(TaskState::Ready, "prepared", now.wall);
                }
            }
            DriverReport::Pulling { received, total } => {
                if self.status.state == TaskState::Preparing {
                    self.status.message = format!(
                        "pulling its image: {} of {}",
                        human_size(received),
                        human_size(total)
                    );
                }
            }
            DriverReport::RetryLater { reason } => {
                if self.complete_call(Call::Prepare) {
                    self.back_off(PREPARE_DELAY_MIN, PREPARE_DELAY_MAX, &reason, now);
                }
            }
            DriverReport::Started(running) => {
                if self.complete_call(Call::Start) {
                    self.on_started(running, now);
                }
            }
            DriverReport::Rejected { error } => self.call_failed(TaskState::Rejected, &error, now),
            DriverReport::Failed { error } => self.call_failed(TaskState::Failed, &error, now),
            DriverReport::Exited { code, error } => {
                self.on_exited(code, &error, goal.stops_container(), now);
            }
            // Stop routing to the task. The next step depends on the exit code, so wait for that.
            DriverReport::Lost => self.status.address = None,
            DriverReport::Health { status, output } => self.on_health(status, &output, now),
            DriverReport::PortProbed(state) => self.readiness.record(state, now.time),
            DriverReport::PortsScanned(listeners) => {
                // A task that is stopping closes its ports.
                if let Some(listeners) = listeners
                    && !goal.stops_container()
                {
                    self.scans.record(&listeners, now.time);
                }
            }
            DriverReport::Stopped => {
                if self.complete_call(Call::Stop) {
                    self.on_stopped(Container::Ended, goal, now);
                }
            }
            DriverReport::Removed => {
                if self.complete_call(Call::Remove) {
                    self.on_stopped(Container::Absent, goal, now);
                }
            }
        }
    }

    /// Returns the next driver call, if one is due, and records it as outstanding.
    fn decide(&mut self, goal: Goal, now: Now) -> Option<Call> {
        if let Some(outstanding) = self.call {
            // Calls are made one at a time, but a task that is no longer wanted must not wait for a long image pull.
            // The shutdown makes its state terminal, so the pull is cancelled only once.
            let is_unwanted = outstanding == Call::Prepare && goal.stops_container();
            if is_unwanted && !self.status.state.is_terminal() {
                self.advance_to_shutdown(now);
                return Some(Call::CancelPull);
            }
            return None;
        }

        // The backoff between attempts to prepare a task does not delay its shutdown.
        let is_preparing = matches!(self.status.state, TaskState::Preparing | TaskState::Ready);
        if now.time < self.retry && !(goal.stops_container() && is_preparing) {
            return None;
        }

        let call = match goal {
            Goal::Keep => self.stop_if_unfit(),
            Goal::Ready | Goal::Run => self.next_start_call(goal, now),
            Goal::Stop => self.next_stop_call(now),
            Goal::Discard => self.next_discard_call(now),
        };

        if call.is_none() {
            self.attempts = 0; // nothing is left to retry
            self.retry = Time(0);
        }
        self.call = call;
        call
    }

    fn next_stop_call(&mut self, now: Now) -> Option<Call> {
        match self.container {
            Container::Running | Container::Unknown => Some(self.stop_or_force()),
            // The container has no output to keep. It is removed here because an earlier daemon may have been killed
            // while it was starting the container.
            Container::Created => {
                self.advance_to_shutdown(now);
                Some(Call::Remove)
            }
            Container::Absent | Container::Ended => {
                self.advance_to_shutdown(now);
                None
            }
        }
    }

    fn next_discard_call(&mut self, now: Now) -> Option<Call> {
        match self.container {
            Container::Running | Container::Unknown => Some(self.stop_or_force()),
            Container::Created | Container::Ended => {
                self.advance_to_shutdown(now);
                Some(Call::Remove)
            }
            Container::Absent => {
                self.advance_to_shutdown(now);
                self.advance(TaskState::Remove, "removed", now.wall);
                None
            }
        }
    }

    fn next_start_call(&mut self, goal: Goal, now: Now) -> Option<Call> {
        match self.status.state {
            TaskState::New | TaskState::Pending | TaskState::Assigned => None, // not admitted
            TaskState::Accepted => {
                self.advance(TaskState::Preparing, "preparing", now.wall);
                // Set before the call, so that whatever a failed or cancelled preparation leaves behind is removed.
                self.container = Container::Created;
                Some(Call::Prepare)
            }
            // The container has only been checked so far, not created.
            TaskState::Ready if goal == Goal::Run && self.status.container_id.is_empty() => {
                Some(Call::Prepare)
            }
            TaskState::Ready if goal == Goal::Run => {
                self.advance(TaskState::Starting, "starting", now.wall);
                Some(Call::Start)
            }
            TaskState::Preparing => Some(Call::Prepare), // something was missing at the last attempt
            TaskState::Ready => None,
            TaskState::Starting
            | TaskState::Running
            | TaskState::Complete
            | TaskState::Shutdown
            | TaskState::Failed
            | TaskState::Rejected
            | TaskState::Remove
            | TaskState::Orphaned => self.stop_if_unfit(),
        }
    }

    /// Returns the call that stops a container which must not keep running: one that may run although its start failed,
    /// or one that is unhealthy.
    fn stop_if_unfit(&self) -> Option<Call> {
        match self.container {
            Container::Unknown => Some(self.stop_or_force()),
            Container::Running if self.unhealthy.is_some() => Some(self.stop_or_force()),
            Container::Absent | Container::Created | Container::Running | Container::Ended => None,
        }
    }

    fn stop_or_force(&self) -> Call {
        // A container whose start was refused has no output. Left there, it would keep its volumes in use.
        let was_refused = matches!(self.start_failure, Some((TaskState::Rejected, _)));
        if self.attempts < STOP_ATTEMPTS_MAX && !was_refused {
            Call::Stop
        } else {
            Call::Remove
        }
    }

    /// Clears the outstanding call if it is `call`, and returns whether it was.
    fn complete_call(&mut self, call: Call) -> bool {
        let is_outstanding = self.call == Some(call);
        if is_outstanding {
            self.call = None;
        }
        is_outstanding
    }

    fn call_failed(&mut self, state: TaskState, error: &str, now: Now) {
        match self.call.take() {
            None => {}
            Some(Call::Prepare) => self.fail(state, error, now),
            Some(Call::Start) => {
                // The container may run despite the error, so the failure is reported only once it has stopped.
                self.container = Container::Unknown;
                self.start_failure = Some((state, error.to_owned()));
            }
            Some(Call::Stop) => self.retry_later("stop", error, now),
            Some(Call::Remove) => self.retry_later("remove", error, now),
            Some(Call::CancelPull) => {}
        }
    }

    fn retry_later(&mut self, action: &str, error: &str, now: Now) {
        let error = format!("failed to {action} its container: {error}");
        self.back_off(RETRY_DELAY_MIN, RETRY_DELAY_MAX, &error, now);
    }

    /// Counts a failed attempt, delays the next one by `min` to `max`, and shows `error` unless the task has ended.
    fn back_off(&mut self, min: Duration, max: Duration, error: &str, now: Now) {
        self.retry = now.time + backoff::exponential(min, max, self.attempts);
        self.attempts = self.attempts.saturating_add(1);
        if !self.status.state.is_terminal() {
            self.status.error = ellipsize(error, ERROR_BYTES_MAX);
        }
    }

    fn reset_backoff(&mut self) {
        if self.attempts > 0 && !self.status.state.is_terminal() {
            self.status.error.clear();
        }
        self.attempts = 0;
        self.retry = Time(0);
    }

    fn on_started(&mut self, running: Running, now: Now) {
        self.container = Container::Running;
        self.status.container_id = running.container_id;
        self.status.pid = running.pid;
        self.status.address = running.address;
        self.status.keeps_data = running.keeps_data;
        self.status.unnamed_volumes = running.unnamed_volumes;
        self.scans.begin(now.time);

        match running.health {
            // Without a health check, the task counts as running only once its ports accept connections.
            None if running.address.is_some() && self.readiness.pending_port().is_some() => {
                self.waits_for_ports = true;
                self.advance(TaskState::Starting, "starting", running.started)
            }
            None | Some(HealthStatus::Healthy) => {
                self.advance(TaskState::Running, "started", running.started)
            }
            Some(HealthStatus::Starting) => {
                self.advance(TaskState::Starting, "starting", running.started)
            }
            Some(HealthStatus::Unhealthy) => {
                self.advance(TaskState::Starting, "starting", running.started);
                self.on_health(HealthStatus::Unhealthy, "", now);
            }
        }
    }

    /// Processes the result of a health check. A task is still starting until its container is healthy for the first
    /// time.
    fn on_health(&mut self, status: HealthStatus, output: &str, now: Now) {
        if self.container != Container::Running || self.unhealthy.is_some() {
            return;
        }

        match status {
            HealthStatus::Starting => {}
            HealthStatus::Healthy => self.advance(TaskState::Running, "started", now.wall),
            HealthStatus::Unhealthy => {
                let output = if self.may_have_secrets && !output.is_empty() {
                    CHECK_OUTPUT_WITHHELD
                } else {
                    output
                };
                let words: Vec<&str> = output.split_whitespace().collect();
                let output = ellipsize(&words.join(" "), CHECK_OUTPUT_BYTES_MAX);
                self.unhealthy = Some(Unhealthy { output: &output }.to_string());
                self.status.address = None; // clients are not sent there any more
            }
        }
    }

    /// Records that a call to stop or remove the container has succeeded, so nothing of it runs any more.
    fn on_stopped(&mut self, container: Container, goal: Goal, now: Now) {
        self.reset_backoff();
        self.container = container;
        self.status.pid = 0;
        self.status.address = None;

        if let Some((state, error)) = self.start_failure.take() {
            return self.fail(state, &error, now);
        }
        match self.unhealthy.clone() {
            Some(why) if !goal.stops_container() => {
                self.fail(TaskState::Failed, &format!("task: {why}"), now);
            }
            Some(_) | None => self.advance_to_shutdown(now),
        }
    }

    /// Records the exit of the container, and derives the task's final state. `stopped` is true if the task was meant
    /// to stop, in which case the exit code does not make it a failure.
    fn on_exited(&mut self, code: i32, error: &str, stopped: bool, now: Now) {
        match self.container {
            Container::Absent | Container::Created | Container::Ended => return,
            Container::Running | Container::Unknown => self.container = Container::Ended,
        }

        self.status.pid = 0;
        self.status.address = None;
        self.status.exit_code = Some(code);

        if let Some((state, error)) = self.start_failure.take() {
            self.fail(state, &error, now);
        } else if stopped {
            self.advance_to_shutdown(now);
        } else if let Some(why) = self.unhealthy.clone() {
            // An unhealthy task has failed even if it exits with code 0 when it is stopped.
            let code = if code == 0 {
                String::new()
            } else {
                format!("non-zero exit ({code}): ")
            };
            self.fail(TaskState::Failed, &format!("task: {code}{why}"), now);
        } else if code == 0 && error.is_empty() {
            self.advance(TaskState::Complete, "finished", now.wall);
        } else {
            self.was_killed = code == KILLED_CODE && error.is_empty();
            let colon = if error.is_empty() { "" } else { ": " };
            self.fail(
                TaskState::Failed,
                &format!("task: non-zero exit ({code}){colon}{error}"),
                now,
            );
        }
    }

    /// Moves a task to shutdown, unless it has already ended in another way.
    fn advance_to_shutdown(&mut self, now: Now) {
        if !self.status.state.is_terminal() {
            self.status.error.clear();
            self.advance(TaskState::Shutdown, "shutdown", now.wall);
        }
    }
}

/// Returns `text`, or if it is longer than `bytes_max` bytes, its beginning followed by an ellipsis.
pub fn ellipsize(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }

    let mut end = bytes_max;
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}…", &text[..end])
}

#[cfg(test)]
mod tests;
