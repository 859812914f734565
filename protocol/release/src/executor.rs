//! Drives a release on the holder of the catalog lease.
//!
//! Each step is one write to the catalog, which stores the new state together with its effect and names the version of the
//! record before it. So a step happens once or not at all, whoever repeats it, and the next holder continues from the record.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::docker_api::ServiceStates;
use shoal_protocol::http::CheckRequest;
use shoal_protocol::stack::{
    LOCK_EXPIRY, ReleaseEntry, ReleaseProgress, ReleaseState, Snapshot, StackRecord,
};
use shoal_protocol::write::handover::HOLD_EXPIRY;
use shoal_protocol::write::stack::{Advance, Cleanup, Effect, StackChange};
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{Kind, ObjectId, Time};

use crate::action::{Observed, Operation, Response};
use crate::effect::Effects;
use crate::execution::{Execution, Next};
use crate::plan::{Pull, Purpose};
use crate::routes::Check;
use crate::submission::{FormatError, StoredPlan, Submission, to_json};

const COPYING: &str = "waiting for its client to copy data";
const BEGINNING_UNDO: &str = "waiting for the undo to begin";

/// What the holder of the catalog lease knows about a stack with a running release.
#[derive(Debug, Clone)]
pub struct Observation {
    /// The record of the stack.
    pub record: StackRecord,
    /// The encoded plan.
    pub plan: Vec<u8>,
    /// The services of the stack.
    pub states: ServiceStates,
    /// The lock of a client that is planning the next release.
    pub successor: Option<Successor>,
}

/// The lock for which a running release pauses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    /// Identifier of the config.
    pub id: ObjectId,
    /// Its index, which grows with each renewal.
    pub index: u64,
    /// The command that holds it.
    pub holder: String,
}

/// What the holder does next.
#[derive(Debug, Clone, PartialEq)]
pub enum Work {
    /// Make this write, and pass its result to [`Executor::on_written`].
    Write(Write),
    /// Have nodes pull images, and pass the result to [`Executor::on_pulled`].
    Pull(Vec<Pull>),
    /// Observe again shortly.
    Wait,
}

/// The driver of one stack's running release. It is dropped with the lease.
#[derive(Debug, Default)]
pub struct Executor {
    running: Option<Running>,
    /// The lock of the next client, and the time since which it has not been renewed.
    successor: Option<(Successor, Time)>,
}

/// A release, as far as it has come since its record had `version`.
#[derive(Debug)]
struct Running {
    id: u64,
    version: u64,
    stored: StoredPlan,
    /// True if the plan is that of an undo, and the catalog does not have it yet.
    is_plan_new: bool,
    execution: Execution,
    /// The operation that has no response yet.
    operation: Option<Operation>,
    response: Option<Response>,
    /// The last report of the client that copies, and the time of its arrival.
    copier: Option<(u64, Time)>,
    /// True while the outstanding write has the effect of `operation`.
    is_performing: bool,
}

impl Submission {
    /// Returns the change that begins this release. `plan` has the specs as they are written, and the sealed logins.
    pub fn into_change(self, plan: &StoredPlan, lock: ObjectId) -> StackChange {
        let execution = Execution::new(plan.plan.clone(), Time::default());
        let command = match plan.plan.purpose {
            Purpose::Deployment => "deploy",
            Purpose::Rollback | Purpose::Undo => "rollback",
        };
        StackChange::Submit {
            lock,
            entry: ReleaseEntry {
                id: self.id,
                revision: self.revision,
                command: command.to_owned(),
                author: self.author,
                is_detached: self.is_detached,
                progress: execution
                    .report()
                    .progress("waiting for the cluster to begin".to_owned()),
                ..ReleaseEntry::default()
            },
            snapshot: snapshot(&execution),
            plan: plan.encode(),
        }
    }
}

impl Executor {
    /// Returns the request that checks each route of the stack, by the route's name.
    pub fn checks(&self, states: &ServiceStates) -> BTreeMap<String, CheckRequest> {
        let running = self.running.as_ref();
        running
            .map(|running| running.execution.checks(states))
            .unwrap_or_default()
    }

    /// Advances the release by one observation. `checks` has the last check of each route.
    pub fn step(
        &mut self,
        observation: &Observation,
        checks: &BTreeMap<String, Check>,
        now: Time,
    ) -> Work {
        let record = &observation.record;
        if let Some(lock) = self.expired_lock(observation.successor.as_ref(), now) {
            tracing::info!(
                stack = record.name,
                "removing a lock that its client has not renewed"
            );
            return Work::Write(Write::RemoveObject {
                kind: Kind::Config,
                id: lock,
            });
        }

        // A write in doubt has happened, another holder has advanced the release, or it is another release.
        self.running
            .take_if(|running| running.version < record.version);
        let running = match self.running.take() {
            Some(running) => running,
            None => match Running::resume(observation, now) {
                Ok(running) => running,
                Err(error) => return abandon(record, &error),
            },
        };

        let running = self.running.insert(running);
        if running.version > record.version {
            return Work::Wait; // this node has not received its own write yet
        }
        running.step(observation, checks, now)
    }

