use shoal_protocol::value::Verdict;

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
        let new = tasks.filter(|task| desired.is_updated(task));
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

#[test]
fn no_old_task_stops_until_the_canary_has_passed_and_run_for_its_period() {
    let mut world = with_canary(3);
    world.after(60);
    assert_eq!(
        world.images(),
        ["b", "a", "a", "a"],
        "no verdict is no proof"
    );

    world.judge(&Verdict::Passed);
    world.after(29);
    assert_eq!(world.images(), ["b", "a", "a", "a"]);
    assert!(
        world
            .update_message()
            .ends_with("watching the new version for 30 s")
    );

    world.after(1);
    assert_eq!(world.images(), ["b", "b", "a", "a"]);
    world.judge(&Verdict::Passed);
    assert_eq!(world.images(), ["b", "b", "b", "a"]);

    world.judge(&Verdict::Passed);
    assert_eq!(
        world.images(),
        ["b", "b", "b", "a"],
        "pages need their assets"
    );
    assert_eq!(world.update_state(), Some(UpdateState::Updating));
    world.after(5);
    assert_eq!(world.images(), ["b", "b", "b"]);
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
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
