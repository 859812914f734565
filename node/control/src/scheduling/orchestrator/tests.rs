use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use shoal_protocol::Key;
use shoal_protocol::WallTime;
use shoal_protocol::settings::{TASK_HISTORY_DEFAULT, TASK_HISTORY_MAX};
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::spec::{Availability, Reservations};
use shoal_protocol::value::{UpdateState, Value};

use super::*;
use crate::scheduler::{Node, Usage};

mod convergence;
mod data_policy;
mod fates;
mod flaky_nodes;
mod guarded;
mod homes;
mod image_volumes;
mod jobs;
mod locality;
mod node_loss;
mod releases;
mod replacement;
mod restarts;
mod sent_files;
mod shared_storage;
mod spread;
mod successors;
mod updates;

const SERVICE: ServiceId = ServiceId(5);

/// A service on a few nodes, whose agents act on the slots immediately, but only when the test lets them.
struct World {
    desired: Option<Desired>,
    slots: BTreeMap<SlotName, Slot>,
    reports: BTreeMap<(NodeId, TaskId), TaskReport>,
    cluster: Cluster,
    memory: Observations,
    progress: Option<Progress>,
    now: Now,
    ids: u128,
    wake: Option<Time>,
    history: u64,
    is_slow: bool,
    /// True if the service's tasks keep data on their nodes.
    keeps_data: bool,
    waits_for_data: bool,
    sharers: VolumeSharers,
    verdicts: Option<Verdicts>,
    has_failing_route: bool,
    /// Images that no node can get.
    missing: BTreeSet<&'static str>,
    /// A node that can get no image any more.
    cut_off: Option<NodeId>,
    /// Every progress record that was written.
    told: Vec<(UpdateState, String)>,
    /// Every task whose desired state was ever `running` on a node.
    told_to_run: BTreeSet<TaskId>,
}

impl World {
    fn new(nodes: u128, spec: &str) -> Self {
        let node = |n| Node {
            hostname: format!("n{n}"),
            memory_bytes: 1 << 30,
            ..Node::default()
        };
        let mut world = Self {
            desired: None,
            slots: BTreeMap::new(),
            reports: BTreeMap::new(),
            cluster: Cluster::new((1..=nodes).map(|n| (NodeId(n), node(n))).collect()),
            memory: Observations::default(),
            progress: None,
            now: Now {
                time: Time(1_000),
                wall: WallTime(1_000_000_000),
            },
            ids: 0,
            wake: None,
            history: TASK_HISTORY_DEFAULT,
            is_slow: false,
            keeps_data: false,
            waits_for_data: false,
            sharers: VolumeSharers::default(),
            verdicts: None,
            has_failing_route: false,
            missing: BTreeSet::new(),
            cut_off: None,
            told: Vec::new(),
            told_to_run: BTreeSet::new(),
        };
        world.set(spec);
        world
    }

    /// Stores the spec, given as JSON, as the next version of the service.
    fn set(&mut self, spec: &str) {
        let index = self
            .desired
            .as_ref()
            .map_or(0, |desired| desired.index.max(desired.update))
            + 1;
        self.desired = Some(Desired {
            has_previous: self.desired.is_some(),
            ..Desired::parse(&self.object(spec, index), None).unwrap()
        });
    }

    fn object(&self, spec: &str, index: u64) -> ServiceObject {
        ServiceObject {
            index,
            created: WallTime(0),
            updated: self.now.wall,
            spec: spec.to_owned(),
            previous_spec: None,
            rolled_back: false,
            credentials: None,
            previous_credentials: None,
            update: None,
            runs: None,
            rebalance: None,
            ingress_nodes: Vec::new(),
            dns_challenge: None,
            skips_checks: false,
            hold: None,
            ports: ServiceSpec::read(spec).unwrap().endpoint_spec.ports.clone(),
        }
    }

