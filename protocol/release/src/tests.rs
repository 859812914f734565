//! Runs releases against services whose states the tests set by hand.

use shoal_protocol::stack::Copies;
use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use shoal_protocol::docker_api::{Blocker, ServiceState, ServiceStates, TaskSummary};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;
use shoal_protocol::{TaskState, Time};

use crate::*;

mod dependencies;
mod executor;
mod format;
mod phases;
mod routes;
mod services;
mod undo;
mod writes;

const SITE: &str = "shop.test";

/// Returns the spec of a stack's service with one replica. `more` replaces keys of its JSON, given as pointers.
fn spec(name: &str, image: &str, more: &[(&str, Value)]) -> ServiceSpec {
    let mut spec = json!({
        "Name": name,
        "Labels": {"shoal.update": "auto"},
        "TaskTemplate": {
            "ContainerSpec": {"Image": image, "Env": [], "Secrets": []},
            "RestartPolicy": {"Condition": "any"},
        },
        "Mode": {"Replicated": {"Replicas": 1}},
    });
    for (pointer, value) in more {
        *spec.pointer_mut(pointer).unwrap() = value.clone();
    }
    serde_json::from_value::<ServiceSpec>(spec)
        .unwrap()
        .as_shown()
}

fn server(name: &str, image: &str) -> ServiceSpec {
    spec(name, image, &[])
}

fn site(name: &str, image: &str) -> ServiceSpec {
    let labels = json!({"shoal.update": "guarded", "shoal.http.80": SITE});
    spec(name, image, &[("/Labels", labels)])
}

fn migration(image: &str) -> ServiceSpec {
    let more = [
        ("/Labels", json!({"shoal.stack.migration": "true"})),
        ("/TaskTemplate/RestartPolicy/Condition", json!("none")),
    ];
    spec("migrate", image, &more)
}

fn task(id: &str, state: TaskState) -> TaskSummary {
    TaskSummary {
        id: id.to_owned(),
        slot: Some(1),
        node_id: "n1".to_owned(),
        state,
        desired: if state.is_terminal() {
            TaskState::Shutdown
        } else {
            TaskState::Running
        },
        is_up_to_date: true,
        is_serving: state == TaskState::Running,
        ..TaskSummary::default()
    }
}

/// A cluster that accepts every write, and starts nothing by itself.
struct World {
    plan: Plan,
    rollout: Option<Rollout>,
    states: ServiceStates,
    /// The services that the release has removed.
    pruned: BTreeSet<String>,
    copies: Copies,
    pulled: Option<Result<(), String>>,
    /// What each check of the site shows.
    route: CheckOutcome,
    response: Option<Response>,
    /// The names of the services that were written.
    written: Vec<String>,
    now: Time,
}

impl World {
    /// Returns a cluster in which each service runs, and a plan that keeps them all.
    fn new(specs: &[ServiceSpec]) -> Self {
        let services = specs.iter().map(|spec| ServiceState {
            id: spec.name.clone(),
            index: 1,
            spec: spec.clone(),
            tasks: vec![task("old", TaskState::Running)],
            ..ServiceState::default()
        });
        let steps = specs.iter().map(|spec| Step {
            spec: spec.clone(),
            before: Some((1, spec.clone())),
            is_migration: spec.is_migration(),
            ..Step::default()
        });

        let mut plan = Plan {
            steps: steps.collect(),

            ..Plan::default()
        };
        plan.routes.worked.insert(SITE.to_owned());
        Self {
            plan,
            rollout: None,
            states: ServiceStates {
                has_quorum: true,
                services: services.collect(),
            },
            pruned: BTreeSet::new(),
            copies: Copies::default(),
            pulled: None,
            route: CheckOutcome::Passed,
            response: None,
            written: Vec::new(),
            now: Time(1_000_000),
        }
    }

