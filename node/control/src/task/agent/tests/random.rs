//! Property tests: tasks reach their desired state after any order of events.

use proptest::prelude::*;

use super::*;

const TASKS: u128 = 4;

#[derive(Debug, Clone)]
enum Step {
    Want(u128, TaskState, bool),
    Drop(u128),
    /// Answers the oldest call of a task: with success, a failure or a rejection.
    Answer(u128, u8),
    Exit(u128, i32),
    /// Reports a running container as healthy or unhealthy.
    Check(u128, bool),
    Sync,
    Wait(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let desired = prop::sample::select(vec![
        TaskState::Ready,
        TaskState::Running,
        TaskState::Running,
        TaskState::Shutdown,
        TaskState::Remove,
    ]);
    let step = prop_oneof![
        4 => (0..TASKS, desired, prop::bool::weighted(0.1)).prop_map(|(id, state, fenced)| Step::Want(id, state, fenced)),
        1 => (0..TASKS).prop_map(Step::Drop),
        6 => (0..TASKS, 0..6u8).prop_map(|(id, how)| Step::Answer(id, how)),
        1 => (0..TASKS, 0..3i32).prop_map(|(id, code)| Step::Exit(id, code)),
        2 => (0..TASKS, prop::bool::weighted(0.7)).prop_map(|(id, is_well)| Step::Check(id, is_well)),
        1 => Just(Step::Sync),
        1 => (0..90u64).prop_map(Step::Wait),
    ];
    prop::collection::vec(step, 0..80)
}

/// The environment of an agent: wanted tasks, outstanding calls and published reports.
struct World {
    agent: Agent,
    wanted: BTreeMap<TaskId, Assignment>,
    /// Highest desired state of each task so far. Holders only move tasks forward, even if a task was missing for a
    /// while.
    furthest: BTreeMap<TaskId, TaskState>,
    outstanding: BTreeMap<TaskId, DriverCall>,
    said: BTreeMap<TaskId, TaskState>,
    /// Tasks whose containers exist; true if the container runs.
    containers: BTreeMap<TaskId, bool>,
    now: Now,
}

impl World {
    fn new() -> Self {
        let mut agent = agent();
        agent.found(Vec::new(), at(0));
        Self {
            agent,
            wanted: BTreeMap::new(),
            furthest: BTreeMap::new(),
            outstanding: BTreeMap::new(),
            said: BTreeMap::new(),
            containers: BTreeMap::new(),
            now: at(0),
        }
    }

    fn take_step(&mut self, step: Step) {
        match step {
            Step::Want(id, desired, fenced) => {
                let task = TaskId(id);
                let furthest = self.furthest.entry(task).or_insert(desired);
                *furthest = desired.max(*furthest);
                let desired = *furthest;
                self.wanted.insert(
                    task,
                    Assignment {
                        fenced,
                        ..heavy(desired, 1 << 28)
                    },
                );
                self.agent.set_wanted(self.wanted.clone(), self.now);
            }
            Step::Drop(id) => {
                self.wanted.remove(&TaskId(id));
                self.agent.set_wanted(self.wanted.clone(), self.now);
            }
            Step::Answer(id, how) => self.answer(TaskId(id), how),
            Step::Exit(id, code) => {
                let task = TaskId(id);
                if self.containers.get(&task) == Some(&true) {
                    self.containers.insert(task, false);
                    let error = String::new();
                    self.agent
                        .handle_report(task, DriverReport::Exited { code, error }, self.now);
                }
            }
            Step::Check(id, is_well) => {
                if self.containers.get(&TaskId(id)) == Some(&true) {
                    let status = if is_well {
                        HealthStatus::Healthy
                    } else {
                        HealthStatus::Unhealthy
                    };
                    let report = DriverReport::Health {
                        status,
                        output: String::new(),
                    };
                    self.agent.handle_report(TaskId(id), report, self.now);
                }
            }
            Step::Sync => self.agent.sync_complete(self.now),
            Step::Wait(secs) => {
                self.now.time = self.now.time + Duration::from_secs(secs);
                self.agent.handle_timeout(self.now);
            }
        }
        self.perform();
    }

