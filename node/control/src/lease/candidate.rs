//! The candidate's side of the leases: requests them, counts the grants, renews them and releases them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use shoal_protocol::peer::lease::{
    Answer, ExpiringLease, LeaseId, LeaseMessage, LeaseRequest, Release,
};
use shoal_protocol::{NodeId, Time};
use tracing::debug;

use super::rank::{preferred_holder, rank};
use super::voter::valid_until;
use super::{
    ACQUIRE_TIMEOUT, ACQUIRE_TIMEOUT_MAX, Action, DiskTrust, HOLD_DURATION, Leases, QUORUM_WINDOW,
    RANK_DELAY, RENEW_EVERY,
};

/// Number of rounds whose responses are still counted. Responses to older rounds arrive too late to matter.
const ROUNDS_MAX: usize = 32;

/// How long a node refrains from requesting a lease that it handed over to a better-ranked node.
const HANDOVER_COOLDOWN: Duration = Duration::from_secs(2);

/// Minimum time between two handovers of the same lease, if it comes back to this node.
const HANDOVER_REPEAT: Duration = Duration::from_secs(60);

/// Delay before retrying voters that are not ready.
const NOT_READY_RETRY: Duration = Duration::from_millis(200);

/// Counters of the renewals of the leases that this node holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Renewals {
    /// Number of renewals that were requested from the voters.
    pub asked: u64,
    /// Number of renewals that a majority had not granted by the time of the next renewal.
    pub missed: u64,
}

impl Renewals {
    /// Counts the renewal of a lease that has `remaining` time left.
    fn record(&mut self, remaining: Duration) {
        self.asked += 1;
        // If the last renewal had been granted, more than this would be left.
        if remaining < HOLD_DURATION - RENEW_EVERY * 3 / 2 {
            self.missed += 1;
        }
    }
}

/// A lease that this node has requested or holds.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) epoch: u64,
    /// For each voter that granted the lease, when the latest request that it granted was sent.
    granted: BTreeMap<NodeId, Time>,
    refused: BTreeSet<NodeId>,
    /// The time of the first request.
    since: Time,
    /// The time until which this node can rely on the lease; `None` until a majority has granted it.
    pub(super) held_until: Option<Time>,
}

impl Claim {
    /// Returns the time at which the lease expires, or at which the attempt to acquire it times out.
    fn deadline(&self, acquire_timeout: Duration) -> Time {
        self.held_until.unwrap_or(self.since + acquire_timeout)
    }
}

/// Why this node gives up a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReleaseReason {
    /// No majority granted or renewed the lease in time.
    Expired,
    /// Too few voters are left that could grant the lease.
    Refused,
    /// Another manager should hold the lease.
    HandedOver,
    /// This node is leaving, or may no longer hold leases.
    Ineligible,
    /// The claim dates from before a recovery of the cluster or a rollback of the disk.
    Reset,
}

/// The candidate's state of all leases.
#[derive(Debug, Default)]
pub(super) struct Candidate {
    pub(super) claims: BTreeMap<LeaseId, Claim>,
    /// The highest epoch that this node has seen for each lease.
    epochs: BTreeMap<LeaseId, u64>,
    /// The holder and epoch of each lease, from claims in the replicated state and from this node's own leases.
    pub(super) holders: BTreeMap<LeaseId, (NodeId, u64)>,
    /// The time at which each voter may grant each lease, from the voter's last response.
    free_at: BTreeMap<NodeId, BTreeMap<LeaseId, Time>>,
    /// The time of the last response from each voter that is ready.
    answered: BTreeMap<NodeId, Time>,
    /// The time until which the quorum of the previous voters is reported. No lease depends on it.
    pub(super) quorum_assumed_until: Time,
    /// Leases that this node does not request before the given time.
    not_before: BTreeMap<LeaseId, Time>,
    /// Leases that their holders released for this node to acquire.
    invited: BTreeSet<LeaseId>,
    handed_over: BTreeMap<LeaseId, Time>,
    rounds: VecDeque<(u64, Time)>,
    round: u64,
    /// Leases that the next message to the voters releases.
    releases: Vec<Release>,
    pub(super) renewals: Renewals,
    /// Latency of the last grant of a new epoch, which includes the voter's disk write.
    grant_latency: Duration,
    pub(super) eligible: Vec<NodeId>,
    /// The rank of this node among the eligible ones, for each lease. Cached, because every event needs it and
    /// computing it requires hashing.
    ranks: BTreeMap<LeaseId, u32>,
    pub(super) settled: Vec<NodeId>,
    pub(super) next_round: Time,
    pub(super) leaving: bool,
}

