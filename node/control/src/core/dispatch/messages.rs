//! Routes the messages of other nodes to the parts that handle them.

use shoal_protocol::peer::lease::{LeaseId, LeaseMessage};
use shoal_protocol::peer::message::{Append, Appended, PeerMessage, SyncMessage};
use shoal_protocol::record::Record;
use shoal_protocol::write::Write;
use shoal_protocol::{Key, NodeId, Now, Stamp, WallTime};

use crate::core::Control;
use crate::core::catalog::acceptor;
use crate::core::catalog::origin::Origin;
use crate::core::catalog::proposer::Response;
use crate::core::membership::roles::Roles;
use crate::core::replication::anti_entropy::{self, PeerSummary};
use crate::core::shard::lease_handover;
use crate::lease;
use crate::membership::view;

/// Returns whether a message is accepted only if a manager sends it.
fn needs_manager(message: &PeerMessage) -> bool {
    match message {
        PeerMessage::Lease(_)
        | PeerMessage::Decided { .. }
        | PeerMessage::Write { .. }
        | PeerMessage::Tombstones { .. }
        | PeerMessage::Absent { .. }
        | PeerMessage::Inherited { .. }
        | PeerMessage::Removed => true,
        // A proposal from any other node gets a response that says why it was refused.
        PeerMessage::Append(_)
        // Each record is checked individually, because workers may send their own statuses.
        | PeerMessage::Delta(_)
        | PeerMessage::Sync(_)
        // These are replies from peers that this node chose to query.
        | PeerMessage::Appended(_)
        | PeerMessage::Reported { .. }
        | PeerMessage::WriteReply { .. }
        | PeerMessage::TombstonesHeld { .. }
        | PeerMessage::Ping { .. }
        | PeerMessage::Pong { .. }
        | PeerMessage::Gossip(_)
        | PeerMessage::LinkReport(_)
        | PeerMessage::Fence(_)
        | PeerMessage::ReportRequest { .. }
        | PeerMessage::Probe { .. }
        | PeerMessage::Probed { .. }
        | PeerMessage::Silent { .. }
        | PeerMessage::Follow { .. }
        | PeerMessage::Departure { .. } => false,
    }
}

impl Control {
    /// Handles a message from another node, unless that node may not send it.
    pub(in crate::core) fn handle_message(&mut self, from: NodeId, message: PeerMessage, now: Now) {
        if self.replica.store().is_banned(from) {
            self.outbox.send(from, PeerMessage::Removed);
            return;
        }
        if !self.nodes.is_connected(from) {
            return;
        }

        self.nodes
            .handle_view_event(view::Event::FrameReceived { node: from }, now.time);

        if needs_manager(&message) && !self.roles().is_manager(from) {
            return;
        }
        if self.strays.is_ignored(from, &message) {
            return;
        }
        self.route_message(from, message, now);
    }