    /// Plans until nothing is left to do at this moment. Asserts that a plan which was applied leaves nothing to do.
    fn plan(&mut self) -> Plan {
        let plan = self.reconcile();
        let before = self.slots.clone();
        self.apply(&plan);
        let again = self.reconcile();
        assert!(
            again.is_empty(),
            "planned {plan:?} from {before:?} and then {again:?}"
        );
        plan
    }

    fn reconcile(&mut self) -> Plan {
        self.count();
        let reports = &self.reports;
        let report = |node, task| reports.get(&(node, task));
        let input = Input {
            service: SERVICE,
            desired: self.desired.as_ref(),
            slots: &self.slots,
            report: &report,
            progress: self.progress.as_ref(),
            history: self.history,
            waits_for_data: self.waits_for_data,
            implies_restarts: true,
            verdicts: self.verdicts.as_ref(),
            has_failing_route: self.has_failing_route,
            sharers: &self.sharers,
            now: self.now,
        };
        let ids = &mut self.ids;
        let mut next = || {
            *ids += 1;
            TaskId(*ids)
        };
        let plan = reconcile(input, &mut self.cluster, &mut self.memory, &mut next);
        self.wake = plan.wake;
        plan
    }

    fn apply(&mut self, plan: &Plan) {
        for (name, slot) in &plan.slots {
            match slot {
                Some(slot) => self.slots.insert(*name, slot.clone()),
                None => self.slots.remove(name),
            };
        }
        if let Some(progress) = &plan.progress {
            self.progress.clone_from(progress);
            self.told.extend(
                progress
                    .as_ref()
                    .map(|progress| (progress.state, progress.message.clone())),
            );
        }
        let tasks = self.slots.values().flat_map(|slot| slot.tasks.iter());
        let to_run = tasks.filter(|task| task.node.is_some() && task.desired == TaskState::Running);
        self.told_to_run.extend(to_run.map(|task| task.id));
    }

    fn count(&mut self) {
        for node in self.cluster.nodes.values_mut() {
            node.usage = Usage::default();
            node.clock = Some(self.now.wall);
        }
        self.cluster = Cluster::new(std::mem::take(&mut self.cluster.nodes));
        for slot in self.slots.values() {
            let report = |node, task| self.reports.get(&(node, task));
            let reservations = |task: &SlotTask| {
                Reservations::clone(&template_of(task).unwrap().resources.reservations)
            };
            occupy(&mut self.cluster, SERVICE, slot, report, reservations);
        }
    }

    /// Lets the agents of all live nodes do what the slots say.
    fn agents(&mut self) {
        let mut named = BTreeSet::new();
        for task in self.slots.values().flat_map(|slot| slot.tasks.iter()) {
            let Some(node) = task.node else { continue };
            named.insert((node, task.id));
            if self.cluster.nodes.get(&node).is_none_or(|node| !node.ready) {
                continue;
            }
            let old = self
                .reports
                .get(&(node, task.id))
                .map(|report| report.state);
            let image = template_of(task).unwrap().container_spec.image;
            let cannot_get = self.missing.contains(image.as_str()) || self.cut_off == Some(node);
            let is_missing = old != Some(TaskState::Running) && cannot_get;
            let state = match (old, task.desired <= TaskState::Running) {
                (Some(state), _) if state.is_terminal() => state,
                (_, true) if is_missing => TaskState::Rejected,
                (_, true) if task.desired == TaskState::Ready => TaskState::Ready,
                (_, true) => TaskState::Running,
                // If the test asks for it, a task that was told to end takes its time.
                (Some(TaskState::Running), false) if self.is_slow => TaskState::Running,
                (_, false) => TaskState::Shutdown,
            };
            let error = match self.reports.get(&(node, task.id)) {
                _ if state == TaskState::Rejected => format!("No such image: {image}"),
                Some(report) if state == TaskState::Failed => report.error.clone(),
                Some(_) | None => String::new(),
            };
            let keeps_data = self.keeps_data && state != TaskState::Ready;
            let since = match self.reports.get(&(node, task.id)) {
                Some(report) if report.state == state => report.since,
                Some(_) | None => self.now.wall,
            };
            let before = self.reports.get(&(node, task.id));
            let startup = before.and_then(|report| report.startup.clone());
            let is_interrupted = before.is_some_and(|report| report.is_interrupted);
            self.reports.insert(
                (node, task.id),
                TaskReport {
                    is_interrupted,
                    startup,
                    keeps_data,
                    since,
                    ..report(state, &error)
                },
            );
        }
        self.reports.retain(|key, _| {
            named.contains(key)
                || self
                    .cluster
                    .nodes
                    .get(&key.0)
                    .is_some_and(|node| !node.ready)
        });
    }

