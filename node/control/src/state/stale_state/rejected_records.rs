//! Decides when a worker drops records that managers keep rejecting.
//!
//! All records of a worker except its own statuses come from managers, so eventually every manager has them or newer
//! ones. But a node that was a manager until recently may have written records that its peers refused, because they
//! learned of the demotion first. And the last status of a failed node may have reached only workers. If a manager
//! lists something else for [`REJECTION_TIMEOUT`], and neither side changes, the manager's record wins.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::peer::message::Summary;
use shoal_protocol::record::Key;
use shoal_protocol::{NodeId, Time};

use super::excess_records::{Excess, find_excess};
use crate::state::store::Store;
use crate::state::store::key_kinds::is_catalog;

/// Time for which a manager has to list another record. It is many times what anti-entropy between managers takes.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Upper bound on the records that are watched. Further ones wait.
const WATCHED_MAX: usize = 4096;

/// The records that a worker may have to drop.
#[derive(Debug, Default)]
pub(crate) struct RejectedRecords {
    watched: BTreeMap<Key, (Excess, Time)>,
    /// The keys whose records are replaced by the next ones that a manager sends.
    abandoned: BTreeSet<Key>,
}

impl RejectedRecords {
    /// Compares a manager's summary with the store. Returns the keys whose records have to be dropped.
    pub(crate) fn compare(
        &mut self,
        store: &Store,
        buckets: &[u16],
        summaries: &[Summary],
        is_gone: impl Fn(NodeId) -> bool,
        now: Time,
    ) -> Vec<Key> {
        let mut excess = find_excess(store, buckets, summaries, is_gone);
        // Decided writes are never rejected. A manager that lacks one is behind.
        excess.retain(|key, _| !is_catalog(key));
        self.track(buckets, &excess, now)
    }

    /// Returns the keys whose records a manager may replace even by older ones.
    pub(crate) fn abandoned(&self) -> &BTreeSet<Key> {
        &self.abandoned
    }

    /// Removes a key from that set. Returns whether it was in it.
    pub(crate) fn take_abandoned(&mut self, key: &Key) -> bool {
        self.abandoned.remove(key)
    }

    /// Compares this node's records in some buckets with what a manager has. `excess` has the records that differ.
    /// Returns the keys to remove because the manager has no record of them. Keys for which it has had another record
    /// for long are added to `abandoned`.
    fn track(&mut self, buckets: &[u16], excess: &BTreeMap<Key, Excess>, now: Time) -> Vec<Key> {
        // A summary says nothing about the keys of other buckets, so their timers keep running.
        self.watched
            .retain(|key, _| excess.contains_key(key) || !buckets.contains(&key.bucket()));

        let mut forgotten = Vec::new();
        for (key, &seen) in excess {
            match self.watched.get(key) {
                Some((before, since)) if *before == seen => {
                    if now.since(*since) < REJECTION_TIMEOUT {
                        continue;
                    }
                    let (_, their_hash) = seen;
                    if their_hash.is_none() {
                        tracing::debug!(?key, "dropping a record that a manager does not accept");
                        forgotten.push(*key);
                    } else if self.abandoned.insert(*key) {
                        tracing::debug!(
                            ?key,
                            "abandoning a record in favour of a manager's version"
                        );
                    }
                }
                None if self.watched.len() >= WATCHED_MAX => {}
                Some(_) | None => {
                    self.watched.insert(*key, (seen, now));
                }
            }
        }
        forgotten
    }

    /// Forgets everything, because this node is a manager now.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::ServiceId;

    use super::*;

    const KEY: Key = Key::Service(ServiceId(7));

    fn track(rejected: &mut RejectedRecords, seen: Excess, secs: u64) -> (bool, bool) {
        let forgotten = rejected.track(
            &[KEY.bucket()],
            &BTreeMap::from([(KEY, seen)]),
            Time(secs * 1000),
        );
        (forgotten == [KEY], rejected.abandoned.contains(&KEY))
    }

    #[test]
    fn a_record_is_abandoned_only_after_the_rejection_timeout() {
        let mut rejected = RejectedRecords::default();
        assert_eq!(track(&mut rejected, (1, Some(2)), 0), (false, false));
        assert_eq!(track(&mut rejected, (1, Some(2)), 9), (false, false));
        assert_eq!(
            track(&mut rejected, (1, Some(3)), 10),
            (false, false),
            "they have moved on"
        );
        assert_eq!(track(&mut rejected, (1, Some(3)), 19), (false, false));
        assert_eq!(track(&mut rejected, (1, Some(3)), 20), (false, true));
    }

    #[test]
    fn a_record_that_the_others_never_had_is_forgotten() {
        let mut rejected = RejectedRecords::default();
        assert_eq!(track(&mut rejected, (1, None), 0), (false, false));
        rejected.track(&[KEY.bucket()], &BTreeMap::new(), Time(1_000)); // they have it now
        assert_eq!(track(&mut rejected, (1, None), 10), (false, false));
        assert_eq!(track(&mut rejected, (1, None), 20), (true, false));
    }
}