impl Candidate {
    pub(super) fn new(now: Time) -> Self {
        Self {
            next_round: now,
            ..Self::default()
        }
    }

    /// Sets the managers that may hold leases.
    pub(super) fn set_eligible(&mut self, me: NodeId, mut eligible: Vec<NodeId>) {
        eligible.sort_unstable();
        eligible.dedup();
        if eligible == self.eligible {
            return;
        }

        self.ranks = LeaseId::all()
            .map(|lease| {
                let position = rank(lease, me, &eligible);
                (lease, u32::try_from(position).unwrap_or(u32::MAX))
            })
            .collect();
        self.eligible = eligible;
    }

    /// Returns how long this node leaves a free lease to the managers that rank before it.
    fn delay(&self, lease: LeaseId) -> Duration {
        self.ranks
            .get(&lease)
            .map_or(Duration::ZERO, |rank| RANK_DELAY * *rank)
    }

    pub(super) fn observe_epoch(&mut self, lease: LeaseId, epoch: u64) {
        let known = self.epochs.entry(lease).or_default();
        *known = epoch.max(*known);
    }

    /// Forgets the responses of the previous voters. Leases that this node holds stay valid until they expire: the next
    /// voters grant them to no other node for a full lease duration.
    pub(super) fn voters_changed(&mut self, now: Time) {
        for claim in self.claims.values_mut() {
            claim.granted.clear();
            claim.refused.clear();
        }
        self.free_at.clear();
        self.answered.clear();
        self.rounds.clear();
        self.next_round = now;
    }

    /// Forgets the last response of a voter that grants nothing under the current set.
    pub(super) fn forget_voter(&mut self, voter: NodeId) {
        self.answered.remove(&voter);
        self.free_at.remove(&voter);
    }

    /// Returns the timeout for an attempt to acquire a lease. Each attempt needs a disk write on every voter, so the
    /// timeout grows if the last grant was slow.
    fn acquire_timeout(&self) -> Duration {
        (self.grant_latency * 2).clamp(ACQUIRE_TIMEOUT, ACQUIRE_TIMEOUT_MAX)
    }

    /// Returns the claim for which a request was sent; `None` if it has since been given up.
    fn claim_for(&mut self, ask: LeaseRequest) -> Option<&mut Claim> {
        self.claims
            .get_mut(&ask.lease)
            .filter(|claim| claim.epoch == ask.epoch)
    }

    /// Returns the time at which a round was sent; `None` if its responses no longer count.
    fn sent_at(&self, round: u64) -> Option<Time> {
        let (_, at) = self.rounds.iter().find(|(known, _)| *known == round)?;
        Some(*at)
    }

    pub(super) fn granters(&self, lease: LeaseId) -> Vec<NodeId> {
        self.claims
            .get(&lease)
            .map(|claim| claim.granted.keys().copied().collect())
            .unwrap_or_default()
    }
}

impl Leases {
    /// Returns the voters that responded recently.
    pub fn answering(&self, now: Time) -> impl Iterator<Item = NodeId> {
        self.candidate
            .answered
            .keys()
            .copied()
            .filter(move |&voter| self.is_answering(voter, now))
    }

    fn is_answering(&self, voter: NodeId, now: Time) -> bool {
        self.candidate
            .answered
            .get(&voter)
            .is_some_and(|&at| now.since(at) <= QUORUM_WINDOW)
    }

    /// Returns whether this node may acquire and keep leases. A node whose disk was rolled back may, although it does
    /// not vote.
    fn may_hold(&self) -> bool {
        let knows_epochs = matches!(self.disk_trust, DiskTrust::Trusted | DiskTrust::RolledBack);
        knows_epochs
            && !self.candidate.leaving
            && self.candidate.eligible.binary_search(&self.me).is_ok()
    }

    /// Returns when to request a lease, or `None` if this node has a claim on it or should not request it.
    ///
    /// The first-ranked node asks as soon as a majority of the voters may grant the lease; each further one waits a
    /// little longer. So the first live node wins without contention, and no node raises epochs while it cannot reach
    /// a majority.
    pub(super) fn next_request_at(&self, lease: LeaseId, now: Time) -> Option<Time> {
        let candidate = &self.candidate;
        // Until the first write has stored the incarnation, a crash would make the next start use the same one.
        if !self.may_hold() || !self.journal.started || candidate.claims.contains_key(&lease) {
            return None;
        }

        let not_before = candidate
            .not_before
            .get(&lease)
            .copied()
            .unwrap_or_default();
        // The holder has released the lease for this node, so neither its rank nor the voters' last reports matter.
        if candidate.invited.contains(&lease) {
            return Some(not_before);
        }

        let free_at = self.free_on_majority_at(lease, now)?;
        Some(free_at.max(not_before) + candidate.delay(lease))
    }