    /// Plans and lets the agents act until nothing changes at this moment.
    fn settle(&mut self) {
        for _ in 0..200 {
            let plan = self.plan();
            let reports = self.reports.clone();
            self.agents();
            if plan.is_empty() && reports == self.reports {
                return;
            }
        }
        panic!("never settles: {:?}", self.slots);
    }

    fn pass(&mut self, time: Duration) {
        self.now.time = self.now.time + time;
        self.now.wall = WallTime(self.now.time.0 * 1_000_000);
    }

    /// Settles, then lets time pass until the next event is due, `count` times.
    fn settle_and_wait(&mut self, count: usize) {
        for _ in 0..count {
            self.settle();
            let Some(wake) = self.wake else { return };
            assert!(
                wake > self.now.time,
                "a wake that lies behind keeps the loop busy"
            );
            self.pass(wake.since(self.now.time));
        }
    }

    fn set_failed(&mut self, node: u128, failed: bool) {
        let node = self.cluster.nodes.get_mut(&NodeId(node)).unwrap();
        (node.failed, node.ready) = (failed, !failed);
        node.failed_since = failed.then_some(self.now.time);
    }

    /// Lets a node report a volume that it keeps for the service's image.
    fn keep_image_volume(&mut self, node: u128, has_files: bool) {
        let volume = Owner::of(SERVICE, "web", &BTreeMap::new()).volume("/data");
        let node = self.cluster.nodes.get_mut(&NodeId(node)).unwrap();
        node.volumes.insert(volume.clone(), None);
        if has_files {
            node.nonempty_image_volumes.insert(volume);
        }
    }

    fn set_availability(&mut self, node: u128, availability: Availability) {
        self.cluster
            .nodes
            .get_mut(&NodeId(node))
            .unwrap()
            .availability = availability;
    }

    fn current(&self) -> Vec<(SlotName, &SlotTask)> {
        self.slots
            .iter()
            .flat_map(|(&name, slot)| slot.current().map(move |task| (name, task)))
            .collect()
    }

    fn nodes_used(&self) -> Vec<u128> {
        let mut nodes: Vec<u128> = self
            .current()
            .iter()
            .filter_map(|(_, task)| task.node)
            .map(|node| node.0)
            .collect();
        nodes.sort_unstable();
        nodes
    }

    fn numbers(&self) -> Vec<u32> {
        let number = |name: &SlotName| {
            if let SlotName::Replica(number) = name {
                *number
            } else {
                0
            }
        };
        self.current()
            .iter()
            .map(|(name, _)| number(name))
            .collect()
    }

    /// Makes the task of a slot end by itself.
    fn end(&mut self, number: u32, state: TaskState, error: &str) {
        let slot = &self.slots[&SlotName::Replica(number)];
        let task = slot.current().find(|task| task.node.is_some()).unwrap();
        let ended = TaskReport {
            keeps_data: self.keeps_data,
            since: self.now.wall,
            exit_code: (state == TaskState::Failed).then_some(1),
            ..report(state, error)
        };
        self.reports.insert((task.node.unwrap(), task.id), ended);
    }

    fn images(&self) -> Vec<String> {
        self.current()
            .iter()
            .map(|(_, task)| template_of(task).unwrap().container_spec.image)
            .collect()
    }

    fn update_state(&self) -> Option<UpdateState> {
        self.progress.as_ref().map(|progress| progress.state)
    }
}

