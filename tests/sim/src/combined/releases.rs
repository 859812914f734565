//! Deploys good, slow and bad versions, and checks the reported results against the processes that run.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use shoal_control::state::store::Store;
use shoal_protocol::Time;
use shoal_protocol::lease::LeaseId;
use shoal_protocol::value::UpdateState;

use super::stack::{Service, Stack, VERSION_LABEL};
use crate::{Invariant, Program, Sim, Situation, TIMEOUT, create_from, trace, update};

/// The services to release. Half of all releases are those of the site.
const TARGETS: [Service; 6] = [
    Service::Web,
    Service::Web,
    Service::Web,
    Service::Worker,
    Service::Database,
    Service::Queue,
];

/// A release without a result.
#[derive(Debug)]
struct Release {
    version: u64,
    program: Program,
    /// The index of the service that the release replaces.
    replaces: u64,
    /// The last time at which its write may have been on its way.
    in_flight_at: Time,
    met_fault: bool,
}

/// What users were told about the versions of their services.
#[derive(Debug, Default)]
pub(super) struct Releases {
    last_version: u64,
    /// The version that was last reported as deployed.
    deployed: BTreeMap<Service, u64>,
    /// Like the lock of a stack, this allows one release of a service at a time.
    pending: BTreeMap<Service, Release>,
    has_accepted_bad_version: bool,
}

impl Releases {
    /// Creates the services, in version 0.
    pub(super) fn deploy(sim: &mut Sim, stack: &Stack) -> Self {
        let mut releases = Self::default();
        for service in Service::ALL {
            let spec = stack.spec(service, 0, service.programs()[0]);
            if let Err(error) = sim.submit(0, create_from(service.id(), &spec)) {
                sim.violate(Invariant::WritesSucceedWithoutFaults, error.to_string());
            }
            releases.deployed.insert(service, 0);
        }
        releases
    }

    /// Sends a random release to a peer.
    pub(super) fn begin(&mut self, sim: &mut Sim, peer: usize, stack: &Stack, random: &mut StdRng) {
        let service = *TARGETS.choose(random).expect("there are services");
        let program = *service
            .programs()
            .choose(random)
            .expect("there are programs");
        let Some(replaces) = index_of(sim.hosts[peer].store(), service) else {
            return;
        };
        // A peer that lags behind would only get its write denied.
        let mut controls = sim.hosts.iter().filter_map(|host| host.control());
        let is_behind = controls.any(|control| index_of(control.store(), service) > Some(replaces));
        if is_behind || self.pending.contains_key(&service) {
            return;
        }

        self.last_version += 1;
        let version = self.last_version;
        trace::at(sim.now.0, peer);
        tracing::info!(?service, version, ?program, "a release begins");
        sim.request(
            peer,
            update(
                service.id(),
                replaces,
                &stack.spec(service, version, program),
            ),
        );

        let release = Release {
            version,
            program,
            replaces,
            in_flight_at: sim.now,
            met_fault: false,
        };
        self.pending.insert(service, release);
    }

    /// Reads the results that the cluster reports.
    pub(super) fn step(&mut self, sim: &mut Sim, has_fault: bool) {
        for (service, mut release) in std::mem::take(&mut self.pending) {
            release.met_fault |= has_fault;
            if has_fault {
                release.in_flight_at = sim.now;
            }

            match release.status(sim, service) {
                Status::NotWritten if sim.now.since(release.in_flight_at) > TIMEOUT => {}
                Status::NotWritten | Status::InProgress => {
                    self.pending.insert(service, release);
                }
                Status::Ended(state) => self.finish(sim, service, &release, state),
            }
        }
    }

    fn finish(&mut self, sim: &mut Sim, service: Service, release: &Release, state: UpdateState) {
        tracing::info!(?service, release.version, ?state, "a release ends");
        sim.cover(if release.met_fault {
            Situation::ReleaseWithFault
        } else {
            Situation::ReleaseWithoutFault
        });
        let detail = format!("{service:?} reports {state:?} for {release:?}");

        if state != UpdateState::Completed {
            sim.cover(if state == UpdateState::Paused {
                Situation::ReleasePaused
            } else {
                Situation::ReleaseRolledBack
            });
            if release.program.works() && !release.met_fault {
                sim.violate(Invariant::GoodReleaseSucceeds, detail);
            }
            return;
        }

        self.deployed.insert(service, release.version);
        sim.cover(if release.program == Program::Slow {
            Situation::SlowReleaseCompleted
        } else {
            Situation::ReleaseCompleted
        });
        if !release.program.works() {
            self.has_accepted_bad_version = true;
            sim.violate(Invariant::BadReleaseFails, detail);
        }
    }

    /// Returns true if a bad version was reported as deployed. Only an operator could end that outage.
    pub(super) fn has_accepted_bad_version(&self) -> bool {
        self.has_accepted_bad_version
    }

    /// Names a release that has no result.
    pub(super) fn unfinished(&self) -> Option<String> {
        let (service, release) = self.pending.first_key_value()?;
        Some(format!("{service:?} has no result for {release:?}"))
    }

    /// Checks that each process runs the version that was last reported as deployed.
    pub(super) fn check_versions(&self, sim: &mut Sim) {
        for (service, version) in &self.deployed {
            let processes = service.processes(sim).into_iter();
            let running = Vec::from_iter(
                processes.map(|(_, container)| &container.plan.spec.labels[VERSION_LABEL]),
            );
            if running
                .iter()
                .any(|running| **running != version.to_string())
            {
                let detail = format!("{service:?} runs {running:?}, not {version}");
                sim.violate(Invariant::ReportedVersionRuns, detail);
            }
        }
    }
}

/// What `shoal service inspect` says about a release.
enum Status {
    NotWritten,
    InProgress,
    Ended(UpdateState),
}

impl Release {
    fn status(&self, sim: &Sim, service: Service) -> Status {
        let Some(holder) = sim.holder_of(LeaseId::CATALOG) else {
            return Status::InProgress;
        };
        let store = sim.hosts[holder].store();
        let object = store.service(service.id()).expect("no service is removed");
        if object.index <= self.replaces {
            return Status::NotWritten;
        }

        let progress = object.progress_of_update(store.progress(service.id()));
        match progress.map(|progress| progress.state) {
            Some(UpdateState::Updating | UpdateState::RollbackStarted) | None => Status::InProgress,
            Some(state) => Status::Ended(state),
        }
    }
}

fn index_of(store: &Store, service: Service) -> Option<u64> {
    Some(store.service(service.id())?.index)
}
