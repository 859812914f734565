//! Admission of tasks: waiting for resources on the node, and for records.

use std::assert_matches;

use super::*;

/// Returns a task that reserves memory and publishes a port on this node.
fn demanding(desired: TaskState, memory_bytes: u64) -> Assignment {
    let publish_mode = PublishMode::Host;
    let port = PortConfig {
        target_port: 80,
        published_port: 81,
        publish_mode,
        ..PortConfig::default()
    };
    Assignment {
        ports: vec![port],
        ..heavy(desired, memory_bytes)
    }
}

#[test]
fn a_task_is_prepared_in_the_place_of_the_one_that_runs_in_its_slot() {
    use TaskState::{Ready, Rejected, Running, Shutdown};
    const MIB: u64 = 1 << 20;
    let mut agent = listed_agent();
    let first = demanding(Running, 600 * MIB);
    set(&mut agent, &[(1, first.clone())], at(1));
    answer_all_calls(&mut agent, at(1));
    let elsewhere = |memory| Assignment {
        slot: SlotName::Replica(3),
        ..heavy(Running, memory)
    };
    set(
        &mut agent,
        &[
            (1, first.clone()),
            (2, demanding(Ready, 800 * MIB)),
            (3, elsewhere(300 * MIB)),
        ],
        at(2),
    );
    let actions = answer_all_calls(&mut agent, at(2));
    assert_eq!(
        states(&actions),
        [(2, TaskState::Preparing), (3, Rejected), (2, Ready)],
        "the larger one counts"
    );
    let ended = Assignment {
        desired: Shutdown,
        ..first
    };
    set(
        &mut agent,
        &[
            (1, ended),
            (2, demanding(Running, 800 * MIB)),
            (4, elsewhere(200 * MIB)),
        ],
        at(3),
    );
    let actions = answer_all_calls(&mut agent, at(3));
    let told = states(&actions);
    assert!(
        [(1, Shutdown), (2, Running), (4, Running)]
            .iter()
            .all(|state| told.contains(state)),
        "{told:?}"
    );
}

#[test]
fn a_container_is_not_created_while_another_may_use_its_volumes() {
    let mut with_volume = template(0);
    let volume = r#"[{"Type":"volume","Source":"db","Target":"/data"}]"#;
    with_volume.container_spec.mounts = serde_json::from_str(volume).unwrap();
    let template = Ok(Arc::new(with_volume));
    let wanted = |desired| Assignment {
        template: template.clone(),
        ..wanted(desired)
    };
    let mut agent = listed_agent();
    set(&mut agent, &[(1, wanted(TaskState::Ready))], at(1));
    let actions = answer_all_calls(&mut agent, at(1));
    assert_matches!(
        calls(&actions)[..],
        [DriverCall::Check { .. }],
        "{actions:?}"
    );
    assert!(
        !agent.is_prepared(TaskId(1)),
        "it may still get other addresses"
    );
    set(&mut agent, &[(1, wanted(TaskState::Running))], at(2));
    let actions = answer_all_calls(&mut agent, at(2));
    assert_matches!(
        calls(&actions)[..],
        [DriverCall::Prepare(_), DriverCall::Start(_)],
        "{actions:?}"
    );
}

#[test]
fn a_successor_learns_which_ports_have_to_be_free() {
    let port = |published_port| PortConfig {
        target_port: 80,
        published_port,
        publish_mode: PublishMode::Host,
        ..Default::default()
    };
    let with = |desired, ports: &[u16]| Assignment {
        ports: ports.iter().copied().map(port).collect(),
        ..wanted(desired)
    };
    let mut agent = listed_agent();
    let first = (1, with(TaskState::Running, &[81]));
    let ended = (3, with(TaskState::Shutdown, &[82]));
    set(
        &mut agent,
        &[first.clone(), (3, with(TaskState::Running, &[82]))],
        at(1),
    );
    answer_all_calls(&mut agent, at(1));
    set(&mut agent, &[first.clone(), ended.clone()], at(2));
    answer_all_calls(&mut agent, at(2));
    set(
        &mut agent,
        &[first, ended, (2, with(TaskState::Ready, &[81, 82]))],
        at(3),
    );
    let actions = answer_all_calls(&mut agent, at(3));
    let [DriverCall::Check { new_ports, .. }] = &calls(&actions)[..] else {
        panic!("{actions:?}")
    };
    assert_eq!(
        new_ports.iter().map(|port| port.number).collect::<Vec<_>>(),
        [82],
        "its predecessor has the other one"
    );
}

#[test]
fn memory_assigned_by_two_holders_is_admitted_once() {
    let mut agent = listed_agent();
    let half = (1 << 29) + 1;
    set(
        &mut agent,
        &[
            (1, heavy(TaskState::Running, half)),
            (2, heavy(TaskState::Running, half)),
        ],
        at(1),
    );
    answer_all_calls(&mut agent, at(1));
    let (_, status) = agent.statuses().nth(1).unwrap();
    assert_eq!(status.state, TaskState::Rejected);
    assert!(
        status.error.contains("insufficient memory on n7"),
        "{}",
        status.error
    );
}

