//! Runs the steps of the plan, at most one at a time for each volume, and reports what this node has.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_control::backoff;
use shoal_control::task::lifecycle::ellipsize;
use shoal_control::volumes::plan::{Inventory, Step};
use shoal_protocol::volume::{ERROR_BYTES_MAX, STANDBY_VOLUMES_MAX, VolumeReport, VolumeReports};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{blocking, journal, marker, original_of, promotion, space};
use crate::moves::{MoveError, Moves, REFRESH_INTERVAL};
use shoal_containers::clock::wall_now;
use shoal_containers::driver::volumes::VolumeInfo;

/// Backoff for a step that is still due after it has run. It doubles up to [`REFRESH_INTERVAL`].
const RETRY_MIN: Duration = Duration::from_millis(100);

/// Interval of checks whether a step that was told to stop has ended.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Upper bound on the volumes whose identity or copy a node reports.
const REPORTS_MAX: usize = STANDBY_VOLUMES_MAX * 3 / 2;

/// A step that was started.
struct Job {
    step: Step,
    stop: CancellationToken,
    task: JoinHandle<()>,
    retries: u32,
    retry_at: Instant,
}

impl Moves {
    /// Starts to carry out the plans for standby copies. Returns a receiver of the node's reports, which begins with
    /// those from before a restart, and stays so if `moves` is `None`.
    pub fn watch_standby(
        moves: Option<&Arc<Self>>,
        reported: VolumeReports,
    ) -> watch::Receiver<VolumeReports> {
        let (sender, receiver) = watch::channel(reported);
        if let Some(moves) = moves.cloned() {
            tokio::spawn(
                async move { moves.shutdown.run_until_cancelled(moves.work(sender)).await },
            );
        }
        receiver
    }

    async fn work(self: &Arc<Self>, reports: watch::Sender<VolumeReports>) {
        let mut changes = self.changed.subscribe();
        let mut jobs = Vec::new();
        let mut has_warned = false;
        loop {
            let mut wake = Instant::now() + REFRESH_INTERVAL;
            // Before the inventory, which then shows all that these jobs did.
            let ended: Vec<Job> = jobs
                .extract_if(.., |job: &mut Job| job.task.is_finished())
                .collect();
            match (self.standby_plan(), self.inventory().await) {
                // A node that has just joined says what its volumes are before it has a plan.
                (plan, Ok(inventory)) => {
                    has_warned = false;
                    let plan = plan.as_deref();
                    let steps =
                        plan.map_or_else(Vec::new, |plan| plan.steps(&inventory, wall_now()));
                    let is_watched = |name: &str| plan.is_some_and(|plan| plan.is_watched(name));
                    let current = self.reports(&reports.borrow(), &inventory, &steps, is_watched);
                    reports.send_if_modified(|last| {
                        std::mem::replace(last, current.clone()) != current
                    });
                    wake = self
                        .start_jobs(steps, &mut jobs, ended)
                        .map_or(wake, |due| due.min(wake));
                }
                (Some(plan), Err(error)) if !has_warned && !plan.records.is_empty() => {
                    has_warned = true;
                    tracing::warn!(%error, "failed to read the volumes of this node; promotions wait for that");
                }
                (_, Err(error)) => {
                    tracing::debug!(%error, "failed to list the standby copies of this node")
                }
            }
            let _ = tokio::time::timeout_at(wake.into(), changes.changed()).await;
        }
    }

    /// Stops the jobs that are no longer due, and starts those that are. Returns when to look again.
    fn start_jobs(
        self: &Arc<Self>,
        steps: Vec<Step>,
        jobs: &mut Vec<Job>,
        mut ended: Vec<Job>,
    ) -> Option<Instant> {
        let now = Instant::now();
        jobs.iter()
            .filter(|job| !steps.contains(&job.step))
            .for_each(|job| job.stop.cancel());
        let mut wakes = Vec::new();
        for step in steps {
            let names = step.volumes();
            if let Some(busy) = jobs
                .iter()
                .find(|job| job.step.volumes().iter().any(|name| names.contains(name)))
            {
                wakes.extend(busy.stop.is_cancelled().then_some(now + STOP_POLL_INTERVAL));
                continue;
            }
            match ended
                .iter()
                .position(|job| job.step == step)
                .map(|index| ended.swap_remove(index))
            {
                Some(job) if now < job.retry_at => {
                    wakes.push(job.retry_at);
                    jobs.push(job);
                }
                before => jobs.push(
                    self.spawn_job(step, before.map_or(0, |job| job.retries.saturating_add(1))),
                ),
            }
        }
        wakes.into_iter().min()
    }

