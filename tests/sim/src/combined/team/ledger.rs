//! Keeps what the users have asked for, and compares it with the results in the history and with what the stack runs.

use std::collections::BTreeMap;

use shoal_control::scheduling::releases;
use shoal_control::state::store::Store;
use shoal_protocol::stack::{Entry, ReleaseState};

use super::CHANGED;
use crate::combined::oracle::check_versions;
use crate::combined::stack::{STACK, Service, Version, Versions};
use crate::{Invariant, Sim, Situation};

/// A command as its user means it.
#[derive(Debug, Clone)]
pub(super) enum Order {
    /// The versions in the file, and the only service to deploy.
    Deploy(Versions, Option<Service>),
    /// In `deploy || rollback`, it has the identifier of the deployment.
    Rollback(Option<u64>),
    Remove,
}

/// What is known about one stack. A state of the stack is the versions of the services that deployments change.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    orders: BTreeMap<u64, Order>,
    /// The last reported state of each command.
    reported: BTreeMap<u64, ReleaseState>,
    /// The index of the last write that was observed.
    index: u64,
    /// The states in which a release has succeeded, the last one last.
    served: Vec<Versions>,
    /// The state at the last rest, and those that the submissions since then have asked for.
    asked: Vec<Versions>,
    /// The states that the stack had while it was not whole.
    broken: Vec<Versions>,
    /// The commands that have written to the history, in the order of those writes.
    writers: Vec<u64>,
    /// True if a bad program was submitted since the last rest.
    has_bad_version: bool,
    /// False from a removal, or a failure without an undo, until the whole stack is deployed with success.
    pub(super) is_whole: bool,
    /// False from a fault until the next rest.
    pub(super) is_calm: bool,
}

impl Ledger {
    pub(super) fn add(&mut self, id: u64, order: Order) {
        self.orders.insert(id, order);
    }

    pub(super) fn last_served(&self) -> Versions {
        self.served
            .last()
            .filter(|_| self.is_whole)
            .cloned()
            .unwrap_or_default()
    }

    /// Checks the submissions and the results that are new in the history.
    pub(super) fn observe(&mut self, sim: &mut Sim) {
        let Some(store) = newest_store(sim).filter(|store| store.last_index() >= self.index) else {
            return;
        };
        self.index = store.last_index();
        let state = state_of(store);
        let mut entries = store
            .stack(STACK)
            .map(|record| record.history.clone())
            .unwrap_or_default();
        entries.sort_by_key(Entry::last_index);

        let mut changed = Vec::new();
        for entry in &entries {
            let before = self.reported.insert(entry.request.id, entry.progress.state);
            if before.is_none_or(|before| before == ReleaseState::Begun && entry.closed > 0) {
                self.writers.push(entry.request.id);
                if entry.progress.state.is_submitted() {
                    self.on_submission(sim, entry.request.id);
                }
            }
            changed.extend((before != Some(entry.progress.state)).then_some(entry));
        }

        // The next release may have written already.
        let last = entries
            .iter()
            .rfind(|entry| entry.progress.state.is_submitted());
        for entry in changed {
            self.on_result(sim, entry, (last == Some(entry)).then_some(&state));
        }
        self.check_unsubmitted(sim, &state);
        if !self.is_whole && self.broken.last() != Some(&state) {
            self.broken.push(state);
        }
    }

    /// Checks what `stack watch` says after a client was killed.
    pub(super) fn check_killed(&self, sim: &mut Sim, id: u64) {
        let has_company = self.orders.keys().any(|other| *other > id)
            || self.writers.last().is_some_and(|last| *last > id);
        let is_alone = self.is_calm
            && !has_company
            && self
                .reported
                .range(..id)
                .all(|(_, state)| *state != ReleaseState::Begun);
        let Some(store) = newest_store(sim).filter(|_| is_alone && !self.is_submitted(id)) else {
            return;
        };

        let shown = releases::of_stack(store, STACK, true);
        let latest = shown.history.iter().find(|entry| entry.id == shown.latest);
        let is_running = shown.history.iter().any(|entry| entry.state.is_active());
        if !is_running
            && self.is_latest(id)
            && latest.is_some_and(|entry| entry.state == ReleaseState::Succeeded)
        {
            sim.violate(
                Invariant::UnsubmittedChangesNothing,
                format!("command {id} was killed, and {latest:?} is shown"),
            );
        }
    }

    /// Checks a stack whose commands have all ended.
    pub(super) fn check_at_rest(&mut self, sim: &mut Sim) {
        let state = newest_store(sim).map(state_of).unwrap_or_default();
        if self.is_whole {
            self.check_whole(sim, &state, "at rest");
            check_versions(sim, &state, |processes| {
                processes.iter().all(|is_reported| *is_reported)
            });
        }

        self.asked = vec![state];
        self.has_bad_version = false;
        self.is_calm = true;
    }

    fn is_submitted(&self, id: u64) -> bool {
        self.reported
            .get(&id)
            .is_some_and(|state| state.is_submitted())
    }

    /// Returns true unless another command has written to the history after this one.
    fn is_latest(&self, id: u64) -> bool {
        !self.writers.contains(&id) || self.writers.last() == Some(&id)
    }

