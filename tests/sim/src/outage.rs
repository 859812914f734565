//! A tenth of the nodes lose their power at once, without any other fault. No other node may be called dead, and all
//! tasks have to run again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use shoal_protocol::{NodeId, ServiceId};

use super::{Options, Sim, create};

/// Longest time until the cluster has settled.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs one seed. Returns the kind and the description of each failure.
pub fn run(options: Options) -> Vec<(&'static str, String)> {
    let mut sim = Sim::new(options);
    let wanted = BTreeMap::from([(ServiceId(1), sim.len() as u64)]);
    sim.request(0, create(1, "web", sim.len() as u64, 0));
    if !sim.run_until(TIMEOUT, |sim| sim.why_unsettled(&wanted).is_none()) {
        return vec![(
            "unsettled",
            format!("before the outage: {:?}", sim.why_unsettled(&wanted)),
        )];
    }
    // Two managers are spared, so that there is a majority.
    let mut victims: Vec<usize> = (2..sim.len()).collect();
    victims.shuffle(&mut StdRng::seed_from_u64(options.seed));
    victims.truncate(sim.len() / 10);
    victims.iter().for_each(|at| sim.cut(*at));
    victims.iter().for_each(|at| sim.crash_machine(*at));
    let dead: BTreeSet<NodeId> = victims.iter().map(|at| sim.hosts()[*at].id).collect();
    let all_know = |sim: &Sim| {
        let mut controls = sim.hosts().iter().filter_map(|host| host.control());
        controls.all(|control| {
            dead.iter()
                .all(|node| control.nodes().health(*node).is_gone())
        })
    };
    let mut violations = Vec::new();
    if !sim.run_until(TIMEOUT, |sim| {
        all_know(sim) && sim.why_unsettled(&wanted).is_none()
    }) {
        violations.push((
            "unsettled",
            format!(
                "all know: {}, {:?}",
                all_know(&sim),
                sim.why_unsettled(&wanted)
            ),
        ));
    }
    let wrong = sim.history.ever_lost().filter(|node| !dead.contains(node));
    violations.extend(wrong.map(|node| ("verdict", format!("{node} was called dead"))));
    violations.extend(sim.violations().iter().map(|text| ("safety", text.clone())));
    violations
}
