//! How a proposal travels: from the holder of the catalog lease to the voters, and once it is decided, into the
//! replicated state of every node.

use shoal_protocol::NodeId;
use shoal_protocol::Now;
use shoal_protocol::catalog::Proposal;
use shoal_protocol::lease::LeaseId;
use shoal_protocol::message::{Append, AppendError, Appended, PeerMessage};
use tracing::debug;

use super::proposer::{Decided, Taken};
use crate::core::Control;
use crate::core::outbox::Promise;

impl Control {
    /// Has writes decided while this node holds the catalog lease. Returns whether anything changed.
    pub(crate) fn run_proposer(&mut self, now: Now) -> bool {
        self.proposer.set_voters(self.leadership.voters());
        let mut has_changed = self.finish_proposal(now);
        if !self.proposer.is_busy() && self.leadership.may_propose(self.replica.store(), now.time) {
            has_changed |= if self.leadership.ready(LeaseId::CATALOG).is_some() {
                self.propose(now)
            } else {
                let granters = self.leadership.leases().granters(LeaseId::CATALOG);
                self.proposer.take_over(&granters, &self.replica, &mut self.repair, &mut self.outbox, now.time)
            };
        }
        self.send_proposal(now);
        has_changed
    }

    /// Answers writes and proposes what they change, until a proposal is in flight or no write is left. Returns whether
    /// there was anything to do.
    fn propose(&mut self, now: Now) -> bool {
        let store = self.replica.store();
        let nodes = &self.nodes;
        let delayed = |write: &_| self.leadership.delays(write, store, nodes);
        let is_down = |node| nodes.health(node).is_gone();
        let mut has_changed = false;
        while let Some(taken) = self.proposer.propose_write(&self.replica, delayed, is_down, now.wall) {
            has_changed = true;
            if let Taken::Answered(origin, answer) = taken {
                self.requests.answer(origin, Some(answer), &mut self.outbox);
            }
        }
        has_changed | self.proposer.propose_upkeep(&self.replica)
    }

    /// Applies the proposal in flight if it is decided, or gives it up if too few voters have room for it.
    fn finish_proposal(&mut self, now: Now) -> bool {
        let Some(Decided { proposal, answer, is_claim }) = self.proposer.take_decided() else {
            let is_held = self.leadership.leases().held(LeaseId::CATALOG, now.time).is_some();
            return is_held && self.proposer.refuse_without_room(&self.replica);
        };
        let Proposal { after, at, records, .. } = proposal;
        let keys: Vec<_> = records.iter().map(|record| record.key).collect();
        debug!(index = at.index, epoch = at.stamp.epoch, ?keys, "write decided");
        let decided = PeerMessage::Decided { after, at, records: records.clone() };
        self.outbox.send_all(self.nodes.connected().keys().copied(), decided);
        self.replica.apply(after, at, records, &mut self.outbox);
        if let Some((origin, answer)) = answer {
            self.requests.answer(origin, Some(answer), &mut self.outbox);
        }
        if is_claim {
            self.leadership.catalog_ready();
            self.keys.mark();
        }
        true
    }

    /// Sends the proposal in flight to the voters that have not stored it.
    fn send_proposal(&mut self, now: Now) {
        let Some((voters, append)) = self.proposer.due(now.time) else { return };
        for voter in voters {
            if voter == self.me {
                self.handle_append(self.me, append.clone());
            } else {
                self.outbox.send(voter, PeerMessage::Append(append.clone()));
            }
        }
    }

    /// Stores a proposal as a voter, and answers the holder, which may be this node, once it is on disk.
    pub(crate) fn handle_append(&mut self, from: NodeId, append: Append) {
        let Append { voters, proposal } = append;
        let ballot = proposal.ballot;
        let may_store = self.roles().is_manager(from)
            && self.leadership.leases().may_append(voters, LeaseId::CATALOG, ballot.epoch);
        let stored = if may_store { self.replica.append(proposal, &mut self.outbox) } else { Err(AppendError::Fenced) };
        match stored {
            Ok(room) => self.outbox.persist_now(Promise::Append { to: from, voters, ballot }, room),
            Err(error) => {
                if error == AppendError::Behind {
                    self.repair.want(from);
                }
                self.answer_append(from, Appended { voters, ballot, result: Err(error) });
            }
        }
    }

    /// Sends a voter's answer to the holder, which may be this node.
    pub(crate) fn answer_append(&mut self, to: NodeId, answer: Appended) {
        if to == self.me {
            self.proposer.answered(to, answer);
        } else {
            self.outbox.send(to, PeerMessage::Appended(answer));
        }
    }

    /// Stops proposing, because the catalog lease is lost, and gives the writes back that were not begun.
    pub(crate) fn end_catalog_term(&mut self) {
        let (begun, waiting) = self.proposer.end_term();
        if let Some(origin) = begun.filter(|origin| origin.node == self.me) {
            self.requests.left_open(origin.request);
        }
        for origin in waiting {
            self.requests.answer(origin, None, &mut self.outbox);
        }
    }
}
