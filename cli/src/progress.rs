//! Waits until a service has converged and shows the progress. Source: docker/cli, `command/service/progress`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{CompletedRollback, Service, Task, UpdateMessage};
use shoal_protocol::spec::{ModeKind, RestartCondition, ServiceSpec};
use shoal_protocol::value::UpdateState;
use tokio::sync::Semaphore;

use crate::client::{Client, escape};
use crate::commands::tasks::slot_name;
use crate::error::CliError;
use crate::filter::{Filter, query};

mod display;
mod jobs;
mod watchdog;

use display::Display;
pub(crate) use jobs::Verdict;
pub(crate) use watchdog::{Observations, Watchdog};

/// Time between two requests for the service's state.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Upper bound on the services that are polled concurrently. A daemon serves a limited number of requests.
const REQUESTS_MAX: usize = 16;
/// Time for which the daemon may be unreachable during a wait, as when it restarts.
const OUTAGE_MAX: Duration = Duration::from_secs(20);
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Default time for which all tasks have to run before the service counts as converged.
const MONITOR_DEFAULT: Duration = Duration::from_secs(5);

/// The state of a service's tasks at one point in time.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    /// Lines that summarise the progress.
    summary: Vec<String>,
    /// Number of desired tasks.
    total: u64,
    /// Number of tasks that are running, or have completed and are not restarted.
    running: u64,
    /// The error of a task that has failed and is not restarted.
    final_error: Option<String>,
    /// What the update is waiting for; empty if it does not report that.
    wait: String,
    /// State and error of each slot, by its name.
    slots: BTreeMap<String, (TaskState, String)>,
}

/// The change that the user requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    /// An update to a new spec.
    Update,
    /// A rollback to the previous spec.
    Rollback,
    /// A change that replaces no task, made while an update is paused. It stays paused, so tasks of two versions run.
    WhilePaused,
    /// No update, as when a service only gets other volumes. An earlier rollback is not its failure.
    Unchanged,
}

impl Intent {
    /// Returns the intent of writing `spec`. `service` is the state before the write.
    pub(crate) fn of_write(spec: &ServiceSpec, service: &Service) -> Self {
        if is_paused(service) && spec.has_same_tasks(&service.spec) {
            Self::WhilePaused
        } else {
            Self::Update
        }
    }

    /// Returns the intent of a command that gives a service other volumes, and so starts no update.
    pub(crate) fn of_volume_change(service: &Service) -> Self {
        if is_paused(service) {
            Self::WhilePaused
        } else {
            Self::Unchanged
        }
    }
}

fn is_paused(service: &Service) -> bool {
    matches!(
        service.update_state(),
        Some(UpdateState::Paused | UpdateState::RollbackPaused)
    )
}

/// Waits until the service has converged, cannot converge, or the user interrupts, which does not stop the update. An
/// update that was rolled back is an error, even though the service is then healthy.
pub(crate) async fn wait(
    client: &Client,
    id: &str,
    name: &str,
    intent: Intent,
    quiet: bool,
) -> Result<(), CliError> {
    let mut display = if quiet {
        Display::Silent
    } else {
        Display::new()
    };
    let service = Changed {
        id: id.to_owned(),
        name: name.to_owned(),
        intent,
    };
    let permits = Semaphore::new(1);

    let result = tokio::select! {
        result = converge(client, &service, &permits, None, &mut display) => result,
        _ = tokio::signal::ctrl_c() => {
            display.finish();
            eprintln!("Operation continuing in background.\nUse `shoal service ps {name}` to check progress.");
            return Ok(());
        }
    };
    display.finish();
    result
}

/// A service that was created or changed.
#[derive(Clone)]
pub(crate) struct Changed {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) intent: Intent,
}

/// The result of waiting for the services of a stack.
pub(crate) struct StackOutcome<'a> {
    /// The services that failed, each with a message that names it.
    pub(crate) failures: Vec<(&'a Changed, String)>,
    pub(crate) is_interrupted: bool,
}

