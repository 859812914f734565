//! Runs the user's releases one at a time, as the lock of a stack does, and has an [`Oracle`] watch each.

use rand::RngExt;
use rand::rngs::StdRng;
use shoal_protocol::docker_api::ServiceStates;
use shoal_protocol::{TaskState, Time};
use shoal_release::{Cause, CheckOutcome, Failure, Outcome, Undo};

use super::driver::{self, Driver, Progress};
use super::migrations::Migrations;
use super::oracle::{self, Oracle};
use super::plans::{self, Snapshot};
use super::stack::{self, PASSWORDS, Service, Stack, Version, Versions};
use super::user::{Draft, Kind, User};
use super::visitors::Visitors;
use crate::{Invariant, Program, Sim, Situation, Wanted, trace};

/// The user's releases, and the visitors of their site.
#[derive(Debug)]
pub(super) struct Releases {
    stack: Stack,
    user: User,
    pub(super) visitors: Visitors,
    current: Option<Command>,
    /// The failure of a visitor in the last second.
    outage: Option<String>,
    /// The time from which the last command excuses no outage.
    quiet_from: Time,
    migrations: Migrations,
}

/// A command without a result.
#[derive(Debug)]
struct Command {
    draft: Draft,
    driver: Driver,
    oracle: Oracle,
    /// The versions that its undo promises, once it has failed.
    left: Option<Versions>,
}

impl Releases {
    /// Creates the secrets. The first release creates the services.
    pub(super) fn new(sim: &mut Sim, stack: Stack) -> Self {
        for number in 0..PASSWORDS {
            if let Err(error) = sim.submit(0, stack::create_password(number)) {
                sim.violate(Invariant::WritesSucceedWithoutFaults, error.to_string());
            }
        }
        Self {
            stack,
            user: User::new(),
            visitors: Visitors::default(),
            current: None,
            outage: None,
            quiet_from: sim.now,
            migrations: Migrations::default(),
        }
    }

    /// Begins a random release through a peer. While one is in progress, a colleague scales the backend instead.
    pub(super) fn begin(&mut self, sim: &mut Sim, peer: usize, random: &mut StdRng) {
        if self.current.is_some() {
            return scale_backend(sim, peer, random.random_range(1..=4));
        }
        if sim.now >= self.quiet_from
            && let Some(states) = snapshot(sim, peer)
        {
            let draft = self.user.draw(&mut self.visitors.schema, random);
            self.run(sim, peer, draft, &states);
        }
    }

    /// Deploys the versions that last served, if the user was told that the stack may run others.
    pub(super) fn repair(&mut self, sim: &mut Sim) {
        if self.current.is_none()
            && self.user.needs_repair
            && sim.now >= self.quiet_from
            && let Some(states) = snapshot(sim, 0)
        {
            self.run(sim, 0, self.user.repair(), &states);
        }
    }

    fn run(&mut self, sim: &mut Sim, peer: usize, draft: Draft, states: &ServiceStates) {
        let snapshot = Snapshot {
            states,
            store: sim.hosts[peer].store(),
            is_site_working: driver::check(sim, peer, &self.visitors) == CheckOutcome::Passed,
        };
        let served = &self.user.served;
        let mut plan = plans::of_draft(&draft, served, &self.stack, &snapshot);
        if let Some(bug) = sim.options.bug {
            bug.distort_plan(&mut plan);
        }

        trace::at(sim.now.0, peer);
        tracing::info!(?draft, "a release begins");
        self.current = Some(Command {
            driver: Driver::new(peer, plan, sim.now),
            oracle: Oracle::new(&draft, served, &self.visitors.schema),
            draft,
            left: None,
        });
    }

    /// Lets visitors and the command act for one second. `is_calm` is false while a fault may have an effect.
    pub(super) fn step(&mut self, sim: &mut Sim, is_calm: bool) {
        self.migrations.step(sim);
        self.outage = self.visitors.visit(sim);
        let Some(mut command) = self.current.take() else {
            if let Some(outage) = self
                .outage
                .clone()
                .filter(|_| is_calm && sim.now > self.quiet_from)
            {
                sim.violate(Invariant::VisitorsAreServed, outage);
            }
            return;
        };

        command.oracle.is_calm &= is_calm;
        // A repair may begin with a site that is down.
        let outage = self.outage.as_deref();
        let outage = outage.filter(|_| command.draft.kind != Kind::Repair);
        command.oracle.step(sim, outage);

        match command.driver.step(sim, &self.visitors) {
            Some(Progress::Writes(service)) if command.left.is_none() => {
                command.oracle.on_write(sim, service, &self.migrations);
            }
            Some(Progress::Undoes(causes, undo)) => self.on_undo(sim, &mut command, &causes, &undo),
            Some(Progress::Ended(outcome)) => return self.finish(sim, command, outcome),
            Some(Progress::Writes(_)) | None => {}
        }
        self.current = Some(command);
    }

    fn on_undo(&self, sim: &mut Sim, command: &mut Command, causes: &[Cause], undo: &Undo) {
        tracing::info!(?causes, ?undo.staying, ?undo.replaced, "a release is undone");
        if command.left.is_some() {
            sim.cover(Situation::OldPasswordRestored);
        } else {
            on_failure(sim, command, causes);
        }
        if undo.replaced.iter().any(|secret| secret.is_kept) {
            sim.cover(Situation::NewPasswordKept);
        }

        let left = command.left.get_or_insert_with(|| self.user.served.clone());
        for (name, _) in &undo.staying {
            let service = Service::named(name);
            left.insert(service, command.draft.versions[&service]);
        }
        for (name, spec) in &undo.returning {
            let spec = spec.as_ref().expect("no service is added to the stack");
            let version = Version::of(&spec.task_template.container_spec);
            left.insert(Service::named(name), version);
        }
    }

