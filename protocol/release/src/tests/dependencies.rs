use std::assert_matches;

use super::*;

/// Returns the release of an application that waits for a migration, which waits for an unchanged database.
fn with_migration() -> World {
    let mut world = World::new(&[server("db", "1"), migration("1"), server("app", "1")]);
    world.set("migrate", TaskState::Complete, None);
    world.change(migration("2")).dependencies = needs("db", Need::Healthy);
    world.change(server("app", "2")).dependencies = needs("migrate", Need::Completed);
    world
}

#[test]
fn a_service_waits_for_this_run_of_its_migration() {
    let mut world = with_migration();
    assert_matches!(world.run(60), Action::Wait(Wait::Dependency { .. }));
    assert_eq!(world.written, ["migrate"]);

    world.set("migrate", TaskState::Complete, None);
    world.run(2);
    world.complete("app");
    world.succeeds();
}

#[test]
fn a_stale_report_does_not_meet_a_condition() {
    let mut world = with_migration();
    world.service("db").tasks[0].blocker = Some(Blocker::StaleReport);
    world.run(60);
    assert_eq!(world.written, [""; 0]);

    world.service("db").tasks[0].blocker = None;
    world.run(1);
    assert_eq!(world.written, ["migrate"]);
}

#[test]
fn a_write_is_repeated_only_while_its_conditions_hold() {
    let mut world = with_migration();
    assert_matches!(world.step(), Action::Perform(Operation::Write(_)));
    world.response = Some(Response::Retry);
    world.service("db").tasks[0].blocker = Some(Blocker::StaleReport);
    assert_matches!(world.run(60), Action::Wait(Wait::Dependency { .. }));

    world.service("db").tasks[0].blocker = None;
    world.run(1);
    assert_eq!(world.written, ["migrate"]);
}

#[test]
fn the_outcome_of_a_migration_on_a_lost_node_is_unknown() {
    let lost = || {
        let mut world = with_migration();
        world.run(2);
        world.set("migrate", TaskState::Running, None).blocker = Some(Blocker::StaleReport);
        world
    };
    assert_eq!(failure(&lost().fails_after(118)), &Failure::OutcomeUnknown);

    // The node returns without the container.
    let mut world = lost();
    world.run(30);
    world.set("migrate", TaskState::Failed, None);
    assert_eq!(failure(&world.fails_after(0)), &Failure::OutcomeUnknown);

    // It was only cut off.
    let mut world = lost();
    world.run(30);
    world.set("migrate", TaskState::Complete, None);
    world.run(1);
    assert_eq!(world.written, ["migrate", "app"]);
}

#[test]
fn only_a_required_dependency_fails_the_release() {
    let mut world = with_migration();
    world.run(2);
    world.set("migrate", TaskState::Failed, None);
    assert_matches!(failure(&world.fails_after(0)), Failure::NotRestarted(_));
    assert_eq!(world.written, ["migrate"]);

    let mut world = with_migration();
    world.plan.steps[2].dependencies[0].is_required = false;
    world.run(2);
    world.set("migrate", TaskState::Failed, None);
    assert_matches!(world.step(), Action::Perform(Operation::Write(write)) if write.ignored.len() == 1
    );
}

#[test]
fn a_task_that_is_starting_has_started_but_is_not_healthy() {
    for (need, want) in [
        (Need::Started, 2),
        (Need::Healthy, 1),
        (Need::NewVersion, 1),
    ] {
        let mut world = World::new(&[server("db", "1"), server("app", "1")]);
        world.change(server("db", "2"));
        world.change(server("app", "2")).dependencies = needs("db", need);
        world.run(5);
        assert_eq!(world.written, ["db"]);

        world.set("db", TaskState::Starting, Some(UpdateState::Updating));
        world.run(5);
        assert_eq!(world.written.len(), want, "{need}");
    }
}
