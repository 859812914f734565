//! Runs the decisions about provisional tasks, and publishes those of this node.

use std::time::Duration;

use shoal_protocol::value::{ProvisionalTasks, Value};
use shoal_protocol::{Key, Now, Time};

use crate::core::Control;
use crate::core::shard::planner;
use crate::scheduling::provisional::{
    Presence, RESTART_AFTER, Situation, Starter, acceptance, withdrawal,
};

/// Interval at which a node without a quorum scans all slots.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the decisions about provisional tasks.
#[derive(Debug)]
pub(in crate::core) struct Provisional {
    presence: Presence,
    starter: Starter,
    is_stale: bool,
    /// True if other nodes may have a record of an earlier incarnation that this node's disk has lost.
    must_publish: bool,
    next_scan: Time,
}

impl Provisional {
    pub(in crate::core) fn new(incarnation: u64, now: Time) -> Self {
        Self {
            presence: Presence::new(now),
            starter: Starter::default(),
            is_stale: true,
            must_publish: incarnation > 1,
            next_scan: now,
        }
    }

    /// Schedules an update, because records or the health of a node have changed, or time has passed.
    pub(in crate::core) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    /// Schedules a rewrite of this node's record, because the node has a new incarnation.
    pub(in crate::core) fn publish_again(&mut self) {
        self.must_publish = true;
        self.is_stale = true;
    }
}

impl Control {
    /// Updates the provisional tasks. This runs before the planner, which adopts those that count.
    pub(super) fn run_provisional(&mut self, now: Now) {
        if !std::mem::take(&mut self.provisional.is_stale) {
            return;
        }

        let has_quorum = self.has_quorum(now.time);
        let store = self.replica.store();
        let presence = &mut self.provisional.presence;
        presence.observe_quorum(has_quorum, now.time);

        let reported = store
            .provisional_tasks(self.me)
            .cloned()
            .unwrap_or_default();
        // With a quorum there is work only while provisional tasks remain, or this node still reports no quorum.
        let is_idle = has_quorum && !store.has_provisional_tasks() && !reported.lacks_quorum;
        if is_idle && !self.provisional.must_publish {
            presence.forget_nodes();
            return;
        }

        let members = store.listed().map(|node| (node, self.nodes.health(node)));
        let reached_by_others: Vec<_> = self.nodes.reached_by_others().collect();
        presence.observe_nodes(members, &reached_by_others);
        if self.nodes.set_lost(presence.lost_without_quorum()) {
            self.traffic.mark_stale();
        }
        self.count_provisional_tasks(now);

        let next = self.next_provisional_tasks(reported.clone(), now);
        if std::mem::take(&mut self.provisional.must_publish) || next != reported {
            self.write_local_record(Key::provisional(self.me), Value::Provisional(next));
            // The record just written may have changed which tasks count.
            self.count_provisional_tasks(now);
        }
    }

    /// Decides which of the provisional tasks that nodes report count on this node.
    fn count_provisional_tasks(&mut self, now: Now) {
        let counted = acceptance::counted(Situation {
            store: self.replica.store(),
            me: self.me,
            presence: &self.provisional.presence,
            now,
        });
        self.replica.set_provisional_tasks(counted);
    }

    /// Returns this node's next report, after withdrawing provisional tasks and starting those that are due.
    fn next_provisional_tasks(
        &mut self,
        mut report: ProvisionalTasks,
        now: Now,
    ) -> ProvisionalTasks {
        let Provisional {
            presence,
            starter,
            next_scan,
            ..
        } = &mut self.provisional;
        let store = self.replica.store();
        let situation = Situation {
            store,
            me: self.me,
            presence,
            now,
        };
        withdrawal::review(situation, &mut report.tasks);

        report.lacks_quorum = presence.without_quorum_for() >= RESTART_AFTER;
        if !report.lacks_quorum {
            *starter = Starter::default();
        } else if *next_scan <= now.time && self.tasks.are_listed() {
            // The scan waits for the driver's listing, before which this node does not know which of its tasks run.
            *next_scan = now.time + SCAN_INTERVAL;
            let known = report.tasks.len();
            starter.start_due(
                situation,
                &mut report.tasks,
                self.tasks.fenced(),
                !self.catch_up.is_synced(),
                || planner::cluster(store, &self.nodes),
                &mut self.random,
            );
            self.tasks
                .release(report.tasks[known..].iter().map(|task| task.id(self.me)));
        }
        report
    }
}
