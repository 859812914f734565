use std::sync::Arc;
use std::time::Duration;

use shoal_protocol::spec::{
    ContainerSpec, GenericResources, PortConfig, PublishMode, Reservations, Resources,
    TaskTemplate, Transport,
};
use shoal_protocol::{ClusterId, NodeId, WallTime};

use super::*;
use crate::task::health::HealthStatus;
use crate::task::{ContainerPlan, PreStop, Running, ServiceAnnotations};

mod admission;
mod random;
mod restarts;
mod writers;

fn at(secs: u64) -> Now {
    Now {
        time: Time(secs * 1000),
        wall: WallTime(secs * 1_000_000_000),
    }
}

fn agent() -> Agent {
    Agent::new(NodeIdentity {
        devices: BTreeSet::new(),
        id: NodeId(7),
        hostname: "n7".to_owned(),
        os: "linux".to_owned(),
        architecture: "x86_64".to_owned(),
        cluster: ClusterId(9),
        capacity: Capacity {
            nano_cpus: 2_000_000_000,
            memory_bytes: 1 << 30,
            ..Capacity::default()
        },
    })
}

fn listed_agent() -> Agent {
    let mut agent = agent();
    agent.found(Vec::new(), at(0));
    agent.sync_complete(at(0));
    agent
}

fn template(memory_bytes: u64) -> TaskTemplate {
    TaskTemplate {
        container_spec: ContainerSpec {
            image: "shoal/whoami".to_owned(),
            env: vec!["A=b".to_owned()],
            labels: BTreeMap::from([("tier".to_owned(), "front".to_owned())]),
            ..ContainerSpec::default()
        },
        resources: Resources {
            reservations: Reservations {
                memory_bytes,
                ..Reservations::default()
            }
            .into(),
            ..Resources::default()
        }
        .into(),
        ..TaskTemplate::default()
    }
}

fn wanted(desired: TaskState) -> Assignment {
    Assignment {
        service: ServiceId(3),
        slot: SlotName::Replica(2),
        desired,
        template: Ok(Arc::new(template(0))),
        annotations: Ok(ServiceAnnotations {
            name: "web".to_owned(),
            labels: BTreeMap::new(),
            routed_ports: Default::default(),
            expected_ports: Default::default(),
            sharing: Default::default(),
            stable_hostname: "web-task-2".to_owned(),
        }),
        attachments: Ok(Vec::new()),
        ports: Vec::new(),
        generic: GenericResources::default(),
        fenced: false,
    }
}

fn heavy(desired: TaskState, memory_bytes: u64) -> Assignment {
    Assignment {
        template: Ok(Arc::new(template(memory_bytes))),
        ..wanted(desired)
    }
}

fn set(agent: &mut Agent, tasks: &[(u128, Assignment)], now: Now) {
    agent.set_wanted(
        tasks
            .iter()
            .map(|(id, wanted)| (TaskId(*id), wanted.clone()))
            .collect(),
        now,
    );
}

fn running(id: u128) -> Running {
    Running {
        container_id: format!("c{id}"),
        pid: 10,
        address: None,
        started: WallTime(1),
        health: None,
        keeps_data: false,
        unnamed_volumes: None,
    }
}

fn found(id: u128, state: FoundState) -> FoundContainer {
    FoundContainer {
        task: TaskId(id),
        service: ServiceId(3),
        slot: SlotName::Replica(2),
        state,
        networks: BTreeMap::new(),
    }
}

fn drain(agent: &mut Agent) -> Vec<AgentAction> {
    std::iter::from_fn(|| agent.poll_action()).collect()
}

fn calls(actions: &[AgentAction]) -> Vec<&DriverCall> {
    actions
        .iter()
        .filter_map(|action| match action {
            AgentAction::Call(_, call) => Some(call),
            AgentAction::Adopt(_) | AgentAction::Report(..) | AgentAction::Forget(_) => None,
        })
        .collect()
}

