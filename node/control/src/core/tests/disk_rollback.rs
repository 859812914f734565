//! Tests of a node whose disk was rolled back or cloned.

use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::value::{NodeStatus, Value};
use shoal_protocol::{Key, NodeId, Stamp};

use crate::core::testing::{Disk, ME, at, boot, run};
use crate::core::{Control, Event};
use crate::state::stale_state::disk_rollback::INCARNATION_INTERVAL;
use crate::state::stale_state::disk_trust::DiskTrust;
use crate::state::store::Store;

const OTHER: NodeId = NodeId(2);

/// Returns one of three voters, started for the fifth time and connected to another one.
fn voter() -> Control {
    let mut boot = boot(NodeStatus::default());
    boot.restarted = true;
    boot.incarnation = 5;
    let leases = boot.leases.as_mut().unwrap();
    leases.voters = VoterSet {
        version: 2,
        members: vec![ME, OTHER, NodeId(3)],
        previous: vec![ME],
    };
    leases.ready = 2;
    let mut control = Control::new(boot, at(0));
    control.handle_event(
        Event::PeerUp {
            node: OTHER,
            granted: RoleGrant::first(Role::Manager),
        },
        at(1),
    );
    control
}

/// Has the other voter send a status of this node.
fn receive_status(control: &mut Control, epoch: u64, seq: u64) {
    let status = NodeStatus {
        hostname: "copy".to_owned(),
        ..NodeStatus::default()
    };
    let stamp = Stamp {
        lineage: 0,
        epoch,
        seq,
    };
    let record = Store::seal(
        Key::NodeStatus(ME),
        stamp,
        ME,
        Some(&Value::NodeStatus(status)),
    )
    .unwrap();
    control.handle_event(
        Event::Message {
            from: OTHER,
            message: PeerMessage::Delta(vec![record]),
        },
        at(10),
    );
}

fn state(control: &Control) -> (DiskTrust, u64, u64) {
    let reported = control.store().stamp(&Key::NodeStatus(ME)).unwrap();
    (
        control.leadership.leases().disk_trust(),
        control.status.incarnation(),
        reported.epoch,
    )
}

#[test]
fn a_restarted_voter_votes_once_it_knows_that_it_forgot_nothing() {
    let mut control = voter();
    assert_eq!(state(&control), (DiskTrust::Unverified, 5, 5));
    assert!(!control.leadership.leases().is_ready());
    receive_status(&mut control, 4, 99);
    assert_eq!(
        state(&control),
        (DiskTrust::Unverified, 5, 5),
        "that was an earlier start"
    );
    control.catch_up.set_synced();
    run(&mut control, &mut Disk::default(), 20, 200);
    assert_eq!(state(&control), (DiskTrust::Trusted, 5, 5));
    assert!(
        control.leadership.leases().is_ready() && control.warnings().is_empty(),
        "{:?}",
        control.warnings()
    );
}

#[test]
fn a_start_that_was_forgotten_is_noticed_even_if_it_had_the_same_number() {
    for (epoch, seq, want) in [(5, 1, 6), (5, 700, 6), (9, 1, 10)] {
        let mut control = voter();
        receive_status(&mut control, epoch, seq);
        assert_eq!(
            state(&control),
            (DiskTrust::RolledBack, want, want),
            "{epoch}.{seq}"
        );
        receive_status(&mut control, epoch + 3, seq);
        assert_eq!(
            state(&control),
            (DiskTrust::RolledBack, epoch + 4, epoch + 4),
            "another node knew of a later one"
        );
        control.catch_up.set_synced();
        run(&mut control, &mut Disk::default(), 20, 200);
        assert!(
            !control.leadership.leases().is_ready(),
            "no new voters were chosen yet"
        );
        assert!(
            control.warnings().join(" ").contains("earlier copy"),
            "{:?}",
            control.warnings()
        );
    }
}

#[test]
fn another_machine_with_the_same_identity_is_named() {
    let mut control = voter();
    control.catch_up.set_synced();
    run(&mut control, &mut Disk::default(), 20, 200);
    receive_status(&mut control, 6, 0);
    assert_eq!(
        state(&control),
        (DiskTrust::RolledBack, 7, 7),
        "a copy was started"
    );
    receive_status(&mut control, 8, 1);
    assert_eq!(
        state(&control),
        (DiskTrust::Cloned, 7, 8),
        "it answers, so it runs"
    );
    assert!(
        control.warnings().join(" ").contains("on copy:"),
        "{:?}",
        control.warnings()
    );
    receive_status(&mut control, 9, 1);
    assert_eq!(
        state(&control),
        (DiskTrust::Cloned, 7, 9),
        "it has the last word"
    );
}

#[test]
fn a_voter_increments_its_incarnation_periodically() {
    let mut control = crate::core::testing::single_manager(NodeStatus::default());
    let mut disk = Disk::default();
    run(&mut control, &mut disk, 0, 4_000);
    assert_eq!(state(&control).1, 1);
    let later = INCARNATION_INTERVAL.as_millis() as u64;
    run(&mut control, &mut disk, later, 300);
    assert_eq!(state(&control), (DiskTrust::Trusted, 2, 2));
}