    /// Takes the result of [`Work::Write`].
    pub fn on_written(&mut self, write: &Write, result: &Result<Written, WriteError>) {
        let (Some(running), Write::Stack { .. }) = (&mut self.running, write) else {
            return;
        };

        let response = match result {
            Ok(written) => {
                running.version = written.index;
                running.is_plan_new = false;
                Response::Done
            }
            Err(WriteError::OutOfSequence) => Response::Conflict,
            Err(
                WriteError::NoQuorum(_)
                | WriteError::InDoubt(_)
                | WriteError::Busy
                | WriteError::ShuttingDown
                | WriteError::NoCluster
                | WriteError::NotManager { .. },
            ) => Response::InDoubt,
            Err(
                error @ (WriteError::Invalid(_)
                | WriteError::NotFound(_)
                | WriteError::Conflict(_)
                | WriteError::Precondition(_)
                | WriteError::Storage(_)),
            ) => {
                tracing::warn!(%error, "a step of a release was refused");
                Response::Refused(running.explain(error))
            }
        };
        if std::mem::take(&mut running.is_performing) {
            running.respond(response);
        }
    }

    /// Takes the result of [`Work::Pull`].
    pub fn on_pulled(&mut self, result: Result<(), String>) {
        if let Some(running) = &mut self.running {
            running.respond(result.map_or_else(Response::Refused, |()| Response::Done));
        }
    }

    /// Returns the lock of the next client if that has died, since the release would pause for ever.
    fn expired_lock(&mut self, lock: Option<&Successor>, now: Time) -> Option<ObjectId> {
        self.successor.take_if(|(seen, _)| Some(&*seen) != lock);
        let lock = lock?;
        let (_, since) = self.successor.get_or_insert_with(|| (lock.clone(), now));
        (now.since(*since) >= LOCK_EXPIRY).then_some(lock.id)
    }
}

impl Running {
    fn resume(observation: &Observation, now: Time) -> Result<Self, FormatError> {
        let record = &observation.record;
        let stored = StoredPlan::decode(&observation.plan)?;
        let execution = Execution::resume(
            stored.plan.clone(),
            serde_json::from_str(&record.snapshot.report)?,
            serde_json::from_str(&record.snapshot.checkpoint)?,
            Duration::from_millis(record.snapshot.elapsed_ms),
            now,
        );
        tracing::info!(
            stack = record.name,
            revision = record.current.revision,
            step = record.current.progress.step,
            "carrying out a release"
        );

        Ok(Self {
            id: record.current.id,
            version: record.version,
            stored,
            is_plan_new: false,
            execution,
            operation: None,
            response: None,
            copier: None,
            is_performing: false,
        })
    }

    fn step(
        &mut self,
        observation: &Observation,
        checks: &BTreeMap<String, Check>,
        now: Time,
    ) -> Work {
        let record = &observation.record;
        if self.is_plan_new && observation.successor.is_none() {
            return self.store(record, BEGINNING_UNDO.to_owned());
        }
        if let Some(work) = self.continue_operation(record, now) {
            return work;
        }

        // The next client plans from the services as they are, so nothing may change, and no time counts.
        let response = self.response.take();
        let observed = Observed {
            states: observation
                .successor
                .is_none()
                .then_some(&observation.states),
            checks,
            response: response.as_ref(),
        };
        let next = self.execution.step(observed, now);
        if let Some(successor) = &observation.successor {
            let wait = format!(
                "paused while {} prepares the next release",
                successor.holder
            );
            return self.pause(record, wait);
        }
        if !observation.states.has_quorum {
            return Work::Wait;
        }

        match next {
            Next::Wait(wait) => self.store(record, wait.to_string()),
            Next::Perform(operation) => self.perform(record, operation),
            Next::Undo => {
                self.stored.plan = self.execution.plan().clone();
                self.is_plan_new = true;
                self.store(record, BEGINNING_UNDO.to_owned())
            }
            Next::Finish => {
                let conclusion = self.execution.report().conclusion.as_ref();
                let effect =
                    conclusion.map_or(Effect::None, |end| self.effects().of_conclusion(end));
                self.advance(record, &self.execution, String::new(), effect)
            }
        }
    }

