//! Runs the user's releases one at a time,  and has an [`Oracle`] watch each.

use rand::RngExt;
use rand::rngs::StdRng;
use shoal_protocol::docker_api::ServiceStates;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::stack::{ReleaseProgress, ReleaseState};
use shoal_protocol::write::stack::{Advance, Effect};
use shoal_protocol::{TaskState, Time};
use shoal_release::report::{Diagnosis, Event, Report};
use shoal_release::{Cause, Failure, Outcome, Step, StoredPlan, part};

use super::client::{Client, Intent};
use super::holders::Holders;
use super::migrations::Migrations;
use super::oracle::{self, Oracle};
use super::snapshot;
use super::stack::{self, PASSWORDS, Service, Stack, Version, Versions};
use super::user::{Kind, User, Wish};
use super::visitors::Visitors;
use crate::{Invariant, Program, Sim, Situation, Wanted, trace};

/// The user's releases, and the visitors of their site.
#[derive(Debug)]
pub(super) struct Releases {
    stack: Stack,
    pub(super) user: User,
    pub(super) visitors: Visitors,
    holders: Holders,
    next_id: u64,
    /// The stored state of the last release that has ended.
    pub(super) last_result: ReleaseState,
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
    wish: Wish,
    client: Client,
    oracle: Oracle,
    /// The number of its events that the user has seen.
    seen: usize,
    /// The steps of the last undo that a holder has planned.
    undo: Option<Vec<Step>>,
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
            holders: Holders::default(),
            next_id: 1,
            last_result: ReleaseState::default(),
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
            && let Some(states) = settled_states(sim, peer)
        {
            let wish = self.user.draw(&mut self.visitors.schema, random);
            self.run(sim, peer, wish, &states);
        }
    }

    /// Deploys the versions that last served, if the user was told that the stack may run others.
    pub(super) fn repair(&mut self, sim: &mut Sim) {
        if self.current.is_none()
            && self.user.needs_repair
            && sim.now >= self.quiet_from
            && let Some(states) = settled_states(sim, 0)
        {
            let wish = self.user.repair();
            self.run(sim, 0, wish, &states);
        }
    }

    /// Begins a certain release in a cluster that has recovered.
    pub(super) fn begin_wish(&mut self, sim: &mut Sim, wish: Wish) {
        let states = settled_states(sim, 0).expect("the cluster has recovered");
        self.run(sim, 0, wish, &states);
    }

    /// Returns true while a command has no result.
    pub(super) fn is_running(&self) -> bool {
        self.current.is_some()
    }

    fn run(&mut self, sim: &mut Sim, peer: usize, wish: Wish, states: &ServiceStates) {
        // The file has the number of replicas that a colleague has chosen.
        if let Some(replicas) = snapshot::find(states, Service::Backend)
            .and_then(|backend| backend.spec.tasks_at_once())
        {
            self.stack.replicas.insert(Service::Backend, replicas);
        }
        let intent = match wish.kind {
            Kind::Deployment | Kind::Repair => {
                Intent::Deploy(Box::new(self.stack.file(&wish.versions)), None)
            }
            Kind::Rollback => Intent::Rollback,
        };

        trace::at(sim.now.0, peer);
        tracing::info!(?wish, "a release begins");
        self.current = Some(Command {
            client: Client::new(self.next_id, peer, intent),
            oracle: Oracle::new(&wish, &self.user.served, &self.visitors.schema),
            wish,
            seen: 0,
            undo: None,
        });
        self.next_id += 1;
    }

    /// Lets the holder of the catalog lease work until `end` at most. `on_step` gets its host after each step that it has sent.
    pub(super) fn run_holders(
        &mut self,
        sim: &mut Sim,
        end: Time,
        mut on_step: impl FnMut(&mut Sim, usize),
    ) {
        self.holders
            .run(sim, &self.visitors, end, |sim, host, advance| {
                if let Some(command) = &mut self.current {
                    command.on_step(sim, advance, &mut self.migrations);
                }
                on_step(sim, host);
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
        let outage = outage.filter(|_| command.wish.kind != Kind::Repair);
        command.oracle.step(sim, outage);

        if let Some((entry, record)) = command.client.step(sim, &self.visitors) {
            let report: Report =
                serde_json::from_str(&record.snapshot.report).expect("the report is readable");
            for event in report.events.iter().skip(command.seen) {
                on_event(sim, &command, event);
            }
            command.seen = command.seen.max(report.events.len());
            if !entry.progress.state.is_active() {
                return self.finish(sim, command, &entry.progress, &report);
            }
        }
        self.current = Some(command);
    }

    /// Lets the user believe the stored result.
    fn finish(
        &mut self,
        sim: &mut Sim,
        command: Command,
        progress: &ReleaseProgress,
        report: &Report,
    ) {
        tracing::info!(?progress, "a release ends");
        let oracle = &command.oracle;
        self.quiet_from = sim.now + oracle.aftermath();
        self.last_result = progress.state;
        sim.cover(if oracle.is_calm {
            Situation::ReleaseWithoutFault
        } else {
            Situation::ReleaseWithFault
        });

        // A release is not undone while a database stays on its new version, or the site fails. The others have returned.
        let undo = report.conclusion.as_ref().and_then(|end| end.undo.as_ref());
        let have_returned =
            undo.is_some_and(|undo| *undo == Outcome::Succeeded || undo.is_failure_of_routes());

        match (progress.state, report.diagnosis()) {
            (ReleaseState::Succeeded, None) => {
                oracle.on_success(sim, &command.wish.versions);
                sim.cover(self.kind_of_success(&command.wish));
                self.user.on_success(command.wish);
            }
            (ReleaseState::Undone | ReleaseState::Failed, Some(diagnosis)) if have_returned => {
                sim.cover(match command.wish.kind {
                    Kind::Rollback => Situation::RollbackUndone,
                    Kind::Deployment | Kind::Repair => Situation::ReleaseUndone,
                });
                self.user
                    .on_undo(command.versions_left(diagnosis, &self.user.served));
            }
            (ReleaseState::Failed, Some(Diagnosis { undo: None, .. })) => {
                self.user.needs_repair = true
            }
            // Nobody else changes a version, and only a fault keeps an undo from its end.
            (state, _) => {
                if oracle.is_calm || state != ReleaseState::Failed {
                    let detail = format!("{progress:?} is reported for {oracle:?}");
                    sim.violate(Invariant::ReportedCauseIsTrue, detail);
                }
                self.user.needs_repair = true;
            }
        }
    }

    fn kind_of_success(&self, wish: &Wish) -> Situation {
        let password = |versions: &Versions| versions[&Service::Database].password;
        let mut versions = wish.versions.values();
        if wish.kind == Kind::Rollback {
            Situation::RollbackCompleted
        } else if password(&wish.versions) != password(&self.user.served) {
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
            return Some(format!("{:?} has no result", command.wish));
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

impl Command {
    /// Checks a step that a holder is sending.
    fn on_step(&mut self, sim: &mut Sim, advance: &Advance, migrations: &mut Migrations) {
        if let Some(plan) = &advance.plan {
            self.undo = Some(
                part::decode::<StoredPlan>(plan)
                    .expect("the plan is readable")
                    .plan
                    .steps,
            );
        }
        let (Effect::Services(write), ReleaseState::Running) =
            (&advance.effect, advance.progress.state)
        else {
            return;
        };

        migrations.step(sim);
        for json in write
            .changes
            .iter()
            .filter_map(|change| change.spec.as_ref())
        {
            let spec = ServiceSpec::read(json).expect("the spec is valid");
            self.oracle
                .on_write(sim, Service::named(&spec.name), migrations);
        }
    }

    /// Returns the versions that a completed undo promises.
    fn versions_left(&self, diagnosis: &Diagnosis, served: &Versions) -> Versions {
        let mut left = served.clone();
        for (name, _) in diagnosis.undo.iter().flat_map(|undo| &undo.staying) {
            let service = Service::named(name);
            left.insert(service, self.wish.versions[&service]);
        }
        for spec in self.undo.iter().flatten().map(|step| &step.spec) {
            left.insert(
                Service::named(&spec.name),
                Version::of(&spec.task_template.container_spec),
            );
        }
        left
    }
}

fn on_event(sim: &mut Sim, command: &Command, event: &Event) {
    tracing::info!(?event, "the release reports");
    if let Event::Undoing {
        is_fallback: true, ..
    } = event
    {
        sim.cover(Situation::OldPasswordRestored);
    }
    let Event::Failed(diagnosis) = event else {
        return;
    };

    on_failure(sim, command, &diagnosis.causes);
    let mut replaced = diagnosis.undo.iter().flat_map(|undo| &undo.replaced);
    if replaced.any(|secret| secret.is_kept) {
        sim.cover(Situation::NewPasswordKept);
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
fn settled_states(sim: &Sim, peer: usize) -> Option<ServiceStates> {
    let states = snapshot::observe(sim, peer).filter(|states| states.has_quorum)?;
    let is_migrating = snapshot::find(&states, Service::Migration).is_some_and(|migration| {
        let mut tasks = migration.tasks.iter();
        tasks.any(|task| {
            task.is_wanted()
                && (task.state <= TaskState::Running || task.state == TaskState::Orphaned)
        })
    });

    // A command begins with a write, so its peer has all earlier ones.
    let index = |host: usize| Some(sim.hosts[host].control()?.store().last_index());
    let is_behind = (0..sim.len()).any(|host| index(host) > index(peer));
    (!is_migrating && !is_behind).then_some(states)
}

fn scale_backend(sim: &mut Sim, peer: usize, replicas: u64) {
    let states = snapshot::observe(sim, peer).unwrap_or_default();
    let Some(backend) = snapshot::find(&states, Service::Backend) else {
        return;
    };

    let mut spec = backend.spec.clone();
    spec.mode.replicated.get_or_insert_default().replicas = Some(replicas);
    let spec = serde_json::to_value(spec).expect("a spec has only string keys");
    let write = crate::update(
        backend.id.parse().expect("it is an identifier"),
        backend.index,
        &spec,
    );
    tracing::info!(replicas, "a colleague scales the backend");
    sim.request(peer, write);
    sim.cover(Situation::ScaledDuringRelease);
}

/// Returns the number of tasks that each service should run.
pub(super) fn wanted(sim: &Sim) -> Wanted {
    let mut wanted = Wanted::new();
    for (id, _, spec) in sim.store().into_iter().flat_map(|store| store.services()) {
        let keeps_running = !matches!(
            Service::named(&spec.name),
            Service::Migration | Service::Job
        );
        wanted.insert(
            id,
            spec.tasks_at_once().filter(|_| keeps_running).unwrap_or(0),
        );
    }
    wanted
}
