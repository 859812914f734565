//! Decides whether a node has been healthy for long enough to get tasks from an automatic rebalancing.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::spec::Availability;
use shoal_protocol::{NodeId, Time};

use crate::limits::backoff;
use crate::scheduler::Cluster;

/// Time for which a node has to be healthy. It doubles with each outage after the first, up to [`WAIT_MAX`].
const WAIT_MIN: Duration = Duration::from_mins(5);
const WAIT_MAX: Duration = Duration::from_mins(80);

/// Time without an outage after which the earlier ones no longer count.
const OUTAGES_COUNT_FOR: Duration = Duration::from_hours(6);

/// The recent history of each node.
#[derive(Debug, Default)]
pub(super) struct Stability(BTreeMap<NodeId, History>);

#[derive(Debug, Default)]
struct History {
    healthy_since: Option<Time>,
    outages: u32,
}

impl Stability {
    /// Records which nodes accept tasks now.
    pub(super) fn observe(&mut self, cluster: &Cluster, now: Time) {
        self.0.retain(|id, _| cluster.nodes.contains_key(id));

        for (id, node) in &cluster.nodes {
            let history = self.0.entry(*id).or_default();
            if !node.ready || node.availability != Availability::Active {
                history.healthy_since = None;
                continue;
            }

            let since = *history.healthy_since.get_or_insert(now);
            if now.since(since) >= OUTAGES_COUNT_FOR {
                history.outages = 0;
            }
        }
    }

    /// Records that a node has failed, even if it is back before the next observation.
    pub(super) fn note_outage(&mut self, node: NodeId) {
        if let Some(history) = self.0.get_mut(&node) {
            *history = History {
                healthy_since: None,
                outages: history.outages.saturating_add(1),
            };
        }
    }

    pub(super) fn is_stable(&self, node: NodeId, now: Time) -> bool {
        let Some(history) = self.0.get(&node) else {
            return false;
        };

        let wait = backoff::exponential(WAIT_MIN, WAIT_MAX, history.outages.saturating_sub(1));
        history
            .healthy_since
            .is_some_and(|since| now.since(since) >= wait)
    }
}
