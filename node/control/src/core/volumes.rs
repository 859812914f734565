//! Runs the decisions of [`crate::storage::volumes`] when their inputs have changed.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::volume::{VOLUME_TAG, VolumeChange};
use shoal_protocol::write::Write;
use shoal_protocol::{Key, NodeId, Now, Time};

use super::membership::nodes::Nodes;
use crate::membership::view::Health;
use crate::state::store::Store;
use crate::storage::data::has_image_data;
use crate::storage::volumes::plan::Plan;
use crate::storage::volumes::{Facts, Liveness, fence, inherited_copies, records};

/// Interval at which the holder of the catalog lease reviews the records, which also depend on time and health.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// Time by which each pair of a record and a node lengthens that interval, so that a large cluster spends only a small
/// part of its time on reviews.
const REVIEW_DELAY_PER_PAIR: Duration = Duration::from_micros(10);

/// Upper bound on the writes of one review, so that users' writes are not starved when many volumes are registered.
const WRITES_MAX: usize = 32;

/// The plan that was last sent to this node's shell, and the time of the next review.
#[derive(Debug, Default)]
pub(crate) struct VolumeTracker {
    plan: Option<Plan>,
    contested: BTreeSet<String>,
    is_stale: bool,
    next_review: Time,
}

impl VolumeTracker {
    /// Marks the plan as stale if it depends on the record that has changed.
    pub(crate) fn mark(&mut self, key: Key, store: &Store) {
        let always_matters = matches!(
            key,
            Key::Service(_)
                | Key::Cluster
                | Key::Other {
                    tag: VOLUME_TAG,
                    ..
                }
        );
        let is_task = matches!(key, Key::TaskStatus(..));
        let is_node = matches!(key, Key::Node(_) | Key::NodeStatus(_));
        let has_image_data = matches!(key, Key::NodeStatus(node) if has_image_data(store, node));

        self.is_stale |= always_matters
            || has_image_data
            || (is_task && self.depends_on_tasks())
            || (is_node && self.is_in_use());
    }

    /// Sets [`Plan::contested`].
    pub(crate) fn set_contested(&mut self, contested: BTreeSet<String>) {
        self.is_stale |= self.contested != contested;
        self.contested = contested;
    }

    /// Returns whether the plan depends on task reports: only those say which volumes an image declares.
    fn depends_on_tasks(&self) -> bool {
        self.plan
            .as_ref()
            .is_some_and(|plan| plan.has_image_volumes)
    }

    /// Returns whether the plan has any volumes. Without them, changes of nodes do not affect it.
    fn is_in_use(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| {
            !plan.records.is_empty() || !plan.groups.is_empty() || !plan.unrecorded.is_empty()
        })
    }

    /// Returns the plan of node `me` if it has changed.
    pub(crate) fn update_plan(&mut self, store: &Store, me: NodeId) -> Option<Plan> {
        if !std::mem::take(&mut self.is_stale) && self.plan.is_some() {
            return None;
        }

        let plan = Plan::new(store, me, self.contested.clone());
        if self.plan.as_ref() == Some(&plan) {
            return None;
        }
        self.plan = Some(plan.clone());
        Some(plan)
    }

    /// Returns the writes that the holder of the catalog lease has to request now.
    pub(crate) fn review(&mut self, store: &Store, nodes: &Nodes, now: Now) -> Vec<Write> {
        // Without a majority, this node may be partitioned and would treat unreachable nodes as down.
        if now.time < self.next_review || !nodes.hears_majority() {
            return Vec::new();
        }

        let pairs = store.volumes().count() * store.listed().count();
        let delay = REVIEW_DELAY_PER_PAIR.saturating_mul(u32::try_from(pairs).unwrap_or(u32::MAX));
        self.next_review = now.time + REVIEW_INTERVAL + delay;
        if !self.is_in_use() && inherited_copies(store).next().is_none() {
            return Vec::new();
        }

        let mut due = with_facts(store, nodes, now.time, |facts| {
            records::reconcile(facts, now.wall)
        });
        due.truncate(WRITES_MAX);
        for VolumeChange { from, to } in due.iter().flatten() {
            tracing::info!(?from, ?to, "changing the record of a volume");
        }
        due.into_iter()
            .map(|changes| Write::UpdateVolumes { changes })
            .collect()
    }
}

/// Makes a decision about volumes with this node's view of the others.
pub fn with_facts<T>(
    store: &Store,
    nodes: &Nodes,
    now: Time,
    decide: impl FnOnce(Facts<'_>) -> T,
) -> T {
    decide(Facts {
        store,
        liveness: &|node| liveness(node, store, nodes, now),
    })
}

/// Returns whether a node counts as up or down in decisions about volumes.
fn liveness(node: NodeId, store: &Store, nodes: &Nodes, now: Time) -> Liveness {
    let away_for = now.since(nodes.away_since(node).unwrap_or(now));
    if !store.is_listed(node) {
        return Liveness::Down(away_for);
    }

    match nodes.health(node) {
        Health::Failed | Health::Left => Liveness::Down(away_for),
        // A primary's volume lease expires even if its daemon only restarts. Its standby then has to be promoted, so
        // a node that is away for the shortest term, and that no other node reaches, counts as down.
        Health::Restarting { .. } | Health::Suspect
            if away_for >= fence::TERM_MIN
                && nodes.reached_by_others().all(|other| other != node) =>
        {
            Liveness::Down(away_for)
        }
        // After a restore, the lost nodes are suspected without ever having been alive.
        Health::Suspect if nodes.alive_since(node).is_none() => Liveness::Unknown,
        Health::Alive | Health::Suspect => Liveness::Up,
        Health::Unknown | Health::Restarting { .. } | Health::Incompatible => Liveness::Unknown,
    }
}
