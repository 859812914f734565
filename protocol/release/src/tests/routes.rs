use std::assert_matches;

use super::*;

/// Returns a release whose new backend serves behind an unchanged front.
fn with_new_backend() -> World {
    let mut world = World::new(&[server("app", "1"), site("front", "1")]);
    world.change(server("app", "2"));
    world.run(2);
    world.complete("app");
    world
}

#[test]
fn an_unchanged_route_has_to_work_after_an_update_and_after_a_rollback() {
    for change in [Change::Update, Change::Rollback] {
        let mut world = World::new(&[server("app", "1"), site("front", "1")]);
        world.change(server("app", "2")).change = change;
        world.run(2);

        world.complete("app");
        world.route = CheckOutcome::Failed;
        assert_matches!(
            world.fails_after(10),
            Cause::Route {
                has_worked: true,
                ..
            }
        );
    }
}

#[test]
fn a_check_without_a_result_has_not_passed() {
    for outcome in [CheckOutcome::NoResult, CheckOutcome::Unavailable] {
        let mut world = with_new_backend();
        world.route = outcome;
        assert_matches!(world.fails_after(90), Cause::Route { .. });
    }
}

#[test]
fn a_route_may_fail_briefly() {
    let mut world = with_new_backend();
    world.route = CheckOutcome::Failed;
    assert_eq!(world.run(8), Action::Wait(Wait::Route(SITE.to_owned())));

    world.route = CheckOutcome::Passed;
    world.succeeds();
}

#[test]
fn a_route_that_failed_before_fails_the_release_without_undoing_it() {
    let broken = |are_all_judged| {
        let mut world = World::new(&[server("app", "1"), site("front", "1")]);
        world.plan.routes = RouteRules {
            are_all_judged,
            warms_up: true,
            ..RouteRules::default()
        };
        world.route = CheckOutcome::Failed;
        world.change(server("app", "2"));
        world.run(2);
        world.complete("app");
        world
    };

    assert_matches!(broken(true).run(15), Action::Finish(Outcome::Failed(_)));
    broken(false).succeeds();
}

#[test]
fn a_route_with_a_new_version_has_to_work_although_it_never_did() {
    let mut world = World::new(&[site("front", "1")]);
    world.plan.routes = RouteRules {
        sites: ["front".to_owned()].into(),
        ..RouteRules::default()
    };
    world.route = CheckOutcome::Failed;
    assert_matches!(
        world.fails_after(10),
        Cause::Route {
            has_worked: false,
            ..
        }
    );
}

#[test]
fn a_slow_worker_does_not_delay_the_verdict_on_a_backend() {
    let mut world = World::new(&[
        server("app", "1"),
        server("worker", "1"),
        site("front", "1"),
    ]);
    world.service("worker").is_worker = true;
    world.change(server("app", "2"));
    world.change(server("worker", "2"));
    world.run(3);

    world.complete("app");
    world.route = CheckOutcome::Failed;
    assert_matches!(world.fails_after(10), Cause::Route { .. });
}

#[test]
fn a_route_may_fail_until_all_that_it_needs_is_replaced() {
    let mut world = World::new(&[server("db", "1"), site("web", "1")]);
    world.service("db").has_data = true;
    world.change(server("db", "2"));
    world.change(site("web", "2"));
    world.route = CheckOutcome::Failed;
    world.run(3);

    world.complete("db");
    assert_eq!(
        world.run(100),
        Action::Wait(Wait::Service("web".to_owned()))
    );

    world.complete("web");
    world.route = CheckOutcome::Passed;
    world.succeeds();
}

#[test]
fn a_new_front_that_cannot_pass_does_not_delay_the_verdict_on_its_backend() {
    let mut world = World::new(&[server("app", "1"), site("front", "1")]);
    world.change(server("app", "2"));
    world.change(site("front", "2"));
    world.run(3);

    world.complete("app");
    world
        .set("front", TaskState::Running, Some(UpdateState::Updating))
        .is_serving = false;
    world.route = CheckOutcome::Failed;
    assert_matches!(world.fails_after(10), Cause::Route { .. });
}

