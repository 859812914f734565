//! Keeps a volume from having two writers when its copy is promoted without an operator.
//!
//! The primary runs the writers only under a lease. Either the standby alone or a majority of the voters can renew it;
//! each grants it only to the primary that its own record names. The next primary starts once it has confirmation from
//! itself and from a majority that they know of the promotion, and that their grants have expired. The former primary
//! then has no grant left to rely on, and can get no new one.
//!
//! That requires clocks whose rates differ by less than 1%; their times may differ. Source: C. Gray and D. Cheriton,
//! "Leases", SOSP 1989.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::volume::{Fence, VolumeRecord};
use shoal_protocol::{NodeId, ServiceId, Time, WallTime};

pub(crate) use self::grantor::Grantor;
pub(crate) use self::holder::{Grant, Holder};
use super::{Facts, Group, copied_at, is_available, primary_loss, readiness};
use crate::state::store::Store;

mod grantor;
mod holder;

/// Bounds on the term of a lease, which is the services' grace period. A daemon has to be able to restart within it,
/// and an operator who promotes manually has to wait for it to expire.
pub(crate) const TERM_MIN: Duration = Duration::from_secs(10);
const TERM_MAX: Duration = Duration::from_secs(60);

/// How long a grant outlasts its lease: 1% of [`TERM_MAX`] for clock drift, and the rest for stopping the writers.
const MARGIN: Duration = Duration::from_secs(2);

/// Time after the grace period within which a standby is normally promoted and gets its lease.
const FAILOVER_TIME: Duration = Duration::from_secs(10);

/// Returns the terms that the record of a volume should have.
pub(super) fn terms(
    facts: Facts<'_>,
    group: Option<&Group<'_>>,
    record: &VolumeRecord,
    now: WallTime,
) -> Option<Fence> {
    // A primary that is away keeps running under the terms that it knows, so its successor has to wait by those terms.
    if !is_available(facts, record) {
        return record.fence;
    }

    let group = group?;
    let term = group.grace_period()?.clamp(TERM_MIN, TERM_MAX);
    let witness = record.standby?;
    if witness == record.primary || !would_be_promoted(facts, group, record, witness, now) {
        return None;
    }

    match record.fence {
        // Unchanged terms keep their `since`, or the primary would have to confirm them again.
        Some(fence) if fence.witness == witness && fence.term == term => Some(fence),
        Some(_) | None => Some(Fence {
            witness,
            term,
            since: now,
        }),
    }
}

/// Returns true if the copies on `standby` would take over if the primary were lost now. Otherwise stopping its writers
/// would only cause an outage. A standby that is away counts until its copies are late.
fn would_be_promoted(
    facts: Facts<'_>,
    group: &Group<'_>,
    record: &VolumeRecord,
    standby: NodeId,
    now: WallTime,
) -> bool {
    let store = facts.store;
    let Some((_, taken)) = copied_at(store, standby, &group.records(store)) else {
        return false;
    };
    !primary_loss::is_late(facts, group, taken, now)
        && readiness::on_standby(store, group, standby).is_none()
        && !readiness::is_only_voter(store, record.primary)
}

/// Returns true if new voters would delay the failover from a node that has been away for this long: they do not know
/// the grants of their predecessors, and so wait for a whole term.
pub(crate) fn needs_same_voters(store: &Store, node: NodeId, away_for: Duration) -> bool {
    for group in Group::promoted_together(store) {
        let records = group.records(store);
        let (Some(record), Some(grace_period)) = (records.first(), group.grace_period()) else {
            continue;
        };
        let Some(fence) = record.fence else { continue };

        let is_affected = record.primary == node || record.promoted_from == Some(node);
        // Voters that are replaced before this window have finished their wait by the end of the grace period.
        let critical =
            grace_period.saturating_sub(fence.term + MARGIN)..grace_period + FAILOVER_TIME;
        if is_affected && critical.contains(&away_for) {
            return true;
        }
    }
    false
}

/// Returns the nodes that renew leases of `me` as its standby, or whose leases it renews. They keep a link in a star.
pub(crate) fn partners(store: &Store, me: NodeId) -> BTreeSet<NodeId> {
    let pairs = store
        .volumes()
        .filter_map(|record| Some([record.primary, record.fence?.witness]));
    pairs.filter(|pair| pair.contains(&me)).flatten().collect()
}

/// Returns the services that would be stopped if only these nodes were left, and had no quorum.
pub(crate) fn stopped_services(store: &Store, survivors: &BTreeSet<NodeId>) -> Vec<ServiceId> {
    let mut services = Vec::new();
    for group in Group::promoted_together(store) {
        let records = group.records(store);
        if records.iter().any(|record| loses_lease(record, survivors)) {
            services.extend(group.services.iter().map(|(service, _)| *service));
        }
    }
    services
}

