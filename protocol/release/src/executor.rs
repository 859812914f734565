//! Drives a release on the holder of the catalog lease.
//!
//! Each step is one write to the catalog, which stores the new state together with its effect and names the step before it.
//! So a step happens once or not at all, whoever repeats it, and the next holder continues from the record.

use std::collections::BTreeMap;

use shoal_protocol::Time;
use shoal_protocol::docker_api::ServiceStates;
use shoal_protocol::http::CheckRequest;
use shoal_protocol::stack::{
    Entry, ReleaseProgress, ReleaseState, Snapshot, StackRecord, StoredStack,
};
use shoal_protocol::write::stack::{Advance, Effect, End, StackChange};
use shoal_protocol::write::{Write, WriteError, Written};

use crate::action::{Observed, Operation, Response, Wait};
use crate::effect::Effects;
use crate::part::{self, FormatError};
use crate::plan::{Pull, Purpose, StoredPlan};
use crate::release::{Next, Release};
use crate::routes::Check;

/// What the holder of the catalog lease knows about a stack with a running release.
#[derive(Debug, Clone)]
pub struct Observation {
    /// The record of the stack, without its revisions.
    pub stack: StoredStack,
    /// The services of the stack.
    pub states: ServiceStates,
}

/// What the holder does next.
#[derive(Debug, Clone, PartialEq)]
pub enum Work {
    /// Make this write, and pass its result to [`Executor::on_written`].
    Write(Write),
    /// Have nodes pull images, and pass the result to [`Executor::on_pulled`]. Steps go on meanwhile.
    Pull(Vec<Pull>),
    /// Observe again shortly.
    Wait,
}

/// Drives the running release of one stack. It is dropped with the lease.
#[derive(Debug, Default)]
pub struct Executor {
    running: Option<Running>,
    /// The release for which images are being pulled or were pulled, with the result once there is one.
    pull: Option<(u64, Option<Result<(), String>>)>,
}

/// A release, as far as it has come since its `last_step` was stored.
#[derive(Debug)]
struct Running {
    id: u64,
    last_step: u64,
    stored: StoredPlan,
    /// True if the plan is that of an undo, and the catalog does not have it yet.
    is_plan_new: bool,
    release: Release,
    /// The operation whose effect the outstanding write has.
    operation: Option<Operation>,
    response: Option<Response>,
}

impl Executor {
    /// Returns the request that checks each route of the stack, by the route's name.
    pub fn checks(&self, states: &ServiceStates) -> BTreeMap<String, CheckRequest> {
        let running = self.running.as_ref();
        running
            .map(|running| running.release.checks(states))
            .unwrap_or_default()
    }

    /// Advances the release by one observation. `checks` has the last check of each route.
    pub fn step(
        &mut self,
        observation: &Observation,
        checks: &BTreeMap<String, Check>,
        now: Time,
    ) -> Work {
        let record = &observation.stack.record;
        let Some(entry) = record.running() else {
            return Work::Wait;
        };

        // A write in doubt has happened, another holder has advanced the release, or it is another release.
        self.running
            .take_if(|running| running.last_step < record.last_step);
        let running = match self.running.take() {
            Some(running) => running,
            None => match Running::resume(&observation.stack, entry, now) {
                Ok(running) => running,
                Err(error) => return abandon(record, entry, &error),
            },
        };
        let running = self.running.insert(running);
        if running.last_step > record.last_step {
            return Work::Wait; // this node has not received its own write yet
        }
        if running.is_plan_new {
            return running.begin_undo(record);
        }

        self.pull.take_if(|(id, _)| *id != running.id);
        let response = running.response.take();
        let observed = Observed {
            states: &observation.states,
            pruned: &record.pruned,
            copies: &record.copies,
            pulled: self.pull.as_ref().and_then(|(_, result)| result.as_ref()),
            checks,
            response: response.as_ref(),
        };

        match running.release.step(observed, now) {
            Next::Wait(Wait::Cluster) => Work::Wait,
            Next::Wait(Wait::Pull) if self.pull.is_none() => {
                self.pull = Some((running.id, None));
                Work::Pull(running.stored.plan.pulls.clone())
            }
            Next::Wait(wait) => running.store(record, entry, wait.to_string()),
            Next::Perform(operation) => running.perform(record, operation),
            Next::Undo => {
                running.replace_plan();
                running.begin_undo(record)
            }
            Next::Finish => running.finish(observation),
        }
    }

