//! The reasons that users and the log get for a replacement.

use super::*;

type Event = fn(&mut World, u128);

fn reason_of(world: &World, id: TaskId) -> &str {
    let slot = &world.slots[&SlotName::Replica(1)];
    slot.reason(slot.tasks.iter().find(|task| task.id == id).unwrap())
}

/// Returns a world with one running task, the task's ID and its node.
fn with_one_task() -> (World, TaskId, u128) {
    let mut world = World::new(2, &spec(1, "a", ""));
    world.settle();
    let (id, node) = (world.current()[0].1.id, world.nodes_used()[0]);
    (world, id, node)
}

#[test]
fn a_task_says_why_it_is_replaced_and_how_long_it_is_kept() {
    let events: [(Event, Reason, &str); 3] = [
        (
            |world, node| world.set_failed(node, true),
            Reason::NodeLost,
            "runs",
        ),
        (
            |world, node| world.set_availability(node, Availability::Drain),
            Reason::Evicted(Eviction::Drain),
            "is ready to start",
        ),
        (
            |world, _| world.set(&spec(1, "b", "")),
            Reason::Outdated,
            "is ready to start",
        ),
    ];

    for (event, reason, until) in events {
        let (mut world, task, node) = with_one_task();
        event(&mut world, node);
        assert_eq!(world.plan().stopped, []);
        assert_eq!(
            reason_of(&world, task),
            format!("{reason}; kept until its successor {until}")
        );

        world.agents();
        let plan = world.plan();
        assert_eq!(reason_of(&world, task), reason.to_string());
        assert_eq!(
            plan.stopped,
            [Stopped {
                task,
                node: Some(NodeId(node)),
                reason
            }]
        );
    }
}

#[test]
fn a_task_that_stays_after_all_has_no_reason_left() {
    let (mut world, task, node) = with_one_task();
    world.set_availability(node, Availability::Drain);
    world.plan();

    world.set_availability(node, Availability::Active);
    assert_eq!(world.plan().stopped[0].reason, Reason::Cancelled);
    assert_eq!(reason_of(&world, task), "");
}

#[test]
fn an_update_is_no_error_of_the_old_task() {
    let (mut world, ..) = with_one_task();
    world.set(&spec(1, "b", ""));
    world.settle();
    assert_eq!(world.slots[&SlotName::Replica(1)].tasks[1].note, "");
}

#[test]
fn reasons_leave_with_the_history() {
    let (mut world, ..) = with_one_task();
    for version in 0..20 {
        world.set(&spec(1, &format!("v{version}"), ""));
        world.settle_and_wait(5);
    }

    let slot = &world.slots[&SlotName::Replica(1)];
    assert_eq!(slot.reasons.len(), slot.tasks.len() - 1);
}

#[test]
fn an_update_leaves_the_other_replica_alone_while_a_lost_one_is_replaced() {
    let mut world = World::new(3, &spec(2, "a", ""));
    world.settle();
    let lost = world.current()[0].1.node.unwrap();
    world.set_failed(lost.0, true);
    world.plan();

    let before = world.slots[&SlotName::Replica(2)].clone();
    world.set(&spec(2, "b", ""));
    world.plan();
    assert_eq!(world.slots[&SlotName::Replica(2)], before);

    world.settle_and_wait(10);
    assert_eq!(world.images(), ["b", "b"]);
}

#[test]
fn an_update_does_not_complete_on_the_last_report_of_a_silent_node() {
    for (has_crashed, want) in [(false, UpdateState::Completed), (true, UpdateState::Paused)] {
        let (mut world, _, node) = with_one_task();
        world.set(&spec(1, "b", ""));
        world.settle();

        world.cluster.nodes.get_mut(&NodeId(node)).unwrap().ready = false;
        world.pass(Duration::from_secs(20));
        world.settle();
        assert_eq!(world.update_state(), Some(UpdateState::Updating));

        if has_crashed {
            world.end(1, TaskState::Failed, "exit 1");
        }
        world.cluster.nodes.get_mut(&NodeId(node)).unwrap().ready = true;
        world.settle();
        assert_eq!(world.update_state(), Some(want));
    }
}