    /// Plans another spec for a service, which makes it a member.
    fn change(&mut self, spec: ServiceSpec) -> &mut Step {
        let step = self
            .plan
            .steps
            .iter_mut()
            .find(|step| step.spec.name == spec.name)
            .unwrap();
        self.plan.members.push(Member {
            name: spec.name.clone(),
            previous: Some(step.spec.clone()),
            on_failure: if step.is_migration {
                OnFailure::RanOnce
            } else {
                OnFailure::ReturnIfStateless
            },
        });
        step.spec = spec;
        step.change = Change::Update;
        step
    }

    fn service(&mut self, name: &str) -> &mut ServiceState {
        let mut services = self.states.services.iter_mut();
        services.find(|service| service.spec.name == name).unwrap()
    }

    /// Gives a service one task of its current version, and its update a state.
    fn set(
        &mut self,
        name: &str,
        state: TaskState,
        update: Option<UpdateState>,
    ) -> &mut TaskSummary {
        let service = self.service(name);
        service.update = update;
        service.tasks = vec![task("new", state)];
        &mut service.tasks[0]
    }

    fn complete(&mut self, name: &str) {
        self.set(name, TaskState::Running, Some(UpdateState::Completed));
    }

    fn scale(&mut self, name: &str, replicas: u64) {
        let service = self.service(name);
        service.index += 1;
        service.spec.mode.replicated.as_mut().unwrap().replicas = Some(replicas);
    }

    /// Lets a second pass, and returns the next action without performing it.
    fn step(&mut self) -> Action {
        self.now = self.now + Duration::from_secs(1);
        let rollout = self
            .rollout
            .get_or_insert_with(|| Rollout::new(self.plan.clone(), self.now));
        let check = Check {
            began: self.now,
            outcome: self.route,
            result: None,
        };
        let response = self.response.take();
        let observed = Observed {
            states: &self.states,
            pruned: &self.pruned,
            copies: &self.copies,
            pulled: self.pulled.as_ref(),
            checks: &BTreeMap::from([(SITE.to_owned(), check)]),
            response: response.as_ref(),
        };
        rollout.step(observed, self.now)
    }

    fn write(&mut self, write: &ServiceWrite) {
        let spec = write.edit.spec.clone();
        self.written.push(spec.name.clone());
        self.response = Some(Response::Done);

        let service = self.service(&spec.name);
        assert_eq!(write.edit.index(), Some(service.index));
        service.index += 1;
        service.update = (!spec.is_migration()).then_some(UpdateState::Updating);
        service.spec = spec;
        service
            .tasks
            .iter_mut()
            .for_each(|task| task.is_up_to_date = false);
    }

    /// Performs the actions of this many seconds, or until the release is over. Returns the last one.
    fn run(&mut self, seconds: u64) -> Action {
        let mut action = Action::Wait(Wait::Cluster);
        for _ in 0..seconds {
            action = self.step();
            match &action {
                Action::Perform(Operation::Write(write)) => self.write(write),
                Action::Perform(_) => self.response = Some(Response::Done),
                Action::Wait(_) => {}
                Action::Undo(..) | Action::Finish(_) => break,
            }
        }
        action
    }

    /// Asserts that the release waits for `seconds`, and fails within five more. Returns the first cause.
    #[track_caller]
    fn fails_after(&mut self, seconds: u64) -> Cause {
        if seconds > 0 {
            let action = self.run(seconds - 1);
            assert_matches!(action, Action::Wait(_), "{action:?}");
        }
        match self.run(5) {
            Action::Undo(causes, _) | Action::Finish(Outcome::Failed(causes)) => causes[0].clone(),
            action => panic!("{action:?}"),
        }
    }

    #[track_caller]
    fn succeeds(&mut self) {
        assert_eq!(self.run(10), Action::Finish(Outcome::Succeeded));
    }
}

fn needs(service: &str, need: Need) -> Vec<Dependency> {
    vec![Dependency {
        service: service.to_owned(),
        need,
        is_required: true,
    }]
}

#[track_caller]
fn failure(cause: &Cause) -> &Failure {
    cause.culprit().unwrap().1
}
