//! One voter's grant of one lease, and the rules by which it may grant the lease to another node.
//!
//! The caller has to persist every new epoch before it responds. This module knows nothing of messages or majorities.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::peer::lease::{Grant, LeaseId};
use shoal_protocol::{NodeId, Time};

use super::{GRANT_DURATION, HOLD_DURATION};

/// One incarnation of a node. A lease that was granted to an earlier incarnation does not belong to a later one.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Holder {
    /// The node's ID; zero if no node may use the grant.
    pub node: NodeId,
    /// The number of this start of the node.
    pub incarnation: u64,
}

/// A voter's grant of one lease with the highest epoch so far. It is on disk before the voter responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Granted {
    /// The epoch of the grant.
    pub epoch: u64,
    /// The holder; zero if the voter adopted the grant from previous voters that disagreed.
    pub holder: Holder,
}

impl Granted {
    fn from_report(report: &Grant) -> Self {
        Self {
            epoch: report.epoch,
            holder: Holder {
                node: report.holder,
                incarnation: report.incarnation,
            },
        }
    }
}

/// A voter's decision on one request for a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Vote {
    /// The lease is granted. If `is_new_epoch` is true, the grant has to be on disk before the response is sent.
    Granted { is_new_epoch: bool },
    /// The lease is not granted, because of an earlier grant.
    Refused {
        granted: Granted,
        remaining: Duration,
    },
}

/// One lease as one voter sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct GrantState {
    granted: Option<Granted>,
    until: Time,
    /// The grant before the current one, which is restored if the current one is never used. `None` if this voter did
    /// not make the current grant itself.
    before: Option<Option<Granted>>,
}

impl GrantState {
    /// Restores a grant from disk. The voter cannot know when it was made, so a `locked` grant counts as made just now.
    pub(super) fn restarted(granted: Granted, locked: bool, now: Time) -> Self {
        Self {
            granted: Some(granted),
            until: if locked {
                now + GRANT_DURATION
            } else {
                Time(0)
            },
            before: None,
        }
    }

    pub(super) fn granted(&self) -> Option<Granted> {
        self.granted
    }

    pub(super) fn epoch(&self) -> u64 {
        self.granted.map_or(0, |granted| granted.epoch)
    }

    pub(super) fn remaining(&self, now: Time) -> Duration {
        self.until.since(now)
    }

    /// Decides on one request: grants a renewal to the current holder, and a higher epoch once the last grant has
    /// expired.
    ///
    /// The node that has the last grant need not wait for it to expire, even after a restart: it knows that it no
    /// longer uses that grant.
    pub(super) fn vote(&mut self, requester: Holder, epoch: u64, now: Time) -> Vote {
        let wanted = Granted {
            epoch,
            holder: requester,
        };
        if self.granted == Some(wanted) {
            self.until = now + GRANT_DURATION;
            return Vote::Granted {
                is_new_epoch: false,
            };
        }

        let remaining = self.remaining(now);
        if let Some(granted) = self.granted {
            let same_node = granted.holder.node == requester.node;
            // A delayed request from before the holder's restart must not take the grant from its later incarnation.
            let is_stale = same_node && granted.holder.incarnation > requester.incarnation;
            let is_free = remaining.is_zero() || same_node;
            if epoch <= granted.epoch || is_stale || !is_free {
                // The requester has to wait only for an unexpired grant to another node.
                let remaining = if is_free { Duration::ZERO } else { remaining };
                return Vote::Refused { granted, remaining };
            }
        }

        *self = Self {
            granted: Some(wanted),
            until: now + GRANT_DURATION,
            before: Some(self.granted),
        };
        Vote::Granted { is_new_epoch: true }
    }

    /// Releases a grant. Returns whether the durable state changed; no response has to wait for that change.
    ///
    /// An epoch under which no node ever held the lease is forgotten. Otherwise it would block renewals by the real
    /// holder, whose epoch may be lower.
    pub(super) fn release(&mut self, requester: Holder, epoch: u64, used: bool) -> bool {
        let released = Granted {
            epoch,
            holder: requester,
        };
        if self.granted != Some(released) {
            return false;
        }

        self.until = Time(0);
        match self.before.take() {
            Some(before) if !used => {
                self.granted = before;
                true
            }
            Some(_) | None => false,
        }
    }

    pub(super) fn report(&self, lease: LeaseId, now: Time) -> Option<Grant> {
        self.granted.map(|granted| Grant {
            lease,
            epoch: granted.epoch,
            holder: granted.holder.node,
            incarnation: granted.holder.incarnation,
            remaining_ms: u64::try_from(self.remaining(now).as_millis()).unwrap_or(u64::MAX),
        })
    }

    /// Adopts the grants that a majority of the previous voters reports. None of those voters grants anything more.
    ///
    /// The last holder had grants from a majority, so at least one report names it, with time left if it still holds
    /// the lease. The holder may continue if every report with the highest epoch, and every report with time left,
    /// names it under that epoch. Otherwise one of the reports belongs to a failed attempt, and it is unknown which.
    /// Then no node may continue under that epoch, and if any report has time left, the voter waits for one full lease
    /// duration before it grants the lease.
    pub(super) fn adopt(&mut self, reports: &[Grant], now: Time) {
        let mut known: Vec<Granted> = reports.iter().map(Granted::from_report).collect();
        known.extend(self.granted);
        let Some(&highest) = known.iter().max() else {
            return;
        };
        let unexpired: Vec<Granted> = reports
            .iter()
            .filter(|report| report.remaining_ms > 0)
            .map(Granted::from_report)
            .collect();

        let is_epoch_disputed = known
            .iter()
            .any(|&other| other != highest && other.epoch >= highest.epoch);
        let has_unexpired_rival = unexpired.iter().any(|&other| other != highest);
        let holder = if is_epoch_disputed || has_unexpired_rival {
            Holder::default()
        } else {
            highest.holder
        };

        let until = if unexpired.is_empty() {
            Time(0)
        } else {
            now + GRANT_DURATION
        };
        *self = Self {
            granted: Some(Granted { holder, ..highest }),
            until,
            before: None,
        };
    }
}

/// Returns the time until which a lease certainly belongs to its holder, or `None` if fewer than `majority` voters
/// granted it. A voter's grant lasts for at least [`GRANT_DURATION`] after the voter was asked. So no other node can
/// get a majority while a majority was asked within the last [`HOLD_DURATION`].
pub(super) fn valid_until(asked: &BTreeMap<NodeId, Time>, majority: usize) -> Option<Time> {
    let mut times: Vec<Time> = asked.values().copied().collect();
    times.sort_unstable_by(|a, b| b.cmp(a));
    times
        .get(majority.checked_sub(1)?)
        .map(|&time| time + HOLD_DURATION)
}
