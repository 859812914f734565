//! The source of a move: offers a volume to another node, sends its files, and hands it over.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_images::archive::stream_from_writer;
use shoal_protocol::NodeId;

use super::{Moves, Pass, Record, Stage, TarStream, Ticket, VolumeError};
use crate::delta::{Snapshot, pack_changes};
use shoal_containers::driver::volumes::{VolumeInfo, Volumes};

/// Maximum number of volumes that a node offers at a time. Beyond that, a new offer replaces an idle one.
const OFFERS_MAX: usize = 16;

/// Time for which a volume counts as leaving after the last request of the other node, which may have crashed.
pub(super) const LEAVING_TIMEOUT: Duration = Duration::from_secs(10);

/// A volume that another node may copy.
pub(super) struct Offer {
    pub(super) volume: String,
    /// The other node.
    pub(super) to: NodeId,
    /// The files as the other node has them after the copy numbered `copy`.
    pub(super) snapshot: Arc<Snapshot>,
    copy: u64,
    /// True if no container has been created with the volume since the final copy was requested. Only then may the
    /// volume be handed over.
    pub(super) is_quiesced: bool,
    /// True once the other node is waiting for the volume's containers to exit.
    is_leaving: bool,
    /// Time of the latest request for the final copy, or of the end of the latest copy that was sent.
    last_request: Instant,
    /// True while files are being sent to the other node.
    is_sending: bool,
    /// Sequence number of the offer: the lowest is the oldest.
    number: u64,
}

impl Offer {
    /// Returns true if the other node has sent no request for so long that it may have crashed.
    fn is_idle(&self, now: Instant) -> bool {
        !self.is_sending && now.duration_since(self.last_request) >= LEAVING_TIMEOUT
    }

    /// Returns the time for which the volume still counts as leaving if the other node sends no more requests; `None`
    /// if it is not leaving. The scheduler places the tasks of a leaving volume on its destination node.
    pub(super) fn leaving_time_left(&self, now: Instant) -> Option<Duration> {
        if !self.is_leaving || self.is_idle(now) {
            return None;
        }
        if self.is_sending {
            return Some(LEAVING_TIMEOUT);
        }
        LEAVING_TIMEOUT.checked_sub(now.duration_since(self.last_request))
    }
}

impl Moves {
    /// Offers a volume to another node, or to this one for a backup. Returns the ticket that the node must present.
    /// Fails for a volume that is a mount of other storage.
    pub async fn offer(&self, name: &str, to: NodeId) -> Result<Ticket, VolumeError> {
        self.find(name).await?;
        let ticket = format!("{:032x}", rand::random::<u128>());

        let mut state = self.lock();
        let now = Instant::now();
        let number = state
            .offers
            .values()
            .map(|offer| offer.number + 1)
            .max()
            .unwrap_or_default();

        if state.offers.len() >= OFFERS_MAX {
            let oldest_idle = state
                .offers
                .iter()
                .filter(|(_, offer)| offer.is_idle(now))
                .min_by_key(|(_, offer)| offer.number);
            let Some((oldest, offer)) = oldest_idle else {
                let error = format!(
                    "{OFFERS_MAX} volumes of this node are being copied; try again when one has arrived"
                );
                return Err(VolumeError::Refused(error));
            };

            tracing::debug!(
                volume = offer.volume,
                "evicting the oldest idle offer of a volume"
            );
            let oldest = oldest.clone();
            state.offers.remove(&oldest);
        }

        let offer = Offer {
            volume: name.to_owned(),
            to,
            snapshot: Arc::default(),
            copy: 0,
            is_quiesced: false,
            is_leaving: false,
            last_request: now,
            is_sending: false,
            number,
        };
        state.offers.insert(ticket.clone(), offer);
        Ok(ticket)
    }

    /// Returns a volume of this node. Fails if there is none, or if it is a mount of other storage.
    pub(crate) async fn find(&self, name: &str) -> Result<VolumeInfo, VolumeError> {
        let found = self
            .volumes(false)
            .await?
            .into_iter()
            .find(|volume| volume.name == name);
        let found =
            found.ok_or_else(|| VolumeError::Refused(format!("get {name}: no such volume")))?;

        match found.settings.options.get("device") {
            Some(device) => Err(VolumeError::Refused(format!(
                "volume {name} is a mount of {device}: it has no files on this node"
            ))),
            None => Ok(found),
        }
    }

