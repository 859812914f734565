use shoal_protocol::docker_api::DataCopy;

use super::*;
use crate::written::Written;

fn phase(world: &World) -> Phase {
    world.rollout.as_ref().unwrap().phase()
}

/// Returns a stack whose migration still runs, and a plan that changes its application.
fn migrating(purpose: Purpose) -> World {
    let mut world = World::new(&[migration("1"), server("app", "1")]);
    world.change(server("app", "2"));
    "migration".clone_into(&mut world.service("migrate").tasks[0].id);
    world.plan.purpose = purpose;
    world
}

/// Lets a plan take over a service whose new version is being watched.
fn inherit(world: &mut World, name: &str) {
    world
        .plan
        .inherited
        .insert(name.to_owned(), Written::new(Monitor::new(Intent::Update)));
    world.plan.members.push(Member {
        name: name.to_owned(),
        previous: Some(server(name, "0")),
        on_failure: OnFailure::ReturnIfStateless,
    });
    world.service(name).update = Some(UpdateState::Updating);
}

#[test]
fn a_rollout_passes_through_its_phases_in_order() {
    let mut world = migrating(Purpose::Deployment);
    assert_eq!(
        world.run(600),
        Action::Wait(Wait::Migration("migrate".to_owned()))
    );
    assert_eq!((phase(&world), world.written.len()), (Phase::Waiting, 0));

    // Its next attempt is not waited for.
    world.set("migrate", TaskState::Running, None);
    world.run(1);
    assert_eq!(phase(&world), Phase::Writing);
    world.run(1);
    assert_eq!(phase(&world), Phase::Converging);

    world.complete("app");
    world.succeeds();
    assert_eq!(phase(&world), Phase::Pruning);
}

#[test]
fn the_wait_for_a_migration_ends_with_the_timeout() {
    let mut world = migrating(Purpose::Deployment);
    world.plan.timeout = Some(Duration::from_secs(60));
    assert_eq!(
        world.fails_after(60),
        Cause::Migrating("migrate".to_owned())
    );
}

#[test]
fn a_rollback_waits_only_for_a_migration_that_it_removes() {
    let mut world = migrating(Purpose::Rollback);
    world.plan.steps.remove(0);
    world.plan.pruned.push(Removal {
        name: "migrate".to_owned(),
        id: "migrate".to_owned(),
    });
    world.run(2);
    assert_eq!(world.written, ["app"]);

    world.complete("app");
    assert_eq!(
        world.run(60),
        Action::Wait(Wait::Migration("migrate".to_owned()))
    );
    world.set("migrate", TaskState::Complete, None);
    assert_matches!(world.step(), Action::Perform(Operation::Remove(_)));
}

#[test]
fn an_inherited_service_is_judged_from_the_first_phase_to_the_verdict() {
    for is_migrating in [true, false] {
        let mut world = World::new(&[migration("1"), server("api", "1"), server("app", "1")]);
        world.change(server("app", "2"));
        inherit(&mut world, "api");
        if !is_migrating {
            world.set("migrate", TaskState::Complete, None);
            world.run(2);
            world.complete("app");
        }
        assert_matches!(world.run(60), Action::Wait(_));

        world.set(
            "api",
            TaskState::Running,
            Some(UpdateState::RollbackCompleted),
        );
        let Action::Undo(causes, undo) = world.run(1) else {
            panic!("the release is not undone");
        };
        assert_eq!(causes[0].culprit().unwrap().0, "api");
        assert_eq!(undo.returning.len(), 2);
    }
}

#[test]
fn a_route_is_judged_during_a_pull() {
    for route in [CheckOutcome::Passed, CheckOutcome::Failed] {
        let mut world = World::new(&[server("app", "1"), site("front", "1")]);
        world.change(server("app", "2"));
        world.plan.pulls.push(Pull {
            service: "cron".to_owned(),
            is_required: true,
        });
        world.run(2);
        world.complete("app");
        assert_eq!(world.run(60), Action::Wait(Wait::Pull));

        world.route = route;
        if route == CheckOutcome::Failed {
            assert_matches!(world.fails_after(10), Cause::Route { .. });
        } else {
            world.pulled = Some(Ok(()));
            world.succeeds();
        }
    }
}

#[test]
fn a_service_is_judged_during_a_copy() {
    let mut world = World::new(&[server("app", "1"), server("db", "1")]);
    world.change(server("app", "2"));
    world
        .change(server("db", "2"))
        .handover
        .copies
        .push(DataCopy::default());
    assert_matches!(world.run(5), Action::Wait(Wait::Copy(0, _)));

    world.set(
        "app",
        TaskState::Running,
        Some(UpdateState::RollbackCompleted),
    );
    assert_eq!(world.fails_after(0).culprit().unwrap().0, "app");
}

#[test]
fn a_service_that_was_broken_before_does_not_hide_a_broken_site() {
    let mut world = World::new(&[
        server("worker", "1"),
        server("app", "1"),
        site("front", "1"),
    ]);
    world.set("worker", TaskState::Running, Some(UpdateState::Paused));
    world.change(server("app", "2"));
    world.run(2);
    world.complete("app");

    world.route = CheckOutcome::Unavailable;
    assert_matches!(world.run(100), Action::Undo(..));
}
