//! The life of a group's copies at the standby: fetches a round after each interval or when the primary asks for one,
//! applies it once no task reads the copy, and verifies a part of the files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_control::backoff;
use shoal_control::volumes::plan::Replication;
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

/// Backoff after a failed round. It doubles up to the interval, as each attempt may freeze the writers.
const RETRY_MIN: Duration = Duration::from_secs(2);

/// Interval of checks whether the readers of a copy have ended.
const READER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Takes the result of a round that a primary has asked for.
type Reply = oneshot::Sender<Result<(), String>>;

/// Starts a round of one group before its time.
#[derive(Clone)]
pub(super) struct Trigger {
    primary: NodeId,
    requests: mpsc::Sender<Reply>,
}

/// What a job remembers between its cycles.
#[derive(Default)]
struct Cycles {
    has_run: bool,
    /// The progress of failed rounds of all volumes.
    joint: Option<Progress>,
    /// That of each part while the parts are copied on their own; empty otherwise.
    parts: Vec<Option<Progress>>,
}

/// The result of a cycle.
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
    /// Returns the volumes of this node that another one copies, by that standby.
    pub fn copied_volumes(&self) -> BTreeMap<NodeId, BTreeSet<String>> {
        let mut copied: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
        let Some(plan) = self.moves.plan() else {
            return copied;
        };
        for record in plan
            .records
            .values()
            .filter(|record| record.primary == plan.me)
        {
            if let Some(standby) = record.standby.filter(|standby| *standby != plan.me) {
                copied
                    .entry(standby)
                    .or_default()
                    .insert(record.name.clone());
            }
        }
        copied
    }

    /// Returns once a standby has all that was written on this node so far.
    pub async fn flush_to(&self, standby: NodeId) -> Result<(), VolumeError> {
        self.moves.sources.flush(standby).await
    }

    /// Answers [`Standby::flush_to`]: fetches a round of each group of that primary.
    pub async fn flush_from(&self, primary: NodeId) -> Result<(), VolumeError> {
        let mut triggers = self.replications.lock().clone();
        triggers.retain(|trigger| trigger.primary == primary && !trigger.requests.is_closed());

        let mut results = Vec::new();
        for trigger in triggers {
            let (reply, result) = oneshot::channel();
            // If the group has ended, so does the wait for its result.
            let _ = trigger.requests.send(reply).await;
            results.push(result);
        }

        for result in futures::future::join_all(results).await {
            let result = result.unwrap_or_else(|_| Err("the round was stopped".to_owned()));
            result.map_err(VolumeError::Refused)?;
        }
        Ok(())
    }

    /// Runs rounds until `stop` is cancelled. Returns only when nothing writes to the copies any more.
    pub(super) async fn replicate(self: &Arc<Self>, job: &Replication, stop: &CancellationToken) {
        let mut requests = self.add_trigger(job.primary);
        let mut reply: Option<Reply> = None;
        let mut cycles = Cycles::default();
        let mut failures = 0;

        while !stop.is_cancelled() {
            let began = Instant::now();
            let Some(outcome) = self.run_cycle(job, &mut cycles, stop).await else {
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

            let due = Instant::now() + delay(job.policy.interval, began.elapsed(), failures);
            reply = self.wait_for_turn(job, due, &mut requests, stop).await;
        }
    }

    /// Runs a round of all volumes or, if that fails, one of each part. So a volume that does not fit or freezes its
    /// writers for too long does not hold up other services. Returns `None` if the job was stopped.
    async fn run_cycle(
        self: &Arc<Self>,
        job: &Replication,
        cycles: &mut Cycles,
        stop: &CancellationToken,
    ) -> Option<Outcome> {
        // The first request may reach the primary before the record that makes this node its standby, so its failure is
        // not reported.
        let is_first = !std::mem::replace(&mut cycles.has_run, true);
        if cycles.parts.is_empty() {
            let (received, result) = self.run_round(job, &mut cycles.joint, stop).await?;
            let has_succeeded = result.is_ok();
            if has_succeeded || is_first || job.parts.len() < 2 || is_unreachable(&result) {
                if has_succeeded || !is_first {
                    self.record_round(job, result).await;
                }
                return Some(Outcome {
                    received,
                    has_succeeded,
                });
            }

            tracing::info!(volumes = ?job.volumes.keys(), "a round of several volumes has failed; copying them in parts");
            cycles.joint = None;
            cycles.parts = vec![None; job.parts.len()];
        }

        let mut outcome = Outcome {
            received: Ok(()),
            has_succeeded: false,
        };
        let mut stays_split = false;
        for (names, progress) in job.parts.iter().zip(&mut cycles.parts) {
            let part = job.only(names);
            let (received, result) = self.run_round(&part, progress, stop).await?;
            outcome.received = outcome.received.and(received);
            outcome.has_succeeded |= result.is_ok();
            stays_split |= result.is_err() && !is_unreachable(&result);
            self.record_round(&part, result).await;
        }
        if !stays_split {
            cycles.parts.clear();
        }
        Some(outcome)
    }

    /// Fetches, applies and verifies one round. Returns whether it has arrived, and the result of all three steps.
    async fn run_round(
        self: &Arc<Self>,
        job: &Replication,
        progress: &mut Option<Progress>,
        stop: &CancellationToken,
    ) -> Option<(Result<(), String>, Result<(), VolumeError>)> {
        let received = self.receive_round(job, progress, stop).await;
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

    /// Notes the result of a round for the next report, and whether the disk was too small for it.
    async fn record_round(&self, job: &Replication, result: Result<(), VolumeError>) {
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

    /// Waits until the next round is due or asked for. Meanwhile it applies the rounds that readers have held up.
    async fn wait_for_turn(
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

    /// Applies the committed rounds to each copy that has no reader. Returns the first failure.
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

    /// Compares the copies with samples of their primary. One that differs is marked, so the next round repairs it.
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

    /// Applies the committed rounds to the copy of a volume. Fails with [`VolumeError::InUse`] while it has a reader.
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

/// Returns the time from the end of a round that took this long to the next one.
fn delay(interval: Duration, took: Duration, failures: u32) -> Duration {
    match failures.checked_sub(1) {
        // However long a round takes, the writers get time to themselves.
        None => interval.saturating_sub(took).max(interval / 4),
        Some(retries) => backoff::exponential(RETRY_MIN.min(interval), interval, retries),
    }
}