    /// Takes the result of [`Work::Write`].
    pub fn on_written(&mut self, result: &Result<Written, WriteError>) {
        let Some(running) = &mut self.running else {
            return;
        };

        let operation = running.operation.take();
        let response = match result {
            Ok(written) => {
                running.last_step = written.index;
                running.is_plan_new = false;
                Response::Done
            }
            Err(
                WriteError::OutOfSequence
                | WriteError::NoQuorum(_)
                | WriteError::InDoubt(_)
                | WriteError::Busy
                | WriteError::ShuttingDown
                | WriteError::NoCluster
                | WriteError::NotManager { .. },
            ) => Response::Retry,
            Err(
                error @ (WriteError::Invalid(_)
                | WriteError::NotFound(_)
                | WriteError::Conflict(_)
                | WriteError::Precondition(_)
                | WriteError::Storage(_)),
            ) => {
                tracing::warn!(%error, "a step of a release was refused");
                Response::Refused(explain(operation.as_ref(), error))
            }
        };
        running.response = operation.map(|_| response);
    }

    /// Takes the result of [`Work::Pull`].
    pub fn on_pulled(&mut self, result: Result<(), String>) {
        if let Some((_, pulled)) = &mut self.pull {
            *pulled = Some(result);
        }
    }
}

impl Running {
    fn resume(stack: &StoredStack, entry: &Entry, now: Time) -> Result<Self, FormatError> {
        let (stored, release) = Release::read(stack, now)?;
        tracing::info!(
            stack = stack.record.name,
            revision = entry.revision,
            step = entry.progress.step,
            "carrying out a release"
        );

        Ok(Self {
            id: entry.request.id,
            last_step: stack.record.last_step,
            stored,
            is_plan_new: false,
            release,
            operation: None,
            response: None,
        })
    }

    fn perform(&mut self, record: &StackRecord, operation: Operation) -> Work {
        let effect = match self.effects().of_operation(&operation) {
            Ok(effect) => effect,
            Err(error) => {
                self.response = Some(Response::Refused(error.to_string()));
                return Work::Wait;
            }
        };

        let mut after = self.release.clone();
        after.complete_request();
        self.operation = Some(operation);
        self.advance(record, &after, String::new(), effect)
    }

    /// Replaces the stored plan with that of the undo.
    fn replace_plan(&mut self) {
        let failed = std::mem::replace(&mut self.stored.plan, self.release.plan().clone());
        if failed.purpose == Purpose::Rollback {
            self.stored.served = failed.members;
        }
        self.is_plan_new = true;
    }

    fn begin_undo(&self, record: &StackRecord) -> Work {
        self.advance(
            record,
            &self.release,
            "waiting for the undo to begin".to_owned(),
            Effect::None,
        )
    }

    fn finish(&self, observation: &Observation) -> Work {
        let conclusion = self.release.report().conclusion.as_ref();
        let effect = conclusion.map_or(Effect::None, |end| {
            self.effects()
                .of_conclusion(end, &observation.stack, &observation.states)
        });
        self.advance(
            &observation.stack.record,
            &self.release,
            String::new(),
            effect,
        )
    }

    fn effects(&self) -> Effects<'_> {
        Effects {
            id: self.id,
            stored: &self.stored,
        }
    }

    /// Stores the state of the release if it has changed.
    fn store(&self, record: &StackRecord, entry: &Entry, wait: String) -> Work {
        let snapshot = self.release.snapshot();
        let is_stored = snapshot.report == record.snapshot.report
            && snapshot.checkpoint == record.snapshot.checkpoint
            && wait == entry.progress.wait;
        if is_stored {
            return Work::Wait;
        }
        self.advance(record, &self.release, wait, Effect::None)
    }

    fn advance(&self, record: &StackRecord, after: &Release, wait: String, effect: Effect) -> Work {
        let advance = Advance {
            last_step: self.last_step,
            progress: after.report().progress(&record.name, wait),
            snapshot: after.snapshot(),
            plan: self.is_plan_new.then(|| part::encode(&self.stored)),
            effect,
        };
        write(record, advance)
    }
}

/// Says which write the catalog has refused.
fn explain(operation: Option<&Operation>, error: &WriteError) -> String {
    let Some(Operation::Write(write)) = operation else {
        return error.to_string();
    };
    let verb = if write.edit.target.is_none() {
        "create"
    } else {
        "update"
    };
    format!("failed to {verb} service {}: {error}", write.edit.spec.name)
}

fn write(record: &StackRecord, advance: Advance) -> Work {
    Work::Write(Write::Stack {
        name: record.name.clone(),
        change: Box::new(StackChange::Advance(advance)),
    })
}

/// Ends a release that cannot be read, so that it is not shown as running for ever.
fn abandon(record: &StackRecord, entry: &Entry, error: &FormatError) -> Work {
    tracing::error!(stack = record.name, %error, "abandoning a release");
    let advance = Advance {
        last_step: record.last_step,
        progress: ReleaseProgress {
            state: ReleaseState::Failed,
            wait: String::new(),
            cause: format!("{error}; deploy again"),
            ..entry.progress.clone()
        },
        snapshot: Snapshot::default(),
        plan: None,
        effect: Effect::End(End::default()),
    };
    write(record, advance)
}
