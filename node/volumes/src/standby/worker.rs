//! Runs the steps of the plan, at most one at a time for each volume, and reports what this node has.

use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_containers::clock::wall_now;
use shoal_control::limits::backoff;
use shoal_control::storage::volumes::plan::{Inventory, Plan, Step};
use shoal_control::task::lifecycle::ellipsize;
use shoal_protocol::spec::image_volumes::keeper;
use shoal_protocol::volume::ERROR_BYTES_MAX;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{Reported, Standby};
use crate::error::VolumeError;
use crate::moves::REFRESH_INTERVAL;

/// Time between two inventories while a volume holds no data. Until its first write is reported, its service may move
/// without it.
const FIRST_WRITE_INTERVAL: Duration = Duration::from_secs(2);

/// Backoff for a step that is still due after it has run. It doubles up to [`REFRESH_INTERVAL`].
const RETRY_MIN: Duration = Duration::from_millis(100);

/// Interval at which to check whether a cancelled step has finished.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A step that was started.
struct Job {
    step: Step,
    stop: CancellationToken,
    task: JoinHandle<()>,
    retries: u32,
    retry_at: Instant,
}

impl Job {
    fn shares_volume_with(&self, step: &Step) -> bool {
        let names = step.volumes();
        self.step.volumes().iter().any(|name| names.contains(name))
    }
}

impl Standby {
    /// Starts executing plans and maintaining leases. Returns a receiver of the node's reports. Its initial value is
    /// the reports from before a restart, and it never changes if `standby` is `None`.
    pub fn watch(standby: Option<&Arc<Self>>, reported: Reported) -> watch::Receiver<Reported> {
        let (sender, receiver) = watch::channel(reported);
        if let Some(standby) = standby.cloned() {
            standby.findings.lock().restore(&receiver.borrow().checks);
            tokio::spawn(async move {
                let work = async { tokio::join!(standby.work(sender), standby.keep_leases()) };
                standby.moves.shutdown.run_until_cancelled(work).await;
            });
        }
        receiver
    }

    async fn work(self: &Arc<Self>, reports: watch::Sender<Reported>) {
        let mut changes = self.moves.changed.subscribe();
        let mut jobs = Vec::new();
        let mut has_warned = false;
        loop {
            let mut wake = Instant::now() + REFRESH_INTERVAL;

            // Collect finished jobs before reading the inventory, so that it reflects everything that they did.
            let ended: Vec<Job> = jobs
                .extract_if(.., |job: &mut Job| job.task.is_finished())
                .collect();

            match (self.moves.plan(), self.inventory().await) {
                (plan, Ok(inventory)) => {
                    has_warned = false;
                    if awaits_first_write(&inventory) {
                        wake = Instant::now() + FIRST_WRITE_INTERVAL;
                    }

                    let steps = self.plan_and_report(plan.as_deref(), &inventory, &reports);
                    if let Some(due) = self.start_jobs(steps, &mut jobs, ended) {
                        wake = wake.min(due);
                    }
                }
                (Some(plan), Err(error)) if !has_warned && !plan.records.is_empty() => {
                    has_warned = true;
                    tracing::warn!(
                        %error,
                        "failed to read the volumes of this node; promotions are delayed until this succeeds"
                    );
                }
                (_, Err(error)) => {
                    tracing::debug!(%error, "failed to list the standby copies of this node")
                }
            }

            self.trim_histories();
            let _ = tokio::time::timeout_at(wake.into(), changes.changed()).await;
        }
    }

    /// Returns the steps that are due, and publishes the node's reports. A node that has just joined reports its
    /// volumes before it has a plan.
    fn plan_and_report(
        &self,
        plan: Option<&Plan>,
        inventory: &Inventory,
        reports: &watch::Sender<Reported>,
    ) -> Vec<Step> {
        let steps = match plan {
            Some(plan) => plan.steps(inventory, wall_now()),
            None => Vec::new(),
        };

        let current = self
            .findings
            .lock()
            .report(&reports.borrow(), inventory, &steps, |name| {
                plan.is_some_and(|plan| plan.is_watched(name))
            });
        reports.send_if_modified(|last| std::mem::replace(last, current.clone()) != current);
        steps
    }

