//! Promotions of standby copies and the returns of nodes, with the volumes of [`shoal_sim::volumes`].

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use shoal_control::core::volumes::with_facts;
use shoal_control::status::findings::Findings;
use shoal_control::storage::volumes::{Facts, health, promotion};
use shoal_protocol::ServiceId;
use shoal_protocol::docker_api::LossOutcome;
use shoal_protocol::volume::{VolumeCheck, VolumeRecord};
use shoal_protocol::write::Write;
use shoal_sim::volumes::Volume;
use shoal_sim::{Coverage, Options, Sim, Situation};

use crate::suite::{assert_covered, replayed_seed};

mod failover;
mod placement;

const VOLUMES: [&str; 2] = ["db", "log"];
const TICK: Duration = Duration::from_millis(250);

/// A cluster with a service that writes numbered rows to two volumes.
struct Run {
    sim: Sim,
    seed: u64,
    rows: u64,
}

fn create(policy: &str, constraints: &[&str]) -> Write {
    let mut spec = shoal_sim::spec("db", 1, 0);
    let mount =
        |name: &str| json!({"Type": "volume", "Source": name, "Target": format!("/{name}")});
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = Value::from_iter(VOLUMES.map(mount));
    spec["TaskTemplate"]["Placement"] = json!({"Constraints": constraints});
    spec["Labels"] = json!({"shoal.standby": "1s", "shoal.on-node-loss": policy});
    if policy == "promote" {
        spec["Labels"]["shoal.patience"] = "2s".into();
    }
    Write::CreateService {
        id: ServiceId(1),
        spec: spec.to_string(),
        credentials: None,
    }
}

impl Run {
    fn new(seed: u64, nodes: usize, service: Write) -> Self {
        let mut run = Self {
            sim: Sim::new(Options::new(seed, nodes)),
            seed,
            rows: 0,
        };
        run.sim.request(0, service);
        run.settle();
        run
    }

    /// Lets time pass, in which running tasks write.
    fn advance(&mut self, seconds: u64) {
        (0..seconds * 4).for_each(|_| self.tick());
    }

    fn tick(&mut self) {
        self.sim.run_for(TICK);
        self.sim.step_volumes();
        self.sim.step_checks();
        for host in self.writers() {
            let volumes = &mut self.sim.storage_mut(host).volumes;
            assert_eq!(
                volumes["db"].rows, volumes["log"].rows,
                "not of one moment; SHOAL_SEED={}",
                self.seed
            );
            assert!(
                self.rows == 0 || !volumes["db"].rows.is_empty(),
                "an empty volume; SHOAL_SEED={}",
                self.seed
            );
            for name in VOLUMES {
                volumes
                    .get_mut(name)
                    .expect("it is in use")
                    .rows
                    .push(self.rows);
            }
            self.rows += 1;
        }
    }

    fn writers(&self) -> Vec<usize> {
        (0..self.sim.len())
            .filter(|host| !self.sim.volumes_in_use(*host).is_empty())
            .collect()
    }

    /// Returns the newest record that any daemon has, with the hosts of its primary and its standby.
    fn record(&self) -> (VolumeRecord, [usize; 2]) {
        let records = self
            .sim
            .hosts()
            .iter()
            .filter_map(|host| host.control()?.store().volume("db"));
        let record = records
            .max_by_key(|record| record.identity.generation)
            .expect("the volume has a record");
        let host = |id| {
            self.sim
                .hosts()
                .iter()
                .position(|host| Some(host.id) == id)
                .expect("a standby is chosen")
        };
        (
            record.clone(),
            [host(Some(record.primary)), host(record.standby)],
        )
    }

