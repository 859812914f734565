//! Everything at once: three peers with default settings run a [`stack`], whose releases, restores and promotions meet
//! random [`faults`].
//!
//! A run has a few rounds. After each one the faults end, and the cluster has to recover without an operator. The
//! oracles in [`releases`] and [`data`] compare what users were told with what is true. They learn the truth only from
//! processes and disks, never from the records by which the cluster decides.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use self::data::Databases;
use self::faults::ActiveFaults;
use self::ingress::Ingress;
use self::releases::Releases;
use self::stack::Stack;
use crate::host::Host;
use crate::{Invariant, Options, Report, Sim, Situation, pick};

mod data;
mod faults;
mod ingress;
mod releases;
mod stack;

pub(crate) const REQUIRED: &[Situation] = &[
    Situation::DaemonCrashed,
    Situation::DaemonPaused,
    Situation::MachineCrashed,
    Situation::MachineShutDown,
    Situation::LinkCut,
    Situation::NodeUnfit,
    Situation::NodeDrained,
    Situation::ProvisionalTaskStarted,
    Situation::CanaryPassed,
    Situation::CanaryFailed,
    Situation::ReleaseCompleted,
    Situation::SlowReleaseCompleted,
    Situation::ReleaseRolledBack,
    Situation::ReleasePaused,
    Situation::ReleaseWithFault,
    Situation::ReleaseWithoutFault,
    Situation::CopyPromoted,
    Situation::PromotionRequested,
    Situation::VolumeRestored,
    Situation::StartedOnOtherData,
];

const ROUNDS: usize = 3;

/// Seconds between two events of a round.
const PAUSES: [u64; 6] = [0, 1, 3, 8, 20, 45];

/// Longest time until the cluster has recovered. A slow release of three replicas takes half of it.
const RECOVERY_SECONDS: u64 = 400;

/// Time for which a recovered cluster is watched. A program that crashes late does so within it.
const STABLE_SECONDS: u64 = 25;

struct World {
    sim: Sim,
    /// Draws the events. It is not the simulator's generator, so a change of the product leaves them as they are.
    random: StdRng,
    stack: Stack,
    faults: ActiveFaults,
    ingress: Ingress,
    releases: Releases,
    databases: Databases,
}

pub(crate) fn run(options: Options) -> Report {
    let mut world = World::new(options);
    let mut is_healthy = world.recover();
    for _ in 0..ROUNDS {
        if !is_healthy {
            break;
        }

        for _ in 0..world.random.random_range(2..9) {
            world.draw_event();
            for _ in 0..*PAUSES.choose(&mut world.random).expect("there are pauses") {
                world.step();
            }
        }
        is_healthy = world.recover();
    }
    world.sim.report
}

impl World {
    fn new(options: Options) -> Self {
        let mut random = StdRng::seed_from_u64(options.seed ^ 0xa11);
        let mut sim = Sim::new(Options {
            managers: options.nodes,
            ..options
        });
        sim.request_default_settings();

        let stack = Stack::draw(&mut random);
        let releases = Releases::deploy(&mut sim, &stack);
        let databases = Databases::new(&mut sim);
        Self {
            sim,
            random,
            stack,
            faults: ActiveFaults::default(),
            ingress: Ingress::default(),
            releases,
            databases,
        }
    }

    /// Begins a fault, or gives a command to a random peer.
    fn draw_event(&mut self) {
        let mut random = StdRng::seed_from_u64(self.random.random());
        let sim = &mut self.sim;
        let Some(peer) = pick(&sim.hosts_where(Host::is_responsive), &mut random) else {
            return;
        };

        match random.random_range(0..10) {
            0..=4 => self.faults.begin(sim, &mut random),
            5..=7 => self.releases.begin(sim, peer, &self.stack, &mut random),
            8 => self.databases.begin_restore(sim),
            _ => data::promote(sim, peer),
        }
    }

    /// Lets one second pass.
    fn step(&mut self) {
        self.faults.step(&mut self.sim);
        self.ingress.step(&mut self.sim);
        self.sim.step_checks();
        for _ in 0..2 {
            self.sim.step_volumes();
            self.sim.run_for(Duration::from_millis(500));
        }

        self.databases.step(&mut self.sim);
        self.releases.step(&mut self.sim, self.faults.is_recent());
    }

    /// Lets the faults run out, waits until the cluster is stable, and checks it. Returns false if it stays broken.
    fn recover(&mut self) -> bool {
        while !self.faults.is_empty() {
            self.step();
        }

        let mut stable_for = 0;
        let mut last_problem = String::new();
        for _ in 0..RECOVERY_SECONDS {
            self.step();
            if self.releases.has_accepted_bad_version() {
                return false;
            }

            stable_for += 1;
            if let Some(problem) = self.problem() {
                stable_for = 0;
                last_problem = problem;
            }
            if stable_for == STABLE_SECONDS {
                self.releases.check_versions(&mut self.sim);
                self.databases.check(&mut self.sim);
                return true;
            }
        }

        self.sim.violate(Invariant::Converges, last_problem);
        false
    }

    fn problem(&self) -> Option<String> {
        self.sim
            .why_unsettled(&self.stack.wanted())
            .or_else(|| self.releases.unfinished())
            .or_else(|| self.databases.unfinished())
            .or_else(|| ingress::outage(&self.sim))
    }
}
