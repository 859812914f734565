use super::*;

fn with_policy(replicas: u32, image: &str, policy: &str) -> String {
    format!(
        r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"{image}"}}}},"Mode":{{"Replicated":{{"Replicas":{replicas}}}}},"UpdateConfig":{{{policy}}}}}"#
    )
}

#[test]
fn an_update_goes_one_by_one_and_completes() {
    let mut world = World::new(3, &spec(3, "a", ""));
    world.settle();
    world.set(&spec(3, "b", ""));
    let plan = world.plan();
    assert_eq!(plan.slots.len(), 1);
    assert_eq!(world.update_state(), Some(UpdateState::Updating));
    assert_eq!(world.current().len(), 4, "one is prepared");
    for round in 0..50 {
        world.plan();
        world.agents();
        let running = world
            .reports
            .values()
            .filter(|report| report.state == TaskState::Running)
            .count();
        assert!((2..=3).contains(&running), "{running} run");
        if round == 25 {
            assert_eq!(world.images(), ["b", "a", "a"], "the first is watched");
            world.pass(Duration::from_secs(5));
        }
    }
    assert_eq!(world.images(), ["b", "b", "b"]);
    assert_eq!(
        world.update_state(),
        Some(UpdateState::Updating),
        "still watched"
    );
    world.memory = Observations::default();
    world.settle_and_wait(2);
    assert_eq!(
        world.update_state(),
        Some(UpdateState::Completed),
        "by a new holder too"
    );
    assert_eq!(world.progress.as_ref().unwrap().message, "update completed");
    world.set(&spec(4, "b", ""));
    world.settle();
    assert_eq!(
        world.progress, None,
        "a change that is no update forgets the last one"
    );
}

