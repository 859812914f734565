//! Cleans up the files that moved volumes left on this node, and frees their names for reuse.
//!
//! Exited containers still refer to most of these volumes, so the volumes remain for a while without files. Anything
//! that appears in their directories later is new data, and is never removed.

use std::collections::BTreeSet;

use tokio::sync::MutexGuard;

use super::{Emptied, Moves, NO_PEER, Record, Stage, State, Ticket, VolumeError};
use crate::{blocking, is_empty, marker, remove_files};
use shoal_containers::driver::volumes::VolumeRemoval;

/// The result of an attempt to remove what a move has left of a volume.
enum Cleared {
    /// Nothing of the move is left.
    Done,
    /// The volume is empty but remains, because exited containers still refer to it.
    StillReferenced,
}

impl State {
    /// Marks the emptied ones among `volumes` as reused, and returns their tickets. Marks none while one of `volumes`
    /// is being removed.
    fn mark_reused(&mut self, volumes: &BTreeSet<String>) -> Vec<Ticket> {
        if let Some(clearing) = &self.clearing
            && volumes.contains(clearing)
        {
            self.is_clearing_awaited = true;
            return Vec::new();
        }

        let mut reused = Vec::new();
        for (ticket, emptied) in &mut self.emptied {
            if let Some(record) = self.records.get(ticket)
                && volumes.contains(&record.volume)
            {
                *emptied = Emptied::Reused;
                reused.push(ticket.clone());
            }
        }
        reused
    }
}

impl Moves {
    /// Makes the empty volumes that remained here after a move usable again, except one that is being removed.
    pub(super) fn reuse_emptied(&self, volumes: &BTreeSet<String>) {
        let reused = self.lock().mark_reused(volumes);
        for ticket in reused {
            if let Err(error) = self.delete_record(&ticket) {
                tracing::error!(%error, "failed to record that a volume is in use again");
            }
        }
    }

    /// Keeps the cleanup of moves from touching a volume with this name until the guard is dropped.
    pub(crate) async fn claim_name(&self, name: &str) -> Result<MutexGuard<'_, ()>, VolumeError> {
        let clearing = self.clearing.lock().await;
        self.reuse_emptied(&[name.to_owned()].into());
        if self.hidden().contains(name) {
            let text = "a move of the volume is unfinished; start the other node, or remove it from the cluster";
            return Err(VolumeError::Refused(text.to_owned()));
        }
        Ok(clearing)
    }

    /// Hides an empty volume until no exited container refers to it, and then removes it. This never removes a file.
    pub(crate) fn remove_emptied(&self, name: &str) -> Result<(), VolumeError> {
        let ticket = format!("{:032x}", rand::random::<u128>());
        self.record_emptied(&ticket, Record::new(name, NO_PEER, Stage::Obsolete))
    }

    fn record_emptied(&self, ticket: &Ticket, mut record: Record) -> Result<(), VolumeError> {
        self.lock()
            .emptied
            .insert(ticket.clone(), Emptied::Unwanted);
        record.is_emptied = true;
        Ok(self.store_record(ticket, record)?)
    }

    /// Removes the files of all volumes in [`Stage::Obsolete`].
    pub(super) async fn sweep(&self) {
        let obsolete = self.lock().records_in(&[Stage::Obsolete]);
        for (ticket, record) in obsolete {
            self.sweep_one(&ticket, record).await;
        }
    }

    async fn sweep_one(&self, ticket: &Ticket, record: Record) {
        let volume = record.volume.clone();
        let _clearing = self.clearing.lock().await;
        let is_emptied = {
            let mut state = self.lock();
            let emptied = state.emptied.get(ticket).copied();
            if !state.records.contains_key(ticket) || emptied == Some(Emptied::Reused) {
                return; // the volume is being moved back to this node, or a task is about to use it
            }
            state.clearing = Some(volume.clone());
            emptied.is_some()
        };

        let result = match self.clear(&volume, is_emptied).await {
            Ok(Cleared::Done) => self.delete_record(ticket).map_err(VolumeError::from),
            Ok(Cleared::StillReferenced) if is_emptied => Ok(()),
            Ok(Cleared::StillReferenced) => {
                tracing::debug!(
                    volume,
                    "an emptied volume stays while containers refer to it"
                );
                self.record_emptied(ticket, record)
            }
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            tracing::warn!(volume, %error, "failed to remove the files of a moved volume; will be retried");
        }

        let is_awaited = {
            let mut state = self.lock();
            state.clearing = None;
            std::mem::take(&mut state.is_clearing_awaited)
        };
        if is_awaited {
            self.changed.send_replace(());
        }
    }

    /// Empties a volume and removes it. Files are removed only once: those in a volume that was emptied before are new
    /// data.
    async fn clear(&self, name: &str, is_emptied: bool) -> Result<Cleared, VolumeError> {
        let Some(path) = self.path_of(name).await? else {
            return Ok(Cleared::Done);
        };

        if !is_emptied {
            self.check_unused(name).await?;
            blocking(move || marker::remove(&path).and_then(|()| remove_files(&path))).await?;
        } else if !is_empty(&path)? {
            // A container that is not a task has started using it.
            tracing::debug!(
                volume = name,
                "keeping an emptied volume that has new files"
            );
            return Ok(Cleared::Done);
        }

        match self.volumes.remove_volume(name).await? {
            VolumeRemoval::InUse(_) => Ok(Cleared::StillReferenced),
            VolumeRemoval::Removed | VolumeRemoval::Missing => Ok(Cleared::Done),
        }
    }
}
