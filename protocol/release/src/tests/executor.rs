use shoal_protocol::ServiceId;
use shoal_protocol::docker_api::DataCopy;
use shoal_protocol::stack::PART_BYTES_MAX;
use shoal_protocol::stack::{Entry, Part, ReleaseState, StackRecord, StoredStack};
use shoal_protocol::write::handover::HoldStep;
use shoal_protocol::write::stack::{Effect, StackChange};
use shoal_protocol::write::{Write, WriteError, Written};

use super::*;

/// A catalog with one stack, whose tasks start and stop at once. Those of the image `bad` fail their update.
struct Catalog {
    observation: Observation,
    executor: Executor,
    /// True if the holder is replaced after each write, without learning its result.
    loses_holders: bool,
    /// The effects so far.
    log: Vec<String>,
    now: Time,
}

fn with_port(mut spec: ServiceSpec) -> ServiceSpec {
    let ports = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]});
    spec.endpoint_spec = serde_json::from_value(ports).unwrap();
    spec.as_shown()
}

fn state(id: ServiceId, spec: ServiceSpec) -> ServiceState {
    let is_bad = spec.task_template.container_spec.image == "bad";
    ServiceState {
        id: id.to_string(),
        index: 1,
        spec,
        update: Some(if is_bad {
            UpdateState::Paused
        } else {
            UpdateState::Completed
        }),
        tasks: vec![task("task", TaskState::Running)],
        ..ServiceState::default()
    }
}

impl Catalog {
    /// Submits the release of the `wanted` specs, which prunes all other `running` services.
    fn new(running: &[ServiceSpec], wanted: &[ServiceSpec], edit: impl FnOnce(&mut Plan)) -> Self {
        let ids = (1..).map(ServiceId);
        let services = Vec::from_iter(
            ids.zip(running.iter().cloned())
                .map(|(id, spec)| state(id, spec)),
        );
        let find = |specs: &[ServiceSpec], name: &str| {
            specs.iter().find(|spec| spec.name == name).cloned()
        };

        let mut changes = Vec::from_iter(
            wanted
                .iter()
                .map(|spec| (spec.name.clone(), Some(spec.clone()))),
        );
        let pruned = running
            .iter()
            .filter(|spec| find(wanted, &spec.name).is_none());
        changes.extend(pruned.map(|spec| (spec.name.clone(), None)));
        let members = changes.iter().map(|(name, _)| Member {
            name: name.clone(),
            previous: find(running, name),
            on_failure: OnFailure::Return,
        });

        let mut plan = Plan {
            members: members.collect(),
            ..Plan::default()
        };
        changes.reverse();
        (plan.steps, plan.pruned) = returns::plan(&changes, &services);
        edit(&mut plan);

        let stored = StoredPlan {
            plan,
            ..StoredPlan::default()
        };
        let Ok(StackChange::Submit(submit)) = Submission::default().into_change("shop", &stored)
        else {
            panic!("nothing is submitted");
        };
        Self {
            observation: Observation {
                stack: StoredStack {
                    record: StackRecord {
                        history: vec![Entry::default()],
                        snapshot: submit.snapshot,
                        ..StackRecord::default()
                    },
                    parts: [(Part::Plan, submit.plan)].into(),
                },
                states: ServiceStates {
                    has_quorum: true,
                    services,
                },
            },
            executor: Executor::default(),
            loses_holders: false,
            log: Vec::new(),
            now: Time(0),
        }
    }

    /// Runs the release for this many seconds at most, and returns its state.
    fn run(&mut self, seconds: u64) -> ReleaseState {
        for _ in 0..seconds {
            if self.observation.stack.record.running().is_none() {
                break;
            }
            self.now = self.now + Duration::from_secs(1);
            if let Work::Write(write) =
                self.executor
                    .step(&self.observation, &BTreeMap::new(), self.now)
            {
                let result = self.write(&write);
                self.executor.on_written(&result);
                if self.loses_holders {
                    self.executor = Executor::default();
                }
            }
        }
        self.observation.stack.record.history[0].progress.state
    }

    fn write(&mut self, write: &Write) -> Result<Written, WriteError> {
        let record = &mut self.observation.stack.record;
        let Write::Stack { change, .. } = write else {
            panic!("{write:?}");
        };
        let StackChange::Advance(advance) = (**change).clone() else {
            panic!("{change:?}");
        };
        assert_eq!(advance.last_step, record.last_step);

        record.last_step += 1;
        record.history[0].progress = advance.progress;
        record.snapshot = advance.snapshot;
        let index = record.last_step;
        if let Some(plan) = advance.plan {
            self.observation.stack.parts.insert(Part::Plan, plan);
            self.log.push("undo".to_owned());
        }
        self.apply(advance.effect);
        Ok(Written {
            index,
            warnings: Vec::new(),
        })
    }

    fn apply(&mut self, effect: Effect) {
        let mut changes = Vec::new();
        match effect {
            Effect::Services(release) => {
                for change in release.changes {
                    let spec = change.spec.map(|json| ServiceSpec::read(&json).unwrap());
                    changes.push(self.replace(change.id, spec));
                }
            }
            Effect::Remove(ids) => changes.extend(ids.into_iter().map(|id| self.replace(id, None))),
            Effect::Hold(ids, HoldStep::Stop) => {
                let services = self.observation.states.services.iter_mut();
                for service in services.filter(|service| ids.contains(&service.id.parse().unwrap()))
                {
                    service.tasks.clear();
                    changes.push(format!("stop {}", service.spec.name));
                }
            }
            Effect::None
            | Effect::Rollback { .. }
            | Effect::Hold(..)
            | Effect::RemoveObjects(_)
            | Effect::End(_) => {
                return;
            }
        }
        self.log.push(changes.join(", "));
    }

