//! One suspicion: collects the results of the probes that have to confirm it, and evaluates them.
//!
//! It does not know why the node is suspect, nor whether this node may trust its own observations at the moment.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::{NodeId, Time};

/// Timeout for a probe on a steady LAN, and for any probe on behalf of another node, which has to know how long to
/// wait.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(600);

/// Time by which a round outlasts its slowest probe. After that, a missing result of this node's own probe means that
/// the suspect did not respond, and a missing result of a helper means nothing.
pub(super) const ROUND_MARGIN: Duration = Duration::from_millis(50);

/// Number of other nodes that are asked to probe the suspect as well.
pub(super) const INDIRECT_PROBES: usize = 2;

/// Number of consecutive direct probes that have to fail if no other node can confirm them.
const UNCONFIRMED_ROUNDS: u32 = 2;

/// The evaluation of a round of probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RoundOutcome {
    /// Some results are missing and may still arrive.
    Waiting,
    /// The suspect responds to others, but not to this node.
    ReachableByOthers,
    /// The results prove nothing yet, so another round is needed.
    Inconclusive,
    /// The suspect responds to no node.
    Dead,
}

/// A suspect node, with the current round of probes.
#[derive(Debug, Clone)]
pub(super) struct Suspicion {
    pub(super) since: Time,
    /// Request ID of the current round.
    pub(super) request: u64,
    pub(super) round_began: Time,
    /// Time at which the current round ends.
    pub(super) deadline: Time,
    /// Time at which the next round starts, if the current one was inconclusive and it is too early for another.
    pub(super) next_round_at: Option<Time>,
    /// True if the wait for the next round ends as soon as this node may declare failures.
    pub(super) is_idle: bool,
    /// True if a helper reached the suspect in the last round that ended.
    pub(super) is_reached_by_others: bool,
    /// Time at which a helper last reached the suspect.
    pub(super) reached_at: Time,
    /// True if the suspect's address refused this node's probe in the current round.
    pub(super) is_refused: bool,
    /// True if the suspicion began when a connection closed on which the node had been responsive until then.
    pub(super) has_hung_up: bool,
    /// True if no node has reached the suspect, and the next round waits for the end of its grace period.
    pub(super) waits_out_grace: bool,
    /// Number of rounds in which this node's own probe failed, including the current one.
    failures: u32,
    /// True if this node's own probe in the current round has failed. One that succeeds ends the suspicion.
    has_direct_failed: bool,
    /// Whether each helper's probe in the current round reached the suspect; `None` until its result arrives.
    helpers: BTreeMap<NodeId, Option<bool>>,
}

impl Suspicion {
    pub(super) fn new(now: Time) -> Self {
        Self {
            since: now,
            request: 0,
            round_began: now,
            deadline: now,
            next_round_at: None,
            is_idle: false,
            is_reached_by_others: false,
            reached_at: Time(0),
            is_refused: false,
            has_hung_up: false,
            waits_out_grace: false,
            failures: 0,
            has_direct_failed: false,
            helpers: BTreeMap::new(),
        }
    }

    pub(super) fn begin_round(
        &mut self,
        request: u64,
        helpers: impl IntoIterator<Item = NodeId>,
        timeout: Duration,
        now: Time,
    ) {
        self.request = request;
        self.round_began = now;
        self.deadline = now + timeout + ROUND_MARGIN;
        self.is_refused = false;
        self.waits_out_grace = false;
        self.has_direct_failed = false;
        self.next_round_at = None;
        self.is_idle = false;
        self.helpers = helpers.into_iter().map(|helper| (helper, None)).collect();
    }

    /// Ends the round, as this node may not declare failures. The next one begins when it may, or at `until`.
    pub(super) fn idle_until(&mut self, until: Time) {
        self.next_round_at = Some(until);
        self.is_idle = true;
    }

    /// Returns when the next step is due, regardless of the results that arrive. No failure is declared before
    /// `suspicion_min` has passed.
    pub(super) fn next_step(&self, suspicion_min: Duration) -> Time {
        match self.next_round_at {
            Some(at) => at,
            None if self.has_direct_failed => self.since + suspicion_min,
            None => self.deadline,
        }
    }

    /// Returns whether more than one of this node's own probes has failed.
    pub(super) fn has_retried(&self) -> bool {
        self.failures > 1
    }

    /// Records that this node's own probe has failed.
    pub(super) fn record_direct_failure(&mut self) {
        if !self.has_direct_failed {
            self.has_direct_failed = true;
            self.failures += 1;
        }
    }

    /// Records the result of a helper's probe. Helpers that were not asked in this round are ignored.
    pub(super) fn record_indirect(&mut self, helper: NodeId, alive: bool, now: Time) {
        if let Some(result) = self.helpers.get_mut(&helper) {
            *result = Some(alive);
            if alive {
                self.reached_at = now;
            }
        }
    }

    /// Evaluates the results. A node is dead only if this node's own probe failed, no helper reached it, and at least
    /// one helper's probe failed. With fewer than two helpers available, two consecutive direct failures are enough.
    pub(super) fn outcome(&mut self, now: Time) -> RoundOutcome {
        let is_over = self.deadline <= now;
        if is_over {
            self.record_direct_failure();
        }

        if self.has_direct_failed {
            self.outcome_of_helpers(is_over)
        } else {
            RoundOutcome::Waiting
        }
    }

    /// Evaluates a round in which this node's own probe has failed.
    fn outcome_of_helpers(&self, is_over: bool) -> RoundOutcome {
        if self.helpers.values().any(|&alive| alive == Some(true)) {
            return RoundOutcome::ReachableByOthers;
        }
        if !is_over && self.helpers.values().any(Option::is_none) {
            return RoundOutcome::Waiting;
        }

        let is_confirmed = self.helpers.values().any(|&alive| alive == Some(false));
        let lacks_helpers = self.helpers.len() < INDIRECT_PROBES;
        if is_confirmed || (lacks_helpers && self.failures >= UNCONFIRMED_ROUNDS) {
            RoundOutcome::Dead
        } else {
            RoundOutcome::Inconclusive
        }
    }
}
