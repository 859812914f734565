use shoal_protocol::docker_api::DataCopy;
use shoal_protocol::stack::{ReleaseState, StackRecord};
use shoal_protocol::write::handover::HoldStep;
use shoal_protocol::write::stack::{Effect, StackChange};
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{ObjectId, ServiceId};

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
        let StackChange::Submit {
            entry,
            snapshot,
            plan,
            ..
        } = Submission::default().into_change(&stored, ObjectId(1))
        else {
            panic!("nothing is submitted");
        };
        Self {
            observation: Observation {
                record: StackRecord {
                    current: entry,
                    snapshot,
                    ..StackRecord::default()
                },
                plan,
                states: ServiceStates {
                    has_quorum: true,
                    services,
                },
                successor: None,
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
            if !self.observation.record.is_active() {
                break;
            }
            self.now = self.now + Duration::from_secs(1);
            if let Work::Write(write) =
                self.executor
                    .step(&self.observation, &BTreeMap::new(), self.now)
            {
                let result = self.write(&write);
                self.executor.on_written(&write, &result);
                if self.loses_holders {
                    self.executor = Executor::default();
                }
            }
        }
        self.observation.record.current.progress.state
    }

    fn write(&mut self, write: &Write) -> Result<Written, WriteError> {
        let record = &mut self.observation.record;
        let Write::Stack { change, .. } = write else {
            self.observation.successor = None;
            return Ok(Written {
                index: 0,
                warnings: Vec::new(),
            });
        };
        let StackChange::Advance(advance) = (**change).clone() else {
            panic!("{change:?}");
        };
        assert_eq!(advance.version, record.version);

        record.version += 1;
        record.current.progress = advance.progress;
        record.snapshot = advance.snapshot;
        let index = record.version;
        if let Some(plan) = advance.plan {
            self.observation.plan = plan;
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
            Effect::None | Effect::Rollback { .. } | Effect::Hold(..) | Effect::CleanUp(_) => {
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
            return format!("remove {}", old.unwrap().spec.name);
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
        &self.observation.record.current.progress.cause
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
        catalog.observation.record.copies.sequence += 1;
        assert_eq!(catalog.run(15), ReleaseState::Running);
    }
    assert_eq!(catalog.log, ["stop db"]);

    catalog.observation.record.copies.done = 1;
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
    catalog.observation.record.copies.error = "interrupted".to_owned();
    assert_eq!(catalog.run(20), ReleaseState::Undone);
    assert_eq!(catalog.log, ["undo"]);
}

#[test]
fn a_pause_counts_against_no_timeout_and_ends_when_the_next_client_dies() {
    let mut catalog = Catalog::new(&[server("app", "1")], &[server("app", "2")], |plan| {
        plan.timeout = Some(Duration::from_secs(10));
    });
    for index in 0..10 {
        let holder = "a colleague".to_owned();
        catalog.observation.successor = Some(Successor {
            id: ObjectId(2),
            index,
            holder,
        });
        assert_eq!(catalog.run(20), ReleaseState::Running);
    }
    assert!(catalog.log.is_empty());

    assert_eq!(catalog.run(20), ReleaseState::Succeeded);
    assert!(catalog.observation.record.snapshot.elapsed_ms < 10_000);
}

#[test]
fn the_next_holder_continues_the_timeout() {
    let mut catalog = Catalog::new(&[server("app", "1")], &[server("app", "2")], |plan| {
        plan.timeout = Some(Duration::from_secs(60));
    });
    catalog.run(1);
    catalog.observation.states.services[0].update = Some(UpdateState::Updating);
    catalog.observation.record.snapshot.elapsed_ms = 55_000;
    catalog.executor = Executor::default();

    catalog.run(8);
    assert!(catalog.cause().contains("timed out"), "{}", catalog.cause());
}

#[test]
fn a_release_that_cannot_be_read_fails_without_a_write() {
    let mut catalog = with_copy();
    catalog.observation.plan.truncate(10);
    assert_eq!(catalog.run(1), ReleaseState::Failed);
    assert!(catalog.log.is_empty());
}
