//! A manager's relay of statuses and health to the spokes that follow it. `follower.rs` is the spoke's side.
//!
//! The first update after an idle period is sent immediately, further ones in batches.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::peer::message::{Absence, PeerMessage};
use shoal_protocol::{Key, NodeId, Time};

use super::follower::FOLLOW_INTERVAL;
use crate::core::membership::nodes::Nodes;
use crate::core::outbox::{Outbox, STATUS_BATCH_INTERVAL};
use crate::state::store::Store;

/// Time after which a subscription expires unless it is renewed.
const FOLLOWER_TIMEOUT: Duration = FOLLOW_INTERVAL.saturating_mul(3);

/// The spokes that follow this node, and the updates that are queued for them.
#[derive(Debug, Default)]
pub(crate) struct Relay {
    /// The followers, each with the time of its last renewal.
    followers: BTreeMap<NodeId, Time>,
    /// The keys of the statuses that have changed since the last batch.
    statuses: BTreeSet<Key>,
    /// The last list of absent nodes, and its sequence number, which starts at 1.
    absent: BTreeMap<NodeId, Absence>,
    number: u64,
    is_absent_stale: bool,
    /// The followers that lack that list.
    behind: BTreeSet<NodeId>,
    next_batch: Time,
}

impl Relay {
    /// Adds or renews the subscription of a spoke, which has the list of absent nodes with the number `seen`.
    pub(crate) fn subscribe(&mut self, node: NodeId, seen: u64, now: Time) {
        // The list is not kept up to date while there is no follower.
        self.is_absent_stale |= self.followers.is_empty();
        if self.followers.insert(node, now).is_none() || seen != self.number {
            self.behind.insert(node);
        }
    }

    /// Forgets a node that is no longer connected.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.followers.remove(&node);
        self.behind.remove(&node);
    }

    /// Forgets the followers whose subscriptions have expired, as they do when a spoke follows another manager.
    pub(crate) fn expire(&mut self, now: Time) {
        self.followers
            .retain(|_, renewed_at| now.since(*renewed_at) <= FOLLOWER_TIMEOUT);
    }

    /// Queues the changed status of another node for the next batch.
    pub(crate) fn mark_status(&mut self, key: Key) {
        if !self.followers.is_empty() {
            self.statuses.insert(key);
        }
    }

    /// Marks the list of absent nodes as stale, because the members or their health have changed.
    pub(crate) fn mark_health(&mut self) {
        self.is_absent_stale |= !self.followers.is_empty();
    }

    /// Returns the time at which the next batch is due.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        let has_updates =
            self.is_absent_stale || !self.statuses.is_empty() || !self.behind.is_empty();
        has_updates.then_some(self.next_batch)
    }

    /// Sends a batch if one is due.
    pub(crate) fn flush(&mut self, store: &Store, nodes: &Nodes, outbox: &mut Outbox, now: Time) {
        if self.poll_timeout().is_none_or(|due| now < due) {
            return;
        }
        self.next_batch = now + STATUS_BATCH_INTERVAL;

        let followers: Vec<NodeId> = self.followers.keys().copied().collect();
        if std::mem::take(&mut self.is_absent_stale) {
            let absent = nodes.absent();
            // Number 0 means that no list has arrived, so the first list gets a number even if it is empty.
            if absent != self.absent || self.number == 0 {
                self.absent = absent;
                self.number += 1;
                self.behind.extend(&followers);
            }
        }

        let message = PeerMessage::Absent {
            number: self.number,
            nodes: self.absent.clone(),
        };
        outbox.broadcast(std::mem::take(&mut self.behind), message);

        let records = std::mem::take(&mut self.statuses)
            .into_iter()
            .filter_map(|key| store.record(&key));
        outbox.broadcast_records(&followers, records.collect());
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::value::NodeStatus;

    use super::*;
    use crate::core::testing::{ME, single_manager};
    use crate::core::{Action, Control};

    const SPOKE: NodeId = NodeId(2);

    /// Returns the messages of the batch that is due at a time.
    fn batch(relay: &mut Relay, control: &Control, ms: u64) -> Vec<&'static str> {
        let mut outbox = Outbox::default();
        relay.expire(Time(ms));
        relay.flush(control.store(), control.nodes(), &mut outbox, Time(ms));
        let name = |action| match action {
            Action::Broadcast {
                to,
                message: PeerMessage::Absent { number: 1, .. },
            } if to == [SPOKE] => "absent",
            Action::Broadcast {
                to,
                message: PeerMessage::Delta(_),
            } if to == [SPOKE] => "statuses",
            other => panic!("{other:?}"),
        };
        std::iter::from_fn(|| outbox.pop()).map(name).collect()
    }

    #[test]
    fn a_follower_gets_batches_for_as_long_as_it_asks() {
        let mut relay = Relay::default();
        let control = single_manager(NodeStatus::default());
        relay.subscribe(SPOKE, 0, Time(0));
        assert_eq!(batch(&mut relay, &control, 0), ["absent"]);
        relay.mark_status(Key::NodeStatus(ME));
        relay.subscribe(SPOKE, 0, Time(10));
        assert!(
            batch(&mut relay, &control, 10).is_empty(),
            "asking often brings no more batches"
        );
        assert_eq!(batch(&mut relay, &control, 200), ["absent", "statuses"]);
        relay.subscribe(SPOKE, 1, Time(1_000));
        relay.mark_health();
        assert!(
            batch(&mut relay, &control, 1_000).is_empty(),
            "it has the list"
        );
        relay.mark_status(Key::NodeStatus(ME));
        assert!(batch(&mut relay, &control, 11_000).is_empty() && relay.poll_timeout().is_none());
    }
}