    fn route_message(&mut self, from: NodeId, message: PeerMessage, now: Now) {
        match message {
            PeerMessage::Ping { digest, clock } => self.handle_ping(from, digest, clock, now),
            PeerMessage::Pong { digest } => self.handle_pong(from, digest, now),
            // The runtime passes these to gossip and to the link-state table instead.
            PeerMessage::Gossip(_) | PeerMessage::LinkReport(_) => {}
            // The voters of a later lineage count once this node follows it.
            PeerMessage::Lease(
                LeaseMessage::StaleVoters { current: set } | LeaseMessage::Decided(set),
            ) if set.lineage() > self.replica.store().lineage_id() => {
                self.sessions.request(from);
            }
            PeerMessage::Lease(message) => {
                self.leadership
                    .handle_lease_event(lease::Event::Message { from, message }, now.time);
            }
            PeerMessage::Fence(message) => self.handle_fence_message(from, message, now.time),
            PeerMessage::Delta(records) => self.handle_delta(from, &records, now),
            PeerMessage::Sync(message) => self.handle_sync(from, message, now),
            PeerMessage::Append(append) => self.handle_append(from, append),
            PeerMessage::Appended(response) => self.proposer.handle_appended(from, response),
            // A write of another lineage is not part of this node's history.
            PeerMessage::Decided { at, .. }
                if at.stamp.lineage != self.replica.store().lineage_id() => {}
            PeerMessage::Decided { after, at, records } => {
                self.replica.apply(after, at, records, &mut self.outbox)
            }
            PeerMessage::ReportRequest { round } => {
                let report = self.replica.report().clone();
                self.outbox
                    .send(from, PeerMessage::Reported { round, report });
            }
            PeerMessage::Reported { round, report } => {
                // Both a new holder and a new voter make quorum reads. Each ignores the reports for other reads.
                self.proposer.handle_report(from, round, &report);
                self.catch_up.handle_report(from, round, &report);
            }
            PeerMessage::Write {
                node,
                request,
                epoch,
                write,
            } => {
                let origin = Origin {
                    node,
                    via: from,
                    request,
                    epoch,
                };
                self.handle_write(origin, write, now);
            }
            PeerMessage::WriteReply {
                node,
                request,
                epoch,
                result,
            } => {
                let origin = Origin {
                    node,
                    via: from,
                    request,
                    epoch,
                };
                self.handle_write_reply(origin, result);
            }
            PeerMessage::Probe { request, target } => {
                self.nodes.probe_for(
                    from,
                    request,
                    target,
                    self.replica.store(),
                    &mut self.outbox,
                    now,
                );
            }
            PeerMessage::Probed {
                request,
                target,
                alive,
            } => {
                let event = view::Event::IndirectProbeResult {
                    by: from,
                    node: target,
                    request,
                    alive,
                };
                self.nodes.handle_view_event(event, now.time);
            }
            PeerMessage::Silent { node } => self
                .nodes
                .handle_view_event(view::Event::Silent { by: from, node }, now.time),
            // Only managers pass statuses and health on to followers.
            PeerMessage::Follow { .. } if !self.roles().is_manager(self.me) => {}
            PeerMessage::Follow { seen } => self.relay.subscribe(from, seen, now.time),
            PeerMessage::Absent { number, nodes } => {
                self.follower
                    .handle_absent(from, number, nodes, &mut self.nodes, now.time)
            }
            PeerMessage::Inherited {
                lease,
                stamp,
                digest,
            } => self.handle_claim(from, lease, stamp, digest),
            PeerMessage::Tombstones { asked } => {
                self.replica
                    .confirm_tombstones(from, &asked, &mut self.outbox)
            }
            PeerMessage::TombstonesHeld { held } => {
                self.garbage_collector.handle_confirmation(from, &held)
            }
            PeerMessage::Departure { restarting } => {
                let event = view::Event::Departure {
                    node: from,
                    restarting,
                };
                self.nodes.handle_view_event(event, now.time);
            }
            // Only a record can remove this node. If there is one, anti-entropy fetches it; otherwise the message was a
            // mistake.
            PeerMessage::Removed => self.sessions.request(from),
        }
    }

    fn handle_ping(&mut self, from: NodeId, digest: u128, clock: WallTime, now: Now) {
        self.clocks.heard(from, clock, now);
        self.handle_digest(from, digest, now);

        let digest = self.replica.store().digest();
        self.outbox.send(from, PeerMessage::Pong { digest });
    }

    fn handle_pong(&mut self, from: NodeId, digest: u128, now: Now) {
        self.nodes
            .handle_view_event(view::Event::Pong { node: from }, now.time);
        self.nodes.confirm_alive(from, &mut self.outbox);
        self.handle_digest(from, digest, now);
    }

    fn handle_digest(&mut self, from: NodeId, digest: u128, now: Now) {
        if self.strays.ignores(from) {
            return;
        }

        anti_entropy::handle_digest(
            from,
            digest,
            self.replica.store(),
            &self.nodes,
            &mut self.sessions,
            &mut self.outbox,
            now.time,
        );
    }

    fn handle_delta(&mut self, from: NodeId, records: &[Record], now: Now) {
        if self.rejects_lineage(from, records, now) {
            return;
        }

        let voters = self.leadership.voters();
        anti_entropy::merge_delta(
            from,
            records,
            &mut self.replica,
            &self.nodes,
            voters,
            &mut self.outbox,
        );

        let has_status = records
            .iter()
            .any(|record| record.key == Key::NodeStatus(from));
        if has_status && let Some(status) = self.replica.store().node_status(from) {
            self.strays.handle_status(from, status);
        }
    }

