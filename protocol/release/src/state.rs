//! The record of a stack as a client plans from it.

use shoal_protocol::spec::ServiceSpec;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_protocol::Time;
use shoal_protocol::stack::{Entry, Part, RouteStatuses, StoredStack};

use crate::part::{self, FormatError};
use crate::plan::{Member, Purpose, StoredPlan};
use crate::release::Release;
use crate::revision::SavedService;
use crate::rollout::Predecessor;

/// One version of a stack's record. Source: shoal's own API, `GET /shoal/stacks/{name}`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StackState {
    /// The version that a submission has to name.
    pub version: u64,
    /// The commands, in the order in which they began.
    pub history: Vec<Entry>,
    /// What a plain rollback restores, in the order of the changes that it undoes.
    pub rollback: Vec<Member>,
    /// The services that may run an unproven version, each with the version that last served.
    pub unproven: Vec<Member>,
    /// The names of the services that releases have removed.
    pub pruned: BTreeSet<String>,
    /// The routes that worked before the last release that has changed a service.
    pub routes: RouteStatuses,
    /// The stored revisions by their numbers.
    pub revisions: BTreeMap<u64, Vec<SavedService>>,
    /// The release that a submission would supersede.
    pub running: Option<Predecessor>,
}

impl StackState {
    /// Decodes a record. Fails if the specs for a rollback are unreadable, as a deployment would overwrite them.
    pub fn of(stack: &StoredStack) -> Result<Self, FormatError> {
        let record = &stack.record;
        let mut state = Self {
            version: record.version,
            history: record.history.clone(),
            pruned: record.pruned.clone(),
            routes: record.routes.clone(),
            ..Self::default()
        };

        for (part, bytes) in &stack.parts {
            match part {
                Part::Plan => {}
                Part::Rollback => state.rollback = part::decode(bytes)?,
                Part::Revision(number) => state
                    .revisions
                    .extend(part::decode(bytes).ok().map(|saved| (*number, saved))),
            }
        }

        if record.is_unproven {
            state.unproven = state.rollback.clone();
        }
        // The executor ends a release that it cannot read, so there is nothing to inherit from that.
        if let Some(entry) = record.running()
            && let Ok((stored, release)) = Release::read(stack, Time::default())
        {
            state.add_running(entry, stored, &release);
        }
        Ok(state)
    }

    fn add_running(&mut self, entry: &Entry, stored: StoredPlan, release: &Release) {
        let StoredPlan { plan, served, .. } = stored;
        let served = if plan.purpose == Purpose::Rollback {
            plan.members
        } else {
            served
        };
        if !served.is_empty() {
            self.unproven = served;
        }
        rebase(&mut self.rollback, &plan.rebased);
        rebase(&mut self.unproven, &plan.rebased);

        self.running = Some(Predecessor {
            entry: entry.clone(),
            services: release
                .report()
                .outline
                .services()
                .map(str::to_owned)
                .collect(),
            ..release.rollout().as_predecessor()
        });
    }
}

/// Gives members the previous specs in which an undo has replaced a password.
pub(crate) fn rebase(members: &mut [Member], specs: &BTreeMap<String, ServiceSpec>) {
    for member in members {
        if let Some(spec) = specs.get(&member.name) {
            member.previous = Some(spec.clone());
        }
    }
}
