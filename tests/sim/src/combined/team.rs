//! Two clients deploy, roll back and remove one stack at random, with and without `--service`, and die at any point.
//!
//! A run has a few rounds. In each, both clients give some commands, and then the cluster has to come to rest alone. The
//! [`Ledger`] compares what the history reports with what the stack runs.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use shoal_protocol::Time;
use shoal_protocol::stack::{Command, ReleaseState};

use self::ledger::{Ledger, Order};
use super::client::{Client, Intent};
use super::faults::ActiveFaults;
use super::holders::Holders;
use super::ingress::Ingress;
use super::releases::wanted;
use super::stack::{self, STACK, Service, Stack, Version, Versions};
use super::visitors::Visitors;
use super::{RECOVERY_SECONDS, STABLE_SECONDS};
use crate::{Invariant, Options, Program, Report, Sim, Situation};

mod ledger;

pub(crate) const REQUIRED: &[Situation] = &[
    Situation::ClientKilled,
    Situation::PlanRepeated,
    Situation::SlowClientRefused,
    Situation::ServiceInherited,
    Situation::ReleaseAwaited,
    Situation::RollbackDeclined,
    Situation::ReleaseCompleted,
    Situation::ReleaseUndone,
    Situation::RollbackCompleted,
    Situation::StackRemoved,
];

const ROUNDS: usize = 3;
/// Upper bound on the commands of one client in one round.
const COMMANDS_MAX: u32 = 3;
/// The services that deployments change, besides the migration.
const CHANGED: [Service; 4] = [
    Service::Job,
    Service::Backend,
    Service::Worker,
    Service::Front,
];
/// Seconds before a command, for a build, for an upload, and until a client is killed.
const PAUSES: [u64; 7] = [0, 1, 4, 12, 25, 32, 45];
const BUILDS: [u64; 5] = [0, 0, 0, 5, 25];
const UPLOADS: [u64; 4] = [0, 0, 3, 12];
const LIVES: [u64; 6] = [0, 1, 2, 3, 8, 30];

struct Team {
    sim: Sim,
    /// Draws the commands. It is not the simulator's generator, so a change of the product leaves them as they are.
    random: StdRng,
    faults: ActiveFaults,
    ingress: Ingress,
    visitors: Visitors,
    holders: Holders,
    stack: Stack,
    ledger: Ledger,
    last_id: u64,
    members: [Member; 2],
}

/// A user, or a pipeline.
#[derive(Default)]
struct Member {
    /// Number of commands that it will still give in this round, and the time of the next one.
    commands: u32,
    next: Time,
    running: Option<Running>,
}

struct Running {
    client: Client,
    /// The time at which it is killed.
    death: Option<Time>,
    /// True if a rollback follows unless it succeeds.
    or_rollback: bool,
}

pub(crate) fn run(options: Options) -> Report {
    let mut team = Team::new(options);
    for _ in 0..ROUNDS {
        if !(team.repair() && team.run_round()) {
            break;
        }
    }
    team.sim.report
}

impl Team {
    fn new(options: Options) -> Self {
        let mut random = StdRng::seed_from_u64(options.seed ^ 0x7ea);
        let mut sim = Sim::new(Options {
            managers: options.nodes,
            ..options
        });
        sim.request_default_settings();
        if let Err(error) = sim.submit(0, stack::create_password(0)) {
            sim.violate(Invariant::WritesSucceedWithoutFaults, error.to_string());
        }

        Self {
            stack: Stack::draw(&mut random),
            sim,
            random,
            faults: ActiveFaults::default(),
            ingress: Ingress::default(),
            visitors: Visitors::default(),
            holders: Holders::default(),
            ledger: Ledger::default(),
            last_id: 0,
            members: Default::default(),
        }
    }

    /// Deploys a good version if the stack was removed, or if its users were told that it is broken.
    fn repair(&mut self) -> bool {
        if self.ledger.is_whole {
            return true;
        }

        let order = Order::Deploy(self.draw_versions(&CHANGED, false), None);
        self.members[0].running = Some(Running {
            client: self.begin(order),
            death: None,
            or_rollback: false,
        });
        self.settle()
    }

    fn run_round(&mut self) -> bool {
        for member in 0..2 {
            self.members[member].commands =
                self.random.random_range(member as u32 ^ 1..=COMMANDS_MAX);
            self.members[member].next = self.sim.now + self.draw_seconds(&PAUSES);
        }

        if self.random.random_ratio(1, 4) {
            for _ in 0..self.draw_seconds(&PAUSES).as_secs() {
                self.step();
            }
            let host = self.random.random_range(0..self.sim.len());
            self.ledger.is_calm = false;
            self.faults.crash_daemon(&mut self.sim, host);
        }
        self.settle()
    }

    /// Waits until the commands have ended and the stack is stable, and checks it. Returns false after a violation.
    fn settle(&mut self) -> bool {
        let mut stable_for = 0;
        let mut problem = None;
        for _ in 0..2 * RECOVERY_SECONDS {
            self.step();
            if !self.sim.report.violations.is_empty() {
                return false;
            }

            problem = self.unsettled();
            stable_for = if problem.is_some() { 0 } else { stable_for + 1 };
            if stable_for == STABLE_SECONDS {
                self.ledger.check_at_rest(&mut self.sim);
                return self.sim.report.violations.is_empty();
            }
        }

        self.sim
            .violate(Invariant::Converges, problem.unwrap_or_default());
        false
    }

