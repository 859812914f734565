//! Cleans up the files that moved volumes left on this node, and frees their names for reuse.
//!
//! Ended containers still refer to most of these volumes, so they remain for a while without files. What is in their
//! directories later was written since, and is never removed.

use std::collections::BTreeSet;
use std::fs;
use std::io;

use shoal_images::fs::remove_tree;

use super::standby::marker;
use super::{MoveError, Moves, Record, Stage, State, Ticket};
use shoal_containers::driver::volumes::VolumeRemoval;

impl Moves {
    /// Makes the empty volumes that remained here after a move usable again, except one that is being removed at this
    /// moment.
    pub(super) fn reuse_emptied(&self, volumes: &BTreeSet<String>) {
        let reused: Vec<Ticket> = {
            let mut state = self.lock();
            let State {
                records,
                emptied,
                clearing,
                is_clearing_awaited,
                ..
            } = &mut *state;
            let is_wanted = |ticket: &Ticket| {
                records
                    .get(ticket)
                    .is_some_and(|record| volumes.contains(&record.volume))
            };
            if clearing
                .as_ref()
                .is_some_and(|volume| volumes.contains(volume))
            {
                *is_clearing_awaited = true;
                return;
            }
            let wanted = emptied.iter_mut().filter(|(ticket, _)| is_wanted(ticket));
            let mark_reused = |(ticket, is_reused): (&Ticket, &mut bool)| {
                *is_reused = true;
                ticket.clone()
            };
            wanted.map(mark_reused).collect()
        };
        for ticket in reused {
            if let Err(error) = self.delete_record(&ticket) {
                tracing::error!(%error, "failed to record that a volume is in use again");
            }
        }
    }

    /// Removes the files of all volumes in [`Stage::Obsolete`].
    pub(super) async fn sweep(&self) {
        let gone: Vec<(Ticket, Record)> = {
            let state = self.lock();
            let gone = state
                .records
                .iter()
                .filter(|(_, record)| record.stage == Stage::Obsolete);
            gone.map(|(ticket, record)| (ticket.clone(), record.clone()))
                .collect()
        };
        for (ticket, record) in gone {
            let volume = record.volume.clone();
            let _clearing = self.clearing.lock().await;
            let is_emptied = {
                let mut state = self.lock();
                let is_reused = state.emptied.get(&ticket).copied();
                if !state.records.contains_key(&ticket) || is_reused == Some(true) {
                    continue; // the volume is being moved back to this node, or a task is about to use it
                }
                state.clearing = Some(volume.clone());
                is_reused.is_some()
            };
            let cleared = match self.clear(&volume, is_emptied).await {
                Ok(true) => self.delete_record(&ticket).map_err(MoveError::from),
                Ok(false) if is_emptied => Ok(()),
                Ok(false) => {
                    self.lock().emptied.insert(ticket.clone(), false);
                    self.store_record(
                        &ticket,
                        Record {
                            is_emptied: true,
                            ..record
                        },
                    )
                    .map_err(MoveError::from)
                }
                Err(error) => Err(error),
            };
            if let Err(error) = cleared {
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
    }

    /// Empties a volume and removes it. Returns false if it is empty but remains, because ended containers still refer
    /// to it. Files are removed only once: those in a volume that was emptied before are new data.
    async fn clear(&self, name: &str, is_emptied: bool) -> Result<bool, MoveError> {
        let found = self
            .volumes
            .volumes(false)
            .await?
            .into_iter()
            .find(|volume| volume.name == name);
        let Some(volume) = found else { return Ok(true) };
        if is_emptied {
            if fs::read_dir(&volume.path)?.next().is_some() {
                return Ok(true); // a container that is no task has begun to use it
            }
        } else {
            self.check_unused(name).await?;
            let empty = move || {
                marker::remove(&volume.path)?;
                let children = fs::read_dir(&volume.path)?;
                children
                    .into_iter()
                    .try_for_each(|child| remove_tree(&child?.path()))
            };
            tokio::task::spawn_blocking(empty)
                .await
                .map_err(io::Error::other)??;
        }
        Ok(!matches!(
            self.volumes.remove_volume(name).await?,
            VolumeRemoval::InUse(_)
        ))
    }
}
