//! Passes the messages of other nodes to the parts that they are for.

use shoal_protocol::lease::LeaseMessage;
use shoal_protocol::message::{PeerMessage, SyncMessage};
use shoal_protocol::record::Record;
use shoal_protocol::{Key, NodeId, Now};

use crate::core::catalog::requests::Origin;
use crate::core::{Control, is_catalog};
use crate::{lease, view};

/// Returns whether a message counts only if a manager sends it.
fn needs_manager(message: &PeerMessage) -> bool {
    match message {
        PeerMessage::Lease(_)
        | PeerMessage::Decided { .. }
        | PeerMessage::Write { .. }
        | PeerMessage::Tombstones { .. }
        | PeerMessage::Absent { .. }
        | PeerMessage::Inherited { .. }
        | PeerMessage::Removed => true,
        // A proposal of another node gets an answer that says why it was refused.
        PeerMessage::Append(_)
        // Each record is checked for itself, because workers may send their own statuses.
        | PeerMessage::Delta(_)
        | PeerMessage::Sync(_)
        // These answer a question of this node, which chose whom to ask.
        | PeerMessage::Appended(_)
        | PeerMessage::Reported { .. }
        | PeerMessage::WriteReply { .. }
        | PeerMessage::TombstonesHeld { .. }
        | PeerMessage::Ping { .. }
        | PeerMessage::Pong { .. }
        | PeerMessage::Gossip(_)
        | PeerMessage::ReportWanted { .. }
        | PeerMessage::Probe { .. }
        | PeerMessage::Probed { .. }
        | PeerMessage::Silent { .. }
        | PeerMessage::Follow { .. }
        | PeerMessage::Farewell { .. } => false,
    }
}

impl Control {
    /// Handles a message of another node.
    pub(crate) fn handle_message(&mut self, from: NodeId, message: PeerMessage, now: Now) {
        if self.replica.store().is_banned(from) {
            return self.outbox.send(from, PeerMessage::Removed);
        }
        if !self.nodes.is_connected(from) {
            return;
        }
        self.nodes.tell_view(view::Event::Heard { node: from }, now.time);
        if needs_manager(&message) && !self.roles().is_manager(from) || self.strays.is_ignored(from, &message) {
            return;
        }
        match message {
            PeerMessage::Ping { digest, clock } => {
                self.clocks.heard(from, clock, now.wall);
                let mine = self.heard_digest(from, digest, now);
                self.outbox.send(from, PeerMessage::Pong { digest: mine });
            }
            PeerMessage::Pong { digest } => drop(self.heard_digest(from, digest, now)),
            // The runtime passes these to the gossip shell instead.
            PeerMessage::Gossip(_) => {}
            // The voters of a later lineage count once this node follows it.
            PeerMessage::Lease(LeaseMessage::StaleVoters { current: set } | LeaseMessage::Decided(set))
                if set.lineage() > self.replica.store().lineage_id() =>
            {
                self.repair.want(from);
            }
            PeerMessage::Lease(message) => {
                self.leadership.tell_leases(lease::Event::Message { from, message }, now.time);
            }
            PeerMessage::Delta(records) => self.handle_delta(from, records, now),
            PeerMessage::Sync(message) => self.handle_sync(from, message, now),
            PeerMessage::Append(append) => self.handle_append(from, append),
            PeerMessage::Appended(answer) => self.proposer.answered(from, answer),
            PeerMessage::Decided { at, .. } if at.stamp.lineage != self.replica.store().lineage_id() => {}
            PeerMessage::Decided { after, at, records } => self.replica.apply(after, at, records, &mut self.outbox),
            PeerMessage::ReportWanted { round } => {
                let report = self.replica.report().clone();
                self.outbox.send(from, PeerMessage::Reported { round, report });
            }
            PeerMessage::Reported { round, report } => {
                self.proposer.reported(from, round, &report);
                self.catch_up.reported(from, round, &report);
            }
            PeerMessage::Write { node, request, epoch, write } => {
                self.handle_write(Origin { node, via: from, request, epoch }, write, now);
            }
            PeerMessage::WriteReply { node, request, epoch, result } => {
                self.handle_write_reply(Origin { node, via: from, request, epoch }, result);
            }
            PeerMessage::Probe { request, target } => {
                let probe = self.nodes.probe_for(from, request, target, self.replica.store(), now.time);
                probe.into_iter().for_each(|probe| self.outbox.push(probe));
            }
            PeerMessage::Probed { request, target, alive } => {
                let event = view::Event::Probed { by: from, node: target, request, alive };
                self.nodes.tell_view(event, now.time);
            }
            PeerMessage::Silent { node } => self.nodes.tell_view(view::Event::Silent { by: from, node }, now.time),
            PeerMessage::Follow { .. } if !self.roles().is_manager(self.me) => {}
            PeerMessage::Follow { seen } => self.relay.follows(from, seen, now.time),
            PeerMessage::Absent { number, nodes } => self.handle_absent(from, number, nodes, now),
            PeerMessage::Inherited { lease, stamp, digest } => self.handle_inherited(from, lease, stamp, digest),
            PeerMessage::Tombstones { asked } => self.replica.confirm_tombstones(from, &asked, &mut self.outbox),
            PeerMessage::TombstonesHeld { held } => self.sweeper.tombstones.confirmed(from, &held),
            PeerMessage::Farewell { restarting } => {
                self.nodes.tell_view(view::Event::Farewell { node: from, restarting }, now.time);
            }
            // Only a record can remove this node. If there is one, anti-entropy brings it; otherwise the message was a
            // mistake.
            PeerMessage::Removed => self.repair.want(from),
        }
    }

    /// Compares the digest of another node with this node's, and returns the latter.
    fn heard_digest(&mut self, from: NodeId, theirs: u128, now: Now) -> u128 {
        let mine = self.replica.store().digest();
        if self.strays.ignores(from) {
            return mine;
        }
        self.repair.heard(from, theirs, mine, now.time, &mut self.outbox.news.counts);
        if self.nodes.is_spoke() || self.nodes.wiring().is_spoke(from) {
            self.repair.wait_for_calm(from, (theirs, mine), now.time);
        }
        if theirs != mine && self.roles().vouches_for_root(from) {
            self.outbox.send_sync(from, SyncMessage::Exchange { records: Vec::new(), wanted: vec![Key::Cluster] });
        }
        mine
    }

    /// Merges records that another node has written.
    fn handle_delta(&mut self, from: NodeId, records: Vec<Record>, now: Now) {
        if self.declines(from, &records, now) {
            return;
        }
        let has_status = records.iter().any(|record| record.key == Key::NodeStatus(from));
        for record in records {
            // Records of the catalog are sent with `Decided`, together with their position in the history.
            if !is_catalog(&record.key) && !self.replica.is_fenced(&record) {
                let role = self.roles().role_of(from);
                self.replica.receive(&record, from, role, &mut self.outbox);
            }
        }
        if let Some(status) = self.replica.store().node_status(from).filter(|_| has_status) {
            self.continuity.heard(from, status.quorum_since);
            self.strays.heard(from, status.strays.clone());
        }
    }
}