#[test]
fn start_first_never_drops_below_the_replica_count() {
    let mut world = World::new(
        3,
        &with_policy(2, "a", r#""Order":"start-first","Parallelism":1"#),
    );
    world.settle();
    world.set(&with_policy(
        2,
        "b",
        r#""Order":"start-first","Parallelism":1"#,
    ));
    for round in 0..50 {
        world.plan();
        if round == 25 {
            world.pass(Duration::from_secs(5));
        }
        let running = world
            .reports
            .values()
            .filter(|report| report.state == TaskState::Running)
            .count();
        assert!((2..=3).contains(&running), "{running} run");
        world.agents();
    }
    assert_eq!(world.images(), ["b", "b"]);
    world.settle_and_wait(3);
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn a_completed_one_off_task_does_not_fail_its_update() {
    for (condition, end, want) in [
        ("none", TaskState::Complete, UpdateState::Completed),
        ("none", TaskState::Failed, UpdateState::Paused),
        ("on-failure", TaskState::Complete, UpdateState::Completed),
        ("any", TaskState::Complete, UpdateState::Paused),
    ] {
        let policy = format!(r#""RestartPolicy":{{"Condition":"{condition}"}},"ContainerSpec""#);
        let spec = |image| with_policy(1, image, "").replace(r#""ContainerSpec""#, &policy);
        let mut world = World::new(1, &spec("a"));
        world.settle();
        world.set(&spec("b"));
        world.settle();
        world.end(1, end, "");
        world.settle_and_wait(5);
        assert_eq!(world.update_state(), Some(want), "{condition}, {end:?}");
        assert!(
            want == UpdateState::Paused || world.current().is_empty(),
            "the old version runs again"
        );
    }
}

#[test]
fn an_update_that_fails_pauses_and_the_next_spec_resumes_it() {
    for order in ["stop-first", "start-first"] {
        let policy = format!(r#""Parallelism":1,"Order":"{order}""#);
        let mut world = World::new(3, &with_policy(3, "a", &policy));
        world.settle();
        world.set(&with_policy(3, "b", &policy));
        world.plan();
        if order == "stop-first" {
            world.agents();
            world.plan();
        }
        let broken = world
            .slots
            .iter()
            .find(|(_, slot)| slot.current().any(|task| task.index == 2))
            .unwrap();
        let (SlotName::Replica(number), id) = (*broken.0, broken.1.tasks[0].id) else {
            panic!("replicated")
        };
        world.end(number, TaskState::Failed, "exit 1");
        world.plan();
        assert_eq!(world.update_state(), Some(UpdateState::Paused), "{order}");
        let want =
            format!("update paused due to failure or early termination of task {id}: exit 1");
        assert_eq!(world.progress.as_ref().unwrap().message, want, "{order}");
        world.pass(Duration::from_secs(60));
        world.settle();
        let old = world.images().iter().filter(|image| *image == "a").count();
        assert_eq!(
            old,
            if order == "start-first" { 3 } else { 2 },
            "{order}: the others are left alone"
        );
        world.set(&with_policy(3, "c", &policy));
        world.settle_and_wait(5);
        assert_eq!(world.images(), ["c", "c", "c"], "{order}");
        assert_eq!(
            world.update_state(),
            Some(UpdateState::Completed),
            "{order}"
        );
    }
}

impl World {
    /// Stores the spec of a service whose update began with the write `began`, and came from the version `before`.
    fn set_in_update(&mut self, spec: &str, before: &str, began: u64) {
        self.set(spec);
        let index = self.desired.as_ref().unwrap().index;
        let update = Some(began).filter(|began| *began != index);
        let object = ServiceObject {
            previous_spec: Some(before.to_owned()),
            update,
            ..self.object(spec, index)
        };
        self.desired = Some(Desired::parse(&object, self.progress.as_ref()).unwrap());
    }
}

#[test]
fn while_an_update_is_paused_new_tasks_are_of_the_version_before_it() {
    for order in ["stop-first", "start-first"] {
        let spec = |replicas, image| {
            with_policy(
                replicas,
                image,
                &format!(r#""Parallelism":1,"Order":"{order}""#),
            )
        };
        let mut world = World::new(3, &spec(3, "a"));
        world.settle();
        world.set_in_update(&spec(3, "b"), &spec(3, "a"), 2);
        world.settle();
        let broken = *world
            .current()
            .iter()
            .find(|(_, task)| task.index == 2)
            .unwrap();
        let SlotName::Replica(number) = broken.0 else {
            panic!("replicated")
        };
        world.end(number, TaskState::Failed, "exit 1");
        world.plan();
        assert_eq!(world.update_state(), Some(UpdateState::Paused), "{order}");
        let paused = world.progress.clone();
        let old: Vec<TaskId> = world
            .current()
            .iter()
            .filter(|(_, task)| task.index == 1)
            .map(|(_, task)| task.id)
            .collect();

        // The user scales the service, and then a node fails.
        world.set_in_update(&spec(6, "b"), &spec(6, "a"), 2);
        world.settle_and_wait(5);
        assert_eq!(
            (world.images(), world.nodes_used()),
            (vec!["a".to_owned(); 6], vec![1, 1, 2, 2, 3, 3]),
            "{order}"
        );
        assert!(
            old.iter()
                .all(|id| world.current().iter().any(|(_, task)| task.id == *id)),
            "{order}: the others continue"
        );
        world.set_failed(1, true);
        world.settle_and_wait(5);
        assert_eq!(
            (world.images(), world.nodes_used()),
            (vec!["a".to_owned(); 6], vec![2, 2, 2, 3, 3, 3]),
            "{order}"
        );
        assert_eq!(world.progress, paused, "{order}");

        world.set(&spec(6, "c"));
        world.settle_and_wait(20);
        assert_eq!(
            (world.images(), world.update_state()),
            (vec!["c".to_owned(); 6], Some(UpdateState::Completed))
        );
    }
}

#[test]
fn a_version_that_fails_soon_replaces_one_batch() {
    for (parallelism, order, want) in [
        (1, "stop-first", 1),
        (2, "stop-first", 2),
        (1, "start-first", 1),
        (0, "stop-first", 6),
    ] {
        let policy = format!(r#""Parallelism":{parallelism},"Order":"{order}""#);
        let mut world = World::new(3, &with_policy(6, "a", &policy));
        world.settle();
        world.set(&with_policy(6, "b", &policy));
        world.settle();
        world.pass(Duration::from_secs(2));
        world.plan();
        let new = world.images().iter().filter(|image| *image == "b").count();
        assert_eq!(new, want, "{parallelism} at a time, {order}");
        let (SlotName::Replica(number), _) = *world
            .current()
            .iter()
            .find(|(_, task)| task.index == 2)
            .unwrap()
        else {
            panic!("replicated")
        };
        world.end(number, TaskState::Failed, "exit 1");
        world.settle_and_wait(20);
        assert_eq!(world.update_state(), Some(UpdateState::Paused));
        let old = world.images().iter().filter(|image| *image == "a").count();
        assert_eq!(old, 6 - want, "{parallelism} at a time, {order}");
    }
}

#[test]
fn a_version_that_has_proved_itself_is_rolled_out_without_pauses() {
    let mut world = World::new(3, &spec(6, "a", ""));
    world.settle();
    world.set(&spec(6, "b", ""));
    let began = world.now.time;
    world.settle_and_wait(20);
    assert_eq!(
        (world.images(), world.update_state()),
        (vec!["b".to_owned(); 6], Some(UpdateState::Completed))
    );
    assert_eq!(
        world.now.time.since(began),
        Duration::from_secs(10),
        "the first is watched, then all others together"
    );
}

#[test]
fn a_rollback_keeps_healthy_tasks_of_the_old_version() {
    let policy = r#""Order":"start-first""#;
    let mut world = World::new(2, &with_policy(1, "a", policy));
    world.settle();
    let well = world.current()[0].1.id;
    world.set(&with_policy(1, "b", policy));
    world.plan();
    assert_eq!(world.current().len(), 2, "the new one is on its way");
    world.set(&with_policy(1, "a", policy));
    world.desired.as_mut().unwrap().rolled_back = true; // the rollback policy is stop-first
    world.settle_and_wait(20);
    assert_eq!(
        world
            .current()
            .iter()
            .map(|(_, task)| task.id)
            .collect::<Vec<_>>(),
        [well]
    );
    assert_eq!(world.update_state(), Some(UpdateState::RollbackCompleted));
}

#[test]
fn an_unplaced_replica_does_not_block_an_update() {
    let placement = r#","Placement":{"MaxReplicas":2}"#;
    let mut world = World::new(3, &spec(6, "a", placement));
    world.set_availability(1, Availability::Drain);
    world.settle();
    assert_eq!(world.nodes_used(), [2, 2, 3, 3]);
    world.set(&spec(6, "b", placement));
    world.settle_and_wait(20);
    let placed = world
        .current()
        .into_iter()
        .filter(|(_, task)| task.node.is_some());
    assert_eq!(
        placed.map(|(_, task)| task.index).collect::<Vec<_>>(),
        [2; 4]
    );
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn a_version_that_fits_nowhere_stops_no_task_and_waits() {
    for (parallelism, want) in [
        (1, &["b", "a", "a", "a"][..]),
        (2, &["b", "a", "b", "a", "a"]),
    ] {
        let policy = format!(r#""UpdateConfig":{{"Parallelism":{parallelism}}},"Mode""#);
        let spec = |image, more| spec(3, image, more).replace(r#""Mode""#, &policy);
        let mut world = World::new(3, &spec("a", ""));
        world.settle();
        world.set(&spec(
            "b",
            r#","Placement":{"Constraints":["node.labels.a==b"]}"#,
        ));
        world.settle_and_wait(20);
        assert_eq!(world.images(), want);
        assert_eq!(world.update_state(), Some(UpdateState::Updating));
        let why = "update in progress: no suitable node (scheduling constraints not satisfied on 3 nodes)";
        assert_eq!(world.progress.as_ref().unwrap().message, why);
        let node = world.cluster.nodes.get_mut(&NodeId(2)).unwrap();
        node.labels.insert("a".to_owned(), "b".to_owned());
        world.settle_and_wait(20);
        assert_eq!(
            (world.images(), world.nodes_used()),
            (vec!["b".to_owned(); 3], vec![2; 3])
        );
        assert_eq!(world.update_state(), Some(UpdateState::Completed));
    }
}

#[test]
fn a_replica_that_no_longer_fits_does_not_block_an_update() {
    let memory = |megabytes: u64| {
        format!(r#","Resources":{{"Reservations":{{"MemoryBytes":{megabytes}000000}}}}"#)
    };
    let mut world = World::new(4, &spec(4, "a", &memory(500)));
    world
        .cluster
        .nodes
        .get_mut(&NodeId(1))
        .unwrap()
        .memory_bytes = 500_000_000;
    world.settle();
    assert_eq!(world.nodes_used(), [1, 2, 3, 4]);
    world.set(&spec(4, "b", &memory(700)));
    for _ in 0..20 {
        world.settle_and_wait(1);
        let running = world
            .reports
            .values()
            .filter(|report| report.state == TaskState::Running)
            .count();
        assert!(running >= 3, "{running} run");
    }
    let old = world.images().iter().filter(|image| *image == "a").count();
    assert_eq!(
        (old, world.nodes_used()),
        (1, vec![1, 2, 3, 4]),
        "it continues"
    );
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn old_tasks_are_kept_where_the_new_version_does_not_fit() {
    let memory = |megabytes: u64| {
        format!(r#","Resources":{{"Reservations":{{"MemoryBytes":{megabytes}000000}}}}"#)
    };
    let mut world = World::new(3, &spec(6, "a", &memory(450)));
    world.settle();
    world.set(&spec(6, "b", &memory(600)));
    world.settle_and_wait(30);
    let old = world.images().iter().filter(|image| *image == "a").count();
    assert_eq!(
        (world.nodes_used().len(), old),
        (6, 3),
        "one replica found no place, and no other followed"
    );
    assert_eq!(world.update_state(), Some(UpdateState::Updating));
}

#[test]
fn a_change_without_new_tasks_does_not_end_the_monitor_period() {
    let mut world = World::new(3, &spec(3, "a", ""));
    world.settle();
    world.set(&spec(3, "b", ""));
    world.settle();
    world.pass(Duration::from_secs(2));
    world.set(&spec(4, "b", ""));
    world.desired.as_mut().unwrap().update = 2;
    world.settle();
    let progress = world.progress.clone().unwrap();
    assert_eq!((progress.index, progress.state), (2, UpdateState::Updating));
    assert_eq!(
        world.images(),
        ["b", "a", "a", "b"],
        "the next batch still waits"
    );
    world.end(1, TaskState::Failed, "exit 1");
    world.settle_and_wait(20);
    assert_eq!(world.update_state(), Some(UpdateState::Paused));
    assert_eq!(world.images(), ["b", "a", "a", "b"]);
}

#[test]
fn an_update_leaves_nodes_even() {
    // A node with more cores counts as emptier.
    for (order, largest) in ["stop-first", "start-first"]
        .into_iter()
        .flat_map(|order| (1..=3).map(move |node| (order, node)))
    {
        let policy = format!(r#""Order":"{order}""#);
        let mut world = World::new(3, &with_policy(3, "0", &policy));
        world
            .cluster
            .nodes
            .get_mut(&NodeId(largest))
            .unwrap()
            .nano_cpus = 16_000_000_000;
        world.settle();
        for image in ["1", "2", "3", "4"] {
            world.set(&with_policy(3, image, &policy));
            world.settle_and_wait(20);
            assert_eq!(
                world.nodes_used(),
                [1, 2, 3],
                "{order}, node {largest} is the largest, update {image}"
            );
        }
    }
}

#[test]
fn an_equivalent_template_restarts_nothing() {
    let mut world = World::new(2, &spec(2, "a", ""));
    world.settle();
    world.set(&spec(
        2,
        "a",
        r#","ForceUpdate":0,"Resources":{"Limits":{},"Reservations":{}},"Runtime":"container""#,
    ));
    assert!(world.plan().is_empty());
    world.set(&spec(2, "a", r#","ForceUpdate":1"#));
    assert!(!world.plan().is_empty(), "a forced update does");
}

impl World {
    /// Stores an update from the version `before`, and returns its object.
    fn begin_update(&mut self, spec: &str, before: &str) -> ServiceObject {
        self.set(spec);
        let index = self.desired.as_ref().unwrap().index;
        let object = ServiceObject {
            previous_spec: Some(before.to_owned()),
            ..self.object(spec, index)
        };
        self.read(&object);
        object
    }

    /// Reads the service again, as a holder does whenever the progress of its update changes.
    fn read(&mut self, object: &ServiceObject) {
        self.desired = Some(Desired::parse(object, self.progress.as_ref()).unwrap());
    }

    /// Fails each task of the first slot as soon as it runs, until no other follows. Returns their images.
    fn fail_each_start(&mut self, object: &ServiceObject) -> Vec<String> {
        let mut started = Vec::new();
        self.settle();
        while !self.current().is_empty() && started.len() < 20 {
            started.extend(self.images());
            self.end(1, TaskState::Failed, "exit 3");
            self.plan();
            self.read(object);
            self.pass(Duration::from_secs(5));
            self.settle();
        }
        started
    }
}

/// Returns a service whose first version has used up its two attempts, and the object of its update to the image `b`.
fn updated_after_its_attempts(condition: &str) -> (World, ServiceObject) {
    let policy = format!(r#","RestartPolicy":{{"Condition":"{condition}","MaxAttempts":2}}"#);
    let first = spec(1, "a", &policy);
    let mut world = World::new(1, &first);
    assert_eq!(world.fail_each_start(&world.object(&first, 1)), ["a"; 3]);
    let object = world.begin_update(&spec(1, "b", &policy), &first);
    (world, object)
}

#[test]
fn an_update_of_a_service_that_gave_up_has_all_its_attempts() {
    for condition in ["any", "on-failure"] {
        let (mut world, object) = updated_after_its_attempts(condition);
        assert_eq!(world.fail_each_start(&object), ["b"; 3], "{condition}");
    }
}

#[test]
fn an_update_of_a_service_that_gave_up_is_judged_by_its_last_attempt() {
    let (mut world, object) = updated_after_its_attempts("any");
    world.fail_each_start(&object);
    assert_eq!(world.update_state(), Some(UpdateState::Paused));

    let (mut world, _) = updated_after_its_attempts("any");
    world.settle();
    world.end(1, TaskState::Failed, "exit 3");
    world.plan();
    assert_eq!(world.update_state(), Some(UpdateState::Updating));
    world.settle_and_wait(5);
    assert_eq!(world.images(), ["b"]);
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}

#[test]
fn attempts_do_not_delay_the_return_to_a_version_that_ran() {
    let policy = r#","RestartPolicy":{"MaxAttempts":2}"#;
    let mut world = World::new(1, &spec(1, "a", policy));
    world.settle();
    let object = world.begin_update(&spec(1, "b", policy), &spec(1, "a", policy));
    assert_eq!(world.fail_each_start(&object)[..2], ["b", "a"]);
}

#[test]
fn an_update_that_placed_nothing_completes_only_once_a_task_runs() {
    for (condition, meanwhile) in [("any", Some(UpdateState::Updating)), ("none", None)] {
        let more = format!(
            r#","Placement":{{"Constraints":["node.labels.a==b"]}},"RestartPolicy":{{"Condition":"{condition}"}}"#
        );
        let mut world = World::new(1, &spec(2, "a", &more));
        world.settle();
        world.begin_update(&spec(2, "b", &more), &spec(2, "a", &more));
        world.settle_and_wait(5);
        assert_eq!(world.update_state(), meanwhile, "{condition}");
        for (_, message) in &world.told {
            assert!(
                message.starts_with("update in progress: no suitable node"),
                "{message}"
            );
        }

        let node = world.cluster.nodes.get_mut(&NodeId(1)).unwrap();
        node.labels.insert("a".to_owned(), "b".to_owned());
        world.settle_and_wait(5);
        assert_eq!(world.images(), ["b", "b"], "{condition}");
        assert_eq!(
            world.update_state(),
            Some(UpdateState::Completed),
            "{condition}"
        );
    }
}

#[test]
fn an_update_is_not_completed_while_its_only_task_waits_for_a_lost_node() {
    let mut world = World::new(2, &spec(1, "a", ""));
    (world.keeps_data, world.waits_for_data) = (true, true);
    world.settle();
    let node = world.nodes_used()[0];
    world.set_failed(node, true);
    world.begin_update(&spec(1, "b", ""), &spec(1, "a", ""));
    world.settle_and_wait(5);
    assert_eq!(world.update_state(), Some(UpdateState::Updating));

    world.set_failed(node, false);
    world.settle_and_wait(5);
    assert_eq!(world.images(), ["b"]);
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
}
