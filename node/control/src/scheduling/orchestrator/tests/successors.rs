//! Planned replacements: the next task is prepared before the running one ends.

use std::assert_matches;

use super::*;

type Change = fn(&mut World, &str);

/// Every planned change that replaces a task. Each gets the world and the image of the next version.
const PLANNED: [(&str, Change); 5] = [
    ("an update", |world, image| world.set(&spec(1, image, ""))),
    ("a rollback", |world, image| {
        world.set(&spec(1, image, ""));
        world.desired.as_mut().unwrap().rolled_back = true;
    }),
    ("a drain", |world, _| {
        world.set_availability(1, Availability::Drain)
    }),
    ("a changed constraint", |world, _| {
        world.set(&spec(
            1,
            "a",
            r#","Placement":{"Constraints":["node.hostname!=n1"]}"#,
        ));
    }),
    ("a moved service", |world, _| {
        world.set(&node_loss::with_label(1, "a2", "shoal.node", "n2"))
    }),
];

/// Returns a world whose only task runs on node 1.
fn on_node_1() -> World {
    let mut world = World::new(2, &spec(1, "a", ""));
    world.settle();
    assert_eq!(world.nodes_used(), [1]);
    world
}

fn running(world: &World) -> Vec<TaskId> {
    let running = world
        .reports
        .iter()
        .filter(|(_, report)| report.state == TaskState::Running);
    running.map(|((_, task), _)| *task).collect()
}

#[test]
fn a_task_keeps_running_while_its_successor_cannot_be_prepared() {
    for (name, change) in PLANNED {
        let mut world = on_node_1();
        let before = running(&world);
        world.missing = BTreeSet::from(["a", "a2", "b"]);
        change(&mut world, "b");
        for _ in 0..20 {
            world.settle_and_wait(1);
            assert_eq!(running(&world), before, "{name}: {:?}", world.slots);
        }
        let told: Vec<&str> = world.slots[&SlotName::Replica(1)]
            .tasks
            .iter()
            .map(|task| task.note.as_str())
            .collect();
        assert!(
            told.iter().any(|note| note.contains("No such image")),
            "{name}: {told:?}"
        );
        let is_failed = world
            .progress
            .as_ref()
            .map(|progress| (progress.state, progress.message.clone()));
        if let Some((state, message)) = is_failed {
            assert_matches!(
                state,
                UpdateState::Paused | UpdateState::RollbackPaused,
                "{name}: {message}"
            );
            assert!(message.contains("No such image"), "{name}: {message}");
        } else {
            let stays = "its node is drained, but its successor cannot start: No such image: a";
            assert!(told.contains(&stays), "{name}: {told:?}");
        }
    }
}

