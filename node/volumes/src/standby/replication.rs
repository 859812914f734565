//! The replication loop of a group of copies on the standby: fetches a cycle after each interval or when the primary
//! asks for one, applies it once no task is reading the copy, and verifies a part of the files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_control::limits::backoff;
use shoal_control::storage::volumes::plan::Replication;
use shoal_protocol::NodeId;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::receiver::Progress;
use super::{Standby, journal};
use crate::blocking;
use crate::delta::Sample;
use crate::error::VolumeError;
use crate::marker::{self, copy_name};
use crate::space::{self, Shortage};

/// Backoff after a failed cycle. It doubles up to the interval, as each attempt may freeze the writers.
const RETRY_MIN: Duration = Duration::from_secs(2);

/// Interval at which to check whether the readers of a copy have exited.
const READER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a last cycle may delay a promotion.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(25);

/// Carries the result of a cycle that a primary has asked for.
type Reply = oneshot::Sender<Result<(), String>>;

/// Starts a cycle of one group ahead of schedule.
#[derive(Clone)]
pub(super) struct Trigger {
    primary: NodeId,
    requests: mpsc::Sender<Reply>,
}

/// The state that a job keeps between iterations.
#[derive(Default)]
struct JobState {
    has_run: bool,
    /// The progress of failed cycles that cover all volumes.
    joint: Option<Progress>,
    /// The progress of each part while the parts are replicated separately; empty otherwise.
    parts: Vec<Option<Progress>>,
}

/// The result of an iteration.
struct Outcome {
    /// Whether the changes of all volumes have arrived.
    received: Result<(), String>,
    /// True if any copy was updated.
    has_succeeded: bool,
}

fn is_unreachable(result: &Result<(), VolumeError>) -> bool {
    matches!(result, Err(VolumeError::Unreachable(_)))
}

impl Standby {
    /// Returns the volumes of this node that are replicated to other nodes, keyed by standby.
    pub fn copied_volumes(&self) -> BTreeMap<NodeId, BTreeSet<String>> {
        let mut copied: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
        let Some(plan) = self.moves.plan() else {
            return copied;
        };

        for record in plan.records.values() {
            if record.primary == plan.me
                && let Some(standby) = record.standby
                && standby != plan.me
            {
                copied
                    .entry(standby)
                    .or_default()
                    .insert(record.name.clone());
            }
        }
        copied
    }

    /// Returns once a standby has everything that was written on this node so far.
    pub async fn flush_to(&self, standby: NodeId) -> Result<(), VolumeError> {
        self.moves.sources.flush(standby).await
    }

    /// Handles [`Standby::flush_to`]: fetches a cycle for each group of that primary.
    pub async fn flush_from(&self, primary: NodeId) -> Result<(), VolumeError> {
        let mut triggers = self.replications.lock().clone();
        triggers.retain(|trigger| trigger.primary == primary && !trigger.requests.is_closed());

        let mut results = Vec::new();
        for trigger in triggers {
            let (reply, result) = oneshot::channel();
            // If the group's job has ended, the wait for its result ends too.
            let _ = trigger.requests.send(reply).await;
            results.push(result);
        }

        for result in futures::future::join_all(results).await {
            let result =
                result.unwrap_or_else(|_| Err("the replication cycle was stopped".to_owned()));
            result.map_err(VolumeError::Refused)?;
        }
        Ok(())
    }

    /// Runs replication cycles until `stop` is cancelled. Returns only when nothing writes to the copies any more.
    pub(super) async fn replicate(self: &Arc<Self>, job: &Replication, stop: &CancellationToken) {
        let mut requests = self.add_trigger(job.primary);
        let mut reply: Option<Reply> = None;
        let mut state = JobState::default();
        let mut failures = 0;

        while !stop.is_cancelled() {
            let started = Instant::now();
            let Some(outcome) = self.run_iteration(job, &mut state, stop).await else {
                return;
            };
            if let Some(reply) = reply.take() {
                let _ = reply.send(outcome.received);
            }
            failures = if outcome.has_succeeded {
                0
            } else {
                failures + 1
            };

            let due = Instant::now() + delay(job.policy.interval, started.elapsed(), failures);
            reply = self.wait_until_due(job, due, &mut requests, stop).await;
        }
    }