fn report(state: TaskState, error: &str) -> TaskReport {
    TaskReport {
        service: SERVICE,
        slot: SlotName::Replica(1),
        state,
        since: WallTime(0),
        message: String::new(),
        error: error.to_owned(),
        container_id: String::new(),
        pid: 0,
        exit_code: None,
        address: None,
        networks: BTreeMap::new(),
        keeps_data: false,
        unnamed_volumes: None,
        startup: None,
        is_interrupted: false,
    }
}

fn spec(replicas: u32, image: &str, more: &str) -> String {
    format!(
        r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"{image}"}}{more}}},"Mode":{{"Replicated":{{"Replicas":{replicas}}}}}}}"#
    )
}

const GLOBAL: &str =
    r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"a"}},"Mode":{"Global":{}}}"#;

#[test]
fn replicas_are_spread_and_scaled() {
    let mut world = World::new(3, &spec(6, "a", ""));
    world.settle();
    assert_eq!(world.nodes_used(), [1, 1, 2, 2, 3, 3]);
    world.set(&spec(2, "a", ""));
    world.settle();
    assert_eq!(world.nodes_used().len(), 2);
    assert_ne!(
        world.nodes_used()[0],
        world.nodes_used()[1],
        "scaling down keeps the spread"
    );
    assert_eq!(
        world.slots.len(),
        2,
        "slots that were scaled away are removed"
    );
    assert_eq!(world.progress, None, "scaling is no update");
    world.set(&spec(4, "a", ""));
    world.settle();
    assert_eq!(world.numbers(), [1, 2, 3, 4]);
    world.set(&spec(0, "a", ""));
    world.settle();
    assert!(world.slots.is_empty());
}

#[test]
fn scaling_down_removes_slots_that_do_not_run_first() {
    let mut world = World::new(3, &spec(3, "a", ""));
    world.settle();
    world.end(1, TaskState::Failed, "exit 1");
    world.set(&spec(2, "a", ""));
    world.settle();
    assert_eq!(world.numbers(), [2, 3]);
    world.set(&spec(3, "a", ""));
    world.settle();
    assert_eq!(
        world.numbers(),
        [1, 2, 3],
        "the lowest free number is used again"
    );
}

#[test]
fn restarts_are_counted_beyond_the_history_and_updates_are_not() {
    let mut world = World::new(1, &spec(1, "a", ""));
    world.history = 1;
    world.settle();
    for _ in 0..4 {
        world.end(1, TaskState::Failed, "task: out of memory");
        world.settle_and_wait(3);
    }
    world.set(&spec(1, "b", ""));
    world.settle_and_wait(3);

    let restarts = world.slots[&SlotName::Replica(1)].restarts.clone().unwrap();
    assert_eq!((restarts.count, &*restarts.cause), (4, "out of memory"));
}

#[test]
fn a_task_that_waits_says_why_and_is_placed_when_it_can_be() {
    let memory = r#","Resources":{"Reservations":{"MemoryBytes":700000000}}"#;
    let mut world = World::new(1, &spec(2, "a", memory));
    world.settle();
    let waiting = world.slots[&SlotName::Replica(2)].tasks[0].clone();
    assert_eq!(
        waiting.note,
        "no suitable node (insufficient resources on 1 node)"
    );
    let view = effective(&waiting, None, false);
    assert_eq!((view.state, view.error), (TaskState::Pending, waiting.note));
    let node = world.cluster.nodes[&NodeId(1)].clone();
    world.cluster.nodes.insert(NodeId(2), node);
    world.settle();
    assert_eq!(world.nodes_used(), [1, 2]);
    assert_eq!(
        world.slots[&SlotName::Replica(2)].tasks.len(),
        1,
        "it is the same task"
    );
}

