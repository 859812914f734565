//! Backs up volumes: takes a consistent local copy, and exports it as a tar archive.
//!
//! A copy is itself a volume. Its record in [`Stage::Receiving`] hides it, and ensures that it is removed after a
//! failure or a restart. The volume's tasks thus stop only for the final copy, however slowly the archive is read.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use shoal_images::archive::{pack, stream_from_writer};
use shoal_protocol::docker_api::{MoveProgress, MoveStage};
use shoal_protocol::text::units::human_size;
use tokio::sync::watch;

use super::copy::Copier;
use super::{Moves, NO_PEER, Record, Stage, TarStream, Ticket, VolumeError, progress};
use crate::blocking;
use crate::error::Context;
use shoal_containers::disk_space;
use shoal_containers::driver::volumes::{VolumeSettings, tree_bytes};

/// Name prefix of copies, followed by the ticket of the offer.
const COPY_PREFIX: &str = "backup-";

/// Time within which a client must start reading a finished copy. After that, the copy is removed.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Bytes that must stay free after a copy is made, in addition to a tenth of the volume's size. A full disk would stop
/// the tasks that write to it.
const SPARE_BYTES: u64 = 256 << 20;

impl Moves {
    /// Starts copying a volume within this node for a backup. The tasks that use the volume stop only for the last
    /// changes.
    ///
    /// Returns the progress, whose final value has the name under which [`Moves::archive`] finds the copy. The copy is
    /// aborted if the receiver is dropped before that.
    pub async fn copy(
        self: &Arc<Self>,
        name: &str,
    ) -> Result<watch::Receiver<MoveProgress>, VolumeError> {
        let users = self.volumes.volume_users().await?;
        let others: Vec<String> = users
            .into_iter()
            .filter(|user| user.task.is_none() && !user.has_ended && user.volumes.contains(name))
            .map(|user| user.name)
            .collect();
        if !others.is_empty() {
            let others = others.join(", ");
            let text = format!(
                "volume {name} is in use by {others}, which is not a task of the cluster: stop it, or use --live"
            );
            return Err(VolumeError::Refused(text));
        }

        let ticket = self.offer(name, self.me).await?;
        let (progress, receiver) = watch::channel(progress(name, MoveStage::Copying));

        let moves = self.clone();
        let name = name.to_owned();
        tokio::spawn(async move {
            moves
                .shutdown
                .run_until_cancelled(moves.back_up(&name, &ticket, progress))
                .await;
        });
        Ok(receiver)
    }

    /// Copies an offered volume, and keeps the copy until it has been read or [`READ_TIMEOUT`] has passed.
    async fn back_up(
        self: &Arc<Self>,
        name: &str,
        ticket: &Ticket,
        progress: watch::Sender<MoveProgress>,
    ) {
        let copied = self.copy_offered(name, ticket, progress.clone()).await;
        // End the offer, so that the volume's tasks start again. It was not handed over, so there is nothing to record.
        let _ = self.handle_decline(ticket, self.me);

        match copied {
            Ok(path) => {
                self.lock().copies.insert(ticket.clone(), path);
                progress.send_modify(|progress| {
                    progress.stage = MoveStage::Ready;
                    progress.copy = format!("{COPY_PREFIX}{ticket}");
                });

                tokio::time::sleep(READ_TIMEOUT).await;
                if self.lock().copies.remove(ticket).is_none() {
                    return; // `archive` has taken it
                }
                tracing::debug!(
                    volume = name,
                    "discarding a backup copy that no client has read"
                );
            }
            Err(error) => {
                tracing::warn!(volume = name, %error, "failed to copy a volume for a backup");
                progress.send_modify(|progress| {
                    progress.stage = MoveStage::Failed;
                    progress.error = error.to_string();
                });
            }
        }

        self.discard(ticket);
    }

    /// Copies an offered volume of this node into a new one. Returns the directory of the copy.
    async fn copy_offered(
        self: &Arc<Self>,
        name: &str,
        ticket: &Ticket,
        progress: watch::Sender<MoveProgress>,
    ) -> Result<PathBuf, VolumeError> {
        let copy = format!("{COPY_PREFIX}{ticket}");
        self.store_record(ticket, Record::new(&copy, NO_PEER, Stage::Receiving))?;
        let path = self
            .volumes
            .create_volume(&copy, &VolumeSettings::default())
            .await?
            .path;
        check_disk_space(name, self.find(name).await?.path, path.clone()).await?;

        let copier = Copier {
            moves: self.clone(),
            ticket: ticket.clone(),
            from: self.me,
            path: path.clone(),
            progress,
        };
        let base_copy = copier.precopy().await?;
        copier.final_copy(base_copy).await?;

        // Files may be missing if the volume was moved or removed meanwhile.
        self.find(name).await?;
        Ok(path)
    }

    /// Returns the files of a volume as an archive that any tar can read. Containers may change them meanwhile, unless
    /// `name` is that of a copy that [`Moves::copy`] made. That copy is removed once it has been read, or when the
    /// archive is dropped.
    pub async fn archive(self: &Arc<Self>, name: &str) -> Result<TarStream, VolumeError> {
        let copy = name
            .strip_prefix(COPY_PREFIX)
            .and_then(|ticket| self.lock().copies.remove_entry(ticket));
        let Some((ticket, path)) = copy else {
            let volume = self.find(name).await?;
            return Ok(stream_from_writer(move |out| pack(&volume.path, out)));
        };

        let moves = self.clone();
        Ok(stream_from_writer(move |out| {
            let packed = pack(&path, out);
            moves.discard(&ticket);
            packed
        }))
    }
}

/// Fails if the directory `copy` has too little disk space for a copy of a volume's files.
async fn check_disk_space(name: &str, volume: PathBuf, copy: PathBuf) -> Result<(), VolumeError> {
    let (size, free, copy) = blocking(move || {
        let size = tree_bytes(&volume).context("measure", &volume)?;
        disk_space::make_room(&copy, needed_bytes(size));

        let space = rustix::fs::statvfs(&copy).context("find the free space of", &copy)?;
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        Ok((size, free, copy))
    })
    .await?;
    if fits(size, free) {
        return Ok(());
    }

    let size = human_size(size);
    let free = human_size(free);
    let copy = copy.display();
    Err(VolumeError::Refused(format!(
        "not enough disk space for a copy of volume {name}: it has {size}, and {free} are free at {copy}; free up \
         space there, or stop its services and use --live"
    )))
}

/// Returns whether a copy of `size` bytes leaves enough of `free` bytes.
fn fits(size: u64, free: u64) -> bool {
    free >= needed_bytes(size)
}

fn needed_bytes(size: u64) -> u64 {
    size.saturating_add(SPARE_BYTES + size / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_leaves_room_for_what_tasks_write() {
        const GB: u64 = 1_000_000_000;
        for (size, free, want) in [
            (0, GB, true),
            (0, 0, false),
            (10 * GB, 12 * GB, true),
            (10 * GB, 11 * GB, false),
            (10 * GB, GB, false),
        ] {
            assert_eq!(fits(size, free), want, "{size} of {free}");
        }
    }
}
