//! Cleans up the files that moved volumes left on this node, and frees their names for reuse.
//!
//! Ended containers still refer to most of these volumes, so they remain for a while without files. What is in their
//! directories later was written since, and is never removed.

use std::collections::BTreeSet;

use tokio::sync::MutexGuard;

use super::{Moves, NO_PEER, Record, Stage, State, Ticket, VolumeError};
use crate::{blocking, is_empty, marker, remove_files};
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

    /// Keeps the remains of moves away from a volume's name until the result is dropped.
    pub(crate) async fn claim_name(&self, name: &str) -> Result<MutexGuard<'_, ()>, VolumeError> {
        let clearing = self.clearing.lock().await;
        self.reuse_emptied(&[name.to_owned()].into());
        if self.hidden().contains(name) {
            let text = "a move of the volume is undecided: start its other node, or remove that from the cluster";
            return Err(VolumeError::Refused(text.to_owned()));
        }
        Ok(clearing)
    }

    /// Hides an empty volume until no ended container refers to it, and removes it then. This never removes a file.
    pub(crate) fn remove_emptied(&self, name: &str) -> Result<(), VolumeError> {
        let ticket = format!("{:032x}", rand::random::<u128>());
        self.lock().emptied.insert(ticket.clone(), false);
        Ok(self.store_record(
            &ticket,
            Record {
                is_emptied: true,
                ..Record::new(name, NO_PEER, Stage::Obsolete)
            },
        )?)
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
                Ok(true) => self.delete_record(&ticket).map_err(VolumeError::from),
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
                    .map_err(VolumeError::from)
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
    async fn clear(&self, name: &str, is_emptied: bool) -> Result<bool, VolumeError> {
        let found = self
            .volumes
            .volumes(false)
            .await?
            .into_iter()
            .find(|volume| volume.name == name);
        let Some(volume) = found else { return Ok(true) };
        if is_emptied {
            if !is_empty(&volume.path)? {
                return Ok(true); // a container that is no task has begun to use it
            }
        } else {
            self.check_unused(name).await?;
            blocking(move || {
                marker::remove(&volume.path).and_then(|()| remove_files(&volume.path))
            })
            .await?;
        }
        Ok(!matches!(
            self.volumes.remove_volume(name).await?,
            VolumeRemoval::InUse(_)
        ))
    }
}
