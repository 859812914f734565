//! The Paxos proposer: orders users' writes, one proposal at a time, while this node holds the catalog lease.
//!
//! A term has two phases:
//!
//! 1. A new holder reads the histories of a majority of the voters. It finishes its predecessor's last proposal, which
//!    may have been decided. Then it proposes a claim of the lease, as a new Raft leader begins with an empty entry.
//! 2. Then it processes its queue of writes. Each proposal follows the last decided write, so a write is only
//!    validated once the previous one is decided.
//!
//! [`write_rules`] decides what a write changes, [`crate::state::catalog`] which proposals a voter stores and what a new
//! holder has to finish.

use std::collections::{BTreeSet, VecDeque};

use shoal_protocol::peer::catalog::{Ballot, HistoryReport, Position, Proposal};
use shoal_protocol::peer::lease::{LeaseId, VoterSet};
use shoal_protocol::peer::message::{Append, Appended, PeerMessage};
use shoal_protocol::record::Record;
use shoal_protocol::value::{Claim, RequestLog, Value};
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{Key, NodeId, Now, Stamp, Time, WallTime};
use tracing::debug;

use super::address_shares::{self, Changes};
use super::origin::Origin;
use super::quorum_read::QuorumRead;
use super::write_rules::{self, PlannedWrite, WriteVersion};
use crate::core::leadership::Leadership;
use crate::core::membership::nodes::Nodes;
use crate::core::outbox::Outbox;
use crate::core::replication::replica::Replica;
use crate::core::replication::sync_sessions::SyncSessions;
use crate::state::catalog::TakeoverStep;
use crate::state::store::{PutError, Store};
use denied::DeniedRequests;
use in_flight::{InFlight, Outcome, Purpose};

mod denied;
mod in_flight;
#[cfg(test)]
mod tests;

/// Upper bound on the writes that are queued at this holder. Further ones are returned to the manager that sent them.
const QUEUE_MAX: usize = 1024;

/// Upper bound on the bytes of the writes that are queued at this holder. Further ones are returned likewise.
const QUEUE_BYTES_MAX: usize = 32 << 20;

/// Upper bound on the tombstones that one write marks as collected.
const COLLECTED_MAX: usize = 1024;

/// The result of a request, as it is sent to the manager that accepted the request.
pub(crate) type Response = Result<Written, WriteError>;

/// The outcome of dequeuing a write.
#[derive(Debug, PartialEq)]
enum Dequeued {
    /// The write was proposed. Its response comes from [`Proposer::take_decided`].
    Proposed,
    /// The write needs no proposal, and has this response.
    Resolved(Origin, Response),
    /// The manager that sent the write no longer waits for a response.
    Dropped,
}

/// A decided proposal, which every node has to apply to its replica.
#[derive(Debug, PartialEq)]
pub(crate) struct Decided {
    proposal: Proposal,
    /// The response to the request that caused the proposal, if any.
    response: Option<(Origin, Response)>,
    /// True if this holder may accept requests from now on.
    pub(crate) is_claim: bool,
}

impl Decided {
    /// Broadcasts the write and applies it to the local replica. Returns the response to its request, if any.
    pub(crate) fn commit(
        self,
        replica: &mut Replica,
        nodes: &Nodes,
        outbox: &mut Outbox,
    ) -> Option<(Origin, Response)> {
        let Proposal {
            after, at, records, ..
        } = self.proposal;
        let keys: Vec<_> = records.iter().map(|record| record.key).collect();
        debug!(
            index = at.index,
            epoch = at.stamp.epoch,
            ?keys,
            "write decided"
        );

        let message = PeerMessage::Decided {
            after,
            at,
            records: records.clone(),
        };
        outbox.broadcast(nodes.connected().keys().copied(), message);
        replica.apply(after, at, records, outbox);
        self.response
    }
}

/// The part of a node that writes to the catalog while it holds the catalog lease.
#[derive(Debug)]
pub(crate) struct Proposer {
    me: NodeId,
    /// The voters that decide proposals.
    voters: VoterSet,
    /// The ballot of the last proposal in this term.
    ballot: Ballot,
    /// The quorum read that a new holder needs before it proposes anything; `None` unless this node holds the lease.
    read: Option<QuorumRead>,
    /// The number of the last quorum read of this node.
    last_read: u64,
    /// The pending writes of all managers.
    queue: VecDeque<(Origin, Write)>,
    /// The proposal that the voters are storing.
    in_flight: Option<InFlight>,
    denied: DeniedRequests,
    /// Tombstones of the catalog that every node has on disk.
    collectable: BTreeSet<Key>,
    /// True if the address shares of nodes or services may have to change.
    are_shares_stale: bool,
    /// True if a node gets no more addresses until more of its tasks are known here.
    are_tasks_awaited: bool,
}

