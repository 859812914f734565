//! Compares what one release has done and reported with the truth: the programs of its versions, the processes that
//! run, and the responses that visitors get.

use std::time::Duration;

use shoal_release::{Cause, Failure};

use super::migrations::Migrations;
use super::stack::{Service, Version, Versions};
use super::user::Wish;
use super::visitors::Schema;
use crate::program::{MIGRATION_TIME, SLOW_START};
use crate::{Invariant, Program, Sim};

/// Time for which the manual lets visitors see a bad backend, and one that hangs.
const BAD_BACKEND: Duration = Duration::from_secs(10);
const HANGING_BACKEND: Duration = Duration::from_secs(90);

/// Time that the cluster gets to replace the tasks of a service, or to return to those in reserve.
const SWITCH: Duration = Duration::from_secs(8);

/// Time that it gets to restart the database, if need be twice.
const DATABASE_RESTART: Duration = Duration::from_secs(20);

/// Time after which the cluster has to doubt the last report of a machine that is off.
const DETECTION: Duration = Duration::from_secs(4);

/// What is true of one release.
#[derive(Debug)]
pub(super) struct Oracle {
    /// The services that cannot work in their new version.
    culprits: Vec<Service>,
    /// The version of the migration, if that is new.
    migration: Option<Version>,
    /// The time for which visitors may fail, and have failed.
    outage_max: Duration,
    outage: Duration,
    /// False once a fault or an operation on data may have affected the release.
    pub(super) is_calm: bool,
}

impl Oracle {
    pub(super) fn new(wish: &Wish, served: &Versions, schema: &Schema) -> Self {
        let versions = &wish.versions;
        let mut culprits = Vec::from_iter(Service::ALL);
        culprits.retain(|service| {
            let version = versions[service];
            let is_stranded = *service == Service::Backend && !fits_database(versions, schema);
            let has_run = *service == Service::Migration && version == served[service];
            is_stranded || !version.program.works() && !has_run
        });

        Self {
            culprits,
            migration: Some(versions[&Service::Migration])
                .filter(|new| *new != served[&Service::Migration]),
            outage_max: outage_max(versions, served, schema),
            outage: Duration::ZERO,
            is_calm: true,
        }
    }

    pub(super) fn is_good(&self) -> bool {
        self.culprits.is_empty()
    }

    /// Returns the time after the command's end for which requests may still fail. The cluster, and not the release,
    /// starts the previous version of a database.
    pub(super) fn aftermath(&self) -> Duration {
        if self.culprits.contains(&Service::Database) {
            DATABASE_RESTART
        } else {
            Duration::ZERO
        }
    }

    /// Counts one second, in which a visitor may have had a `failure`.
    pub(super) fn step(&mut self, sim: &mut Sim, failure: Option<&str>) {
        let Some(failure) = failure.filter(|_| self.is_calm) else {
            return;
        };
        self.outage += Duration::from_secs(1);
        if self.outage > self.outage_max {
            let detail = format!("{failure}, in {self:?}");
            sim.violate(Invariant::VisitorsAreServed, detail);
        }
    }

    /// Checks that what a service of a deployment needs is there when its write begins.
    pub(super) fn on_write(&self, sim: &mut Sim, service: Service, migrations: &Migrations) {
        let is_met = match service {
            Service::Migration => migrations.time_without_database(sim.now) <= DETECTION,
            Service::Backend | Service::Worker => self
                .migration
                .is_none_or(|version| migrations.has_completed(version)),
            Service::Database | Service::Queue | Service::Job | Service::Front => true,
        };
        if !is_met {
            let detail = format!("{service:?} is written without what it needs");
            sim.violate(Invariant::DependenciesComeFirst, detail);
        }
    }

    /// Checks a report of success. The user takes it to mean that the new versions run and work.
    pub(super) fn on_success(&self, sim: &mut Sim, versions: &Versions) {
        if !self.is_good() {
            let detail = format!("success is reported for {self:?}");
            sim.violate(Invariant::BadReleaseFails, detail);
        }
        if self.is_calm {
            check_versions(sim, versions, |processes| {
                processes.iter().any(|is_new| *is_new)
            });
        }
    }

    /// Checks a report of failure: there must be a reason, and the first cause must name it.
    pub(super) fn on_failure(&self, sim: &mut Sim, causes: &[Cause]) {
        if !self.is_calm {
            return;
        }
        let detail = format!("{causes:?} is reported for {self:?}");
        if self.is_good() {
            return sim.violate(Invariant::GoodReleaseSucceeds, detail);
        }

        // A front cannot pass its check while its backend fails.
        let is_backend_bad = self.culprits.contains(&Service::Backend);
        let is_true = match causes.first().and_then(Cause::culprit) {
            Some((_, Failure::NodeLost | Failure::OutcomeUnknown)) => false,
            Some((name, _)) => {
                let service = Service::named(name);
                self.culprits.contains(&service) || service == Service::Front && is_backend_bad
            }
            None => is_backend_bad || self.culprits.contains(&Service::Front),
        };
        if !is_true {
            sim.violate(Invariant::ReportedCauseIsTrue, detail);
        }
    }
}

/// Returns true if the backend of these versions can use their database.
fn fits_database(versions: &Versions, schema: &Schema) -> bool {
    let backend = versions[&Service::Backend];
    schema.fits(backend) && backend.password == versions[&Service::Database].accepts
}

/// Returns the time for which the manual lets a release fail requests. For most releases, also bad ones, that is none.
fn outage_max(versions: &Versions, served: &Versions, schema: &Schema) -> Duration {
    let [backend, old_backend] = [versions, served].map(|versions| versions[&Service::Backend]);
    let [database, old_database] = [versions, served].map(|versions| versions[&Service::Database]);
    let start = |version: Version| match version.program {
        // Four replicas on three nodes take two rounds.
        Program::Slow => 2 * SLOW_START + SWITCH,
        _ => SWITCH,
    };

    let mut limit = match backend.program {
        Program::Failing => BAD_BACKEND + start(old_backend),
        Program::Hanging => HANGING_BACKEND + 4 * start(old_backend),
        Program::Crashing | Program::CrashingLate | Program::Exiting => start(old_backend),
        _ if !fits_database(versions, schema) => {
            BAD_BACKEND + 4 * (start(backend) + start(old_backend))
        }
        _ => Duration::ZERO,
    };
    // The old front may not fit the new backend, so the new one gets its time to start.
    let front = versions[&Service::Front];
    if !limit.is_zero() && front != served[&Service::Front] && front.program == Program::Slow {
        limit += SLOW_START;
    }
    if database != old_database {
        limit += DATABASE_RESTART;
    }
    // The old backend fails until a new one, or the undo, has the new password. If that is wrong, a second undo follows.
    if database.password != old_database.password {
        limit += MIGRATION_TIME + HANGING_BACKEND + start(backend) + 8 * start(old_backend);
    }
    limit
}

/// Checks the processes of each server against its version. `is_enough` gets, for each process, whether it has that.
pub(super) fn check_versions(sim: &mut Sim, versions: &Versions, is_enough: fn(&[bool]) -> bool) {
    for (service, version) in versions {
        let processes = service.processes(sim).into_iter();
        let running = Vec::from_iter(processes.map(|(_, process)| Version::of(&process.plan.spec)));
        let are_reported = Vec::from_iter(running.iter().map(|running| running == version));

        if !matches!(service, Service::Migration | Service::Job) && !is_enough(&are_reported) {
            let detail = format!("{service:?} runs {running:?}, not {version:?}");
            sim.violate(Invariant::ReportedVersionRuns, detail);
        }
    }
}
