//! Nodes that return before their tasks' replacements run, and nodes that report that they cannot work.

use shoal_protocol::value::UnfitnessKind;

use super::node_loss::with_label;
use super::*;

const NO_RESTART: &str = r#","RestartPolicy":{"Condition":"none"}"#;

/// Returns a world of two nodes with one replica, the replica's task and its node.
fn one_replica(spec: &str) -> (World, TaskId, u128) {
    let mut world = World::new(2, spec);
    world.settle();
    let (task, node) = (world.current()[0].1.id, world.nodes_used()[0]);
    (world, task, node)
}

fn current_ids(world: &World) -> Vec<TaskId> {
    world.current().iter().map(|(_, task)| task.id).collect()
}

fn set_unfit(world: &mut World, node: u128, kind: Option<UnfitnessKind>) {
    world.cluster.nodes.get_mut(&NodeId(node)).unwrap().unfit = kind;
}

#[test]
fn a_task_that_was_resumed_still_ends_by_its_restart_policy() {
    let (mut world, original, node) = one_replica(&spec(1, "a", NO_RESTART));
    world.set_failed(node, true);
    world.plan();
    world.set_failed(node, false);
    world.plan();
    assert_eq!(current_ids(&world), [original]);

    world.settle();
    world.end(1, TaskState::Complete, "");
    world.settle_and_wait(5);
    assert_eq!(current_ids(&world), []);
}

#[test]
fn a_replacement_that_may_not_be_restarted_is_the_last_one() {
    let (mut world, _, node) = one_replica(&spec(1, "a", NO_RESTART));
    world.set_failed(node, true);
    world.plan();
    world.end(1, TaskState::Failed, "");
    world.settle_and_wait(5);
    assert_eq!(current_ids(&world), []);
}

#[test]
fn the_original_outlasts_replacements_that_cannot_start() {
    let (mut world, original, node) = one_replica(&spec(1, "a", ""));
    world.cut_off = Some(NodeId(3 - node));
    world.set_failed(node, true);
    world.settle_and_wait(4);
    world.set_failed(node, false);
    world.settle_and_wait(4);
    assert_eq!(current_ids(&world), [original]);
}

#[test]
fn a_task_with_data_is_not_resumed_once_it_was_replaced() {
    let mut world = World::new(2, &with_label(1, "a", "shoal.patience", "0s"));
    world.keeps_data = true;
    world.settle();
    let node = world.nodes_used()[0];
    world.set_failed(node, true);
    world.plan();
    assert_eq!(world.nodes_used(), [3 - node]);
}

#[test]
fn the_successor_of_a_task_on_an_unfit_node_starts_first_unless_the_node_shuts_down() {
    for (kind, desired) in [
        (UnfitnessKind::DiskFailed, TaskState::Running),
        (UnfitnessKind::ShuttingDown, TaskState::Ready),
    ] {
        let (mut world, original, node) = one_replica(&spec(1, "a", ""));
        set_unfit(&mut world, node, Some(kind));
        world.plan();
        let tasks = world.current();
        assert_eq!((tasks[0].1.desired, tasks[1].1.id), (desired, original));

        set_unfit(&mut world, node, None);
        world.plan();
        assert_eq!(current_ids(&world), [original], "the node has recovered");
    }
}

#[test]
fn a_task_that_waits_for_its_node_stays_on_an_unfit_one() {
    let (mut world, task, node) = one_replica(&with_label(1, "a", "shoal.on-node-loss", "wait"));
    set_unfit(&mut world, node, Some(UnfitnessKind::DiskFailed));
    world.settle();
    assert_eq!(current_ids(&world), [task]);
}

#[test]
fn a_full_disk_takes_jobs_and_nothing_else() {
    let job = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"a"}},"Mode":{"ReplicatedJob":{}}}"#;
    for (spec, is_placed) in [(job, true), (&spec(1, "a", ""), false)] {
        let mut world = World::new(1, spec);
        set_unfit(&mut world, 1, Some(UnfitnessKind::DiskFull));
        world.plan();
        assert_eq!(world.current()[0].1.node.is_some(), is_placed, "{spec}");
    }
}

#[test]
fn a_replacement_that_failed_does_not_finish_the_slot_of_a_resumed_task() {
    let (mut world, original, node) = one_replica(&spec(1, "a", ""));
    world.set_failed(node, true);
    world.plan();
    world.end(1, TaskState::Failed, "");
    world.set_failed(node, false);
    world.cluster.nodes.get_mut(&NodeId(node)).unwrap().suspect = true;
    world.settle_and_wait(3);
    assert_eq!(world.slots[&SlotName::Replica(1)].tasks[0].id, original);
}
