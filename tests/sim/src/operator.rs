//! A random operator: draws commands for a database's services, volumes and nodes, mixed with crashes, cuts and returns.
//!
//! After each step, [`model`] checks the rule of [`shoal_control::storage::volumes`]. In the end all machines that are left
//! return, and the operator does what the messages say, which has to bring the database back.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use shoal_control::core::volumes::with_facts;
use shoal_control::core::{Control, RequestId};
use shoal_control::storage::volumes::{Facts, health};
use shoal_protocol::spec::Availability;
use shoal_protocol::write::Write;

use self::commands::Command;
use self::model::Model;
use super::{Invariant, Options, Report, Sim, Situation};

mod commands;
mod model;

pub(crate) const REQUIRED: &[Situation] = &[
    Situation::CopyPromoted,
    Situation::FailedOver,
    Situation::CopyRemoved,
    Situation::VolumeMoved,
    Situation::VolumeSetAside,
    Situation::VolumeAdopted,
];

pub(crate) const REQUIRED_OF_FAILOVERS: &[Situation] =
    &[Situation::FailedOver, Situation::WriterFenced];

/// Number of commands and faults in a run.
const COMMANDS: usize = 40;

/// The volume that all services mount.
const VOLUME: &str = "db";

/// The first three machines are managers, which stay members. Those after the sixth join later.
const MANAGERS: usize = 3;
const MEMBERS: usize = 6;
pub(crate) const MACHINES: usize = 8;

const TICK: Duration = Duration::from_millis(250);

/// Upper bound on the messages that the operator follows in the end.
const REMEDIES_MAX: usize = 6;

/// What a machine is to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Membership {
    /// It has not joined.
    Spare,
    Member,
    /// It has left or was removed, and never runs again. Its disk may join in another machine.
    Gone,
}

struct Operator {
    sim: Sim,
    random: StdRng,
    model: Model,
    machines: [Membership; MACHINES],
    /// The members that are cut off.
    cut: BTreeSet<usize>,
    /// The manager to which commands go.
    at: usize,
}

pub(crate) fn run(options: Options) -> Report {
    run_with(options, Command::draw)
}

/// Like [`run`], with nothing but failovers and returns.
pub(crate) fn run_failovers(options: Options) -> Report {
    run_with(options, |random| {
        if random.random_ratio(1, 3) {
            Command::FailOver
        } else {
            Command::EndFaults
        }
    })
}

fn run_with(options: Options, draw: fn(&mut StdRng) -> Command) -> Report {
    let mut operator = Operator::new(options);
    operator.sim.request_default_settings();
    operator.advance(1);
    operator.perform(Command::Deploy);
    operator.advance(15);

    for _ in 0..COMMANDS {
        if !operator.sim.violations().is_empty() {
            return operator.sim.report;
        }
        let command = draw(&mut operator.random);
        operator.perform(command);

        let pauses = [0, 0, 1, 3, 6, 12];
        let seconds = pauses.choose(&mut operator.random).copied();
        operator.advance(seconds.unwrap_or_default());
    }

    operator.finish();
    operator.sim.report
}

impl Operator {
    fn new(options: Options) -> Self {
        let seed = options.seed;
        let mut sim = Sim::with_first_node(Options {
            nodes: MACHINES,
            ..options
        });
        (1..MEMBERS).for_each(|index| sim.join(index));
        sim.run_for(Duration::from_secs(10));

        let mut machines = [Membership::Spare; MACHINES];
        machines[..MEMBERS].fill(Membership::Member);
        Self {
            sim,
            random: StdRng::seed_from_u64(seed ^ 0x0b),
            model: Model::default(),
            machines,
            cut: BTreeSet::new(),
            at: 0,
        }
    }

