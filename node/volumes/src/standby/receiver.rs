//! The standby's side of a replication cycle: asks the primary for the changes of a group of volumes, and commits them
//! together.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read};
use std::path::PathBuf;
use std::sync::Arc;

use futures::StreamExt;
use shoal_containers::clock::wall_now;
use shoal_containers::driver::volumes::{VolumeSettings, tree_bytes};
use shoal_control::storage::volumes::plan::Replication;
use shoal_images::archive::{TarStream, blocking_reader};
use shoal_protocol::volume::{Identity, StandbyCopy};
use shoal_protocol::{Level, NodeId, WallTime};
use tokio_util::sync::CancellationToken;

use super::frames::{self, Commit, FrameReader, Message, Wanted, malformed};
use super::{Standby, journal};
use crate::delta::{self, Sample, Snapshot};
use crate::error::{Context, VolumeError};
use crate::marker::{self, LABEL_COPY, Marker, copy_name};
use crate::{blocking, space};

/// Maximum number of messages in a cycle, per volume.
const MESSAGES_MAX: usize = 16;

/// Maximum number of segments per volume that are kept from failed cycles.
const KEPT_SEGMENTS_MAX: usize = 256;

/// Segments of up to this many bytes may be kept from failed cycles, however small the volumes are.
const KEPT_BYTES_MIN: u64 = 64 << 20;

/// Maximum size of a sample's JSON in bytes.
const SAMPLE_BYTES_MAX: u64 = 96 << 20;

/// A copy during a cycle.
#[derive(Clone)]
struct Target {
    wanted: Wanted,
    data: PathBuf,
    /// The time of its files; `None` before its first commit, when segments are unpacked immediately.
    applied: Option<WallTime>,
    is_damaged: bool,
    /// The number of segments so far, and their compressed size.
    segments: usize,
    sent_bytes: u64,
}

/// What has been received of a cycle. After a failure, the next cycle resumes from its last checkpoint.
#[derive(Clone)]
pub(super) struct Progress {
    targets: Vec<Target>,
    /// Upper bound on what the segments add to the copies when they are applied.
    growth: u64,
    /// False if cycles that are waiting for a reader could change the files from which this one was computed.
    is_resumable: bool,
}

/// A cycle that is being received.
struct Reception {
    me: NodeId,
    requested: WallTime,
    progress: Progress,
    checkpoint: Option<Progress>,
    samples: BTreeMap<String, Sample>,
}

impl Standby {
    /// Receives and commits one cycle, and returns the samples with which it can be verified. `kept` holds the progress
    /// of earlier failed cycles and, after a failure, the progress of this one.
    pub(super) async fn receive_cycle(
        self: &Arc<Self>,
        job: &Replication,
        kept: &mut Option<Progress>,
        stop: &CancellationToken,
    ) -> Result<BTreeMap<String, Sample>, VolumeError> {
        let targets = self.find_targets(job).await?;
        kept.take_if(|kept| !kept.is_valid_for(&targets));
        let mut progress = match kept {
            Some(kept) => kept.clone(),
            None => Progress::begin(targets.clone()).await?,
        };

        let mut requested = wall_now();
        let mut response = if kept.is_none() && targets.iter().any(|target| target.is_damaged) {
            tracing::info!(volumes = ?job.volumes.keys(), "comparing damaged standby copies with their volumes");
            Err(VolumeError::Unknown)
        } else {
            self.request_cycle(job, &progress.targets, Vec::new(), stop)
                .await
        };

        // The primary does not know what the copies have, or they are damaged: start over from their hashes.
        if matches!(response, Err(VolumeError::Unknown)) {
            tracing::debug!(volumes = ?job.volumes.keys(), "hashing standby copies for their primary");
            *kept = None;
            progress = Progress::begin(targets).await?;
            let snapshots = self.rebase(&mut progress, stop).await?;
            requested = wall_now();
            response = self
                .request_cycle(job, &progress.targets, snapshots, stop)
                .await;
        }

        let response = response?.take_until(stop.clone().cancelled_owned());
        let frames = FrameReader(blocking_reader(response.boxed()));
        let mut reception = Reception {
            me: self.moves.me,
            requested,
            progress,
            checkpoint: kept.take(),
            samples: BTreeMap::new(),
        };
        let standby = self.clone();
        let (result, reception) =
            blocking(move || Ok((reception.run(frames, &standby), reception))).await?;

        *kept = reception.checkpoint;
        result?;
        Ok(reception.samples)
    }

