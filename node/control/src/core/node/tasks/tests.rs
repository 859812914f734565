//! Tests of how tasks of this node start, stop and get addresses.

use std::net::Ipv4Addr;
use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::value::{NodeStatus, ServiceObject, Slot, SlotTask, TemplateRef, Value};
use shoal_protocol::{Stamp, WallTime};

use super::*;
use crate::core::testing::{Disk, ME, at, run_with_actions, single_manager};
use crate::core::{Action, Control, Event};
use crate::task::Running;
use crate::task::lifecycle::Lifecycle;

/// Returns the names of the containers that the driver has to prepare within one second.
fn prepared(control: &mut Control, disk: &mut Disk, from: u64) -> Vec<String> {
    let (_, actions) = run_with_actions(control, disk, from, 1_000);
    let plans = actions.into_iter().filter_map(|action| match action {
        Action::Driver {
            call: DriverCall::Prepare(plan),
            ..
        } => Some(plan.name),
        _ => None,
    });
    plans.collect()
}

fn service_object(index: u64) -> ServiceObject {
    ServiceObject {
        index,
        created: WallTime(0),
        updated: WallTime(0),
        spec: String::new(),
        previous_spec: None,
        rolled_back: false,
        ports: Vec::new(),
        credentials: None,
        previous_credentials: None,
        update: None,
        runs: None,
        rebalance: None,
        ingress_nodes: Vec::new(),
        dns_challenge: None,
        skips_checks: false,
        hold: None,
    }
}