/// The update continues whatever fails. Node 2 cannot get the new image for a while.
#[test]
fn failure_action_continue_completes_once_despite_a_rejecting_node() {
    for replicas in [1, 2] {
        let global = |image: &str| {
            let text =
                spec(1, image, "").replace(r#""Replicated":{"Replicas":1}"#, r#""Global":{}"#);
            text.replace(
                r#""Mode""#,
                r#""UpdateConfig":{"FailureAction":"continue"},"Mode""#,
            )
        };
        let mut world = World::new(replicas, &global("a"));
        world.settle();
        world.cut_off = Some(NodeId(replicas));
        world.set(&global("b"));
        world.settle_and_wait(8);
        let told = world.told.len();
        world.settle_and_wait(30);
        assert_eq!(world.told.len(), told, "{replicas} nodes: {:?}", world.told);
        assert!(
            running(&world).len() as u128 == replicas && world.images().contains(&"a".to_owned())
        );
        world.cut_off = None;
        world.settle_and_wait(5);
        assert_eq!(
            world.images(),
            vec!["b"; replicas as usize],
            "it was tried again"
        );
        assert_eq!(world.update_state(), Some(UpdateState::Completed));
    }
}

#[test]
fn the_next_task_is_ready_before_the_running_one_ends() {
    for (name, change) in PLANNED {
        let mut world = on_node_1();
        let before = running(&world);
        change(&mut world, "b");
        world.plan();
        let next = world.current()[0].1.clone();
        assert_eq!(
            (next.desired, running(&world)),
            (TaskState::Ready, before.clone()),
            "{name}"
        );
        assert!(world.plan().is_empty(), "{name}: it is waited for");
        world.is_slow = true;
        world.agents();
        world.plan();
        world.agents();
        assert_eq!(
            world
                .current()
                .iter()
                .map(|(_, task)| task.id)
                .collect::<Vec<_>>(),
            [next.id],
            "{name}"
        );
        assert_eq!(running(&world), before, "{name}: it takes its time to end");
        world.is_slow = false;
        world.settle_and_wait(3);
        assert_eq!(running(&world), [next.id], "{name}: nothing else was begun");
    }
}

#[test]
fn a_successor_that_no_node_takes_stops_no_task() {
    for (name, change) in [
        (
            "an update",
            (|world| world.set(&spec(1, "b", LABELLED))) as fn(&mut World),
        ),
        ("a drain of the only node", |world| {
            world.set_availability(1, Availability::Drain);
            world.set_availability(2, Availability::Pause);
        }),
        ("a label that is gone", |world| {
            world
                .cluster
                .nodes
                .get_mut(&NodeId(1))
                .unwrap()
                .labels
                .clear()
        }),
    ] {
        let mut world = World::new(2, &spec(1, "a", LABELLED.replace("==c", "==b").as_str()));
        world
            .cluster
            .nodes
            .get_mut(&NodeId(1))
            .unwrap()
            .labels
            .insert("a".to_owned(), "b".to_owned());
        world.settle();
        let before = running(&world);
        change(&mut world);
        world.settle_and_wait(5);
        assert_eq!((running(&world), before.len()), (before, 1), "{name}");
        let next = world.current()[0].1.clone();
        assert!(
            next.node.is_none() && next.note.starts_with("no suitable node"),
            "{name}: {next:?}"
        );
    }
}

const LABELLED: &str = r#","Placement":{"Constraints":["node.labels.a==c"]}"#;

#[test]
fn a_successor_takes_the_place_of_its_predecessor() {
    let port = r#""EndpointSpec":{"Ports":[{"TargetPort":80,"PublishedPort":80,"PublishMode":"host"}]},"Mode""#;
    let memory = r#","Resources":{"Reservations":{"MemoryBytes":900000000}}"#;
    let one_each = r#","Placement":{"MaxReplicas":1}"#;
    for (name, more, ports) in [
        ("a port", "", port),
        ("memory", memory, r#""Mode""#),
        ("a limit", one_each, r#""Mode""#),
    ] {
        for parallelism in [1, 0] {
            let policy = format!(r#""UpdateConfig":{{"Parallelism":{parallelism}}},{ports}"#);
            let text = |image| spec(3, image, more).replace(r#""Mode""#, &policy);
            let mut world = World::new(3, &text("a"));
            world.settle();
            world.set(&text("b"));
            world.settle_and_wait(20);
            let want = (
                vec!["b".to_owned(); 3],
                vec![1, 2, 3],
                Some(UpdateState::Completed),
            );
            assert_eq!(
                (world.images(), world.nodes_used(), world.update_state()),
                want,
                "{name}, {parallelism} at a time"
            );
        }
    }
}

#[test]
fn a_successor_that_is_not_needed_any_more_is_dropped() {
    let prepared = || {
        let mut world = on_node_1();
        let before = running(&world);
        world.set_availability(1, Availability::Drain);
        world.plan();
        world.agents();
        (world, before)
    };
    let (mut world, before) = prepared();
    world.set_availability(1, Availability::Active);
    world.settle();
    assert_eq!(running(&world), before, "the drain was taken back");

    let (mut world, before) = prepared();
    world
        .cluster
        .nodes
        .insert(NodeId(3), world.cluster.nodes[&NodeId(1)].clone());
    world.set_availability(3, Availability::Active);
    world.set_failed(2, true);
    world.plan();
    assert_eq!(running(&world), before);
    world.settle();
    assert_eq!(world.nodes_used(), [3], "its node failed");

    let (mut world, _) = prepared();
    world.set_failed(1, true);
    world.settle();
    assert_eq!(
        world.nodes_used(),
        [2],
        "it runs at once when the other one is lost"
    );
}