    /// Stops the jobs that are no longer due, and starts those that are. Returns when to check again.
    fn start_jobs(
        self: &Arc<Self>,
        steps: Vec<Step>,
        jobs: &mut Vec<Job>,
        mut ended: Vec<Job>,
    ) -> Option<Instant> {
        let now = Instant::now();
        for job in jobs.iter().filter(|job| !steps.contains(&job.step)) {
            job.stop.cancel();
        }

        let mut wakes = Vec::new();
        for step in steps {
            // A volume has one job at a time.
            if let Some(busy) = jobs.iter().find(|job| job.shares_volume_with(&step)) {
                if busy.stop.is_cancelled() {
                    wakes.push(now + STOP_POLL_INTERVAL);
                }
                continue;
            }

            let Some(index) = ended.iter().position(|job| job.step == step) else {
                tracing::debug!(?step, "starting a step of the plan for volumes");
                jobs.push(self.spawn_job(step, 0));
                continue;
            };

            // The step has run and is still due. Its finished job stays in the list until its backoff expires.
            let last = ended.swap_remove(index);
            if now < last.retry_at {
                wakes.push(last.retry_at);
                jobs.push(last);
            } else {
                jobs.push(self.spawn_job(step, last.retries.saturating_add(1)));
            }
        }
        wakes.into_iter().min()
    }

    fn spawn_job(self: &Arc<Self>, step: Step, retries: u32) -> Job {
        let stop = self.moves.shutdown.child_token();
        let task = tokio::spawn(self.clone().run_step(step.clone(), stop.clone()));
        let retry_at = Instant::now() + backoff::exponential(RETRY_MIN, REFRESH_INTERVAL, retries);
        Job {
            step,
            stop,
            task,
            retries,
            retry_at,
        }
    }

    async fn run_step(self: Arc<Self>, step: Step, stop: CancellationToken) {
        let result = match &step {
            Step::Identify(name) => self.identify(name).await,
            Step::SetAside(name) => self.set_aside(name).await,
            Step::Promote(name, identity) => self.promote(name, *identity).await,
            Step::Adopt {
                name,
                chosen,
                identity,
            } => self.adopt(name, chosen, *identity).await,
            Step::AnswerRecall(name, at) => self.answer_recall(name, *at).await,
            Step::RemovePartialCopy(name) => self.remove_copy(name).await,
            Step::RemoveCopy(name, primary) => self.remove_spare_copy(name, *primary).await,
            Step::SetCopyAside(name) => self.set_copy_aside(name).await,
            Step::CatchUp(replication) => {
                self.catch_up(replication, &stop).await;
                Ok(())
            }
            Step::Replicate(replication) => {
                self.replicate(replication, &stop).await;
                Ok(())
            }
        };

        stop.cancel(); // the worker may wake before this task has finished
        self.record_outcome(step.volumes().into_iter(), result);
    }

    /// Records the result of a step or a replication cycle for the next report.
    pub(super) fn record_outcome<'a>(
        &self,
        names: impl Iterator<Item = &'a String>,
        result: Result<(), VolumeError>,
    ) {
        let error = result
            .err()
            .map(|error| ellipsize(&error.to_string(), ERROR_BYTES_MAX));

        let errors = &mut self.findings.lock().errors;
        for volume in names {
            let Some(error) = &error else {
                errors.remove(volume);
                continue;
            };
            if errors.insert(volume.clone(), error.clone()).as_ref() != Some(error) {
                tracing::warn!(
                    volume,
                    error,
                    "failed to update or promote a standby copy; will be retried"
                );
            }
        }
        self.moves.refresh();
    }
}

/// Returns true if a write to one of the volumes would tie a service to this node.
fn awaits_first_write(inventory: &Inventory) -> bool {
    let is_empty_image_volume =
        |name: &String| keeper(name).is_some() && !inventory.nonempty_image_volumes.contains(name);
    !inventory.unwritten_volumes.is_empty() || inventory.volumes.keys().any(is_empty_image_volume)
}
