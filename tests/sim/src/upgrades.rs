//! Upgrades a cluster node by node, in any order, with returns to the version before. There is no other fault, so no
//! task may be restarted, and every write has to succeed.
//!
//! All nodes run the decisions of this version. Those that stand for the version before get no message that it could
//! not read, and start only on a disk that it could open.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::write::{Write, WriteError};
use shoal_protocol::{Level, ServiceId, TaskId};

use super::{Invariant, Options, Sim, Situation, Wanted, create};

pub(crate) const REQUIRED: &[Situation] = &[
    Situation::NodeUpgraded,
    Situation::NodeDowngraded,
    Situation::WriteDenied,
];

/// Number of restarts before the upgrade is finished.
const STEPS: usize = 12;

/// Longest time to wait for the cluster to settle.
const TIMEOUT: Duration = Duration::from_secs(60);

const FINISH: Write = Write::RaiseLevel { to: Level::CURRENT };

/// Runs one seed until the upgrade is finished, and returns the cluster.
pub fn run(options: Options) -> Sim {
    let mut sim = Sim::new(Options {
        level: Level::OLDEST,
        ..options
    });
    let mut random = StdRng::seed_from_u64(options.seed ^ 0x17);

    let replicas = sim.len() as u64 + 1;
    let mut wanted = Wanted::from([(ServiceId(1), replicas)]);
    expect_success(&mut sim, 0, create(1, "s1", replicas, 0));
    sim.converge(TIMEOUT, |sim| sim.why_unsettled(&wanted));
    let before = running(&sim);

    for _ in 0..STEPS {
        let at = random.random_range(0..sim.len());
        switch_version(&mut sim, at);
        use_cluster(&mut sim, &mut wanted, &mut random);
    }
    for at in sim.hosts_where(|host| host.level == Level::OLDEST) {
        switch_version(&mut sim, at);
        use_cluster(&mut sim, &mut wanted, &mut random);
    }

    sim.converge(TIMEOUT, |sim| sim.why_unsettled(&wanted));
    expect_success(&mut sim, random.random_range(0..3), FINISH);
    sim.converge(TIMEOUT, |sim| {
        sim.why_unsettled(&wanted).or_else(|| outdated_disk(sim))
    });

    let after = running(&sim);
    for (task, container) in before {
        if after.get(&task) != Some(&container) {
            sim.violate(Invariant::HealthyTasksStay, format!("{task} was restarted"));
        }
    }
    sim
}

/// Restarts a daemon with the version that it does not have.
fn switch_version(sim: &mut Sim, at: usize) {
    let (level, situation) = if sim.hosts[at].level == Level::OLDEST {
        (Level::CURRENT, Situation::NodeUpgraded)
    } else {
        (Level::OLDEST, Situation::NodeDowngraded)
    };
    if level < sim.hosts[at].disk_level() {
        let detail = format!("the former version cannot open the disk of n{at}");
        return sim.violate(Invariant::UpgradeIsReversible, detail);
    }

    sim.crash_daemon(at);
    sim.hosts[at].level = level;
    sim.start(at);
    sim.cover(situation);
}

/// Creates a service after a random pause, and sometimes tries to finish the upgrade too early.
fn use_cluster(sim: &mut Sim, wanted: &mut Wanted, random: &mut StdRng) {
    sim.run_for(Duration::from_millis(random.random_range(0..8_000)));

    let is_mixed = sim.hosts.iter().any(|host| host.level == Level::OLDEST);
    if is_mixed && random.random_range(0..3) == 0 {
        match sim.submit(random.random_range(0..3), FINISH) {
            Err(WriteError::Precondition(_)) => sim.cover(Situation::WriteDenied),
            response => {
                let detail =
                    format!("finishing the upgrade of a mixed cluster returned {response:?}");
                sim.violate(Invariant::UpgradeIsReversible, detail);
            }
        }
    }

    let id = wanted.len() as u128 + 1;
    expect_success(
        sim,
        random.random_range(0..3),
        create(id, &format!("s{id}"), 1, 0),
    );
    wanted.insert(ServiceId(id), 1);
}

fn expect_success(sim: &mut Sim, at: usize, write: Write) {
    if let Err(error) = sim.submit(at, write) {
        sim.violate(Invariant::WritesSucceedWithoutFaults, error.to_string());
    }
}

fn outdated_disk(sim: &Sim) -> Option<String> {
    let at = sim
        .hosts
        .iter()
        .position(|host| host.disk_level() != Level::CURRENT)?;
    Some(format!("n{at} has not stored the new level"))
}

/// Returns the running tasks, each with its node and the number of its container.
fn running(sim: &Sim) -> BTreeMap<TaskId, (usize, usize)> {
    let tasks = sim.hosts().iter().enumerate().flat_map(|(at, host)| {
        host.running()
            .map(move |task| (task, (at, host.number(task))))
    });
    tasks.collect()
}