#[test]
fn the_loss_of_an_unchanged_database_does_not_fail_a_route_at_once() {
    let mut world = World::new(&[server("db", "1"), site("web", "1")]);
    world.change(site("web", "2"));
    world.run(2);

    world.complete("web");
    world.service("db").tasks[0].blocker = Some(Blocker::StaleReport);
    world.route = CheckOutcome::Failed;
    assert_matches!(world.run(100), Action::Wait(_));

    world.service("db").tasks[0].blocker = None;
    world.route = CheckOutcome::Passed;
    world.succeeds();
}

fn with_health_check(mut spec: ServiceSpec) -> ServiceSpec {
    let check = serde_json::from_value(json!({"Test": ["CMD", "true"]})).unwrap();
    spec.task_template.container_spec.healthcheck = Some(check);
    spec
}

/// Returns a release in which `first` serves its new version, while `app` waits for a migration.
fn with_running_migration(has_data: bool) -> World {
    let mut world = World::new(&[
        server("first", "1"),
        migration("1"),
        server("app", "1"),
        site("front", "1"),
    ]);
    world.service("first").has_data = has_data;
    world.set("migrate", TaskState::Complete, None);
    world.change(server("first", "2"));
    world.change(migration("2"));
    world.change(server("app", "2")).dependencies = needs("migrate", Need::Completed);
    world.run(4);

    world.complete("first");
    world.set("migrate", TaskState::Running, None);
    world.route = CheckOutcome::Failed;
    world
}

#[test]
fn a_backend_is_judged_while_another_service_waits() {
    assert_matches!(
        with_running_migration(false).fails_after(9),
        Cause::Route { .. }
    );
}

#[test]
fn a_route_may_fail_while_a_service_waits_for_the_new_password_of_its_database() {
    assert_matches!(
        with_running_migration(true).run(100),
        Action::Wait(Wait::Dependency { .. })
    );
}

#[test]
fn a_backend_that_hangs_after_its_health_check_is_no_slow_start() {
    let mut world = World::new(&[server("app", "1"), site("front", "1")]);
    world.change(with_health_check(server("app", "2")));
    world.run(2);
    world.complete("app");
    assert!(!world.rollout.as_ref().unwrap().has_failing_route());

    world.route = CheckOutcome::Unavailable;
    world.run(1);
    assert!(
        world.rollout.as_ref().unwrap().has_failing_route(),
        "the reserve is not held"
    );
    assert_matches!(world.fails_after(9), Cause::Route { .. });
}

#[test]
fn the_last_check_waits_until_the_old_backend_has_stopped() {
    let mut world = with_new_backend();
    let old = TaskSummary {
        is_up_to_date: false,
        desired: TaskState::Shutdown,
        ..task("old", TaskState::Running)
    };
    world.service("app").tasks.push(old);
    assert_eq!(world.run(20), Action::Wait(Wait::Drain("app".to_owned())));

    world.complete("app");
    world.route = CheckOutcome::Failed;
    assert_matches!(world.fails_after(10), Cause::Route { .. });
}

#[test]
fn a_follower_is_written_only_once_the_site_has_passed() {
    let following = |route| {
        let mut world = World::new(&[
            server("app", "1"),
            site("front", "1"),
            server("worker", "1"),
        ]);
        world.service("worker").is_worker = true;
        world.change(server("app", "2"));
        world.change(server("worker", "2")).dependencies = needs("app", Need::Ready);
        world.run(5);
        assert_eq!(world.written, ["app"]);

        world.complete("app");
        world.route = route;
        world.run(15);
        world.written
    };

    assert_eq!(following(CheckOutcome::Passed), ["app", "worker"]);
    assert_eq!(following(CheckOutcome::Failed), ["app"]);
}