    /// Tries to fetch one cycle, which the promotion then applies. A failure leaves the copies as they were.
    pub(super) async fn catch_up(self: &Arc<Self>, job: &Replication, stop: &CancellationToken) {
        let mut progress = None;
        let mut cycle = std::pin::pin!(self.receive_cycle(job, &mut progress, stop));
        let result = match tokio::time::timeout(CATCH_UP_TIMEOUT, &mut cycle).await {
            Ok(result) => result,
            Err(_) => {
                stop.cancel();
                cycle.await
            }
        };

        let volumes = job.volumes.keys();
        match result {
            Ok(_) => tracing::info!(?volumes, "fetched the last writes before a promotion"),
            Err(error) => tracing::warn!(?volumes, %error, "promoting without the last writes"),
        }
        self.findings.lock().caught_up.extend(job.volumes.clone());
    }

    /// Runs one cycle for all volumes or, if that fails, one for each part. That way, a volume that does not fit or
    /// that freezes its writers for too long does not block other services. Returns `None` if the job was stopped.
    async fn run_iteration(
        self: &Arc<Self>,
        job: &Replication,
        state: &mut JobState,
        stop: &CancellationToken,
    ) -> Option<Outcome> {
        // The first request may reach the primary before the record that makes this node its standby, so its failure is
        // not reported.
        let is_first = !state.has_run;
        state.has_run = true;

        if state.parts.is_empty() {
            let (received, result) = self.run_cycle(job, &mut state.joint, stop).await?;
            let has_succeeded = result.is_ok();
            if has_succeeded || is_first || job.parts.len() < 2 || is_unreachable(&result) {
                if has_succeeded || !is_first {
                    self.record_cycle(job, result).await;
                }
                return Some(Outcome {
                    received,
                    has_succeeded,
                });
            }

            tracing::info!(
                volumes = ?job.volumes.keys(),
                "failed to replicate several volumes together; replicating them in parts"
            );
            state.joint = None;
            state.parts = vec![None; job.parts.len()];
        }

        let mut outcome = Outcome {
            received: Ok(()),
            has_succeeded: false,
        };
        let mut stays_split = false;
        for (names, progress) in job.parts.iter().zip(&mut state.parts) {
            let part = job.only(names);
            let (received, result) = self.run_cycle(&part, progress, stop).await?;
            outcome.received = outcome.received.and(received);
            outcome.has_succeeded |= result.is_ok();
            stays_split |= result.is_err() && !is_unreachable(&result);
            self.record_cycle(&part, result).await;
        }

        if !stays_split {
            state.parts.clear();
        }
        Some(outcome)
    }

    /// Fetches, applies and verifies one cycle. Returns whether it was received, and the result of all three steps.
    async fn run_cycle(
        self: &Arc<Self>,
        job: &Replication,
        progress: &mut Option<Progress>,
        stop: &CancellationToken,
    ) -> Option<(Result<(), String>, Result<(), VolumeError>)> {
        let received = self.receive_cycle(job, progress, stop).await;
        if stop.is_cancelled() {
            return None;
        }
        let arrival = received.as_ref().map(drop).map_err(VolumeError::to_string);

        let applied = self.apply_journals(job).await;
        let result = match (received, applied) {
            (Ok(samples), Ok(())) => self.verify(samples, stop).await,
            (Err(error), _) | (_, Err(error)) => Err(error),
        };
        Some((arrival, result))
    }

    /// Records the result of a cycle for the next report, and whether the disk was too small for it.
    async fn record_cycle(&self, job: &Replication, result: Result<(), VolumeError>) {
        for name in job.volumes.keys() {
            if result.is_ok() {
                self.findings.lock().oversized.remove(name);
            } else if result.as_ref().is_err_and(space::is_the_cause)
                && let Ok(Some(data)) = self.moves.path_of(&copy_name(name)).await
            {
                let shortage = Shortage::measure(&data);
                self.findings
                    .lock()
                    .oversized
                    .insert(name.clone(), shortage);
            }
        }
        self.record_outcome(job.volumes.keys(), result);
    }

