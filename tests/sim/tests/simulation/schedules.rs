//! Scheduled jobs through changes of the lease holder, summer time, outages and wrong clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use shoal_control::core::Control;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::spec::schedule::INGRESS_NODES_VARIABLE;
use shoal_protocol::value::{Runs, ServiceObject};
use shoal_protocol::write::{CredentialsChange, Write, WriteError, Written};
use shoal_protocol::{ServiceId, TaskId, WallTime};
use shoal_sim::{Options, Program, Sim};

const JOB: ServiceId = ServiceId(7);
const HOUR_NANOS: u64 = 3_600_000_000_000;
const TEN_YEARS: i64 = 87_648;

/// Time in which the holder hears of a step of another clock, by a ping, and starts a run.
const STEP_SECONDS: u64 = 35;

/// Three managers, and a worker that runs the job. Its clock begins at 2023-11-14 22:13:21 UTC.
struct Trial {
    sim: Sim,
    /// The containers that have run, by the time that their environment names.
    started: BTreeMap<String, BTreeSet<TaskId>>,
}

fn job(image: &str, expression: &str) -> Value {
    json!({
        "Name": "job",
        "Labels": {"shoal.schedule": expression, "shoal.schedule.zone": "Europe/Berlin"},
        "TaskTemplate": {"ContainerSpec": {"Image": image}, "Placement": {"Constraints": ["node.role==worker"]}},
        "Mode": {"ReplicatedJob": {}},
    })
}

impl Trial {
    fn new(seed: u64) -> Self {
        Self {
            sim: Sim::new(Options::new(seed, 4)),
            started: BTreeMap::new(),
        }
    }

    fn write(&mut self, write: Write) -> Result<Written, WriteError> {
        let request = self.sim.request(0, write);
        assert!(
            self.sim.run_until(Duration::from_secs(20), |sim| sim
                .response(request)
                .is_some()),
            "no answer"
        );
        self.sim.response(request).expect("just seen").clone()
    }

    fn deploy(&mut self, spec: &Value) -> Result<Written, WriteError> {
        let spec = spec.to_string();
        self.write(
            match self
                .worker()
                .store()
                .service(JOB)
                .map(|object| object.index)
            {
                None => Write::CreateService {
                    id: JOB,
                    spec,
                    credentials: None,
                },
                Some(version) => Write::UpdateService {
                    id: JOB,
                    version,
                    spec,
                    rollback: false,
                    credentials: CredentialsChange::Keep,
                },
            },
        )
    }

    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds * 20 {
            self.sim.run_for(Duration::from_millis(50));
            for plan in self.sim.hosts().iter().flat_map(|host| host.plans()) {
                let time = plan
                    .spec
                    .env
                    .iter()
                    .find_map(|variable| variable.strip_prefix("SHOAL_SCHEDULED_TIME="));
                self.started
                    .entry(time.unwrap_or("unscheduled").to_owned())
                    .or_default()
                    .insert(plan.task);
            }
        }
        assert!(
            self.sim.violations().is_empty(),
            "{:?}",
            self.sim.violations()
        );
    }

    /// Sets all clocks to an hour such as `2024-03-31T00`. The minutes stay.
    fn set_clocks(&mut self, hour: &str) {
        let hours = |time: WallTime| i64::try_from(time.0 / HOUR_NANOS).expect("hours are few");
        let offset =
            hours(WallTime::parse_loosely(hour).expect("an hour")) - hours(self.sim.now().wall);
        (0..self.sim.len()).for_each(|at| self.sim.set_time_of_day(at, offset));
    }

    /// Returns the time of each container that has run.
    fn times(&self) -> Vec<&str> {
        self.started
            .iter()
            .flat_map(|(time, tasks)| tasks.iter().map(move |_| time.as_str()))
            .collect()
    }

    fn worker(&self) -> &Control {
        self.sim.hosts()[3].control().expect("the worker runs")
    }

    fn object(&self) -> &ServiceObject {
        self.worker().store().service(JOB).expect("the job exists")
    }

    fn runs(&self) -> &Runs {
        self.object().runs.as_ref().expect("the job has a schedule")
    }

    fn status(&self) -> String {
        let mut findings = Default::default();
        self.worker().check_services(self.sim.now(), &mut findings);
        format!("{findings:?}")
    }
}

