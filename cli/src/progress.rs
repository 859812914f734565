//! Waits until a service has converged and shows the progress. Source: docker/cli, `command/service/progress`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{CompletedRollback, Service, Task, UpdateMessage};
use shoal_protocol::spec::guard::START_TIMEOUT;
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
/// Upper bound on the services that are asked for at the same time. A daemon serves a limited number of requests.
const REQUESTS_MAX: usize = 16;
/// Time for which the daemon may be unreachable during a wait, as when it restarts.
const OUTAGE_MAX: Duration = Duration::from_secs(20);
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Default time for which all tasks have to run before the service counts as converged.
const MONITOR_DEFAULT: Duration = Duration::from_secs(5);

/// The state of a service's tasks at one point in time.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    /// Lines that sum up the progress.
    summary: Vec<String>,
    /// Number of desired tasks.
    total: u64,
    /// Number of tasks that run, or have done their work and are not started again.
    running: u64,
    /// The error of a task that has failed and is not started again.
    final_error: Option<String>,
    /// What the update waits for; empty if it does not say.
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
    /// A change that replaces no task, while an update is paused. That stays paused, so the tasks are of two versions.
    WhilePaused,
}

impl Intent {
    /// Returns what a write of `spec` asks for. `service` is as it was before.
    pub(crate) fn of_write(spec: &ServiceSpec, service: &Service) -> Self {
        let state = service.update_status.as_ref().map(|update| update.state);
        match state {
            Some(UpdateState::Paused | UpdateState::RollbackPaused)
                if spec.has_same_tasks(&service.spec) =>
            {
                Self::WhilePaused
            }
            _ => Self::Update,
        }
    }
}

/// Waits until the service has converged, cannot converge, or the user interrupts, which does not stop the update. An
/// update that was rolled back is an error, even though the service then runs well.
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

/// Waits for the services of a stack as [`wait`] does, for all at the same time, and until the watchdog gives up.
pub(crate) async fn wait_for_stack<'a>(
    client: &Client,
    services: &'a [Changed],
    watchdog: &Watchdog,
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
    let is_interrupted = tokio::select! {
        () = async { while let Some(failure) = waits.next().await { failures.extend(failure) } } => false,
        _ = tokio::signal::ctrl_c() => true,
    };
    drop(waits);
    displays.iter_mut().for_each(Display::finish);
    StackOutcome {
        failures,
        is_interrupted,
    }
}

/// Reads a service and the tasks that count for its change.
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
    Ok((
        service,
        client.get(&format!("/tasks?{}", query(&filters))).await?,
    ))
}

/// Reads a service as [`read`] does. The update continues while the daemon restarts, so that does not end the wait.
async fn read_through_restart(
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
        observations.has_own_limit =
            service.spec.labels.contains_key(START_TIMEOUT) && is_updating(&service);
        let verdict = match service.spec.mode.is_job() {
            true if service.schedule().is_some() => Verdict::Done, // a change starts no run
            true => show_job(&service, &tasks, display),
            false => convergence.observe(changed, &service, &tasks, display),
        };
        let failure = match verdict {
            Verdict::Done => return Ok(()),
            Verdict::Failed(reason) => Some(reason),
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

/// What earlier polls have shown of a service that is no job.
#[derive(Default)]
struct Convergence {
    /// The time since which all tasks run.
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
        let name = &changed.name;
        let intent = changed.intent;
        let progress = measure(service, tasks);
        let update = service.update_status.as_ref();
        let state = update.map(|update| update.state);
        let message = update.map_or("", |update| update.message.as_str());
        let is_updating = is_updating(service);
        let all_run = progress.running == progress.total && !is_updating;
        display.show(&progress);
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
            // The update itself has already watched its tasks for the monitor period.
            Some(UpdateState::Completed | UpdateState::RollbackCompleted)
                if all_run && progress.total > 0 =>
            {
                return converged(
                    name,
                    self.rollback_reason
                        .take()
                        .or_else(|| rolled_back(state, intent, message)),
                    display,
                );
            }
            _ => {}
        }
        if let Some(error) = progress.final_error.filter(|_| !is_updating) {
            return Verdict::Failed(format!(
                "a task has failed, and its restart policy starts no other: {error}"
            ));
        }
        if all_run {
            let since = *self.running_since.get_or_insert_with(Instant::now);
            let Some(left) = monitor(service, state)
                .checked_sub(since.elapsed())
                .filter(|left| !left.is_zero())
            else {
                return converged(name, self.rollback_reason.take(), display);
            };
            let seconds = left.as_secs_f64().ceil();
            display.verify(&format!(
                "Waiting {seconds} seconds to verify that tasks are stable..."
            ));
        } else if self.running_since.take().is_some() {
            display.verify("Detected task failure");
        }
        Verdict::InProgress
    }
}

