//! Clusters whose wall clocks are wrong by an hour to 30 years: at boot or while the daemons run, on one machine or on
//! all, while keys are replaced. Once the clocks are right, the cluster has to be whole again soon.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::write::Write;

use super::{Counts, Options, Sim};

/// Time after which a cluster has to be whole once all clocks are right.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Hours in 30 years.
const HOURS_MAX: f64 = 262_980.0;

/// The result of a run.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Kind and description of each failure.
    pub violations: Vec<(&'static str, String)>,
    /// Number of faults of each kind.
    pub counts: Counts,
    /// Time until the cluster was whole after the clocks were right.
    pub whole_after: Duration,
}

/// Runs one seed to its end.
pub fn run(seed: u64) -> Outcome {
    let mut random = StdRng::seed_from_u64(seed ^ 0xc10c);
    let mut sim = Sim::new(Options::new(seed, 3 + (seed % 4) as usize));
    for _ in 0..random.random_range(3..9) {
        inject_fault(&mut sim, &mut random);
        sim.run_for(Duration::from_millis(random.random_range(0..20_000)));
    }
    (0..sim.len()).for_each(|at| sim.set_time_of_day(at, 0));
    sim.end_faults();
    let right = sim.now().time;
    let is_whole = sim.run_until(RECOVERY_TIMEOUT, |sim| why_disconnected(sim).is_none());
    let mut outcome = Outcome {
        counts: sim.counts,
        whole_after: sim.now().time.since(right),
        ..Outcome::default()
    };
    if let Some(why) = why_disconnected(&sim).filter(|_| !is_whole) {
        outcome.violations.push(("parted", why));
    }
    outcome
        .violations
        .extend(sim.violations().iter().map(|text| ("lease", text.clone())));
    outcome
}

/// Draws by how many hours a clock is wrong.
fn wrong(random: &mut StdRng) -> i64 {
    let hours = HOURS_MAX.powf(random.random()) as i64;
    if random.random() { hours } else { -hours }
}

fn inject_fault(sim: &mut Sim, random: &mut StdRng) {
    let at = random.random_range(0..sim.len());
    let hours = wrong(random);
    match random.random_range(0..10) {
        0 | 1 => sim.set_time_of_day(at, hours),
        2 => (0..sim.len()).for_each(|at| sim.set_time_of_day(at, hours)),
        3 => (0..sim.len()).for_each(|at| sim.set_time_of_day(at, wrong(random))),
        4 => sim.set_time_of_day(at, 0),
        // A machine boots, perhaps with another time.
        5 | 6 => {
            if sim.hosts()[at].is_running() {
                sim.crash(at, random.random());
            }
            if random.random() {
                sim.set_time_of_day(at, hours);
            }
            sim.run_for(Duration::from_millis(random.random_range(0..5_000)));
            sim.start(at);
        }
        7 => {
            let all = 0..sim.len();
            all.clone()
                .filter(|at| sim.hosts()[*at].is_running())
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|at| sim.crash_machine(at));
            if random.random() {
                all.clone().for_each(|at| sim.set_time_of_day(at, hours));
            }
            all.for_each(|at| sim.start(at));
        }
        // A machine is off for a while, or comes back.
        8 if sim.hosts()[at].is_running() => sim.crash_machine(at),
        8 => sim.start(at),
        _ => replace_keys(sim, at),
    }
}

/// Has all keys of the cluster replaced, if a node can request that.
fn replace_keys(sim: &mut Sim, at: usize) {
    let cluster = sim.hosts()[at]
        .control()
        .and_then(|control| control.store().cluster())
        .cloned();
    if let Some(mut cluster) = cluster {
        cluster.rotate = true;
        sim.request(
            at,
            Write::UpdateCluster {
                cluster: Box::new(cluster),
            },
        );
    }
}

/// Returns why the cluster is not whole; `None` if it is.
fn why_disconnected(sim: &Sim) -> Option<String> {
    let newest = sim
        .hosts()
        .iter()
        .filter_map(|host| host.control()?.store().cluster())
        .map(|it| it.key_generation)
        .max()?;
    sim.hosts().iter().enumerate().find_map(|(at, host)| {
        let Some(control) = host.control() else {
            return Some(format!("node {at} is down"));
        };
        let missing = sim.len() - 1 - control.nodes().connected().len();
        if missing > 0 {
            return Some(format!("node {at} lacks {missing} links"));
        }
        if !control.has_quorum(sim.now().time) {
            return Some(format!("node {at} has no quorum"));
        }
        let has = host.granted.key_generation;
        (has < newest)
            .then(|| format!("the certificate of node {at} is of generation {has}, not {newest}"))
    })
}