#[test]
fn a_global_service_covers_the_nodes() {
    let mut world = World::new(3, GLOBAL);
    world.settle();
    assert_eq!(world.nodes_used(), [1, 2, 3]);
    let spec = world.desired.as_ref().unwrap().spec.clone();
    assert_eq!(desired_tasks(&spec, &world.cluster), 3);
    let before = world.slots.clone();
    world.set_failed(1, true);
    world.settle();
    assert_eq!(world.slots, before, "a failed node's task waits for it");
    world.set_failed(1, false);
    world.set_availability(2, Availability::Drain);
    world.settle();
    assert_eq!(world.nodes_used(), [1, 3]);
    assert_eq!(desired_tasks(&spec, &world.cluster), 2);
    world.set_availability(2, Availability::Active);
    world.set_availability(3, Availability::Pause);
    let node = world.cluster.nodes[&NodeId(1)].clone();
    world.cluster.nodes.insert(
        NodeId(4),
        Node {
            availability: Availability::Pause,
            ..node
        },
    );
    world.settle();
    assert_eq!(
        world.nodes_used(),
        [1, 2, 3],
        "a paused node keeps its task and gets none"
    );
    world.cluster.nodes.remove(&NodeId(1));
    world.settle();
    assert_eq!(world.nodes_used(), [2, 3]);
    assert_eq!(world.slots.len(), 2);
}

#[test]
fn tasks_run_where_their_devices_are_and_outlast_a_missing_report() {
    for spec in [spec(1, "a", ""), GLOBAL.to_owned()] {
        let spec = spec.replace(r#""Image""#, r#""DeviceRequests":[{"Count":-1}],"Image""#);
        let mut world = World::new(3, &spec);
        let offer = |world: &mut World, devices: &[&str]| {
            let node = world.cluster.nodes.get_mut(&NodeId(2)).unwrap();
            node.devices = devices.iter().map(|name| (*name).to_owned()).collect();
            world.settle();
        };

        offer(&mut world, &["nvidia.com/gpu=0"]);
        assert_eq!(world.nodes_used(), [2]);
        assert_eq!(
            desired_tasks(&world.desired.as_ref().unwrap().spec, &world.cluster),
            1
        );

        offer(&mut world, &[]);
        assert_eq!(world.nodes_used(), [2]);
    }
}

#[test]
fn a_removed_service_leaves_no_records() {
    let mut world = World::new(3, &spec(3, "a", ""));
    world.settle();
    world.set_failed(3, true);
    world.desired = None;
    let plan = world.plan();
    assert_eq!(
        plan.slots.iter().filter(|(_, slot)| slot.is_none()).count(),
        1,
        "nobody waits for a failed node"
    );
    assert!(world.slots.values().all(|slot| {
        slot.tasks
            .iter()
            .all(|task| task.desired == TaskState::Remove)
    }));
    world.settle();
    assert!(world.slots.is_empty());
}

#[test]
fn the_shown_state_of_a_task_follows_from_slot_and_report() {
    use TaskState::{Assigned, Complete, Failed, Orphaned, Pending, Running, Shutdown};
    let task = |node: Option<u128>, desired, last_seen| SlotTask {
        node: node.map(NodeId),
        desired,
        last_seen,
        ..SlotTask::default()
    };
    for (name, task, said, failed, want) in [
        ("no node", task(None, Running, None), None, false, Pending),
        (
            "not heard of",
            task(Some(1), Running, None),
            None,
            false,
            Assigned,
        ),
        (
            "as reported",
            task(Some(1), Running, None),
            Some(Running),
            false,
            Running,
        ),
        (
            "on a failed node",
            task(Some(1), Running, None),
            Some(Running),
            true,
            Orphaned,
        ),
        (
            "replaced there",
            task(Some(1), Shutdown, Some(Running)),
            None,
            true,
            Orphaned,
        ),
        (
            "ended before",
            task(Some(1), Running, None),
            Some(Complete),
            true,
            Complete,
        ),
        (
            "ended and forgotten",
            task(Some(1), Shutdown, Some(Failed)),
            None,
            false,
            Failed,
        ),
        (
            "never started",
            task(Some(1), Shutdown, None),
            None,
            false,
            Shutdown,
        ),
    ] {
        let said = said.map(|state| report(state, ""));
        assert_eq!(
            effective(&task, said.as_ref(), failed).state,
            want,
            "{name}"
        );
    }
}
