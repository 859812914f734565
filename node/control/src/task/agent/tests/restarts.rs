//! Adoption of the containers that a daemon finds at its start.

use std::assert_matches;

use super::*;

#[test]
fn a_restart_changes_nothing_about_tasks_that_had_ended() {
    let ended = |state, error: &str| {
        let life = Lifecycle::assigned(ServiceId(3), SlotName::Replica(2), at(1));
        TaskReport {
            state,
            since: WallTime(7),
            error: error.to_owned(),
            ..life.status
        }
    };
    let before = BTreeMap::from([
        (TaskId(1), ended(TaskState::Shutdown, "")),
        (TaskId(2), ended(TaskState::Failed, "exit 3")),
        (TaskId(3), ended(TaskState::Failed, "no such program")),
    ]);
    for is_told_first in [false, true] {
        let mut agent = agent();
        agent.restore_reports(before.clone());
        let told = [1, 2, 3].map(|task| (task, wanted(TaskState::Shutdown)));
        if is_told_first {
            set(&mut agent, &told, at(9));
        }
        agent.found(
            vec![
                found(1, FoundState::exited(143)),
                found(2, FoundState::exited(3)),
            ],
            at(9),
        );
        set(&mut agent, &told, at(9));
        drain(&mut agent);
        let reports: BTreeMap<TaskId, TaskReport> = agent
            .statuses()
            .map(|(task, report)| (task, report.clone()))
            .collect();
        assert_eq!(reports, before);
    }
}

#[test]
fn nothing_is_done_before_the_driver_was_listed() {
    let mut agent = agent();
    set(
        &mut agent,
        &[
            (1, wanted(TaskState::Running)),
            (2, wanted(TaskState::Shutdown)),
        ],
        at(1),
    );
    agent.sync_complete(at(1));
    assert_eq!(drain(&mut agent), []);
}

#[test]
fn a_wanted_container_is_adopted_in_either_order() {
    for wanted_first in [true, false] {
        let mut agent = agent();
        let tasks = [
            (1, wanted(TaskState::Running)),
            (2, wanted(TaskState::Shutdown)),
            (3, wanted(TaskState::Running)),
            (4, wanted(TaskState::Shutdown)),
        ];
        let list = vec![
            found(1, FoundState::Running(running(1))),
            found(2, FoundState::exited(143)),
            found(3, FoundState::exited(137)),
        ];
        if wanted_first {
            set(&mut agent, &tasks, at(1));
            agent.found(list, at(1));
        } else {
            agent.found(list, at(1));
            set(&mut agent, &tasks, at(1));
        }
        let actions = drain(&mut agent);
        assert_eq!(actions[0], AgentAction::Adopt(TaskId(1)));
        assert_eq!(
            states(&actions),
            [
                (1, TaskState::Running),
                (2, TaskState::Shutdown),
                (3, TaskState::Failed),
                (4, TaskState::Shutdown)
            ],
            "wanted first: {wanted_first}"
        );
        assert!(calls(&actions).is_empty());
        let (_, status) = agent.statuses().next().unwrap();
        assert_eq!(
            (status.container_id.as_str(), status.since),
            ("c1", WallTime(1))
        );
    }
}

#[test]
fn an_unwanted_container_is_removed_only_after_a_manager_was_heard() {
    let mut agent = agent();
    agent.found(
        vec![
            found(1, FoundState::Running(running(1))),
            found(2, FoundState::Created),
        ],
        at(1),
    );
    set(&mut agent, &[], at(1));
    assert_eq!(
        answer_all_calls(&mut agent, at(1)),
        [AgentAction::Adopt(TaskId(1))],
        "watched, not touched"
    );

    agent.sync_complete(at(2));
    let actions = answer_all_calls(&mut agent, at(2));
    assert_eq!(
        calls(&actions),
        [
            &DriverCall::Stop {
                task: TaskId(1),
                grace: plan::STOP_GRACE_UNKNOWN,
                pre_stop: PreStop::default()
            },
            &DriverCall::Remove(TaskId(2)),
            &DriverCall::Remove(TaskId(1)),
        ]
    );
    assert!(states(&actions).is_empty() && agent.is_empty());
}

#[test]
fn a_prepared_container_is_found_and_used() {
    let mut agent = agent();
    agent.found(vec![found(1, FoundState::Created)], at(1));
    set(&mut agent, &[(1, wanted(TaskState::Running))], at(1));
    assert_eq!(
        states(&answer_all_calls(&mut agent, at(1))).last(),
        Some(&(1, TaskState::Running))
    );
}

#[test]
fn a_fenced_slot_starts_nothing_and_keeps_running_tasks() {
    let mut agent = listed_agent();
    let fenced = |desired| Assignment {
        fenced: true,
        ..wanted(desired)
    };
    set(
        &mut agent,
        &[
            (1, fenced(TaskState::Running)),
            (2, wanted(TaskState::Running)),
        ],
        at(1),
    );
    answer_all_calls(&mut agent, at(1));
    set(
        &mut agent,
        &[
            (1, fenced(TaskState::Running)),
            (2, fenced(TaskState::Running)),
        ],
        at(2),
    );
    assert!(calls(&answer_all_calls(&mut agent, at(2))).is_empty());
    let got: Vec<_> = agent
        .statuses()
        .map(|(task, status)| (task.0, status.state))
        .collect();
    assert_eq!(got, [(1, TaskState::Assigned), (2, TaskState::Running)]);

    set(
        &mut agent,
        &[
            (1, wanted(TaskState::Running)),
            (2, fenced(TaskState::Shutdown)),
        ],
        at(3),
    );
    answer_all_calls(&mut agent, at(3));
    let got: Vec<_> = agent
        .statuses()
        .map(|(task, status)| (task.0, status.state))
        .collect();
    assert_eq!(got, [(1, TaskState::Running), (2, TaskState::Shutdown)]);
}

#[test]
fn a_routed_task_keeps_its_state_through_a_restart_until_its_port_accepts() {
    use crate::task::readiness::PortState;

    let mut routed = wanted(TaskState::Running);
    routed.annotations.as_mut().unwrap().routed_ports.insert(80);
    let container = Running {
        address: Some([192, 0, 2, 1].into()),
        ..running(1)
    };
    let state = |agent: &Agent| agent.statuses().next().unwrap().1.state;

    for before in [TaskState::Starting, TaskState::Running] {
        let mut report = Lifecycle::assigned(routed.service, routed.slot, at(0)).status;
        report.state = before;
        let mut agent = agent();
        agent.restore_reports([(TaskId(1), report)].into());
        agent.found(
            vec![found(1, FoundState::Running(container.clone()))],
            at(1),
        );
        set(&mut agent, &[(1, routed.clone())], at(1));

        for result in [PortState::Closed(Vec::new()), PortState::Open] {
            assert_eq!(state(&agent), before);
            assert_matches!(
                calls(&drain(&mut agent))[..],
                [DriverCall::ProbePort { .. }]
            );
            agent.handle_report(TaskId(1), DriverReport::PortProbed(result), at(2));
        }
        assert_eq!(state(&agent), TaskState::Running);
        assert!(calls(&drain(&mut agent)).is_empty());
    }
}
