//! Decides which manager may write which part of the replicated state, and for how long: a majority of the voters
//! grants leases. Also replaces the voters.
//!
//! The algorithm is PaxosLease (Trencséni, Gazsó, Reinhardt, "PaxosLease: Diskless Paxos for Leases", arXiv 1209.4187)
//! with one phase instead of two. A voter grants a lease under an epoch to one candidate, if the epoch is above every
//! epoch that it granted before, and if its last grant has expired, was released or belongs to the same node. Any two
//! majorities share a voter, so two nodes never hold a lease at the same time. That requires clocks whose *rates*
//! differ by less than 1%; their times may differ.
//!
//! A voter persists a new epoch before it responds, so no epoch is used twice. After a restart it treats every grant on
//! its disk as if it had just been made.
//!
//! Messages may be lost, delayed, duplicated or reordered, but not forged: the caller only passes on messages from
//! managers. This module does not know what is written under a lease; [`Leases::may_append`] fences such writes.

mod candidate;
mod disk_trust;
mod event;
mod journal;
mod rank;
mod reconfiguration;
mod voter;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use shoal_protocol::peer::lease::{
    Answer, ExpiringLease, LeaseId, LeaseMessage, LeaseRequest, Release, SetVersion, VoterSet,
};
use shoal_protocol::{NodeId, Time};

use crate::faults::{Fault, Faults};
pub use candidate::Renewals;
pub use disk_trust::DiskTrust;
pub use event::{Action, Event};
pub use journal::Durable;
pub use rank::desired_voters;
pub use voter::{Granted, Holder};

use candidate::Candidate;
use journal::Journal;
use reconfiguration::Reconfiguration;
use voter::{GrantState, Vote};

/// Duration of a voter's grant.
pub const GRANT_DURATION: Duration = Duration::from_secs(3);

/// How long a holder relies on a grant, measured from before it sent the request. It is 2% shorter than
/// [`GRANT_DURATION`]: 1% because the rates of two clocks may differ by that much, and 1% as a margin.
pub const HOLD_DURATION: Duration = Duration::from_millis(2940);

/// Interval at which a node renews the leases that it holds and contacts every voter.
pub const RENEW_EVERY: Duration = Duration::from_secs(1);

/// Timeout for an attempt to acquire a lease, if the voters' disks are fast.
const ACQUIRE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Upper bound on that timeout, if their disks are slow.
const ACQUIRE_TIMEOUT_MAX: Duration = Duration::from_secs(12);

/// Additional delay of each candidate relative to the one ranked before it.
const RANK_DELAY: Duration = Duration::from_millis(150);

/// How long a voter counts as reachable after a response: two rounds plus the latency of a response.
const QUORUM_WINDOW: Duration = Duration::from_millis(2500);
/// How long a quorum outlasts a change of the voters, while the first responses of the new ones are under way.
const NEW_VOTERS_GRACE: Duration = Duration::from_secs(1);

/// A grant's renewal is overdue once less than this remains. Voters then tell candidates when the grant expires.
const OVERDUE: Duration = Duration::from_millis(1500);

/// Upper bound on the requests, and on the releases, that a voter reads from one message: every lease twice. It ignores
/// the rest.
const ITEMS_MAX: usize = 34;

/// All leases and the voters, as one node sees them.
#[derive(Debug)]
pub struct Leases {
    me: NodeId,
    faults: Faults,
    journal: Journal,
    disk_trust: DiskTrust,
    slots: BTreeMap<LeaseId, GrantState>,
    candidate: Candidate,
    change: Reconfiguration,
    actions: VecDeque<Action>,
    /// Messages from this node to itself: its voter and its candidate communicate as if they were on two nodes.
    inbox: VecDeque<LeaseMessage>,
    /// Handover messages. They are sent after the messages that release the leases.
    handovers: Vec<(NodeId, LeaseMessage)>,
    /// The time of the last event.
    now: Time,
}

impl Leases {
    /// Returns the durable state of the first node of a new cluster.
    pub fn bootstrap(me: NodeId) -> Durable {
        Durable {
            voters: VoterSet::first(me),
            ready: 1,
            ..Durable::default()
        }
    }

    /// Starts with the state that is on disk. `restarted` is false only if that state was created just now. The first
    /// action writes the state back with a new incarnation.
    pub fn new(me: NodeId, durable: Durable, restarted: bool, now: Time) -> Self {
        Self::with_faults(me, durable, restarted, Faults::default(), now)
    }

