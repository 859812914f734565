//! Runs the decisions of [`crate::standby`] when their inputs have changed.

use std::time::Duration;

use shoal_protocol::volume::VOLUME_TAG;
use shoal_protocol::write::Write;
use shoal_protocol::{Key, NodeId, Now, Time};

use super::membership::nodes::Nodes;
use crate::standby::plan::Plan;
use crate::standby::{Facts, Liveness, records};
use crate::store::Store;
use crate::view::Health;

/// Interval at which the holder of the catalog lease reviews the records, which also depend on time and health.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// The plan that this node's shell has, and the time of the next review.
#[derive(Debug, Default)]
pub(crate) struct StandbyTracker {
    plan: Option<Plan>,
    is_stale: bool,
    next_review: Time,
}

impl StandbyTracker {
    /// Notes that a record has changed.
    pub(crate) fn mark(&mut self, key: Key) {
        self.is_stale |= matches!(
            key,
            Key::Service(_)
                | Key::LEVEL
                | Key::Other {
                    tag: VOLUME_TAG,
                    ..
                }
        ) || matches!(key, Key::Node(_) | Key::NodeStatus(_)) && self.is_in_use();
    }

    fn is_in_use(&self) -> bool {
        self.plan
            .as_ref()
            .is_some_and(|plan| !plan.records.is_empty() || !plan.groups.is_empty())
    }

    /// Returns the plan of node `me` if it has changed.
    pub(crate) fn update_plan(&mut self, store: &Store, me: NodeId) -> Option<Plan> {
        if !std::mem::take(&mut self.is_stale) && self.plan.is_some() {
            return None;
        }
        let plan = Plan::new(store, me);
        (self.plan.as_ref() != Some(&plan)).then(|| self.plan.insert(plan).clone())
    }

    /// Returns the writes that the holder of the catalog lease has to request now.
    pub(crate) fn review(&mut self, store: &Store, nodes: &Nodes, now: Now) -> Vec<Write> {
        if !self.is_in_use() || now.time < self.next_review || !nodes.hears_majority() {
            return Vec::new();
        }
        self.next_review = now.time + REVIEW_INTERVAL;
        let due = with_facts(store, nodes, now.time, |facts| {
            records::reconcile(facts, now.wall)
        });
        due.into_iter()
            .map(|changes| Write::UpdateVolumes { changes })
            .collect()
    }
}

/// Makes a decision about standby copies with this node's view of the others.
pub fn with_facts<T>(
    store: &Store,
    nodes: &Nodes,
    now: Time,
    decide: impl FnOnce(Facts<'_>) -> T,
) -> T {
    let down = |node| Liveness::Down(now.since(nodes.gone_since(node).unwrap_or(now)));
    let liveness = |node| match nodes.health(node) {
        _ if !store.is_listed(node) => down(node),
        Health::Failed | Health::Left => down(node),
        // After a restore, the lost nodes are suspected without ever having been heard.
        Health::Suspect if nodes.alive_since(node).is_none() => Liveness::Unknown,
        Health::Alive | Health::Suspect => Liveness::Up,
        Health::Unknown | Health::Restarting { .. } | Health::Incompatible => Liveness::Unknown,
    };
    decide(Facts {
        store,
        liveness: &liveness,
    })
}