#[test]
fn a_running_container_keeps_its_address_from_one_that_was_only_created() {
    let address = BTreeMap::from([(ObjectId(5), Ipv4Addr::new(10, 0, 1, 2))]);
    let found = |task, state| {
        let task = TaskId(task);
        let service = ServiceId(7);
        let slot = SlotName::Replica(1);
        FoundContainer {
            task,
            service,
            slot,
            state,
            networks: address.clone(),
        }
    };
    let running = Running {
        container_id: String::new(),
        pid: 1,
        address: None,
        started: WallTime(0),
        health: None,
        keeps_data: false,
        unnamed_volumes: None,
    };
    let mut control = single_manager(NodeStatus::default());
    let all = vec![
        found(1, FoundState::Running(running)),
        found(2, FoundState::Created),
    ];
    control.handle_event(Event::ContainersFound(all), at(0));
    let assigned = control
        .tasks
        .attachments
        .assigned()
        .in_network(ObjectId(5))
        .into_iter()
        .flatten()
        .map(|(_, task)| *task);
    assert_eq!(assigned.collect::<Vec<_>>(), [TaskId(1)]);
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn a_task_that_failed_to_start_keeps_its_address_until_it_has_surely_ended() {
    let mut control = single_manager(NodeStatus::default());
    let mut disk = Disk::default();
    let networks = BTreeMap::from([(ObjectId(5), Ipv4Addr::new(10, 0, 1, 2))]);
    let task = TaskId(1);
    let service = ServiceId(7);
    let slot = SlotName::Replica(1);
    let found = FoundContainer {
        task,
        service,
        slot,
        state: FoundState::Created,
        networks,
    };
    control.handle_event(Event::ContainersFound(vec![found]), at(0));
    let template = r#"{"ContainerSpec":{"Image":"x"}}"#.to_owned().into();
    let placed = SlotTask {
        id: task,
        node: Some(ME),
        desired: TaskState::Running,
        template,
        ..SlotTask::default()
    };
    let slot = Value::Slot(Slot::new(vec![placed]));
    let key = Key::Slot(service, SlotName::Replica(1));
    let stamp = Stamp {
        lineage: 0,
        epoch: 99,
        seq: 1,
    };
    control
        .replica
        .store_mut()
        .merge(&Store::seal(key, stamp, ME, Some(&slot)).unwrap());
    let object = ServiceObject {
        spec: r#"{"Name":"web"}"#.to_owned(),
        ..service_object(1)
    };
    let stamp = Stamp { seq: 2, ..stamp };
    let record = Store::seal(
        Key::Service(service),
        stamp,
        ME,
        Some(&Value::Service(object)),
    )
    .unwrap();
    control.replica.store_mut().merge(&record);
    run_with_actions(&mut control, &mut disk, 0, 4_000);
    let reports = [
        (
            DriverReport::Prepared {
                container_id: "c".to_owned(),
            },
            1,
        ),
        (
            DriverReport::Failed {
                error: "no answer".to_owned(),
            },
            1,
        ),
        (DriverReport::Stopped, 0),
    ];
    for (number, (report, want)) in (4..).zip(reports) {
        control.handle_event(
            Event::Driver {
                task,
                report: report.clone(),
            },
            at(number * 1_000),
        );
        run_with_actions(&mut control, &mut disk, number * 1_000, 1_000);
        assert_eq!(
            control.tasks.attachments.assigned().networks().count(),
            want,
            "{report:?}"
        );
    }
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn a_task_is_prepared_once_the_record_of_its_service_is_here() {
    let mut control = single_manager(NodeStatus::default());
    let mut disk = Disk::default();
    control.handle_event(Event::ContainersFound(Vec::new()), at(0));
    run_with_actions(&mut control, &mut disk, 0, 4_000);
    let service = ServiceId(7);
    let created = WallTime(0);
    let spec = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"x"}}}"#.to_owned();
    let template = r#"{"ContainerSpec":{"Image":"x"}}"#.to_owned().into();
    let id = TaskId(1);
    let desired = TaskState::Running;
    let task = SlotTask {
        id,
        node: Some(ME),
        desired,
        created,
        index: 2,
        template,
        ..SlotTask::default()
    };
    let object = |index| ServiceObject {
        spec: spec.clone(),
        ..service_object(index)
    };
    let learn = |control: &mut Control, seq, key, value| {
        let stamp = Stamp {
            lineage: 0,
            epoch: 99,
            seq,
        };
        control
            .replica
            .store_mut()
            .merge(&Store::seal(key, stamp, ME, Some(&value)).unwrap());
    };
    learn(
        &mut control,
        1,
        Key::Slot(service, SlotName::Replica(1)),
        Value::Slot(Slot::new(vec![task])),
    );
    assert_eq!(
        prepared(&mut control, &mut disk, 4_000),
        [""; 0],
        "its name is not known"
    );
    learn(
        &mut control,
        2,
        Key::Service(service),
        Value::Service(object(1)),
    );
    assert_eq!(
        prepared(&mut control, &mut disk, 5_000),
        [""; 0],
        "the labels may be older ones"
    );
    learn(
        &mut control,
        3,
        Key::Service(service),
        Value::Service(object(2)),
    );
    assert_eq!(
        prepared(&mut control, &mut disk, 6_000),
        [format!("web.1.{id}")]
    );
}

/// A slot that names its template, the template and the service, in this order.
fn records() -> [(Key, Value); 3] {
    let service = ServiceId(7);
    let json = r#"{"ContainerSpec":{"Image":"x"}}"#.to_owned();
    // This node also plans the service, and must not create tasks of its own.
    let spec = format!(
        r#"{{"Name":"web","TaskTemplate":{json},"Mode":{{"Replicated":{{"Replicas":0}}}}}}"#
    );
    let hash = TemplateRef::hash_of(&json);
    let id = TaskId(1);
    let desired = TaskState::Running;
    let template = TemplateRef::Hash(hash);
    let task = SlotTask {
        id,
        node: Some(ME),
        desired,
        index: 2,
        template,
        ..SlotTask::default()
    };
    [
        (
            Key::Slot(service, SlotName::Replica(1)),
            Value::Slot(Slot::new(vec![task])),
        ),
        (Key::template(service, hash), Value::Template(json)),
        (
            Key::Service(service),
            Value::Service(ServiceObject {
                spec,
                ..service_object(2)
            }),
        ),
    ]
}