    async fn find_targets(&self, job: &Replication) -> Result<Vec<Target>, VolumeError> {
        let mut inventory = self.inventory().await?; // completes a commit that failed halfway

        let mut targets = Vec::new();
        for (name, &identity) in &job.volumes {
            if let Some(reason) = inventory.unreadable.remove(name) {
                return Err(VolumeError::Refused(reason));
            }

            let labels = [(LABEL_COPY.to_owned(), name.clone())].into();
            let settings = VolumeSettings {
                labels,
                ..VolumeSettings::default()
            };
            let copy = self
                .moves
                .volumes
                .create_volume(&copy_name(name), &settings)
                .await?;
            targets.push(Target::read(name, identity, copy.path)?);
        }
        Ok(targets)
    }

    /// Hashes the files of the copies as they actually are, so that the cycle transfers everything that they lack.
    async fn rebase(
        &self,
        progress: &mut Progress,
        stop: &CancellationToken,
    ) -> Result<Vec<Snapshot>, VolumeError> {
        let mut snapshots = Vec::new();
        for target in &mut progress.targets {
            let data = target.data.clone();
            if target.applied.is_none() {
                self.moves
                    .seed_from_set_aside(&target.wanted.name, &data)
                    .await?;
            }

            // The primary must not remember damaged or outdated files under the number of the copy's last cycle.
            let is_applied = journal::is_applied(&data)?;
            if target.is_damaged || !is_applied {
                target.wanted.cycle = None;
            }
            progress.is_resumable &= is_applied;
            journal::rebase(&data)?;

            // This only reads, so a promotion need not wait for it.
            let scan = stop.run_until_cancelled(blocking(move || delta::scan(&data)));
            snapshots.push(scan.await.ok_or_else(stopped)??);
        }
        Ok(snapshots)
    }

    async fn request_cycle(
        self: &Arc<Self>,
        job: &Replication,
        targets: &[Target],
        snapshots: Vec<Snapshot>,
        stop: &CancellationToken,
    ) -> Result<TarStream, VolumeError> {
        let message = Message::Request {
            volumes: targets.iter().map(|target| target.wanted.clone()).collect(),
            has_snapshots: !snapshots.is_empty(),
            level: Level::OLDEST,
        };
        let request = frames::stream(job.policy.max_rate, move |out| {
            out.message(&message)?;
            for (volume, snapshot) in snapshots.iter().enumerate() {
                out.segment(&Message::Begin { volume }, |out| snapshot.encode(out))?;
            }
            Ok(())
        });

        if job.primary == self.moves.me {
            return self.send_cycle(job.primary, request).await;
        }
        let response = stop.run_until_cancelled(self.moves.sources.cycle(job.primary, request));
        response.await.ok_or_else(stopped)?
    }
}

fn stopped() -> VolumeError {
    VolumeError::Refused("the replication cycle was stopped".to_owned())
}

impl Target {
    fn read(name: &str, identity: Identity, data: PathBuf) -> Result<Self, VolumeError> {
        let marker = marker::read(&data)?;
        let wanted = Wanted {
            name: name.to_owned(),
            identity,
            cycle: None,
            sequence: 0,
        };
        let mut target = Self {
            wanted,
            data,
            applied: None,
            is_damaged: false,
            segments: 0,
            sent_bytes: 0,
        };
        let Some(copy) = marker.copy else {
            return Ok(target);
        };

        if copy.identity.id != identity.id || copy.identity.generation > identity.generation {
            return Err(VolumeError::Refused(format!(
                "the copy is of a later generation than volume {name}; run 'shoal volume rm {name}@standby' to \
                 discard the copy"
            )));
        }
        target.wanted.cycle = Some(copy.cycle);
        if copy.identity == identity {
            target.wanted.sequence = marker.sequence;
        }

        target.is_damaged = journal::damage(&target.data)?.is_some();
        target.applied = match marker.applied {
            Some(applied) if !journal::is_applied(&target.data)? => Some(applied),
            Some(_) | None => Some(copy.taken),
        };
        Ok(target)
    }
}

impl Progress {
    async fn begin(targets: Vec<Target>) -> Result<Self, VolumeError> {
        blocking(move || {
            for target in &targets {
                if target.applied.is_none() {
                    journal::clear(&target.data)?;
                }
                journal::begin(&target.data)?;
                space::check(&target.data, 0)?;
            }
            Ok(Self {
                targets,
                growth: 0,
                is_resumable: true,
            })
        })
        .await
    }

    /// Returns false if a copy was removed or found damaged since this progress was made.
    fn is_valid_for(&self, targets: &[Target]) -> bool {
        self.targets.iter().zip(targets).all(|(before, now)| {
            journal::has_incoming(&now.data) && before.is_damaged == now.is_damaged
        })
    }

    /// Returns the state from which the next cycle could resume, if that is worth keeping for files of this total size.
    fn checkpoint(&self, cycle: u64, bytes: u64) -> Option<Self> {
        let is_small = self.growth <= bytes.saturating_mul(2).max(KEPT_BYTES_MIN)
            && self
                .targets
                .iter()
                .all(|target| target.segments <= KEPT_SEGMENTS_MAX);
        if !self.is_resumable || !is_small {
            return None;
        }

        let mut checkpoint = self.clone();
        for target in &mut checkpoint.targets {
            target.wanted.cycle = Some(cycle);
        }
        Some(checkpoint)
    }
}

