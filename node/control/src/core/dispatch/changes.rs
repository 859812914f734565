//! Tells the parts which records of the replicated state have changed.

use shoal_protocol::credentials::tls::TLS_TAG;
use shoal_protocol::stack::{STACK_PART_TAG, STACK_TAG, previous};
use shoal_protocol::value::Value;
use shoal_protocol::volume::VOLUME_TAG;
use shoal_protocol::{Key, Now};

use crate::core::Control;
use crate::core::telemetry::Notice;
use crate::lease;
use crate::state::stale_state::disk_rollback::DetectedRollback;

impl Control {
    /// Marks the parts that depend on changed records as stale. Returns whether any record has changed.
    pub(in crate::core) fn mark_dependents(&mut self, now: Now) -> bool {
        let changed = self.replica.take_changes();
        for key in &changed {
            self.outbox.telemetry.changes.record(*key, self.me);
            self.mark_dependents_on(*key);
            if let Key::Cluster | Key::Node(_) | Key::Object(..) | Key::Other { tag: TLS_TAG, .. } =
                *key
            {
                self.traffic.mark_http_stale();
            }
            self.volumes.mark(*key, self.replica.store());
            self.fencing.mark(*key, self.me);
            self.provisional.mark_stale();
            if key.status_of().is_some_and(|node| node != self.me) {
                self.relay.mark_status(*key);
            }
        }

        if changed.contains(&Key::NodeStatus(self.me)) {
            self.detect_rollback(now);
        }
        for key in &changed {
            if let Key::NodeStatus(node) = *key {
                self.nodes
                    .update_supervision(node, self.replica.store(), now.time);
            }
        }
        if changed.contains(&Key::Cluster) {
            self.nodes.update_heartbeat(self.replica.store(), now.time);
        }
        if changed.contains(&Key::LEVEL) {
            self.publish_status(); // earlier versions do not know all of its fields
        }
        // Packet paths depend on the members and the key generation.
        if changed
            .iter()
            .any(|key| matches!(*key, Key::Node(_) | Key::Cluster))
        {
            self.traffic.mark_stale();
        }

        !changed.is_empty()
    }

    fn mark_dependents_on(&mut self, key: Key) {
        match key {
            // The executor of a release observes the state by itself.
            Key::Requests(_)
            | Key::Other {
                tag: STACK_TAG | STACK_PART_TAG | previous::TAG,
                ..
            } => {}
            // Tasks may be waiting for their template. Plans are not, as a holder writes templates before their slots.
            Key::Other { .. } if key.template_of().is_some() => {
                self.tasks.mark_stale();
                self.traffic.mark_stale();
            }
            // The links depend on volumes too: in a star, a primary stays linked to the standby that renews its lease.
            Key::Other {
                tag: VOLUME_TAG, ..
            } => {
                self.planner.mark_all();
                self.topology.mark_links();
            }
            // The affected slots are marked as changed if these provisional tasks count.
            Key::Other { .. } if key.provisional_of().is_some() => {}
            // The nodes to admit depend on the cluster's level.
            Key::Other { .. } => self.topology.mark_links(),
            // Claims of this lineage may have been ignored until now.
            Key::Lineage => self.leadership.mark_all_claims(),
            // A task that waits for a secret or config retries on its own.
            Key::Object(..) => {
                // A secret may be encrypted with an earlier managers' key, and a network needs address shares.
                self.key_rotation.mark_stale();
                self.proposer.mark_shares();
            }
            Key::Demand(_) => {
                self.proposer.mark_shares();
                // The names of standalone containers may have changed.
                self.traffic.mark_stale();
            }
            // Tasks may be waiting for an address.
            Key::Shares(_) => {
                self.tasks.mark_stale();
                self.traffic.mark_stale();
            }
            Key::Voters => {
                self.leadership.mark_voters();
                self.topology.mark_links();
            }
            Key::Claim(lease) => self.leadership.mark_claim(lease),
            Key::Cluster | Key::Node(_) => {
                // The length of task histories may have changed as well.
                self.planner.mark_all();
                self.key_rotation.mark_stale();
                self.topology.mark_links();
                self.topology.mark_members();
                self.leadership.mark_candidates();
                self.proposer.mark_shares();
            }
            Key::Service(service) => {
                // Its credentials may be encrypted with an earlier managers' key.
                self.key_rotation.mark_stale();
                self.proposer.mark_shares();
                self.planner.mark(service);
                // Tasks may be waiting for this record.
                self.tasks.mark_service(service, self.replica.store());
                self.traffic.mark_service(service);
            }
            Key::Progress(service) => {
                self.planner.mark(service);
                self.traffic.mark_service(service);
            }
            Key::Slot(service, _) => {
                self.proposer.mark_tasks();
                self.planner.mark(service);
                self.tasks.mark_service(service, self.replica.store());
                self.traffic.mark_stale();
            }
            Key::NodeStatus(node) => {
                self.planner.mark_all();
                self.traffic.mark_verdicts();
                self.topology.mark_links();
                if node != self.me {
                    self.leadership.mark_candidates();
                }
                // The links depend on whether former voters are still needed.
                if self.leadership.voters().contains(node) {
                    self.topology.mark_members();
                }
            }
            Key::TaskStatus(node, task) => {
                if let Some(report) = self.replica.store().report(node, task) {
                    self.planner.mark(report.service);
                }
                self.traffic.mark_stale();
            }
        }
    }

    /// Checks this node's replicated status for a disk rollback. After one, republishes this node's records with a
    /// higher incarnation.
    pub(in crate::core) fn detect_rollback(&mut self, now: Now) {
        let is_synced = self.catch_up.is_synced();
        let detected = self.rollback.detect(
            self.replica.store(),
            self.status.written(),
            self.leadership.voters(),
            is_synced,
        );
        let Some(DetectedRollback { trust, incarnation }) = detected else {
            return;
        };

        self.leadership
            .handle_lease_event(lease::Event::DiskTrust(trust), now.time);
        if let Some(warning) = self.rollback.warning() {
            self.outbox.notify(Notice::Warning(warning));
        }

        let Some(incarnation) = incarnation else {
            return;
        };
        self.status.set_incarnation(incarnation);
        self.requests.set_incarnation(incarnation);

        self.publish_status();
        self.tasks.report_again();
        if let Some(demand) = self.replica.store().demand(self.me).cloned() {
            self.write_local_record(Key::Demand(self.me), Value::Demand(demand));
        }
        self.provisional.publish_again();
    }
}