/// Delivers [`records`] to a node that has just started, a few seconds apart. Returns the containers that it prepares
/// in between.
fn prepared_with(order: [usize; 3], seconds: [u64; 3]) -> Vec<Vec<String>> {
    let mut control = single_manager(NodeStatus::default());
    let mut disk = Disk::default();
    control.handle_event(Event::ContainersFound(Vec::new()), at(0));
    run_with_actions(&mut control, &mut disk, 0, 4_000);
    let mut time = 4_000;
    let learn = |(record, seconds): (usize, u64)| {
        time += seconds * 1_000;
        let (key, value) = &records()[record];
        let stamp = Stamp {
            lineage: 0,
            epoch: 99,
            seq: 1,
        };
        control
            .replica
            .store_mut()
            .merge(&Store::seal(*key, stamp, ME, Some(value)).unwrap());
        prepared(&mut control, &mut disk, time)
    };
    order.into_iter().zip(seconds).map(learn).collect()
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn records_in_any_order_end_in_the_same_container() {
    let want = [vec![], vec![], vec![format!("web.1.{}", TaskId(1))]];
    for order in [
        [0, 1, 2],
        [0, 2, 1],
        [1, 0, 2],
        [1, 2, 0],
        [2, 0, 1],
        [2, 1, 0],
    ] {
        assert_eq!(prepared_with(order, [1, 1, 1]), want, "{order:?}");
    }
    assert_eq!(
        prepared_with([2, 0, 1], [1, 1, 600]),
        want,
        "a task waits for its template for as long as it takes"
    );
}

#[test]
fn a_nodes_own_status_is_on_disk() {
    let mut control = single_manager(NodeStatus::default());
    let mut disk = Disk::default();
    run_with_actions(&mut control, &mut disk, 0, 4_000);
    assert!(
        disk.keys.contains(&Key::NodeStatus(ME)),
        "after an outage it tells which node is missing"
    );
}

#[test]
fn a_task_drains_only_while_other_tasks_serve() {
    let mut control = single_manager(NodeStatus::default());
    let service = ServiceId(7);
    let stamp = |seq| Stamp {
        lineage: 0,
        epoch: 99,
        seq,
    };
    let task = |id, desired| SlotTask {
        id: TaskId(id),
        node: Some(ME),
        desired,
        ..SlotTask::default()
    };
    let slot = Slot::new(vec![
        task(2, TaskState::Running),
        task(1, TaskState::Shutdown),
    ]);
    let key = Key::Slot(service, SlotName::Replica(1));
    control
        .replica
        .store_mut()
        .put(key, stamp(1), ME, Some(&Value::Slot(slot)))
        .unwrap();
    let pre_stop = PreStop {
        drain: Duration::from_secs(5),
        ..PreStop::default()
    };
    let mut assigned = |state, seq| {
        for id in [1, 2] {
            let mut report = Lifecycle::assigned(service, SlotName::Replica(1), at(0)).status;
            report.state = state;
            report.address = Some(Ipv4Addr::LOCALHOST.into());
            let key = Key::TaskStatus(ME, TaskId(id));
            control
                .replica
                .store_mut()
                .put(
                    key,
                    stamp(seq + id as u64),
                    ME,
                    Some(&Value::TaskReport(report)),
                )
                .unwrap();
        }
        let call = DriverCall::Stop {
            task: TaskId(1),
            grace: Duration::ZERO,
            pre_stop,
        };
        skip_drain_if_last(call, ME, control.store(), |node| control.nodes.health(node))
    };
    // The manager has heard that the other one runs, and this node has not.
    let cases = [
        (TaskState::Starting, 10, pre_stop),
        (TaskState::Running, 20, pre_stop),
    ];
    for (state, seq, want) in cases
        .into_iter()
        .chain([(TaskState::Failed, 30, PreStop::default())])
    {
        assert_eq!(
            assigned(state, seq),
            DriverCall::Stop {
                task: TaskId(1),
                grace: Duration::ZERO,
                pre_stop: want
            }
        );
    }
}