fn states(actions: &[AgentAction]) -> Vec<(u128, TaskState)> {
    actions
        .iter()
        .filter_map(|action| match action {
            AgentAction::Report(task, report) => Some((task.0, report.state)),
            AgentAction::Adopt(_) | AgentAction::Call(..) | AgentAction::Forget(_) => None,
        })
        .collect()
}

fn plan_of(call: &DriverCall) -> &ContainerPlan {
    match call {
        DriverCall::Prepare(plan) | DriverCall::Check { plan, .. } => plan,
        DriverCall::Start(_)
        | DriverCall::Stop { .. }
        | DriverCall::Remove(_)
        | DriverCall::ProbePort { .. }
        | DriverCall::ScanPorts { .. }
        | DriverCall::CancelPull(_) => {
            panic!("{call:?} has no plan")
        }
    }
}

/// Answers all calls as an engine in which everything works, until there are no more.
fn answer_all_calls(agent: &mut Agent, now: Now) -> Vec<AgentAction> {
    let mut all = Vec::new();
    while let Some(action) = agent.poll_action() {
        if let AgentAction::Call(task, call) = &action {
            let report = match call {
                DriverCall::Check { .. } => DriverReport::Checked,
                DriverCall::Prepare(_) => DriverReport::Prepared {
                    container_id: format!("c{}", task.0),
                },
                DriverCall::Start(_) => DriverReport::Started(running(task.0)),
                DriverCall::Stop { .. } => {
                    agent.handle_report(
                        *task,
                        DriverReport::Exited {
                            code: 143,
                            error: String::new(),
                        },
                        now,
                    );
                    DriverReport::Stopped
                }
                DriverCall::Remove(_) => DriverReport::Removed,
                DriverCall::ProbePort { .. }
                | DriverCall::ScanPorts { .. }
                | DriverCall::CancelPull(_) => continue,
            };
            agent.handle_report(*task, report, now);
        }
        all.push(action);
    }
    all
}

#[test]
fn a_task_runs_and_is_removed() {
    let mut agent = listed_agent();
    set(&mut agent, &[(1, wanted(TaskState::Running))], at(1));
    let actions = answer_all_calls(&mut agent, at(1));
    assert_eq!(
        states(&actions),
        [
            (1, TaskState::Preparing),
            (1, TaskState::Starting),
            (1, TaskState::Running)
        ]
    );

    set(&mut agent, &[(1, wanted(TaskState::Shutdown))], at(2));
    let actions = answer_all_calls(&mut agent, at(2));
    assert_eq!(states(&actions), [(1, TaskState::Shutdown)]);
    assert_eq!(
        calls(&actions),
        [&DriverCall::Stop {
            task: TaskId(1),
            grace: Duration::from_secs(10),
            pre_stop: PreStop::default()
        }]
    );

    set(&mut agent, &[], at(3));
    let actions = answer_all_calls(&mut agent, at(3));
    assert_eq!(
        actions,
        [
            AgentAction::Forget(TaskId(1)),
            AgentAction::Call(TaskId(1), DriverCall::Remove(TaskId(1)))
        ]
    );
    assert!(agent.is_empty());
}

#[test]
fn a_task_reports_when_its_removal_is_complete() {
    let mut agent = listed_agent();
    set(&mut agent, &[(1, wanted(TaskState::Running))], at(1));
    answer_all_calls(&mut agent, at(1));
    set(&mut agent, &[(1, wanted(TaskState::Remove))], at(2));
    let actions = answer_all_calls(&mut agent, at(2));
    assert_eq!(
        states(&actions),
        [(1, TaskState::Shutdown), (1, TaskState::Remove)]
    );
}

