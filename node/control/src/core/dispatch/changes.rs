//! Tells the parts which records of the replicated state have changed.

use shoal_protocol::value::Value;
use shoal_protocol::{Key, Level, Now};

use crate::core::Control;
use crate::core::telemetry::Notice;
use crate::lease;
use crate::stale_state::disk_rollback::DetectedRollback;

impl Control {
    /// Marks the parts that depend on records that have changed. Returns whether any have.
    pub(in crate::core) fn mark_dependents(&mut self, now: Now) -> bool {
        let changed = self.replica.take_changes();
        for key in &changed {
            self.outbox.news.changes.record(*key, self.me);
            self.mark_dependents_on(*key);
            if key.status_of().is_some_and(|node| node != self.me) {
                self.relay.mark_status(*key);
            }
        }
        if changed.contains(&Key::NodeStatus(self.me)) {
            self.hear_of_self(now);
        }
        if changed.contains(&Key::LEVEL) {
            self.report_status(); // earlier versions do not know all of its fields
            self.topology.mark_members();
        }
        !changed.is_empty()
    }

    fn mark_dependents_on(&mut self, key: Key) {
        match key {
            Key::Requests(_) => {}
            // Tasks may be waiting for their template. No plan is: what a slot names is stored with it.
            Key::Other { .. } if key.template_of().is_some() => {
                self.tasks.mark();
                self.traffic.mark();
            }
            // The nodes to admit depend on the cluster's level.
            Key::Other { .. } => self.topology.mark_links(),
            // Claims of this lineage may have been ignored until now.
            Key::Lineage => self.leadership.mark_all_claims(),
            // A task that waits for a secret or config asks for it again by itself.
            Key::Object(..) => {
                self.keys.mark();
                self.proposer.mark_shares();
            }
            Key::Demand(_) => {
                self.proposer.mark_shares();
                // The names of standalone containers may have changed.
                self.traffic.mark();
            }
            // Tasks may be waiting for an address.
            Key::Shares(_) => {
                self.tasks.mark();
                self.traffic.mark();
            }
            Key::Voters => {
                self.leadership.mark_voters();
                self.topology.mark_links();
            }
            Key::Claim(lease) => self.leadership.mark_claim(lease),
            Key::Cluster | Key::Node(_) => {
                // The length of task histories may have changed as well.
                self.planner.mark_all();
                self.keys.mark();
                self.topology.mark_links();
                self.leadership.mark_candidates();
                if key != Key::Cluster {
                    self.topology.mark_members();
                    self.proposer.mark_shares();
                }
            }
            Key::Service(service) => {
                // Its credentials may be encrypted with an earlier managers' key.
                self.keys.mark();
                self.proposer.mark_shares();
                self.planner.mark(service);
                // Tasks may be waiting for this record.
                self.tasks.mark();
                self.traffic.mark();
            }
            Key::Progress(service) => {
                self.planner.mark(service);
                self.traffic.mark();
            }
            Key::Slot(service, _) => {
                self.proposer.mark_tasks();
                self.planner.mark(service);
                self.tasks.mark();
                self.traffic.mark();
            }
            Key::NodeStatus(node) => {
                self.planner.mark_all();
                self.topology.mark_links();
                if node != self.me {
                    self.leadership.mark_candidates();
                }
                // The links depend on the versions of the nodes, and on whether former voters are still needed.
                if self.replica.store().level() < Level::STAR || self.leadership.voters().contains(node) {
                    self.topology.mark_members();
                }
            }
            Key::TaskStatus(node, task) => {
                if let Some(report) = self.replica.store().report(node, task) {
                    self.planner.mark(report.service);
                }
                self.traffic.mark();
            }
        }
    }

    /// Checks this node's replicated status for a disk rollback. After one, republishes this node's records with a
    /// higher incarnation.
    pub(in crate::core) fn hear_of_self(&mut self, now: Now) {
        let is_synced = self.catch_up.is_synced();
        let detected = self.past.detect(self.replica.store(), self.own.written(), self.leadership.voters(), is_synced);
        let Some(DetectedRollback { memory, incarnation }) = detected else { return };
        self.leadership.tell_leases(lease::Event::Recollection(memory), now.time);
        if let Some(warning) = self.past.trouble() {
            self.outbox.notify(Notice::Trouble(warning));
        }
        let Some(incarnation) = incarnation else { return };
        self.own.renumber(incarnation);
        self.requests.renumber(incarnation);
        self.report_status();
        self.tasks.report_again();
        if let Some(demand) = self.replica.store().demand(self.me).cloned() {
            self.write_own(Key::Demand(self.me), Value::Demand(demand));
        }
    }
}