    fn finish(&mut self, sim: &mut Sim, command: Command, outcome: Outcome) {
        tracing::info!(?outcome, is_undo = command.left.is_some(), "a release ends");
        let oracle = &command.oracle;
        self.quiet_from = sim.now + oracle.aftermath();
        sim.cover(if oracle.is_calm {
            Situation::ReleaseWithoutFault
        } else {
            Situation::ReleaseWithFault
        });

        match (outcome, &command.left) {
            (Outcome::Succeeded, None) => {
                oracle.on_success(sim, &command.draft.versions);
                sim.cover(self.kind_of_success(&command.draft));
                self.user.on_success(command.draft);
            }
            (Outcome::Succeeded, Some(left)) => {
                sim.cover(match command.draft.kind {
                    Kind::Rollback => Situation::RollbackUndone,
                    Kind::Deployment | Kind::Repair => Situation::ReleaseUndone,
                });
                self.user.on_undo(left.clone());
            }
            (Outcome::Failed(causes), None) => {
                on_failure(sim, &command, &causes);
                self.user.needs_repair = true;
            }
            // Nobody else changes a version, and only a fault keeps an undo from its end.
            (outcome, _) => {
                if oracle.is_calm || matches!(outcome, Outcome::Overtaken(_)) {
                    let detail = format!("{outcome:?} is reported for {oracle:?}");
                    sim.violate(Invariant::ReportedCauseIsTrue, detail);
                }
                self.user.needs_repair = true;
            }
        }
    }

    fn kind_of_success(&self, draft: &Draft) -> Situation {
        let password = |versions: &Versions| versions[&Service::Database].password;
        let mut versions = draft.versions.values();
        if draft.kind == Kind::Rollback {
            Situation::RollbackCompleted
        } else if password(&draft.versions) != password(&self.user.served) {
            Situation::PasswordRotated
        } else if versions.any(|version| version.program == Program::Slow) {
            Situation::SlowReleaseCompleted
        } else {
            Situation::ReleaseCompleted
        }
    }

    /// Returns why the stack is not as the user was told: a command has no result, a task is missing or a visitor fails.
    pub(super) fn unsettled(&self, sim: &Sim) -> Option<String> {
        if let Some(command) = &self.current {
            return Some(format!("{:?} has no result", command.draft));
        }
        if self.user.needs_repair {
            return Some("the stack is not repaired".to_owned());
        }
        sim.why_unsettled(&wanted(sim)).or(self.outage.clone())
    }

    /// Checks that each process runs the version that was last reported.
    pub(super) fn check_versions(&self, sim: &mut Sim) {
        oracle::check_versions(sim, &self.user.served, |processes| {
            processes.iter().all(|is_reported| *is_reported)
        });
    }
}

fn on_failure(sim: &mut Sim, command: &Command, causes: &[Cause]) {
    command.oracle.on_failure(sim, causes);
    if command.oracle.is_good() {
        tracing::info!(?causes, "a fault has failed a good release");
        sim.cover(Situation::GoodReleaseFailed);
    }

    for cause in causes {
        if matches!(cause, Cause::Route { .. }) {
            sim.cover(Situation::RouteFailed);
        }
        if matches!(cause.culprit(), Some((_, Failure::OutcomeUnknown))) {
            sim.cover(Situation::MigrationLost);
        }
    }
}

/// Reads the stack through a peer; `None` if a command would wait, for a quorum or for the end of a migration.
fn snapshot(sim: &Sim, peer: usize) -> Option<ServiceStates> {
    let states = driver::observe(sim, peer).filter(|states| states.has_quorum)?;
    let is_migrating = driver::find(&states, Service::Migration).is_some_and(|migration| {
        let mut tasks = migration.tasks.iter();
        tasks.any(|task| {
            task.is_wanted()
                && (task.state <= TaskState::Running || task.state == TaskState::Orphaned)
        })
    });

    // The lock is a write, so the peer has all earlier ones.
    let index = |host: usize, service: Service| {
        let object = sim.hosts[host].control()?.store().service(service.id())?;
        Some(object.index)
    };
    let is_behind = (0..sim.len()).any(|host| {
        let mut services = Service::ALL.into_iter();
        services.any(|service| index(host, service) > index(peer, service))
    });
    (!is_migrating && !is_behind).then_some(states)
}

fn scale_backend(sim: &mut Sim, peer: usize, replicas: u64) {
    let states = driver::observe(sim, peer).unwrap_or_default();
    let Some(backend) = driver::find(&states, Service::Backend) else {
        return;
    };

    let mut spec = backend.spec.clone();
    spec.mode.replicated.get_or_insert_default().replicas = Some(replicas);
    let spec = serde_json::to_value(spec).expect("a spec has only string keys");
    let write = crate::update(Service::Backend.id(), backend.index, &spec);
    tracing::info!(replicas, "a colleague scales the backend");
    sim.request(peer, write);
    sim.cover(Situation::ScaledDuringRelease);
}

/// Returns the number of tasks that each service should run.
fn wanted(sim: &Sim) -> Wanted {
    let mut wanted = Wanted::new();
    for service in Service::ALL {
        let spec = sim
            .store()
            .and_then(|store| store.service_spec(service.id()));
        let replicas = spec.and_then(|spec| spec.tasks_at_once());
        let replicas = replicas.filter(|_| service != Service::Migration);
        wanted.insert(service.id(), replicas.unwrap_or(0));
    }
    wanted
}
