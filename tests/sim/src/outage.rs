//! A tenth of the nodes lose their power at once, without any other fault. No other node may be called dead, and all
//! tasks have to run again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use shoal_protocol::{NodeId, ServiceId};

use super::{Invariant, Options, Report, Sim, Situation, create};

pub(crate) const REQUIRED: &[Situation] = &[
    Situation::MachineCrashed,
    Situation::NodeDeclaredLost,
    Situation::TaskReplaced,
];

/// Longest time until the cluster has settled.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn run(options: Options) -> Report {
    let mut sim = Sim::new(options);
    let wanted = BTreeMap::from([(ServiceId(1), sim.len() as u64)]);
    sim.request(0, create(1, "web", sim.len() as u64, 0));
    if !sim.converge(TIMEOUT, |sim| sim.why_unsettled(&wanted)) {
        return sim.report;
    }

    // Two managers are spared, so that there is a majority.
    let mut victims: Vec<usize> = (2..sim.len()).collect();
    victims.shuffle(&mut StdRng::seed_from_u64(options.seed));
    victims.truncate(sim.len() / 10);
    for &victim in &victims {
        sim.cut(victim);
        sim.crash_machine(victim);
    }

    let dead: BTreeSet<NodeId> = victims.iter().map(|at| sim.hosts()[*at].id).collect();
    sim.converge(TIMEOUT, |sim| {
        undetected_loss(sim, &dead).or_else(|| sim.why_unsettled(&wanted))
    });

    for node in Vec::from_iter(sim.history.ever_lost()) {
        if !dead.contains(&node) {
            sim.violate(
                Invariant::LiveNodesStayAlive,
                format!("{node} was declared lost"),
            );
        }
    }
    sim.report
}

/// Names a dead node that a live one has not declared lost.
fn undetected_loss(sim: &Sim, dead: &BTreeSet<NodeId>) -> Option<String> {
    for control in sim.hosts().iter().filter_map(|host| host.control()) {
        if let Some(node) = dead
            .iter()
            .find(|node| !control.nodes().health(**node).is_gone())
        {
            return Some(format!(
                "{} has not detected the loss of {node}",
                control.me()
            ));
        }
    }
    None
}
