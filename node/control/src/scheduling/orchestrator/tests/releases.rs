//! The rules that hold only for the services of a stack.

use super::*;

/// Returns a spec with one replica, a label of `shoal stack`, and a restart condition.
fn of_stack(image: &str, label: &str, restart: &str) -> String {
    let policy = format!(r#","RestartPolicy":{{"Condition":"{restart}"}}"#);
    spec(1, image, &policy).replacen(r#""Name""#, &format!(r#""Labels":{{{label}}},"Name""#), 1)
}

fn migration(image: &str) -> String {
    of_stack(image, r#""shoal.stack.migration":"true""#, "none")
}

fn server(image: &str, restart: &str) -> String {
    of_stack(image, r#""shoal.update":"auto""#, restart)
}

/// Returns the spec of a service whose file has no `restart`.
fn implied(replicas: u32, image: &str) -> String {
    let labels = r#""Labels":{"shoal.stack.implied-restart":"true"},"Name""#;
    spec(replicas, image, "").replacen(r#""Name""#, labels, 1)
}

/// Ends the task of a slot with 0, and returns whether it gets a successor.
fn is_restarted(world: &mut World, number: u32) -> bool {
    world.end(number, TaskState::Complete, "");
    world.settle_and_wait(2);
    world.slots[&SlotName::Replica(number)].current().count() == 1
}

/// Returns a world with one running task, and the number of that task's node.
fn running(spec: &str) -> (World, u128) {
    let mut world = World::new(3, spec);
    world.settle();
    let node = world.nodes_used()[0];
    (world, node)
}

fn only_task(world: &World) -> SlotTask {
    let [(_, task)] = world.current()[..] else {
        panic!("{:?}", world.slots);
    };
    task.clone()
}

#[test]
fn a_drain_waits_for_a_migration() {
    let (mut world, node) = running(&migration("a"));
    let task = only_task(&world).id;
    world.set_availability(node, Availability::Drain);
    world.settle_and_wait(10);
    assert_eq!(only_task(&world).id, task);

    world.end(1, TaskState::Complete, "");
    world.settle_and_wait(10);
    assert!(world.current().is_empty(), "{:?}", world.slots);
}

#[test]
fn only_a_new_version_replaces_a_migration_on_a_lost_node() {
    let (mut world, node) = running(&migration("a"));
    let task = only_task(&world).id;
    world.set_failed(node, true);
    world.settle();
    world.pass(Duration::from_hours(1));
    world.settle();
    assert_eq!(only_task(&world).id, task);
    assert!(only_task(&world).note.contains("outcome is unknown"));

    world.set(&migration("b"));
    world.settle_and_wait(10);
    assert_eq!(world.images(), ["b"]);
}

#[test]
fn an_exit_with_0_fails_an_update_only_after_a_predecessor_that_kept_running() {
    for (has_exited, want) in [(false, Some(UpdateState::Paused)), (true, None)] {
        let (mut world, _) = running(&server("a", "on-failure"));
        if has_exited {
            world.end(1, TaskState::Complete, "");
            world.settle();
        }

        world.set(&server("b", "on-failure"));
        world.settle();
        world.end(1, TaskState::Complete, "");
        world.settle_and_wait(10);
        assert_eq!(world.update_state(), want);
    }
}

#[test]
fn a_version_is_to_blame_only_once_two_nodes_have_refused_it() {
    for (refusals, want) in [(1, UpdateState::Completed), (2, UpdateState::Paused)] {
        let (mut world, _) = running(&server("a", "any"));
        world.set(&server("b", "any"));
        for _ in 0..refusals {
            world.plan();
            world.end(1, TaskState::Rejected, "no space left on device");
            world.plan();
            world.pass(Duration::from_secs(6));
        }

        world.settle_and_wait(10);
        assert_eq!(world.update_state(), Some(want), "{:?}", world.slots);
    }
}

#[test]
fn an_implied_restart_follows_an_exit_with_0_only_after_a_long_run() {
    for (seconds, want) in [(0, false), (29, false), (30, true)] {
        let (mut world, _) = running(&implied(1, "a"));
        world.pass(Duration::from_secs(seconds));
        world.settle();
        assert_eq!(is_restarted(&mut world, 1), want, "{seconds} s");
    }
}

#[test]
fn a_task_that_has_listened_is_no_one_off_step() {
    let (mut world, _) = running(&implied(1, "a"));
    world.end(1, TaskState::Complete, "");
    for report in world.reports.values_mut() {
        report.startup = Some(shoal_protocol::value::Startup {
            ports: [6379].into(),
            seconds: 1,
        });
    }

    world.settle_and_wait(2);
    assert_eq!(world.current().len(), 1);
}

#[test]
fn a_long_run_counts_for_new_holders_later_runs_and_new_replicas() {
    let (mut world, _) = running(&implied(1, "a"));
    world.settle_and_wait(2);
    world.memory = Observations::default();
    assert!(is_restarted(&mut world, 1));

    world.set(&implied(2, "a"));
    world.settle();
    assert!(is_restarted(&mut world, 2));
}

#[test]
fn with_an_implied_restart_only_a_finished_step_may_exit_in_its_next_version() {
    for (has_exited, want) in [(false, Some(UpdateState::Paused)), (true, None)] {
        let (mut world, _) = running(&implied(1, "a"));
        if has_exited {
            assert!(!is_restarted(&mut world, 1));
        }

        world.set(&implied(1, "b"));
        world.settle();
        world.end(1, TaskState::Complete, "");
        world.settle_and_wait(10);
        assert_eq!(world.update_state(), want);
    }
}
