//! Machines that stall, reboot or lose their disk, under an application that starts slowly.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::write::{CredentialsChange, Write};
use shoal_protocol::{ServiceId, TaskId, TaskState};
use shoal_sim::{Coverage, Options, Program, Sim, Situation};

use crate::settle;
use crate::suite::assert_covered;

const WEB: ServiceId = ServiceId(1);

struct Site {
    sim: Sim,
    spec: Value,
    replicas: u64,
    /// The lowest number of serving tasks that was seen.
    fewest: usize,
}

impl Site {
    fn new(seed: u64, replicas: u64) -> Self {
        let mut spec = shoal_sim::spec("web", replicas, 0);
        spec["TaskTemplate"]["ContainerSpec"] =
            json!({"Image": Program::Slow.image(), "Healthcheck": {"Test": ["CMD", "check"]}});
        let mut sim = Sim::new(Options::new(seed, 3));
        let create = Write::CreateService {
            id: WEB,
            spec: spec.to_string(),
            credentials: None,
        };
        sim.request(0, create);

        let mut site = Self {
            sim,
            spec,
            replicas,
            fewest: 0,
        };
        site.advance(70);
        site.fewest = site.serving().len();
        assert_eq!(site.fewest as u64, replicas);
        site
    }

    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds * 4 {
            self.sim.run_for(Duration::from_millis(250));
            self.sim.step_checks();
            self.fewest = self.fewest.min(self.serving().len());
        }
    }

    /// Returns the containers that run and have been healthy, each with its host.
    fn serving(&self) -> BTreeMap<TaskId, usize> {
        let hosts = self.sim.hosts();
        let mut serving = BTreeMap::new();
        for (at, host) in hosts.iter().enumerate() {
            for task in host.running() {
                let mut stores = hosts.iter().filter_map(|it| Some(it.control()?.store()));
                let is_up = stores.any(|store| {
                    let report = store.report(host.id, task);
                    report.is_some_and(|report| report.state == TaskState::Running)
                });
                serving.extend(is_up.then_some((task, at)));
            }
        }
        serving
    }

    fn containers(&self, host: usize) -> BTreeSet<TaskId> {
        self.sim.hosts()[host].running().collect()
    }

    fn update(&mut self, at: usize) {
        self.spec["TaskTemplate"]["ForceUpdate"] = 1.into();
        let store = self.sim.hosts()[at].control().expect("it runs").store();
        let update = Write::UpdateService {
            id: WEB,
            version: store.service(WEB).expect("it exists").index,
            spec: self.spec.to_string(),
            rollback: false,
            credentials: CredentialsChange::Keep,
        };
        self.sim.request(at, update);
    }

    fn end_faults_and_settle(&mut self) {
        self.sim.end_faults();
        self.advance(70);
        settle(&mut self.sim, &[(WEB, self.replicas)].into());
    }
}

#[test]
fn stalls_and_daemon_crashes_stop_no_healthy_container() {
    for seed in 0..6 {
        let mut site = Site::new(seed, 3);
        let before = site.serving();
        for host in 0..3 {
            if seed % 2 == 0 {
                site.sim.pause(host);
            } else {
                site.sim.crash_daemon(host);
            }
            site.advance(6);
            site.sim.end_faults();
            site.advance(8);
        }

        site.end_faults_and_settle();
        assert_eq!(site.serving(), before, "SHOAL_SEED={seed}");
        let made: usize = site
            .sim
            .hosts()
            .iter()
            .map(|host| host.containers_created)
            .sum();
        assert!(made > 3, "no alarm was raised; SHOAL_SEED={seed}");
    }
}

#[test]
fn a_replacement_that_serves_is_kept() {
    let mut site = Site::new(1, 1);
    let (original, host) = site.serving().pop_first().unwrap();
    site.sim.pause(host);
    site.advance(60);

    site.end_faults_and_settle();
    assert!(!site.serving().contains_key(&original));
    assert_eq!(site.fewest, 1);
}

#[test]
fn a_node_that_returns_without_its_container_does_not_cancel_the_replacement() {
    let mut site = Site::new(1, 1);
    let (_, host) = site.serving().pop_first().unwrap();
    site.sim.crash_machine(host);
    site.advance(20);
    let replacement: BTreeSet<TaskId> = (0..3).flat_map(|at| site.containers(at)).collect();

    site.end_faults_and_settle();
    assert_eq!(BTreeSet::from_iter(site.serving().into_keys()), replacement);
}

