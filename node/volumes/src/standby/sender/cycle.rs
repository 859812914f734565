//! The primary's side of a replication cycle: sends the changes of a group of volumes while their writers run, then
//! freezes the writers and captures the last changes on the local disk.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Seek};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::{MemfdFlags, memfd_create};
use shoal_containers::driver::volumes::tree_bytes;
use shoal_containers::embedded::cgroup;
use shoal_protocol::NodeId;
use shoal_protocol::spec::standby::StandbyPolicy;
use tokio::runtime::Handle;

use super::{Source, Version};
use crate::delta::{Packer, Position, Purpose, Sample, Scope, Snapshot, open_inodes, scratch_file};
use crate::error::{Context, VolumeError};
use crate::marker::{self, Marker, home};
use crate::space::{self, Guarded};
use crate::standby::Standby;
use crate::standby::frames::{Commit, FrameWriter, Message};
use crate::standby::freezer::Frozen;
use crate::sync_file_system;

/// What is written during the last live pass must fit into the pause. Passes are therefore repeated until one finds
/// less than `CONVERGED_BYTES`, takes less than `CONVERGED_TIME`, or is not much faster than the previous one.
const CONVERGED_BYTES: u64 = 8 << 20;
const CONVERGED_TIME: Duration = Duration::from_secs(3);
const LIVE_PASSES_MAX: usize = 4;

/// Interval at which a volume is walked regardless, to find what a process outside of containers writes without an
/// event.
const WALK_INTERVAL: Duration = Duration::from_hours(1);

/// Bytes of a copy that are verified for each second between two cycles, and the maximum time that counts.
const VERIFIED_RATE: f64 = (2 << 20) as f64;
const VERIFIED_TIME_MAX: Duration = Duration::from_mins(5);

/// The kernel takes ctimes from a clock that lags by up to this much.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Time limit for capturing the last changes if no container is frozen.
const UNFROZEN_TIMEOUT: Duration = Duration::from_hours(1);

const SPOOL_BUFFER_BYTES: usize = 1 << 20;

pub(super) struct Cycle {
    pub(super) node: Arc<Standby>,
    pub(super) runtime: Handle,
    pub(super) standby: NodeId,
    pub(super) policy: StandbyPolicy,
    pub(super) sources: Vec<Source>,
    pub(super) requested: Instant,
}

/// The point in time that a cycle captures, and how long the writers were frozen.
struct Moment {
    at: Instant,
    pause: Duration,
}

/// The inodes that writers have had open during a cycle; `None` if unknown.
struct OpenFiles(Option<BTreeSet<u64>>);

/// The last changes of a volume, with the position after them.
type Capture<'a> = (
    Packer<'a, BufWriter<Guarded<'a, &'a File>>>,
    Option<Position>,
);

/// Opens a file for the last changes of a volume. If its disk is short of space, the file is in memory, where
/// [`Guarded`] keeps it small.
fn open_spool(data: &Path) -> io::Result<File> {
    if space::check(data, 0).is_ok() {
        return scratch_file(home(data)?);
    }
    Ok(memfd_create("spool", MemfdFlags::CLOEXEC)?.into())
}

impl Cycle {
    pub(super) fn send_size(&self, out: &FrameWriter) -> io::Result<()> {
        let mut bytes = 0;
        for source in &self.sources {
            let data = &source.history.data;
            bytes += tree_bytes(data).context("measure", data)?;
        }
        out.message(&Message::Size { bytes })
    }

    pub(super) fn run(mut self, out: &FrameWriter) -> io::Result<()> {
        let mut open = OpenFiles(Some(self.node.host_mappings.inodes()));
        self.send_live_changes(&mut open, out)?;
        let moment = if self.is_unchanged() {
            tracing::debug!(volumes = ?self.names(), "nothing has changed, so no writers are frozen");
            Moment {
                at: self.requested,
                pause: Duration::ZERO,
            }
        } else {
            self.send_last_changes(open, out)?
        };

        let sequence = self.next_sequence()?;
        let cycle = rand::random();

        // The standby may ask again as soon as it has the commit, so the sources are dropped before it is sent.
        for (volume, mut source) in self.sources.into_iter().enumerate() {
            source.remember(cycle);
            let json = serde_json::to_vec(&source.next_sample())?;
            out.segment(&Message::Sample { volume }, |out| out.write_all(&json))?;
        }

        out.message(&Message::Commit(Commit {
            sequence,
            cycle,
            taken_after: moment.at - self.requested,
            pause: moment.pause,
        }))
    }

    /// Returns true if the standby's copies are all from the same cycle, and still equal their volumes.
    fn is_unchanged(&self) -> bool {
        let cycle = self.sources[0].wanted.cycle;
        self.sources
            .iter()
            .all(|source| source.sent.is_consistent && source.wanted.cycle == cycle)
    }

