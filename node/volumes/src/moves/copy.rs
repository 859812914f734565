//! Copies a volume that a node offers into a directory of this node: repeatedly while its containers run, and one last
//! time after they have exited.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use shoal_images::archive::blocking_reader;
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::{MoveProgress, MoveStage};
use tokio::sync::watch;

use super::{Moves, TarStream, Ticket, VolumeError};
use crate::space::Guarded;
use crate::{blocking, delta};

/// The volume is copied repeatedly while its containers run, until a copy takes less than `CONVERGED_COPY_TIME`, at
/// most `PRECOPY_ROUNDS_MAX` times. More copies would not shorten the final one, for which the containers must stop.
const CONVERGED_COPY_TIME: Duration = Duration::from_secs(1);
const PRECOPY_ROUNDS_MAX: usize = 5;

/// Time within which the volume's containers must exit.
const QUIESCE_TIMEOUT: Duration = Duration::from_mins(10);

/// Interval between requests for the final copy while containers are exiting.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The two kinds of copies of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pass {
    /// The volume's containers may be running.
    Live,
    /// They have exited.
    Final,
}

/// A copy in progress. It fails once all receivers of its progress have been dropped.
pub(super) struct Copier {
    pub(super) moves: Arc<Moves>,
    /// The ticket of the offer.
    pub(super) ticket: Ticket,
    /// The node that offers the volume. It is this node if the copy is for a backup.
    pub(super) from: NodeId,
    /// Directory of the copy.
    pub(super) path: PathBuf,
    pub(super) progress: watch::Sender<MoveProgress>,
}

impl Copier {
    pub(super) fn report(&self, stage: MoveStage) {
        self.progress.send_modify(|progress| progress.stage = stage);
    }

    /// Copies the volume while its containers run, until little is left. Returns the number of the latest copy.
    pub(super) async fn precopy(&self) -> Result<u64, VolumeError> {
        let mut base_copy = 0;
        for _ in 0..PRECOPY_ROUNDS_MAX {
            let started = Instant::now();
            base_copy = self.copy_once(base_copy, Pass::Live).await?;
            if started.elapsed() < CONVERGED_COPY_TIME {
                break;
            }
        }
        Ok(base_copy)
    }

    /// Waits until the volume's containers have exited, and copies what changed since the copy numbered `base_copy`.
    /// Returns the number of this copy.
    pub(super) async fn final_copy(&self, base_copy: u64) -> Result<u64, VolumeError> {
        self.report(MoveStage::Waiting);
        let deadline = Instant::now() + QUIESCE_TIMEOUT;
        loop {
            match self.copy_once(base_copy, Pass::Final).await {
                Err(VolumeError::InUse(_))
                    if Instant::now() < deadline && !self.progress.is_closed() =>
                {
                    self.moves.check_not_refused(&self.ticket)?;
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                other => return other,
            }
        }
    }

    async fn copy_once(&self, base_copy: u64, pass: Pass) -> Result<u64, VolumeError> {
        let Self {
            moves,
            ticket,
            from,
            ..
        } = self;
        let is_backup = *from == moves.me;
        let (copy, files) = if is_backup {
            moves.files(ticket, *from, base_copy, pass).await?
        } else {
            moves.sources.files(*from, ticket, base_copy, pass).await?
        };
        if pass == Pass::Final {
            self.report(MoveStage::Finishing);
        }

        let progress = self.progress.clone();
        let files = files.map(move |chunk| {
            if progress.is_closed() {
                return Err(io::Error::other("the client of the copy has disconnected"));
            }
            chunk.inspect(|chunk| {
                progress.send_modify(|progress| progress.bytes += chunk.len() as u64)
            })
        });

        // The original is discarded after the final pass of a move.
        let durably = pass == Pass::Final && !is_backup;
        unpack(files.boxed(), self.path.clone(), durably).await?;
        Ok(copy)
    }
}

/// Unpacks files as they arrive.
pub(super) async fn unpack(
    files: TarStream,
    to: PathBuf,
    durably: bool,
) -> Result<(), VolumeError> {
    let files = blocking_reader(files);
    blocking(move || delta::unpack(Guarded::with_reserve(files, &to), &to, durably)).await
}