    /// Returns the name of the offered volume. Fails if the offer does not exist or is not for `requester`.
    pub(super) fn offered(&self, ticket: &str, requester: NodeId) -> Result<String, VolumeError> {
        let state = self.lock();
        match state.offers.get(ticket) {
            Some(offer) if offer.to == requester => Ok(offer.volume.clone()),
            Some(_) | None => Err(VolumeError::Unknown),
        }
    }

    /// Fails while a container uses a volume or is being created with it.
    pub(crate) async fn check_unused(&self, name: &str) -> Result<(), VolumeError> {
        // Check in this order, because a container is listed by the time it is no longer being created.
        if self.lock().preparing.contains_key(name) {
            return Err(VolumeError::InUse(
                "a task that is about to start".to_owned(),
            ));
        }

        let users = self.volumes.volume_users().await?;
        let users: Vec<String> = users
            .into_iter()
            .filter(|user| !user.has_ended && user.volumes.contains(name))
            .map(|user| user.name)
            .collect();
        if users.is_empty() {
            Ok(())
        } else {
            Err(VolumeError::InUse(users.join(", ")))
        }
    }

    /// Returns the number of a new copy and the files that changed since the copy numbered `base_copy`; all files if
    /// that was not the last copy. The final pass marks the volume as leaving, and fails while a container uses it.
    pub async fn files(
        self: &Arc<Self>,
        ticket: &str,
        requester: NodeId,
        base_copy: u64,
        pass: Pass,
    ) -> Result<(u64, TarStream), VolumeError> {
        let volume = self.find(&self.offered(ticket, requester)?).await?;
        if pass == Pass::Final {
            // Set before the check for containers: a container that is created after the check clears the flag again.
            let was_leaving = self.with_offer(ticket, |offer| {
                offer.is_quiesced = true;
                offer.last_request = Instant::now();
                std::mem::replace(&mut offer.is_leaving, true)
            })?;
            if !was_leaving {
                self.changed.send_replace(());
            }
            self.check_unused(&volume.name).await?;
        }

        let (copy, snapshot) = self.with_offer(ticket, |offer| {
            let snapshot = if offer.copy == base_copy {
                offer.snapshot.clone()
            } else {
                Arc::default()
            };
            offer.copy += 1;
            offer.is_sending = true;
            (offer.copy, snapshot)
        })?;

        let moves = self.clone();
        let ticket = ticket.to_owned();
        let files = stream_from_writer(move |out| {
            // After a failure it is unknown what the other node has, so the next copy sends everything.
            let (sent, result) = match pack_changes(&volume.path, &snapshot, out) {
                Ok(sent) => (sent, Ok(())),
                Err(error) => (Snapshot::default(), Err(error)),
            };
            moves.end_copy(&ticket, copy, sent);
            result
        });
        Ok((copy, files))
    }

    /// Records what the other node has after a copy, unless the offer has ended or a newer copy has started.
    fn end_copy(&self, ticket: &str, copy: u64, sent: Snapshot) {
        let mut state = self.lock();
        if let Some(offer) = state.offers.get_mut(ticket)
            && offer.copy == copy
        {
            offer.is_sending = false;
            offer.last_request = Instant::now();
            offer.snapshot = Arc::new(sent);
        }
    }

    pub(super) fn with_offer<T>(
        &self,
        ticket: &str,
        update: impl FnOnce(&mut Offer) -> T,
    ) -> Result<T, VolumeError> {
        self.lock()
            .offers
            .get_mut(ticket)
            .map(update)
            .ok_or(VolumeError::Unknown)
    }

