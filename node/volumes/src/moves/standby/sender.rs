//! A round at the primary: sends the changes of a group of volumes while their writers run, then freezes the writers
//! and captures the last changes on the local disk.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use shoal_images::archive::{
    FrozenChanges, Snapshot, TarStream, blocking_reader, find_changed, has_reflinks, pack_changes,
    scratch_file,
};
use shoal_protocol::NodeId;
use shoal_protocol::spec::standby::{MAX_PAUSE, StandbyPolicy};
use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;

use super::frames::{self, Commit, FrameReader, FrameWriter, Message, Wanted, malformed};
use super::freezer::Frozen;
use super::marker::{self, Marker, home};
use super::space::Guarded;
use super::{blocking, journal};
use crate::moves::{MoveError, Moves};
use shoal_containers::driver::volumes::tree_bytes;

/// Changes are sent while the writers run until a pass takes less than `CONVERGED_TIME`, or saves little against the
/// one before, at most `LIVE_PASSES_MAX` times. What is written during the last pass has to fit into the pause.
const CONVERGED_TIME: Duration = Duration::from_secs(3);
const LIVE_PASSES_MAX: usize = 4;

/// Kernels take change times from a clock that lags by up to this.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Time for the last changes if no container waits for them.
const UNFROZEN_TIMEOUT: Duration = Duration::from_secs(3600);

/// The snapshots of a volume after the rounds that its standby may have: the last one sent, and the one before, in case
/// that did not arrive.
pub(super) type Bases = Vec<(u64, Arc<Snapshot>)>;

/// A volume during a round.
struct Source {
    wanted: Wanted,
    data: PathBuf,
    bases: OwnedMutexGuard<Bases>,
    /// What the standby has, with the segments so far.
    sent: Arc<Snapshot>,
}

struct Round {
    moves: Arc<Moves>,
    runtime: Handle,
    standby: NodeId,
    policy: StandbyPolicy,
    sources: Vec<Source>,
    requested: Instant,
}

impl Moves {
    /// Answers the request of a standby for a round. Fails with [`MoveError::Unknown`] if this node does not know what
    /// the standby has, which then asks again with snapshots.
    pub async fn send_round(
        self: &Arc<Self>,
        standby: NodeId,
        request: TarStream,
    ) -> Result<TarStream, MoveError> {
        let requested = Instant::now();
        let mut frames = FrameReader(blocking_reader(request));
        let (message, frames) = blocking(move || Ok((frames.message()?, frames))).await?;
        let Message::Request {
            volumes,
            has_snapshots,
        } = message
        else {
            return Err(malformed().into());
        };
        let mut sources = Vec::new();
        let mut policy = None;
        for wanted in volumes {
            let (data, own) = self.check_source(standby, &wanted).await?;
            let bases = self
                .standby
                .bases
                .lock()
                .entry(wanted.name.clone())
                .or_default()
                .clone()
                .try_lock_owned();
            let mut bases = bases
                .map_err(|_| MoveError::Failed("the round before has not ended yet".to_owned()))?;
            bases.retain(|(round, _)| Some(*round) == wanted.round && !has_snapshots);
            let sent = bases
                .first()
                .map(|(_, base)| base.clone())
                .or_else(|| has_snapshots.then(Arc::default));
            sources.push(Source {
                wanted,
                data,
                bases,
                sent: sent.ok_or(MoveError::Unknown)?,
            });
            policy = Some(own);
        }
        let policy = policy.ok_or_else(malformed)?;
        if has_snapshots {
            sources = blocking(move || read_snapshots(frames, sources)).await?;
        }
        let round = Round {
            moves: self.clone(),
            runtime: Handle::current(),
            standby,
            policy,
            sources,
            requested,
        };
        Ok(frames::stream(policy.max_rate, move |out| {
            round.run(has_snapshots, out)
        }))
    }

    /// Returns the directory and the policy of a volume. Fails unless it is the data, and `standby` keeps its copy.
    async fn check_source(
        &self,
        standby: NodeId,
        wanted: &Wanted,
    ) -> Result<(PathBuf, StandbyPolicy), MoveError> {
        let name = &wanted.name;
        let refuse = |reason: &str| MoveError::Failed(format!("volume {name} {reason}"));
        let plan = self
            .standby_plan()
            .filter(|plan| plan.is_primary(name, Some(wanted.identity)));
        let policy = plan
            .filter(|plan| plan.records[name].standby == Some(standby))
            .and_then(|plan| plan.policy(name));
        let policy = policy
            .ok_or_else(|| refuse("has another primary or standby, as far as its node knows"))?;
        let data = self.find(name).await?.path;
        let marker = marker::read(&data)?;
        if marker.identity != Some(wanted.identity) {
            return Err(refuse("was replaced by another one of its name"));
        }
        if marker.sequence < wanted.sequence {
            return Err(refuse(&format!(
                "is older than its copy, as after the restore of a disk; 'shoal volume promote --force {name}' takes \
                 the copy, 'shoal volume rm {name}@standby' keeps the volume"
            )));
        }
        Ok((data, policy))
    }
}

fn read_snapshots(
    mut frames: FrameReader<impl Read>,
    mut sources: Vec<Source>,
) -> io::Result<Vec<Source>> {
    for source in &mut sources {
        let Message::Begin { .. } = frames.message()? else {
            return Err(malformed());
        };
        source.sent = Arc::new(
            frames
                .segment(|segment| Snapshot::decode(zstd::Decoder::new(segment)?))?
                .0,
        );
        source.bases.extend(
            source
                .wanted
                .round
                .map(|round| (round, source.sent.clone())),
        );
    }
    Ok(sources)
}

