//! The proposal that the voters are storing, and their responses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::peer::catalog::Proposal;
use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::peer::message::{AppendError, Appended};
use shoal_protocol::write::{Write, Written};
use shoal_protocol::{NodeId, Time};

use crate::core::catalog::origin::Origin;

/// Time after which the proposal is sent again to a voter that has not stored it.
const RESEND_AFTER: Duration = Duration::from_millis(500);

/// The reason for a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A request, with the response that its user gets once it is decided.
    Request(Origin, Written),
    /// A change that has to be decided before a write, such as the demotion of a manager before its removal.
    FirstStep(Origin, Write),
    /// Refuses a request because too few voters have space for it. An empty proposal replaces the request. Once that is
    /// decided, the request can never take effect.
    Refusal(Origin, String),
    /// A proposal of an earlier holder, which may have been decided.
    Inherited,
    /// The first write of this holder, which claims the lease. It accepts requests only after this is decided.
    Claim,
    /// A change that the holder makes on its own, such as new address shares.
    Maintenance,
}

impl Purpose {
    pub(super) fn origin(&self) -> Option<Origin> {
        match *self {
            Self::Request(origin, _) | Self::FirstStep(origin, _) | Self::Refusal(origin, _) => {
                Some(origin)
            }
            Self::Inherited | Self::Claim | Self::Maintenance => None,
        }
    }
}

/// A proposal that the voters are storing.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) purpose: Purpose,
    pub(super) proposal: Proposal,
    /// The voters that have it on disk.
    stored: BTreeSet<NodeId>,
    /// The voters whose disks refused it, with their errors.
    refused: BTreeMap<NodeId, String>,
    sent_at: Option<Time>,
}

/// The state of a proposal.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The proposal is not decided yet.
    Waiting,
    /// A majority of the voters has it on disk.
    Decided,
    /// Too many voters are out of disk space for a majority to store it. Contains the error of one of them.
    DisksFull(String),
}

impl InFlight {
    pub(super) fn new(purpose: Purpose, proposal: Proposal) -> Self {
        Self {
            purpose,
            proposal,
            stored: BTreeSet::new(),
            refused: BTreeMap::new(),
            sent_at: None,
        }
    }

    /// Discards all responses, because the voters have changed.
    pub(super) fn restart(&mut self) {
        self.stored.clear();
        self.refused.clear();
        self.sent_at = None;
    }

    /// Records a voter's response.
    pub(super) fn handle_appended(&mut self, from: NodeId, response: Appended) {
        match response.result {
            Ok(()) => {
                self.stored.insert(from);
                self.refused.remove(&from);
            }
            Err(AppendError::Storage(error)) => {
                self.refused.insert(from, error);
            }
            // The voter is catching up, or this node is about to lose the lease. The proposal is resent in either case.
            Err(AppendError::Behind | AppendError::Fenced) => {}
        }
    }

    /// Returns the state of the proposal among these voters.
    pub(super) fn outcome(&self, voters: &VoterSet) -> Outcome {
        if self.stored.len() >= voters.majority() {
            return Outcome::Decided;
        }

        let possible = voters.members.len() - self.refused.len();
        // An inherited proposal is never replaced, because a user may have been told that it succeeded.
        let is_replaceable = matches!(self.purpose, Purpose::Request(..) | Purpose::FirstStep(..));
        match self.refused.values().next() {
            Some(error) if possible < voters.majority() && is_replaceable => {
                Outcome::DisksFull(error.clone())
            }
            Some(_) | None => Outcome::Waiting,
        }
    }

    /// Returns the voters to send the proposal to now: those that have not stored it, if a resend is due.
    pub(super) fn due(&mut self, voters: &VoterSet, now: Time) -> Vec<NodeId> {
        if self
            .sent_at
            .is_some_and(|sent_at| now.since(sent_at) < RESEND_AFTER)
        {
            return Vec::new();
        }

        self.sent_at = Some(now);
        voters
            .members
            .iter()
            .filter(|voter| !self.stored.contains(voter))
            .copied()
            .collect()
    }
}
