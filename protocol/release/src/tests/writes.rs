use super::*;

/// Returns a release, and its first write.
fn writing() -> (World, ServiceWrite) {
    let mut world = World::new(&[server("app", "1")]);
    world.change(server("app", "2"));
    let Action::Perform(Operation::Write(write)) = world.step() else {
        panic!("nothing is written");
    };
    (world, *write)
}

#[test]
fn scaling_is_no_conflict_and_is_kept() {
    let (mut world, _) = writing();
    world.scale("app", 5);
    world.response = Some(Response::Retry);
    world.run(2);

    assert_eq!(world.written, ["app"]);
    assert_eq!(world.service("app").spec.tasks_at_once(), Some(5));
}

#[test]
fn another_version_overtakes_a_release_before_and_after_its_write() {
    for is_written in [false, true] {
        let (mut world, write) = writing();
        world.response = Some(Response::Retry);
        if is_written {
            world.write(&write);
        }

        let service = world.service("app");
        service.index += 1;
        service.spec = server("app", "3");
        assert_eq!(
            world.run(2),
            Action::Finish(Outcome::Overtaken("app".to_owned()))
        );
    }
}

#[test]
fn an_update_of_one_service_leaves_the_others_judged() {
    for route in [CheckOutcome::Passed, CheckOutcome::Failed] {
        let mut world = World::new(&[
            server("app", "1"),
            server("worker", "1"),
            site("front", "1"),
        ]);
        world.change(server("app", "2"));
        world.change(server("worker", "2"));
        world.run(3);
        world.complete("app");

        let worker = world.service("worker");
        worker.index += 1;
        worker.spec = server("worker", "3");
        world.route = route;

        match world.run(15) {
            Action::Undo(_, undo) if route == CheckOutcome::Failed => {
                assert_eq!(
                    undo.returning,
                    [("app".to_owned(), Some(server("app", "1")))]
                );
                assert_eq!(undo.staying, [("worker".to_owned(), Stay::Overtaken)]);
            }
            Action::Finish(Outcome::Overtaken(name)) if route == CheckOutcome::Passed => {
                assert_eq!(name, "worker");
            }
            action => panic!("{route:?}: {action:?}"),
        }
    }
}

#[test]
fn a_refused_write_fails_the_release() {
    let (mut world, _) = writing();
    world.response = Some(Response::Refused("no".to_owned()));
    assert_eq!(world.fails_after(0), Cause::Refused("no".to_owned()));
}

#[test]
fn a_service_that_a_user_removes_stays_removed() {
    for (is_in_plan, is_pruned, returning) in
        [(true, false, 1), (false, false, 1), (false, true, 2)]
    {
        let mut world = World::new(&[
            server("app", "1"),
            server("worker", "1"),
            site("front", "1"),
        ]);
        world.change(server("app", "2"));
        world.change(server("worker", "2"));
        world
            .plan
            .steps
            .retain(|step| is_in_plan || step.spec.name != "worker");
        world.run(3);
        world.complete("app");

        world
            .states
            .services
            .retain(|service| service.spec.name != "worker");
        world.pruned.extend(is_pruned.then(|| "worker".to_owned()));
        world.route = CheckOutcome::Failed;

        let Action::Undo(_, undo) = world.run(15) else {
            panic!("the release is not undone");
        };
        assert_eq!(undo.returning.len(), returning, "{undo:?}");
    }
}
