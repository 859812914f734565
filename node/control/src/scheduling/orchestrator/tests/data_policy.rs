//! The cluster's rule for tasks with data, and volumes that several tasks share.

use super::locality::with_volume;
use super::*;

fn labelled(replicas: u32, label: &str) -> String {
    with_volume(replicas, "a", "db", "")
        .replace(r#""Labels":{"#, &format!(r#""Labels":{{{label},"#))
}

#[test]
fn a_task_with_data_waits_for_its_node_unless_its_service_says_otherwise() {
    for (name, label, keeps_data, waits_for_data, want) in [
        ("a new cluster", r#""a":"b""#, true, true, 1),
        ("without data", r#""a":"b""#, false, true, 2),
        (
            "the service's policy",
            r#""shoal.on-node-loss":"reschedule""#,
            true,
            true,
            2,
        ),
        (
            "the service's patience",
            r#""shoal.patience":"5s""#,
            true,
            true,
            2,
        ),
        ("a cluster of 0.2", r#""a":"b""#, true, false, 2),
    ] {
        let mut world = World::new(3, &labelled(1, label));
        (world.keeps_data, world.waits_for_data) = (keeps_data, waits_for_data);
        world.settle();
        world.set_failed(1, true);
        world.settle();
        world.pass(Duration::from_hours(1));
        world.settle();
        assert_eq!(world.nodes_used(), [want], "{name}");
    }
}

#[test]
fn a_task_does_not_go_back_to_an_older_copy_when_its_node_is_lost() {
    let mut world = World::new(3, &with_volume(1, "a", "db", ""));
    world.keeps_data = true;
    world.settle();
    world.set_volumes(1, &["db"]);
    world.set_volumes(2, &["db"]);
    world.set_failed(1, true);
    world.settle();
    world.pass(Duration::from_hours(1));
    world.settle();
    let task = world.current()[0].1.clone();
    let why = "several nodes have its volumes: n1, n2; choose one with 'shoal service move'";
    assert_eq!((task.node, &*task.note), (None, why));
    world.set_failed(1, false);
    world.settle();
    assert_eq!(world.nodes_used(), [1]);
}

#[test]
fn replicas_that_share_their_volume_run_on_one_node() {
    let mut world = World::new(3, &labelled(3, r#""shoal.volumes":"shared""#));
    world.keeps_data = true;
    world.settle();
    world.set_volumes(1, &["db"]);
    world.set(&labelled(5, r#""shoal.volumes":"shared""#));
    world.settle();
    let nodes: Vec<_> = world.current().iter().map(|(_, task)| task.node).collect();
    assert_eq!(nodes, [Some(NodeId(1)); 5]);
}

#[test]
fn a_service_follows_an_older_one_that_mounts_its_volume() {
    let mut world = World::new(3, &with_volume(1, "a", "db", ""));
    world.sharers.unplanned = Some("app".to_owned());
    world.plan();
    assert_eq!(
        world.current()[0].1.note,
        "waiting for app, with which it shares a volume, to get a node"
    );
    assert!(world.wake.is_some());
    world.sharers = VolumeSharers {
        nodes: BTreeMap::from([(NodeId(3), "app".to_owned())]),
        unplanned: None,
        pin: None,
    };
    world.set_availability(3, Availability::Pause);
    world.settle();
    assert_eq!(
        world.current()[0].1.note,
        "waiting for capacity on node n3, where it shares a volume with app"
    );
    world.set_availability(3, Availability::Active);
    world.settle();
    assert_eq!(world.nodes_used(), [3]);
}