#[test]
fn each_time_starts_one_run_whenever_the_holder_dies() {
    for seed in 0..4 {
        let mut trial = Trial::new(seed);
        trial
            .deploy(&job(Program::Job.image(), "*/20 * * * * *"))
            .unwrap();
        trial.advance(2);
        let mut want = Vec::new();
        for round in 0..6 {
            let next = trial.runs().next.unwrap();
            want.push(format!("{:.19}Z", next.to_string()));
            trial.sim.run_for(
                next.since(trial.sim.now().wall)
                    .saturating_sub(Duration::from_millis(50)),
            );
            let holder = trial.sim.holder_of(LeaseId::CATALOG).unwrap();
            if round % 2 == 0 {
                trial
                    .sim
                    .run_for(Duration::from_millis((seed * 3 + round) * 75));
            } else {
                // The holder knows that the run has started, and the others may not.
                let next_at = |sim: &Sim| {
                    sim.hosts()[holder]
                        .control()?
                        .store()
                        .service(JOB)?
                        .runs
                        .as_ref()?
                        .next
                };
                let has_started = |_| {
                    trial.sim.run_for(Duration::from_millis(1));
                    next_at(&trial.sim) > Some(next)
                };
                assert!((0..5000).any(has_started));
            }
            trial.sim.crash_machine(holder);
            trial.advance(8);
            trial.sim.start(holder);
            trial.advance(7);
        }
        assert_eq!(trial.times(), want, "seed {seed}");
        assert_eq!(
            (trial.runs().skipped, &trial.runs().last_failure),
            (0, &None),
            "seed {seed}"
        );
    }
}

#[test]
fn summer_time_gives_one_run_in_the_night_of_either_change() {
    for (day, want) in [
        ("2024-03-31", "2024-03-31T01:00:00Z"),
        ("2024-10-27", "2024-10-27T00:14:00Z"),
    ] {
        let mut trial = Trial::new(1);
        trial.set_clocks(&format!("{day}T00"));
        trial.advance(3);
        trial
            .deploy(&job(Program::Job.image(), "14 2 * * *"))
            .unwrap();
        trial.advance(45);
        for hour in ["01", "02"] {
            trial.set_clocks(&format!("{day}T{hour}"));
            trial.advance(STEP_SECONDS);
        }
        assert_eq!(trial.times(), [want]);
    }
}

#[test]
fn one_wrong_clock_changes_nothing_and_without_a_majority_nothing_starts() {
    for hours in [TEN_YEARS, -TEN_YEARS] {
        let mut trial = Trial::new(2);
        trial.advance(10);
        let holder = trial.sim.holder_of(LeaseId::CATALOG).unwrap();
        trial.sim.set_time_of_day(holder, hours);
        trial
            .deploy(&job(Program::Job.image(), "* * * * *"))
            .unwrap();
        trial.advance(35);
        assert_eq!(trial.times(), ["2023-11-14T22:14:00Z"]);
        trial.sim.set_time_of_day((holder + 1) % 3, 5);
        trial.advance(120);
        assert_eq!(trial.times().len(), 1, "no two clocks agree");
        trial.sim.set_time_of_day(holder, 0);
        trial.advance(8);
        assert_eq!(
            trial.times(),
            ["2023-11-14T22:14:00Z", "2023-11-14T22:16:00Z"]
        );
    }
}

#[test]
fn clocks_that_were_all_wrong_neither_block_nor_repeat_runs() {
    let mut trial = Trial::new(3);
    trial
        .deploy(&job(Program::Job.image(), "14 * * * *"))
        .unwrap();
    trial.advance(45);
    for hour in [
        "1999-01-01T00",
        "2023-11-14T22",
        "2033-01-01T00",
        "2023-11-14T22",
        "2023-11-14T23",
    ] {
        trial.set_clocks(hour);
        trial.advance(STEP_SECONDS);
    }
    assert_eq!(
        trial.times(),
        [
            "2023-11-14T22:14:00Z",
            "2023-11-14T23:14:00Z",
            "2033-01-01T00:14:00Z"
        ]
    );
    assert!(
        trial.status().contains("clocks went back from 2033-01-01"),
        "{}",
        trial.status()
    );
}

#[test]
fn an_outage_is_followed_by_one_run_unless_its_deadline_has_passed() {
    let mut trial = Trial::new(4);
    trial
        .deploy(&job(Program::Job.image(), "0 3 * * *"))
        .unwrap();
    trial.advance(2);
    for (back_at, is_missed) in [("2023-12-20T04", false), ("2023-12-23T12", true)] {
        (0..4).for_each(|at| trial.sim.crash_machine(at));
        trial.set_clocks(back_at);
        (0..4).for_each(|at| trial.sim.start(at));
        trial.advance(20);
        assert_eq!(trial.times(), ["2023-12-20T02:00:00Z"]);
        assert_eq!(
            trial
                .status()
                .contains("2023-12-23 03:00:00 CET failed: it was not started within 6h"),
            is_missed
        );
    }
}

