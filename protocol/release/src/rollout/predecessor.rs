//! What a rollout leaves to the release that supersedes it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_protocol::stack::Entry;

use super::Rollout;
use crate::written::Written;

/// What a running release leaves to its successor.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Predecessor {
    /// Its entry in the history.
    pub entry: Entry,
    /// The services that it changes, or that it would undo.
    pub services: BTreeSet<String>,
    /// The services that it has written and not proven.
    pub written: BTreeMap<String, Written>,
    /// The migrations that it has started.
    pub migrations: BTreeSet<String>,
    /// The services that it has yet to write or to remove, and the migrations that it waits for.
    pub remaining: BTreeSet<String>,
    /// The services whose routes have to work for its sake.
    pub sites: BTreeSet<String>,
}

impl Rollout {
    /// Returns what a successor has to know about this rollout.
    pub(crate) fn as_predecessor(&self) -> Predecessor {
        let mut predecessor = Predecessor {
            sites: self.plan.routes.sites.clone(),
            ..Predecessor::default()
        };
        for step in self
            .plan
            .steps
            .iter()
            .filter(|step| self.plan.is_changed(step))
        {
            let name = step.spec.name.clone();
            match self.stored.written.get(&name) {
                None => drop(predecessor.remaining.insert(name)),
                Some(_) if step.is_migration => drop(predecessor.migrations.insert(name)),
                Some(written) if written.has_failed() || !self.is_judged(step) => {}
                Some(written) => drop(predecessor.written.insert(name, written.clone())),
            }
        }

        // Only the steps that wait for a migration judge it.
        if self.stored.steps < self.plan.steps.len() {
            predecessor.remaining.extend(predecessor.migrations.clone());
        }
        predecessor
            .remaining
            .extend(self.plan.pruned.iter().map(|removal| removal.name.clone()));
        predecessor
    }
}
