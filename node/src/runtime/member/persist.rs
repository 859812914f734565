//! Persists the batches of `Control` in order, and reports when the disk fills up or has space again. Queued batches
//! share a transaction.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_control::core::{Event, PersistBatch, SpaceNeeded};
use shoal_protocol::peer::catalog::Proposal;
use shoal_protocol::{Key, Level};
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};

use crate::disk::{Batch, Disk, DiskError, KnownPeer};

/// Upper bound on batches queued for the disk. Beyond it, the event loop waits: this backpressure slows the node down
/// instead of filling its memory.
pub const QUEUE_MAX: usize = 256;

/// Timeout for that wait. A node whose disk hangs must still be able to report it.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);

/// Upper bound on batches that share one transaction.
const GROUP_MAX: usize = 64;

/// Interval at which the disk's free space is checked, in addition to the check before each write by a user.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The batches queued for the disk.
pub struct Queue {
    batches: mpsc::Sender<(u64, PersistBatch)>,
    /// True if the last batch timed out on a full queue, so that the next one fails without waiting.
    is_stuck: bool,
}

/// The reason why a batch was not queued.
#[derive(Debug, thiserror::Error)]
pub enum QueueError {
    #[error("the store is closed")]
    Closed,
    #[error("the disk does not respond")]
    Stuck,
}

impl Queue {
    /// Queues a batch for the disk.
    pub async fn push(&mut self, token: u64, batch: PersistBatch) -> Result<(), QueueError> {
        if self.is_stuck && self.batches.capacity() == 0 {
            return Err(QueueError::Stuck);
        }

        let sent = self.batches.send_timeout((token, batch), QUEUE_TIMEOUT);
        let result = sent.await.map_err(|error| match error {
            SendTimeoutError::Timeout(_) => QueueError::Stuck,
            SendTimeoutError::Closed(_) => QueueError::Closed,
        });
        self.is_stuck = matches!(result, Err(QueueError::Stuck));
        result
    }
}

/// Starts the task that writes batches. It reports [`Event::Persisted`] or [`Event::PersistFailed`] for each batch, in
/// order, and [`Event::Storage`] when the disk becomes full or has free space again.
pub fn spawn(disk: Disk, reports: mpsc::Sender<Event>) -> Queue {
    let (sender, mut batches) = mpsc::channel::<(u64, PersistBatch)>(QUEUE_MAX);
    tokio::spawn(async move {
        let mut space_check = interval(SPACE_CHECK_INTERVAL);
        space_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut refusal = None;

        loop {
            let reported = tokio::select! {
                biased;
                batch = batches.recv() => match batch {
                    Some(first) => write_group(first, &mut batches, &disk, &reports).await,
                    None => return,
                },
                _ = space_check.tick() => report_space(&disk, &mut refusal, &reports).await,
            };
            if reported.is_err() {
                return;
            }
        }
    });

    Queue {
        batches: sender,
        is_stuck: false,
    }
}

/// Delay before a failed write of the peers' addresses is retried.
const PEERS_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Delay per peer between two writes of the addresses, which change constantly while a large cluster starts.
const DELAY_PER_PEER: Duration = Duration::from_millis(1);

/// Starts the task that stores the other nodes' addresses. Only the latest ones are guaranteed to be stored.
pub fn spawn_peers(disk: Disk) -> watch::Sender<Vec<KnownPeer>> {
    let (sender, mut peers) = watch::channel(Vec::new());
    tokio::spawn(async move {
        while peers.changed().await.is_ok() {
            let newest = peers.borrow_and_update().clone();
            let delay =
                DELAY_PER_PEER.saturating_mul(u32::try_from(newest.len()).unwrap_or(u32::MAX));
            let batch = Batch {
                peers: Some(newest),
                ..Batch::default()
            };

            if let Err(error) = disk.write(batch).await {
                tracing::warn!(%error, "failed to store the other nodes' addresses; retrying");
                tokio::time::sleep(PEERS_RETRY_DELAY).await;
                // The member has stopped, so the addresses must not be stored again.
                if peers.has_changed().is_err() {
                    break;
                }
                peers.mark_changed();
            }
            tokio::time::sleep(delay).await;
        }
    });
    sender
}

/// Writes a batch together with those queued behind it. If the disk is full, each is retried alone, because leases may
/// still fit where records do not.
async fn write_group(
    (token, first): (u64, PersistBatch),
    batches: &mut mpsc::Receiver<(u64, PersistBatch)>,
    disk: &Disk,
    reports: &mpsc::Sender<Event>,
) -> Result<(), MemberStopped> {
    let mut group = vec![(token, first)];
    while group.len() < GROUP_MAX
        && let Ok(next) = batches.try_recv()
    {
        group.push(next);
    }

    let result = write(disk, group.iter().map(|(_, batch)| batch)).await;
    let retry_separately =
        matches!(result, Err(WriteFailure::Disk(DiskError::Full { .. }))) && group.len() > 1;

    for (token, batch) in &group {
        let result = if retry_separately {
            write(disk, std::iter::once(batch)).await
        } else {
            result.clone()
        };
        let event = match result {
            Ok(()) => Event::Persisted { token: *token },
            Err(error) => {
                tracing::debug!(%error, "failed to store a batch");
                Event::PersistFailed {
                    token: *token,
                    error: error.to_string(),
                }
            }
        };
        reports.send(event).await.map_err(|_| MemberStopped)?;
    }
    Ok(())
}