/// Returns how far the present run of a job is.
pub(crate) fn job_verdict(service: &Service, tasks: &[Task]) -> Verdict {
    jobs::measure(service, tasks).1
}

/// Returns the time for which new tasks are watched.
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

/// Returns why an update was rolled back, if that is over already: without a task to replace it may be over before it
/// was seen.
fn rolled_back(state: Option<UpdateState>, intent: Intent, message: &str) -> Option<String> {
    let is_unexpected = state == Some(UpdateState::RollbackCompleted) && intent == Intent::Update;
    is_unexpected.then(|| match CompletedRollback::parse(message) {
        CompletedRollback::AfterFailure(reason) => reason.to_owned(),
        CompletedRollback::Unexplained => message.to_owned(),
    })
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

/// Counts one task per slot: the one with a desired state up to running. If there are two, the one that has got further
/// counts.
fn measure(service: &Service, tasks: &[Task]) -> Progress {
    let mut by_slot: BTreeMap<String, &Task> = BTreeMap::new();
    for task in tasks
        .iter()
        .filter(|task| task.desired_state <= TaskState::Running)
    {
        let best = by_slot.entry(slot_key(task)).or_insert(task);
        if task.status.state <= TaskState::Running && task.status.state > best.status.state {
            *best = task;
        }
    }
    for task in newest_by_slot(tasks.iter())
        .into_values()
        .filter(|task| may_be_last(task))
    {
        by_slot.entry(slot_key(task)).or_insert(task);
    }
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
    let is_retired = |task: &Task| task.desired_state > TaskState::Running;
    let is_done = |task: &Task| is_retired(task) && task.status.state == TaskState::Complete;
    let running = by_slot
        .values()
        .filter(|task| task.status.state == TaskState::Running || is_done(task))
        .count() as u64;
    // With fewer replicas than slots, the one that failed may be about to go.
    let final_error = by_slot
        .values()
        .find(|task| is_retired(task) && !is_done(task) && by_slot.len() as u64 <= total);
    let final_error = final_error.map(|task| task.status.err.clone());
    let summary = vec![format!("overall progress: {running} out of {total} tasks")];
    let ended = newest_by_slot(
        tasks
            .iter()
            .filter(|task| matches!(task.status.state, TaskState::Complete | TaskState::Failed)),
    );
    let shown = |task: &Task| {
        let before = ended
            .get(&slot_key(task))
            .filter(|_| task.status.state < TaskState::Running);
        let remark = match (remark(task), before.map(|before| &*before.status.err)) {
            ("", Some("")) => "the task before it has ended with status 0".to_owned(),
            ("", Some(error)) => format!("the task before it has failed: {error}"),
            (remark, _) => remark.to_owned(),
        };
        (slot_name(task), (task.status.state, remark))
    };
    Progress {
        summary,
        total,
        running,
        final_error,
        wait: wait_of(service).to_owned(),
        slots: by_slot.into_values().map(shown).collect(),
    }
}

/// Returns what the update of a service waits for; empty if it does not say.
fn wait_of(service: &Service) -> &str {
    let update = service.update_status.as_ref();
    match update.and_then(|update| UpdateMessage::parse(&update.message)) {
        Some(UpdateMessage::InProgress { reason }) => reason,
        Some(UpdateMessage::Failed { .. }) | None => "",
    }
}

/// Returns the newest of these tasks for each slot.
pub(crate) fn newest_by_slot<'a>(
    tasks: impl Iterator<Item = &'a Task>,
) -> BTreeMap<String, &'a Task> {
    let mut newest: BTreeMap<String, &Task> = BTreeMap::new();
    for task in tasks {
        let known = newest.entry(slot_key(task)).or_insert(task);
        if task.created_at > known.created_at {
            *known = task;
        }
    }
    newest
}

/// Returns true if a task has ended by itself, and its restart policy allows that no other one follows it.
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

/// Returns what a user who waits for a task wants to know: its error, or how far its image is.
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
    task.slot
        .map_or_else(|| task.node_id.clone(), |slot| format!("{slot:09}"))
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
                "the task before it has failed: exit 3",
                "the task before it has ended with status 0",
                ""
            ]
        );
    }
}
