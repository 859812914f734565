//! Responds to a standby's request for a replication cycle, and remembers what that standby has.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use shoal_images::archive::{TarStream, blocking_reader};
use shoal_protocol::NodeId;
use shoal_protocol::spec::standby::StandbyPolicy;
use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;

use self::cycle::Cycle;
use super::Standby;
use super::frames::{self, FrameReader, Message, Wanted, malformed};
use crate::delta::{ChangeLog, ChangeLogs, Cursor, Position, Shadows, Snapshot};
use crate::error::VolumeError;
use crate::{blocking, marker, space};

mod cycle;

/// Maximum number of versions that are kept for a volume.
const VERSIONS_MAX: usize = 3;

/// Locked during a cycle.
pub(super) type SharedHistory = Arc<tokio::sync::Mutex<History>>;

/// What a primary remembers about one volume between cycles.
pub(super) struct History {
    data: PathBuf,
    /// What the standby may have, by cycle or checkpoint: the base of its last request, and what was sent since.
    versions: Vec<(u64, Version)>,
    /// `None` if the file system does not report changes, so that each pass walks the volume.
    log: Option<Arc<ChangeLog>>,
    /// `None` without reflinks.
    shadows: Option<Shadows>,
    walked_at: Instant,
    /// Where the next sample starts, and when the last one was taken.
    cursor: Cursor,
    sampled_at: Instant,
}

/// The files of a volume as they were sent.
#[derive(Clone, Default)]
struct Version {
    snapshot: Arc<Snapshot>,
    /// The log has all changes from this position on.
    position: Option<Position>,
    /// True if the volume was in this state at some point in time.
    is_consistent: bool,
}

/// A volume during a cycle.
struct Source {
    wanted: Wanted,
    history: OwnedMutexGuard<History>,
    /// What the standby has, including the segments sent so far.
    sent: Version,
}

impl History {
    fn new(data: &Path, logs: &ChangeLogs) -> io::Result<Self> {
        let log = logs.of(data).inspect_err(|error| {
            tracing::warn!(
                %error,
                "failed to track the changes of a volume, so its pauses grow with the number of its files"
            );
        });
        Ok(Self {
            data: data.to_owned(),
            versions: Vec::new(),
            log: log.ok(),
            shadows: Shadows::new(marker::home(data)?),
            walked_at: Instant::now(),
            cursor: Cursor::default(),
            sampled_at: Instant::now(),
        })
    }
}

impl Source {
    /// Remembers what was sent so far under the number by which the standby will refer to it.
    fn remember(&mut self, cycle: u64) {
        let versions = &mut self.history.versions;
        if versions.len() >= VERSIONS_MAX {
            // Keep the first one, as it is the base of the standby's last request.
            versions.remove(1);
        }
        versions.push((cycle, self.sent.clone()));
    }
}

impl Standby {
    /// Responds to a standby's request for a cycle. Fails with [`VolumeError::Unknown`] if this node does not know what
    /// the standby has; the standby then asks again with snapshots.
    pub async fn send_cycle(
        self: &Arc<Self>,
        standby: NodeId,
        request: TarStream,
    ) -> Result<TarStream, VolumeError> {
        let requested = Instant::now();
        let mut frames = FrameReader(blocking_reader(request));
        let (message, frames) = blocking(move || Ok((frames.message()?, frames))).await?;
        let Message::Request {
            volumes,
            has_snapshots,
            ..
        } = message
        else {
            return Err(malformed().into());
        };

        let mut sources = Vec::new();
        let mut policy = None;
        for wanted in volumes {
            let (data, volume_policy) = self.check_source(standby, &wanted).await?;
            let history = self.lock_history(&wanted, &data)?;
            sources.push(Source {
                wanted,
                history,
                sent: Version::default(),
            });
            policy = Some(volume_policy);
        }
        let policy = policy.ok_or_else(malformed)?;

        // Dropping a version may free the blocks of a shadow.
        let sources = blocking(move || {
            if has_snapshots {
                read_snapshots(frames, sources)
            } else {
                find_versions(sources)
            }
        })
        .await?;

        let cycle = Cycle {
            node: self.clone(),
            runtime: Handle::current(),
            standby,
            policy,
            sources,
            requested,
        };
        Ok(frames::stream(policy.max_rate, move |out| {
            if has_snapshots {
                cycle.send_size(out)?;
            }
            cycle.run(out)
        }))
    }