    /// Returns the time from which a majority of the voters may grant a lease; `None` if too few have reported a time.
    fn free_on_majority_at(&self, lease: LeaseId, now: Time) -> Option<Time> {
        let mut times = Vec::new();
        for (&voter, leases) in &self.candidate.free_at {
            if let Some(&free_at) = leases.get(&lease)
                && self.is_answering(voter, now)
            {
                times.push(free_at);
            }
        }

        times.sort_unstable();
        times.get(self.voters().majority() - 1).copied()
    }

    /// Returns the time at which the next lease expires or the next attempt times out.
    pub(super) fn next_claim_deadline(&self) -> Option<Time> {
        let timeout = self.candidate.acquire_timeout();
        self.candidate
            .claims
            .values()
            .map(|claim| claim.deadline(timeout))
            .min()
    }

    /// Drops leases that were not renewed, and attempts that did not get a majority in time.
    pub(super) fn expire_claims(&mut self, now: Time) {
        let timeout = self.candidate.acquire_timeout();
        let claims = &self.candidate.claims;
        let expired: Vec<LeaseId> = claims
            .iter()
            .filter(|(_, claim)| claim.deadline(timeout) <= now)
            .map(|(&lease, _)| lease)
            .collect();
        for lease in expired {
            self.release(lease, ReleaseReason::Expired, now);
        }
    }

    /// Requests leases that are free, renews those that this node holds, and releases those that it gave up.
    pub(super) fn request_leases(&mut self, now: Time) {
        let is_full_round = self.candidate.next_round <= now;
        if is_full_round {
            self.candidate.next_round = now + RENEW_EVERY;
            if self.may_hold() {
                self.hand_over_one(now);
            } else {
                self.release_all(now);
            }
        }

        // A free lease is requested immediately. Existing claims are repeated only in a full round.
        let mut asks = Vec::new();
        for lease in LeaseId::all() {
            if self.next_request_at(lease, now).is_some_and(|at| at <= now) {
                asks.push(self.begin_claim(lease, now));
            } else if is_full_round && let Some(claim) = self.candidate.claims.get(&lease) {
                asks.push(LeaseRequest {
                    lease,
                    epoch: claim.epoch,
                });
                if let Some(until) = claim.held_until {
                    self.candidate.renewals.record(until.since(now));
                }
            }
        }

        // Even an empty request is useful: the responses show whether there is a quorum, and which leases are free.
        let polls_voters = is_full_round
            && self.journal.started
            && (self.may_hold() || self.voters().contains(self.me));
        if polls_voters || !asks.is_empty() || !self.candidate.releases.is_empty() {
            self.send_cycle(asks, now);
        }
    }

    /// Begins an attempt to acquire a lease, under an epoch above all that this node has seen.
    fn begin_claim(&mut self, lease: LeaseId, now: Time) -> LeaseRequest {
        let candidate = &mut self.candidate;
        let highest = candidate.epochs.get(&lease).copied().unwrap_or(0);
        let epoch = highest.saturating_add(1);
        debug!(%lease, epoch, "asking the voters for a lease");

        candidate.observe_epoch(lease, epoch);
        candidate.invited.remove(&lease);
        candidate.not_before.remove(&lease);

        let claim = Claim {
            epoch,
            granted: BTreeMap::new(),
            refused: BTreeSet::new(),
            since: now,
            held_until: None,
        };
        candidate.claims.insert(lease, claim);
        LeaseRequest { lease, epoch }
    }

    fn send_cycle(&mut self, asks: Vec<LeaseRequest>, now: Time) {
        let candidate = &mut self.candidate;
        candidate.round += 1;
        candidate.rounds.push_back((candidate.round, now));
        if candidate.rounds.len() > ROUNDS_MAX {
            candidate.rounds.pop_front();
        }

        let message = LeaseMessage::Request {
            voters: self.journal.state.voters.version,
            round: candidate.round,
            incarnation: self.journal.state.incarnation,
            asks,
            releases: std::mem::take(&mut candidate.releases),
        };
        for voter in self.voters().members.clone() {
            self.send(voter, message.clone());
        }
    }

