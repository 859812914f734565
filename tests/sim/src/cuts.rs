//! Cuts a minority off for a while and causes no other fault. No healthy task may be restarted because of that.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::{ServiceId, TaskId};

use super::{Invariant, Options, Report, Sim, Situation, Wanted, create};

pub(crate) const REQUIRED: &[Situation] = &[
    Situation::LinkCut,
    Situation::NodeDeclaredLost,
    Situation::LeaseChangedHolder,
    Situation::TaskReplaced,
];

/// Number of cuts in a run.
const CUTS: usize = 4;

/// Longest time until the cluster has settled.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Time after which both ends of a dead link notice it.
const NOTICED_AFTER: Duration = Duration::from_secs(4);

/// The nodes that are cut off, and for how long.
#[derive(Debug)]
struct Cut {
    away: Vec<usize>,
    length: Duration,
    one_way: bool,
}

pub(crate) fn run(options: Options) -> Report {
    let mut sim = Sim::new(options);
    let mut random = StdRng::seed_from_u64(options.seed ^ 0x9);

    let mut wanted = Wanted::new();
    for id in 1..=4 {
        let replicas = random.random_range(1..=sim.len() as u64 + 2);
        sim.request(0, create(id, &format!("s{id}"), replicas, 0));
        wanted.insert(ServiceId(id), replicas);
    }
    sim.converge(TIMEOUT, |sim| sim.why_unsettled(&wanted));

    for _ in 0..CUTS {
        let cut = draw(sim.len(), &mut random);
        let on_majority = running(&sim, |at| !cut.away.contains(&at));
        apply_partition(&mut sim, &cut);

        sim.unblock_all();
        sim.converge(TIMEOUT, |sim| sim.why_unsettled(&wanted));
        sim.run_for(Duration::from_secs(5));

        // Surplus tasks have to stop, but not those that ran on the majority's side before the cut.
        let after = running(&sim, |_| true);
        for (task, at) in on_majority {
            if after.get(&task) != Some(&at) {
                sim.violate(
                    Invariant::HealthyTasksStay,
                    format!("{task} on n{at} stopped after {cut:?}"),
                );
            }
        }
    }
    sim.report
}

/// Draws a cut of at most one voter and any number of workers.
fn draw(nodes: usize, random: &mut StdRng) -> Cut {
    let voter = random.random_range(0..3);
    let away = (0..nodes)
        .filter(|at| (*at >= 3 || *at == voter) && random.random())
        .collect();
    let length = match random.random_range(0..3) {
        0 => random.random_range(100..900),
        1 => random.random_range(900..6_000),
        _ => random.random_range(6_000..60_000),
    };
    Cut {
        away,
        length: Duration::from_millis(length),
        one_way: random.random_range(0..4) == 0,
    }
}

fn apply_partition(sim: &mut Sim, cut: &Cut) {
    for &a in &cut.away {
        for b in (0..sim.len()).filter(|b| !cut.away.contains(b)) {
            sim.block(a, b);
            if !cut.one_way {
                sim.block(b, a);
            }
        }
    }

    sim.run_for(cut.length.min(NOTICED_AFTER));
    if cut.length > NOTICED_AFTER {
        sim.close_dead_links();
        sim.run_for(cut.length - NOTICED_AFTER);
    }
}

fn running(sim: &Sim, on: impl Fn(usize) -> bool) -> BTreeMap<TaskId, usize> {
    let hosts = (0..sim.len()).filter(|at| on(*at));
    hosts
        .flat_map(|at| sim.hosts()[at].running().map(move |task| (task, at)))
        .collect()
}