    fn spawn_job(self: &Arc<Self>, step: Step, retries: u32) -> Job {
        let stop = self.shutdown.child_token();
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
            Step::RemovePartialCopy(name) => self.remove_copy(name).await,
            Step::RemoveCopy(name, primary) => self.remove_spare_copy(name, *primary).await,
            Step::SetCopyAside(name) => self.set_copy_aside(name).await,
            Step::Replicate(replication) => {
                self.replicate(replication, &stop).await;
                Ok(())
            }
        };
        stop.cancel(); // the worker may wake before this task has ended
        self.record_outcome(step.volumes().into_iter(), result);
    }

    /// Notes the result of a step or a round for the next report.
    pub(super) fn record_outcome<'a>(
        &self,
        names: impl Iterator<Item = &'a String>,
        result: Result<(), MoveError>,
    ) {
        let error = result
            .err()
            .map(|error| ellipsize(&error.to_string(), ERROR_BYTES_MAX));
        let mut errors = self.standby.errors.lock();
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
        self.refresh();
    }

    fn reports(
        &self,
        last: &VolumeReports,
        inventory: &Inventory,
        steps: &[Step],
        is_watched: impl Fn(&str) -> bool,
    ) -> VolumeReports {
        let mut reports = VolumeReports::new();
        for (name, identity) in inventory
            .volumes
            .iter()
            .filter(|(_, identity)| identity.is_some())
        {
            reports.entry(name.clone()).or_default().identity = *identity;
        }
        for (name, copy) in inventory.copies.iter().filter(|(_, copy)| copy.is_some()) {
            reports.entry(name.clone()).or_default().copy = *copy;
        }
        let mut errors = self.standby.errors.lock();
        errors.retain(|name, _| steps.iter().any(|step| step.volumes().contains(&name)));
        for (name, error) in &*errors {
            reports
                .entry(name.clone())
                .or_default()
                .error
                .clone_from(error);
        }
        // The managers would take a volume that is no longer reported for lost.
        for (name, reason) in &inventory.unreadable {
            let error = ellipsize(reason, ERROR_BYTES_MAX);
            reports.insert(
                name.clone(),
                VolumeReport {
                    error,
                    ..last.get(name).cloned().unwrap_or_default()
                },
            );
        }
        // Of more than a status has room for, those stay that the managers may rely on already.
        let mut reports = Vec::from_iter(reports);
        reports.sort_by_key(|(name, _)| (!is_watched(name), !last.contains_key(name)));
        reports.into_iter().take(REPORTS_MAX).collect()
    }

    /// Completes the commits and promotions that were interrupted, and returns what the disk has then.
    pub(super) async fn inventory(&self) -> Result<Inventory, MoveError> {
        let _markers = self.standby.markers.lock().await;
        // A move may begin or end meanwhile.
        let mut hidden = self.hidden();
        let volumes = self.volumes.volumes(false).await?;
        let mut inventory = blocking(move || Ok(recover_and_read(&volumes))).await?;
        hidden.extend(self.hidden());
        inventory.volumes.retain(|name, _| !hidden.contains(name));
        Ok(inventory)
    }
}

/// Reads the state of each volume and copy. One that is damaged does not hold up the others.
fn recover_and_read(all: &[VolumeInfo]) -> Inventory {
    let copies: BTreeMap<&String, &Path> = all
        .iter()
        .filter_map(|volume| Some((original_of(volume)?, &*volume.path)))
        .collect();
    let volumes = all
        .iter()
        .filter(|volume| original_of(volume).is_none() && volume.settings.options.is_empty());
    let volumes: BTreeMap<&String, &Path> = volumes
        .map(|volume| (&volume.name, &*volume.path))
        .collect();
    let committed = copies
        .values()
        .filter_map(|data| Some(marker::read(data).ok()?.copy?.round))
        .collect();
    let read = |volume: Option<&Path>, copy: Option<&Path>| {
        copy.map_or(Ok(()), |copy| journal::recover(copy, &committed))?;
        volume.map_or(Ok(()), |volume| promotion::complete(volume, copy))?;
        io::Result::Ok((
            volume.map(marker::read).transpose()?,
            copy.map(marker::read).transpose()?,
        ))
    };
    let mut inventory = Inventory {
        needs_room: copies.values().any(|data| space::is_short(data)),
        ..Inventory::default()
    };
    for &name in BTreeSet::from_iter(volumes.keys().chain(copies.keys())) {
        match read(volumes.get(name).copied(), copies.get(name).copied()) {
            Ok((volume, copy)) => {
                inventory
                    .volumes
                    .extend(volume.map(|marker| (name.clone(), marker.identity)));
                inventory
                    .copies
                    .extend(copy.map(|marker| (name.clone(), marker.copy)));
            }
            Err(error) => {
                let reason = format!(
                    "failed to read the state of volume {name}: {error}; check the node's disk"
                );
                inventory.unreadable.insert(name.clone(), reason);
            }
        }
    }
    inventory
}