    /// Forgets the volumes that no longer have a standby, and frees the shadows on a disk that is nearly full.
    pub(super) fn trim_histories(&self) {
        let Some(plan) = self.moves.plan() else {
            return;
        };
        let mut sent = self.sent.lock();
        sent.retain(|name, (identity, _)| {
            plan.is_primary(name, Some(*identity)) && plan.policy(name).is_some()
        });

        for (_, history) in sent.values() {
            let Ok(history) = history.clone().try_lock_owned() else {
                continue; // a cycle is in progress
            };
            if history.shadows.is_none() || !space::is_short(&history.data) {
                continue;
            }

            tokio::task::spawn_blocking(move || {
                if let Some(Err(error)) = history.shadows.as_ref().map(Shadows::release) {
                    tracing::warn!(%error, "failed to free the old blocks of a volume's files");
                }
            });
        }
    }

    fn lock_history(
        &self,
        wanted: &Wanted,
        data: &Path,
    ) -> Result<OwnedMutexGuard<History>, VolumeError> {
        let mut sent = self.sent.lock();
        // Another generation has different files, which arrived without an event in the volume.
        let history = match sent.get(&wanted.name) {
            Some((identity, history)) if *identity == wanted.identity => history.clone(),
            Some(_) | None => Arc::new(History::new(data, &self.change_logs)?.into()),
        };
        sent.insert(wanted.name.clone(), (wanted.identity, history.clone()));

        history.try_lock_owned().map_err(|_| {
            VolumeError::Refused("the previous replication cycle is still in progress".to_owned())
        })
    }

    /// Returns the directory and the policy of a volume. Fails unless the volume holds the current data, and `standby`
    /// keeps its copy.
    async fn check_source(
        &self,
        standby: NodeId,
        wanted: &Wanted,
    ) -> Result<(PathBuf, StandbyPolicy), VolumeError> {
        let name = &wanted.name;
        let Some(policy) = self.policy_for(standby, wanted) else {
            return Err(VolumeError::Refused(format!(
                "volume {name} has a different primary or standby, according to its node"
            )));
        };

        let data = self.moves.find(name).await?.path;
        let marker = marker::read(&data)?;
        if marker.identity != Some(wanted.identity) {
            return Err(VolumeError::Refused(format!(
                "volume {name} was replaced by another volume with the same name"
            )));
        }
        if marker.sequence < wanted.sequence {
            return Err(VolumeError::Refused(format!(
                "volume {name} is older than its copy, as happens after a disk is restored; \
                 run 'shoal volume promote --force {name}' to use the copy, \
                 or 'shoal volume rm {name}@standby' to keep the volume"
            )));
        }
        Ok((data, policy))
    }

    /// Returns the policy of a volume if the plan lets this node send it to `standby`.
    fn policy_for(&self, standby: NodeId, wanted: &Wanted) -> Option<StandbyPolicy> {
        let name = &wanted.name;
        let plan = self.moves.plan()?;
        if !plan.may_send(name, wanted.identity, standby) {
            return None;
        }
        plan.policy(name)
    }
}

/// Initialises each source with the version that the standby names.
fn find_versions(mut sources: Vec<Source>) -> io::Result<Vec<Source>> {
    for source in &mut sources {
        let versions = &mut source.history.versions;
        versions.retain(|(cycle, _)| Some(*cycle) == source.wanted.cycle);
        let (_, version) = versions.first().ok_or(VolumeError::Unknown)?;
        source.sent = version.clone();
    }
    Ok(sources)
}

/// Initialises each source with the snapshot that the standby sends.
fn read_snapshots(
    mut frames: FrameReader<impl Read>,
    mut sources: Vec<Source>,
) -> io::Result<Vec<Source>> {
    for source in &mut sources {
        let Message::Begin { .. } = frames.message()? else {
            return Err(malformed());
        };

        source.history.versions.clear();
        let (snapshot, _) =
            frames.segment(|segment| Snapshot::decode(zstd::Decoder::new(segment)?))?;
        source.sent.snapshot = Arc::new(snapshot);
        if let Some(cycle) = source.wanted.cycle {
            source.remember(cycle);
        }
    }
    Ok(sources)
}