    fn decide<T>(&self, host: usize, decide: impl FnOnce(Facts<'_>) -> T) -> Option<T> {
        let control = self.sim.hosts()[host].control()?;
        Some(with_facts(
            control.store(),
            control.nodes(),
            self.sim.now().time,
            decide,
        ))
    }

    fn promote(&mut self, host: usize, force: bool) {
        let now = self.sim.now().wall;
        let request = promotion::Request::Volume {
            name: "db".to_owned(),
            node: None,
            force,
        };
        if let Some(Ok((_, changes))) =
            self.decide(host, |facts| promotion::by_request(facts, &request, now))
        {
            self.sim.request(host, Write::UpdateVolumes { changes });
        }
    }

    fn findings(&self) -> Findings {
        let mut findings = Findings::default();
        let mut hosts = self.sim.hosts().iter();
        self.decide(
            hosts
                .position(|host| host.is_running())
                .expect("a node runs"),
            |facts| health::check(facts, self.sim.now().wall, &mut findings),
        );
        findings
    }

    fn problems(&self) -> String {
        self.findings()
            .problems
            .into_iter()
            .map(|problem| problem.message)
            .collect()
    }

    /// Checks that one task runs, on the newest generation and with a copy, and that every row is still in a volume.
    fn settle(&mut self) {
        self.advance(90);
        let (record, [primary, standby]) = self.record();
        let context = format!("{record:?} {}; SHOAL_SEED={}", self.problems(), self.seed);
        assert_eq!(self.writers(), [primary], "{context}");
        assert!(
            self.problems().is_empty() && primary != standby,
            "{context}"
        );
        let mut kept: BTreeSet<u64> = BTreeSet::new();
        for (index, host) in self.sim.hosts().iter().enumerate() {
            let storage = &host.storage;
            let identity = storage.volumes.get("db").and_then(|volume| volume.identity);
            assert_eq!(
                identity,
                (index == primary).then_some(record.identity),
                "{context}"
            );
            assert_eq!(
                storage.copies.len(),
                if index == standby { 2 } else { 0 },
                "{context}"
            );
            kept.extend(storage.volumes.values().flat_map(|volume| &volume.rows));
        }
        assert_eq!(
            kept.len() as u64,
            self.rows,
            "a volume was removed: {context}"
        );
    }
}

#[test]
fn promotions_and_returns_leave_no_task_on_an_older_generation_and_remove_no_volume() {
    let count = if std::env::var_os("SHOAL_MORE_SEEDS").is_some() {
        200
    } else {
        8
    };
    let mut coverage = Coverage::default();
    for seed in replayed_seed().map_or(0..count, |seed| seed..seed + 1) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut run = Run::new(
            seed,
            4,
            create(if seed % 2 == 0 { "promote" } else { "wait" }, &[]),
        );
        for _ in 0..25 {
            let (_, [primary, standby]) = run.record();
            let host =
                [primary, primary, standby, random.random_range(0..4)][random.random_range(0..4)];
            let are_enough_up = run
                .sim
                .hosts()
                .iter()
                .filter(|host| host.is_running())
                .count()
                > 1;
            match random.random_range(0..8) {
                0 | 1 if are_enough_up && run.sim.hosts()[host].is_running() => {
                    run.sim.crash(host, random.random())
                }
                2 => run.sim.cut(host),
                3 | 4 => run.promote(random.random_range(0..3), random.random()),
                // An operator creates an empty volume of the same name.
                5 => {
                    _ = run
                        .sim
                        .storage_mut(host)
                        .volumes
                        .entry("db".to_owned())
                        .or_default()
                }
                _ => run.sim.end_faults(),
            }
            run.advance(random.random_range(0..8));
        }
        run.sim.end_faults();
        run.settle();
        coverage.merge(run.sim.coverage());
    }
    assert_covered(
        &coverage,
        &[Situation::CopyPromoted, Situation::VolumeSetAside],
    );
}

#[test]
fn the_forecast_knows_whether_a_copy_will_be_promoted() {
    for (policy, outcome) in [
        ("promote", LossOutcome::Promoted),
        ("wait", LossOutcome::Waits),
    ] {
        let mut run = Run::new(1, 5, create(policy, &["node.role==worker"]));
        let (_, [primary, standby]) = run.record();
        let scene = run.sim.hosts()[0].control().unwrap().scene(run.sim.now());
        let forecast = scene.if_lost(run.sim.hosts()[primary].id);
        assert_eq!(forecast.services[0].outcome, outcome, "{forecast:?}");

        run.sim.crash_machine(primary);
        run.advance(60);

        let promoted = Vec::from_iter((outcome == LossOutcome::Promoted).then_some(standby));
        assert_eq!(run.writers(), promoted, "{policy}");
    }
}

#[test]
fn a_late_copy_fails_the_status_and_is_promoted_only_by_hand() {
    let mut run = Run::new(1, 5, create("promote", &["node.role==worker"]));
    let (_, [primary, standby]) = run.record();
    run.sim.crash_machine(standby);
    run.advance(20);
    assert_eq!(run.problems(), "");
    run.advance(20);
    assert!(run.problems().contains("s old: node"), "{}", run.problems());
    run.sim.crash_machine(primary);
    run.sim.start(standby);
    run.advance(60);
    assert!(
        run.writers().is_empty() && run.problems().contains("shoal volume promote db"),
        "{}",
        run.problems()
    );
    run.promote(0, false);
    run.advance(10);
    assert_eq!(run.writers(), [standby]);
}

#[test]
fn a_service_whose_data_are_gone_waits_for_a_restore_and_takes_no_older_namesake() {
    let mut run = Run::new(2, 7, create("wait", &["node.role==worker"]));
    let (_, lost) = run.record();
    let backup = run.sim.storage_mut(lost[0]).volumes["db"].rows.clone();
    let stale = (3..7)
        .find(|host| !lost.contains(host))
        .expect("there are four workers");
    run.sim
        .storage_mut(stale)
        .volumes
        .extend(VOLUMES.map(|name| (name.to_owned(), Volume::default())));
    run.advance(5);
    for host in lost {
        run.sim.crash_machine(host);
        run.sim.request(
            0,
            Write::RemoveNode {
                id: run.sim.hosts()[host].id,
                force: true,
            },
        );
    }
    run.advance(60);
    assert!(
        run.writers().is_empty() && run.problems().contains("shoal volume restore"),
        "{}",
        run.problems()
    );
    let new = (3..7)
        .rfind(|host| !lost.contains(host))
        .expect("two workers are left");
    for name in VOLUMES {
        run.sim.storage_mut(new).volumes.insert(
            name.to_owned(),
            Volume {
                identity: None,
                rows: backup.clone(),
            },
        );
        run.advance(20);
    }
    assert!(
        run.writers().is_empty() && run.problems().contains("another volume of that"),
        "{}",
        run.problems()
    );
    run.sim.storage_mut(stale).volumes.clear();
    run.advance(20);
    assert_eq!(
        (run.writers(), run.record().1[0], run.problems()),
        (vec![new], new, String::new())
    );
}

