//! Telemetry: notices, counters and changed keys for logs, metrics and user events. No decision depends on it.
//!
//! The state machine has no clock, so it only counts; the event loop measures durations around it.

use std::collections::BTreeSet;

use shoal_protocol::credentials::tls::TLS_TAG;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::record::SlotName;
use shoal_protocol::stack::STACK_TAG;
use shoal_protocol::{Key, NodeId, ServiceId};

use crate::lease::Renewals;
use crate::membership::view::Health;

/// Upper bound on the collected keys. If more have changed, [`ChangeFeed::missed`] is set.
pub const CHANGES_MAX: usize = 4096;

/// Everything that happened since the last call of [`super::Control::take_telemetry`].
#[derive(Debug, Default)]
pub struct TelemetryBatch {
    /// Individual events, in order.
    pub notices: Vec<Notice>,
    /// Counters of events that are too frequent for notices.
    pub counts: Counts,
    /// The subjects that changed.
    pub changes: ChangeFeed,
}

/// A single event that is logged or counted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// The health of another node has changed, as this node sees it.
    Health {
        /// The node whose health changed.
        node: NodeId,
        /// Its new health.
        health: Health,
    },
    /// This node now holds a lease.
    LeaseAcquired {
        /// The lease that was acquired.
        lease: LeaseId,
        /// The epoch of this term.
        epoch: u64,
    },
    /// This node no longer holds a lease.
    LeaseLost {
        /// The lease that was lost.
        lease: LeaseId,
        /// The epoch under which this node held it.
        epoch: u64,
        /// True if the lease expired because its renewal failed, false if this node released it.
        expired: bool,
    },
    /// The plan for a service changed some records.
    Planned {
        /// The service that was planned.
        service: ServiceId,
        /// The epoch of the lease under which the records were written.
        epoch: u64,
        /// The number of changed records: slots and the progress of the update.
        writes: usize,
    },
    /// A description of a problem that an operator has to know about. See also [`super::Control::warnings`].
    Warning(String),
}

/// Counters since the last call of [`super::Control::take_telemetry`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Nodes that were suspected and turned out to be alive.
    pub suspicions_refuted: u64,
    /// Digests of other nodes that were equal to this node's digest.
    pub digests_equal: u64,
    /// Digests of other nodes that differed from this node's digest.
    pub digests_different: u64,
    /// Anti-entropy sessions that this node started.
    pub repairs_begun: u64,
    /// Records that this node sent in anti-entropy, whichever node started the session.
    pub repair_records_sent: u64,
    /// Records that this node received in anti-entropy.
    pub repair_records_received: u64,
    /// Received records that this node did not have.
    pub repair_records_new: u64,
    /// Renewals of the leases that this node holds.
    pub renewals: Renewals,
    /// Services that were planned.
    pub services_planned: u64,
    /// Records that plans wrote: slots and the progress of updates.
    pub plan_writes: u64,
}

/// The changes since the last call of [`super::Control::take_telemetry`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangeFeed {
    /// The keys of records that changed, and [`Key::Node`] for nodes whose health changed. Slots and the tasks of other
    /// nodes are left out.
    pub keys: BTreeSet<Key>,
    /// The slots that changed.
    pub slots: BTreeSet<(ServiceId, SlotName)>,
    /// True if there were too many changes to list, in which case anything may have changed.
    pub missed: bool,
}