/// The member has stopped, so nobody receives reports.
struct MemberStopped;

/// The reason why a batch was not stored.
#[derive(Debug, Clone, thiserror::Error)]
enum WriteFailure {
    #[error(transparent)]
    Disk(DiskError),
    #[error("{0}")]
    Codec(String),
}

async fn write<'a>(
    disk: &Disk,
    batches: impl Iterator<Item = &'a PersistBatch>,
) -> Result<(), WriteFailure> {
    let batch = merge(batches).map_err(|error| WriteFailure::Codec(error.to_string()))?;
    disk.write(batch).await.map_err(WriteFailure::Disk)
}

/// Reports a change in the disk's refusal of writes. `reported` is the last reported state.
async fn report_space(
    disk: &Disk,
    reported: &mut Option<String>,
    reports: &mpsc::Sender<Event>,
) -> Result<(), MemberStopped> {
    let refusal = disk.space_error().map(|error| error.to_string());
    if refusal == *reported {
        return Ok(());
    }

    if refusal.is_none() {
        tracing::info!("the disk has free space again; this node accepts writes");
    }
    reported.clone_from(&refusal);
    reports
        .send(Event::Storage(refusal))
        .await
        .map_err(|_| MemberStopped)
}

/// Merges several batches into one. For each key, the latest batch decides.
fn merge<'a>(
    batches: impl Iterator<Item = &'a PersistBatch>,
) -> Result<Batch, shoal_protocol::codec::CodecError> {
    let mut records = Vec::new();
    let mut removed = BTreeSet::new();
    let mut leases = None;
    let mut catalog = None;
    let mut lost_changes = None;
    let mut incarnation = None;
    let mut space = SpaceNeeded::Reserve;

    for batch in batches {
        for record in &batch.records {
            removed.remove(&record.key);
            records.push(record.clone());
        }

        let gone: BTreeSet<Key> = batch.removed.iter().copied().collect();
        records.retain(|record| !gone.contains(&record.key));
        removed.extend(gone);

        leases = batch.leases.as_ref().or(leases);
        catalog = batch.catalog.as_ref().or(catalog);
        lost_changes = batch.lost_changes.as_ref().or(lost_changes);
        incarnation = batch.incarnation.max(incarnation);
        // The merged batch needs as much space as the most demanding one. `ForRecords` without records needs none.
        space = match (space, batch.space) {
            (SpaceNeeded::ForGrowth, _) | (_, SpaceNeeded::ForGrowth) => SpaceNeeded::ForGrowth,
            (_, SpaceNeeded::ForRecords) if !batch.records.is_empty() => SpaceNeeded::ForRecords,
            (space, _) => space,
        };
    }

    Ok(Batch {
        records,
        removed: removed.into_iter().collect(),
        leases: leases.map(shoal_protocol::codec::encode).transpose()?,
        catalog: catalog.map(shoal_protocol::codec::encode).transpose()?,
        left_behind: lost_changes
            .map(shoal_protocol::codec::encode)
            .transpose()?,
        incarnation,
        room: space,
        // The disk cannot derive the level of an encoded field, and the pending proposal may contain newer formats.
        level: catalog
            .and_then(|report| report.pending.as_ref())
            .map_or(Level::OLDEST, Proposal::level),
        ..Batch::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_protocol::record::Record;
    use shoal_protocol::{NodeId, ServiceId, Stamp};

    #[test]
    fn the_last_batch_wins_for_each_key() {
        let kept = Key::Service(ServiceId(1));
        let gone = Key::Service(ServiceId(2));
        let record = |key, seq| {
            let stamp = Stamp {
                lineage: 0,
                epoch: 1,
                seq,
            };
            shoal_control::state::store::Store::seal(key, stamp, NodeId(1), None).unwrap()
        };
        let batch = |records: Vec<Record>, removed: Vec<Key>| PersistBatch {
            records,
            removed,
            ..PersistBatch::default()
        };
        let batches = [
            batch(vec![record(gone, 1), record(kept, 2)], vec![]),
            batch(vec![], vec![gone, kept]),
            batch(vec![record(kept, 3)], vec![]),
        ];
        let joined = merge(batches.iter()).unwrap();
        assert_eq!(joined.records, [record(kept, 3)]);
        assert_eq!(joined.removed, [gone]);
    }
}