    /// Like [`Leases::new`], but with some safety rules switched off. For tests.
    pub fn with_faults(
        me: NodeId,
        mut durable: Durable,
        restarted: bool,
        faults: Faults,
        now: Time,
    ) -> Self {
        durable.incarnation += 1;
        if restarted && faults.has(Fault::ForgetGrantsOnRestart) {
            durable.grants.clear();
        }

        let locked = restarted && !faults.has(Fault::NoRestartWait);
        let slots = durable
            .grants
            .iter()
            .map(|(&lease, &granted)| (lease, GrantState::restarted(granted, locked, now)))
            .collect();
        let mut leases = Self {
            me,
            faults,
            slots,
            journal: Journal::new(durable),
            disk_trust: DiskTrust::Trusted,
            candidate: Candidate::new(now),
            change: Reconfiguration::default(),
            actions: VecDeque::new(),
            inbox: VecDeque::new(),
            handovers: Vec::new(),
            now,
        };

        // This node's own requests have to exceed the epochs that it has granted.
        for (&lease, slot) in &leases.slots {
            leases.candidate.observe_epoch(lease, slot.epoch());
        }
        leases.resume_change(now);
        leases.run_due(now);
        leases
    }

    /// Processes one event.
    pub fn handle_event(&mut self, event: Event, now: Time) {
        self.now = now;
        // Expire leases before processing the event, so that a late renewal has no effect.
        self.expire_claims(now);

        match event {
            Event::Tick => {}
            Event::Message { from, message } => self.on_message(from, message, now),
            Event::Persisted(token) => self.on_persisted(token, now),
            Event::PersistFailed(token) => self.journal.failed(token),
            Event::Candidates { eligible, settled } => {
                // This node could hold no lease while the list was empty, so it does not wait for the next round.
                if self.candidate.eligible.is_empty() {
                    self.candidate.next_round = now;
                }
                self.candidate.set_eligible(self.me, eligible);
                self.candidate.settled = settled;
            }
            Event::ClaimSeen {
                lease,
                holder,
                epoch,
            } => self.on_claim_seen(lease, holder, epoch),
            Event::VotersSeen(set) => self.learn_voters(set, now),
            Event::ProposeVoters(members) => self.propose(members, now),
            Event::CaughtUp { version } => self.on_caught_up(version),
            Event::DiskTrust(trust) => self.set_disk_trust(trust, now),
            Event::Leave => {
                self.candidate.leaving = true;
                self.release_all(now);
            }
        }

        self.run_due(now);
    }

    /// Returns the next action to carry out.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the time at which [`Event::Tick`] is due. It may be in the past.
    pub fn poll_timeout(&self) -> Option<Time> {
        let requests = LeaseId::all().filter_map(|lease| self.next_request_at(lease, self.now));
        requests
            .chain(self.next_claim_deadline())
            .chain([self.candidate.next_round])
            .min()
    }

    /// Returns the epoch under which this node holds a lease, or `None` unless it certainly holds the lease at `now`.
    pub fn held(&self, lease: LeaseId, now: Time) -> Option<u64> {
        let claim = self.candidate.claims.get(&lease)?;
        let until = claim.held_until?;
        if now < until { Some(claim.epoch) } else { None }
    }

    /// Returns the last known holder of a lease and its epoch. Both may be out of date.
    pub fn holder(&self, lease: LeaseId) -> Option<(NodeId, u64)> {
        self.candidate.holders.get(&lease).copied()
    }

    /// Returns the time until a lease expires if its holder does not renew it. Only the holder and the voters know
    /// that.
    pub fn expires_in(&self, lease: LeaseId, now: Time) -> Option<Duration> {
        if let Some(claim) = self.candidate.claims.get(&lease)
            && let Some(until) = claim.held_until
        {
            return Some(until.since(now));
        }
        if !self.is_ready() {
            return None;
        }

        // This voter's grant says nothing about the known holder if it went to another candidate.
        let (holder, epoch) = self.holder(lease)?;
        let slot = self.slots.get(&lease)?;
        let granted = slot.granted()?;
        if granted.holder.node != holder || granted.epoch != epoch {
            return None;
        }
        Some(slot.remaining(now))
    }

    /// Returns the newest decided set of voters that this node knows.
    pub fn voters(&self) -> &VoterSet {
        &self.journal.state.voters
    }

    /// Returns the state that has to be persisted.
    pub fn durable(&self) -> &Durable {
        &self.journal.state
    }

