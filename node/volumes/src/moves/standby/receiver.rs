//! Rounds at the standby: asks the primary for the changes of a group of volumes, and commits them together.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures::StreamExt;
use shoal_control::backoff;
use shoal_control::volumes::plan::Replication;
use shoal_images::archive::{Snapshot, TarStream, blocking_reader, pack_changes};
use shoal_protocol::WallTime;
use shoal_protocol::volume::StandbyCopy;
use tokio_util::sync::CancellationToken;

use super::frames::{self, Commit, FrameReader, Message, Wanted, malformed};
use super::marker::{self, Marker};
use super::{LABEL_COPY, blocking, copy_name, journal, space};
use crate::moves::{MoveError, Moves};
use shoal_containers::driver::volumes::{VolumeSettings, tree_bytes};

/// Backoff after a failed round. It doubles up to the interval, as each attempt may freeze the writers.
const RETRY_MIN: Duration = Duration::from_secs(2);

/// Interval of checks whether the readers of a copy have ended.
const READER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Upper bound on the segments of one volume in a round.
const SEGMENTS_MAX: usize = 16;

/// A copy during a round.
#[derive(Clone)]
struct Target {
    wanted: Wanted,
    data: PathBuf,
}

impl Moves {
    /// Runs rounds until `stop` is cancelled. Returns only when nothing writes to the copies any more.
    pub(super) async fn replicate(self: &Arc<Self>, job: &Replication, stop: &CancellationToken) {
        let mut failures = 0;
        let mut is_first = true;
        while !stop.is_cancelled() {
            let began = Instant::now();
            let result = self.receive_round(job, stop).await;
            if stop.is_cancelled() {
                return;
            }
            let interval = job.policy.interval;
            failures = if result.is_ok() { 0 } else { failures + 1 };
            let due = match failures {
                // However long a round takes, the writers get time to themselves.
                0 => (began + interval).max(Instant::now() + interval / 4),
                _ => {
                    Instant::now()
                        + backoff::exponential(RETRY_MIN.min(interval), interval, failures - 1)
                }
            };
            // The first request may reach the primary before the record that makes this node its standby.
            if !std::mem::take(&mut is_first) || result.is_ok() {
                self.record_outcome(job.volumes.keys(), result);
            }
            while !stop.is_cancelled() && Instant::now() < due {
                let wake = match self.apply_journals(job.volumes.keys()).await {
                    Ok(()) => due,
                    Err(MoveError::InUse(_)) => due.min(Instant::now() + READER_POLL_INTERVAL),
                    Err(error) => {
                        self.record_outcome(job.volumes.keys(), Err(error));
                        due
                    }
                };
                stop.run_until_cancelled(tokio::time::sleep_until(wake.into()))
                    .await;
            }
        }
    }

    /// Applies the committed rounds to the copies of volumes. Fails with [`MoveError::InUse`] while one has a reader.
    pub(super) async fn apply_journals(
        &self,
        names: impl Iterator<Item = &String>,
    ) -> Result<(), MoveError> {
        let mut pending = Vec::new();
        for name in names {
            let copy = copy_name(name);
            if let Some(data) = self.path_of(&copy).await?
                && marker::read(&data)?.copy.is_some()
                && !journal::is_applied(&data)?
            {
                self.check_unused(&copy).await?;
                pending.push(data);
            }
        }
        if !pending.is_empty() {
            blocking(move || {
                pending
                    .iter()
                    .try_for_each(|data| journal::apply(data, journal::unpack))
            })
            .await?;
            self.refresh();
        }
        Ok(())
    }

    /// Receives and commits one round.
    pub(super) async fn receive_round(
        self: &Arc<Self>,
        job: &Replication,
        stop: &CancellationToken,
    ) -> Result<(), MoveError> {
        let targets = self.open_targets(job).await?;
        let mut requested = UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut response = self.request_round(job, &targets, Vec::new(), stop).await;
        if matches!(response, Err(MoveError::Unknown)) {
            let snapshots = self.take_snapshots(job, &targets, stop).await?;
            requested = UNIX_EPOCH.elapsed().unwrap_or_default();
            response = self.request_round(job, &targets, snapshots, stop).await;
        }
        let frames = FrameReader(blocking_reader(
            response?.take_until(stop.clone().cancelled_owned()).boxed(),
        ));
        let moves = self.clone();
        blocking(move || {
            let markers = prepare(frames, &targets, requested).inspect_err(|_| {
                // This only frees the space early: the next round begins with the same.
                targets
                    .iter()
                    .for_each(|target| drop(journal::abort(&target.data)));
            })?;
            let _markers = moves.standby.markers.blocking_lock();
            targets
                .iter()
                .zip(markers)
                .try_for_each(|(target, marker)| journal::commit(&target.data, marker))
        })
        .await
    }

