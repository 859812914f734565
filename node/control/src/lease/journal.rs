//! Keeps the durable state of leases and voters, and holds back messages until the state that they promise is on disk.
//!
//! Only one write is in progress at a time. Changes during a write go into the next one, so a slow disk gets larger
//! batches.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use shoal_protocol::NodeId;
use shoal_protocol::peer::lease::{Ballot, LeaseId, LeaseMessage, SetVersion, VoterSet};

use super::voter::Granted;

/// Upper bound on the messages that wait for the disk. Further ones are dropped; their recipients retry.
const WAITING_MAX: usize = 1024;

/// The part of the lease and voter state that has to survive a restart.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Durable {
    /// Number of starts of this node. A lease that was granted to an earlier incarnation does not belong to this one.
    pub incarnation: u64,
    /// This voter's grant with the highest epoch for each lease.
    pub grants: BTreeMap<LeaseId, Granted>,
    /// The newest decided voters that this node knows; version 0 if it knows none.
    pub voters: VoterSet,
    /// The newest set of voters under which this node was ready to grant leases; 0 if it never was.
    pub ready: SetVersion,
    /// The highest ballot that this voter promised for the successor of `voters`.
    pub promised: Ballot,
    /// The successor of `voters` that this voter accepted. While it is set, the voter grants nothing under `voters`.
    pub accepted: Option<(Ballot, VoterSet)>,
}

/// The durable state, and which part of it is on disk.
#[derive(Debug)]
pub(super) struct Journal {
    pub(super) state: Durable,
    /// The value of [`Durable::ready`] that is on disk.
    ready: SetVersion,
    is_dirty: bool,
    has_failed: bool,
    /// The token of the write in progress, and the value of [`Durable::ready`] in it.
    writing: Option<(u64, SetVersion)>,
    next_token: u64,
    /// Messages that wait for a write, each with the token of that write and its recipient.
    waiting: VecDeque<(u64, NodeId, LeaseMessage)>,
    /// Leases whose grant is not on disk yet, with the token of the write that will contain it.
    unsaved: BTreeMap<LeaseId, u64>,
    /// True once a write has succeeded since the start.
    pub(super) started: bool,
}

impl Journal {
    pub(super) fn new(state: Durable) -> Self {
        let ready = state.ready;
        Self {
            state,
            ready,
            is_dirty: true,
            has_failed: false,
            writing: None,
            next_token: 1,
            waiting: VecDeque::new(),
            unsaved: BTreeMap::new(),
            started: false,
        }
    }

    /// Marks the state as changed, so that it will be written.
    pub(super) fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    /// Changes the grant of a lease. Messages about it have to wait for the disk.
    pub(super) fn grant(&mut self, lease: LeaseId, granted: Option<Granted>) {
        match granted {
            Some(granted) => self.state.grants.insert(lease, granted),
            None => self.state.grants.remove(&lease),
        };
        self.is_dirty = true;
        self.unsaved.insert(lease, self.next_token);
    }

    /// Returns whether the current grant of a lease is on disk.
    pub(super) fn is_saved(&self, lease: LeaseId) -> bool {
        !self.unsaved.contains_key(&lease)
    }

    /// Returns the value of [`Durable::ready`] that is on disk.
    pub(super) fn ready(&self) -> SetVersion {
        self.ready
    }

    /// Returns the message if the current state is on disk. Otherwise queues it until then and returns `None`.
    pub(super) fn hold_until_durable(
        &mut self,
        to: NodeId,
        message: LeaseMessage,
    ) -> Option<LeaseMessage> {
        let token = match self.writing {
            // The write in progress, if any, lacks the latest changes, so the message waits for the next one.
            _ if self.is_dirty => self.next_token,
            Some((token, _)) => token,
            None => return Some(message),
        };
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back((token, to, message));
        }
        None
    }

    /// Returns the next write, if one is needed and none is in progress. After a failure the next write waits for the
    /// next round.
    pub(super) fn poll_write(&mut self, is_round: bool) -> Option<(u64, Durable)> {
        if !self.is_dirty || self.writing.is_some() || (self.has_failed && !is_round) {
            return None;
        }

        let token = self.next_token;
        self.next_token += 1;
        self.is_dirty = false;
        self.has_failed = false;
        self.writing = Some((token, self.state.ready));
        Some((token, self.state.clone()))
    }

    /// Records that a write is on disk, and returns the messages that waited for it.
    pub(super) fn written(&mut self, token: u64) -> Vec<(NodeId, LeaseMessage)> {
        let Some((_, ready)) = self.writing.take_if(|(writing, _)| *writing == token) else {
            return Vec::new();
        };

        self.ready = ready;
        self.started = true;
        self.unsaved.retain(|_, wanted| *wanted > token);

        let released = self
            .waiting
            .partition_point(|(wanted, _, _)| *wanted <= token);
        self.waiting
            .drain(..released)
            .map(|(_, to, message)| (to, message))
            .collect()
    }

    /// Records that a write failed. The next write contains the same changes and any later ones.
    pub(super) fn failed(&mut self, token: u64) {
        let failed = self.writing.take_if(|(writing, _)| *writing == token);
        if failed.is_some() {
            self.is_dirty = true;
            self.has_failed = true;
        }
    }
}
