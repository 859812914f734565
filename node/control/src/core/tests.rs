//! Tests of several parts together, through the events and actions of a node.

use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{NodeId, Time};

use super::Control;
use super::event::{Action, Event};
use super::testing::{Disk, at, run_with_actions, single_manager};

mod disk_rollback;
mod stray_lineages;

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn an_idle_node_wakes_once_for_pings_and_leases() {
    for last_activity in (5_000..6_000).step_by(130) {
        let mut control = single_manager(NodeStatus::default());
        let mut disk = Disk::default();
        run_with_actions(&mut control, &mut disk, 0, last_activity);
        control.handle_event(Event::Storage(None), at(last_activity));
        let mut wakes = 0;
        while let Time(due @ ..30_000) = control.poll_timeout() {
            // Real timers are a little late.
            control.handle_event(Event::Tick, at(due.max(last_activity) + 1));
            wakes += usize::from(due >= 20_000);
        }
        assert!(
            (19..=20).contains(&wakes),
            "{wakes} times in 10 s, after an event at {last_activity} ms"
        );
    }
}

#[test]
fn a_peer_that_connects_during_shutdown_gets_the_departure() {
    let mut control = single_manager(NodeStatus::default());
    let mut disk = Disk::default();
    let mut connect = |control: &mut Control, node, time| {
        control.handle_event(
            Event::PeerUp {
                node,
                granted: RoleGrant::first(Role::Worker),
            },
            at(time),
        );
        let is_departure = |action: &Action| matches!(action, Action::Send { to, message: PeerMessage::Departure { restarting: true }, .. } if *to == node);
        run_with_actions(control, &mut disk, time, 10)
            .1
            .iter()
            .any(is_departure)
    };
    assert!(!connect(&mut control, NodeId(2), 0));
    control.handle_event(Event::Leave { restarting: true }, at(100));
    assert!(connect(&mut control, NodeId(3), 150));
}
