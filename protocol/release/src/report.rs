//! What a release has done so far, for the people who watch it. Clients put it into words, and no decision of theirs
//! changes it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_protocol::http::CheckResult;
use shoal_protocol::stack::{ReleaseProgress, ReleaseState};
use shoal_protocol::write::stack::RecordFate;

use crate::action::{Outcome, Wait};
use crate::failure::Cause;
use crate::intent::Intent;
use crate::monitor::Verdict;
use crate::plan::{Change, Plan, Purpose};
use crate::undo::{ReplacedSecret, Stay};

/// The course of a release and of its undo.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// What was planned.
    pub outline: Outline,
    /// What has happened, in order.
    pub events: Vec<Event>,
    /// Number of services that the current plan has written. After a failure, that is the plan of the undo.
    pub step: u32,
    /// Number of services that it has to write.
    pub steps: u32,
    /// True once it has no step left.
    pub is_written: bool,
    /// The services that it waits for from then on.
    pub services: Vec<Watched>,
    /// True while a route that worked before fails its checks.
    #[serde(default)]
    pub has_failing_route: bool,
    /// How the release has ended; `None` while it or its undo runs.
    pub conclusion: Option<Conclusion>,
}

/// The parts of a plan that its report needs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outline {
    /// What the release is.
    pub purpose: Purpose,
    /// True if it skips its checks.
    pub skips_checks: bool,
    /// The services that succeed or are undone together.
    pub members: Vec<String>,
    /// Its steps.
    pub steps: Vec<StepOutline>,
    /// The names of the services that it removes after a success.
    pub pruned: Vec<String>,
    /// The number of copies of data that its client has to make.
    pub copies: u64,
}

/// The parts of a step that a report needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepOutline {
    /// The name of its service.
    pub name: String,
    /// How it is written.
    pub change: Change,
    /// True if another service waits for this one to complete.
    pub is_migration: bool,
    /// True if its tasks have to get ready.
    pub checks_readiness: bool,
    /// True if its updates are guarded.
    pub is_guarded: bool,
}

/// A written service that has to converge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watched {
    /// Its name.
    pub name: String,
    /// Its change.
    pub intent: Intent,
    /// The verdict on it so far.
    pub verdict: Verdict,
}

/// Something that a release has begun to do, or has found.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Event {
    /// The release waits for a dependency, an earlier migration, or a copy of data.
    Waiting(Wait),
    /// A step is written although an optional dependency has failed.
    Ignoring(Cause),
    /// The service with this name is stopped for a handover.
    Stopping(String),

    /// A service is written.
    Writing {
        /// Its name.
        name: String,
        /// Its identifier; `None` if it is created.
        id: Option<String>,
    },
    /// The service with this name is removed.
    Removing(String),
    /// The release has failed.
    Failed(Box<Diagnosis>),
    /// An undo begins.
    Undoing {
        /// The names of the services that it changes.
        services: Vec<String>,
        /// True if the undo before it has failed with a new password, so that the old one returns.
        is_fallback: bool,
    },
}

/// What was known when a release failed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// Why it has failed, the first cause first.
    pub causes: Vec<Cause>,
    /// The index that each written service and its new tasks have got.
    pub indices: BTreeMap<String, Option<u64>>,
    /// The last result of each route's check.
    pub routes: BTreeMap<String, CheckResult>,
    /// What its undo does; `None` if nothing can return.
    pub undo: Option<UndoOutline>,
}

/// What an undo has decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoOutline {
    /// The names of the services that return.
    pub returning: Vec<String>,
    /// The services that stay changed.
    pub staying: Vec<(String, Stay)>,
    /// The secrets and variables that those have replaced.
    pub replaced: Vec<ReplacedSecret>,
}

/// The end of a release.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Conclusion {
    /// Its own result.
    pub outcome: Outcome,
    /// The result of its undo, if it had one.
    pub undo: Option<Outcome>,
    /// The names of the services that the undo has left on their new version, and that a rollback would return.
    #[serde(default)]
    pub remaining: Vec<String>,
    /// What that means for the specs that a rollback restores.
    pub record: RecordFate,
    /// The last result of each route's check.
    pub routes: BTreeMap<String, CheckResult>,
}

