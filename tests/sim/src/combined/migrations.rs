//! Follows the processes of the migration, and checks that none of its versions starts twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::Time;

use super::stack::{Service, Version};
use crate::containers::State;
use crate::{Invariant, Sim};

/// What the processes of each version have done.
#[derive(Debug, Default)]
pub(super) struct Migrations {
    /// The host and the number of each process that has started.
    started: BTreeMap<u64, BTreeSet<(usize, usize)>>,
    completed: BTreeSet<u64>,
    /// The last time at which a database was running.
    database_seen: Time,
}

impl Migrations {
    pub(super) fn step(&mut self, sim: &mut Sim) {
        if !Service::Database.processes(sim).is_empty() {
            self.database_seen = sim.now;
        }

        for (index, host) in sim.hosts.iter().enumerate() {
            for container in host.containers.values() {
                if container.plan.service_name != Service::Migration.name()
                    || container.state == State::Created
                {
                    continue;
                }

                let version = Version::of(&container.plan.spec).number;
                if container.state == (State::Exited { code: 0 }) {
                    self.completed.insert(version);
                }
                let started = self.started.entry(version).or_default();
                if started.insert((index, container.number)) && started.len() > 1 {
                    let detail = format!("version {version} has started as {started:?}");
                    sim.report
                        .add(Invariant::MigrationRunsOnce, sim.now, detail);
                }
            }
        }
    }

    pub(super) fn time_without_database(&self, now: Time) -> Duration {
        now.since(self.database_seen)
    }

    /// Returns true if a process of this version has exited with 0.
    pub(super) fn has_completed(&self, version: Version) -> bool {
        self.completed.contains(&version.number)
    }
}
