//! Copies a volume that a node offers into a directory of this node: repeatedly while its containers run, and a last
//! time after they have ended.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use shoal_images::archive::{blocking_reader, unpack_volume};
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::MoveProgress;
use tokio::sync::watch;

use super::{MoveError, Moves, TarStream, Ticket};

/// The volume is copied repeatedly while its containers run, until one copy took less than `CONVERGED_COPY_TIME` or
/// there were `PRECOPY_ROUNDS_MAX`. More copies would not shorten the last one, for which the containers have to stop.
const CONVERGED_COPY_TIME: Duration = Duration::from_secs(1);
const PRECOPY_ROUNDS_MAX: usize = 5;

/// Upper bound on the time in which the volume's containers have to end.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Interval between requests for the last copy while containers end.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A copy in progress. It fails once nobody receives its progress any more.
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
    pub(super) fn report(&self, stage: &str) {
        self.progress
            .send_modify(|progress| stage.clone_into(&mut progress.stage));
    }

    /// Copies the volume while its containers run, until little is left. Returns the number of the latest copy.
    pub(super) async fn precopy(&self) -> Result<u64, MoveError> {
        let mut base_copy = 0;
        for _ in 0..PRECOPY_ROUNDS_MAX {
            let started = Instant::now();
            base_copy = self.copy_once(base_copy, false, false).await?;
            if started.elapsed() < CONVERGED_COPY_TIME {
                break;
            }
        }
        Ok(base_copy)
    }

    /// Waits until the volume's containers have ended, and copies what changed since the copy numbered `base_copy`.
    /// Returns the number of this copy. With `durably`, the changes are on the disk then.
    pub(super) async fn final_copy(&self, base_copy: u64, durably: bool) -> Result<u64, MoveError> {
        self.report("waiting");
        let deadline = Instant::now() + QUIESCE_TIMEOUT;
        loop {
            match self.copy_once(base_copy, true, durably).await {
                Err(MoveError::InUse(_))
                    if Instant::now() < deadline && !self.progress.is_closed() =>
                {
                    self.moves.check_not_refused(&self.ticket)?;
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                other => return other,
            }
        }
    }

    async fn copy_once(
        &self,
        base_copy: u64,
        is_final: bool,
        durably: bool,
    ) -> Result<u64, MoveError> {
        let (copy, files) = match self.from == self.moves.me {
            true => {
                self.moves
                    .files(&self.ticket, self.from, base_copy, is_final)
                    .await?
            }
            false => {
                self.moves
                    .sources
                    .files(self.from, &self.ticket, base_copy, is_final)
                    .await?
            }
        };
        if is_final {
            self.report("finishing");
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
        unpack(files.boxed(), self.path.clone(), durably).await?;
        Ok(copy)
    }
}

/// Unpacks files as they arrive.
pub(super) async fn unpack(files: TarStream, to: PathBuf, durably: bool) -> Result<(), MoveError> {
    let files = blocking_reader(files);
    let unpack = move || unpack_volume(files, &to, durably);
    let unpacked = tokio::task::spawn_blocking(unpack)
        .await
        .map_err(io::Error::other)?;
    unpacked.map_err(|error| MoveError::Failed(describe(&error)))
}

pub(super) fn describe(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}