    fn on_submission(&mut self, sim: &mut Sim, id: u64) {
        match &self.orders[&id] {
            Order::Deploy(versions, named) => {
                self.has_bad_version |= versions.values().any(|version| !version.program.works());
                let wanted =
                    Versions::from_iter(CHANGED.map(|service| (service, versions[&service])));
                let Some(named) = named else {
                    return self.asked.push(wanted);
                };

                for mut state in self.asked.clone() {
                    state.insert(*named, wanted[named]);
                    self.asked.push(state);
                }
            }
            Order::Rollback(deployment) => {
                self.asked.extend(self.served.clone());
                // The version before a repair may be a broken one.
                self.has_bad_version |= self.broken.iter().any(|state| !works(state));
                // Nobody else has done anything since that deployment began.
                let others = self.writers.iter().filter(|other| **other != id);
                if let Some(deployment) = deployment
                    .filter(|deployment| !self.is_submitted(*deployment) && *deployment + 1 == id)
                    && others.clone().next_back().is_some_and(|last| {
                        *last == deployment || !self.writers.contains(&deployment)
                    })
                    && self.is_calm
                {
                    let detail = format!(
                        "rollback {id} was submitted, although deployment {deployment} was not"
                    );
                    sim.violate(Invariant::UnsubmittedChangesNothing, detail);
                }
            }
            Order::Remove => self.is_whole = false,
        }
    }

    /// Checks a new state of a command. `state` is that of the stack, unless another release has begun since.
    fn on_result(&mut self, sim: &mut Sim, entry: &Entry, state: Option<&Versions>) {
        let (id, progress) = (entry.request.id, &entry.progress);
        tracing::info!(id, ?progress, "the history reports");
        let is_failure = matches!(progress.state, ReleaseState::Undone | ReleaseState::Failed);
        if is_failure && self.is_whole && self.is_calm && !self.has_bad_version {
            sim.violate(
                Invariant::GoodReleaseSucceeds,
                format!("command {id} has ended with {progress:?}"),
            );
        }

        match progress.state {
            ReleaseState::Succeeded => self.on_success(sim, id, state),
            ReleaseState::Undone => {
                sim.cover(Situation::ReleaseUndone);
                if let Some(state) = state.filter(|_| self.is_whole) {
                    self.check_whole(sim, state, "after an undo");
                }
            }
            ReleaseState::Failed => {
                // A migration that fails before any other service has changed leaves nothing to undo.
                let is_harmless = state.is_none_or(|state| self.served.last() == Some(state));
                if self.is_whole && self.is_calm && !is_harmless {
                    sim.violate(
                        Invariant::StackIsWhole,
                        format!("command {id} was not undone: {progress:?}"),
                    );
                }
                self.is_whole &= is_harmless;
            }
            ReleaseState::Running
            | ReleaseState::Undoing
            | ReleaseState::Superseded
            | ReleaseState::Begun
            | ReleaseState::Abandoned => {}
        }
    }

    fn on_success(&mut self, sim: &mut Sim, id: u64, state: Option<&Versions>) {
        let Some(state) = state else {
            // The state that it has left is one of those that were asked for.
            return self.served.splice(..0, self.asked.clone()).for_each(drop);
        };

        let is_true = match &self.orders[&id] {
            Order::Deploy(versions, named) => {
                sim.cover(Situation::ReleaseCompleted);
                // A route that has never worked does not fail a release.
                self.is_whole |= named.is_none() && works(state);
                let mut deployed = CHANGED
                    .into_iter()
                    .filter(|service| named.is_none_or(|named| named == *service));
                deployed.all(|service| state.get(&service) == versions.get(&service))
            }
            Order::Rollback(_) => {
                sim.cover(Situation::RollbackCompleted);
                // The version before a repair may be a broken one.
                self.is_whole &= self.served.contains(state) || !self.broken.contains(state);
                true
            }
            Order::Remove => {
                sim.cover(Situation::StackRemoved);
                newest_store(sim).is_some_and(|store| store.services().next().is_none())
            }
        };
        if !is_true {
            sim.violate(
                Invariant::ReportedVersionRuns,
                format!("command {id} has succeeded, and the stack has {state:?}"),
            );
        }

        if self.is_whole {
            self.check_whole(sim, state, "after a success");
            self.served.push(state.clone());
        }
    }

    fn check_whole(&self, sim: &mut Sim, state: &Versions, when: &str) {
        if !self.asked.contains(state) {
            sim.violate(
                Invariant::StackIsWhole,
                format!("{when}, the stack has {state:?}, which nobody has asked for"),
            );
        } else if !works(state) {
            sim.violate(
                Invariant::BadReleaseFails,
                format!("{when}, the stack has {state:?}"),
            );
        }
    }

    /// The number of a version is the identifier of the command that has introduced it.
    fn check_unsubmitted(&self, sim: &mut Sim, state: &Versions) {
        for version in state
            .values()
            .filter(|version| version.number > 0 && !self.is_submitted(version.number))
        {
            sim.violate(
                Invariant::UnsubmittedChangesNothing,
                format!("{version:?} was never submitted"),
            );
        }
    }
}

fn works(state: &Versions) -> bool {
    state.values().all(|version| version.program.works())
}

/// Returns the store of the peer that is furthest ahead.
fn newest_store(sim: &Sim) -> Option<&Store> {
    let stores = sim
        .hosts
        .iter()
        .filter_map(|host| Some(host.control()?.store()));
    stores.max_by_key(|store| store.last_index())
}

fn state_of(store: &Store) -> Versions {
    let specs = store.services().map(|(_, _, spec)| spec);
    let versions = specs.map(|spec| {
        (
            Service::named(&spec.name),
            Version::of(&spec.task_template.container_spec),
        )
    });
    versions
        .filter(|(service, _)| CHANGED.contains(service))
        .collect()
}
