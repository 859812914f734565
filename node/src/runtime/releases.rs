//! Carries out the releases of stacks while this node holds the catalog lease.
//!
//! Each release has its own task, which observes its stack, checks its routes and performs what its [`Executor`] asks for.
//! The task may end at any point, since the catalog has every step that has had an effect.

use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use shoal_api::snapshot::Selector;
use shoal_api::{
    ApiError, ShoalBackend, SnapshotBackend, SnapshotQuery, SwarmBackend, pull_on_keepers,
};
use shoal_protocol::http::CheckRequest;
use shoal_release::{Check, Executor, Pull, Work};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use super::backend::NodeBackend;
use super::clock;
use super::command::LoopHandle;

/// Bounds of the time between two searches for releases to carry out. A change of the state starts one.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_millis(100);
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The same while this node is in no cluster.
const JOIN_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two observations of a release that waits.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two rounds of checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Upper bound on the routes of one stack that are checked at once.
const CHECKS_MAX: usize = 8;
/// Timeout for nodes to pull the image of a service without tasks.
const PULL_TIMEOUT: Duration = Duration::from_mins(15);

/// The shell of one release.
struct Runner {
    event_loop: LoopHandle,
    backend: Arc<NodeBackend>,
    stack: String,
    /// The request for each route of the stack.
    requests: Mutex<BTreeMap<String, CheckRequest>>,
    /// The last check of each.
    checks: Mutex<BTreeMap<String, Check>>,
    /// Begins the next round of checks without a pause.
    is_hurried: Notify,
}

/// Spawns the task that starts and ends the task of each release.
pub(super) fn spawn(event_loop: LoopHandle, backend: Arc<NodeBackend>) {
    tokio::spawn(async move {
        let mut tasks: BTreeMap<(String, u64), JoinHandle<()>> = BTreeMap::new();
        loop {
            let changes = backend.watch_changes().await;
            let due =
                event_loop.read_control(|control, now| Some(control?.releases_to_run(now.time)));
            let due = due.await.ok().flatten().unwrap_or_default();

            for (_, task) in tasks.extract_if(.., |release, task| {
                !due.contains(release) || task.is_finished()
            }) {
                task.abort();
            }
            for release in due {
                tasks.entry(release).or_insert_with_key(|(stack, id)| {
                    let runner = Runner::new(event_loop.clone(), backend.clone(), stack.clone());
                    tokio::spawn(
                        runner
                            .run(*id)
                            .instrument(tracing::info_span!("release", stack)),
                    )
                });
            }

            sleep(SEARCH_INTERVAL_MIN).await;
            match changes {
                Ok(mut changes) => drop(timeout(SEARCH_INTERVAL_MAX, changes.changed()).await),
                Err(_) => sleep(JOIN_INTERVAL).await,
            }
        }
    });
}

impl Runner {
    fn new(event_loop: LoopHandle, backend: Arc<NodeBackend>, stack: String) -> Self {
        Self {
            event_loop,
            backend,
            stack,
            requests: Mutex::default(),
            checks: Mutex::default(),
            is_hurried: Notify::new(),
        }
    }

    /// Runs until the release has ended, or this node has lost the lease.
    async fn run(self, id: u64) {
        tokio::select! {
            () = self.advance(id) => {}
            never = self.check_routes() => match never {},
        }
    }

    async fn advance(&self, id: u64) {
        let mut executor = Executor::default();
        let mut pulls = FuturesUnordered::new();
        loop {
            let stack = self.stack.clone();
            let observed = self.event_loop.read_control(move |control, now| {
                Some((control?.observe_release(&stack, now.time)?, now.time))
            });
            let Ok(Some((observation, now))) = observed.await else {
                return;
            };
            // A successor gets a task of its own, with new checks.
            if observation
                .stack
                .record
                .running()
                .is_none_or(|entry| entry.request.id != id)
            {
                return;
            }

            let work = executor.step(&observation, &self.checks.lock(), now);
            *self.requests.lock() = executor.checks(&observation.states);
            match work {
                Work::Write(write) => {
                    let result = self.backend.write(write).await;
                    executor.on_written(&result);
                    match result {
                        // The release may wait for a check now.
                        Ok(_) => self.is_hurried.notify_one(),
                        Err(_) => sleep(POLL_INTERVAL).await,
                    }
                }
                Work::Pull(images) => pulls.push(self.pull_all(images)),
                Work::Wait => tokio::select! {
                    Some(result) = pulls.next() => executor.on_pulled(result),
                    () = sleep(POLL_INTERVAL) => {}
                },
            }
        }
    }

    async fn check_routes(&self) -> ! {
        loop {
            let requests = self.requests.lock().clone();
            let round = stream::iter(requests)
                .for_each_concurrent(CHECKS_MAX, |(name, request)| self.check(name, request));
            round.await;
            let _ = timeout(CHECK_INTERVAL, self.is_hurried.notified()).await;
        }
    }

    async fn check(&self, name: String, request: CheckRequest) {
        let began = clock::now().time;
        let result = self.backend.check_route(&request).await.ok().flatten();

        let mut checks = self.checks.lock();
        let check = Check::new(began, result, checks.remove(&name));
        checks.insert(name, check);
    }

    async fn pull_all(&self, pulls: Vec<Pull>) -> Result<(), String> {
        for Pull {
            service,
            is_required,
        } in &pulls
        {
            let pulled = timeout(PULL_TIMEOUT, self.pull(service)).await;
            let pulled = pulled.unwrap_or_else(|_| Err(ApiError::unavailable("timed out")));
            match pulled {
                Err(error) if *is_required => {
                    return Err(format!("failed to pull the image of {service}: {error}"));
                }
                Err(error) => {
                    tracing::info!(service, %error, "the keepers lack an image that another node has")
                }
                Ok(()) => {}
            }
        }
        Ok(())
    }

    async fn pull(&self, name: &str) -> Result<(), ApiError> {
        let selection = SnapshotQuery {
            services: Selector::Named(vec![name.to_owned()]),
            ..SnapshotQuery::default()
        };
        let snapshot = self.backend.snapshot(selection).await?;
        let service = snapshot
            .services
            .iter()
            .find(|service| service.spec.name == name);
        let service = service.ok_or_else(|| ApiError::not_found("service", name))?;
        pull_on_keepers(&*self.backend, snapshot.me, service).await
    }
}
