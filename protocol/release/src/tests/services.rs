use std::assert_matches;

use super::*;

/// Returns a release that has written a new version of its only service.
fn updating(more: &[(&str, Value)]) -> World {
    let mut world = World::new(&[spec("app", "1", more)]);
    world.change(spec("app", "2", more));
    world.run(2);
    world
}

#[test]
fn a_failed_update_is_no_success_although_the_old_tasks_run() {
    for (state, want) in [
        (UpdateState::Paused, Failure::UpdatePaused(String::new())),
        (
            UpdateState::RollbackStarted,
            Failure::RolledBack(String::new()),
        ),
        (
            UpdateState::RollbackCompleted,
            Failure::RolledBack(String::new()),
        ),
    ] {
        let mut world = updating(&[]);
        world.set("app", TaskState::Running, Some(state));
        assert_eq!(failure(&world.fails_after(0)), &want);
    }
}

#[test]
fn each_blocker_has_its_deadline() {
    for (state, blocker, seconds) in [
        (TaskState::Pending, Some(Blocker::NoSuitableNode), 10),
        (TaskState::Pending, Some(Blocker::Data), 120),
        (TaskState::Starting, Some(Blocker::NotListening), 120),
        (TaskState::Running, Some(Blocker::StaleReport), 120),
        (TaskState::Preparing, Some(Blocker::Pull), 12 * 3600),
    ] {
        let mut world = updating(&[]);
        world.set("app", state, Some(UpdateState::Updating)).blocker = blocker;
        world.fails_after(seconds - 2);
    }
}

#[test]
fn a_task_that_never_gets_healthy_ends_the_wait() {
    let mut world = updating(&[]);
    world.set("app", TaskState::Starting, Some(UpdateState::Updating));
    assert_matches!(world.run(30 * 60), Action::Wait(_));

    let Action::Undo(causes, _) = world.run(10 * 60) else {
        panic!("it still waits");
    };
    assert_matches!(failure(&causes[0]), Failure::NoProgress { .. });
}

#[test]
fn a_timeout_does_not_cut_the_watch_short() {
    let mut world = World::new(&[site("web", "1")]);
    world.plan.timeout = Some(Duration::from_secs(5));
    world.change(site("web", "2"));
    world.run(2);

    world.service("web").is_guarded = true;
    world.set("web", TaskState::Running, Some(UpdateState::Updating));
    assert_matches!(world.run(30), Action::Wait(_));

    world.complete("web");
    world.succeeds();
}

#[test]
fn three_crashes_in_a_slot_fail_a_service_without_an_update() {
    let mut world = updating(&[]);
    world.set("app", TaskState::Starting, None);
    for attempt in 0..3 {
        assert_matches!(world.run(5), Action::Wait(_), "{attempt}");
        world
            .service("app")
            .tasks
            .push(task(&attempt.to_string(), TaskState::Failed));
    }
    assert_matches!(failure(&world.fails_after(0)), Failure::CrashLoop(_));
}

#[test]
fn an_exit_with_0_fails_only_after_a_predecessor_that_kept_running() {
    let more = [("/TaskTemplate/RestartPolicy/Condition", json!("on-failure"))];
    let mut world = updating(&more);
    world.set("app", TaskState::Complete, Some(UpdateState::Completed));
    assert_eq!(failure(&world.fails_after(0)), &Failure::Exited);

    let mut world = World::new(&[spec("app", "1", &more)]);
    world.set("app", TaskState::Complete, None);
    world.change(spec("app", "2", &more));
    world.run(2);
    world.set("app", TaskState::Complete, Some(UpdateState::Completed));
    world.succeeds();
}

#[test]
fn a_crash_counts_while_another_service_is_waited_for() {
    let mut world = World::new(&[server("app", "1"), server("worker", "1")]);
    world.change(server("app", "2"));
    world.change(server("worker", "2"));
    world.run(3);
    world.complete("app");
    world.run(40);

    world
        .service("app")
        .tasks
        .push(task("crashed", TaskState::Failed));
    assert_matches!(failure(&world.fails_after(0)), Failure::Crashed(_));
}