    /// Returns whether a majority of the voters responded recently. Always false on a node that is neither manager nor
    /// voter, as it does not contact them.
    pub fn has_quorum(&self, now: Time) -> bool {
        self.hears_majority(now) || now < self.candidate.quorum_assumed_until
    }

    fn hears_majority(&self, now: Time) -> bool {
        self.voters().version > 0 && self.answering(now).count() >= self.voters().majority()
    }

    /// Returns whether this voter may acknowledge a write that was made under this lease, epoch and voter set.
    ///
    /// The caller has to apply the write in the same step: later holders and the next voters merge what was applied.
    pub fn may_append(&self, voters: SetVersion, lease: LeaseId, epoch: u64) -> bool {
        let granted = self.slots.get(&lease).map_or(0, GrantState::epoch);
        // After a grant under a higher epoch, the next holder may already have merged this voter's state, and would
        // miss the write.
        let is_fenced = granted > epoch && !self.faults.has(Fault::NoEpochFence);
        lease.is_valid()
            && voters == self.voters().version
            && self.is_ready()
            && !self.is_sealed()
            && !is_fenced
    }

    /// Returns the voters that granted a lease to this node: a majority, whose state it has to merge before it writes.
    pub fn granters(&self, lease: LeaseId) -> Vec<NodeId> {
        self.candidate.granters(lease)
    }

    /// Returns the renewal counters since the last call, and resets them.
    pub fn take_renewals(&mut self) -> Renewals {
        std::mem::take(&mut self.candidate.renewals)
    }

    /// Returns whether this node votes: it has caught up, and knows everything that it promised.
    pub fn is_ready(&self) -> bool {
        self.disk_trust == DiskTrust::Trusted && self.has_caught_up()
    }

    /// Returns whether this node is a voter of the current set and has caught up with the previous set.
    pub fn has_caught_up(&self) -> bool {
        let voters = self.voters();
        voters.contains(self.me) && self.journal.ready() == voters.version
    }

    /// Returns whether this node is in the current set of voters but has not caught up yet, so that it does not grant
    /// leases.
    pub fn is_catching_up(&self) -> bool {
        self.voters().contains(self.me) && !self.has_caught_up()
    }

    /// Performs all work that is due, including this node's messages to itself.
    fn run_due(&mut self, now: Time) {
        self.drain_inbox(now);

        // Read this first, as `request_leases` schedules the next round.
        let is_round = self.candidate.next_round <= now;
        self.request_leases(now);
        for (to, message) in std::mem::take(&mut self.handovers) {
            self.send(to, message);
        }
        if is_round {
            self.tick_change(now);
        }
        self.drain_inbox(now);

        // The write comes last, so that it contains all changes of this event.
        if let Some((token, durable)) = self.journal.poll_write(is_round) {
            self.push_action(Action::Persist { token, durable });
        }
    }

    fn drain_inbox(&mut self, now: Time) {
        while let Some(message) = self.inbox.pop_front() {
            self.on_message(self.me, message, now);
        }
    }

    fn push_action(&mut self, action: Action) {
        self.actions.push_back(action);
    }

    fn send(&mut self, to: NodeId, message: LeaseMessage) {
        if to == self.me {
            self.inbox.push_back(message);
        } else {
            self.push_action(Action::Send { to, message });
        }
    }

    /// Sends a message once the current state is on disk.
    fn send_durably(&mut self, to: NodeId, message: LeaseMessage) {
        if let Some(message) = self.journal.hold_until_durable(to, message) {
            self.send(to, message);
        }
    }

    /// Sends the messages that waited for a write.
    fn on_persisted(&mut self, token: u64, now: Time) {
        let was_started = self.journal.started;
        for (to, message) in self.journal.written(token) {
            self.send(to, message);
        }

        // The first write stores the new incarnation. Only then may this node request leases.
        if !was_started && self.journal.started {
            self.candidate.next_round = now;
        }
    }

