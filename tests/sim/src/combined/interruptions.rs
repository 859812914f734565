//! The same release again and again, interrupted after its first step, then after its second, and so on to its last.
//!
//! The seed chooses the kind of release, and who dies. Sixteen consecutive seeds have all combinations. The client that has
//! submitted a release takes no part in it, so the one that dies is the next, which has begun its command.

use std::time::Duration;

use rand::RngExt;
use shoal_protocol::stack::ReleaseState;

use super::client::{Client, Intent};
use super::faults::ActiveFaults;
use super::stack::Service;
use super::{RECOVERY_SECONDS, World};
use crate::{Invariant, Options, Program, Report, Sim, Situation};

pub(crate) const REQUIRED: &[Situation] = &[
    Situation::DaemonCrashed,
    Situation::MachineCrashed,
    Situation::ReleaseCompleted,
    Situation::ReleaseUndone,
    Situation::RollbackCompleted,
    Situation::RollbackUndone,
];

/// Longest time in milliseconds from sending a step to the death. Within it the step is decided, so both cases occur.
const DEATH_DELAY_MAX: u64 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Release {
    Good,
    Bad,
    Rollback,
    BadRollback,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    HolderDaemon,
    HolderMachine,
    AllMachines,
    NextClient,
}

const RELEASES: [Release; 4] = [
    Release::Good,
    Release::Bad,
    Release::Rollback,
    Release::BadRollback,
];
const VICTIMS: [Victim; 4] = [
    Victim::HolderDaemon,
    Victim::HolderMachine,
    Victim::AllMachines,
    Victim::NextClient,
];

pub(crate) fn run(options: Options) -> Report {
    let release = RELEASES[(options.seed % 4) as usize];
    let victim = VICTIMS[(options.seed / 4 % 4) as usize];

    // The manual lets a release fail if the only old task of a service loses its node.
    let mut world = World::new(options, |stack| {
        stack
            .replicas
            .extend([(Service::Backend, 3), (Service::Front, 3)]);
    });
    let mut step = 1;
    while world.recover() && world.interrupt(release, victim, step) {
        step += 1;
    }
    world.recover();
    world.sim.report
}

impl World {
    /// Runs a release whose `fatal` step is followed by a death. Returns false if it has fewer steps.
    fn interrupt(&mut self, release: Release, victim: Victim, fatal: u32) -> bool {
        if !self.begin_release(release) {
            return false;
        }

        let mut steps = 0;
        let delay = Duration::from_millis(self.random.random_range(0..=DEATH_DELAY_MAX));
        for _ in 0..RECOVERY_SECONDS {
            if !self.releases.is_running() {
                break;
            }
            self.step_with(|sim, faults, holder| {
                steps += 1;
                if steps == fatal {
                    sim.run_for(delay);
                    tracing::info!(?victim, fatal, "a release is interrupted");
                    victim.kill(sim, faults, holder);
                }
            });
            self.is_calm &= steps < fatal;
        }

        self.check_result(release, victim, fatal);
        steps >= fatal
    }

    /// Returns false if the deployment before a rollback has left the cluster broken.
    fn begin_release(&mut self, release: Release) -> bool {
        let backend = if release == Release::Bad {
            Program::Failing
        } else {
            Program::Good
        };
        let wish = self.releases.user.deployment(backend);
        self.releases.begin_wish(&mut self.sim, wish);
        if matches!(release, Release::Good | Release::Bad) {
            return true;
        }
        if !self.recover() {
            return false;
        }

        let schema = &mut self.releases.visitors.schema;
        let wish = self
            .releases
            .user
            .rollback(schema, || release == Release::BadRollback);
        self.releases.begin_wish(&mut self.sim, wish);
        true
    }

    /// Checks that a release has ended wholly new or wholly undone. `recover` then compares that with the processes. Only
    /// the loss of a machine, with its migration or its canaries, may fail a good release.
    fn check_result(&mut self, release: Release, victim: Victim, fatal: u32) {
        let is_good = matches!(release, Release::Good | Release::Rollback);
        let has_lost_tasks = matches!(victim, Victim::HolderMachine | Victim::AllMachines);
        let result = self.releases.last_result;
        let invariant = match result {
            ReleaseState::Succeeded => return,
            ReleaseState::Undone if !is_good || has_lost_tasks => return,
            ReleaseState::Undone => Invariant::GoodReleaseSucceeds,
            ReleaseState::Running
            | ReleaseState::Undoing
            | ReleaseState::Failed
            | ReleaseState::Superseded
            | ReleaseState::Begun
            | ReleaseState::Abandoned => Invariant::Converges,
        };

        let detail =
            format!("{release:?} is {result:?} after the death of {victim:?} at step {fatal}");
        self.sim.violate(invariant, detail);
    }
}

impl Victim {
    fn kill(self, sim: &mut Sim, faults: &mut ActiveFaults, holder: usize) {
        match self {
            Self::HolderDaemon => faults.crash_daemon(sim, holder),
            Self::HolderMachine => faults.cut_power(sim, holder),
            Self::AllMachines => (0..sim.len()).for_each(|host| faults.cut_power(sim, host)),
            Self::NextClient => {
                let next = Client::new(sim.now.0 << 8, holder, Intent::Remove);
                sim.request(holder, next.beginning());
            }
        }
    }
}
