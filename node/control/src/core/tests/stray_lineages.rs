//! Tests of a node that meets a restored backup of its cluster.

use std::collections::BTreeSet;

use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::catalog::HistoryReport;
use shoal_protocol::peer::message::{PeerMessage, SyncMessage};
use shoal_protocol::record::Record;
use shoal_protocol::spec::Availability;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{ClusterId, NodeId, WallTime};

use crate::core::testing::{Disk, ME, at, boot, run, run_with_actions, single_manager};
use crate::core::{Action, Control, Event, recovery};
use crate::lease::Durable;

/// The machine on which the backup was restored.
const OTHER: NodeId = NodeId(9);

/// Returns the records of a cluster that was restored from a backup of the test's cluster.
fn restored() -> Vec<Record> {
    let records = boot(NodeStatus::default()).records;
    let records =
        recovery::with_manager(records, OTHER, Availability::Active, WallTime(5)).unwrap();
    let now = WallTime(5);
    let strays = BTreeSet::new();
    let start = recovery::LineageStart {
        now,
        latest: now,
        random: 7,
        strays,
    };
    recovery::recover(
        OTHER,
        records,
        &Durable::default(),
        HistoryReport::default(),
        &start,
    )
    .unwrap()
    .records
}

/// Connects that machine, which sends its state.
fn connect_restored(control: &mut Control, ms: u64) {
    control.handle_event(
        Event::PeerUp {
            node: OTHER,
            granted: RoleGrant::first(Role::Manager),
        },
        at(ms),
    );
    let message = PeerMessage::Sync(SyncMessage::Records(restored()));
    control.handle_event(
        Event::Message {
            from: OTHER,
            message,
        },
        at(ms),
    );
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn a_live_cluster_ignores_a_restored_backup() {
    let mut control = single_manager(NodeStatus::default());
    let mut disk = Disk::default();
    run(&mut control, &mut disk, 0, 5_000);
    connect_restored(&mut control, 5_000);
    assert_eq!(
        (
            control.store().lineage_id(),
            control.store().nodes().count()
        ),
        (0, 1)
    );
    assert!(
        control.warnings()[0].contains("a backup of this cluster was restored"),
        "{:?}",
        control.warnings()
    );
    run(&mut control, &mut disk, 5_001, 100);
    let (_, actions) = run_with_actions(&mut control, &mut disk, 5_101, 20_000);
    let talks = |action: &Action| {
        matches!(
            action,
            Action::Send {
                to: OTHER,
                message: PeerMessage::Sync(_) | PeerMessage::Lease(_),
                ..
            }
        )
    };
    assert!(
        !actions.iter().any(talks),
        "nothing of its state concerns the other node"
    );
    assert!(control.has_quorum(at(25_101).time) && control.leases().voters().contains(ME));
    control.handle_event(Event::PeerDown { node: OTHER }, at(25_200));
    assert!(control.warnings().is_empty());
}

#[test]
fn a_worker_without_managers_follows_a_restored_backup() {
    // A worker that hears no manager any more.
    let mut boot = boot(NodeStatus::default());
    boot.me = NodeId(2);
    boot.leases = None;
    boot.granted = RoleGrant::first(Role::Worker);
    let mut control = Control::new(boot, at(0));
    let mut disk = Disk::default();
    run(&mut control, &mut disk, 0, 1_000);
    connect_restored(&mut control, 1_000);
    assert_eq!(
        control.store().lineage_id(),
        0,
        "it may hear the others in a moment"
    );
    run(&mut control, &mut disk, 1_001, 12_000);
    connect_restored(&mut control, 13_100);
    assert_ne!(control.store().lineage_id(), 0);
    assert_eq!(
        control.store().cluster().map(|cluster| cluster.id),
        Some(ClusterId(1))
    );
}