impl Proposer {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            voters: VoterSet::default(),
            ballot: Ballot::default(),
            read: None,
            last_read: 0,
            queue: VecDeque::new(),
            in_flight: None,
            denied: DeniedRequests::default(),
            collectable: BTreeSet::new(),
            are_shares_stale: false,
            are_tasks_awaited: false,
        }
    }

    /// Begins a term, because this node has acquired the lease.
    pub(crate) fn begin_term(&mut self, epoch: u64) {
        self.ballot = Ballot { epoch, seq: 0 };
        self.read = Some(self.new_read());
    }

    /// Ends the term, because the lease is lost. The next holder finishes the proposal in flight. Returns the request
    /// that may still take effect, and the requests that were not started.
    pub(crate) fn end_term(&mut self) -> (Option<Origin>, Vec<Origin>) {
        self.read = None;
        self.denied = DeniedRequests::default();
        self.collectable.clear();

        let started = self
            .in_flight
            .take()
            .and_then(|in_flight| in_flight.purpose.origin());
        let queued = self.queue.drain(..).map(|(origin, _)| origin).collect();
        (started, queued)
    }

    /// Returns a new quorum read, for a new term or for a new voter's catch-up.
    pub(crate) fn new_read(&mut self) -> QuorumRead {
        self.last_read += 1;
        QuorumRead::new(self.me, self.last_read)
    }

    /// Restarts the quorum read, because the voters have changed. The reports of the previous voters do not show what
    /// the current ones have stored.
    pub(crate) fn restart_read(&mut self) {
        if self.read.is_some() {
            self.read = Some(self.new_read());
        }
    }

    /// Adds a voter's report if it belongs to the quorum read of this term.
    pub(crate) fn handle_report(&mut self, from: NodeId, number: u64, report: &HistoryReport) {
        if let Some(read) = &mut self.read {
            read.handle_report(from, number, report);
        }
    }

    /// Sets the voters. After a change, the proposal in flight is sent to the new ones.
    pub(crate) fn set_voters(&mut self, voters: &VoterSet) {
        if self.voters.version == voters.version {
            return;
        }

        self.voters.clone_from(voters);
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.restart();
        }
    }

    /// Schedules a check of the address shares, because records have changed.
    pub(crate) fn mark_shares(&mut self) {
        self.are_shares_stale = true;
    }

    /// Schedules a check of the address shares after a slot changed, if a node's demand was capped by its known tasks.
    pub(crate) fn mark_tasks(&mut self) {
        self.are_shares_stale |= self.are_tasks_awaited;
    }

    /// Queues a tombstone that every node has on disk for collection.
    pub(crate) fn collect(&mut self, key: Key) {
        self.collectable.insert(key);
    }

    /// Adds a write to the queue. Returns false if the queue is full.
    pub(crate) fn enqueue(&mut self, origin: Origin, write: Write) -> bool {
        // The request was sent again while its first copy is still here; one copy is enough.
        if self.is_pending(&origin) {
            return true;
        }

        let queued_bytes: usize = self.queue.iter().map(|(_, write)| write.bytes()).sum();
        if self.queue.len() >= QUEUE_MAX || queued_bytes + write.bytes() > QUEUE_BYTES_MAX {
            return false;
        }

        self.queue.push_back((origin, write));
        true
    }

    /// Returns whether a copy of a request is queued or in flight.
    fn is_pending(&self, origin: &Origin) -> bool {
        let in_flight = self
            .in_flight
            .as_ref()
            .and_then(|in_flight| in_flight.purpose.origin());
        self.queue.iter().any(|(queued, _)| queued.is_same(origin))
            || in_flight.is_some_and(|proposed| proposed.is_same(origin))
    }

    /// Returns whether a proposal is in flight, so that nothing else can be proposed.
    pub(crate) fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Makes the next proposal if this node holds the lease and none is in flight. Returns whether there was anything
    /// to do, and the responses to requests that needed no proposal.
    pub(crate) fn propose_next(
        &mut self,
        leadership: &Leadership,
        replica: &Replica,
        nodes: &Nodes,
        sessions: &mut SyncSessions,
        outbox: &mut Outbox,
        now: Now,
    ) -> (bool, Vec<(Origin, Response)>) {
        let mut responses = Vec::new();
        if self.is_busy() || !leadership.may_propose(replica.store(), now.time) {
            return (false, responses);
        }

        if leadership.ready_epoch(LeaseId::CATALOG).is_none() {
            let granters = leadership.leases().granters(LeaseId::CATALOG);
            let has_proposed = self.take_over(&granters, replica, sessions, outbox, now.time);
            return (has_proposed, responses);
        }

        // Many writes may be resolved at once, but the first one that needs a proposal ends the loop.
        let mut has_changed = false;
        while let Some(dequeued) = self.propose_write(
            replica,
            |write| leadership.delays(write, replica.store(), nodes),
            |node| nodes.health(node).is_gone(),
            now.wall,
        ) {
            has_changed = true;
            if let Dequeued::Resolved(origin, response) = dequeued {
                responses.push((origin, response));
            }
        }

        has_changed |= self.propose_maintenance(replica);
        (has_changed, responses)
    }

    /// Proposes what has to be decided before this holder accepts requests, once enough of the `granters` of the lease
    /// have reported. Returns whether it proposed anything.
    fn take_over(
        &mut self,
        granters: &[NodeId],
        replica: &Replica,
        sessions: &mut SyncSessions,
        outbox: &mut Outbox,
        now: Time,
    ) -> bool {
        let majority = self.voters.majority();
        let Some(read) = &mut self.read else {
            return false;
        };

        match read.advance((granters, majority), replica, sessions, outbox, now) {
            TakeoverStep::NeedReports | TakeoverStep::CatchUp(_) => false,
            TakeoverStep::Finish(Some(found)) => {
                let ballot = self.next_ballot();
                debug!(
                    epoch = ballot.epoch,
                    index = found.at.index,
                    "finishing the write of an earlier holder"
                );
                self.propose(Purpose::Inherited, Proposal { ballot, ..found });
                true
            }
            TakeoverStep::Finish(None) => self.propose_claim(replica),
        }
    }

    /// Proposes this holder's claim of the lease. Returns whether it did.
    fn propose_claim(&mut self, replica: &Replica) -> bool {
        let empty = self.next_proposal(replica);
        let key = Key::Claim(LeaseId::CATALOG);
        let claim = Value::Claim(Claim {
            lease: LeaseId::CATALOG,
            holder: self.me,
        });
        let Ok(record) = build_record(key, empty.at.stamp, self.me, Some(&claim)) else {
            return false;
        };

        let records = vec![record];
        self.propose(Purpose::Claim, Proposal { records, ..empty });
        true
    }

    /// Dequeues the next write and proposes its changes. Returns `None` if a proposal is in flight, or if no write can
    /// be executed now. Writes that are `delayed` stay in the queue.
    fn propose_write(
        &mut self,
        replica: &Replica,
        delayed: impl Fn(&Write) -> bool,
        is_down: impl Fn(NodeId) -> bool,
        wall: WallTime,
    ) -> Option<Dequeued> {
        if self.is_busy() {
            return None;
        }

        let next = self.queue.iter().position(|(_, write)| !delayed(write))?;
        let (origin, write) = self.queue.remove(next)?;
        if let Some(outcome) = self.deduplicate(origin, replica.store()) {
            debug!(from = %origin.node, "skipping a write that was already handled or abandoned");
            return Some(outcome);
        }

        let empty = self.next_proposal(replica);
        let planned = self.plan(&write, empty.at, replica.store(), is_down, wall);
        let (planned, mut records) = match planned {
            Ok(planned) => planned,
            Err(error) => {
                debug!(from = %origin.node, %error, "write denied");
                self.denied.remember(origin, error.clone());
                return Some(Dequeued::Resolved(origin, Err(error)));
            }
        };
        if records.is_empty() {
            return Some(Dequeued::Resolved(origin, Ok(planned.written)));
        }

        // A first step is not logged, or the write itself would be skipped as a duplicate afterwards.
        let purpose = if planned.is_first_step {
            Purpose::FirstStep(origin, write)
        } else {
            let log =
                self.request_log_record(origin, &planned.written, empty.at.stamp, replica.store());
            match log {
                Ok(record) => records.push(record),
                // The warnings of the responses may not fit into a record. The write itself is valid, so it proceeds.
                Err(error) => {
                    tracing::error!(
                        from = %origin.node,
                        %error,
                        "failed to log a request; a duplicate of it may be executed again"
                    );
                }
            }
            Purpose::Request(origin, planned.written)
        };
        self.propose(purpose, Proposal { records, ..empty });
        Some(Dequeued::Proposed)
    }

    /// Returns the record that logs the response to a request. It is decided together with the write, so that any later
    /// holder responds to a duplicate instead of executing it again.
    fn request_log_record(
        &self,
        origin: Origin,
        written: &Written,
        stamp: Stamp,
        store: &Store,
    ) -> Result<Record, PutError> {
        let log = RequestLog::next(store.request_log(origin.node), origin.request, written);
        let key = Key::Requests(origin.node);
        build_record(key, stamp, self.me, Some(&Value::Requests(log)))
    }

    /// Returns the outcome of a duplicate: a request that this holder or an earlier one has already handled.
    fn deduplicate(&self, origin: Origin, store: &Store) -> Option<Dequeued> {
        let log = store.request_log(origin.node);
        if let Some(written) = log.and_then(|log| log.answer(&origin.request)) {
            return Some(Dequeued::Resolved(origin, Ok(written.clone())));
        }
        if log.is_some_and(|log| log.is_abandoned(&origin.request))
            || self.denied.is_no_longer_awaited(&origin)
        {
            return Some(Dequeued::Dropped);
        }

        let error = self.denied.get(&origin)?;
        Some(Dequeued::Resolved(origin, Err(error.clone())))
    }

    /// Plans a write at the position `at`, and builds its records.
    fn plan(
        &self,
        write: &Write,
        at: Position,
        store: &Store,
        is_down: impl Fn(NodeId) -> bool,
        wall: WallTime,
    ) -> Result<(PlannedWrite, Vec<Record>), WriteError> {
        let version = WriteVersion {
            index: at.index,
            wall,
        };
        let planned = write_rules::plan_write(write, store, is_down, version)?;

        let mut records = Vec::new();
        for (key, value) in &planned.changes {
            let record = build_record(*key, at.stamp, self.me, value.as_ref())
                .map_err(|error| WriteError::Invalid(error.to_string()))?;
            records.push(record);
        }
        Ok((planned, records))
    }

    /// Proposes a change that the holder makes on its own: new address shares, or else the collection of tombstones.
    /// Returns whether it proposed anything.
    fn propose_maintenance(&mut self, replica: &Replica) -> bool {
        if self.is_busy() {
            return false;
        }
        self.propose_address_shares(replica) || self.propose_collection(replica)
    }

    /// Proposes new shares of the networks' addresses. Returns whether it did.
    fn propose_address_shares(&mut self, replica: &Replica) -> bool {
        if !std::mem::take(&mut self.are_shares_stale) {
            return false;
        }

        let Changes {
            records: changes,
            are_tasks_awaited,
        } = address_shares::changes(replica.store());
        self.are_tasks_awaited = are_tasks_awaited;
        if changes.is_empty() {
            return false;
        }

        let empty = self.next_proposal(replica);
        let records = changes
            .iter()
            .map(|(key, shares)| build_record(*key, empty.at.stamp, self.me, shares.as_ref()));
        match records.collect::<Result<Vec<Record>, PutError>>() {
            Ok(records) => {
                self.propose(Purpose::Maintenance, Proposal { records, ..empty });
                true
            }
            Err(error) => {
                tracing::error!(%error, "failed to encode the address shares of the networks");
                false
            }
        }
    }

    /// Proposes to collect the tombstones that every node has on disk. Returns whether there are any.
    fn propose_collection(&mut self, replica: &Replica) -> bool {
        // The key of a certificate may have been written again since its removal.
        self.collectable
            .retain(|key| replica.store().is_removed(key));
        if self.collectable.is_empty() {
            return false;
        }

        let empty = self.next_proposal(replica);
        let keys = std::iter::from_fn(|| self.collectable.pop_first()).take(COLLECTED_MAX);
        let records = keys
            .map(|key| Store::collected(key, empty.at.stamp, self.me))
            .collect();
        self.propose(Purpose::Maintenance, Proposal { records, ..empty });
        true
    }

    fn next_ballot(&mut self) -> Ballot {
        self.ballot.seq += 1;
        self.ballot
    }

    /// Returns an empty proposal that follows the last decided write.
    fn next_proposal(&mut self, replica: &Replica) -> Proposal {
        let ballot = self.next_ballot();
        let after = replica.applied();

        // Before the first decided write, the state has only the objects with which the cluster was created.
        let last = if after == Position::default() {
            replica.store().last_index()
        } else {
            after.index
        };

        let stamp = Stamp {
            lineage: replica.store().lineage_id(),
            epoch: ballot.epoch,
            seq: ballot.seq,
        };
        Proposal {
            ballot,
            after,
            at: Position {
                stamp,
                index: last + 1,
            },
            records: Vec::new(),
        }
    }

    /// Puts a proposal in flight. [`Proposer::due`] returns the voters to send it to.
    fn propose(&mut self, purpose: Purpose, proposal: Proposal) {
        self.in_flight = Some(InFlight::new(purpose, proposal));
    }

    /// Returns the voters that the proposal in flight has to be sent to now, and the message for them.
    pub(crate) fn due(&mut self, now: Time) -> Option<(Vec<NodeId>, Append)> {
        let in_flight = self.in_flight.as_mut()?;
        let voters = in_flight.due(&self.voters, now);
        if voters.is_empty() {
            return None;
        }

        let append = Append {
            voters: self.voters.version,
            proposal: in_flight.proposal.clone(),
        };
        Some((voters, append))
    }

    /// Handles a voter's response.
    pub(crate) fn handle_appended(&mut self, from: NodeId, response: Appended) {
        // A late response under an earlier voter set must not count towards the majority of the current one.
        if self.voters.version != response.voters || !self.voters.contains(from) {
            return;
        }

        if let Some(in_flight) = &mut self.in_flight
            && in_flight.proposal.ballot == response.ballot
        {
            in_flight.handle_appended(from, response);
        }
    }

    /// Removes and returns the proposal in flight if it is decided.
    pub(crate) fn take_decided(&mut self) -> Option<Decided> {
        if self.in_flight.as_ref()?.outcome(&self.voters) != Outcome::Decided {
            return None;
        }

        let InFlight {
            purpose, proposal, ..
        } = self.in_flight.take()?;
        let mut decided = Decided {
            proposal,
            response: None,
            is_claim: false,
        };

        match purpose {
            Purpose::Request(origin, written) => decided.response = Some((origin, Ok(written))),
            // The write itself comes next, and is checked against the state after its first step.
            Purpose::FirstStep(origin, write) => self.queue.push_front((origin, write)),
            Purpose::Refusal(origin, error) => {
                // Another copy of the request may arrive when there is space again. It has to get the same response.
                let error = WriteError::Storage(error);
                self.denied.remember(origin, error.clone());
                decided.response = Some((origin, Err(error)));
            }
            Purpose::Claim => {
                decided.is_claim = true;
                // The previous holder may have stopped before it updated the address shares.
                self.mark_shares();
            }
            Purpose::Inherited | Purpose::Maintenance => {}
        }
        Some(decided)
    }

    /// Replaces the request in flight with an empty proposal if too few voters have disk space for it. Responses to the
    /// original proposal no longer count. Returns whether there was such a request.
    pub(crate) fn abort_if_disks_full(&mut self, replica: &Replica) -> bool {
        let Some(in_flight) = &self.in_flight else {
            return false;
        };
        let Outcome::DisksFull(error) = in_flight.outcome(&self.voters) else {
            return false;
        };
        let Some(origin) = in_flight.purpose.origin() else {
            return false;
        };

        debug!(from = %origin.node, %error, "aborting a write because too few voters have disk space for it");
        let after = in_flight.proposal.after;
        let empty = self.next_proposal(replica);
        self.propose(Purpose::Refusal(origin, error), Proposal { after, ..empty });
        true
    }
}

/// Builds a record for a proposal.
fn build_record(
    key: Key,
    stamp: Stamp,
    me: NodeId,
    value: Option<&Value>,
) -> Result<Record, PutError> {
    let record = Store::seal(key, stamp, me, value)?;
    // A write that no node could read must not be acknowledged.
    Store::check_readable(&record)?;
    Ok(record)
}