    fn add_trigger(&self, primary: NodeId) -> mpsc::Receiver<Reply> {
        let (requests, receiver) = mpsc::channel(1);
        let mut triggers = self.replications.lock();
        triggers.retain(|trigger| !trigger.requests.is_closed());
        triggers.push(Trigger { primary, requests });
        receiver
    }

    /// Waits until the next cycle is due or requested. Meanwhile, applies the cycles that readers have held up.
    async fn wait_until_due(
        &self,
        job: &Replication,
        due: Instant,
        requests: &mut mpsc::Receiver<Reply>,
        stop: &CancellationToken,
    ) -> Option<Reply> {
        loop {
            let is_held = job
                .volumes
                .keys()
                .any(|name| self.findings.lock().held_by_reader.contains(name));
            tokio::select! {
                () = stop.cancelled() => return None,
                () = tokio::time::sleep_until(due.into()) => return None,
                Some(reply) = requests.recv() => return Some(reply),
                () = tokio::time::sleep(READER_POLL_INTERVAL), if is_held => {}
            }

            if let Err(error) = self.apply_journals(job).await {
                self.record_outcome(job.volumes.keys(), Err(error));
            }
        }
    }

    /// Applies the committed cycles to each copy that has no reader. Returns the first failure.
    pub(super) async fn apply_journals(&self, job: &Replication) -> Result<(), VolumeError> {
        let mut result = Ok(());
        for name in job.volumes.keys() {
            let applied = self.apply_journal(name).await;
            let held = &mut self.findings.lock().held_by_reader;
            if matches!(applied, Err(VolumeError::InUse(_))) {
                held.insert(name.clone());
            } else {
                held.remove(name);
                result = result.and(applied);
            }
        }
        self.moves.refresh();
        result
    }

    /// Compares the copies with samples from their primary. A copy that differs is marked, so that the next cycle
    /// repairs it.
    pub(super) async fn verify(
        &self,
        samples: BTreeMap<String, Sample>,
        stop: &CancellationToken,
    ) -> Result<(), VolumeError> {
        for (name, sample) in samples {
            let Some(data) = self.moves.path_of(&copy_name(&name)).await? else {
                continue;
            };
            if !journal::is_applied(&data)? {
                continue;
            }

            // This only reads, so a promotion need not wait for it.
            let copy = data.clone();
            let Some(mismatch) = stop
                .run_until_cancelled(blocking(move || sample.find_mismatch(&copy)))
                .await
            else {
                break;
            };

            if let Some(path) = mismatch? {
                let reason = format!("{path} differs from what was sent; check the node's disk");
                tracing::warn!(
                    volume = name,
                    path,
                    "a standby copy is damaged; repairing it"
                );
                let error = VolumeError::Refused(reason.clone());
                blocking(move || journal::mark_damaged(&data, &reason)).await?;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Applies the committed cycles to the copy of a volume. Fails with [`VolumeError::InUse`] while it has a reader.
    pub(super) async fn apply_journal(&self, name: &str) -> Result<(), VolumeError> {
        let copy = copy_name(name);
        let Some(data) = self.moves.path_of(&copy).await? else {
            return Ok(());
        };
        if marker::read(&data)?.copy.is_none() || journal::is_applied(&data)? {
            return Ok(());
        }

        self.moves.check_unused(&copy).await?;
        blocking(move || journal::apply(&data, journal::unpack)).await
    }
}

/// Returns the time from the end of a cycle that took `elapsed` to the start of the next one.
fn delay(interval: Duration, elapsed: Duration, failures: u32) -> Duration {
    match failures.checked_sub(1) {
        // However long a cycle takes, the writers get some undisturbed time.
        None => interval.saturating_sub(elapsed).max(interval / 4),
        Some(retries) => backoff::exponential(RETRY_MIN.min(interval), interval, retries),
    }
}
