//! Tasks of nodes that are lost, drained, removed or no longer suitable.

use super::*;

#[test]
fn a_failed_node_is_replaced_at_once_and_told_to_stop_later() {
    let mut world = World::new(3, &spec(3, "a", ""));
    world.settle();
    world.set_failed(1, true);
    let plan = world.plan();
    assert_eq!(plan.slots.len(), 1, "in one plan");
    let (_, Some(slot)) = &plan.slots[0] else {
        panic!("the slot stays")
    };
    assert!(slot.tasks[0].node.is_some());
    assert_eq!(slot.tasks[1].desired, TaskState::Running);

    world.settle();
    let original = &world.slots[&plan.slots[0].0].tasks[1];
    assert_eq!(original.desired, TaskState::Shutdown);
    assert_eq!(original.last_seen, Some(TaskState::Running));
    assert_eq!(world.nodes_used().len(), 3);
    assert!(!world.nodes_used().contains(&1));
    world.set_failed(1, false);
    world.settle();
    assert!(
        !world.nodes_used().contains(&1),
        "what was placed elsewhere stays there"
    );
    assert_eq!(
        world
            .reports
            .values()
            .filter(|report| report.state == TaskState::Running)
            .count(),
        3
    );
}

#[test]
fn a_task_whose_replacement_finds_no_room_is_adopted_when_its_node_is_back() {
    let mut world = World::new(1, &spec(1, "a", ""));
    world.settle();
    let before = world.slots.clone();
    world.set_failed(1, true);
    world.settle();
    let pending = world.slots[&SlotName::Replica(1)].tasks[0].clone();
    assert_eq!(
        (pending.node, pending.note.as_str()),
        (None, "no suitable node (1 node not ready)")
    );
    world.set_failed(1, false);
    world.settle();
    assert_eq!(world.slots, before, "the same task continues");
}

#[test]
fn a_removed_node_and_a_drained_one_lose_their_tasks_a_paused_one_keeps_them() {
    let mut world = World::new(3, &spec(3, "a", ""));
    world.settle();
    world.set_availability(2, Availability::Pause);
    world.settle();
    assert_eq!(world.nodes_used(), [1, 2, 3]);
    world.set_availability(3, Availability::Drain);
    world.settle();
    assert_eq!(world.nodes_used(), [1, 1, 2]);
    world.cluster.nodes.remove(&NodeId(2));
    world.settle();
    assert_eq!(world.nodes_used(), [1, 1, 1]);
}

/// A service with one replica that may run next to its successor.
const START_FIRST: &str = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"a"}},"Mode":{"Replicated":{"Replicas":1}},"UpdateConfig":{"Order":"start-first"}}"#;

#[test]
fn with_start_first_a_drained_task_runs_until_its_replacement_does() {
    let states = |world: &World| -> Vec<(u128, TaskState)> {
        world
            .current()
            .iter()
            .map(|(_, task)| (task.node.unwrap().0, task.desired))
            .collect()
    };
    let drained = || {
        let mut world = World::new(2, START_FIRST);
        world.settle();
        let here = world.nodes_used()[0];
        world.set_availability(here, Availability::Drain);
        world.plan();
        assert_eq!(world.nodes_used(), [1, 2], "both are wanted");
        (world, here, 3 - here)
    };
    let (mut world, _, there) = drained();
    world.settle();
    assert_eq!(states(&world), [(there, TaskState::Running)]);
    let old = &world.slots[&SlotName::Replica(1)].tasks[1];
    assert_eq!(
        (old.desired, old.note.as_str()),
        (TaskState::Shutdown, "its node is drained")
    );

    let (mut world, here, _) = drained();
    world.pass(Duration::from_hours(1));
    assert!(
        world.plan().is_empty() && world.nodes_used().contains(&here),
        "however long that takes"
    );

    let (mut world, here, there) = drained();
    world.end(1, TaskState::Rejected, "no room after all");
    world.plan();
    assert!(
        states(&world).contains(&(here, TaskState::Running)),
        "one that was rejected is no replacement"
    );
    world.settle_and_wait(2);
    assert_eq!(states(&world), [(there, TaskState::Running)]);

    let (mut world, here, there) = drained();
    world
        .cluster
        .nodes
        .insert(NodeId(3), world.cluster.nodes[&NodeId(there)].clone());
    world.set_failed(there, true);
    world.plan();
    assert_eq!(
        world.nodes_used(),
        [here, 3],
        "nor is one whose node is lost"
    );
    world.settle();
    assert_eq!(states(&world), [(3, TaskState::Running)]);

    let (mut world, here, _) = drained();
    world.set_availability(here, Availability::Active);
    world.settle();
    assert_eq!(
        world.nodes_used().len(),
        1,
        "a drain that is taken back leaves one of them"
    );
}