impl Round {
    fn run(mut self, announces_size: bool, out: &FrameWriter) -> io::Result<()> {
        if announces_size {
            let bytes = self
                .sources
                .iter()
                .map(|source| tree_bytes(&source.data))
                .sum::<io::Result<u64>>()?;
            out.message(&Message::Size { bytes })?;
        }
        self.send_live_changes(out)?;
        let spools = self
            .sources
            .iter()
            .map(|source| scratch_file(home(&source.data)?));
        let spools = spools.collect::<io::Result<Vec<File>>>()?;
        let (snapshots, frozen_at, pause) = self.capture(&spools).map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => io::Error::other(format!(
                "the last changes took more than the pause of {:?}; raise the label {MAX_PAUSE}, or use a file system \
                 with reflinks",
                self.policy.max_pause
            )),
            io::ErrorKind::StorageFull => io::Error::other(format!("on the volume's own node: {error}")),
            _ => error,
        })?;
        let sequence = self.next_sequence()?;
        for (index, mut spool) in spools.into_iter().enumerate() {
            spool.rewind()?;
            out.segment(index, |out| io::copy(&mut spool, out))?;
        }
        let round = rand::random();
        for (mut source, snapshot) in self.sources.into_iter().zip(snapshots) {
            source.bases.push((round, Arc::new(snapshot)));
        }
        out.message(&Message::Commit(Commit {
            sequence,
            round,
            taken_after: frozen_at - self.requested,
            pause,
        }))
    }

    fn send_live_changes(&mut self, out: &FrameWriter) -> io::Result<()> {
        let mut before = Duration::MAX;
        for _ in 0..LIVE_PASSES_MAX {
            let began = Instant::now();
            for (index, source) in self.sources.iter_mut().enumerate() {
                source.sent = Arc::new(
                    out.segment(index, |out| pack_changes(&source.data, &source.sent, out))?,
                );
            }
            let took = began.elapsed();
            if took < CONVERGED_TIME || took > before / 4 * 3 {
                break;
            }
            before = took;
        }
        Ok(())
    }

    /// Writes the last changes to `spools`. Returns the new snapshots, and the start and the length of the pause.
    fn capture(&self, spools: &[File]) -> io::Result<(Vec<Snapshot>, Instant, Duration)> {
        let scratch = self
            .sources
            .iter()
            .map(|source| prepare_clones(&source.data))
            .collect::<io::Result<Vec<_>>>()?;
        let names: BTreeSet<String> = self
            .sources
            .iter()
            .map(|source| source.wanted.name.clone())
            .collect();
        let writers = self
            .runtime
            .block_on(self.moves.volumes.writer_cgroups(&names))
            .map_err(io::Error::other)?;
        let turn = self.moves.standby.freeze.blocking_lock();
        let began = Instant::now();
        let frozen = Frozen::begin(writers, self.policy.max_pause, &self.moves.directory)?;
        let turn = frozen.has_writers().then_some(turn);
        let deadline = Instant::now()
            + if turn.is_some() {
                self.policy.max_pause
            } else {
                UNFROZEN_TIMEOUT
            };
        let captured = self.capture_frozen(spools, &scratch, deadline);
        frozen.end()?;
        let pause = turn.map_or(Duration::ZERO, |_| began.elapsed());
        Ok((
            captured?
                .into_iter()
                .map(FrozenChanges::finish)
                .collect::<io::Result<_>>()?,
            began,
            pause,
        ))
    }

    fn capture_frozen<'a>(
        &'a self,
        spools: &'a [File],
        scratch: &[Option<&'a Path>],
        deadline: Instant,
    ) -> io::Result<Vec<FrozenChanges<'a, impl io::Write + use<'a>>>> {
        let since = SystemTime::now();
        std::thread::sleep(CLOCK_TICK);
        let mut captured = Vec::new();
        for ((source, spool), scratch) in self.sources.iter().zip(spools).zip(scratch) {
            let out = BufWriter::with_capacity(1 << 20, Guarded::new(spool, &source.data));
            captured.push(FrozenChanges::capture(
                &source.data,
                &source.sent,
                deadline,
                *scratch,
                out,
            )?);
        }
        for source in &self.sources {
            if let Some(path) = find_changed(&source.data, since, deadline)? {
                return Err(io::Error::other(format!(
                    "{path} in volume {} changed during the pause: a container has just started, or a program of the \
                     node itself writes there",
                    source.wanted.name
                )));
            }
        }
        Ok(captured)
    }

    /// Numbers the round. Fails if a volume was moved, removed or set aside, as its files may have been missing then.
    fn next_sequence(&self) -> io::Result<u64> {
        let _markers = self.moves.standby.markers.blocking_lock();
        let mut sequence = 0;
        for source in &self.sources {
            self.runtime
                .block_on(self.moves.check_source(self.standby, &source.wanted))
                .map_err(io::Error::other)?;
            sequence = sequence.max(marker::read(&source.data)?.sequence + 1);
        }
        for source in &self.sources {
            marker::write(
                &source.data,
                Marker {
                    sequence,
                    ..Marker::of_volume(source.wanted.identity)
                },
            )?;
        }
        Ok(sequence)
    }
}

/// Returns the directory for clones of a volume's files, if its file system has reflinks.
fn prepare_clones(data: &Path) -> io::Result<Option<&Path>> {
    let scratch = Some(home(data)?).filter(|home| has_reflinks(home));
    if scratch.is_some() {
        // A clone waits for the file's dirty pages. The second sync takes those that were written during the first.
        journal::sync(data)?;
        journal::sync(data)?;
    }
    Ok(scratch)
}