    /// Counts a voter's responses to one round.
    pub(super) fn on_answers(
        &mut self,
        from: NodeId,
        round: u64,
        answers: &[Answer],
        ending: &[ExpiringLease],
        now: Time,
    ) {
        // A grant counts from the time of its request, so it is of no use once that time is forgotten.
        let Some(asked) = self.candidate.sent_at(round) else {
            return;
        };
        self.candidate.answered.insert(from, now);

        // This replaces the voter's earlier list, as a lease that it no longer lists has since been granted or renewed.
        let mut free_times = BTreeMap::new();
        for ending in ending.iter().filter(|ending| ending.lease.is_valid()) {
            self.candidate.observe_epoch(ending.lease, ending.epoch);
            let free_at = now + Duration::from_millis(ending.remaining_ms);
            free_times.insert(ending.lease, free_at);
        }
        self.candidate.free_at.insert(from, free_times);

        for answer in answers {
            match *answer {
                Answer::Granted(ask) => self.on_granted(from, ask, asked, now),
                Answer::Refused {
                    ask,
                    epoch,
                    remaining_ms,
                    ..
                } if ask.lease.is_valid() => {
                    self.candidate.observe_epoch(ask.lease, epoch);
                    let free_at = now + Duration::from_millis(remaining_ms);
                    self.candidate
                        .free_at
                        .entry(from)
                        .or_default()
                        .insert(ask.lease, free_at);
                    self.on_refused(from, ask, now);
                }
                Answer::Refused { .. } => {}
            }
        }
    }

    /// Schedules the next round soon, because the voter is still catching up and held leases have to be renewed before
    /// they expire.
    pub(super) fn on_not_ready(&mut self, from: NodeId, now: Time) {
        self.candidate.forget_voter(from);
        self.candidate.next_round = self.candidate.next_round.min(now + NOT_READY_RETRY);
    }

    /// Counts a grant that was requested at the time `asked`. With a majority, the lease is acquired or extended.
    fn on_granted(&mut self, from: NodeId, ask: LeaseRequest, asked: Time, now: Time) {
        let majority = self.voters().majority();
        let claim = match self.candidate.claims.get_mut(&ask.lease) {
            Some(claim) if claim.epoch == ask.epoch => claim,
            Some(_) | None => {
                // The attempt was given up before this grant arrived. The next one has to allow for that latency.
                self.candidate.grant_latency = now.since(asked);
                return;
            }
        };
        if claim.held_until.is_none() {
            self.candidate.grant_latency = now.since(claim.since);
        }

        // Responses may arrive out of order, so the latest request counts.
        claim.refused.remove(&from);
        let last_asked = claim.granted.entry(from).or_default();
        *last_asked = asked.max(*last_asked);

        let Some(until) = valid_until(&claim.granted, majority) else {
            return;
        };
        // The grants arrived so late that they may have expired already.
        if until <= now {
            return;
        }

        let was_held = claim.held_until.is_some();
        claim.held_until = claim.held_until.max(Some(until));
        if !was_held {
            self.candidate
                .holders
                .insert(ask.lease, (self.me, ask.epoch));
            self.push_action(Action::Acquired {
                lease: ask.lease,
                epoch: ask.epoch,
            });
        }
    }

    /// Counts a refusal, and gives up an attempt that can no longer get a majority.
    fn on_refused(&mut self, from: NodeId, ask: LeaseRequest, now: Time) {
        let Some(claim) = self.candidate.claim_for(ask) else {
            return;
        };
        claim.granted.remove(&from);
        claim.refused.insert(from);

        // A lease that is held stays valid until it expires.
        if claim.held_until.is_some() {
            return;
        }

        let refused = claim.refused.clone();
        let voters = self.voters();
        // Silent voters are not waited for: meanwhile, a minority of the grants would block other candidates.
        let possible_grants = voters
            .members
            .iter()
            .filter(|&&voter| !refused.contains(&voter) && self.is_answering(voter, now))
            .count();
        if possible_grants < voters.majority() {
            self.release(ask.lease, ReleaseReason::Refused, now);
        }
    }