/// Returns the largest number of containers that a slot may have at this moment, as far as its holder can know.
pub(super) fn at_once(world: &World) -> usize {
    let may_run = |task: &&SlotTask| {
        let Some(node) = task.node.filter(|_| world.told_to_run.contains(&task.id)) else {
            return false;
        };
        !world
            .reports
            .get(&(node, task.id))
            .is_some_and(|report| report.state.is_terminal())
    };
    world
        .slots
        .values()
        .map(|slot| slot.tasks.iter().filter(may_run).count())
        .max()
        .unwrap_or_default()
}

#[test]
fn with_stop_first_a_moved_task_ends_before_the_next_starts() {
    type Change = fn(&mut World, u128);
    let moves: [(&str, Change); 6] = [
        ("a drain", |world, here| {
            world.set_availability(here, Availability::Drain)
        }),
        ("a label", |world, here| {
            world
                .cluster
                .nodes
                .get_mut(&NodeId(here))
                .unwrap()
                .labels
                .clear()
        }),
        ("a constraint", |world, here| {
            let other = format!(
                r#","Placement":{{"Constraints":["node.labels.a==b","node.hostname!=n{here}"]}}"#
            );
            world.set(&spec(1, "a", &other));
        }),
        ("an update", |world, _| world.set(&spec(1, "b", LABELLED))),
        (
            "an update of an update that was not heard of",
            |world, _| {
                world.set(&spec(1, "b", LABELLED));
                world.plan();
                world.set(&spec(1, "c", LABELLED));
            },
        ),
        ("scaling down and up", |world, _| {
            world.set(&spec(0, "a", LABELLED));
            world.plan();
            world.set(&spec(1, "a", LABELLED));
        }),
    ];
    for (name, change) in moves {
        let mut world = World::new(3, &spec(1, "a", LABELLED));
        for node in world.cluster.nodes.values_mut() {
            node.labels.insert("a".to_owned(), "b".to_owned());
        }
        world.settle();
        let here = world.nodes_used()[0];
        world.is_slow = true;
        change(&mut world, here);
        for _ in 0..5 {
            world.plan();
            assert_eq!(at_once(&world), 1, "{name}: {:?}", world.slots);
            world.agents();
            world.pass(Duration::from_secs(30));
        }
        let is_held = |(_, task): &(SlotName, &SlotTask)| task.desired == TaskState::Ready;
        assert!(
            world.current().iter().all(is_held),
            "{name}: it takes its time to end"
        );
        world.memory = Observations::default();
        world.is_slow = false;
        for _ in 0..5 {
            world.plan();
            assert_eq!(at_once(&world), 1, "{name}: {:?}", world.slots);
            world.agents();
        }
        assert_eq!(world.current().len(), 1, "{name}");
    }
}

const LABELLED: &str = r#","Placement":{"Constraints":["node.labels.a==b"]}"#;

#[test]
fn a_node_that_falls_silent_while_its_task_is_moved_is_treated_as_any_that_fails() {
    let mut world = World::new(2, &spec(1, "a", ""));
    world.settle();
    let here = world.nodes_used()[0];
    world.is_slow = true;
    world.set_availability(here, Availability::Drain);
    world.plan();
    world.agents();
    world.plan();
    world.cluster.nodes.get_mut(&NodeId(here)).unwrap().ready = false;
    world.pass(Duration::from_secs(600));
    assert!(world.plan().is_empty(), "silence is no end");
    world.set_failed(here, true);
    world.settle();
    assert_eq!(world.nodes_used(), [3 - here]);
}

#[test]
fn a_task_on_a_drained_node_waits_for_room_elsewhere() {
    for order in ["stop-first", "start-first"] {
        let mut world = World::new(1, &START_FIRST.replace("start-first", order));
        world.settle();
        world.set_availability(1, Availability::Drain);
        world.settle();
        let slot = &world.slots[&SlotName::Replica(1)];
        assert_eq!(
            (slot.tasks[0].node, slot.tasks[1].desired),
            (None, TaskState::Running),
            "{order}"
        );
        world.set_availability(1, Availability::Active);
        world.settle();
        assert_eq!(world.current().len(), 1, "{order}: {:?}", world.slots);
    }
}

#[test]
fn a_node_that_restarts_keeps_its_tasks() {
    let mut world = World::new(2, &spec(2, "a", ""));
    world.settle();
    world.cluster.nodes.get_mut(&NodeId(1)).unwrap().ready = false;
    assert!(world.plan().is_empty());
}

#[test]
fn a_label_that_changes_moves_the_task() {
    let mut world = World::new(
        2,
        &spec(
            1,
            "a",
            r#","Placement":{"Constraints":["node.hostname==n1"]}"#,
        ),
    );
    world.settle();
    assert_eq!(world.nodes_used(), [1]);
    world.cluster.nodes.get_mut(&NodeId(1)).unwrap().hostname = "n9".to_owned();
    world.settle();
    assert_eq!(world.nodes_used(), [1], "no other node has it");
    world.cluster.nodes.get_mut(&NodeId(2)).unwrap().hostname = "n1".to_owned();
    world.settle();
    assert_eq!(world.nodes_used(), [2]);
}