#[test]
fn a_task_waits_for_the_resources_of_stopping_tasks() {
    let mut agent = listed_agent();
    set(
        &mut agent,
        &[(1, heavy(TaskState::Running, 1 << 30))],
        at(1),
    );
    answer_all_calls(&mut agent, at(1));
    set(
        &mut agent,
        &[(2, heavy(TaskState::Running, 1 << 30))],
        at(2),
    ); // 1 was removed with its slot
    let actions = drain(&mut agent);
    assert_eq!(states(&actions), [(2, TaskState::Assigned)]);
    assert_eq!(agent.poll_timeout(), Some(at(2).time + QUIET_WAIT_MAX));
    agent.handle_timeout(at(5));
    assert!(drain(&mut agent).iter().any(
        |action| matches!(action, AgentAction::Report(_, report) if report.error.contains("memory"))
    ));
    assert_eq!(agent.poll_timeout(), Some(at(2).time + ADMISSION_WAIT_MAX));

    agent.handle_report(TaskId(1), DriverReport::Stopped, at(6));
    assert_eq!(
        states(&answer_all_calls(&mut agent, at(6))).last(),
        Some(&(2, TaskState::Running))
    );
    assert!(agent.statuses().all(|(_, status)| status.error.is_empty()));
    assert_eq!(agent.poll_timeout(), None);
}

#[test]
fn a_task_does_not_wait_for_ever() {
    let mut agent = listed_agent();
    set(
        &mut agent,
        &[(1, heavy(TaskState::Running, 1 << 30))],
        at(1),
    );
    answer_all_calls(&mut agent, at(1));
    set(
        &mut agent,
        &[(2, heavy(TaskState::Running, 1 << 30))],
        at(2),
    );
    drain(&mut agent);
    agent.handle_timeout(at(62));
    assert_eq!(states(&drain(&mut agent)), [(2, TaskState::Rejected)]);
    assert_eq!(agent.poll_timeout(), None);
}

#[test]
fn a_task_with_an_unreadable_template_is_rejected() {
    let mut agent = listed_agent();
    let unreadable = Assignment {
        template: Err("template: expected value".to_owned()),
        ..wanted(TaskState::Running)
    };
    set(&mut agent, &[(1, unreadable)], at(1));
    let actions = drain(&mut agent);
    assert_eq!(states(&actions), [(1, TaskState::Rejected)]);
    assert!(calls(&actions).is_empty());
}

#[test]
fn a_task_waits_for_the_record_of_its_service() {
    let mut agent = listed_agent();
    let unknown = || Assignment {
        annotations: Err("not here yet".to_owned()),
        ..wanted(TaskState::Running)
    };
    set(&mut agent, &[(1, unknown()), (2, unknown())], at(1));
    let actions = drain(&mut agent);
    assert!(
        calls(&actions).is_empty(),
        "a container's name and volumes may depend on it: {actions:?}"
    );
    assert_eq!(
        agent.statuses().next().unwrap().1.message,
        "waiting: not here yet"
    );
    set(
        &mut agent,
        &[(1, wanted(TaskState::Running)), (2, unknown())],
        at(2),
    );
    let actions = answer_all_calls(&mut agent, at(2));
    assert_eq!(
        plan_of(calls(&actions)[0]).name,
        format!("web.2.{}", TaskId(1))
    );
    assert_eq!(states(&actions).last(), Some(&(1, TaskState::Running)));
    set(&mut agent, &[(1, unknown()), (2, unknown())], at(3));
    assert_eq!(
        states(&answer_all_calls(&mut agent, at(3))),
        [],
        "the one that has begun continues"
    );
    assert_eq!(agent.poll_timeout(), Some(at(1).time + QUIET_WAIT_MAX));
    agent.handle_timeout(at(61));
    assert_eq!(
        states(&drain(&mut agent)),
        [(2, TaskState::Rejected)],
        "another node gets its chance"
    );
}

#[test]
fn a_task_waits_until_one_of_a_removed_service_no_longer_writes_to_its_volume() {
    let writing = |service: u128, volume: &str| {
        let mut template = template(0);
        let mount = serde_json::json!({"Type": "volume", "Source": volume, "Target": "/data"});
        template.container_spec.mounts = vec![shoal_protocol::json::read_value(mount).unwrap()];
        Assignment {
            service: ServiceId(service),
            template: Ok(Arc::new(template)),
            ..wanted(TaskState::Running)
        }
    };
    let mut agent = listed_agent();
    set(&mut agent, &[(1, writing(1, "db"))], at(1));
    answer_all_calls(&mut agent, at(1));

    // The new service has its task before the old one's was told to end.
    let orphaned = Assignment {
        annotations: Err("its service is gone".to_owned()),
        ..writing(1, "db")
    };
    let mut tasks = vec![
        (1, orphaned),
        (2, writing(2, "db")),
        (3, writing(3, "other")),
    ];
    set(&mut agent, &tasks, at(2));
    let started = states(&answer_all_calls(&mut agent, at(2)));
    assert!(started.contains(&(3, TaskState::Running)), "{started:?}");
    assert!(!started.contains(&(2, TaskState::Starting)), "{started:?}");

    tasks[0].1.desired = TaskState::Remove;
    set(&mut agent, &tasks, at(3));
    let started = states(&answer_all_calls(&mut agent, at(3)));
    assert!(started.contains(&(2, TaskState::Running)), "{started:?}");
}
