//! Anti-entropy: compares this node's replicated state with that of others, and merges what either of them lacks.
//!
//! One comparison is up to four messages: the digests of the node that begins, a summary of the records in all parts
//! that differ, then in both directions the records that the other one lacks.

use std::collections::BTreeSet;

use shoal_protocol::message::SyncMessage;
use shoal_protocol::record::Record;
use shoal_protocol::token::Role;
use shoal_protocol::value::Value;
use shoal_protocol::{Key, NodeId, Now};

use crate::core::{Control, lease_of};

impl Control {
    /// Begins the comparisons that are due.
    pub(crate) fn start_comparisons(&mut self, now: Now) {
        for node in self.leadership.waiting_for() {
            self.repair.want(node);
        }
        let roles = self.roles();
        let managers: BTreeSet<NodeId> = self.nodes.managers().filter(|peer| roles.is_manager(*peer)).collect();
        let i_am_manager = roles.is_manager(self.me);
        for manager in managers.iter().filter(|manager| self.catch_up.lacks(**manager)) {
            self.repair.want(*manager);
        }
        self.catch_up.check(self.replica.store().voters());
        // Managers accept records of all nodes, workers only those of managers.
        let eligible = if i_am_manager { self.nodes.connected().keys().copied().collect() } else { managers };
        let random = rand::RngExt::random::<u32>(&mut self.random) as usize;
        for node in self.repair.due(&eligible, self.nodes.is_spoke(), now.time, |count| random % count.max(1)) {
            if self.nodes.is_connected(node) {
                self.outbox.send_sync(node, SyncMessage::Digest(self.replica.store().buckets()));
            }
        }
    }

    /// Handles a step of a comparison.
    pub(crate) fn handle_sync(&mut self, from: NodeId, message: SyncMessage, now: Now) {
        match message {
            SyncMessage::Digest(buckets) => {
                let answer = self.replica.answer_digest(&buckets);
                self.outbox.send_sync(from, answer);
            }
            SyncMessage::Summary { buckets, mut records, more, applied } => {
                let role = self.roles().role_of(from);
                self.replica.drop_collected((role, applied), &buckets, &mut records, &mut self.outbox);
                if role == Role::Manager && self.role() == Role::Worker {
                    let is_gone = |node| self.nodes.health(node).is_gone();
                    self.replica.give_up_refused(&buckets, &records, is_gone, now, &mut self.outbox);
                }
                let exchange = self.replica.answer_summary(&buckets, &records, (from, role));
                // A spoke gets the statuses of others a moment later than managers, so it always lacks some.
                let is_needed =
                    |key: &Key| !self.nodes.is_spoke() || key.status_of().is_none_or(|node| node == self.me);
                let wants =
                    matches!(&exchange, Some(SyncMessage::Exchange { wanted, .. }) if wanted.iter().any(is_needed));
                let is_complete = !more && !wants;
                if is_complete && role == Role::Manager {
                    self.replica.caught_up(applied, &mut self.outbox);
                    self.replica.leave_former_lineage(applied, now, &mut self.outbox);
                }
                if let Some(serial) = self.repair.summary(from, !is_complete) {
                    self.merged(from, serial);
                }
                if let Some(exchange) = exchange {
                    self.outbox.send_sync(from, exchange);
                }
            }
            SyncMessage::Exchange { records, wanted } => {
                self.merge_all(from, records, now);
                if let Some(answer) = self.replica.answer_exchange(&wanted) {
                    self.outbox.send_sync(from, answer);
                }
            }
            SyncMessage::Records(records) => {
                self.merge_all(from, records, now);
                self.repair.records(from);
            }
        }
    }

    /// Notes that this node has everything that another node had when the comparison with this number began.
    fn merged(&mut self, node: NodeId, serial: u64) {
        let is_manager = self.roles().is_manager(node);
        self.catch_up.merged(node, serial, is_manager, self.replica.store().voters());
        self.leadership.merged(node, serial);
    }

    fn merge_all(&mut self, from: NodeId, mut records: Vec<Record>, now: Now) {
        // The record of the lineage comes first, because it decides which of the others are accepted.
        records.sort_by_key(|record| record.key != Key::Lineage);
        if self.declines(from, &records, now) {
            self.repair.forget(from);
            return;
        }
        // The current holder of a shard has written all of its records again, except removed ones, so older records are
        // refused. A node that catches up accepts them, in case that holder is gone.
        let is_catching_up = !self.catch_up.is_over() || self.leadership.is_catching_up();
        for record in records {
            let is_of_shard = matches!(record.key, Key::Slot(..) | Key::Progress(_)) && record.body.is_some();
            if is_of_shard && !is_catching_up && self.replica.is_fenced(&record) {
                self.replace_fenced(&record);
                continue;
            }
            // Records that were merged before may have changed the role of the sender.
            let vouches = record.key == Key::Cluster && self.roles().vouches_for_root(from);
            let role = if vouches { Role::Manager } else { self.roles().role_of(from) };
            let is_new = self.replica.receive(&record, from, role, &mut self.outbox);
            self.outbox.news.counts.repair_records_received += 1;
            self.outbox.news.counts.repair_records_new += u64::from(is_new);
        }
    }

    /// Replaces a record of an earlier holder that other nodes still have, if this node holds the lease of the shard.
    /// Writes this node's value of the key again, or a tombstone if it has none.
    fn replace_fenced(&mut self, record: &Record) {
        let key = record.key;
        let store = self.replica.store();
        let Some(lease) = lease_of(&key) else { return };
        let is_holder = store.claim(lease).is_some_and(|(_, claim)| claim.holder == self.me);
        let Some(epoch) = self.leadership.ready(lease).filter(|_| is_holder) else { return };
        if store.stamp(&key).is_some_and(|stamp| stamp.epoch >= epoch) {
            return; // this node's record is newer and replaces theirs anyway
        }
        let value = match key {
            Key::Slot(service, name) => store.slot(service, name).cloned().map(Value::Slot),
            Key::Progress(service) => store.progress(service).cloned().map(Value::Progress),
            _ => return,
        };
        self.write(lease, epoch, key, value);
    }
}
