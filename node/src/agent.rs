//! The task agent's I/O: calls the container driver as `shoal-control` decides, with one worker per task and a timeout
//! per call.
//!
//! Calls for one task run in order, and each gets exactly one report. A container's exit is reported when it happens,
//! which is before the report of the stop that caused it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use shoal_containers::clock::wall_now;
use shoal_containers::driver::secrets::{FileError, TaskFiles};
use shoal_containers::driver::{Driver, DriverError, Exit, FailedCheck, HealthReport, shortened};
use shoal_control::core::AccessError;
use shoal_control::limits::backoff;
use shoal_control::storage::images::spares::Spare;
use shoal_control::task::health::HealthStatus;
use shoal_control::task::{ContainerPlan, DriverCall, DriverReport, PreStop, Running};
use shoal_protocol::TaskId;
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::spec::templates::volume_names;
use shoal_protocol::spec::{Mount, ServiceSpec};
use shoal_volumes::standby::Standby;
use tokio::sync::{AcquireError, Semaphore, mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::Instrument;

use self::failed_checks::FailedChecks;
pub use self::image_pull::BuiltImages;
use crate::connection_tracker::ConnectionTracker;

mod connection_drain;
mod failed_checks;
mod image_pull;
mod log_archiving;
mod port_probe;
mod preflight;

/// Timeouts for driver calls. A call that takes longer is reported as failed.
#[derive(Debug, Clone, Copy)]
struct Timeouts {
    /// Preparing may copy an image's files into volumes.
    prepare: Duration,
    /// Starting takes milliseconds unless the node is overloaded.
    start: Duration,
    /// Time that a stop may take in addition to the grace period of its task.
    stop_extra: Duration,
    /// Removing takes milliseconds, too.
    remove: Duration,
}

const TIMEOUTS: Timeouts = Timeouts {
    prepare: Duration::from_mins(5),
    start: Duration::from_secs(60),
    stop_extra: Duration::from_secs(30),
    remove: Duration::from_secs(60),
};

/// Upper bound on containers that are prepared concurrently, and on those that are started concurrently. The rest wait,
/// so that a hundred tasks do not stall a node.
pub const CONCURRENCY_MAX: usize = 4;

/// Upper bound on queued calls for one task. The agent never has more than one outstanding, so exceeding this is a bug
/// in the caller, and the call is reported as failed.
pub const CALLS_MAX: usize = 4;

/// How long the report of a stop waits for the container's exit to be reported first.
const EXIT_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Backoff for watching a container's exit or health again after the engine dropped the request.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Interval for polling a container's process while its engine is unreachable.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Interval for polling the progress of a pull. Faster pulls report no progress.
const PULL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Exit code of a container that disappeared. It was probably killed.
const VANISHED_CODE: i32 = 137;

/// The shell around a driver.
pub struct Agent;

impl Agent {
    /// Starts the agent and returns its handle. A task's connections in `tracker` are drained before it is stopped, and
    /// `volumes` must grant access to its data before it is prepared. Workers wait while `reports` is full. Dropping
    /// the last handle cancels all work and leaves the containers running.
    pub fn spawn(
        driver: Arc<dyn Driver>,
        files: TaskFiles,
        volumes: Option<Arc<Standby>>,
        built_images: Option<Arc<dyn BuiltImages>>,
        tracker: Arc<ConnectionTracker>,
        reports: mpsc::Sender<(TaskId, DriverReport)>,
    ) -> AgentHandle {
        Self::spawn_with(
            driver,
            files,
            volumes,
            built_images,
            tracker,
            reports,
            TIMEOUTS,
        )
    }

    fn spawn_with(
        driver: Arc<dyn Driver>,
        files: TaskFiles,
        volumes: Option<Arc<Standby>>,
        built_images: Option<Arc<dyn BuiltImages>>,
        tracker: Arc<ConnectionTracker>,
        reports: mpsc::Sender<(TaskId, DriverReport)>,
        timeouts: Timeouts,
    ) -> AgentHandle {
        let cancelled = CancellationToken::new();
        let shared = Arc::new(Shared {
            driver,
            files,
            volumes,
            built_images: built_images.map(tokio::sync::Mutex::new),
            tracker,
            timeouts,
            reports,
            prepares: Semaphore::new(CONCURRENCY_MAX),
            starts: Semaphore::new(CONCURRENCY_MAX),
            cancelled: cancelled.clone(),
            tasks: Mutex::default(),
            archiver: OnceLock::new(),
            failed_checks: FailedChecks::default(),
        });

        AgentHandle {
            shared,
            _guard: Arc::new(cancelled.drop_guard()),
        }
    }
}

/// A handle for driver calls. Must be used within a Tokio runtime.
#[derive(Clone)]
pub struct AgentHandle {
    shared: Arc<Shared>,
    _guard: Arc<DropGuard>,
}

struct Shared {
    driver: Arc<dyn Driver>,
    files: TaskFiles,
    /// `None` if the driver supports no volumes. A task waits for those that are being moved or promoted.
    volumes: Option<Arc<Standby>>,
    /// Locked during a download, so that the replicas of a service download their image once.
    built_images: Option<tokio::sync::Mutex<Arc<dyn BuiltImages>>>,
    tracker: Arc<ConnectionTracker>,
    timeouts: Timeouts,
    reports: mpsc::Sender<(TaskId, DriverReport)>,
    prepares: Semaphore,
    starts: Semaphore,
    cancelled: CancellationToken,
    tasks: Mutex<Tasks>,
    archiver: OnceLock<log_archiving::Archiver>,
    failed_checks: FailedChecks,
}

#[derive(Default)]
struct Tasks {
    /// The tasks that have a worker.
    workers: BTreeMap<TaskId, Worker>,
    /// The containers whose exit is awaited.
    watched: BTreeMap<TaskId, ExitWatch>,
}

#[derive(Default)]
struct Worker {
    /// Queued calls, excluding the one in progress.
    calls: VecDeque<DriverCall>,
    /// Cancelled when the task is no longer wanted, which aborts its pull.
    unwanted: CancellationToken,
}

struct ExitWatch {
    exit_reported: watch::Receiver<bool>,
    /// False from just before the container's secrets and configs are removed.
    has_files: bool,
    cancelled: CancellationToken,
}

impl AgentHandle {
    /// Queues a call behind the earlier ones for the same task.
    pub fn call(&self, task: TaskId, call: DriverCall) {
        if let DriverCall::ProbePort { address, pid } = call {
            let shared = Arc::clone(&self.shared);
            tokio::spawn(async move {
                let state = port_probe::run(address, pid).await;
                shared.report(task, DriverReport::PortProbed(state)).await;
            });
            return;
        }

        if let DriverCall::ScanPorts { pid } = call {
            let shared = Arc::clone(&self.shared);
            tokio::spawn(async move {
                let listeners = port_probe::scan(pid).await;
                shared
                    .report(task, DriverReport::PortsScanned(listeners))
                    .await;
            });
            return;
        }

        let mut tasks = self.shared.lock();
        if matches!(call, DriverCall::CancelPull(_)) {
            if let Some(worker) = tasks.workers.get(&task) {
                worker.unwanted.cancel();
            }
            return;
        }

        match tasks.workers.get_mut(&task) {
            Some(worker) if worker.calls.len() < CALLS_MAX => worker.calls.push_back(call),
            Some(worker) => {
                tracing::error!(%task, waiting = worker.calls.len(), "too many driver calls for one task");
                let shared = Arc::clone(&self.shared);
                let error = "too many driver calls are queued".to_owned();
                tokio::spawn(
                    async move { shared.report(task, DriverReport::Failed { error }).await },
                );
            }
            None => {
                let worker = Worker {
                    calls: VecDeque::from([call]),
                    ..Worker::default()
                };
                tasks.workers.insert(task, worker);

                let shared = Arc::clone(&self.shared);
                tokio::spawn(async move {
                    let cancelled = shared.cancelled.clone();
                    let worker = shared
                        .run_worker(task)
                        .instrument(tracing::info_span!(parent: None, "task", id = %task.short()));
                    cancelled.run_until_cancelled(worker).await;
                });
            }
        }
    }

    /// Refuses further creates and starts, and waits for those in progress. Cancelling them is not enough: the engine
    /// might still complete the call and leak a container.
    pub async fn finish(&self) {
        let Shared {
            prepares,
            starts,
            timeouts,
            ..
        } = &*self.shared;

        for (semaphore, limit) in [(prepares, timeouts.prepare), (starts, timeouts.start)] {
            let permits =
                tokio::time::timeout(limit, semaphore.acquire_many(CONCURRENCY_MAX as u32)).await;
            if permits.is_err() {
                tracing::warn!("containers are still being created or started");
            }
            semaphore.close();
            drop(permits); // after closing, or queued calls would get the permits
        }
    }

    /// Pulls a spare image, which no task on this node uses, unless it is already present.
    pub async fn keep_image(&self, spare: &Spare) -> Result<(), FileError> {
        self.shared
            .ensure_image(spare.task, &spare.container)
            .await
            .map(drop)
    }

    /// Cancels all work and all reports permanently. The next daemon process rediscovers the state of the containers.
    pub fn abandon(&self) {
        self.shared.cancelled.cancel();
    }

    /// Returns why a task of a service could not start here. `pull_error` is why the pull of its spare image failed.
    pub async fn find_obstacle(
        &self,
        spec: &ServiceSpec,
        pull_error: Option<&str>,
    ) -> Option<String> {
        self.shared.find_obstacle(spec, pull_error).await
    }

    /// Returns the check that made a task's container unhealthy, or keeps it from starting, if this daemon has seen it.
    pub async fn failed_check(&self, task: TaskId) -> Option<FailedCheck> {
        let starting = self.shared.check_while_starting(task).await;
        starting.or_else(|| self.shared.failed_checks.of(task))
    }

    /// Watches a container that is already running.
    pub fn adopt(&self, task: TaskId) {
        self.shared.watch(task);
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Tasks> {
        self.tasks.lock()
    }

    async fn report(&self, task: TaskId, report: DriverReport) {
        tracing::debug!(%task, ?report, "driver report");
        if self.reports.send((task, report)).await.is_err() {
            tracing::debug!(%task, "driver report dropped because its receiver is gone");
        }
    }

    async fn run_worker(self: &Arc<Self>, task: TaskId) {
        while let Some(call) = self.next_call(task) {
            let report = self.perform(task, call).await;
            let started = matches!(report, DriverReport::Started(_));
            self.report(task, report).await;
            if started {
                self.watch(task); // after the report, so that the exit is never reported before the start
            }
        }
    }

    fn next_call(&self, task: TaskId) -> Option<DriverCall> {
        let mut tasks = self.lock();
        let call = tasks
            .workers
            .get_mut(&task)
            .and_then(|worker| worker.calls.pop_front());
        if call.is_none() {
            tasks.workers.remove(&task);
        }
        call
    }

    async fn perform(self: &Arc<Self>, task: TaskId, call: DriverCall) -> DriverReport {
        match call {
            DriverCall::Check { plan, new_ports } => self.preflight(*plan, &new_ports).await,
            DriverCall::Prepare(plan) => match self.prepare(&plan).await {
                Ok(container_id) => DriverReport::Prepared { container_id },
                Err(error) => self.report_for_prepare_error(task, error),
            },
            DriverCall::Start(task) => self.perform_start(task).await,
            DriverCall::Stop {
                task,
                grace,
                pre_stop,
            } => self.perform_stop(task, grace, pre_stop).await,
            DriverCall::Remove(task) => self.perform_remove(task).await,
            DriverCall::ProbePort { .. }
            | DriverCall::ScanPorts { .. }
            | DriverCall::CancelPull(_) => {
                unreachable!("it is never queued")
            }
        }
    }

    async fn perform_start(&self, task: TaskId) -> DriverReport {
        let running = match self.start(task).await {
            Ok(running) => running,
            Err(error) => {
                self.files.remove(task);
                return failure_report(task, "start", &error);
            }
        };

        if let Some(volumes) = &self.volumes {
            volumes.moves().refresh();
        }
        DriverReport::Started(running)
    }

    async fn perform_stop(&self, task: TaskId, grace: Duration, pre_stop: PreStop) -> DriverReport {
        // `guard` is held until the container has exited. Meanwhile, connections from nodes that do not know of the
        // stop yet are refused, and those nodes try another task.
        let drain = pre_stop.drain;
        let (guard, ()) = tokio::join!(
            self.tracker.drain(task, drain),
            connection_drain::wait(pre_stop)
        );
        if guard.remaining > 0 && !drain.is_zero() {
            tracing::info!(
                %task,
                connections = guard.remaining,
                ?drain,
                "stopping task although it still has connections"
            );
        }

        if let Some(check) = self.check_while_starting(task).await {
            self.failed_checks.add(task, check);
        }

        let limit = grace.saturating_add(self.timeouts.stop_extra);
        match with_timeout(limit, "stop", self.driver.stop(task)).await {
            Ok(()) | Err(DriverError::NoSuchTask(_)) => {
                self.wait_for_exit_report(task).await;
                DriverReport::Stopped
            }
            Err(error) => failure_report(task, "stop", &error),
        }
    }

    async fn perform_remove(&self, task: TaskId) -> DriverReport {
        // The log is removed with the container, so it is archived first.
        if let Some(archiver) = self.archiver.get() {
            archiver.archive(&*self.driver, task).await;
        }

        match with_timeout(self.timeouts.remove, "remove", self.driver.remove(task)).await {
            Ok(()) | Err(DriverError::NoSuchTask(_)) => {
                if let Some(watched) = self.lock().watched.remove(&task) {
                    watched.cancelled.cancel();
                }
                self.files.remove(task);
                DriverReport::Removed
            }
            Err(error) => failure_report(task, "remove", &error),
        }
    }

    fn report_for_prepare_error(&self, task: TaskId, error: FileError) -> DriverReport {
        match error {
            FileError::Withheld(AccessError::NotYet(reason)) => {
                tracing::debug!(%task, reason, "task cannot be prepared yet");
                DriverReport::RetryLater { reason }
            }
            FileError::Withheld(AccessError::Refused(error)) => {
                tracing::warn!(%task, error, "failed to prepare task");
                DriverReport::Rejected { error }
            }
            FileError::Memory(error) => {
                self.files.remove(task);
                failure_report(task, "prepare", &error)
            }
        }
    }

    async fn prepare(&self, plan: &ContainerPlan) -> Result<String, FileError> {
        let ContainerPlan {
            task,
            service,
            name,
            ..
        } = plan;
        tracing::debug!(%task, %service, name, image = plan.spec.image, "preparing a task");
        let image = self.ensure_image(plan.task, &plan.spec).await?;

        let mut names = volume_names(&plan.spec.mounts, &plan.context);
        names.extend(self.guarded_image_volumes(plan));
        let has_volumes = !names.is_empty() || plan.spec.mounts.iter().any(Mount::is_named_volume);
        let mut plan = plan.clone();
        let _admission = match &self.volumes {
            Some(volumes) if has_volumes => {
                // A rejected task would be retried forever, and its run would never fail.
                if let Some(reason) = volumes.refuses_backup(*service, &plan.spec).await {
                    return Err(DriverError::Invalid(reason).into());
                }
                Some(volumes.admit_task(*service, names, &mut plan.spec).await?)
            }
            Some(_) | None => None,
        };

        let mut plan = self.files.provide(&plan).await?;
        plan.spec.image = image;

        let _permit = self.prepares.acquire().await.map_err(closed_error)?;
        Ok(with_timeout(self.timeouts.prepare, "prepare", self.driver.prepare(&plan)).await?)
    }

    /// Returns the volumes of a task's image that are being moved or have a standby.
    fn guarded_image_volumes(&self, plan: &ContainerPlan) -> BTreeSet<String> {
        let labels = &plan.context.service_labels;
        let owner = Owner::of_slot(plan.service, &plan.service_name, labels, plan.slot);
        match (&self.volumes, owner) {
            (Some(volumes), Some(owner)) => volumes.moves().guarded_image_volumes(&owner),
            (None, _) | (_, None) => BTreeSet::new(),
        }
    }

    async fn start(&self, task: TaskId) -> Result<Running, DriverError> {
        let _permit = self.starts.acquire().await.map_err(closed_error)?;
        if let Some(volumes) = &self.volumes {
            let admit = async {
                let admitted = volumes.admit_start(task).await;
                admitted.map_err(|error| DriverError::Refused(error.to_string()))
            };
            with_timeout(self.timeouts.start, "start", admit).await?;
        }
        with_timeout(self.timeouts.start, "start", self.driver.start(task)).await
    }

    async fn wait_for_exit_report(&self, task: TaskId) {
        let exit_reported = self
            .lock()
            .watched
            .get(&task)
            .map(|watched| watched.exit_reported.clone());
        let Some(mut exit_reported) = exit_reported else {
            return;
        };

        let reported = exit_reported.wait_for(|is_reported| *is_reported);
        if tokio::time::timeout(EXIT_REPORT_TIMEOUT, reported)
            .await
            .is_err()
        {
            tracing::warn!(%task, "container stopped, but the driver did not report its exit");
        }
    }

    /// Starts to report a container's health and exit, unless it is already being watched.
    fn watch(self: &Arc<Self>, task: TaskId) {
        let mut tasks = self.lock();
        let is_watched = tasks
            .watched
            .get(&task)
            .is_some_and(|watched| !*watched.exit_reported.borrow());
        if is_watched {
            return;
        }

        let (sender, exit_reported) = watch::channel(false);
        let cancelled = self.cancelled.child_token();
        let watched = ExitWatch {
            exit_reported,
            has_files: true,
            cancelled: cancelled.clone(),
        };
        tasks.watched.insert(task, watched);

        let shared = Arc::clone(self);
        tokio::spawn(async move {
            cancelled
                .run_until_cancelled(shared.watch_until_exit(task, &sender))
                .await;
        });
    }

    /// Reports a container's health until it exits, then reports the exit and sets `exit_reported`.
    async fn watch_until_exit(&self, task: TaskId, exit_reported: &watch::Sender<bool>) {
        let Exit { code, error } = tokio::select! {
            exit = self.wait_for_exit(task) => exit,
            never = self.watch_health(task) => match never {},
        };

        if let Some(watched) = self.lock().watched.get_mut(&task) {
            watched.has_files = false;
        }
        self.files.remove(task);
        self.tracker.notify_exit(task);
        self.report(task, DriverReport::Exited { code, error })
            .await;
        exit_reported.send_replace(true);
    }

    /// Reports every change of a container's health status. Never returns.
    async fn watch_health(&self, task: TaskId) -> ! {
        let mut last_status = None;
        let mut retries = 0;

        loop {
            match self.driver.health(task, last_status).await {
                Ok(Some(HealthReport { status, output })) => {
                    last_status = Some(status);
                    retries = 0;

                    let output = self.files.mask_secrets(task, &output);
                    if status == HealthStatus::Unhealthy {
                        let check = FailedCheck {
                            time: wall_now(),
                            output: output.clone(),
                            is_fatal: true,
                        };
                        self.failed_checks.add(task, check);
                    }
                    self.report(task, DriverReport::Health { status, output })
                        .await;
                }
                Ok(None) => future::pending().await,
                Err(error) => {
                    // If the container has exited, `wait` reports it.
                    tracing::debug!(
                        %task,
                        error = error_chain(&error),
                        "failed to read a container's health; retrying"
                    );
                    tokio::time::sleep(backoff::exponential(BACKOFF_MIN, BACKOFF_MAX, retries))
                        .await;
                    retries = retries.saturating_add(1);
                }
            }
        }
    }

    /// Waits until a container's process has exited, without asking its engine.
    async fn wait_for_process_exit(&self, task: TaskId) {
        while !self.driver.has_exited(task) {
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    /// Waits for a container's exit. Retries across engine restarts, because the engine remembers the exit code.
    async fn wait_for_exit(&self, task: TaskId) -> Exit {
        let mut retries = 0;
        loop {
            match self.driver.wait(task).await {
                Ok(exit) => return exit,
                Err(DriverError::NoSuchTask(_)) => {
                    return Exit {
                        code: VANISHED_CODE,
                        error: "its container was removed".to_owned(),
                    };
                }
                Err(
                    error @ (DriverError::NoSuchImage { .. }
                    | DriverError::NotPulled { .. }
                    | DriverError::Refused(_)
                    | DriverError::Invalid(_)
                    | DriverError::CannotExecute { .. }
                    | DriverError::Full { .. }
                    | DriverError::Failed { .. }),
                ) => {
                    tracing::debug!(%task, error = error_chain(&error), "failed to wait for a container; retrying");
                    let delay = backoff::exponential(BACKOFF_MIN, BACKOFF_MAX, retries);

                    // Most containers die with their engine, which takes seconds to restart and report their exit.
                    let exited =
                        tokio::time::timeout(delay, self.wait_for_process_exit(task)).await;
                    if exited.is_ok() {
                        self.report(task, DriverReport::Lost).await;
                        tokio::time::sleep(delay).await;
                    }
                    retries = retries.saturating_add(1);
                }
            }
        }
    }
}

/// Converts the error of a semaphore that [`AgentHandle::finish`] has closed.
fn closed_error(_: AcquireError) -> DriverError {
    DriverError::Refused("this node no longer starts containers".to_owned())
}

async fn with_timeout<T>(
    limit: Duration,
    what: &str,
    call: impl Future<Output = Result<T, DriverError>>,
) -> Result<T, DriverError> {
    tokio::time::timeout(limit, call).await.unwrap_or_else(|_| {
        let source = format!("no response from the engine within {limit:?}").into();
        Err(DriverError::Failed {
            what: what.to_owned(),
            source,
        })
    })
}

fn failure_report(task: TaskId, what: &str, error: &DriverError) -> DriverReport {
    let text = error_chain(error);
    tracing::warn!(%task, call = what, error = text, "driver call failed");

    match error {
        DriverError::NoSuchImage { .. }
        | DriverError::NotPulled { .. }
        | DriverError::Refused(_)
        | DriverError::Full { .. } => DriverReport::Rejected { error: text },
        DriverError::Invalid(_)
        | DriverError::CannotExecute { .. }
        | DriverError::NoSuchTask(_)
        | DriverError::Failed { .. } => DriverReport::Failed { error: text },
    }
}

/// Returns the message of an error followed by those of its sources, omitting any that it already contains.
fn error_chain(error: &DriverError) -> String {
    let mut text = error.to_string();
    let mut source = std::error::Error::source(error);
    while let Some(error) = source {
        let message = error.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        source = error.source();
    }
    shortened(&text)
}

#[cfg(test)]
mod tests;