    /// Lets time pass, in which nodes work on their volumes and tasks write rows.
    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds * 4 {
            self.sim.run_for(TICK);
            self.sim.step_volumes();
            let is_calm = self.members().all(|index| self.is_reachable(index));
            self.model.observe(&mut self.sim, is_calm);
        }
    }

    /// Logs the record of the volume, which explains most violations.
    fn log_record(&self) {
        let record = self
            .manager()
            .and_then(|control| control.store().volume(VOLUME));
        tracing::info!(?record, "the cluster remembers");
    }

    fn members(&self) -> impl Iterator<Item = usize> + '_ {
        (0..MACHINES).filter(|index| self.machines[*index] == Membership::Member)
    }

    fn is_reachable(&self, index: usize) -> bool {
        let host = &self.sim.hosts[index];
        host.is_running() && !host.paused && !self.cut.contains(&index)
    }

    /// Draws a member. Half of the time it is one with data, where a fault matters most.
    fn draw_member(&mut self) -> usize {
        let has_data = |index: &usize| {
            let storage = &self.sim.hosts[*index].storage;
            storage.volumes.contains_key(VOLUME) || storage.copies.contains_key(VOLUME)
        };
        let with_data: Vec<usize> = self.members().filter(has_data).collect();
        let mut candidates: Vec<usize> = self.members().collect();
        if !with_data.is_empty() && self.random.random() {
            candidates = with_data;
        }
        candidates[self.random.random_range(0..candidates.len())]
    }

    fn manager(&self) -> Option<&Control> {
        self.sim.hosts[self.at].control()
    }

    /// Makes a decision with the state and the view of the manager that gets the commands.
    fn decide<T>(&self, decide: impl FnOnce(Facts<'_>) -> T) -> Option<T> {
        let control = self.manager()?;
        let now = self.sim.now().time;
        Some(with_facts(control.store(), control.nodes(), now, decide))
    }

    fn send(&mut self, write: Write) -> RequestId {
        assert!(commands::is_drawn(&write), "{write:?} is not listed");
        self.sim.request(self.at, write)
    }

    fn end_faults(&mut self) {
        for index in std::mem::take(&mut self.cut) {
            self.sim.heal(index);
        }
        for index in Vec::from_iter(self.members()) {
            if self.sim.hosts[index].paused {
                self.sim.resume(index);
            }
            if !self.sim.hosts[index].is_running() {
                self.sim.start(index);
            }
        }
    }

    /// Ends all faults, deploys the database plainly, and follows the messages until it runs.
    fn finish(&mut self) {
        self.end_faults();
        self.advance(20);
        self.at = 0;
        for index in 0..MACHINES {
            self.sim
                .change_node(0, index, |node| node.availability = Availability::Active);
        }
        self.remove_gone_nodes();
        for command in [Command::RemoveStack, Command::Deploy] {
            self.perform(command);
            self.advance(10);
        }

        for _ in 0..REMEDIES_MAX {
            if self.model.is_written(&self.sim) {
                return self.model.check_rows(&mut self.sim);
            }
            self.follow_message();
            self.advance(20);
        }
        let message = self.message();
        self.sim.violate(
            Invariant::AdviceWorks,
            format!("no command continued from: {message}"),
        );
    }

    /// Returns what the cluster says about the volume, or else about the tasks that wait.
    fn message(&self) -> String {
        let known = self.decide(health::known_volumes).unwrap_or_default();
        let mut message: String = known.into_iter().map(|volume| volume.outage).collect();
        if let Some(control) = self.manager().filter(|_| message.is_empty()) {
            let tasks = control
                .store()
                .all_slots()
                .flat_map(|(.., slot)| slot.current());
            message.extend(tasks.map(|task| task.note.as_str()));
        }
        message
    }

    /// Types the command that the message recommends. Advice that names none fails the run, as the database stays down.
    fn follow_message(&mut self) {
        let message = self.message();
        tracing::info!(message, "the operator reads");
        let named = |index: &usize| {
            let hostname = format!("host-{}", self.sim.hosts[*index].id.short());
            message.contains(&format!("--node {hostname}"))
                || message.contains("'shoal service move'") && message.contains(&hostname)
        };
        let named = self.members().find(named);
        if let Some(index) = named {
            self.choose(VOLUME.to_owned(), index);
        } else if message.contains("'shoal volume promote") {
            self.perform(Command::Promote);
        } else if message.contains("'shoal volume create") {
            self.perform(Command::CreateVolume);
        }
    }
}