    fn answer(&mut self, task: TaskId, how: u8) {
        let Some(call) = self.outstanding.remove(&task) else {
            return;
        };
        let error = "no".to_owned();
        let report = match (how, call) {
            (4, _) => DriverReport::Failed { error },
            (5, _) => DriverReport::Rejected { error },
            (_, DriverCall::Check { .. }) => DriverReport::Checked,
            (_, DriverCall::Prepare(_)) => {
                self.containers.entry(task).or_insert(false);
                DriverReport::Prepared {
                    container_id: "c".to_owned(),
                }
            }
            (_, DriverCall::Start(_)) => {
                self.containers.insert(task, true);
                let health = (task.0 % 2 == 1).then_some(HealthStatus::Starting); // every other task has a health check
                DriverReport::Started(Running {
                    health,
                    ..running(task.0)
                })
            }
            (_, DriverCall::Stop { .. }) => {
                if self.containers.insert(task, false) == Some(true) {
                    self.agent.handle_report(
                        task,
                        DriverReport::Exited {
                            code: 143,
                            error: String::new(),
                        },
                        self.now,
                    );
                    self.perform();
                }
                DriverReport::Stopped
            }
            (_, DriverCall::Remove(_)) => {
                self.containers.remove(&task);
                DriverReport::Removed
            }
            (
                _,
                DriverCall::CancelPull(_)
                | DriverCall::ProbePort { .. }
                | DriverCall::ScanPorts { .. },
            ) => {
                unreachable!("it is never outstanding")
            }
        };
        self.agent.handle_report(task, report, self.now);
    }

    fn perform(&mut self) {
        while let Some(action) = self.agent.poll_action() {
            match action {
                AgentAction::Call(task, DriverCall::CancelPull(_)) => {
                    let waits = matches!(
                        self.outstanding.get(&task),
                        Some(DriverCall::Prepare(_) | DriverCall::Check { .. })
                    );
                    assert!(waits, "only a call that pulls an image is given up");
                }
                AgentAction::Call(task, call) => {
                    let before = self.outstanding.insert(task, call);
                    assert_eq!(before, None, "one call at a time");
                }
                AgentAction::Report(task, report) => {
                    assert!(
                        self.wanted.contains_key(&task),
                        "only what is wanted is reported"
                    );
                    let before = self.said.insert(task, report.state);
                    assert!(
                        before <= Some(report.state),
                        "{before:?} to {:?}",
                        report.state
                    );
                }
                AgentAction::Forget(task) => {
                    self.said.remove(&task);
                }
                AgentAction::Adopt(_) => panic!("nothing was found"),
            }
        }
    }

    /// Lets all calls succeed from now on, until nothing changes any more.
    fn settle(&mut self) {
        self.agent.sync_complete(self.now);
        for wanted in self.wanted.values_mut() {
            wanted.fenced = false;
        }
        self.agent.set_wanted(self.wanted.clone(), self.now);
        self.perform();
        for _ in 0..100 {
            for task in self.outstanding.keys().copied().collect::<Vec<_>>() {
                self.answer(task, 0);
                self.perform();
            }
            for id in 0..TASKS {
                self.take_step(Step::Check(id, true));
            }
            if let Some(due) = self.agent.poll_timeout() {
                self.now.time = self.now.time.max(due);
                self.agent.handle_timeout(self.now);
                self.perform();
            } else if self.outstanding.is_empty() {
                return;
            }
        }
        panic!("it never settles");
    }
}

proptest! {
    #[test]
    fn tasks_reach_their_wanted_state_after_any_steps(steps in steps()) {
        let mut world = World::new();
        for step in steps {
            world.take_step(step);
        }
        world.settle();
        for (task, wanted) in &world.wanted {
            let state = world.said[task];
            match wanted.desired {
                TaskState::Ready => prop_assert!(state == TaskState::Ready || state.is_terminal()),
                TaskState::Running => prop_assert!(state >= TaskState::Running, "{state}"),
                TaskState::Remove => prop_assert_eq!(state, TaskState::Remove),
                desired => prop_assert!(state.is_terminal(), "{} though {}", state, desired),
            }
            let runs = world.containers.get(task) == Some(&true);
            prop_assert_eq!(runs, state == TaskState::Running, "what runs is what is said to run");
        }
        for task in world.containers.keys() {
            prop_assert!(world.wanted.contains_key(task), "what nobody wants is removed");
        }
        prop_assert_eq!(world.said.keys().collect::<Vec<_>>(), world.wanted.keys().collect::<Vec<_>>());
    }

    #[test]
    fn all_wanted_tasks_run_if_the_driver_never_fails(count in 1..40u128) {
        let mut agent = listed_agent();
        let tasks: Vec<_> = (0..count).map(|id| (id, wanted(TaskState::Running))).collect();
        set(&mut agent, &tasks, at(1));
        answer_all_calls(&mut agent, at(1));
        prop_assert!(agent.statuses().all(|(_, status)| status.state == TaskState::Running));
        set(&mut agent, &[], at(2));
        answer_all_calls(&mut agent, at(2));
        prop_assert!(agent.is_empty());
    }
}
