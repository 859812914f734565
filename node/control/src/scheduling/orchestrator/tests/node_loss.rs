//! Lost nodes that a service waits for, because its tasks keep data there or because its user asked for it.

use super::*;

pub(super) fn with_label(replicas: u32, image: &str, label: &str, value: &str) -> String {
    format!(
        r#"{{"Labels":{{"{label}":"{value}"}},{}"#,
        &spec(replicas, image, "")[1..]
    )
}

/// Returns a world with one replica whose task keeps data on its node, that node, and the only other node.
fn with_data(spec: &str) -> (World, u128, u128) {
    let mut world = World::new(2, spec);
    world.keeps_data = true;
    world.settle();
    let here = world.nodes_used()[0];
    (world, here, 3 - here)
}

#[test]
fn a_task_waits_for_the_node_with_its_data() {
    let (mut world, here, there) = with_data(&spec(1, "a", ""));
    let before = world.current()[0].1.clone();
    world.set_failed(here, true);
    world.settle();
    let waiting = world.current()[0].1.clone();
    assert_eq!((waiting.id, waiting.node), (before.id, before.node));
    assert_eq!(
        waiting.note,
        "waiting for its node until 1970-01-01 00:00:31 UTC"
    );
    assert_eq!(effective(&waiting, None, true).error, waiting.note);
    assert_eq!(world.wake, Some(world.now.time + Duration::from_secs(30)));
    world.pass(Duration::from_secs(29));
    world.memory = Observations::default();
    assert!(world.plan().is_empty(), "by a new holder, too");
    world.set_failed(here, false);
    world.settle();
    assert_eq!(
        *world.current()[0].1,
        before,
        "it continues as if nothing had happened"
    );

    world.set_failed(here, true);
    world.settle_and_wait(2);
    assert_eq!(world.nodes_used(), [there], "not for ever");
    world.set_failed(here, false);
    world.settle();
    world.set(&spec(1, "b", ""));
    world.settle_and_wait(20);
    assert_eq!(
        world.nodes_used(),
        [there],
        "once it was started elsewhere it stays there"
    );
}

#[test]
fn a_service_sets_its_node_loss_timeout() {
    for (keeps_data, label, value, want) in [
        (false, "a", "b", Some(0)),
        (true, "a", "b", Some(30)),
        (true, "shoal.patience", "0s", Some(0)),
        (false, "shoal.patience", "1m", Some(60)),
        (false, "shoal.on-node-loss", "wait", None),
    ] {
        let mut world = World::new(2, &with_label(1, "a", label, value));
        world.keeps_data = keeps_data;
        world.settle();
        let here = world.nodes_used()[0];
        let began = world.now.time;
        world.set_failed(here, true);
        world.settle_and_wait(2);
        let waited = (world.nodes_used() != [here]).then(|| world.now.time.since(began).as_secs());
        assert_eq!(waited, want, "{label}={value}");
        world.cluster.nodes.remove(&NodeId(here));
        world.settle();
        assert_eq!(
            world.nodes_used(),
            [3 - here],
            "{label}={value}: a node that was removed is not waited for"
        );
    }
}

#[test]
fn an_update_skips_the_slot_of_an_awaited_node() {
    let mut world = World::new(3, &with_label(3, "a", "shoal.on-node-loss", "wait"));
    world.settle();
    world.set_failed(1, true);
    world.set(&with_label(3, "b", "shoal.on-node-loss", "wait"));
    world.settle_and_wait(20);
    assert_eq!(
        (world.images(), world.nodes_used()),
        (vec!["a".into(), "b".into(), "b".into()], vec![1, 2, 3])
    );
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
    world.set_failed(1, false);
    world.settle_and_wait(20);
    assert_eq!(
        world.images(),
        ["b", "b", "b"],
        "its turn comes when it is back"
    );
}

#[test]
fn a_task_restarts_on_the_node_with_its_data() {
    for (name, is_back) in [
        ("a program that fails", true),
        ("a machine without power", false),
    ] {
        let (mut world, here, _) = with_data(&spec(1, "a", ""));
        for _ in 0..3 {
            if !is_back {
                world.set_failed(here, true);
                world.settle();
                world.pass(Duration::from_secs(20));
                world.set_failed(here, false);
            }
            world.end(1, TaskState::Failed, "exit 137");
            world.settle_and_wait(3);
            assert_eq!(world.nodes_used(), [here], "{name}");
        }
    }
    let (mut world, here, there) = with_data(&spec(1, "a", ""));
    world.end(1, TaskState::Failed, "exit 137");
    world.set_failed(here, true);
    world.settle();
    world.pass(Duration::from_secs(10));
    world.settle();
    let waiting = world.slots[&SlotName::Replica(1)].tasks[0].clone();
    assert_eq!(
        (waiting.node, waiting.note.as_str()),
        (
            None,
            "waiting for node n1, which has its data, until 1970-01-01 00:00:31 UTC"
        )
    );
    world.set_availability(here, Availability::Drain);
    world.settle_and_wait(3);
    assert_eq!(world.nodes_used(), [there]);
}

#[test]
fn the_time_without_its_node_does_not_count_towards_the_monitor_period_of_a_task() {
    let (mut world, here, _) = with_data(&spec(1, "a", ""));
    world.set(&spec(1, "b", ""));
    world.settle();
    world.set_failed(here, true);
    world.settle();

    world.pass(Duration::from_secs(20));
    world.set_failed(here, false);
    world.settle();
    assert_eq!(world.update_state(), Some(UpdateState::Updating));

    world.end(1, TaskState::Failed, "exit 1");
    world.settle();
    assert_eq!(world.update_state(), Some(UpdateState::Paused));
}