/// Waits for all services of a stack concurrently, as [`wait`] does for one, until the watchdog gives up, or a service
/// fails whose failure `is_final`.
pub(crate) async fn wait_for_stack<'a>(
    client: &Client,
    services: &'a [Changed],
    watchdog: &Watchdog,
    is_final: impl Fn(&Changed) -> bool,
    quiet: bool,
) -> StackOutcome<'a> {
    let names: Vec<&str> = services.iter().map(|service| &*service.name).collect();
    let mut displays = if quiet {
        names.iter().map(|_| Display::Silent).collect()
    } else {
        Display::for_services(&names)
    };

    let permits = Semaphore::new(REQUESTS_MAX);
    let mut failures = Vec::new();
    let waits = services
        .iter()
        .zip(&mut displays)
        .map(async |(service, display)| {
            let error = converge(client, service, &permits, Some(watchdog), display)
                .await
                .err();
            display.conclude(error.is_none());
            display.finish();
            error.map(|error| (service, format!("{}: {error}", service.name)))
        });
    let mut waits: FuturesUnordered<_> = waits.collect();

    let collect = async {
        while let Some(failure) = waits.next().await {
            failures.extend(failure);
            if failures
                .last()
                .is_some_and(|(service, _)| is_final(service))
            {
                break;
            }
        }
    };
    let is_interrupted = tokio::select! {
        () = collect => false,
        _ = tokio::signal::ctrl_c() => true,
    };
    drop(waits);

    for display in &mut displays {
        display.finish();
    }
    StackOutcome {
        failures,
        is_interrupted,
    }
}

/// Reads a service and the tasks that are relevant to its change.
pub(crate) async fn read(
    client: &Client,
    changed: &Changed,
) -> Result<(Service, Vec<Task>), CliError> {
    let mut filters = vec![Filter::new("service", &changed.id)];
    if changed.intent != Intent::WhilePaused {
        filters.push(Filter::new("_up-to-date", "true"));
    }

    let service = client
        .get(&format!("/services/{}?status=true", escape(&changed.id)))
        .await?;
    let tasks = client.get(&format!("/tasks?{}", query(&filters))).await?;
    Ok((service, tasks))
}

/// Reads a service as [`read`] does, but retries during an outage, since an update continues while the daemon restarts.
pub(crate) async fn read_through_restart(
    client: &Client,
    changed: &Changed,
) -> Result<(Service, Vec<Task>), CliError> {
    let started = Instant::now();
    loop {
        let result = read(client, changed).await;
        let is_outage = match &result {
            Ok(_) => false,
            Err(CliError::Daemon { status, .. }) => *status == 503,
            Err(_) => true,
        };
        if !is_outage || started.elapsed() >= OUTAGE_MAX {
            return result;
        }
        tokio::time::sleep(OUTAGE_RETRY_DELAY).await;
    }
}