    fn handle_sync(&mut self, from: NodeId, message: SyncMessage, now: Now) {
        match message {
            SyncMessage::Digest(buckets) => self
                .outbox
                .send_sync(from, self.replica.answer_digest(&buckets)),
            SyncMessage::Summary {
                buckets,
                records,
                more,
                applied,
            } => {
                let summary = PeerSummary {
                    buckets,
                    records,
                    more,
                    applied,
                };
                self.handle_summary(from, summary, now);
            }
            SyncMessage::Exchange { records, wanted } => {
                self.handle_records(from, records, now);
                if let Some(response) = self.replica.answer_exchange(&wanted) {
                    self.outbox.send_sync(from, response);
                }
            }
            SyncMessage::Records(records) => {
                self.handle_records(from, records, now);
                self.sessions.handle_records(from);
            }
        }
    }

    /// Responds to a summary. If that completes the session, notifies the parts that wait for the peer's state.
    fn handle_summary(&mut self, from: NodeId, summary: PeerSummary, now: Now) {
        let voters = self.leadership.voters();
        let is_complete = anti_entropy::handle_summary(
            from,
            summary,
            &mut self.replica,
            &self.nodes,
            voters,
            &mut self.outbox,
            now,
        );

        if let Some(session_id) = self.sessions.handle_summary(from, !is_complete) {
            let is_manager = self.roles().is_manager(from);
            self.catch_up.handle_synced(
                from,
                session_id,
                is_manager,
                self.replica.store().voters(),
            );
            self.leadership.handle_synced(from, session_id);
        }
    }

    fn handle_records(&mut self, from: NodeId, mut records: Vec<Record>, now: Now) {
        // The record of the lineage comes first, because it decides which of the others are accepted.
        records.sort_by_key(|record| record.key != Key::Lineage);
        if self.rejects_lineage(from, &records, now) {
            self.sessions.forget(from);
            return;
        }

        anti_entropy::merge_records(
            from,
            &records,
            &self.catch_up,
            &mut self.leadership,
            &mut self.replica,
            &self.nodes,
            &mut self.outbox,
        );
    }

    /// Returns whether a peer's records belong to a lineage that this node does not follow.
    fn rejects_lineage(&mut self, from: NodeId, records: &[Record], now: Now) -> bool {
        let roles = Roles::new(self.replica.store(), &self.nodes, self.leadership.voters());
        // The replica refuses a lineage from a worker anyway.
        roles.is_manager(from)
            && self.strays.rejects_lineage(
                from,
                records,
                self.replica.store(),
                &self.clocks,
                roles.local_role(),
                now,
            )
    }

    /// Passes a proposal to the acceptor. The holder that sent it may be this node.
    pub(super) fn handle_append(&mut self, from: NodeId, append: Append) {
        let role = self.roles().role_of(from);
        let leases = self.leadership.leases();
        let refusal = acceptor::append(
            from,
            role,
            append,
            leases,
            &mut self.replica,
            &mut self.sessions,
            &mut self.outbox,
        );
        if let Some(refusal) = refusal {
            self.respond_to_append(from, refusal);
        }
    }

    /// Sends a voter's response to the holder, which may be this node.
    pub(in crate::core) fn respond_to_append(&mut self, to: NodeId, response: Appended) {
        if to == self.me {
            self.proposer.handle_appended(to, response);
        } else {
            self.outbox.send(to, PeerMessage::Appended(response));
        }
    }

    /// Passes another manager's write to this node's proposer, or forwards it to the holder.
    fn handle_write(&mut self, origin: Origin, write: Write, now: Now) {
        if origin.node == self.me {
            return;
        }

        // A delayed copy must not be applied in a later epoch, because its sender may have abandoned it.
        if self.writable_epoch(LeaseId::CATALOG, now.time) == Some(origin.epoch) {
            self.requests
                .accept(origin, write, &mut self.proposer, &mut self.outbox);
        } else {
            self.requests.forward(
                origin,
                write,
                self.leadership.leases(),
                &self.nodes,
                &mut self.outbox,
            );
        }
    }

    fn handle_write_reply(&mut self, origin: Origin, result: Option<Response>) {
        let roles = Roles::new(self.replica.store(), &self.nodes, self.leadership.voters());
        self.requests.handle_reply(
            origin,
            result,
            self.leadership.leases(),
            roles,
            &mut self.sessions,
            &mut self.outbox,
        );
    }

    fn handle_claim(&mut self, holder: NodeId, lease: LeaseId, stamp: Stamp, digest: u128) {
        lease_handover::handle_claim(
            holder,
            lease,
            stamp,
            digest,
            &mut self.replica,
            &mut self.sessions,
            &mut self.outbox,
        );
    }
}
