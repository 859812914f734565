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

use super::{Standby, journal};
use crate::blocking;
use crate::delta::Sample;
use crate::error::VolumeError;
use crate::marker::{self, copy_name};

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
        let mut progress = None;
        let mut failures = 0;
        let mut is_first = true;

        while !stop.is_cancelled() {
            let began = Instant::now();
            let received = self.receive_round(job, &mut progress, stop).await;
            if stop.is_cancelled() {
                return;
            }
            if let Some(reply) = reply.take() {
                let _ = reply.send(received.as_ref().map(drop).map_err(VolumeError::to_string));
            }

            let applied = self.apply_journals(job).await;
            let result = match (received, applied) {
                (Ok(samples), Ok(())) => self.verify(samples, stop).await,
                (Err(error), _) | (_, Err(error)) => Err(error),
            };
            failures = if result.is_ok() { 0 } else { failures + 1 };

            // The first request may reach the primary before the record that makes this node its standby, so its
            // failure is not reported.
            if !is_first || result.is_ok() {
                self.record_outcome(job.volumes.keys(), result);
            }
            is_first = false;

            let due = Instant::now() + delay(job.policy.interval, began.elapsed(), failures);
            reply = self.wait_for_turn(job, due, &mut requests, stop).await;
        }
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