    fn on_message(&mut self, from: NodeId, message: LeaseMessage, now: Time) {
        match message {
            LeaseMessage::Request {
                voters,
                round,
                incarnation,
                asks,
                releases,
            } => {
                let requester = Holder {
                    node: from,
                    incarnation,
                };
                if voters != self.voters().version || self.is_sealed() {
                    // Nothing can be granted under the requester's set of voters, but a lease can be released.
                    self.on_release(requester, &releases);
                    self.send_voters(from);
                } else if self.voters().contains(self.me) {
                    self.on_release(requester, &releases);
                    self.on_request(requester, round, &asks, now);
                }
            }
            LeaseMessage::Answers {
                voters,
                round,
                ready,
                answers,
                ending,
            } => {
                // Only the current voters count towards a majority, and only with responses under the current set.
                if voters != self.voters().version || !self.voters().contains(from) {
                    return;
                }
                if ready {
                    self.on_answers(from, round, &answers, &ending, now);
                } else {
                    self.on_not_ready(from, now);
                }
            }
            LeaseMessage::Handover { lease, epoch } => self.on_handover(lease, epoch),
            LeaseMessage::StaleVoters { current } => self.on_stale_voters(from, current, now),
            LeaseMessage::Prepare { version, ballot } => self.on_prepare(from, version, ballot),
            LeaseMessage::Promise {
                version,
                ballot,
                accepted,
            } => self.on_promise(from, version, ballot, accepted, now),
            LeaseMessage::Accept {
                version,
                ballot,
                next,
            } => self.on_accept(from, version, ballot, next, now),
            LeaseMessage::Accepted { version, ballot } => {
                self.on_accepted(from, version, ballot, now)
            }
            LeaseMessage::Outbid { version, ballot } => self.on_outbid(version, ballot, now),
            LeaseMessage::Decided(set) => self.learn_voters(set, now),
            LeaseMessage::GrantsRequest { version } => self.on_grants_request(from, version, now),
            LeaseMessage::Grants {
                version,
                is_complete,
                grants,
            } => {
                self.on_grants(from, version, is_complete, grants, now);
            }
        }
    }

    /// Responds to a candidate. Renewals and refusals are sent immediately, new grants once they are on disk.
    fn on_request(&mut self, requester: Holder, round: u64, asks: &[LeaseRequest], now: Time) {
        let voters = self.voters().version;
        if !self.is_ready() {
            let message = LeaseMessage::Answers {
                voters,
                round,
                ready: false,
                answers: Vec::new(),
                ending: Vec::new(),
            };
            self.send(requester.node, message);
            return;
        }

        let mut immediate = Vec::new();
        let mut deferred = Vec::new();
        for &ask in asks
            .iter()
            .filter(|ask| ask.lease.is_valid() && ask.epoch > 0)
            .take(ITEMS_MAX)
        {
            let slot = self.slots.entry(ask.lease).or_default();
            match slot.vote(requester, ask.epoch, now) {
                Vote::Granted { is_new_epoch } => {
                    if is_new_epoch {
                        self.journal.grant(ask.lease, slot.granted());
                    }
                    // A renewal waits too, if the grant that it renews is not on disk yet.
                    if self.journal.is_saved(ask.lease) {
                        immediate.push(Answer::Granted(ask));
                    } else {
                        deferred.push(Answer::Granted(ask));
                    }
                }
                Vote::Refused { granted, remaining } => immediate.push(Answer::Refused {
                    ask,
                    epoch: granted.epoch,
                    holder: granted.holder.node,
                    remaining_ms: as_millis(remaining),
                }),
            }
        }

        // The response is sent even without answers: it shows that the voter is reachable, and which leases are free.
        let ending = self.expiring(now);
        let message = LeaseMessage::Answers {
            voters,
            round,
            ready: true,
            answers: immediate,
            ending: ending.clone(),
        };
        self.send(requester.node, message);

        if !deferred.is_empty() {
            let message = LeaseMessage::Answers {
                voters,
                round,
                ready: true,
                answers: deferred,
                ending,
            };
            self.send_durably(requester.node, message);
        }
    }

    fn on_release(&mut self, requester: Holder, releases: &[Release]) {
        for release in releases.iter().take(ITEMS_MAX) {
            let Some(slot) = self.slots.get_mut(&release.lease) else {
                continue;
            };
            if slot.release(requester, release.epoch, release.used) {
                self.journal.grant(release.lease, slot.granted());
            }
        }
    }

    /// Returns the leases that are free or whose renewal is overdue, so that candidates know when to request them.
    fn expiring(&self, now: Time) -> Vec<ExpiringLease> {
        let mut expiring = Vec::new();
        for lease in LeaseId::all() {
            let slot = self.slots.get(&lease).copied().unwrap_or_default();
            let remaining = slot.remaining(now);
            if remaining < OVERDUE {
                expiring.push(ExpiringLease {
                    lease,
                    epoch: slot.epoch(),
                    remaining_ms: as_millis(remaining),
                });
            }
        }
        expiring
    }
}

fn as_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
