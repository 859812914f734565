use std::collections::BTreeMap;

use shoal_protocol::value::{NodeObject, NodeStatus, Value};
use shoal_protocol::{Key, WallTime};

use super::*;
use crate::core::replication::replica::Replica;
use crate::core::testing::{ME, boot};

const OTHER: NodeId = NodeId(2);

/// Returns the only voter of a new cluster after it has acquired all leases, with its state.
fn elected() -> (Leadership, Store, Nodes) {
    let boot = boot(NodeStatus::default());
    let store = Replica::new(&boot).store().clone();
    let nodes = Nodes::new(ME, boot.granted, BTreeMap::new(), Time(0));
    let mut leadership = Leadership::new(&boot, Time(0));
    assert!(leadership.update_candidates(&store, &nodes, Time(0)));
    for ms in 0..100 {
        leadership.handle_lease_event(lease::Event::Tick, Time(ms));
        while let Some(action) = leadership.poll_action(1) {
            if let lease::Action::Persist { token, .. } = action {
                leadership.handle_lease_event(lease::Event::Persisted(token), Time(ms));
            }
        }
    }
    (leadership, store, nodes)
}

#[test]
fn a_lease_is_used_from_the_end_of_catching_up_until_it_is_given_back() {
    let shard = LeaseId(1);
    let (mut leadership, store, _) = elected();
    let now = Time(100);
    assert!(
        leadership.leases().held(shard, now).is_some()
            && leadership.writable_epoch(shard, &store, now).is_none()
    );
    assert_eq!(
        leadership.become_ready().len(),
        LeaseId::all().count() - 1,
        "all shards"
    );
    assert_eq!(leadership.writable_epoch(shard, &store, now), Some(1));
    assert_eq!(
        leadership.writable_epoch(shard, &store, now + lease::GRANT_DURATION),
        None,
        "it was not renewed"
    );

    assert!(
        leadership.may_propose(&store, now)
            && leadership
                .writable_epoch(LeaseId::CATALOG, &store, now)
                .is_none()
    );
    leadership.set_catalog_ready();
    assert_eq!(
        leadership.writable_epoch(LeaseId::CATALOG, &store, now),
        Some(1)
    );

    leadership.leave(now);
    while leadership.poll_action(1).is_some() {}
    assert!(LeaseId::all().all(|lease| leadership.ready_epoch(lease).is_none()));
}

#[test]
fn the_removal_of_a_demoted_manager_waits_while_it_votes() {
    let (mut leadership, mut store, nodes) = elected();
    let removal = Write::RemoveNode {
        id: OTHER,
        force: false,
    };
    let spec = r#"{"Role":"worker","Availability":"active"}"#.to_owned();
    let node = Value::Node(NodeObject {
        index: 1,
        created: WallTime(0),
        updated: WallTime(0),
        spec,
    });
    store
        .put(
            Key::Node(OTHER),
            Stamp {
                lineage: 0,
                epoch: 1,
                seq: 1,
            },
            ME,
            Some(&node),
        )
        .unwrap();
    assert!(!leadership.delays(&removal, &store, &nodes));
    let voters = leadership.voters().successor([ME, OTHER]);
    leadership.handle_lease_event(lease::Event::VotersSeen(voters), Time(100));
    assert!(leadership.delays(&removal, &store, &nodes));
    assert!(
        !leadership.delays(
            &Write::RemoveNode {
                id: ME,
                force: true
            },
            &store,
            &nodes
        ),
        "that is no worker"
    );
}
