//! The simulated watchdog, which stops the writers of a volume without a lease whatever the daemon does.

use std::collections::BTreeMap;

use shoal_control::storage::volumes::fence::{Deadlines, Lease, VolumeLeases};
use shoal_control::task::ContainerPlan;
use shoal_protocol::TaskId;
use shoal_protocol::volume::Fence;

use super::{Bug, Sim, Situation};

/// The leases of a machine.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// What the present daemon has said.
    leases: VolumeLeases,
    deadlines: Deadlines,
    /// The terms that the node reports, also after a restart.
    pub(super) fences: BTreeMap<String, Fence>,
}

impl Watchdog {
    /// Forgets what a daemon knew, and the deadlines too if `all` processes of the machine have ended.
    pub(super) fn crash(&mut self, all: bool) {
        self.leases = VolumeLeases::default();
        if all {
            self.deadlines = Deadlines::default();
        }
    }
}

fn written(plan: &ContainerPlan) -> impl Iterator<Item = &String> {
    let writable = plan.spec.mounts.iter().filter(|mount| !mount.read_only);
    writable.map(|mount| &mount.source)
}

impl Sim {
    pub(super) fn set_volume_leases(&mut self, index: usize, leases: VolumeLeases) {
        let now = self.hosts[index].clock(self.now()).time;
        let watchdog = &mut self.hosts[index].storage.watchdog;
        watchdog.deadlines.update(&leases, now);

        for (volume, lease) in &leases.volumes {
            if let Lease::Granted { fence, .. } = lease {
                watchdog.fences.insert(volume.clone(), *fence);
            }
        }
        watchdog.leases = leases;
    }

    /// Returns true if a machine holds the leases that a container needs.
    pub(super) fn holds_leases(&self, index: usize, container: &ContainerPlan) -> bool {
        let host = &self.hosts[index];
        let now = host.clock(self.now()).time;
        written(container).all(|volume| host.storage.watchdog.leases.allows_start(volume, now))
    }

    /// Kills the writers whose deadline has passed.
    pub(super) fn step_watchdog(&mut self, index: usize) {
        if self.options.bug == Some(Bug::WatchdogSleeps) {
            return;
        }

        let host = &self.hosts[index];
        let now = host.clock(self.now()).time;
        let deadlines = &host.storage.watchdog.deadlines;
        let late = host
            .plans()
            .filter(|plan| written(plan).any(|volume| deadlines.has_passed(volume, now)));

        let tasks: Vec<TaskId> = late.map(|plan| plan.task).collect();
        for task in tasks {
            if self.hosts[index].running().any(|running| running == task) {
                self.cover(Situation::WriterFenced);
            }
            self.kill_container(index, task);
        }
    }
}
