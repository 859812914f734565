//! Upgrades a cluster node by node, in any order, with returns to the version before. There is no other fault, so no
//! task may be restarted, and every write has to succeed.
//!
//! All nodes run the decisions of this version. Those that stand for the version before get no message that it could
//! not read, and start only on a disk that it could open.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::write::Write;
use shoal_protocol::{Level, ServiceId, TaskId};

use super::{Options, Sim, create};

/// Number of restarts before the upgrade is finished.
const STEPS: u32 = 12;

/// Longest time to wait for a write, or for the cluster to settle.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The outcome of one seed.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Number of nodes that got the new version.
    pub upgraded: u32,
    /// Number of nodes that returned to the version before.
    pub back: u32,
    /// Number of links that the last node has in the end.
    pub links_of_last: usize,
    /// Kind and description of each failure.
    pub violations: Vec<(&'static str, String)>,
}

/// Runs one seed until all nodes have the new version and the upgrade is finished, or until something fails.
pub fn run(seed: u64) -> Outcome {
    run_with(Options::new(seed, 3 + (seed % 4) as usize))
}

/// Runs one seed like [`run`], with a cluster of a given size.
pub fn run_with(options: Options) -> Outcome {
    let mut sim = Sim::new(Options {
        level: Level::FIRST,
        ..options
    });
    let mut random = StdRng::seed_from_u64(options.seed ^ 0x17);
    let mut outcome = Outcome::default();
    if let Err(violation) = upgrade(&mut sim, &mut random, &mut outcome) {
        outcome.violations.push(violation);
    }
    outcome
        .violations
        .extend(sim.violations().iter().map(|text| ("safety", text.clone())));
    let last = sim.hosts().last().and_then(|host| host.control());
    outcome.links_of_last = last.map_or(0, |control| control.nodes().connected().len());
    outcome
}

fn upgrade(
    sim: &mut Sim,
    random: &mut StdRng,
    outcome: &mut Outcome,
) -> Result<(), (&'static str, String)> {
    let mut wanted = BTreeMap::from([(ServiceId(1), sim.len() as u64 + 1)]);
    write(sim, 0, create(1, "s1", wanted[&ServiceId(1)], 0))?;
    settle(sim, &wanted)?;
    let before = running(sim);
    for step in 0..STEPS + sim.len() as u32 {
        let is_last = step >= STEPS;
        let at = if is_last {
            (step - STEPS) as usize
        } else {
            random.random_range(0..sim.len())
        };
        let level = if is_last || sim.hosts()[at].level == Level::FIRST {
            Level::CURRENT
        } else {
            Level::FIRST
        };
        if level == sim.hosts()[at].level {
            continue;
        }
        if level < sim.hosts()[at].disk_level() {
            return Err((
                "stuck",
                format!("node {at} cannot go back although the upgrade is not finished"),
            ));
        }
        *(if level == Level::CURRENT {
            &mut outcome.upgraded
        } else {
            &mut outcome.back
        }) += 1;
        sim.crash_daemon(at);
        sim.hosts[at].level = level;
        sim.start(at);
        sim.run_for(Duration::from_millis(random.random_range(0..8_000)));
        let is_mixed = sim.hosts().iter().any(|host| host.level == Level::FIRST);
        if is_mixed && random.random_range(0..3) == 0 {
            let finished = write(
                sim,
                random.random_range(0..3),
                Write::RaiseLevel { to: Level::CURRENT },
            );
            if finished.is_ok() {
                return Err((
                    "finished",
                    "although a node runs the version before".to_owned(),
                ));
            }
        }
        let id = u128::from(step) + 2;
        write(
            sim,
            random.random_range(0..3),
            create(id, &format!("s{id}"), 1, 0),
        )?;
        wanted.insert(ServiceId(id), 1);
    }
    settle(sim, &wanted)?;
    write(
        sim,
        random.random_range(0..3),
        Write::RaiseLevel { to: Level::CURRENT },
    )?;
    settle(sim, &wanted)?;
    // A majority has stored the write; the others follow.
    if !sim.run_until(TIMEOUT, |sim| {
        sim.hosts()
            .iter()
            .all(|host| host.disk_level() == Level::CURRENT)
    }) {
        return Err(("level", "a node has not stored the new level".to_owned()));
    }
    let after = running(sim);
    let lost = before
        .iter()
        .filter(|(task, place)| after.get(task) != Some(place))
        .count();
    if lost > 0 {
        return Err(("restarted", format!("{lost} healthy tasks")));
    }
    Ok(())
}

fn write(sim: &mut Sim, at: usize, write: Write) -> Result<(), (&'static str, String)> {
    let request = sim.request(at, write);
    if !sim.run_until(TIMEOUT, |sim| sim.response(request).is_some()) {
        return Err(("unanswered", format!("a write at node {at}")));
    }
    match sim.response(request) {
        Some(Err(error)) => Err(("refused", error.to_string())),
        Some(Ok(_)) | None => Ok(()),
    }
}

fn settle(sim: &mut Sim, wanted: &BTreeMap<ServiceId, u64>) -> Result<(), (&'static str, String)> {
    match sim.run_until(TIMEOUT, |sim| sim.why_unsettled(wanted).is_none()) {
        true => Ok(()),
        false => Err(("unsettled", format!("{:?}", sim.why_unsettled(wanted)))),
    }
}

/// Returns the running tasks, each with its node and the number of its container.
fn running(sim: &Sim) -> BTreeMap<TaskId, (usize, usize)> {
    let tasks = sim.hosts().iter().enumerate().flat_map(|(at, host)| {
        host.running()
            .map(move |task| (task, (at, host.number(task))))
    });
    tasks.collect()
}
