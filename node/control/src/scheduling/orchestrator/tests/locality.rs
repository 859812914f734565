//! Placement of tasks whose data is in named volumes, or whose user chose a node.

use super::*;

pub(super) fn with_volume(replicas: u32, image: &str, source: &str, label: &str) -> String {
    with_volumes(replicas, image, &[source], label)
}

fn with_volumes(replicas: u32, image: &str, sources: &[&str], label: &str) -> String {
    let mount = |source: &&str| {
        format!(
            r#"{{"Type":"volume","Source":"{source}","Target":"/{}"}}"#,
            source.len()
        )
    };
    let mounts: Vec<String> = sources.iter().map(mount).collect();
    let mounts = format!(r#""Mounts":[{}],"Image""#, mounts.join(","));
    node_loss::with_label(replicas, image, "shoal.node", label).replace(r#""Image""#, &mounts)
}

impl World {
    pub(super) fn set_volumes(&mut self, node: u128, volumes: &[&str]) {
        let volumes = volumes
            .iter()
            .map(|name| ((*name).to_owned(), None))
            .collect();
        self.cluster.nodes.get_mut(&NodeId(node)).unwrap().volumes = volumes;
    }
}

#[test]
fn a_task_starts_on_the_node_of_its_volume() {
    let of_slot = "db-{{.Task.Slot}}";
    let log_of_slot = "log-{{.Task.Slot}}";
    for (name, sources, volumes, want) in [
        (
            "one has it",
            &["db"][..],
            &[(3, &["db", "x"][..])][..],
            vec![3],
        ),
        ("nobody has it", &["db"], &[(3, &["other"])], vec![1]),
        (
            "of each replica its own",
            &[of_slot],
            &[(2, &["db-2"]), (3, &["db-1"])],
            vec![3, 2],
        ),
        (
            "both replicas have theirs on one node",
            &[of_slot],
            &[(3, &["db-1", "db-2"])],
            vec![3, 3],
        ),
        (
            "one of two is new",
            &["db", "wal"],
            &[(3, &["db"])],
            vec![3],
        ),
        (
            "one node has both",
            &["db", "wal"],
            &[(1, &["db"]), (3, &["db", "wal"])],
            vec![3],
        ),
        (
            "each replica has one of two",
            &[of_slot, log_of_slot],
            &[(2, &["db-2"]), (3, &["log-1"])],
            vec![3, 2],
        ),
    ] {
        let mut world = World::new(
            3,
            &with_volumes(u32::try_from(want.len()).unwrap(), "a", sources, ""),
        );
        volumes
            .iter()
            .for_each(|(node, volumes)| world.set_volumes(*node, volumes));
        world.settle();
        let nodes: Vec<_> = world
            .current()
            .iter()
            .map(|(_, task)| task.node.unwrap().0)
            .collect();
        assert_eq!(nodes, want, "{name}");
    }
}

#[test]
fn a_volume_belongs_to_one_replica_on_each_node() {
    let mut world = World::new(3, &with_volume(1, "a", "db", ""));
    world.set_volumes(3, &["db"]);
    world.settle();
    world.set(&with_volume(3, "a", "db", ""));
    world.settle();
    assert_eq!(world.nodes_used(), [1, 2, 3], "others are spread");
}

#[test]
fn data_are_found_again_after_a_service_had_no_tasks() {
    let mut world = World::new(3, &with_volume(1, "a", "db", ""));
    world.keeps_data = true;
    world.set_volumes(2, &["db"]);
    world.settle();
    world.set(&with_volume(0, "a", "db", ""));
    world.settle();
    world.set_failed(2, true);
    world.set(&with_volume(1, "a", "db", ""));
    world.settle();
    let task = world.current()[0].1.clone();
    assert_eq!(
        (task.node, &*task.note),
        (
            None,
            "waiting for node n2, which has its data, until 1970-01-01 00:00:31 UTC"
        )
    );
    world.set_failed(2, false);
    world.settle();
    assert_eq!(world.nodes_used(), [2]);
}

#[test]
fn a_task_follows_its_volume() {
    let mut world = World::new(3, &with_volume(1, "a", "db", ""));
    world.keeps_data = true;
    world.set_volumes(2, &["db"]);
    world.settle();
    world.set_volumes(2, &[]);
    world.set_volumes(3, &["db"]);
    world.end(1, TaskState::Failed, "exit 1");
    world.settle_and_wait(3);
    assert_eq!(world.nodes_used(), [3]);
}

#[test]
fn a_task_stops_for_a_volume_move_and_restarts_at_the_destination() {
    for order in ["stop-first", "start-first"] {
        let spec = with_volume(2, "a", "db-{{.Task.Slot}}", "").replacen(
            '{',
            &format!(r#"{{"UpdateConfig":{{"Order":"{order}"}},"#),
            1,
        );
        let mut world = World::new(3, &spec);
        (world.keeps_data, world.is_slow) = (true, true);
        world.settle();
        world.set_volumes(1, &["db-1"]);
        world.set_volumes(2, &["db-2"]);
        let stays = world.current()[1].1.clone();
        world
            .cluster
            .nodes
            .get_mut(&NodeId(1))
            .unwrap()
            .volumes
            .insert("db-1".to_owned(), Some(NodeId(3)));
        world.settle();
        assert_eq!(
            world.current().len(),
            2,
            "{order}: the next task is ready, and the one before it takes its time to end"
        );
        world.is_slow = false;
        world.settle();
        assert_eq!(
            (world.nodes_used(), world.current()[1].1),
            (vec![2, 3], &stays),
            "{order}"
        );

        // The move of the volume fails.
        world.set_volumes(1, &["db-1"]);
        world.end(1, TaskState::Rejected, "the volume did not arrive");
        world.settle_and_wait(3);
        assert_eq!(world.nodes_used(), [1, 2], "{order}");
    }
}

#[test]
fn a_task_stops_for_a_volume_backup_and_restarts_on_the_same_node() {
    let replicated = with_volume(2, "a", "db", "");
    let start_first = replicated.replacen('{', r#"{"UpdateConfig":{"Order":"start-first"},"#, 1);
    let global = replicated.replace(r#""Replicated":{"Replicas":2}"#, r#""Global":{}"#);
    for (name, spec) in [
        ("stop-first", &replicated),
        ("start-first", &start_first),
        ("global", &global),
    ] {
        let mut world = World::new(2, spec);
        (world.keeps_data, world.is_slow) = (true, true);
        world.settle();
        world.set_volumes(1, &["db"]);
        world.set_volumes(2, &["db"]);
        let before: BTreeSet<TaskId> = world.current().iter().map(|(_, task)| task.id).collect();
        world
            .cluster
            .nodes
            .get_mut(&NodeId(1))
            .unwrap()
            .volumes
            .insert("db".to_owned(), Some(NodeId(1)));
        world.settle();
        world.is_slow = false;
        world.settle_and_wait(3);
        assert_eq!(
            world.nodes_used(),
            [2],
            "{name}: the other node's volume stays in use"
        );
        let waits = "waiting for the backup of its volume on node n1";
        assert!(
            world.current().iter().any(|(_, task)| task.note == waits),
            "{name}: {:?}",
            world.current()
        );
        world.set_volumes(1, &["db"]);
        world.settle();
        assert_eq!(world.nodes_used(), [1, 2], "{name}");
        let stayed = world
            .current()
            .iter()
            .filter(|(_, task)| before.contains(&task.id))
            .count();
        assert_eq!(stayed, 1, "{name}: only one task was replaced");
    }
}

#[test]
fn a_task_waits_if_the_node_of_its_volume_is_full() {
    let mut world = World::new(3, &with_volume(1, "a", "db", ""));
    world.settle();
    world
        .cluster
        .nodes
        .get_mut(&NodeId(1))
        .unwrap()
        .volumes
        .insert("db".to_owned(), Some(NodeId(3)));
    world.set_availability(3, Availability::Pause);
    world.settle();
    let task = world.current()[0].1.clone();
    assert_eq!(
        (task.node, &*task.note),
        (
            None,
            "waiting for capacity on node n3, to which its data is being moved"
        )
    );
}

#[test]
fn the_requested_node_applies_to_the_first_task_only() {
    let mut world = World::new(3, &with_volume(1, "a", "db", ""));
    world.keeps_data = true;
    world.settle();
    world.set_volumes(1, &["db"]);
    world.set_volumes(3, &["db"]);
    world.set(&with_volume(1, "b", "db", "n3"));
    world.settle_and_wait(10);
    assert_eq!(world.nodes_used(), [3], "to the other copy of its data");
    world.set_volumes(3, &[]);
    world.set_failed(3, true);
    world.settle_and_wait(3);
    assert_eq!(world.nodes_used(), [1], "it goes where its volume is");
    world.set_failed(3, false);
    world.end(1, TaskState::Failed, "exit 1");
    world.settle_and_wait(3);
    assert_eq!(world.nodes_used(), [1], "it is not sent there again");
    // n3 has no copy any more: the label is older than the move of the volume.
    for nowhere in ["", "n9", "n3"] {
        world.set(&with_volume(1, &format!("c{nowhere}"), "db", nowhere));
        world.settle_and_wait(10);
        assert_eq!(world.nodes_used(), [1], "{nowhere:?}");
    }
}

#[test]
fn a_moved_service_does_not_wait_for_its_lost_node() {
    let mut world = World::new(
        3,
        &node_loss::with_label(1, "a", "shoal.on-node-loss", "wait"),
    );
    world.settle();
    world.set_failed(1, true);
    world.settle_and_wait(3);
    assert_eq!(world.nodes_used(), [1]);
    let sent = node_loss::with_label(1, "b", "shoal.on-node-loss", "wait");
    world.set(&sent.replace(r#""Labels":{"#, r#""Labels":{"shoal.node":"n2","#));
    world.settle_and_wait(3);
    assert_eq!(world.nodes_used(), [2]);
}

#[test]
fn data_on_a_live_node_is_not_left_behind() {
    let spec = |label: &str| {
        let spec = with_volume(1, "a", "db", "");
        spec.replace(r#""Labels":{"#, &format!(r#""Labels":{{{label}"#))
    };
    for (name, label, is_left) in [
        ("as usual", "", false),
        ("for a cache", r#""shoal.patience":"0s","#, true),
    ] {
        let mut world = World::new(3, &spec(label));
        world.keeps_data = true;
        world.settle();
        world.set_volumes(1, &["db"]);
        world.set_availability(1, Availability::Drain);
        world.settle_and_wait(10);
        let task = world.current()[0].1.clone();
        assert_eq!(task.node.is_some(), is_left, "{name}: {}", task.note);
        if is_left {
            continue;
        }
        assert!(
            task.note.contains("its data is on node n1"),
            "{}",
            task.note
        );
        world.set_availability(1, Availability::Active);
        world.settle_and_wait(3);
        assert_eq!(world.nodes_used(), [1]);
    }
}

#[test]
fn a_task_does_not_switch_to_a_stale_volume_of_the_same_name() {
    let plain = with_volume(1, "a", "db", "");
    let waits = plain.replace(r#""Labels":{"#, r#""Labels":{"shoal.on-node-loss":"wait","#);
    let reads = plain.replace(r#""Type":"volume""#, r#""Type":"volume","ReadOnly":true"#);
    let barred = |spec: &str| {
        spec.replace(
            r#""ContainerSpec""#,
            r#""Placement":{"Constraints":["node.hostname!=n3"]},"ContainerSpec""#,
        )
    };
    for (name, spec, is_drained, want) in [
        ("drained", &plain, true, false),
        ("drained, and only reads", &reads, true, true),
        ("sent away", &plain, false, true),
        ("a database that is sent away", &waits, false, false),
    ] {
        let mut world = World::new(3, spec);
        world.keeps_data = true;
        world.set_volumes(3, &["db"]);
        world.settle();
        world.set_volumes(2, &["db"]);
        if is_drained {
            world.set_availability(3, Availability::Drain)
        } else {
            world.set(&barred(spec))
        }
        world.settle_and_wait(10);
        assert_eq!(
            world.nodes_used().contains(&2),
            want,
            "{name}: {:?}",
            world.current()
        );
    }
}

#[test]
fn a_database_starts_on_one_of_two_volumes_only_when_its_user_has_chosen() {
    let waiting = |replicas, node: &str| {
        with_volume(replicas, "a", "db", node)
            .replace(r#""Labels":{"#, r#""Labels":{"shoal.on-node-loss":"wait","#)
    };
    let with_two = |spec: &str| {
        let mut world = World::new(3, spec);
        world.set_volumes(2, &["db"]);
        world.set_volumes(3, &["db"]);
        world.settle_and_wait(3);
        world
    };
    assert_eq!(
        with_two(&with_volume(1, "a", "db", "")).current()[0].1.node,
        None,
        "also without the label"
    );
    let cache = waiting(1, "").replace(r#"on-node-loss":"wait"#, r#"patience":"0s"#);
    assert_eq!(with_two(&cache).nodes_used(), [2], "a cache takes any");
    assert_eq!(
        with_two(&waiting(2, "")).nodes_used(),
        [2, 3],
        "each replica has one"
    );
    let mut world = with_two(&waiting(1, ""));
    let task = world.current()[0].1.clone();
    let why = "several nodes have its volumes: n2, n3; choose one with 'shoal service move'";
    assert_eq!((task.node, &*task.note), (None, why));
    world.set(&waiting(1, "n3"));
    world.settle_and_wait(10);
    assert_eq!(world.nodes_used(), [3]);
    // A deployment removes the label, and the task fails before it has reported its data.
    world.set(&waiting(1, ""));
    world.end(1, TaskState::Failed, "exit 1");
    world.settle_and_wait(10);
    assert_eq!(world.nodes_used(), [3]);
}

#[test]
fn a_task_does_not_start_with_only_some_of_its_volumes() {
    let mut world = World::new(3, &with_volumes(1, "a", &["db", "wal"], "n1"));
    world.set_volumes(2, &["db"]);
    world.set_volumes(3, &["wal"]);
    world.settle_and_wait(5);
    let task = world.current()[0].1.clone();
    let why = "its volumes are on several nodes: db on n2; wal on n3; bring them together with 'shoal volume move'";
    assert_eq!((task.node, &*task.note), (None, why));
    world
        .cluster
        .nodes
        .get_mut(&NodeId(3))
        .unwrap()
        .volumes
        .insert("wal".to_owned(), Some(NodeId(2)));
    world.settle();
    assert_eq!(world.current()[0].1.node, None, "it is on its way");
    world.set_volumes(2, &["db", "wal"]);
    world.set_volumes(3, &[]);
    world.settle();
    assert_eq!(world.nodes_used(), [2]);
}

#[test]
fn an_added_volume_does_not_lead_a_task_to_an_older_copy_of_its_data() {
    let mut world = World::new(3, &with_volume(1, "a", "db", ""));
    world.keeps_data = true;
    world.set_volumes(3, &["db"]);
    world.settle();
    world.set_volumes(2, &["db", "wal"]);
    world.set(&with_volumes(1, "b", &["db", "wal"], ""));
    world.settle_and_wait(10);
    assert_eq!(world.nodes_used(), [3]);
    let why = "its volumes are on several nodes: db, wal on n2; db on n3";
    assert!(
        world
            .current()
            .iter()
            .any(|(_, task)| task.note.contains(why)),
        "{:?}",
        world.current()
    );
    world.set_volumes(2, &["db"]);
    world.set_volumes(3, &["db", "wal"]);
    world.settle_and_wait(10);
    let tasks = world.current();
    assert_eq!((tasks.len(), tasks[0].1.node), (1, Some(NodeId(3))));
    assert_eq!(template_of(tasks[0].1).unwrap().container_spec.image, "b");
}

/// What may happen to a service with data, and to its volumes.
#[derive(Debug, Clone, Copy)]
enum Incident {
    /// A volume is moved to a node. The task ends for it, and may begin again before it has arrived.
    Move { volume: usize, to: u128 },
    /// All volumes on the task's node are moved, of which only some arrive.
    MoveHalf { arrive: usize, to: u128 },
    /// The task fails.
    Fail,
    /// The service has no task for a while.
    Pause,
    /// A node is drained, or takes tasks again.
    Drain { node: u128, drained: bool },
    /// The next version has one volume more, or one less.
    Change { volumes: usize },
}

const VOLUMES: [&str; 3] = ["db", "wal", "log"];

fn incident() -> impl Strategy<Value = Incident> {
    let node = || 1..=4u128;
    prop_oneof![
        (0..VOLUMES.len(), node()).prop_map(|(volume, to)| Incident::Move { volume, to }),
        (0..VOLUMES.len(), node()).prop_map(|(arrive, to)| Incident::MoveHalf { arrive, to }),
        Just(Incident::Fail),
        Just(Incident::Pause),
        (node(), any::<bool>()).prop_map(|(node, drained)| Incident::Drain { node, drained }),
        (1..=VOLUMES.len()).prop_map(|volumes| Incident::Change { volumes }),
    ]
}

impl World {
    fn has_volume(&self, node: NodeId, volume: &str) -> bool {
        self.cluster.nodes[&node].volumes.contains_key(volume)
    }

    /// Starts to move volumes to another node, lets the service react, and completes the first `arrive` moves.
    fn move_volumes(&mut self, volumes: &[&str], to: u128, arrive: usize) {
        let to = NodeId(to);
        let leaving: Vec<(NodeId, &str)> = volumes
            .iter()
            .filter(|volume| !self.has_volume(to, volume))
            .filter_map(|volume| {
                let from = self
                    .cluster
                    .nodes
                    .keys()
                    .find(|node| self.has_volume(**node, volume))?;
                Some((*from, *volume))
            })
            .collect();
        let set = |world: &mut Self, node: NodeId, volume: &str, goes: Option<NodeId>| {
            world
                .cluster
                .nodes
                .get_mut(&node)
                .unwrap()
                .volumes
                .insert(volume.to_owned(), goes);
        };
        leaving
            .iter()
            .for_each(|(from, volume)| set(self, *from, volume, Some(to)));
        self.settle_and_check_volumes(
            &leaving
                .iter()
                .map(|(_, volume)| *volume)
                .collect::<Vec<_>>(),
            to,
        );
        // A volume moves only once the task has ended, and the task keeps running while its successor is unplaced.
        let goes_on = self
            .current()
            .iter()
            .any(|(_, task)| leaving.iter().any(|(from, _)| task.node == Some(*from)));
        let arrive = if goes_on { 0 } else { arrive };
        let is_sent = !goes_on && !leaving.is_empty();
        for (index, (from, volume)) in leaving.into_iter().enumerate() {
            if index < arrive {
                self.cluster
                    .nodes
                    .get_mut(&from)
                    .unwrap()
                    .volumes
                    .remove(volume);
                set(self, to, volume, None);
            } else {
                set(self, from, volume, None);
            }
        }
        // The destination rejects a task whose volume did not arrive.
        let missed = is_sent && arrive < volumes.len() && self.nodes_used() == [to.0];
        if missed {
            self.end(1, TaskState::Rejected, "a volume did not arrive");
        }
    }

    /// Lets the service settle. Asserts that a task runs only on a node with all existing volumes of its version,
    /// counting those in `coming`, which are being moved to the node `to`.
    fn settle_and_check_volumes(&mut self, coming: &[&str], to: NodeId) {
        for _ in 0..4 {
            self.settle();
            let Some(wake) = self.wake else { break };
            self.pass(wake.since(self.now.time));
        }
        for (_, task) in self.current() {
            let Some(node) = task.node else { continue };
            for volume in template_of(task)
                .unwrap()
                .container_spec
                .mounts
                .iter()
                .map(|mount| &*mount.source)
            {
                let exists = self
                    .cluster
                    .nodes
                    .keys()
                    .any(|node| self.has_volume(*node, volume));
                let is_here =
                    self.has_volume(node, volume) || coming.contains(&volume) && node == to;
                assert!(
                    is_here || !exists,
                    "{volume} is not on {node}: {:?}",
                    self.cluster.nodes
                );
            }
        }
    }

    /// Creates the missing volumes on the node of the running task.
    fn create_volumes(&mut self) {
        let mounts = self
            .desired
            .as_ref()
            .unwrap()
            .spec
            .task_template
            .container_spec
            .mounts
            .clone();
        let [node] = self.nodes_used()[..] else {
            return;
        };
        let volumes = &mut self.cluster.nodes.get_mut(&NodeId(node)).unwrap().volumes;
        for mount in mounts {
            volumes.entry(mount.source).or_default();
        }
    }
}

proptest! {
    #[test]
    #[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
    fn a_task_has_all_of_its_volumes_after_any_move(incidents in prop::collection::vec(incident(), 1..12)) {
        let version = |replicas, image: usize, volumes| with_volumes(replicas, &image.to_string(), &VOLUMES[..volumes], "");
        let mut volumes = 2;
        let mut world = World::new(4, &version(1, 0, volumes));
        world.keeps_data = true;
        for (image, incident) in incidents.into_iter().enumerate() {
            world.settle_and_check_volumes(&[], NodeId(0));
            world.create_volumes();
            match incident {
                Incident::Move { volume, to } => world.move_volumes(&VOLUMES[volume..=volume], to, 1),
                Incident::MoveHalf { arrive, to } => world.move_volumes(&VOLUMES, to, arrive),
                Incident::Fail if !world.nodes_used().is_empty() => world.end(1, TaskState::Failed, "exit 1"),
                Incident::Fail => {}
                Incident::Pause => {
                    world.set(&version(0, image, volumes));
                    world.settle();
                    world.set(&version(1, image, volumes));
                }
                Incident::Drain { node, drained } => {
                    world.set_availability(node, if drained { Availability::Drain } else { Availability::Active });
                }
                Incident::Change { volumes: next } => {
                    volumes = next;
                    world.set(&version(1, image + 100, volumes));
                }
            }
        }
        world.settle_and_check_volumes(&[], NodeId(0));
    }
}

#[test]
fn a_volume_counts_as_new_only_while_all_nodes_list_all_of_theirs() {
    for (count, want) in [(4000, 1), (12_000, 0)] {
        let mut world = World::new(3, &with_volume(1, "a", "db", ""));
        let names = Vec::from_iter((0..count).map(|number| format!("preview{number}_db")));
        world.set_volumes(2, &Vec::from_iter(names.iter().map(String::as_str)));
        world.settle();

        assert_eq!(world.nodes_used().len(), want);
        assert_eq!(
            world.current()[0]
                .1
                .note
                .contains("more volumes than it can list"),
            want == 0
        );
    }
}

#[test]
fn a_task_does_not_follow_a_namesake_when_its_volume_drops_off_a_full_list() {
    let mut world = World::new(3, &with_volume(1, "a", "db", ""));
    world.set_volumes(2, &["db"]);
    world.settle();

    let names = Vec::from_iter((0..12_000).map(|number| format!("preview{number}_db")));
    world.set_volumes(2, &Vec::from_iter(names.iter().map(String::as_str)));
    world.set_volumes(3, &["db"]);
    world.set(&with_volume(1, "b", "db", ""));
    world.settle();
    assert!(
        world
            .current()
            .iter()
            .all(|(_, task)| task.node != Some(NodeId(3)))
    );
}