impl Reception {
    fn run(&mut self, frames: FrameReader<impl Read>, standby: &Standby) -> io::Result<()> {
        let commit = self
            .receive(frames)
            .inspect_err(|error| self.roll_back(error))?;
        self.checkpoint = None;

        let targets = &self.progress.targets;
        let markers: Vec<Marker> = targets
            .iter()
            .map(|target| self.marker(target, &commit))
            .collect();
        for (target, marker) in targets.iter().zip(&markers) {
            journal::prepare(&target.data, *marker)?;
        }

        let _markers = standby.markers.blocking_lock();
        for (target, marker) in targets.iter().zip(markers) {
            journal::commit(&target.data, marker)?;
        }
        Ok(())
    }

    fn receive(&mut self, mut frames: FrameReader<impl Read>) -> io::Result<Commit> {
        for _ in 0..MESSAGES_MAX * self.progress.targets.len() {
            match frames.message()? {
                Message::Size { bytes } => self.check_disk_space(bytes)?,
                Message::Begin { volume } => self.receive_segment(volume, &mut frames)?,
                Message::Checkpoint { cycle, bytes } => {
                    self.checkpoint = self.progress.checkpoint(cycle, bytes)
                }
                Message::Sample { volume } => self.receive_sample(volume, &mut frames)?,
                Message::Commit(commit) => return Ok(commit),
                Message::Request { .. } | Message::End { .. } | Message::Failed { .. } => break,
            }
        }
        Err(malformed())
    }

    fn check_disk_space(&self, bytes: u64) -> io::Result<()> {
        let mut missing = bytes;
        for Target { data, .. } in &self.progress.targets {
            missing = missing.saturating_sub(tree_bytes(data).context("measure", data)?);
        }
        space::check(&self.progress.targets[0].data, missing)
    }

    fn receive_segment(
        &mut self,
        volume: usize,
        frames: &mut FrameReader<impl Read>,
    ) -> io::Result<()> {
        let target = self
            .progress
            .targets
            .get_mut(volume)
            .ok_or_else(malformed)?;

        let size = if target.applied.is_some() {
            let ((), size) = frames.segment(|segment| journal::append(&target.data, segment))?;
            self.progress.growth = self.progress.growth.saturating_add(size.plain);
            size
        } else {
            // Before the first commit there is no copy to protect, and a journal would double the space.
            self.checkpoint = None;
            let ((), size) = frames.segment(|segment| journal::unpack(segment, &target.data))?;
            size
        };

        target.segments += 1;
        target.sent_bytes += size.compressed;
        space::check(&target.data, self.progress.growth)
    }

    fn receive_sample(
        &mut self,
        volume: usize,
        frames: &mut FrameReader<impl Read>,
    ) -> io::Result<()> {
        let target = self
            .progress
            .targets
            .get_mut(volume)
            .ok_or_else(malformed)?;
        let (sample, size) = frames.segment(|segment| {
            let json = zstd::Decoder::new(segment)?.take(SAMPLE_BYTES_MAX);
            Ok(serde_json::from_reader(BufReader::new(json))?)
        })?;

        target.sent_bytes += size.compressed;
        self.samples.insert(target.wanted.name.clone(), sample);
        Ok(())
    }

    /// Drops what was received after the last checkpoint, or everything if the disk is full.
    fn roll_back(&mut self, error: &io::Error) {
        if let Some(checkpoint) = &self.checkpoint
            && error.kind() != io::ErrorKind::StorageFull
        {
            let mut targets = checkpoint.targets.iter();
            if targets.all(|target| journal::truncate(&target.data, target.segments).is_ok()) {
                tracing::debug!(
                    bytes = checkpoint.growth,
                    "keeping the changes of a failed replication cycle"
                );
                return;
            }
        }

        self.checkpoint = None;
        for target in &self.progress.targets {
            // This only frees the space early: the next cycle starts by doing the same.
            let _ = journal::abort(&target.data);
        }
    }

    fn marker(&self, target: &Target, commit: &Commit) -> Marker {
        let copy = StandbyCopy {
            identity: target.wanted.identity,
            cycle: commit.cycle,
            taken: (self.requested + commit.taken_after).min(wall_now()),
            pause_ms: u64::try_from(commit.pause.as_millis()).unwrap_or(u64::MAX),
            sent_bytes: target.sent_bytes,
        };
        Marker {
            copy: Some(copy),
            sequence: commit.sequence,
            applied: target.applied,
            keeper: Some(self.me),
            ..Marker::default()
        }
    }
}