    /// Continues a pull or a copy, which is not part of a write. Returns `None` once it has a response.
    fn continue_operation(&mut self, record: &StackRecord, now: Time) -> Option<Work> {
        let number = match self.operation.as_ref()? {
            Operation::Pull(pulls) => return Some(Work::Pull(pulls.clone())),
            Operation::Copy(number, _) => *number,
            Operation::Write(_) | Operation::Stop(_) | Operation::Remove(_) => return None,
        };

        let copies = &record.copies;
        self.copier
            .take_if(|(sequence, _)| *sequence != copies.sequence);
        let (_, heard) = *self.copier.get_or_insert((copies.sequence, now));
        if copies.done > number {
            self.respond(Response::Done);
        } else if !copies.error.is_empty() {
            self.respond(Response::Refused(copies.error.clone()));
        } else if now.since(heard) >= HOLD_EXPIRY {
            let error = "no data was migrated, as the client that copies it is gone; deploy again";
            self.respond(Response::Refused(error.to_owned()));
        } else {
            // The client begins once the record shows the copy.
            return Some(self.store(record, COPYING.to_owned()));
        }
        None
    }

    fn perform(&mut self, record: &StackRecord, operation: Operation) -> Work {
        self.operation = Some(operation.clone());
        let effect = match &operation {
            Operation::Write(write) => self.effects().of_write(write),
            // Nothing stops for a copy that will not be made.
            Operation::Stop(_) if self.lacks_copier(record) => {
                self.respond(Response::Refused(record.copies.error.clone()));
                return Work::Wait;
            }
            Operation::Stop(ids) => Effects::of_stop(ids),
            Operation::Remove(removals) => Effects::of_removals(removals),
            Operation::Copy(..) => return self.store(record, COPYING.to_owned()),
            Operation::Pull(_) => {
                return self.store(record, "waiting for nodes to pull images".to_owned());
            }
        };

        match effect {
            Ok(effect) => {
                let mut after = self.execution.clone();
                after.complete_request();
                self.is_performing = true;
                self.advance(record, &after, String::new(), effect)
            }
            Err(error) => {
                self.respond(Response::Refused(error.to_string()));
                Work::Wait
            }
        }
    }

    fn lacks_copier(&self, record: &StackRecord) -> bool {
        !record.copies.error.is_empty() && self.stored.plan.purpose != Purpose::Undo
    }

    fn respond(&mut self, response: Response) {
        self.operation = None;
        self.copier = None;
        self.response = Some(response);
    }

    /// Says which write the catalog has refused.
    fn explain(&self, error: &WriteError) -> String {
        let Some(Operation::Write(write)) = &self.operation else {
            return error.to_string();
        };
        let verb = if write.edit.target.is_none() {
            "create"
        } else {
            "update"
        };
        format!("failed to {verb} service {}: {error}", write.edit.spec.name)
    }

    fn effects(&self) -> Effects<'_> {
        Effects {
            id: self.id,
            stored: &self.stored,
        }
    }

    /// Stores why the release waits, and nothing else. A verdict that is not stored yet may have an effect.
    fn pause(&self, record: &StackRecord, wait: String) -> Work {
        if record.current.progress.wait == wait || self.is_plan_new {
            return Work::Wait;
        }
        let advance = Advance {
            version: self.version,
            progress: ReleaseProgress {
                wait,
                ..record.current.progress.clone()
            },
            snapshot: record.snapshot.clone(),
            plan: None,
            effect: Effect::None,
        };
        write(record, advance)
    }

    /// Stores the state of the release if it has changed.
    fn store(&self, record: &StackRecord, wait: String) -> Work {
        let snapshot = snapshot(&self.execution);
        let is_stored = snapshot.report == record.snapshot.report
            && snapshot.checkpoint == record.snapshot.checkpoint
            && wait == record.current.progress.wait;
        if is_stored {
            return Work::Wait;
        }
        self.advance(record, &self.execution, wait, Effect::None)
    }

    fn advance(
        &self,
        record: &StackRecord,
        after: &Execution,
        wait: String,
        effect: Effect,
    ) -> Work {
        let advance = Advance {
            version: self.version,
            progress: after.report().progress(wait),
            snapshot: snapshot(after),
            plan: self.is_plan_new.then(|| self.stored.encode()),
            effect,
        };
        write(record, advance)
    }
}

fn snapshot(execution: &Execution) -> Snapshot {
    let release = execution.release();
    Snapshot {
        report: to_json(execution.report()),
        checkpoint: to_json(release.checkpoint()),
        elapsed_ms: u64::try_from(release.elapsed().as_millis()).unwrap_or(u64::MAX),
    }
}

fn write(record: &StackRecord, advance: Advance) -> Work {
    Work::Write(Write::Stack {
        name: record.name.clone(),
        change: Box::new(StackChange::Advance(advance)),
    })
}

/// Ends a release that cannot be read, so that it is not shown as running for ever.
fn abandon(record: &StackRecord, error: &FormatError) -> Work {
    tracing::error!(stack = record.name, %error, "abandoning a release");
    let advance = Advance {
        version: record.version,
        progress: ReleaseProgress {
            state: ReleaseState::Failed,
            wait: String::new(),
            cause: format!("{error}; deploy again"),
            ..record.current.progress.clone()
        },
        snapshot: Snapshot::default(),
        plan: None,
        effect: Effect::CleanUp(Cleanup::default()),
    };
    write(record, advance)
}