#[test]
fn a_job_ends_with_its_work() {
    let more = [("/Mode", json!({"ReplicatedJob": {"TotalCompletions": 1}}))];
    let mut world = updating(&more);
    world.set("app", TaskState::Running, None);
    assert_matches!(world.run(3600), Action::Wait(_));
    world.set("app", TaskState::Complete, None);
    world.succeeds();

    let mut world = updating(&more);
    world.set("app", TaskState::Failed, None);
    assert_matches!(
        failure(&world.fails_after(0)),
        Failure::Job { failed: 1, .. }
    );
}

#[test]
fn a_lost_connection_is_no_verdict() {
    let mut world = updating(&[]);
    world
        .set("app", TaskState::Pending, Some(UpdateState::Updating))
        .blocker = Some(Blocker::NoSuitableNode);
    world.run(5);

    world.states.has_quorum = false;
    assert_eq!(world.run(100), Action::Wait(Wait::Cluster));

    // The task's ten seconds are not over.
    world.states.has_quorum = true;
    assert_matches!(world.run(2), Action::Wait(Wait::Service(_)));
}

#[test]
fn a_worker_is_watched_as_long_as_a_site() {
    let watched = || {
        let mut world = updating(&[]);
        world.service("app").is_worker = true;
        world.complete("app");
        assert_eq!(world.run(20), Action::Wait(Wait::Watch("app".to_owned())));
        world
    };
    watched().succeeds();

    let mut world = watched();
    world
        .service("app")
        .tasks
        .push(task("crashed", TaskState::Failed));
    assert_matches!(failure(&world.fails_after(0)), Failure::Crashed(_));
}

#[test]
fn an_unchanged_service_may_crash_once_but_has_to_recover() {
    let disturbed = || {
        let mut world = World::new(&[server("queue", "1"), server("worker", "1")]);
        world.change(server("queue", "2"));
        world.run(3);

        world.complete("queue");
        world.set("worker", TaskState::Failed, Some(UpdateState::Completed));
        assert_eq!(
            world.run(5),
            Action::Wait(Wait::Service("worker".to_owned()))
        );
        world
    };

    let mut world = disturbed();
    world
        .service("worker")
        .tasks
        .insert(0, task("restarted", TaskState::Running));
    assert_matches!(world.run(3), Action::Wait(_));
    world.succeeds();

    let mut world = disturbed();
    for attempt in 0..3 {
        assert_matches!(world.run(5), Action::Wait(_), "{attempt}");
        world
            .service("worker")
            .tasks
            .push(task(&attempt.to_string(), TaskState::Failed));
    }
    assert_matches!(world.run(5), Action::Undo(..));
}

#[test]
fn a_published_port_has_to_keep_a_listener() {
    let publishing = |target: u16| {
        let mut spec = server("app", "1");
        let port = json!({"Protocol": "tcp", "PublishedPort": 8080, "TargetPort": target});
        spec.endpoint_spec.ports = vec![serde_json::from_value(port).unwrap()];
        spec
    };
    let listening = |ports: &[u16]| {
        let mut world = World::new(&[publishing(80)]);
        world.change(publishing(8000));
        world.run(2);
        world
            .set("app", TaskState::Running, Some(UpdateState::Completed))
            .ports = ports.iter().copied().collect();
        world
    };

    assert_matches!(
        failure(&listening(&[80]).fails_after(0)),
        Failure::WrongTarget { former: 80, .. }
    );
    for ports in [&[][..], &[8000], &[80, 8000]] {
        listening(ports).succeeds();
    }
}

#[test]
fn a_worker_that_is_added_to_a_stack_is_watched_too() {
    let mut world = World::new(&[]);
    let spec = server("worker", "1");
    world.plan.steps.push(Step {
        spec: spec.clone(),
        change: Change::Create,
        ..Step::default()
    });
    world.plan.members.push(Member {
        name: spec.name.clone(),
        previous: None,
        on_failure: OnFailure::Return,
    });
    assert_matches!(world.step(), Action::Perform(_));

    world.response = Some(Response::Done);
    world.states.services.push(ServiceState {
        spec,
        is_worker: true,
        tasks: vec![task("new", TaskState::Running)],
        ..ServiceState::default()
    });
    assert_eq!(
        world.run(25),
        Action::Wait(Wait::Watch("worker".to_owned()))
    );
    world.succeeds();
}