    fn replace(&mut self, id: ServiceId, spec: Option<ServiceSpec>) -> String {
        let services = &mut self.observation.states.services;
        let old = services
            .extract_if(.., |service| service.id == id.to_string())
            .next();
        let Some(spec) = spec else {
            let name = old.unwrap().spec.name;
            self.observation.stack.record.pruned.insert(name.clone());
            return format!("remove {name}");
        };

        let line = format!(
            "{} gets {}",
            spec.name, spec.task_template.container_spec.image
        );
        let index = old.map_or(1, |old| old.index + 1);
        services.push(ServiceState {
            index,
            ..state(id, spec.as_shown())
        });
        line
    }

    fn cause(&self) -> &str {
        &self.observation.stack.record.history[0].progress.cause
    }
}

fn with_copy() -> Catalog {
    Catalog::new(&[server("db", "1")], &[server("db", "2")], |plan| {
        plan.steps[0].handover.stops.push("db".to_owned());
        plan.steps[0].handover.copies.push(DataCopy::default());
    })
}

#[test]
fn a_rename_is_handed_over_and_handed_back_once_whichever_holder_takes_each_step() {
    let forward = ["stop old", "remove old, new gets 1"];
    let undo = [
        "app gets bad",
        "undo",
        "stop new",
        "remove new, old gets 1",
        "app gets 1",
    ];
    for (image, state, rest) in [
        (
            "2",
            ReleaseState::Succeeded,
            &["app gets 2", "remove gone"][..],
        ),
        ("bad", ReleaseState::Undone, &undo),
    ] {
        for loses_holders in [false, true] {
            let running = [
                server("app", "1"),
                with_port(server("old", "1")),
                server("gone", "1"),
            ];
            let mut catalog = Catalog::new(
                &running,
                &[with_port(server("new", "1")), server("app", image)],
                |_| {},
            );
            catalog.loses_holders = loses_holders;

            assert_eq!(catalog.run(60), state);
            assert_eq!(catalog.log, [&forward, rest].concat());
        }
    }
}

#[test]
fn a_copy_is_waited_for_as_long_as_its_client_reports() {
    let mut catalog = with_copy();
    for _ in 0..10 {
        catalog.observation.stack.record.copies.sequence += 1;
        assert_eq!(catalog.run(15), ReleaseState::Running);
    }
    assert_eq!(catalog.log, ["stop db"]);

    catalog.observation.stack.record.copies.done = 1;
    assert_eq!(catalog.run(10), ReleaseState::Succeeded);
    assert_eq!(catalog.log, ["stop db", "db gets 2"]);
}

#[test]
fn nothing_is_written_after_the_client_of_a_copy_has_died() {
    let mut catalog = with_copy();
    assert_eq!(catalog.run(25), ReleaseState::Undoing);
    assert_eq!(catalog.log, ["stop db", "undo"]);
    assert!(catalog.cause().contains("is gone"), "{}", catalog.cause());
}

#[test]
fn nothing_stops_for_a_copy_that_its_client_has_given_up() {
    let mut catalog = with_copy();
    catalog.observation.stack.record.copies.error = "interrupted".to_owned();
    assert_eq!(catalog.run(20), ReleaseState::Undone);
    assert_eq!(catalog.log, ["undo"]);
}

#[test]
fn the_next_holder_continues_the_timeout() {
    let mut catalog = Catalog::new(&[server("app", "1")], &[server("app", "2")], |plan| {
        plan.timeout = Some(Duration::from_secs(60));
    });
    catalog.run(1);
    catalog.observation.states.services[0].update = Some(UpdateState::Updating);
    catalog.observation.stack.record.snapshot.elapsed_ms = 55_000;
    catalog.executor = Executor::default();

    catalog.run(8);
    assert!(catalog.cause().contains("timed out"), "{}", catalog.cause());
}

#[test]
fn a_release_that_cannot_be_read_fails_without_a_write() {
    let mut catalog = with_copy();
    catalog.observation.stack.parts.clear();
    assert_eq!(catalog.run(1), ReleaseState::Failed);
    assert!(catalog.log.is_empty());
}

#[test]
fn two_hundred_ordinary_services_fit_into_a_plan() {
    // Each has a digest, and 25 variables of which three are random.
    let random = |seed: String| format!("{:032x}", new_service_id(0, &seed).0);
    let service = |number: u32, version: u32| {
        let shared =
            (0..22).map(|name| format!("SETTING_NUMBER_{name}=a value of service {number}"));
        let keys = (0..3).map(|name| format!("KEY_{name}={}", random(format!("{number} {name}"))));
        let digest = [0, 1]
            .map(|half| random(format!("{number} {version} {half}")))
            .concat();
        let image = format!("registry.test/team/service-{number}:{version}@sha256:{digest}");
        spec(
            &format!("s{number}"),
            &image,
            &[(
                "/TaskTemplate/ContainerSpec/Env",
                Value::from_iter(shared.chain(keys)),
            )],
        )
    };

    let submit = |count: u32| {
        let mut world = World::new(&Vec::from_iter((0..count).map(|number| service(number, 1))));
        for number in 0..count {
            world.change(service(number, 2));
        }
        Submission::default().into_change(
            "shop",
            &StoredPlan {
                plan: world.plan,
                ..StoredPlan::default()
            },
        )
    };
    assert_matches!(submit(200), Ok(StackChange::Submit(submit)) if submit.plan.len() < PART_BYTES_MAX / 2);
    assert_eq!(submit(501), Err(TooLarge::Services(501)));
}
