//! Data without a record: directories of a node, and volumes that are named after their slot.

use shoal_protocol::spec::image_volumes::Owner;

use super::locality::with_volume;
use super::node_loss::with_label;
use super::*;

pub(super) fn with_directory(replicas: u32, label: &str, value: &str) -> String {
    let mounts = r#""Mounts":[{"Type":"bind","Source":"/srv/pg","Target":"/data"}],"Image""#;
    with_label(replicas, "a", label, value).replace(r#""Image""#, mounts)
}

/// Returns a new cluster of three nodes, in which the tasks of a service keep data.
fn settled(spec: &str) -> World {
    let mut world = World::new(3, spec);
    (world.keeps_data, world.waits_for_data) = (true, true);
    world.settle();
    world
}

impl World {
    fn remove_node(&mut self, node: u128) {
        self.cluster.nodes.remove(&NodeId(node));
        self.reports.retain(|(of, _), _| *of != NodeId(node));
        self.settle();
    }

    fn notes(&self) -> String {
        let tasks = self.current();
        tasks.iter().map(|(_, task)| task.note.as_str()).collect()
    }
}

#[test]
fn the_only_replica_that_writes_to_a_directory_stays_on_its_drained_node() {
    let mut world = settled(&with_directory(1, "a", "b"));
    world.set_availability(1, Availability::Drain);
    world.settle();
    let why = "its data is in /srv/pg on node n1, which cannot run it now";
    assert!(world.notes().contains(why), "{}", world.notes());
    assert_eq!(world.nodes_used(), [1]);

    // As 'shoal service move' does: it names the node, and replaces the task.
    world.set(&with_directory(1, "shoal.node", "n3").replace(r#""Image":"a""#, r#""Image":"b""#));
    world.settle();
    assert_eq!(world.nodes_used(), [3]);
}

#[test]
fn other_services_with_a_directory_leave_a_drained_node() {
    for spec in [
        with_directory(2, "a", "b"),
        with_directory(1, "shoal.on-node-loss", "wait"),
        with_directory(1, "shoal.on-node-loss", "reschedule"),
    ] {
        let mut world = settled(&spec);
        world.set_availability(1, Availability::Drain);
        world.settle();
        assert!(!world.nodes_used().contains(&1), "{spec}");
    }
}

#[test]
fn a_directory_is_remembered_without_the_reports_of_its_node() {
    let mut world = settled(&with_directory(1, "a", "b"));
    world.set_failed(1, true);
    world.reports.clear(); // as after a restart of all managers
    world.settle();
    assert!(
        world
            .notes()
            .contains("waiting for its node until it returns"),
        "{}",
        world.notes()
    );

    world.remove_node(1);
    assert!(
        world.notes().contains("has left the cluster"),
        "{}",
        world.notes()
    );
}

#[test]
fn a_replica_waits_for_the_volume_of_its_slot_after_its_node_was_removed() {
    let mut world = settled(&with_volume(2, "a", "db-{{.Task.Slot}}", ""));
    world.set_volumes(1, &["db-1"]);
    world.set_volumes(2, &["db-2"]);
    world.remove_node(1);
    assert!(
        world.notes().contains("with its volume db-1"),
        "{}",
        world.notes()
    );

    world.set_volumes(3, &["db-1"]);
    world.settle();
    assert_eq!(world.nodes_used(), [2, 3]);
}

#[test]
fn a_replica_with_the_volume_of_any_node_is_replaced_after_its_node_was_removed() {
    let mut world = settled(&with_volume(2, "a", "cache", ""));
    world.set_volumes(1, &["cache"]);
    world.set_volumes(2, &["cache"]);
    world.remove_node(1);
    assert_eq!(world.nodes_used(), [2, 3]);
}

#[test]
fn a_task_goes_to_the_volumes_of_its_image_but_leaves_their_dead_node() {
    let mut world = World::new(3, &with_label(0, "a", "shoal.image-volumes", "keep"));
    world.waits_for_data = true;
    let volume = Owner::of(SERVICE, "web", &BTreeMap::new()).volume("/data");
    world.set_volumes(3, &[&volume]);
    for image in ["a", "b"] {
        world.set(&with_label(1, image, "shoal.image-volumes", "keep"));
        world.settle_and_wait(3);
        assert_eq!(world.nodes_used(), [3], "image {image}");
    }

    world.set_failed(3, true);
    world.settle();
    assert_eq!(world.nodes_used(), [1]);
}

#[test]
fn scaling_back_removes_the_replica_that_got_an_empty_volume_unless_that_was_asked_for() {
    for (label, value, want) in [
        ("a", "b", [1, 2, 3]),
        ("shoal.volumes", "per-replica", [1, 2, 4]),
    ] {
        let spec = |replicas: u32| {
            let mounts = r#""Mounts":[{"Type":"volume","Source":"db","Target":"/data"}],"Image""#;
            with_label(replicas, "a", label, value).replace(r#""Image""#, mounts)
        };
        let mut world = World::new(2, &spec(3));
        world.set_failed(2, true);
        world.settle();

        world.set_failed(2, false);
        world.set(&spec(4));
        world.settle();
        assert_eq!(world.nodes_used(), [1, 1, 1, 2], "{value}");

        world.set(&spec(3));
        world.settle();
        assert_eq!(world.numbers(), want, "{value}");
    }
}

#[test]
fn a_single_writer_is_updated_stop_first_unless_it_is_marked_as_shared() {
    for (label, overlaps) in [("per-replica", false), ("shared", true)] {
        let start_first = |image: &str| {
            let spec = with_label(1, image, "shoal.volumes", label);
            let mounts = r#""Mounts":[{"Type":"volume","Source":"db","Target":"/data"}],"Image""#;
            let order = r#""UpdateConfig":{"Order":"start-first"},"Name""#;
            spec.replace(r#""Image""#, mounts)
                .replacen(r#""Name""#, order, 1)
        };
        let mut world = settled(&start_first("a"));

        world.set(&start_first("b"));
        world.plan();
        let tasks = world.current();
        let running = tasks
            .iter()
            .filter(|(_, task)| task.desired == TaskState::Running);
        assert_eq!(running.count() == 2, overlaps, "{label}");

        world.settle_and_wait(3);
        assert_eq!(world.images(), ["b"], "{label}");
    }
}