impl ChangeFeed {
    /// Returns whether nothing but slots has changed.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.missed
    }

    /// Records a change, as seen by the node `me`.
    pub(super) fn record(&mut self, key: Key, me: NodeId) {
        match key {
            Key::Other {
                tag: TLS_TAG | STACK_TAG,
                ..
            } => {}
            Key::Slot(service, slot) => {
                if self.slots.len() < CHANGES_MAX {
                    self.slots.insert((service, slot));
                } else {
                    self.missed = true;
                }
                return;
            }
            Key::Requests(_)
            | Key::Lineage
            | Key::Shares(_)
            | Key::Demand(_)
            | Key::Other { .. } => {
                return;
            }
            Key::TaskStatus(node, _) if node != me => return,
            Key::Cluster
            | Key::Voters
            | Key::Claim(_)
            | Key::Node(_)
            | Key::Service(_)
            | Key::Object(..)
            | Key::Progress(_)
            | Key::NodeStatus(_)
            | Key::TaskStatus(..) => {}
        }

        if self.keys.len() < CHANGES_MAX {
            self.keys.insert(key);
        } else {
            self.missed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shoal_protocol::credentials::token::{Role, RoleGrant};
    use shoal_protocol::peer::message::{PeerMessage, SyncMessage};
    use shoal_protocol::value::{NodeStatus, Value};
    use shoal_protocol::write::Write;
    use shoal_protocol::{Stamp, WallTime};

    use super::*;
    use crate::core::testing::{Disk, at, run, single_manager};
    use crate::core::{Control, Event};
    use crate::state::store::Store;

    const PEER: NodeId = NodeId(2);

    /// Returns the only manager of a cluster at 5 s, when it has all leases, and its disk. Another node has just
    /// connected.
    fn with_peer() -> (Control, Disk) {
        let mut control = single_manager(NodeStatus::default());
        let mut disk = Disk::default();
        run(&mut control, &mut disk, 0, 5_000);
        control.handle_event(
            Event::PeerUp {
                node: PEER,
                granted: RoleGrant::first(Role::Manager),
            },
            at(5_000),
        );
        while control.poll_action().is_some() {}
        control.take_telemetry();
        (control, disk)
    }

    fn receive(control: &mut Control, message: PeerMessage, ms: u64) {
        control.handle_event(
            Event::Message {
                from: PEER,
                message,
            },
            at(ms),
        );
    }

    #[test]
    fn plans_and_renewals_are_counted_and_leases_reported() {
        let mut control = single_manager(NodeStatus::default());
        let mut disk = Disk::default();
        run(&mut control, &mut disk, 0, 5_000);
        let TelemetryBatch {
            notices, counts, ..
        } = control.take_telemetry();
        let acquired = notices
            .iter()
            .filter(|notice| matches!(notice, Notice::LeaseAcquired { epoch: 1, .. }))
            .count();
        assert_eq!(acquired, 17);
        assert!(
            counts.renewals.asked > 17 && counts.renewals.missed == 0,
            "{counts:?}"
        );
        assert_eq!(counts.services_planned, 0);
        assert_eq!(
            control.take_telemetry().counts,
            Counts::default(),
            "nothing is counted twice"
        );
        let spec = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"a"}},"Mode":{"Replicated":{"Replicas":2}}}"#;
        let write = Write::CreateService {
            id: ServiceId(7),
            spec: spec.to_owned(),
            credentials: None,
        };
        control.handle_event(Event::Request { request: 1, write }, at(5_000));
        let answers = run(&mut control, &mut disk, 5_000, 500);
        assert!(
            answers.iter().all(|(_, result)| result.is_ok()),
            "{answers:?}"
        );
        let TelemetryBatch {
            notices, counts, ..
        } = control.take_telemetry();
        assert!(
            counts.services_planned >= 1 && counts.plan_writes >= 2,
            "{counts:?}"
        );
        let writes = notices.iter().filter_map(|notice| match notice {
            Notice::Planned {
                service: ServiceId(7),
                epoch: 1,
                writes,
            } => Some(*writes as u64),
            _ => None,
        });
        assert_eq!(writes.sum::<u64>(), counts.plan_writes);
    }

    #[test]
    fn a_leaving_holder_reports_each_released_lease() {
        let mut control = single_manager(NodeStatus::default());
        let mut disk = Disk::default();
        run(&mut control, &mut disk, 0, 5_000);
        control.handle_event(Event::Leave { restarting: true }, at(5_000));
        let notices = control.take_telemetry().notices;
        let lost = notices
            .iter()
            .filter(|notice| matches!(notice, Notice::LeaseLost { expired: false, .. }))
            .count();
        assert_eq!(lost, 17, "given back, not run out");
    }

    #[test]
    fn digests_and_what_repairs_them_are_counted() {
        let (mut control, _) = with_peer();
        let digest = control.store().digest();
        assert_eq!(control.diverged_for(at(5_000).time), Duration::ZERO);
        receive(&mut control, PeerMessage::Pong { digest }, 5_000);
        receive(
            &mut control,
            PeerMessage::Ping {
                digest: !digest,
                clock: WallTime(0),
            },
            5_100,
        );
        let counts = control.take_telemetry().counts;
        assert_eq!((counts.digests_equal, counts.digests_different), (1, 1));
        assert_eq!(control.diverged_for(at(7_100).time), Duration::from_secs(2));
        let stamp = Stamp {
            lineage: 0,
            epoch: 1,
            seq: 1,
        };
        let status = Value::NodeStatus(NodeStatus::default());
        let record = Store::seal(Key::NodeStatus(PEER), stamp, PEER, Some(&status)).unwrap();
        let exchange = SyncMessage::Exchange {
            records: vec![record.clone(), record],
            wanted: vec![Key::Cluster],
        };
        receive(&mut control, PeerMessage::Sync(exchange), 7_200);
        let counts = control.take_telemetry().counts;
        assert_eq!(
            (counts.repair_records_received, counts.repair_records_new),
            (2, 1),
            "{counts:?}"
        );
        assert_eq!(counts.repair_records_sent, 1);
        let digest = control.store().digest();
        receive(&mut control, PeerMessage::Pong { digest }, 7_300);
        assert_eq!(control.diverged_for(at(9_000).time), Duration::ZERO);
    }

    #[test]
    fn an_overflowing_change_feed_is_marked_incomplete() {
        let mut feed = ChangeFeed::default();
        assert!(feed.is_empty());
        for node in 0..=CHANGES_MAX as u128 {
            feed.record(Key::Node(NodeId(node)), PEER);
        }
        assert_eq!((feed.keys.len(), feed.missed), (CHANGES_MAX, true));
    }
}