    fn send_live_changes(&mut self, open: &mut OpenFiles, out: &FrameWriter) -> io::Result<()> {
        let mut previous = Duration::MAX;
        for _ in 0..LIVE_PASSES_MAX {
            let started = Instant::now();
            open.add(&self.writers()?);
            let mut bytes = 0;
            for (volume, source) in self.sources.iter_mut().enumerate() {
                bytes += out.segment(&Message::Begin { volume }, |out| {
                    source.pack_live(open, out)
                })?;
            }
            if self.is_unchanged() {
                break;
            }
            self.send_checkpoint(out)?;

            let took = started.elapsed();
            tracing::debug!(volumes = ?self.names(), bytes, ?took, "sent changes while the writers run");
            let has_converged =
                bytes < CONVERGED_BYTES || took < CONVERGED_TIME || took > previous / 4 * 3;
            if has_converged && !self.sources.iter().any(Source::is_behind_log) {
                break;
            }
            previous = took;
        }
        Ok(())
    }

    fn send_checkpoint(&mut self, out: &FrameWriter) -> io::Result<()> {
        let cycle = rand::random();
        let mut bytes = 0;
        for source in &mut self.sources {
            source.sent.is_consistent = false;
            source.remember(cycle);
            bytes += source.sent.snapshot.bytes;
        }
        out.message(&Message::Checkpoint { cycle, bytes })
    }

    fn send_last_changes(&mut self, open: OpenFiles, out: &FrameWriter) -> io::Result<Moment> {
        let mut spools = Vec::new();
        for source in &self.sources {
            spools.push(open_spool(&source.history.data)?);
        }

        let captured = self.capture(&spools, open);
        let (versions, moment) = captured.map_err(|error| self.explain_failed_capture(error))?;

        for (volume, (mut spool, version)) in spools.into_iter().zip(versions).enumerate() {
            spool.rewind()?;
            out.segment(&Message::Begin { volume }, |out| io::copy(&mut spool, out))?;
            self.sources[volume].sent = version;
        }
        Ok(moment)
    }

    /// Rewords an error for the standby, which reports it.
    fn explain_failed_capture(&self, error: io::Error) -> io::Error {
        match error.kind() {
            io::ErrorKind::TimedOut => VolumeError::PauseExceeded(self.policy.max_pause).into(),
            io::ErrorKind::StorageFull => {
                io::Error::other(format!("on the volume's own node: {error}"))
            }
            _ => error,
        }
    }

    /// Freezes the writers, and writes the last changes to `spools`.
    fn capture(&self, spools: &[File], mut open: OpenFiles) -> io::Result<(Vec<Version>, Moment)> {
        // Do the slow preparations before the freeze, to keep the pause short.
        let bases = self
            .sources
            .iter()
            .map(|source| Snapshot::clone(&source.sent.snapshot))
            .collect();
        for source in self
            .sources
            .iter()
            .filter(|source| source.history.shadows.is_some())
        {
            // Extents are known only for pages on disk. The second sync flushes those written during the first.
            sync_file_system(&source.history.data)?;
            sync_file_system(&source.history.data)?;
        }
        let writers = self.writers()?;

        let freeze_lock = self.node.freeze.blocking_lock();
        let at = Instant::now();
        let frozen = Frozen::begin(
            writers.clone(),
            self.policy.max_pause,
            &self.node.moves.directory,
        )?;

        // A cycle that has frozen nothing blocks neither writers nor other cycles.
        let (freeze_lock, limit) = if frozen.has_writers() {
            (Some(freeze_lock), self.policy.max_pause)
        } else {
            drop(freeze_lock);
            (None, UNFROZEN_TIMEOUT)
        };

        let deadline = Instant::now() + limit;
        open.add(&writers);
        let captures = self.capture_frozen(bases, spools, &open, deadline);
        frozen.end()?;
        let pause = if freeze_lock.is_some() {
            at.elapsed()
        } else {
            Duration::ZERO
        };
        drop(freeze_lock);

        let mut versions = Vec::new();
        for (packer, position) in captures? {
            let snapshot = Arc::new(packer.finish()?.snapshot);
            versions.push(Version {
                snapshot,
                position,
                is_consistent: true,
            });
        }
        Ok((versions, Moment { at, pause }))
    }

