//! Decides when a task's container may be created: once all volumes of the task are here, and no final copy of them is
//! in progress.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_control::core::AccessError;
use shoal_protocol::NodeId;

use super::{Moves, Stage, State, VolumeError};

/// Time for which tasks are refused here after their volume failed to arrive. The scheduler may have sent them here to
/// find it, and they would start with an empty one. After this time all managers know that the other node keeps the
/// volume.
const FAILED_MOVE_TTL: Duration = Duration::from_secs(60);

/// Maximum time for which [`Moves::admit`] waits for a volume. The task then reports the reason and retries.
pub(crate) const ADMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Permission to create a task's container. While it exists, none of the container's volumes is handed over to another
/// node.
pub struct Admission {
    moves: Arc<Moves>,
    volumes: BTreeSet<String>,
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut state = self.moves.lock();
        for volume in &self.volumes {
            if let Some(count) = state.preparing.get_mut(volume) {
                *count -= 1;
                if *count == 0 {
                    state.preparing.remove(volume);
                }
            }
        }
        drop(state);
        self.moves.changed.send_replace(());
    }
}

impl State {
    /// Returns whether a volume is being copied for a backup, during which no container may change it.
    fn is_being_backed_up(&self, volume: &str, me: NodeId) -> bool {
        let now = Instant::now();
        self.offers.values().any(|offer| {
            offer.volume == volume && offer.to == me && offer.leaving_time_left(now).is_some()
        })
    }

    /// Fails if one of a task's volumes is being moved or copied, or failed to arrive. A move to this node is notified
    /// that a task is waiting for it.
    pub(super) fn check_moves(
        &mut self,
        volumes: &BTreeSet<String>,
        me: NodeId,
    ) -> Result<(), AccessError> {
        self.failed
            .retain(|_, (since, _)| since.elapsed() < FAILED_MOVE_TTL);

        for volume in volumes {
            if let Some((_, reason)) = self.failed.get(volume) {
                return Err(AccessError::Refused(format!(
                    "volume {volume} could not be moved to this node: {reason}"
                )));
            }
            if self.is_being_backed_up(volume, me) {
                return Err(AccessError::NotYet(format!(
                    "volume {volume} is being copied for a backup"
                )));
            }

            let Some((ticket, record)) = self.hiding_record(volume) else {
                continue;
            };
            let other = record.other;
            let reason = match record.stage {
                Stage::Receiving | Stage::Complete => {
                    if let Some(incoming) = self.incoming.get(ticket) {
                        incoming.wanted.notify_one();
                    }
                    format!("volume {volume} is being moved here from node {other}")
                }
                Stage::HandedOver => {
                    format!(
                        "volume {volume} was handed over to node {other}, which has not confirmed it yet"
                    )
                }
                Stage::Owned | Stage::Obsolete => continue,
            };
            return Err(AccessError::NotYet(reason));
        }
        Ok(())
    }
}

impl Moves {
    /// Waits until all `volumes` of a task can be used here, for at most `ADMIT_TIMEOUT`. Fails with
    /// [`AccessError::NotYet`] if the task must retry, and with [`AccessError::Refused`] if one of them failed to
    /// arrive.
    pub async fn admit(
        self: &Arc<Self>,
        volumes: BTreeSet<String>,
    ) -> Result<Admission, AccessError> {
        let deadline = tokio::time::Instant::now() + ADMIT_TIMEOUT;
        let mut changes = self.changed.subscribe();

        loop {
            let reason = match self.try_admit(&volumes) {
                Ok(()) => {
                    return Ok(Admission {
                        moves: self.clone(),
                        volumes,
                    });
                }
                Err(AccessError::NotYet(reason)) => reason,
                Err(refused) => return Err(refused),
            };

            if tokio::time::timeout_at(deadline, changes.changed())
                .await
                .is_err()
            {
                return Err(AccessError::NotYet(reason));
            }
        }
    }

    /// Aborts the moves of `volumes` to this node, because a task that uses them cannot start here. Its containers
    /// still run on the other node, where the volumes stay.
    pub fn refuse(&self, volumes: BTreeSet<String>, reason: &str) {
        let mut state = self.lock();
        for volume in volumes {
            let is_incoming = state
                .records
                .values()
                .any(|record| record.volume == volume && record.stage == Stage::Receiving);
            if is_incoming {
                let failure = (Instant::now(), reason.to_owned());
                state.failed.insert(volume, failure);
            }
        }
    }

    /// Fails if the volume of a move has been refused since the move started.
    pub(super) fn check_not_refused(&self, ticket: &str) -> Result<(), VolumeError> {
        let state = self.lock();
        if let Some(record) = state.records.get(ticket)
            && let Some((_, reason)) = state.failed.get(&record.volume)
        {
            return Err(VolumeError::Refused(reason.clone()));
        }
        Ok(())
    }

    /// Lets tasks use a volume that failed to arrive, because it has since arrived in another way.
    pub(crate) fn forget_failed_move(&self, volume: &str) {
        self.lock().failed.remove(volume);
    }

    /// Like [`Moves::admit`], but neither waits nor admits.
    pub(crate) fn check_moves(&self, volumes: &BTreeSet<String>) -> Result<(), AccessError> {
        self.lock().check_moves(volumes, self.me)
    }

    fn try_admit(&self, volumes: &BTreeSet<String>) -> Result<(), AccessError> {
        // A task that cannot start must leave no empty volumes here: they would count as a second copy of its data.
        self.lock().check_moves(volumes, self.me)?;
        self.reuse_emptied(volumes);

        // A move may have started while the lock was released.
        let mut state = self.lock();
        state.check_moves(volumes, self.me)?;
        if let Some(volume) = volumes
            .iter()
            .find(|volume| state.hiding_record(volume).is_some())
        {
            return Err(AccessError::NotYet(format!(
                "old files of volume {volume} on this node are being removed"
            )));
        }

        for volume in volumes {
            *state.preparing.entry(volume.clone()).or_default() += 1;
            // The task may write, so a final copy that was already made must not be handed over.
            for offer in state.offers.values_mut() {
                if offer.volume == *volume {
                    offer.is_quiesced = false;
                }
            }
        }
        Ok(())
    }
}