    /// Hands an offered volume over to the node `requester`, which owns it from then on. Fails if a container uses the
    /// volume or was created with it since the final copy. Idempotent.
    pub async fn hand_over(&self, ticket: &str, requester: NodeId) -> Result<(), VolumeError> {
        if let Some(record) = self.record_with(ticket, requester)
            && matches!(record.stage, Stage::HandedOver | Stage::Obsolete)
        {
            // An earlier attempt may have failed to write the record, so it is written again before this node confirms
            // it.
            return self
                .store_record(&ticket.to_owned(), record)
                .map_err(|error| record_error(&error));
        }

        let volume = self.offered(ticket, requester)?;
        self.check_unused(&volume).await?;
        let record = Record::new(&volume, requester, Stage::HandedOver);
        self.close_offer(ticket, &record)?;

        if let Err(error) = self.store_record(&ticket.to_owned(), record) {
            // The record may or may not be on disk, so neither node uses the volume until the record has been written
            // or the daemon restarts.
            tracing::error!(volume, %error, "failed to record that a volume was handed over to another node");
            return Err(record_error(&error));
        }
        tracing::info!(volume, node = %requester, "volume was handed over to another node");
        Ok(())
    }

    /// Replaces an offer with the record of its handover, unless a task has started since the final copy. The in-memory
    /// record makes tasks that need the volume wait, so that none starts while the record is being written to disk.
    fn close_offer(&self, ticket: &str, record: &Record) -> Result<(), VolumeError> {
        let mut state = self.lock();
        let offer = state.offers.get(ticket).ok_or(VolumeError::Unknown)?;
        if !offer.is_quiesced || state.preparing.contains_key(&record.volume) {
            return Err(VolumeError::InUse(
                "a task that started during the move".to_owned(),
            ));
        }

        state.records.insert(ticket.to_owned(), record.clone());
        state.offers.remove(ticket);
        Ok(())
    }

    /// Returns the record of a move if `other` is its other node.
    fn record_with(&self, ticket: &str, other: NodeId) -> Option<Record> {
        let state = self.lock();
        let record = state.records.get(ticket);
        record.filter(|record| record.other == other).cloned()
    }

    /// Handles the other node's confirmation that it owns a volume: the files here can be removed.
    pub fn handle_confirm(&self, ticket: &str, requester: NodeId) -> Result<(), VolumeError> {
        let mut record = match self.record_with(ticket, requester) {
            Some(record) if record.stage == Stage::HandedOver => record,
            Some(_) | None => return Ok(()),
        };

        let departure = (Instant::now(), requester);
        self.lock()
            .departed
            .insert(record.volume.clone(), departure);
        record.stage = Stage::Obsolete;
        self.store_record(&ticket.to_owned(), record)
            .map_err(|error| record_error(&error))
    }

    /// Handles the other node's refusal of a volume: the volume stays here, even if it was handed over. Fails if that
    /// cannot be recorded. The other node keeps its copy until this has succeeded.
    pub fn handle_decline(&self, ticket: &str, requester: NodeId) -> Result<(), VolumeError> {
        let mut state = self.lock();
        state
            .offers
            .retain(|other, offer| other != ticket || offer.to != requester);
        let is_handed_over = state
            .records
            .get(ticket)
            .is_some_and(|record| record.other == requester && record.stage == Stage::HandedOver);
        drop(state);
        self.changed.send_replace(());

        if is_handed_over {
            tracing::debug!(node = %requester, "taking back a volume that was handed over");
            self.delete_record(ticket)
                .map_err(|error| record_error(&error))
        } else {
            Ok(())
        }
    }
}

/// Returns the error for a record that may or may not be on disk: the other node must keep its copy and retry.
pub(super) fn record_error(error: &io::Error) -> VolumeError {
    VolumeError::Unreachable(format!("failed to write to its disk: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_stops_leaving_when_requests_stop() {
        let now = Instant::now();
        let offer = |is_leaving, is_sending| Offer {
            volume: "db".to_owned(),
            to: NodeId(1),
            snapshot: Arc::default(),
            copy: 1,
            is_quiesced: true,
            is_leaving,
            last_request: now,
            is_sending,
            number: 0,
        };
        for (is_leaving, is_sending, later, want) in [
            (false, true, Duration::ZERO, None),
            (true, false, Duration::ZERO, Some(LEAVING_TIMEOUT)),
            (
                true,
                false,
                Duration::from_secs(1),
                Some(LEAVING_TIMEOUT - Duration::from_secs(1)),
            ),
            (true, false, LEAVING_TIMEOUT, None),
            (true, true, LEAVING_TIMEOUT, Some(LEAVING_TIMEOUT)),
        ] {
            assert_eq!(
                offer(is_leaving, is_sending).leaving_time_left(now + later),
                want
            );
        }
    }
}