#[test]
fn a_published_task_waits_for_its_connections_within_its_grace() {
    let port = |publish_mode, protocol| PortConfig {
        target_port: 80,
        published_port: 81,
        publish_mode,
        protocol,
        ..Default::default()
    };
    for (ports, grace, want) in [
        (
            vec![port(PublishMode::Ingress, Transport::Tcp)],
            Some(10),
            5,
        ),
        (
            vec![
                port(PublishMode::Ingress, Transport::Udp),
                port(PublishMode::Ingress, Transport::Tcp),
            ],
            Some(2),
            2,
        ),
        (vec![port(PublishMode::Ingress, Transport::Tcp)], Some(0), 0),
        (
            vec![
                port(PublishMode::Ingress, Transport::Udp),
                port(PublishMode::Host, Transport::Tcp),
            ],
            None,
            0,
        ),
        (Vec::new(), None, 0),
    ] {
        let mut agent = listed_agent();
        let mut template = template(0);
        template.container_spec.stop_grace_period = grace.map(|secs: u64| secs * 1_000_000_000);
        let template = Ok(Arc::new(template));
        let published = |desired| Assignment {
            ports: ports.clone(),
            template: template.clone(),
            ..wanted(desired)
        };
        set(&mut agent, &[(1, published(TaskState::Running))], at(1));
        answer_all_calls(&mut agent, at(1));
        set(&mut agent, &[(1, published(TaskState::Shutdown))], at(2));
        let actions = answer_all_calls(&mut agent, at(2));
        let [DriverCall::Stop { pre_stop, .. }] = calls(&actions)[..] else {
            panic!("{actions:?}")
        };
        assert_eq!(pre_stop.drain, Duration::from_secs(want), "{ports:?}");
    }
}

#[test]
fn the_plan_carries_the_identity_of_the_task() {
    let mut agent = listed_agent();
    let host = PortConfig {
        target_port: 80,
        published_port: 81,
        publish_mode: PublishMode::Host,
        ..Default::default()
    };
    let ingress = PortConfig {
        target_port: 80,
        published_port: 82,
        ..Default::default()
    };
    let global = Assignment {
        slot: SlotName::Node(NodeId(7)),
        ports: vec![host.clone(), ingress],
        ..wanted(TaskState::Running)
    };
    set(
        &mut agent,
        &[(1, wanted(TaskState::Running)), (2, global)],
        at(1),
    );
    let actions = drain(&mut agent);
    let plans: Vec<_> = calls(&actions).into_iter().map(plan_of).collect();

    assert_eq!(plans[0].name, format!("web.2.{}", TaskId(1)));
    assert_eq!(plans[1].name, format!("web.{}.{}", NodeId(7), TaskId(2)));
    assert_eq!(plans[1].host_ports, [host]);
    assert_eq!(plans[0].stop_grace, Duration::from_secs(10));
    assert_eq!(
        plans[0].spec.env[..4],
        [
            "A=b".to_owned(),
            format!("SHOAL_NODE_ID={}", NodeId(7)),
            "SHOAL_NODE_HOSTNAME=n7".to_owned(),
            "SHOAL_SERVICE_NAME=web".to_owned()
        ]
    );
    for (label, want) in [
        ("tier", "front".to_owned()),
        ("shoal.cluster.id", ClusterId(9).to_string()),
        ("shoal.node.id", NodeId(7).to_string()),
        ("com.docker.swarm.node.id", NodeId(7).to_string()),
        ("com.docker.swarm.service.id", ServiceId(3).to_string()),
        ("com.docker.swarm.service.name", "web".to_owned()),
        ("com.docker.swarm.task", String::new()),
        ("com.docker.swarm.task.id", TaskId(1).to_string()),
        ("com.docker.swarm.task.name", format!("web.2.{}", TaskId(1))),
    ] {
        assert_eq!(plans[0].spec.labels.get(label), Some(&want), "{label}");
    }
}

