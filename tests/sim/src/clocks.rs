//! Clusters whose wall clocks are wrong by an hour to 30 years: at boot or while the daemons run, on one machine or on
//! all, while keys are replaced. Once the clocks are right, the cluster has to recover soon.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::write::Write;

use super::{Options, Report, Sim, Situation};

pub(crate) const REQUIRED: &[Situation] =
    &[Situation::StartedWithWrongClock, Situation::KeysRotated];

/// Time after which a cluster has to be fully connected once all clocks are right.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Hours in 30 years.
const HOURS_MAX: f64 = 262_980.0;

pub(crate) fn run(options: Options) -> Report {
    let mut random = StdRng::seed_from_u64(options.seed ^ 0xc10c);
    let mut sim = Sim::new(options);
    for _ in 0..random.random_range(3..9) {
        inject_fault(&mut sim, &mut random);
        sim.run_for(Duration::from_millis(random.random_range(0..20_000)));
    }

    set_all_clocks(&mut sim, 0);
    sim.end_faults();
    sim.converge(RECOVERY_TIMEOUT, why_disconnected);
    sim.report
}

fn set_all_clocks(sim: &mut Sim, hours: i64) {
    for at in 0..sim.len() {
        sim.set_time_of_day(at, hours);
    }
}

/// Draws by how many hours a clock is wrong.
fn draw_offset(random: &mut StdRng) -> i64 {
    let hours = HOURS_MAX.powf(random.random()) as i64;
    if random.random() { hours } else { -hours }
}

fn inject_fault(sim: &mut Sim, random: &mut StdRng) {
    let at = random.random_range(0..sim.len());
    let hours = draw_offset(random);
    match random.random_range(0..10) {
        0 | 1 => sim.set_time_of_day(at, hours),
        2 => set_all_clocks(sim, hours),
        3 => (0..sim.len()).for_each(|at| sim.set_time_of_day(at, draw_offset(random))),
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
            sim.crash_all();
            if random.random() {
                set_all_clocks(sim, hours);
            }
            (0..sim.len()).for_each(|at| sim.start(at));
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

/// Returns why the cluster is not fully connected; `None` if it is.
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