impl Outline {
    /// Returns the outline of a plan.
    pub fn of(plan: &Plan) -> Self {
        let steps = plan.steps.iter().map(|step| StepOutline {
            name: step.spec.name.clone(),
            change: step.change,
            is_migration: step.is_migration,
            checks_readiness: step.spec.checks_readiness(),
            is_guarded: step.spec.is_guarded(),
        });
        Self {
            purpose: plan.purpose,
            skips_checks: plan.skips_checks,
            members: plan
                .members
                .iter()
                .map(|member| member.name.clone())
                .collect(),
            steps: steps.collect(),
            copies: plan
                .steps
                .iter()
                .map(|step| step.handover.copies.len() as u64)
                .sum(),
            pruned: plan
                .pruned
                .iter()
                .map(|removal| removal.name.clone())
                .collect(),
        }
    }

    /// Returns the names of the services that the release changes, or that it would undo.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        let changed = self.steps.iter().filter(|step| step.change.has_new_spec());
        let names = changed.map(|step| &step.name).chain(&self.members);
        names.map(String::as_str)
    }
}

impl Conclusion {
    /// Says what an undo has left to do, with the command for it; `None` if the stack works on its previous version, or had
    /// no undo.
    pub fn aftermath(&self, stack: &str) -> Option<String> {
        let undo = self.undo.as_ref()?;
        if !self.remaining.is_empty() {
            let names = self.remaining.join(", ");
            return Some(format!(
                "the new version of {names} stays; to return, run 'shoal stack rollback {stack}'"
            ));
        }

        match undo {
            Outcome::Succeeded => None,
            Outcome::Failed(_) if undo.is_failure_of_routes() => Some(format!(
                "the site fails on its previous version too; see 'shoal stack logs {stack}', and deploy a repair"
            )),
            Outcome::Failed(_) | Outcome::Overtaken(_) => Some(format!(
                "its undo has not succeeded; run 'shoal stack rollback {stack}'"
            )),
        }
    }
}

impl Report {
    /// Returns what was known when the release failed, if it has.
    pub fn diagnosis(&self) -> Option<&Diagnosis> {
        self.events.iter().find_map(|event| {
            if let Event::Failed(diagnosis) = event {
                Some(&**diagnosis)
            } else {
                None
            }
        })
    }

    /// Summarises the report of a release of `stack` that waits for this, if it has not ended.
    pub fn progress(&self, stack: &str, wait: String) -> ReleaseProgress {
        let causes = self.diagnosis().map_or(&[][..], |failed| &failed.causes);
        let mut cause = causes.first().map(Cause::summary).unwrap_or_default();

        let ending = self.conclusion.as_ref();
        let aftermath = ending.and_then(|end| end.aftermath(stack));
        let state = match ending.map(|end| (&end.outcome, end.undo.as_ref())) {
            None if causes.is_empty() => ReleaseState::Running,
            None => ReleaseState::Undoing,
            Some((Outcome::Succeeded, _)) => ReleaseState::Succeeded,
            Some((Outcome::Failed(_), Some(_))) if aftermath.is_none() => ReleaseState::Undone,
            Some((Outcome::Failed(_), _)) => {
                cause.extend(aftermath.map(|aftermath| format!("; {aftermath}")));
                ReleaseState::Failed
            }

            Some((Outcome::Overtaken(name), _)) => {
                cause = format!("another command has changed or removed {name}");
                ReleaseState::Superseded
            }
        };

        ReleaseProgress {
            state,
            step: self.step,
            steps: self.steps,
            wait,
            cause,
            has_failed_route: has_failed_route(causes)
                || state == ReleaseState::Running && self.has_failing_route,
        }
    }
}

/// Returns true if a route is among the causes of a failure.
pub fn has_failed_route(causes: &[Cause]) -> bool {
    causes
        .iter()
        .any(|cause| matches!(cause, Cause::Route { .. }))
}