#[test]
fn templates_are_filled_in_for_the_node_or_reject_the_task() {
    let with_hostname = |hostname: &str, labels: &[(&str, &str)]| {
        let mut template = template(0);
        template.container_spec.hostname = hostname.to_owned();
        let labels = labels
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        let annotations = Ok(ServiceAnnotations {
            name: "web".to_owned(),
            labels,
            routed_ports: Default::default(),
            expected_ports: Default::default(),
            sharing: Default::default(),
            stable_hostname: "web-task-2".to_owned(),
        });
        Assignment {
            template: Ok(Arc::new(template)),
            annotations,
            ..wanted(TaskState::Running)
        }
    };
    let mut agent = listed_agent();
    let good = with_hostname(
        "{{.Node.Hostname}}-{{.Task.Slot}}-{{.Service.Labels.zone}}",
        &[("zone", "a")],
    );
    set(
        &mut agent,
        &[
            (1, good),
            (2, with_hostname("{{.Service.Labels.zone}}", &[])),
        ],
        at(1),
    );
    let actions = drain(&mut agent);
    let calls = calls(&actions);
    assert_eq!(
        (calls.len(), plan_of(calls[0]).spec.hostname.as_str()),
        (1, "n7-2-a")
    );
    assert_eq!(
        states(&actions),
        [(1, TaskState::Preparing), (2, TaskState::Rejected)]
    );
    let (_, rejected) = agent.statuses().last().unwrap();
    assert!(
        rejected
            .error
            .starts_with("expanding hostname failed: template: expansion:1:17:"),
        "{}",
        rejected.error
    );
}

#[test]
fn a_failed_removal_is_retried() {
    let mut agent = agent();
    agent.found(vec![found(1, FoundState::exited(0))], at(1));
    agent.sync_complete(at(1));
    assert_eq!(calls(&drain(&mut agent)), [&DriverCall::Remove(TaskId(1))]);
    agent.handle_report(
        TaskId(1),
        DriverReport::Failed {
            error: "busy".to_owned(),
        },
        at(2),
    );
    assert_eq!(agent.poll_timeout(), Some(at(3).time));
    assert_eq!(drain(&mut agent), []);
    agent.handle_timeout(at(3));
    assert_eq!(
        calls(&answer_all_calls(&mut agent, at(3))),
        [&DriverCall::Remove(TaskId(1))]
    );
    assert!(agent.is_empty());
}

#[test]
fn a_forgotten_task_that_is_wanted_again_is_reported_again() {
    let mut agent = listed_agent();
    set(&mut agent, &[(1, wanted(TaskState::Running))], at(1));
    answer_all_calls(&mut agent, at(1));
    set(&mut agent, &[], at(2));
    set(&mut agent, &[(1, wanted(TaskState::Running))], at(2));
    let actions = answer_all_calls(&mut agent, at(2));
    assert!(!actions.contains(&AgentAction::Forget(TaskId(1))));
    assert!(!states(&actions).is_empty());
}

#[test]
fn only_a_task_with_data_and_no_other_name_gets_the_host_name_of_its_slot() {
    let volume = r#"{"Type":"volume","Source":"data","Target":"/data"}"#;
    let read_only = r#"{"Type":"volume","Source":"data","Target":"/data","ReadOnly":true}"#;
    let socket = r#"{"Type":"bind","Source":"/var/run/docker.sock","Target":"/s"}"#;
    for (hostname, mounts, want) in [
        ("", volume, "web-task-2"),
        ("own", volume, "own"),
        ("", read_only, ""),
        ("", &format!("{volume},{socket}"), ""),
    ] {
        let json = format!(
            r#"{{"ContainerSpec":{{"Image":"a","Hostname":"{hostname}","Mounts":[{mounts}]}}}}"#
        );
        let wanted = wanted(TaskState::Running);
        let node = NodeIdentity::new(NodeId(1), ClusterId(1), &Default::default());

        let template = plan::read(&json).unwrap();
        let mut plan = plan::container_plan(TaskId(1), &wanted, &template, &node).unwrap();
        plan.choose_hostname();
        assert_eq!(plan.spec.hostname, want, "{mounts}");
    }
}