/// Polls a service until it has converged.
async fn converge(
    client: &Client,
    changed: &Changed,
    permits: &Semaphore,
    watchdog: Option<&Watchdog>,
    display: &mut Display,
) -> Result<(), CliError> {
    let mut convergence = Convergence::default();
    let mut observations = Observations::default();
    loop {
        let permit = permits.acquire().await;
        let (service, tasks) = read_through_restart(client, changed).await?;
        drop(permit);

        observations.note_limit(&service);
        let verdict = if !service.spec.mode.is_job() {
            convergence.observe(changed, &service, &tasks, display)
        } else if service.schedule().is_some() {
            Verdict::Done // a change starts no run
        } else {
            show_job(&service, &tasks, display)
        };

        let failure = match verdict {
            Verdict::Done => return Ok(()),
            Verdict::Failed(reason) => Some(reason),
            // The new version serves, and its watch ends by itself.
            Verdict::InProgress if is_watched(&service) => None,
            Verdict::InProgress => watchdog
                .and_then(|watchdog| watchdog.check(&mut observations, &tasks, Instant::now())),
        };
        if let Some(reason) = failure {
            return Err(CliError::Failed(reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_updating(service: &Service) -> bool {
    matches!(
        service.update_state(),
        Some(UpdateState::Updating | UpdateState::RollbackStarted)
    )
}

fn show_job(service: &Service, tasks: &[Task], display: &mut Display) -> Verdict {
    let (progress, verdict) = jobs::measure(service, tasks);
    display.show(&progress);
    match verdict {
        Verdict::InProgress => {}
        Verdict::Done => display.verify("job complete"),
        Verdict::Failed(reason) => return Verdict::Failed(format!("job failed: {reason}")),
    }
    verdict
}

/// What earlier polls have shown of a service that is not a job.
#[derive(Default)]
struct Convergence {
    /// The time since which all tasks have been running.
    running_since: Option<Instant>,
    rollback_reason: Option<String>,
}

impl Convergence {
    fn observe(
        &mut self,
        changed: &Changed,
        service: &Service,
        tasks: &[Task],
        display: &mut Display,
    ) -> Verdict {
        let progress = measure(service, tasks);
        let is_updating = is_updating(service);
        let all_run = progress.running == progress.total && !is_updating;
        display.show(&progress);

        let name = &changed.name;
        let intent = changed.intent;
        let update = service.update_status.as_ref();
        let state = update.map(|update| update.state);
        let message = update.map_or("", |update| update.message.as_str());
        match state {
            Some(UpdateState::Paused | UpdateState::RollbackPaused)
                if intent == Intent::WhilePaused && !all_run => {}
            Some(UpdateState::Paused | UpdateState::RollbackPaused)
                if intent == Intent::WhilePaused =>
            {
                display.verify(&format!("Service {name} converged; {message}"));
                return Verdict::Done;
            }
            Some(UpdateState::Paused) => {
                return Verdict::Failed(format!("service update paused: {message}"));
            }
            Some(UpdateState::RollbackPaused) => {
                return Verdict::Failed(format!("service rollback paused: {message}"));
            }
            Some(UpdateState::RollbackStarted)
                if intent == Intent::Update && self.rollback_reason.is_none() =>
            {
                display.announce_rollback(message);
                self.rollback_reason = Some(message.to_owned());
            }
            // The update itself has already monitored its tasks for the monitor period.
            Some(UpdateState::Completed | UpdateState::RollbackCompleted)
                if all_run && progress.total > 0 =>
            {
                let failure = self
                    .rollback_reason
                    .take()
                    .or_else(|| rolled_back(state, intent, message));
                return converged(name, failure, display);
            }
            _ => {}
        }

        if !is_updating && let Some(error) = progress.final_error {
            return Verdict::Failed(format!(
                "a task has failed, and its restart policy does not restart it: {error}"
            ));
        }

        if all_run {
            return self.verify_stability(name, monitor(service, state), display);
        }
        if self.running_since.take().is_some() {
            display.verify("Detected task failure");
        }
        Verdict::InProgress
    }

    /// Counts down the `period` for which all tasks have to keep running.
    fn verify_stability(&mut self, name: &str, period: Duration, display: &mut Display) -> Verdict {
        let since = *self.running_since.get_or_insert_with(Instant::now);
        let remaining = period.saturating_sub(since.elapsed());
        if remaining.is_zero() {
            return converged(name, self.rollback_reason.take(), display);
        }

        let seconds = remaining.as_secs_f64().ceil();
        display.verify(&format!(
            "Waiting {seconds} seconds to verify that tasks are stable..."
        ));
        Verdict::InProgress
    }
}

/// Returns the state of a job's current run.
pub(crate) fn job_verdict(service: &Service, tasks: &[Task]) -> Verdict {
    jobs::measure(service, tasks).1
}

/// Returns the time for which new tasks are monitored.
fn monitor(service: &Service, state: Option<UpdateState>) -> Duration {
    let policy = match state {
        Some(
            UpdateState::RollbackStarted
            | UpdateState::RollbackPaused
            | UpdateState::RollbackCompleted,
        ) => &service.spec.rollback_config,
        Some(UpdateState::Updating | UpdateState::Paused | UpdateState::Completed) | None => {
            &service.spec.update_config
        }
    };
    match policy {
        Some(config) if config.monitor > 0 => Duration::from_nanos(config.monitor),
        _ => MONITOR_DEFAULT,
    }
}

/// Returns why an update was rolled back, if the rollback has already completed. With no task to replace, it may
/// complete before any poll sees it start.
fn rolled_back(state: Option<UpdateState>, intent: Intent, message: &str) -> Option<String> {
    if state != Some(UpdateState::RollbackCompleted) || intent != Intent::Update {
        return None;
    }

    match CompletedRollback::parse(message) {
        CompletedRollback::AfterFailure(reason) => Some(reason.to_owned()),
        CompletedRollback::Unexplained => Some(message.to_owned()),
    }
}

fn converged(name: &str, failure: Option<String>, display: &mut Display) -> Verdict {
    if failure.is_none() || !display.is_of_stack() {
        display.verify(&format!("Service {name} converged"));
    }
    match failure {
        Some(reason) => Verdict::Failed(format!("service rolled back: {reason}")),
        None => Verdict::Done,
    }
}

/// Returns the progress of a service that is not a job.
fn measure(service: &Service, tasks: &[Task]) -> Progress {
    let by_slot = representative_tasks(tasks);
    let total = match service.spec.mode.kind() {
        ModeKind::Replicated { replicas } => replicas,
        ModeKind::Global | ModeKind::ReplicatedJob { .. } | ModeKind::GlobalJob => {
            let counted = service
                .service_status
                .as_ref()
                .map_or(0, |status| status.desired_tasks);
            counted.max(by_slot.len() as u64)
        }
    };

    let running = by_slot
        .values()
        .filter(|task| task.status.state == TaskState::Running || is_done(task))
        .count() as u64;
    // With fewer replicas than slots, the slot that failed may be about to be removed.
    let final_error = by_slot
        .values()
        .find(|task| is_retired(task) && !is_done(task) && by_slot.len() as u64 <= total)
        .map(|task| task.status.err.clone());

    let exited = tasks
        .iter()
        .filter(|task| matches!(task.status.state, TaskState::Complete | TaskState::Failed));
    let last_exited = newest_by_slot(exited);
    let mut slots = BTreeMap::new();
    for (key, task) in by_slot {
        let remark = slot_remark(task, last_exited.get(&key).copied());
        slots.insert(slot_name(task), (task.status.state, remark));
    }

    Progress {
        summary: vec![format!("overall progress: {running} out of {total} tasks")],
        total,
        running,
        final_error,
        wait: wait_of(service).to_owned(),
        slots,
    }
}

/// Returns one task per slot: the one with a desired state up to running, and of two the more advanced one. A slot
/// without such a task is represented by its newest task, if that may be its last.
fn representative_tasks(tasks: &[Task]) -> BTreeMap<String, &Task> {
    let mut by_slot: BTreeMap<String, &Task> = BTreeMap::new();
    for task in tasks.iter().filter(|task| !is_retired(task)) {
        let best = by_slot.entry(slot_key(task)).or_insert(task);
        if task.status.state <= TaskState::Running && task.status.state > best.status.state {
            *best = task;
        }
    }

    for (key, task) in newest_by_slot(tasks.iter()) {
        if may_be_last(task) {
            by_slot.entry(key).or_insert(task);
        }
    }
    by_slot
}

fn is_retired(task: &Task) -> bool {
    task.desired_state > TaskState::Running
}

fn is_done(task: &Task) -> bool {
    is_retired(task) && task.status.state == TaskState::Complete
}

/// Returns the remark on a task. If it has none and is not running yet, says how its `predecessor` exited.
fn slot_remark(task: &Task, predecessor: Option<&Task>) -> String {
    let remark = remark(task);
    if !remark.is_empty() || task.status.state >= TaskState::Running {
        return remark.to_owned();
    }

    match predecessor.map(|predecessor| &*predecessor.status.err) {
        Some("") => "the previous task exited with status 0".to_owned(),
        Some(error) => format!("the previous task failed: {error}"),
        None => String::new(),
    }
}

/// Returns true if all new tasks of a guarded update serve.
pub(crate) fn is_watched(service: &Service) -> bool {
    wait_of(service).starts_with(UpdateMessage::WATCHING)
}

/// Returns what the update of a service is waiting for; empty if it does not report that.
fn wait_of(service: &Service) -> &str {
    let update = service.update_status.as_ref();
    match update.and_then(|update| UpdateMessage::parse(&update.message)) {
        Some(UpdateMessage::InProgress { reason }) => reason,
        Some(UpdateMessage::Failed { .. }) | None => "",
    }
}

/// Returns the newest of these tasks for each slot. One that has outlived its successor counts as newer.
pub(crate) fn newest_by_slot<'a>(
    tasks: impl Iterator<Item = &'a Task>,
) -> BTreeMap<String, &'a Task> {
    let mut newest: BTreeMap<String, &Task> = BTreeMap::new();
    for task in tasks {
        let known = newest.entry(slot_key(task)).or_insert(task);
        if (!is_retired(task), &task.created_at) > (!is_retired(known), &known.created_at) {
            *known = task;
        }
    }
    newest
}

/// Returns true if a task has exited on its own, and its restart policy does not guarantee a successor.
fn may_be_last(task: &Task) -> bool {
    let policy = &task.spec.restart_policy;
    let has_limit = policy.condition == RestartCondition::None || policy.max_attempts > 0;
    task.desired_state == TaskState::Shutdown
        && match task.status.state {
            TaskState::Complete => has_limit || policy.condition == RestartCondition::OnFailure,
            TaskState::Failed => has_limit,
            _ => false,
        }
}

/// Returns what a user who waits for a task wants to know: its error, or the progress of its image pull.
pub(crate) fn remark(task: &Task) -> &str {
    let is_pulled = task.status.state == TaskState::Preparing
        && task.status.message != TaskState::Preparing.name();
    if task.status.err.is_empty() && is_pulled {
        &task.status.message
    } else {
        &task.status.err
    }
}

/// Returns a key that identifies a slot and sorts slots by number.
fn slot_key(task: &Task) -> String {
    match task.slot {
        Some(slot) => format!("{slot:09}"),
        None => task.node_id.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;

    fn task(slot: u64, desired: &str, state: &str, error: &str) -> Task {
        read_value(json!({"ID": "x", "Slot": slot, "DesiredState": desired,
            "Status": {"State": state, "Err": error}}))
        .unwrap()
    }

    #[test]
    fn a_change_of_the_tasks_ends_a_pause() {
        let service = |state: &str, image: &str, replicas: u64| -> Service {
            let template = json!({"ContainerSpec": {"Image": image}});
            read_value(json!({"ID": "s", "UpdateStatus": {"State": state},
                "Spec": {"TaskTemplate": template, "Mode": {"Replicated": {"Replicas": replicas}}}}))
            .unwrap()
        };
        for (state, image, want) in [
            ("paused", "a", Intent::WhilePaused),
            ("rollback_paused", "a", Intent::WhilePaused),
            ("paused", "b", Intent::Update),
            ("completed", "a", Intent::Update),
        ] {
            let spec = service(state, image, 5).spec;
            assert_eq!(
                Intent::of_write(&spec, &service(state, "a", 3)),
                want,
                "{state}, {image}"
            );
        }
    }

    #[test]
    fn a_change_of_volumes_does_not_fail_by_an_earlier_update() {
        for state in ["rollback_completed", "paused", "rollback_paused"] {
            let service: Service = read_value(json!({"ID": "s", "UpdateStatus": {"State": state},
                "Spec": {"Mode": {"Replicated": {"Replicas": 1}}}}))
            .unwrap();
            let verdict = |intent| {
                let changed = Changed {
                    id: "s".to_owned(),
                    name: "db".to_owned(),
                    intent,
                };
                let tasks = [task(1, "running", "running", "")];
                Convergence::default().observe(&changed, &service, &tasks, &mut Display::Silent)
            };

            assert!(
                matches!(verdict(Intent::Update), Verdict::Failed(_)),
                "{state}"
            );
            assert!(
                matches!(verdict(Intent::of_volume_change(&service)), Verdict::Done),
                "{state}"
            );
        }
    }

    #[test]
    fn one_task_counts_per_slot() {
        let service =
            read_value(json!({"ID": "s", "Spec": {"Mode": {"Replicated": {"Replicas": 3}}}}))
                .unwrap();
        let tasks = [
            task(1, "running", "running", ""),
            task(1, "running", "starting", ""),
            task(1, "shutdown", "running", ""),
            task(2, "running", "pending", "no suitable node"),
            task(4, "shutdown", "running", ""),
        ];
        let progress = measure(&service, &tasks);
        assert_eq!((progress.running, progress.total), (1, 3));
        assert_eq!(progress.slots["2"].1, "no suitable node");
        assert_eq!(progress.slots.len(), 2);
    }

    #[test]
    fn a_task_that_is_not_started_again_ends_the_wait() {
        let service =
            read_value(json!({"ID": "s", "Spec": {"Mode": {"Replicated": {"Replicas": 1}}}}))
                .unwrap();
        for (condition, states, want) in [
            ("none", &[("shutdown", "complete")][..], (1, false)),
            ("none", &[("shutdown", "failed")], (0, true)),
            (
                "on-failure",
                &[("shutdown", "failed"), ("shutdown", "complete")],
                (1, false),
            ),
            (
                "on-failure",
                &[("shutdown", "failed"), ("ready", "preparing")],
                (0, false),
            ),
            (
                "on-failure",
                &[("shutdown", "failed"), ("shutdown", "shutdown")],
                (0, false),
            ),
            ("on-failure", &[("shutdown", "failed")], (0, false)),
            ("none", &[("shutdown", "rejected")], (0, false)),
            ("none", &[("remove", "complete")], (0, false)),
            ("any", &[("shutdown", "complete")], (0, false)),
        ] {
            let of = |(second, (desired, state)): (usize, &(&str, &str))| Task {
                created_at: format!("2026-01-01T00:00:0{second}.000000000Z"),
                spec: read_value(json!({"RestartPolicy": {"Condition": condition}})).unwrap(),
                ..task(1, desired, state, "")
            };
            let progress = measure(
                &service,
                &states.iter().enumerate().map(of).collect::<Vec<_>>(),
            );
            assert_eq!(
                (progress.running, progress.final_error.is_some()),
                want,
                "{condition}: {states:?}"
            );
        }
    }

    #[test]
    fn a_task_that_starts_again_shows_how_the_one_before_it_ended() {
        let service =
            read_value(json!({"ID": "s", "Spec": {"Mode": {"Replicated": {"Replicas": 3}}}}))
                .unwrap();
        let tasks = [
            task(1, "ready", "ready", ""),
            task(1, "shutdown", "failed", "exit 3"),
            task(2, "ready", "ready", ""),
            task(2, "shutdown", "complete", ""),
            task(3, "running", "running", ""),
            task(3, "shutdown", "failed", "exit 3"),
        ];
        let remarks: Vec<String> = measure(&service, &tasks)
            .slots
            .into_values()
            .map(|(_, remark)| remark)
            .collect();
        assert_eq!(
            remarks,
            [
                "the previous task failed: exit 3",
                "the previous task exited with status 0",
                ""
            ]
        );
    }
}