    /// Gives up a claim and tells the voters, so that other nodes need not wait for the grants to expire.
    fn release(&mut self, lease: LeaseId, reason: ReleaseReason, now: Time) {
        let Some(claim) = self.candidate.claims.remove(&lease) else {
            return;
        };
        let used = claim.held_until.is_some();
        debug!(%lease, epoch = claim.epoch, was_held = used, ?reason, "giving up a claim on a lease");

        self.candidate.releases.push(Release {
            lease,
            epoch: claim.epoch,
            used,
        });
        // The backoff depends on the rank, so that candidates that have split the votes do not retry together.
        self.candidate
            .not_before
            .insert(lease, now + self.candidate.delay(lease) + RANK_DELAY);
        if used {
            self.push_action(Action::Lost {
                lease,
                epoch: claim.epoch,
                expired: reason == ReleaseReason::Expired,
            });
        }
    }

    /// Gives up all leases, and forgets the known holders and epochs.
    pub(super) fn drop_claims(&mut self, now: Time) {
        for lease in LeaseId::all() {
            self.release(lease, ReleaseReason::Reset, now);
        }

        let candidate = &mut self.candidate;
        candidate.epochs.clear();
        candidate.holders.clear();
        candidate.not_before.clear();
        candidate.invited.clear();
        candidate.handed_over.clear();
        candidate.releases.clear();
    }

    /// Releases all leases, and invites the preferred successor of each to acquire it.
    pub(super) fn release_all(&mut self, now: Time) {
        for lease in LeaseId::all() {
            let Some(claim) = self.candidate.claims.get(&lease) else {
                continue;
            };
            let epoch = claim.epoch;
            let was_held = claim.held_until.is_some();
            self.release(lease, ReleaseReason::Ineligible, now);
            if !was_held {
                continue;
            }

            let others = self
                .candidate
                .eligible
                .iter()
                .copied()
                .filter(|&node| node != self.me);
            if let Some(successor) = preferred_holder(lease, others) {
                self.handovers
                    .push((successor, LeaseMessage::Handover { lease, epoch }));
            }
        }
    }

    /// Hands over one shard lease to a settled node that should hold it instead, if there is one. Only one lease moves
    /// per round, so that most work continues. The catalog lease stays: moving it would delay writes without spreading
    /// any load.
    fn hand_over_one(&mut self, now: Time) {
        let Some((lease, epoch, successor)) = self.next_handover(now) else {
            return;
        };
        // Without a quorum the successor could not acquire the lease.
        if !self.hears_majority(now) {
            return;
        }

        debug!(%lease, epoch, %successor, "handing a lease over to its preferred holder");
        self.release(lease, ReleaseReason::HandedOver, now);
        self.candidate
            .not_before
            .insert(lease, now + HANDOVER_COOLDOWN);
        self.candidate.handed_over.insert(lease, now);
        self.handovers
            .push((successor, LeaseMessage::Handover { lease, epoch }));
    }

    /// Returns the first of this node's shard leases that another node should hold, with its epoch and that node.
    fn next_handover(&self, now: Time) -> Option<(LeaseId, u64, NodeId)> {
        let candidate = &self.candidate;
        let mut contenders = candidate.settled.clone();
        contenders.retain(|node| candidate.eligible.contains(node));
        contenders.push(self.me);

        for (&lease, claim) in &candidate.claims {
            if lease == LeaseId::CATALOG || claim.held_until.is_none() {
                continue;
            }
            if let Some(&at) = candidate.handed_over.get(&lease)
                && now.since(at) < HANDOVER_REPEAT
            {
                continue;
            }
            if let Some(successor) = preferred_holder(lease, contenders.iter().copied())
                && successor != self.me
            {
                return Some((lease, claim.epoch, successor));
            }
        }
        None
    }

    /// Prepares to immediately request a lease that its holder released for this node.
    pub(super) fn on_handover(&mut self, lease: LeaseId, epoch: u64) {
        if lease.is_valid() && self.may_hold() {
            self.candidate.observe_epoch(lease, epoch);
            self.candidate.not_before.remove(&lease);
            self.candidate.invited.insert(lease);
        }
    }

    /// Learns the holder of a lease from a claim in the replicated state.
    pub(super) fn on_claim_seen(&mut self, lease: LeaseId, holder: NodeId, epoch: u64) {
        if !lease.is_valid() {
            return;
        }
        self.candidate.observe_epoch(lease, epoch);

        let known = self
            .candidate
            .holders
            .entry(lease)
            .or_insert((holder, epoch));
        if epoch > known.1 {
            *known = (holder, epoch);
            // The lease was acquired again, so the times at which the voters reported it as free are out of date.
            for leases in self.candidate.free_at.values_mut() {
                leases.remove(&lease);
            }
        }
    }
}