    fn capture_frozen<'a>(
        &'a self,
        bases: Vec<Snapshot>,
        spools: &'a [File],
        open: &OpenFiles,
        deadline: Instant,
    ) -> io::Result<Vec<Capture<'a>>> {
        let since = SystemTime::now();
        std::thread::sleep(CLOCK_TICK);

        let mut captures = Vec::new();
        for ((source, base), spool) in self.sources.iter().zip(bases).zip(spools) {
            let history = &source.history;
            let (scope, position) = source.scope(&base, source.sent.position, open);
            let out =
                BufWriter::with_capacity(SPOOL_BUFFER_BYTES, Guarded::new(spool, &history.data));
            let mut packer = Packer::new(
                &history.data,
                base,
                Purpose::Frozen(deadline),
                history.shadows.as_ref(),
                out,
            )?;
            packer.capture(scope)?;
            captures.push((packer, position));
        }

        // The captures show a single point in time only if nothing has changed since they started.
        for (source, (packer, position)) in self.sources.iter().zip(&captures) {
            let (scope, _) = source.scope(packer.snapshot(), *position, open);
            if let Some(path) = scope.find_changed(&source.history.data, since, deadline)? {
                return Err(io::Error::other(format!(
                    "{path} in volume {} changed during the pause: a container has just started, or a process on the \
                     node itself is writing there",
                    source.wanted.name
                )));
            }
        }
        Ok(captures)
    }

    fn names(&self) -> BTreeSet<String> {
        self.sources
            .iter()
            .map(|source| source.wanted.name.clone())
            .collect()
    }

    /// Returns the cgroups of the containers that can write to the volumes.
    fn writers(&self) -> Result<Vec<String>, VolumeError> {
        let driver = &self.node.moves.volumes;
        Ok(self
            .runtime
            .block_on(driver.writer_cgroups(&self.names()))?)
    }

    /// Assigns the cycle its sequence number. Fails if a volume was moved, removed or set aside, as its files may then
    /// have been missing.
    fn next_sequence(&self) -> io::Result<u64> {
        let _markers = self.node.markers.blocking_lock();
        let mut sequence = 0;
        for source in &self.sources {
            self.runtime
                .block_on(self.node.check_source(self.standby, &source.wanted))?;
            sequence = sequence.max(marker::read(&source.history.data)?.sequence + 1);
        }

        for source in &self.sources {
            let data = &source.history.data;
            let marker = Marker {
                sequence,
                ..marker::read(data)?
            };
            marker::replace(data, marker)?;
        }
        Ok(sequence)
    }
}

impl Source {
    /// Writes the changes since what was sent, and returns their size.
    fn pack_live(&mut self, open: &OpenFiles, out: impl io::Write) -> io::Result<u64> {
        // Without a position, the whole volume is walked.
        let is_walk_due = self.history.walked_at.elapsed() >= WALK_INTERVAL;
        let since = if is_walk_due {
            None
        } else {
            self.sent.position
        };
        let (scope, position) = self.scope(&self.sent.snapshot, since, open);
        let is_walk = scope.is_everything();

        let data = &self.history.data;
        let shadows = match &self.history.shadows {
            // Shadows hold on to old blocks, for which a nearly full disk has no space.
            Some(_) if space::is_short(data) => None,
            shadows => shadows.as_ref(),
        };
        let mut packer = Packer::new(
            data,
            Snapshot::clone(&self.sent.snapshot),
            Purpose::Live,
            shadows,
            out,
        )?;
        packer.capture(scope)?;
        let packed = packer.finish()?;

        if is_walk {
            tracing::debug!(volume = self.wanted.name, "walked a whole volume");
            self.history.walked_at = Instant::now();
        }
        let is_consistent = self.sent.is_consistent && packed.changed_bytes == 0;
        self.sent = Version {
            snapshot: Arc::new(packed.snapshot),
            position,
            is_consistent,
        };
        Ok(packed.changed_bytes)
    }

    /// Returns the paths that may have changed since a position, and the position after them.
    fn scope(
        &self,
        snapshot: &Snapshot,
        since: Option<Position>,
        open: &OpenFiles,
    ) -> (Scope, Option<Position>) {
        let (Some(log), Some(open)) = (&self.history.log, &open.0) else {
            return (Scope::everything(), None);
        };
        let (scope, position) = log.scope(&self.history.data, snapshot, since, open);
        (scope, Some(position))
    }

    /// Returns true if so much has changed on the file system since the last pass that it should not be left for a
    /// pause.
    fn is_behind_log(&self) -> bool {
        match (&self.history.log, self.sent.position) {
            (Some(log), Some(position)) => log.has_backlog(position),
            _ => false,
        }
    }

    fn next_sample(&mut self) -> Sample {
        let last = std::mem::replace(&mut self.history.sampled_at, Instant::now());
        let time = last
            .elapsed()
            .clamp(Duration::from_secs(1), VERIFIED_TIME_MAX);
        let bytes = (time.as_secs_f64() * VERIFIED_RATE) as u64;
        Sample::take(&self.sent.snapshot, &mut self.history.cursor, bytes)
    }
}

impl OpenFiles {
    /// Adds the files that the processes of these cgroups have open now. Those of earlier passes are kept, because the
    /// event for a file arrives shortly after its process has closed it.
    fn add(&mut self, cgroups: &[String]) {
        let Some(inodes) = &mut self.0 else { return };
        if let Err(error) = add_open_inodes(cgroups, inodes) {
            tracing::debug!(%error, "failed to list the open files of a volume's writers; walking it");
            self.0 = None;
        }
    }
}

fn add_open_inodes(cgroups: &[String], inodes: &mut BTreeSet<u64>) -> io::Result<()> {
    for group in cgroups {
        let processes = match cgroup::processes(group) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue, // the container has exited
            processes => processes?,
        };
        for pid in processes {
            open_inodes(pid, inodes)?;
        }
    }
    Ok(())
}