#[test]
fn a_run_that_hangs_outlives_a_deployment_skips_others_and_ends_at_its_limit() {
    let mut trial = Trial::new(5);
    let mut spec = job("fake", "0,10,20,50 14 * * * *");
    spec["Labels"]["shoal.schedule.timeout"] = json!("25s");
    trial.deploy(&spec).unwrap();
    trial.advance(40);
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(Program::Job.image());
    trial.deploy(&spec).unwrap();
    assert!(
        trial
            .write(Write::RunJob { id: JOB })
            .unwrap_err()
            .to_string()
            .contains("is in progress")
    );
    trial.advance(30);
    assert_eq!(
        (trial.runs().skipped, trial.sim.hosts()[3].running().count()),
        (2, 0)
    );
    assert!(
        trial.status().contains("it did not end within 25s"),
        "{}",
        trial.status()
    );
    trial.advance(25);
    assert_eq!(
        trial.times(),
        ["2023-11-14T22:14:00Z", "2023-11-14T22:14:50Z"]
    );
    assert!(!trial.runs().is_failing);
}

#[test]
fn a_failed_run_keeps_its_task_beyond_the_history_and_only_a_command_starts_another() {
    for (mode, attempts) in [
        (json!({"ReplicatedJob": {}}), 0),
        (json!({"GlobalJob": {}}), 2),
    ] {
        let mut trial = Trial::new(6);
        let mut spec = job(Program::Crashing.image(), "@yearly");
        spec["Mode"] = mode;
        spec["TaskTemplate"]["RestartPolicy"] = json!({"MaxAttempts": attempts, "Delay": 1000});
        trial.deploy(&spec).unwrap();
        trial.write(Write::RunJob { id: JOB }).unwrap();
        trial.advance(12);
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(Program::Job.image());
        let version = trial.deploy(&spec).unwrap().index;
        trial.advance(3);
        assert_eq!(
            (trial.times().len(), trial.runs().is_failing),
            (attempts + 1, true)
        );
        let failed = trial
            .runs()
            .last_failure
            .as_ref()
            .and_then(|failure| failure.task)
            .unwrap();
        for _ in 0..7 {
            trial.write(Write::RunJob { id: JOB }).unwrap();
            trial.advance(5);
        }
        let kept: Vec<_> = trial
            .worker()
            .store()
            .slots(JOB)
            .flat_map(|(_, slot)| &slot.tasks)
            .map(|task| task.id)
            .collect();
        assert_eq!((kept.len(), kept.last()), (6, Some(&failed)));
        assert_eq!(
            (trial.runs().is_failing, trial.object().index),
            (false, version)
        );
    }
}

#[test]
fn a_job_follows_the_ingress_nodes_and_never_gets_an_empty_set() {
    let mut trial = Trial::new(21);
    let label = |trial: &mut Trial, at: usize, is_ingress_node: bool| {
        let id = trial.sim.hosts()[at].control().expect("it runs").me();
        let (_, object, spec) = trial
            .worker()
            .store()
            .nodes()
            .find(|(node, ..)| *node == id)
            .expect("it is a member");
        let version = object.index;
        let mut spec = json!(spec);
        spec["Labels"] = json!({"shoal.public-address": format!("192.0.2.{at}"), "shoal.front-door": is_ingress_node.to_string()});
        trial
            .write(Write::UpdateNode {
                id,
                version,
                spec: spec.to_string(),
            })
            .unwrap();
    };
    let settle = |trial: &mut Trial| {
        trial.advance(30);
        format!("{} {:?}", trial.times().len(), trial.object().ingress_nodes)
    };
    let on_ingress_nodes = |image| {
        let mut spec = job(image, "");
        spec["Labels"] = json!({"shoal.on": "front-doors"});
        spec
    };

    label(&mut trial, 1, true);
    label(&mut trial, 2, true);
    trial
        .deploy(&on_ingress_nodes(Program::Job.image()))
        .unwrap();
    assert_eq!(settle(&mut trial), "1 [192.0.2.1, 192.0.2.2]");
    let plans = Vec::from_iter(trial.sim.hosts().iter().flat_map(|host| host.plans()));
    let variable = format!("{INGRESS_NODES_VARIABLE}=192.0.2.1 192.0.2.2");
    assert!(plans.iter().any(|plan| plan.spec.env.contains(&variable)));

    trial.sim.crash_machine(2);
    assert_eq!(settle(&mut trial), "2 [192.0.2.1]");
    label(&mut trial, 1, false);
    assert_eq!(settle(&mut trial), "2 [192.0.2.1]");
    trial.sim.start(2);
    assert_eq!(settle(&mut trial), "3 [192.0.2.2]");

    // A changed job runs at once, and after a failure again 10 and 20 s later.
    trial
        .deploy(&on_ingress_nodes(Program::Crashing.image()))
        .unwrap();
    trial.advance(30);
    assert_eq!(settle(&mut trial), "6 [192.0.2.2]");
    assert!(trial.status().contains("the run of job"));
}