    async fn open_targets(&self, job: &Replication) -> Result<Vec<Target>, MoveError> {
        let mut inventory = self.inventory().await?; // completes a commit that failed halfway
        if let Some(reason) = job
            .volumes
            .keys()
            .find_map(|name| inventory.unreadable.remove(name))
        {
            return Err(MoveError::Failed(reason));
        }
        let mut targets = Vec::new();
        for (name, &identity) in &job.volumes {
            let labels = [(LABEL_COPY.to_owned(), name.clone())].into();
            let settings = VolumeSettings {
                labels,
                ..VolumeSettings::default()
            };
            let data = self
                .volumes
                .create_volume(&copy_name(name), &settings)
                .await?
                .path;
            let Marker { copy, sequence, .. } = marker::read(&data)?;
            if copy.is_some_and(|copy| {
                copy.identity.id != identity.id || copy.identity.generation > identity.generation
            }) {
                return Err(MoveError::Failed(format!(
                    "the copy is of a later generation than volume {name}; 'shoal volume rm {name}@standby' gives it up"
                )));
            }
            let sequence = copy
                .filter(|copy| copy.identity == identity)
                .map_or(0, |_| sequence);
            let wanted = Wanted {
                name: name.clone(),
                identity,
                round: copy.map(|copy| copy.round),
                sequence,
            };
            let begin = move || {
                if copy.is_none() {
                    journal::clear(&data)?;
                }
                space::check(&data, 0)?;
                journal::begin(&data).map(|()| Target { wanted, data })
            };
            targets.push(blocking(begin).await?);
        }
        Ok(targets)
    }

    /// Hashes the files of the copies, for a primary that does not know them.
    async fn take_snapshots(
        &self,
        job: &Replication,
        targets: &[Target],
        stop: &CancellationToken,
    ) -> Result<Vec<Snapshot>, MoveError> {
        self.apply_journals(job.volumes.keys()).await?;
        let mut snapshots = Vec::new();
        for Target { wanted, data } in targets.iter().cloned() {
            if wanted.round.is_none() {
                self.seed_from_set_aside(&wanted.name, &data).await?;
            }
            // This only reads, so a promotion need not wait for it.
            let snapshot = blocking(move || pack_changes(&data, &Snapshot::default(), io::sink()));
            snapshots.push(
                stop.run_until_cancelled(snapshot)
                    .await
                    .ok_or_else(stopped)??,
            );
        }
        Ok(snapshots)
    }

    async fn request_round(
        self: &Arc<Self>,
        job: &Replication,
        targets: &[Target],
        snapshots: Vec<Snapshot>,
        stop: &CancellationToken,
    ) -> Result<TarStream, MoveError> {
        let volumes = targets.iter().map(|target| target.wanted.clone()).collect();
        let request = frames::stream(job.policy.max_rate, move |out| {
            out.message(&Message::Request {
                volumes,
                has_snapshots: !snapshots.is_empty(),
            })?;
            snapshots
                .iter()
                .enumerate()
                .try_for_each(|(index, snapshot)| out.segment(index, |out| snapshot.encode(out)))
        });
        if job.primary == self.me {
            return self.send_round(self.me, request).await;
        }
        stop.run_until_cancelled(self.sources.round(job.primary, request))
            .await
            .ok_or_else(stopped)?
    }
}

fn stopped() -> MoveError {
    MoveError::Failed("the round was stopped".to_owned())
}

/// Receives a round and makes it durable. Returns the markers that commit it. `requested` is the time since 1970 at
/// which it was asked for.
fn prepare(
    mut frames: FrameReader<impl Read>,
    targets: &[Target],
    requested: Duration,
) -> io::Result<Vec<Marker>> {
    let mut sent = vec![0; targets.len()];
    // Upper bound on what the journals add to the copies when they are applied.
    let mut growth: u64 = 0;
    for _ in 0..SEGMENTS_MAX * targets.len() {
        match frames.message()? {
            Message::Size { bytes } => {
                let present = targets
                    .iter()
                    .map(|target| tree_bytes(&target.data))
                    .sum::<io::Result<u64>>()?;
                space::check(&targets[0].data, bytes.saturating_sub(present))?;
            }
            Message::Begin { volume } => {
                let Target { wanted, data } = targets.get(volume).ok_or_else(malformed)?;
                // Before the first commit there is no copy to protect, and a journal would double the space.
                let store = |segment: &mut dyn Read| match wanted.round {
                    Some(_) => journal::append(data, segment),
                    None => journal::unpack(segment, data),
                };
                let ((), size) = frames.segment(store)?;
                sent[volume] += size.compressed;
                growth = growth.saturating_add(wanted.round.map_or(0, |_| size.plain));
                space::check(data, growth)?;
            }
            Message::Commit(Commit {
                sequence,
                round,
                taken_after,
                pause,
            }) => {
                let taken = requested
                    .saturating_add(taken_after)
                    .min(UNIX_EPOCH.elapsed().unwrap_or_default());
                let taken = WallTime(u64::try_from(taken.as_nanos()).unwrap_or_default());
                let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
                let prepare = |(target, sent_bytes): (&Target, u64)| {
                    let copy = StandbyCopy {
                        identity: target.wanted.identity,
                        round,
                        taken,
                        pause_ms,
                        sent_bytes,
                    };
                    let marker = Marker {
                        copy: Some(copy),
                        sequence,
                        ..Marker::default()
                    };
                    journal::prepare(&target.data, marker).map(|()| marker)
                };
                return targets.iter().zip(sent).map(prepare).collect();
            }
            Message::Request { .. } | Message::End { .. } | Message::Failed { .. } => break,
        }
    }
    Err(malformed())
}
