//! Everything at once: three peers with default settings run a [`stack`], whose releases, restores and promotions meet
//! random [`faults`].
//!
//! A run has a few rounds. After each one the faults end, and the cluster has to recover without an operator. The
//! oracles in [`oracle`] and [`data`] compare what users were told with what is true. They learn the truth only from
//! processes, disks and the responses that [`visitors`] get, never from the records by which the cluster decides.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use self::data::Databases;
use self::faults::ActiveFaults;
use self::ingress::Ingress;
use self::releases::Releases;
use self::stack::{Service, Stack};
use crate::host::Host;
use crate::{Invariant, Options, Report, Sim, Situation, pick};

mod bugs;
mod client;
mod data;
mod faults;
mod holders;
mod ingress;
pub(crate) mod interruptions;
mod migrations;
mod oracle;

mod releases;
mod snapshot;
mod stack;
pub(crate) mod team;
mod user;
mod visitors;

pub use bugs::Bug;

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
    Situation::RollbackCompleted,
    Situation::PasswordRotated,
    Situation::ScaledDuringRelease,
    Situation::RouteFailed,
    Situation::ReleaseUndone,
    Situation::RollbackUndone,
    Situation::NewPasswordKept,
    Situation::OldPasswordRestored,
    Situation::ReleaseWithFault,
    Situation::ReleaseWithoutFault,
    Situation::CopyPromoted,
    Situation::PromotionRequested,
    Situation::VolumeRestored,
    Situation::StartedOnOtherData,
];

const ROUNDS: usize = 3;

/// Number of releases in a round without faults.
const CALM_RELEASES: usize = 3;

/// Seconds between two events of a round.
const PAUSES: [u64; 6] = [0, 1, 3, 8, 20, 45];

/// Longest time until the cluster has recovered. That may take a slow release, its undo and another release.
const RECOVERY_SECONDS: u64 = 1_200;

/// Time for which a recovered cluster is watched. A program that crashes late does so within it.
const STABLE_SECONDS: u64 = 25;

#[derive(Debug, Clone, Copy)]
enum Event {
    Fault,
    Release,
    Restore,
    Promotion,
}

/// The events of a round with faults, each as often as it is likely.
const EVENTS: [Event; 10] = {
    use Event::{Fault, Promotion, Release, Restore};
    [
        Fault, Fault, Fault, Fault, Fault, Release, Release, Release, Restore, Promotion,
    ]
};

struct World {
    sim: Sim,
    /// Draws the events. It is not the simulator's generator, so a change of the product leaves them as they are.
    random: StdRng,
    faults: ActiveFaults,
    ingress: Ingress,
    releases: Releases,
    databases: Databases,
    /// False from a fault, or an operation on data, until the cluster has recovered.
    is_calm: bool,
}

pub(crate) fn run(options: Options) -> Report {
    let mut world = World::new(options, |_| {});
    let mut is_healthy = world.recover();
    for _ in 0..ROUNDS {
        is_healthy = is_healthy && world.run_round();
    }
    if is_healthy {
        world.release_without_database();
    }
    world.sim.report
}

impl World {
    fn new(options: Options, change: impl FnOnce(&mut Stack)) -> Self {
        let mut random = StdRng::seed_from_u64(options.seed ^ 0xa11);
        let mut sim = Sim::new(Options {
            managers: options.nodes,
            ..options
        });
        sim.request_default_settings();

        let mut stack = Stack::draw(&mut random);
        change(&mut stack);
        let releases = Releases::new(&mut sim, stack);
        let databases = Databases::new(&mut sim);
        Self {
            sim,
            random,
            faults: ActiveFaults::default(),
            ingress: Ingress::default(),
            releases,
            databases,
            is_calm: false,
        }
    }

    /// Runs some events, and lets the cluster recover. Returns false if it stays broken. A third of all rounds have only
    /// releases, since the promises to visitors are exact only without faults.
    fn run_round(&mut self) -> bool {
        if self.random.random_ratio(1, 3) {
            return (0..CALM_RELEASES).all(|_| {
                self.run_event(Event::Release);
                self.run_event(Event::Release);
                self.recover()
            });
        }

        for _ in 0..self.random.random_range(2..9) {
            let event = *EVENTS.choose(&mut self.random).expect("there are events");
            self.run_event(event);
        }
        self.recover()
    }

    /// Begins a release while the machine of the database is off. Random events rarely do that.
    fn release_without_database(&mut self) {
        let [(host, _)] = Service::Database.processes(&self.sim)[..] else {
            return;
        };
        self.is_calm = false;
        self.faults.cut_power(&mut self.sim, host);
        for _ in 0..self.random.random_range(0..20) {
            self.step();
        }

        self.run_event(Event::Release);
        self.recover();
    }

    fn run_event(&mut self, event: Event) {
        self.begin(event);
        for _ in 0..*PAUSES.choose(&mut self.random).expect("there are pauses") {
            self.step();
        }
    }

    /// Begins a fault, or gives a command to a random peer.
    fn begin(&mut self, event: Event) {
        let mut random = StdRng::seed_from_u64(self.random.random());
        let sim = &mut self.sim;
        let Some(peer) = pick(&sim.hosts_where(Host::is_responsive), &mut random) else {
            return;
        };

        match event {
            Event::Fault => self.faults.begin(sim, &mut random),
            Event::Release => return self.releases.begin(sim, peer, &mut random),
            Event::Restore => self.databases.begin_restore(sim),
            Event::Promotion => data::promote(sim, peer),
        }
        self.is_calm = false;
    }

    /// Lets one second pass.
    fn step(&mut self) {
        self.step_with(|_, _, _| {});
    }

    /// The same, with a call after each step that the holder of the catalog lease sends. It gets the holder's host.
    fn step_with(&mut self, mut on_step: impl FnMut(&mut Sim, &mut ActiveFaults, usize)) {
        self.faults.step(&mut self.sim);
        self.ingress.step(&mut self.sim, &self.releases.visitors);
        self.sim.step_checks();
        for _ in 0..2 {
            self.sim.step_volumes();
            let end = self.sim.now + Duration::from_millis(500);
            self.releases.run_holders(&mut self.sim, end, |sim, host| {
                on_step(sim, &mut self.faults, host)
            });
            self.sim.run_for(end.since(self.sim.now));
        }

        self.databases.step(&mut self.sim);
        let is_calm = self.is_calm && self.faults.is_empty();
        self.releases.step(&mut self.sim, is_calm);
    }

    /// Lets the faults run out, waits until the cluster is stable, and checks it. Returns false if it stays broken.
    fn recover(&mut self) -> bool {
        while !self.faults.is_empty() {
            self.step();
        }

        let mut stable_for = 0;
        let mut last_problem = String::new();
        for _ in 0..RECOVERY_SECONDS {
            self.releases.repair(&mut self.sim);
            self.step();
            // Only an operator could end the outage that follows.
            if self.sim.report.violates(Invariant::BadReleaseFails) {
                return false;
            }

            stable_for += 1;
            let problem = self.releases.unsettled(&self.sim);
            if let Some(problem) = problem.or_else(|| self.databases.unfinished()) {
                stable_for = 0;
                last_problem = problem;
            }
            if stable_for == STABLE_SECONDS {
                self.releases.check_versions(&mut self.sim);
                self.databases.check(&mut self.sim);
                self.is_calm = true;
                return true;
            }
        }

        self.sim.violate(Invariant::Converges, last_problem);
        false
    }
}
