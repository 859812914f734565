use shoal_protocol::value::{Startup, Verdict};
use shoal_protocol::write::handover::Hold;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

type Failure = fn(&mut World);

/// Returns a spec with the update settings that `shoal stack` gives a new routed service.
fn guarded(replicas: u32, image: &str, more: &str) -> String {
    let settings = r#""Labels":{"shoal.update":"guarded","shoal.stack.implied-order":"true"},
        "UpdateConfig":{"Parallelism":1,"Order":"start-first","FailureAction":"rollback"},
        "RollbackConfig":{"Parallelism":1,"Order":"start-first"},"Name""#;
    spec(replicas, image, more).replacen(r#""Name""#, settings, 1)
}

/// Returns a world in which the first task of version `b` runs beside those of `a`.
fn with_canary(replicas: u32) -> World {
    let mut world = World::new(3, &guarded(replicas, "a", ""));
    world.settle();
    world.verdicts = Some(Verdicts::new());
    world.set(&guarded(replicas, "b", ""));
    world.settle();
    world
}

impl World {
    /// Gives all tasks of the present update a verdict.
    fn judge(&mut self, verdict: &Verdict) {
        let desired = self.desired.as_ref().unwrap();
        let tasks = self.slots.values().flat_map(Slot::current);
        let new = tasks.filter(|task| desired.is_updated(task) && task.node.is_some());
        self.verdicts = Some(new.map(|task| (task.id, verdict.clone())).collect());
        self.settle();
    }

    fn after(&mut self, seconds: u32) {
        self.pass(seconds * SECOND);
        self.settle();
    }

    /// Does what the holder of the catalog lease does after a failed update.
    fn restore(&mut self, spec: &str) {
        assert_eq!(self.update_state(), Some(UpdateState::RollbackStarted));
        self.verdicts = None;
        self.set(spec);
        self.desired.as_mut().unwrap().rolled_back = true;
        self.settle_and_wait(10);
        assert_eq!(self.update_state(), Some(UpdateState::RollbackCompleted));
    }

    fn update_message(&self) -> &str {
        &self.progress.as_ref().unwrap().message
    }

    fn task_ids(&self) -> Vec<TaskId> {
        self.current().iter().map(|(_, task)| task.id).collect()
    }
}

/// Like [`guarded`], but the user has not chosen the parallelism.
fn surging(replicas: u32, image: &str, more: &str) -> String {
    guarded(replicas, image, more).replace(
        r#""Labels":{"#,
        r#""Labels":{"shoal.stack.implied-parallelism":"true","#,
    )
}

/// Begins an update of such a service on three nodes.
fn with_surge(replicas: u32, more: &str) -> World {
    let mut world = World::new(3, &surging(replicas, "a", more));
    world.settle();
    world.verdicts = Some(Verdicts::new());
    world.set(&surging(replicas, "b", more));
    world.settle();
    world
}

#[test]
fn with_a_chosen_parallelism_each_pass_starts_the_next_task_and_the_watches_overlap() {
    let mut world = with_canary(3);
    world.after(60);
    for want in ["baaa", "babaa", "bababa"] {
        assert_eq!(world.images().concat(), want);
        assert!(!world.update_message().contains("watching"));
        world.judge(&Verdict::Passed);
    }

    world.after(29);
    assert_eq!(world.images().concat(), "bababa");
    assert!(
        world
            .update_message()
            .ends_with("watching the new version for 30 s")
    );

    world.after(1);
    assert_eq!(world.images().concat(), "bbb");
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn an_update_runs_one_extra_task_per_node_and_the_last_old_ones_are_the_reserve() {
    let mut world = with_surge(7, "");
    for new in [3, 6, 7, 7] {
        let images = world.images().concat();
        assert_eq!((images.matches('b').count(), images.len()), (new, 10));
        world.judge(&Verdict::Passed);
    }

    world.after(30);
    assert_eq!(world.images().concat(), "bbbbbbb");
}

#[test]
fn the_reserve_outlasts_the_watch_while_a_route_of_the_release_fails() {
    let mut world = with_surge(1, "");
    world.judge(&Verdict::Passed);
    world.has_failing_route = true;
    world.after(60);
    assert_eq!(world.images().len(), 2);

    world.has_failing_route = false;
    world.after(1);
    assert_eq!(world.images().concat(), "b");
}

#[test]
fn tasks_that_fit_only_in_place_of_their_predecessors_are_replaced_one_at_a_time() {
    let mut world = with_surge(
        3,
        r#","Resources":{"Reservations":{"MemoryBytes":700000000}}"#,
    );
    for old in [2, 1, 0] {
        assert_eq!(world.images().concat().matches('a').count(), old);
        world.judge(&Verdict::Passed);
    }

    world.after(30);
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn an_update_that_skips_its_checks_needs_no_verdict_and_no_watch() {
    let mut world = with_surge(4, "");
    world.desired.as_mut().unwrap().skips_checks = true;
    world.settle();
    assert_eq!(world.images().concat(), "bbbb");
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

/// Begins the update of one replica whose task has started in this way.
fn after_startup(ports: &[u16], seconds: u32) -> World {
    let mut world = World::new(3, &guarded(1, "a", ""));
    world.settle();
    for report in world.reports.values_mut() {
        report.startup = Some(Startup {
            ports: ports.iter().copied().collect(),
            seconds,
        });
    }
    world.verdicts = Some(Verdicts::new());
    world.set(&guarded(1, "b", ""));
    world
}

#[test]
fn a_task_gets_twice_the_time_that_its_predecessor_needed() {
    let mut world = after_startup(&[80], 120);
    world.settle();
    world.after(239);
    assert_eq!(world.update_state(), Some(UpdateState::Updating));
    world.after(1);
    assert!(world.update_message().contains("not ready after 240 s"));
}

#[test]
fn a_dependency_that_listens_on_no_port_stops_first() {
    let mut world = after_startup(&[], 0);
    world.plan();
    assert_eq!(world.current()[0].1.desired, TaskState::Ready);
}

#[test]
fn a_hold_stops_the_tasks_or_only_the_update_until_it_ends() {
    for (stops_tasks, want) in [(true, ""), (false, "aa")] {
        let mut world = World::new(3, &spec(2, "a", ""));
        world.settle();
        world.set(&spec(2, "b", ""));
        world.desired.as_mut().unwrap().hold = Some(Hold {
            token: 1,
            renewals: 0,
            stops_tasks,
        });
        world.settle_and_wait(10);
        assert_eq!(world.images().concat(), want);

        world.desired.as_mut().unwrap().hold = None;
        world.settle_and_wait(10);
        assert_eq!(world.images().concat(), "bb");
    }
}

#[test]
fn a_restart_that_waits_for_a_node_continues_after_a_hold() {
    let mut world = World::new(1, &spec(1, "a", ""));
    world.settle();
    world.set_availability(1, Availability::Pause);
    world.end(1, TaskState::Failed, "disk full");
    world.settle_and_wait(10);
    assert_eq!(world.current()[0].1.node, None);

    world.desired.as_mut().unwrap().hold = Some(Hold {
        token: 1,
        renewals: 0,
        stops_tasks: true,
    });
    world.settle();
    world.desired.as_mut().unwrap().hold = None;
    world.set_availability(1, Availability::Active);
    world.settle_and_wait(10);

    assert_eq!(world.nodes_used(), [1]);
}

#[test]
fn a_bad_version_costs_no_old_task() {
    let failures: [(Failure, &str); 5] = [
        (
            |world| world.judge(&Verdict::Failed("status 500".into())),
            "status 500",
        ),
        (
            |world| {
                world.judge(&Verdict::Waiting("no response".into()));
                world.after(90);
            },
            "not ready after 90 s: no response",
        ),
        (|world| world.after(90), "no ingress node has checked it"),
        (
            |world| {
                world.judge(&Verdict::Passed);
                world.after(20);
                world.end(1, TaskState::Failed, "exit (1)");
                world.settle();
            },
            "exit (1)",
        ),
        (
            |world| {
                world.end(1, TaskState::Starting, "listens on no port");
                world.plan();
                world.pass(90 * SECOND);
                world.plan();
            },
            "not ready after 90 s: it listens on no port",
        ),
    ];

    for replicas in [1, 3] {
        for (fail, cause) in failures {
            let mut world = with_canary(replicas);
            let old = world.task_ids()[1..].to_vec();
            fail(&mut world);
            assert!(
                world.update_message().contains(cause),
                "{:?}",
                world.progress
            );

            world.restore(&guarded(replicas, "a", ""));
            assert_eq!(world.task_ids(), old, "{cause}");
        }
    }
}

#[test]
fn a_rollback_does_not_extend_the_start_timeout_of_the_next_update() {
    let mut world = with_canary(1);
    world.judge(&Verdict::Passed);
    world.after(1000);
    world.set(&guarded(1, "c", ""));
    world.settle();
    world.judge(&Verdict::Passed);
    world.judge(&Verdict::Failed("status 500".into()));
    world.restore(&guarded(1, "b", ""));

    let slot = &world.slots[&SlotName::Replica(1)];
    let (task, passed) = slot.passed.unwrap();
    assert_eq!(task, world.task_ids()[0]);
    assert!(world.now.wall.since(passed) >= 1000 * SECOND);
}

#[test]
fn a_crash_counts_until_the_update_ends() {
    let mut world = with_canary(3);
    world.judge(&Verdict::Passed);
    world.after(30);
    world.after(40);
    world.end(1, TaskState::Failed, "exit (1)");
    world.judge(&Verdict::Passed);
    assert_eq!(world.images(), ["b", "b", "a", "a"]);

    world.restore(&guarded(3, "a", ""));
    assert_eq!(world.images(), ["a", "a", "a"]);
}

#[test]
fn a_late_crash_pauses_any_update_unless_the_user_has_chosen_a_monitor_period() {
    for (monitor, want) in [
        (0, UpdateState::Paused),
        (5_000_000_000_u64, UpdateState::Updating),
    ] {
        let policy = format!(
            r#""UpdateConfig":{{"Parallelism":1,"Delay":60000000000,"Monitor":{monitor}}},"Name""#
        );
        let version = |image| spec(3, image, "").replacen(r#""Name""#, &policy, 1);
        let mut world = World::new(3, &version("a"));
        world.settle();
        world.set(&version("b"));
        world.settle();

        world.after(20);
        world.end(1, TaskState::Failed, "exit (1)");
        world.settle();
        assert_eq!(world.update_state(), Some(want));
    }
}

#[test]
fn a_newer_version_replaces_the_unproven_canary_and_not_the_old_task() {
    let mut world = with_canary(1);
    world.judge(&Verdict::Passed);
    world.set(&guarded(1, "c", ""));
    world.settle();
    assert_eq!(world.images(), ["c", "a"]);
}

#[test]
fn the_canary_period_continues_under_a_new_lease_holder() {
    let mut world = with_canary(1);
    world.after(40);
    world.judge(&Verdict::Passed);
    world.after(20);

    world.memory = Observations::default();
    world.after(9);
    assert_eq!(world.images(), ["b", "a"]);
    world.after(1);
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn the_start_timeout_continues_under_each_new_lease_holder() {
    for (state, error) in [
        (TaskState::Starting, "listens on no port"),
        (TaskState::Running, ""),
    ] {
        let mut world = with_canary(1);
        world.end(1, state, error);
        for seconds in [0, 50, 39, 1] {
            assert_eq!(world.update_state(), Some(UpdateState::Updating));
            world.pass(seconds * SECOND);
            world.memory = Observations::default();
            world.plan();
        }
        assert_eq!(world.update_state(), Some(UpdateState::RollbackStarted));
    }
}

#[test]
fn a_canary_that_ends_with_its_machine_is_replaced_and_judged_again() {
    let mut world = with_canary(1);
    world.end(1, TaskState::Failed, "power loss");
    for report in world.reports.values_mut() {
        report.is_interrupted = report.state == TaskState::Failed;
    }
    world.settle();
    world.after(10);
    assert_eq!(world.update_state(), Some(UpdateState::Updating));
    assert_eq!(world.images(), ["b", "a"]);

    world.judge(&Verdict::Passed);
    world.after(60);
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn a_canary_is_not_proven_while_its_node_is_silent() {
    let mut world = with_canary(1);
    world.judge(&Verdict::Passed);
    let node = world.current()[0].1.node.unwrap();
    world.cluster.nodes.get_mut(&node).unwrap().suspect = true;
    world.after(60);
    assert_eq!(world.images(), ["b", "a"]);

    world.cluster.nodes.get_mut(&node).unwrap().suspect = false;
    world.settle();
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn a_task_stops_first_where_two_do_not_fit_unless_the_user_has_chosen_the_order() {
    let large = r#","Resources":{"Reservations":{"MemoryBytes":700000000}}"#;
    for (label, want) in [
        ("shoal.stack.implied-order", &["b"][..]),
        ("other", &["b", "a"]),
    ] {
        let version = |image| guarded(1, image, large).replace("shoal.stack.implied-order", label);
        let mut world = World::new(1, &version("a"));
        world.settle();
        world.set(&version("b"));
        world.settle_and_wait(10);

        assert_eq!(world.images(), want);
        let is_completed = world.update_state() == Some(UpdateState::Completed);
        assert_eq!(is_completed, want.len() == 1);
    }
}

#[test]
fn a_task_that_writes_to_data_is_stopped_for_a_slow_start_only_if_the_user_asked_for_the_guard() {
    for (implied, want) in [
        ("true", UpdateState::Completed),
        ("only", UpdateState::RollbackStarted),
    ] {
        let labels = format!(r#""{implied}","shoal.image-volumes":"keep""#);
        let version = |image| guarded(1, image, "").replace(r#""true""#, &labels);
        let mut world = World::new(1, &version("a"));
        world.keep_image_volume(1, true);
        world.settle();
        world.verdicts = Some(Verdicts::new());
        world.set(&version("b"));
        world.settle();
        assert_eq!(world.images(), ["b"], "the old task stops first");

        world.judge(&Verdict::Waiting("status 503".into()));
        world.after(600);
        assert_eq!(world.update_state(), Some(want), "{implied}");
    }
}

#[test]
fn the_old_version_starts_again_if_its_only_task_is_lost_before_the_canary_has_passed() {
    for (replicas, verdict, is_rolled_back) in [
        (1, Verdict::Waiting("no response".into()), true),
        (1, Verdict::Passed, false),
        (3, Verdict::Waiting("no response".into()), false),
    ] {
        let mut world = with_canary(replicas);
        world.judge(&verdict);
        let old_node = world.current()[1].1.node.unwrap();
        world.set_failed(old_node.0, true);
        world.settle();

        if is_rolled_back {
            world.restore(&guarded(1, "a", ""));
            assert_eq!(world.images(), ["a"]);
            assert_ne!(world.nodes_used(), [old_node.0]);
        } else {
            assert_eq!(world.update_state(), Some(UpdateState::Updating));
        }
    }
}

#[test]
fn a_drained_task_is_never_stopped_for_a_bad_version() {
    let mut world = with_canary(1);
    let old = world.current()[1].1.clone();
    world.set_availability(old.node.unwrap().0, Availability::Drain);
    world.judge(&Verdict::Waiting("status 500".into()));
    world.judge(&Verdict::Failed("status 500".into()));
    assert!(world.task_ids().contains(&old.id));

    world.verdicts = None;
    world.set(&guarded(1, "a", ""));
    world.desired.as_mut().unwrap().rolled_back = true;
    world.plan();
    assert_eq!(world.images(), ["a", "a"]);

    world.settle_and_wait(10);
    assert_eq!(world.images(), ["a"]);
    assert_ne!(world.task_ids(), [old.id]);
}