    fn unsettled(&self) -> Option<String> {
        let record = self.sim.store().and_then(|store| store.stack(STACK));
        if self
            .members
            .iter()
            .any(|member| member.commands > 0 || member.running.is_some())
            || !self.faults.is_empty()
        {
            Some("a command or a fault has not ended".to_owned())
        } else if let Some(entry) = record.and_then(|record| record.running()) {
            Some(format!("{entry:?} has no result"))
        } else {
            self.sim
                .why_unsettled(&wanted(&self.sim))
                .filter(|_| self.ledger.is_whole)
        }
    }

    /// Lets one second pass.
    fn step(&mut self) {
        self.faults.step(&mut self.sim);
        self.ingress.step(&mut self.sim, &self.visitors);
        self.sim.step_checks();
        for _ in 0..2 {
            self.sim.step_volumes();
            let end = self.sim.now + Duration::from_millis(500);
            self.holders
                .run(&mut self.sim, &self.visitors, end, |_, _, _| {});
            self.sim.run_for(end.since(self.sim.now));
            self.ledger.observe(&mut self.sim);
        }

        self.visitors.visit(&self.sim);
        for member in 0..2 {
            self.step_member(member);
        }
    }

    fn step_member(&mut self, member: usize) {
        let Some(mut running) = self.members[member].running.take() else {
            if self.members[member].commands > 0 && self.sim.now >= self.members[member].next {
                self.members[member].commands -= 1;
                self.members[member].running = Some(self.draw_command());
            }
            return;
        };

        let stored = running.client.step(&mut self.sim, &self.visitors);
        let state = stored.map(|(entry, _)| entry.progress.state);
        let is_killed = running.death.is_some_and(|death| self.sim.now >= death);
        if !is_killed && state.is_none_or(ReleaseState::is_active) {
            self.members[member].running = Some(running);
            return;
        }

        let id = running.client.request.id;
        tracing::info!(id, ?state, is_killed, "a client has ended");
        if state.is_none() {
            // Its last request arrives before the next command, or not at all.
            self.sim.cover(Situation::ClientKilled);
            self.sim.run_for(Duration::from_millis(300));
            self.ledger.observe(&mut self.sim);
            self.ledger.check_killed(&mut self.sim, id);
        }

        self.members[member].next = self.sim.now + self.draw_seconds(&PAUSES);
        if running.or_rollback
            && running.client.request.command == Command::Deploy
            && state != Some(ReleaseState::Succeeded)
        {
            let client = self.begin(Order::Rollback(Some(id)));
            self.members[member].running = Some(Running {
                client,
                death: None,
                or_rollback: false,
            });
        }
    }

    fn draw_command(&mut self) -> Running {
        let order = match self.random.random_range(0..16) {
            0 => Order::Remove,
            1..=3 => Order::Rollback(None),
            4..=9 => {
                let named = *CHANGED
                    .choose(&mut self.random)
                    .expect("there are services");
                let is_bad = self.random.random_ratio(1, 3);
                Order::Deploy(self.draw_versions(&[named], is_bad), Some(named))
            }
            _ => {
                let changed = Vec::from_iter(
                    CHANGED
                        .into_iter()
                        .filter(|_| self.random.random_ratio(3, 4)),
                );
                let is_bad = self.random.random();
                Order::Deploy(self.draw_versions(&changed, is_bad), None)
            }
        };

        let mut client = self.begin(order);
        client.build = self.draw_seconds(&BUILDS);
        client.upload = self.draw_seconds(&UPLOADS);
        let death = self.sim.now + self.draw_seconds(&LIVES);
        Running {
            client,
            death: self.random.random_ratio(2, 5).then_some(death),
            or_rollback: self.random.random_ratio(1, 4),
        }
    }

    /// Returns the file of the next command: the versions that last served, with new ones for the migration and the `changed`
    /// services.
    fn draw_versions(&mut self, changed: &[Service], is_bad: bool) -> Versions {
        let mut versions =
            Versions::from_iter(Service::ALL.map(|service| (service, Version::first(service))));
        versions.extend(self.ledger.last_served());

        let changed = Vec::from_iter(changed.iter().copied().chain([Service::Migration]));
        let culprit = changed.choose(&mut self.random).copied().filter(|_| is_bad);
        for service in changed {
            let bad = service
                .bad_programs()
                .choose(&mut self.random)
                .filter(|_| culprit == Some(service));
            let program: Program = *bad.unwrap_or(&service.good_programs()[0]);
            versions.insert(
                service,
                Version {
                    number: self.last_id + 1,
                    program,
                    ..Version::first(service)
                },
            );
        }
        versions
    }

    fn begin(&mut self, order: Order) -> Client {
        self.last_id += 1;
        let intent = match &order {
            Order::Deploy(versions, named) => {
                Intent::Deploy(Box::new(self.stack.file(versions)), *named)
            }
            Order::Rollback(_) => Intent::Rollback,
            Order::Remove => Intent::Remove,
        };

        tracing::info!(id = self.last_id, ?order, "a command begins");
        self.ledger.add(self.last_id, order);
        Client::new(
            self.last_id,
            self.random.random_range(0..self.sim.len()),
            intent,
        )
    }

    fn draw_seconds(&mut self, choices: &[u64]) -> Duration {
        Duration::from_secs(*choices.choose(&mut self.random).expect("there are choices"))
    }
}