#[test]
fn a_retired_copy_is_kept_for_a_day_and_while_its_primary_is_silent() {
    let mut run = Run::new(4, 5, create("wait", &["node.role==worker"]));
    let (_, [primary, standby]) = run.record();
    let has_copy = |run: &Run| !run.sim.hosts()[standby].storage.copies.is_empty();

    // The primary is suspected, but not yet down, when the service is removed.
    run.sim.cut(primary);
    run.sim.storage_mut(standby).needs_room = true;
    run.sim
        .request(0, Write::RemoveService { id: ServiceId(1) });
    run.sim.crash_machine(primary);
    run.advance(30);
    assert!(has_copy(&run), "the last copy was removed");

    run.sim.storage_mut(standby).needs_room = false;
    run.sim.end_faults();
    run.sim.set_time_of_day(standby, 23);
    run.advance(30);
    assert!(has_copy(&run), "it was removed within a day");

    run.sim.set_time_of_day(standby, 25);
    run.advance(30);
    assert!(!has_copy(&run), "it is kept for ever");
}

#[test]
fn a_retired_copy_makes_room_on_a_full_disk_when_its_primary_answers() {
    let mut run = Run::new(4, 5, create("wait", &["node.role==worker"]));
    let (_, [_, standby]) = run.record();
    run.sim
        .request(0, Write::RemoveService { id: ServiceId(1) });
    run.advance(30);
    assert_eq!(run.sim.storage_mut(standby).copies.len(), 2);

    run.sim.storage_mut(standby).needs_room = true;
    run.advance(30);
    assert!(run.sim.storage_mut(standby).copies.is_empty());
}

#[test]
fn the_majority_keeps_its_data_after_a_minority_was_recovered_and_promoted() {
    let mut run = Run::new(6, 3, create("wait", &[]));
    let (_, [primary, standby]) = run.record();
    let tasks = Vec::from_iter(run.sim.hosts()[primary].running());
    run.sim.cut(standby);
    run.advance(20);
    run.sim.recover_alone(standby).unwrap();
    run.advance(20);
    run.promote(standby, true);
    run.advance(20);
    assert_eq!(run.writers().len(), 2, "both sides run the database");

    run.sim.end_faults();
    (0..3).for_each(|peer| run.sim.reset(standby, peer));
    run.settle();
    assert_eq!(Vec::from_iter(run.sim.hosts()[primary].running()), tasks);
    let volumes = &run.sim.hosts()[standby].storage.volumes;
    assert!(volumes.contains_key("db.aside-1"), "{:?}", volumes.keys());
}

#[test]
fn a_cluster_that_forgot_a_move_names_both_volumes_and_promotes_no_copy() {
    let mut run = Run::new(5, 6, create("promote", &["node.role==worker"]));
    let (_, [former, standby]) = run.record();
    let backup = run.sim.copy_disk(0);
    let current = (3..6)
        .find(|host| ![former, standby].contains(host))
        .unwrap();
    let to = run.sim.hosts()[current].id;
    run.sim.storage_mut(former).leaving = VOLUMES.map(|name| (name.to_owned(), to)).into();
    for _ in 0..80 {
        run.sim.run_for(TICK);
        run.sim.step_volumes();
    }
    assert_eq!(run.writers(), [current]);

    // The backup is restored in a cluster that has lost its managers and the former node.
    for host in [0, 1, 2, former] {
        run.sim.crash_machine(host);
    }
    for host in [standby, current] {
        run.sim.cut(host);
    }
    run.sim.restore_disk(0, backup);
    run.sim.start(0);
    run.advance(20);
    run.sim.recover(0).unwrap();
    for host in [standby, current] {
        run.sim.heal(host);
    }
    run.advance(60);
    let hostname = format!("host-{}", to.short());
    let advice = format!("'shoal volume promote --node {hostname} db'");
    assert!(run.problems().contains(&advice), "{}", run.problems());
    assert!(!run.writers().contains(&standby));

    let request = promotion::Request::Volume {
        name: "db".to_owned(),
        node: Some(to),
        force: false,
    };
    let now = run.sim.now().wall;
    let planned = run.decide(0, |facts| promotion::by_request(facts, &request, now));
    let (_, changes) = planned.unwrap().unwrap();
    run.sim.request(0, Write::UpdateVolumes { changes });
    run.advance(20);
    assert_eq!(run.writers(), [current]);
    let rows = &run.sim.hosts()[current].storage.volumes["db"].rows;
    assert_eq!(rows.len() as u64, run.rows);
}
