//! Runs the canary check of each new task of a guarded update: probes it, and passes the outcomes to its [`Judge`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use shoal_balancer::judge::{Judge, SLOW_RESPONSE, Verdict};
use shoal_balancer::{Role, Scrutiny};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use crate::balancer::{Upstream, UpstreamKey};
use crate::error::Error;
use crate::probe;
use crate::router::{ActiveRoute, Router};
use crate::table::{Backend, Route};
use crate::worker::{Shared, Worker};

/// A task that has passed is probed this many times less often, as probes may count towards its rate limits.
const WATCH_INTERVALS: u32 = 5;

/// The outcome of a probe.
pub(crate) type Outcome = shoal_balancer::judge::Outcome<Error>;

/// The checks in progress.
#[derive(Default)]
pub(crate) struct CanaryChecks(HashMap<UpstreamKey, Handle>);

struct Handle {
    backend: Arc<Upstream>,
    started: Instant,
    verdict: Arc<Mutex<Option<Verdict>>>,
    _task: AbortOnDropHandle<()>,
}

impl CanaryChecks {
    /// Starts and ends checks, so that there is one for each canary in the table.
    pub(crate) fn follow(&mut self, router: &Router, worker: &Worker) {
        self.0.retain(|key, _| router.canaries.contains_key(key));

        for (key, route) in &router.canaries {
            if self.0.contains_key(key) {
                continue;
            }

            let canary = CanaryCheck {
                shared: worker.shared.clone(),
                backend: router.upstreams[key].clone(),
                judge: Judge::new(
                    probe::check_path(&route.config),
                    route.config.check.is_some(),
                ),
                started: Instant::now(),
                verdict: Arc::default(),
                old_probes: 0,
            };
            let handle = Handle {
                backend: canary.backend.clone(),
                started: canary.started,
                verdict: canary.verdict.clone(),
                _task: AbortOnDropHandle::new(worker.runtime.spawn(canary.run())),
            };
            self.0.insert(key.clone(), handle);
        }
    }

    /// Returns the verdict on each task: failures first, and then the most recent checks first.
    pub(crate) fn verdicts(&self) -> Vec<(u128, Verdict)> {
        let mut by_task: BTreeMap<u128, (Verdict, Instant)> = BTreeMap::new();
        for handle in self.0.values() {
            let Some(verdict) = handle.verdict.lock().clone() else {
                continue;
            };
            // Each port of a task has its own check, and the task passes only once all of them have.
            if verdict == Verdict::Passed && self.has_undecided_port(handle.backend.endpoint.task) {
                continue;
            }

            let found = (verdict, handle.started);
            let known = by_task
                .entry(handle.backend.endpoint.task)
                .or_insert_with(|| found.clone());
            *known = found.max(known.clone());
        }

        let mut verdicts = Vec::from_iter(by_task);
        verdicts.sort_by_key(|(_, found)| Reverse(found.clone()));
        verdicts
            .into_iter()
            .map(|(task, (verdict, _))| (task, verdict))
            .collect()
    }

    fn has_undecided_port(&self, task: u128) -> bool {
        self.0
            .values()
            .any(|handle| handle.backend.endpoint.task == task && handle.verdict.lock().is_none())
    }
}

struct CanaryCheck {
    shared: Arc<Shared>,
    backend: Arc<Upstream>,
    judge: Judge,
    started: Instant,
    /// The judge's verdict, for the owner of the proxy.
    verdict: Arc<Mutex<Option<Verdict>>>,
    /// Number of probes of old tasks so far, by which they take turns.
    old_probes: usize,
}

impl CanaryCheck {
    async fn run(mut self) {
        while !matches!(self.judge.verdict(), Some(Verdict::Failed(_))) {
            let route = self
                .shared
                .router
                .borrow()
                .canaries
                .get(&self.backend.key())
                .cloned();
            let Some(route) = route else { return };

            if self.backend.rollout().scrutiny == Scrutiny::Probed {
                self.probe(&route).await;
            }
            self.publish();

            let intervals = if self.judge.is_satisfied() {
                WATCH_INTERVALS
            } else {
                1
            };
            sleep(intervals * self.shared.limits.probe_interval).await;
        }
    }

    /// Probes the task and, if it does not respond successfully, one of the old tasks, which take turns.
    async fn probe(&mut self, route: &ActiveRoute) {
        let own = visit(&self.shared, &route.config, &self.backend).await;

        let old_backends = Vec::from_iter(route.old_backends());
        let mut old = None;
        if !matches!(own, Outcome::Status(..400)) && !old_backends.is_empty() {
            self.old_probes += 1;
            let backend = old_backends[self.old_probes % old_backends.len()];
            old = Some(visit(&self.shared, &route.config, backend).await);
        }

        // An unresponsive node says nothing about the version.
        if !self.backend.is_suspect() {
            self.judge.on_probe(own, old, self.started.elapsed());
        }
    }

    fn publish(&self) {
        let verdict = self.judge.verdict();
        let mut published = self.verdict.lock();
        if published.as_ref() != verdict {
            info!(task = %self.backend.name, ?verdict, "judged a task of a new version");
            *published = verdict.cloned();
            self.shared.verdicts_changed.notify_one();
        }
    }
}

/// Requests the check path of a route from a backend that gets visitors.
pub(crate) async fn check(shared: Arc<Shared>, route: Route) -> Outcome {
    // `false` sorts first: a serving backend is preferred, then one whose node is not suspect, then a local one.
    let best = route.backends.iter().min_by_key(|backend| {
        (
            backend.rollout.role != Role::Serving,
            backend.suspect,
            !backend.local,
        )
    });
    let Some(backend) = best else {
        return Outcome::Silent(Error::Unavailable);
    };

    // A release may have broken the old version on purpose, as by a new password. Then its successor counts.
    let outcome = check_backend(&shared, &route, backend).await;
    let mut backends = route.backends.iter();
    let gated = backends.find(|backend| backend.rollout.role == Role::Gated && !backend.suspect);
    match (outcome, gated) {
        (Outcome::Status(500..), Some(gated)) => check_backend(&shared, &route, gated).await,
        (outcome, _) => outcome,
    }
}

async fn check_backend(shared: &Shared, route: &Route, backend: &Backend) -> Outcome {
    let server_name = ServerName::try_from(route.host.clone()).ok();
    let buffers = shared.budgets.buffers.share();
    // The route need not be in the table, so the backend gets a temporary state. It has pools for 0 workers, because a
    // probe always opens its own connection.
    let backend = Upstream::new(
        backend,
        route.protocol,
        server_name,
        buffers,
        0,
        Instant::now(),
    );
    visit(shared, route, &backend).await
}

async fn visit(shared: &Shared, route: &Route, backend: &Upstream) -> Outcome {
    let sent = probe::visit(shared, route, backend);
    match timeout(SLOW_RESPONSE, sent).await {
        Ok(Ok(status)) => Outcome::Status(status),
        Ok(Err(error)) => Outcome::Silent(error),
        Err(_) => Outcome::Silent(Error::ResponseTimeout),
    }
}
