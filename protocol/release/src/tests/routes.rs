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
fn a_route_that_failed_before_counts_only_if_its_site_changes() {
    let mut world = World::new(&[server("app", "1"), site("front", "1")]);
    world.plan.routes.worked.clear();
    world.route = CheckOutcome::Failed;
    world.succeeds();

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
