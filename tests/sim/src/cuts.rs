//! Cuts a minority off for a while and causes no other fault. No healthy task may be restarted because of that.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::write::Write;
use shoal_protocol::{ServiceId, TaskId};

use super::{Options, Sim};

/// Time after which both ends of a dead link notice it.
const NOTICED_AFTER: Duration = Duration::from_secs(4);

/// The nodes that are cut off, and for how long.
#[derive(Debug)]
struct Cut {
    away: Vec<usize>,
    length: Duration,
    one_way: bool,
}

/// Runs one seed to its end. Returns the kind and the description of each failure: healthy tasks that were restarted,
/// or a cluster that does not settle.
pub fn run(seed: u64) -> Vec<(&'static str, String)> {
    let nodes = 3 + (seed % 5) as usize;
    let mut sim = Sim::new(Options::new(seed, nodes));
    let mut random = StdRng::seed_from_u64(seed ^ 0x9);
    let wanted: BTreeMap<ServiceId, u64> = (1..=4)
        .map(|id| (ServiceId(id), random.random_range(1..=nodes as u64 + 2)))
        .collect();
    for (&id, replicas) in &wanted {
        let spec = serde_json::json!({
            "Name": format!("s{}", id.0),
            "TaskTemplate": {"ContainerSpec": {"Image": "fake"}},
            "Mode": {"Replicated": {"Replicas": replicas}},
        });
        sim.request(
            0,
            Write::CreateService {
                id,
                spec: spec.to_string(),
                credentials: None,
            },
        );
    }
    let settles = |sim: &mut Sim| {
        sim.run_until(Duration::from_secs(90), |sim| {
            sim.why_unsettled(&wanted).is_none()
        })
    };
    let mut seen = Vec::new();
    for _ in 0..=3 {
        if !settles(&mut sim) {
            seen.push(("unsettled", format!("{:?}", sim.why_unsettled(&wanted))));
            return seen;
        }
        let cut = draw(nodes, &mut random);
        let before = running(&sim, |_| true);
        apply_partition(&mut sim, &cut);
        let well = running(&sim, |at| !cut.away.contains(&at));
        sim.unblock_all();
        settles(&mut sim);
        sim.run_for(Duration::from_secs(5));
        let after = running(&sim, |_| true);
        // Surplus tasks have to go, but not those that ran on the majority's side before the cut.
        let lost = well
            .iter()
            .filter(|(task, at)| before.contains_key(task) && after.get(task) != Some(at))
            .count();
        if lost > 0 {
            seen.push(("restarted", format!("{lost} healthy tasks after {cut:?}")));
        }
    }
    seen
}

/// Draws a cut of at most one voter and any number of workers.
fn draw(nodes: usize, random: &mut StdRng) -> Cut {
    let voter = random.random_range(0..3);
    let is_away = |at: &usize, random: &mut StdRng| (*at >= 3 || *at == voter) && random.random();
    let away = (0..nodes).filter(|at| is_away(at, random)).collect();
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
        for a in 0..sim.len() {
            (0..a).for_each(|b| sim.close_if_dead(a, b));
        }
        sim.run_for(cut.length - NOTICED_AFTER);
    }
}

fn running(sim: &Sim, on: impl Fn(usize) -> bool) -> BTreeMap<TaskId, usize> {
    let hosts = (0..sim.len()).filter(|at| on(*at));
    hosts
        .flat_map(|at| sim.hosts()[at].running().map(move |task| (task, at)))
        .collect()
}