#[test]
fn a_hung_disk_moves_tasks_and_leases_and_blocks_no_update() {
    for seed in 0..3 {
        let mut site = Site::new(seed, 3);
        let host = site.sim.holder_of(LeaseId::CATALOG).unwrap();
        let stuck = site.containers(host);
        site.sim.hang_disk(host);
        site.advance(80);
        assert_eq!(site.fewest, 3, "successors come first");
        for lease in LeaseId::all() {
            assert!(site.sim.holder_of(lease).is_some_and(|at| at != host));
        }

        let before = site.serving();
        site.update((host + 1) % 3);
        site.advance(180);
        let mut updated = site.serving();
        updated.retain(|task, _| !before.contains_key(task));
        assert_eq!(updated.len(), 3, "SHOAL_SEED={seed}");
        assert_eq!(site.containers(host), stuck);
        site.end_faults_and_settle();
    }
}

#[test]
fn a_hung_disk_and_a_dead_machine_are_no_quorum_so_the_last_node_covers_and_can_recover() {
    for seed in 0..3 {
        let mut site = Site::new(seed, 3);
        let store = site.sim.hosts()[0].control().unwrap().store();
        let cluster = Box::new(store.cluster().unwrap().clone().with_defaults());
        site.sim.request(0, Write::UpdateCluster { cluster });
        site.sim.hang_disk(0);
        site.advance(80);

        let scene = site.sim.hosts()[2].control().unwrap().scene(site.sim.now());
        assert!(!scene.if_lost(site.sim.hosts()[1].id).keeps_quorum);
        site.sim.crash_machine(1);
        site.advance(90);
        let serving = site.serving().into_values();
        assert_eq!(serving.filter(|host| *host == 2).count(), 3);

        assert!(site.sim.recover(0).is_err());
        site.sim.recover(2).unwrap();
        site.advance(30);
        site.end_faults_and_settle();
        let lineage = |at: usize| site.sim.hosts()[at].control().unwrap().store().lineage();
        assert!(lineage(0).is_some_and(|lineage| !lineage.is_started_by_majority()));
    }
}

#[test]
fn nothing_moves_if_most_disks_are_full() {
    let mut site = Site::new(1, 3);
    let before = site.serving();
    site.sim.full_disks.extend([0, 1]);
    site.advance(120);
    assert_eq!(site.serving(), before);
}

#[test]
fn a_machine_that_shuts_down_hands_its_tasks_over_in_their_update_order() {
    let mut site = Site::new(1, 1);
    let (_, host) = site.serving().pop_first().unwrap();
    site.sim.announce_shutdown(host);
    site.advance(4);
    let control = site.sim.hosts()[host].control().unwrap();
    assert_eq!(control.tasks_to_hand_over(), 0);
    assert!(site.containers(host).is_empty());

    site.sim.stop_daemon(host, true);
    site.advance(40);
    assert_eq!(site.serving().len(), 1, "it did not wait for the restart");
    site.end_faults_and_settle(); // which finds it if the slot had two tasks at once
}

#[test]
fn random_faults_of_one_machine_at_a_time_leave_the_site_serving() {
    let mut coverage = Coverage::default();
    for seed in 0..6 {
        let mut site = Site::new(seed, 3);
        let mut random = StdRng::seed_from_u64(seed);
        for _ in 0..8 {
            let host = random.random_range(0..3);
            match random.random_range(0..4) {
                0 => site.sim.pause(host),
                1 => site.sim.crash_daemon(host),
                2 => site.sim.hang_disk(host),
                _ => site.sim.full_disks.extend([host]),
            }
            site.advance(random.random_range(1..90));
            site.sim.end_faults();
            site.advance(random.random_range(20..40));
        }

        site.end_faults_and_settle();
        assert_eq!(site.fewest, 3, "SHOAL_SEED={seed}");
        coverage.merge(site.sim.coverage());
    }
    assert_covered(
        &coverage,
        &[Situation::NodeDeclaredLost, Situation::TaskReplaced],
    );
}
