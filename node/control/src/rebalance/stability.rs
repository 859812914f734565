//! Decides whether a node has been well for long enough to get tasks that nobody asked to move.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::spec::Availability;
use shoal_protocol::{NodeId, Time};

use crate::backoff;
use crate::scheduler::Cluster;

/// Time for which a node has to be well. It doubles with each outage after the first, up to [`WAIT_MAX`].
const WAIT_MIN: Duration = Duration::from_secs(5 * 60);
const WAIT_MAX: Duration = Duration::from_secs(80 * 60);

/// Time without an outage after which the earlier ones no longer count.
const OUTAGES_COUNT_FOR: Duration = Duration::from_secs(6 * 3600);

/// The recent history of each node.
#[derive(Debug, Default)]
pub(super) struct Stability(BTreeMap<NodeId, History>);

#[derive(Debug, Default)]
struct History {
    well_since: Option<Time>,
    outages: u32,
}

impl Stability {
    /// Notes which nodes take tasks now.
    pub(super) fn observe(&mut self, cluster: &Cluster, now: Time) {
        self.0.retain(|id, _| cluster.nodes.contains_key(id));
        for (id, node) in &cluster.nodes {
            let history = self.0.entry(*id).or_default();
            if !node.ready || node.availability != Availability::Active {
                history.well_since = None;
            } else if now.since(*history.well_since.get_or_insert(now)) >= OUTAGES_COUNT_FOR {
                history.outages = 0;
            }
        }
    }

    /// Notes that a node has failed, even if it is back before the next observation.
    pub(super) fn note_outage(&mut self, node: NodeId) {
        if let Some(history) = self.0.get_mut(&node) {
            *history = History {
                well_since: None,
                outages: history.outages.saturating_add(1),
            };
        }
    }

    pub(super) fn is_stable(&self, node: NodeId, now: Time) -> bool {
        self.0.get(&node).is_some_and(
            |History {
                 well_since,
                 outages,
             }| {
                let wait = backoff::exponential(WAIT_MIN, WAIT_MAX, outages.saturating_sub(1));
                well_since.is_some_and(|since| now.since(since) >= wait)
            },
        )
    }
}