/// Returns true if the primary of a volume with a fence survives, but its witness does not.
fn loses_lease(record: &VolumeRecord, survivors: &BTreeSet<NodeId>) -> bool {
    survivors.contains(&record.primary)
        && record
            .fence
            .is_some_and(|fence| !survivors.contains(&fence.witness))
}

/// What a node may do with the volumes that have a fence.
///
/// The watchdog reads this as JSON, and outlives an upgrade of the daemon. Times are those of [`Time`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeLeases {
    /// The leases by volume name.
    pub volumes: BTreeMap<String, Lease>,
    /// True if no other volume has a fence. A node cannot know that until it has had contact with the managers.
    pub is_complete: bool,
}

/// The lease of one volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lease {
    /// This node is the primary, and has had no response yet. A lease of an earlier daemon still counts.
    Requested {
        /// The time at which writers that run without any lease are stopped.
        until_ms: u64,
    },
    /// This node was granted the lease.
    Granted {
        /// The time at which it expires, or has expired.
        until_ms: u64,
        /// Its terms.
        fence: Fence,
    },
    /// Another node is the primary.
    Foreign,
}

impl VolumeLeases {
    /// Returns true if a lease of this node has expired.
    pub fn has_expired(&self, now: Time) -> bool {
        self.volumes.values().any(|lease| match *lease {
            Lease::Requested { until_ms } | Lease::Granted { until_ms, .. } => {
                Time(until_ms) <= now
            }
            Lease::Foreign => false,
        })
    }

    /// Returns true unless a volume needs a lease that this node does not hold.
    pub fn allows_start(&self, volume: &str, now: Time) -> bool {
        match self.volumes.get(volume) {
            Some(Lease::Requested { .. }) => false,
            Some(Lease::Granted { until_ms, .. }) => now < Time(*until_ms),
            Some(Lease::Foreign) | None => true,
        }
    }
}

/// The times at which a watchdog stops the writers of volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deadlines(BTreeMap<String, Time>);

impl Deadlines {
    /// Applies the daemon's latest report of its leases.
    pub fn update(&mut self, leases: &VolumeLeases, now: Time) {
        self.0
            .retain(|volume, deadline| match leases.volumes.get(volume) {
                Some(Lease::Requested { .. } | Lease::Granted { .. }) => true,
                // Another node is the primary now. The deadline stays until the writers here have been stopped.
                Some(Lease::Foreign) => now < *deadline + MARGIN,
                // A daemon that has not reached the managers yet may just lack the record.
                None => !leases.is_complete,
            });

        for (volume, lease) in &leases.volumes {
            match *lease {
                Lease::Requested { until_ms } => {
                    // Only a grant moves an existing deadline, or restarting the daemon would extend the lease.
                    self.0.entry(volume.clone()).or_insert(Time(until_ms));
                }
                Lease::Granted { until_ms, .. } => {
                    self.0.insert(volume.clone(), Time(until_ms));
                }
                Lease::Foreign => {}
            }
        }
    }

    /// Returns true if a volume has a deadline.
    pub fn contains(&self, volume: &str) -> bool {
        self.0.contains_key(volume)
    }

    /// Returns true if the writers of a volume may no longer run.
    pub fn has_passed(&self, volume: &str, now: Time) -> bool {
        self.0.get(volume).is_some_and(|deadline| *deadline <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_grant_or_the_end_of_the_fence_moves_a_deadline() {
        let fence = Fence {
            witness: NodeId(2),
            term: TERM_MIN,
            since: WallTime(1),
        };
        let granted = |until_ms| Some(Lease::Granted { until_ms, fence });
        let leases = |lease: Option<Lease>, is_complete| VolumeLeases {
            volumes: lease
                .map(|lease| ("db".to_owned(), lease))
                .into_iter()
                .collect(),
            is_complete,
        };
        for (name, next, has_passed) in [
            ("a renewal", leases(granted(20), true), false),
            (
                "a new daemon",
                leases(Some(Lease::Requested { until_ms: 20 }), false),
                true,
            ),
            ("a new daemon with an old disk", leases(None, false), true),
            (
                "a promotion elsewhere",
                leases(Some(Lease::Foreign), true),
                true,
            ),
            ("no fence any more", leases(None, true), false),
        ] {
            let mut deadlines = Deadlines::default();
            deadlines.update(&leases(granted(10), true), Time(0));
            deadlines.update(&next, Time(5));
            assert_eq!(deadlines.has_passed("db", Time(10)), has_passed, "{name}");
        }
    }
}
