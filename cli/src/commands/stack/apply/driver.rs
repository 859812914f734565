//! Drives an [`Execution`] that is too large for the cluster: observes the stack, and performs the operations that it asks for.
//! Decides nothing. After an interruption, the changes so far stay.

use std::time::Duration;

use shoal_protocol::docker_api::{KnownError, ServiceStates};
use shoal_release::report::Report;
use shoal_release::{
    Change, Context, Execution, Group, Next, Observed, Operation, Outcome as Ending, Plan, Purpose,
    Response, ServiceWrite, Wait,
};
use tokio::time::sleep;

use super::handover::Holds;
use super::{Executor, Made, check_volumes, failed};
use crate::commands::route::deployed::Checker;
use crate::commands::stack::migrate_data;
use crate::commands::stack::narrator::Narrator;
use crate::commands::stack::outcome::Outcome;
use crate::error::CliError;
use crate::output::warn;
use crate::progress::observer::{Observer, Scope};
use crate::progress::{OUTAGE_RETRY_DELAY, POLL_INTERVAL, through_outage};

/// Time for which the requests around a release are repeated while the daemon is out of reach.
pub(super) const OUTAGE_MAX: Duration = Duration::from_mins(5);

/// One run of a release.
struct Driver<'a> {
    executor: &'a Executor<'a>,
    checker: &'a Checker<'a>,
    holds: &'a Holds<'a>,
    execution: Execution,
    narrator: Narrator,
    observer: Observer<'a>,
    /// The last observation.
    states: ServiceStates,
    response: Option<Response>,
    /// What the release waits for; `None` while it acts.
    wait: Option<Wait>,
    /// True while a newer command may supersede this one.
    is_supersedable: bool,
}

/// Carries out a release and its undo.
pub(super) async fn run(executor: &Executor<'_>, plan: Plan) -> Result<Made, CliError> {
    let checker = Checker::new(executor.client);
    let holds = Holds::new(executor.client);
    let mut driver = Driver {
        executor,
        checker: &checker,
        holds: &holds,
        execution: Execution::new(plan, checker.clock().now()),
        narrator: Narrator::of_plan(executor.plan, executor.args.quiet),
        observer: Observer::new(executor.client, Scope::Stack(&executor.plan.stack)),
        states: ServiceStates::default(),
        response: None,
        wait: None,
        is_supersedable: false,
    };

    let driven = tokio::select! {
        biased;
        driven = driver.drive() => driven,
        never = holds.renew() => match never {},
        never = checker.run() => match never {},
    };
    holds.end_all().await;
    driver.narrator.finish_displays();
    driven?;
    driver.conclude().await
}

impl Driver<'_> {
    /// Runs the release to its end, or until Ctrl-C.
    async fn drive(&mut self) -> Result<(), CliError> {
        self.write_until(|report| report.is_written || report.diagnosis().is_some())
            .await?;

        // As with Docker's client, Ctrl-C after the last write is no error.
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => return Ok(()),
            watched = self.run_until(|report| report.diagnosis().is_some()) => watched?,
        }
        self.write_until(|_| false).await
    }

    /// Like [`Self::run_until`], but returns after a signal, so that the holds are ended.
    async fn write_until(&mut self, is_done: impl Fn(&Report) -> bool) -> Result<(), CliError> {
        let lock = self.executor.lock;
        lock.until_interrupted(self.run_until(is_done)).await
    }

    async fn run_until(&mut self, is_done: impl Fn(&Report) -> bool) -> Result<(), CliError> {
        while !is_done(self.execution.report()) && self.execution.report().conclusion.is_none() {
            let next = self.step().await?;
            let ending = self
                .execution
                .report()
                .conclusion
                .as_ref()
                .map(|end| &end.outcome);
            if !matches!(next, Next::Wait(_)) && ending != Some(&Ending::Unknown) {
                self.take_back_lock().await?;
            }

            match next {
                Next::Perform(operation) => {
                    self.tell().await?;
                    let result = self.perform(&operation).await;
                    self.respond(result).await?;
                }
                Next::Wait(wait) => self.pause(wait).await?,
                Next::Undo | Next::Finish => self.holds.end_all().await,
            }
            self.tell().await?;
        }
        Ok(())
    }

    async fn tell(&mut self) -> Result<(), CliError> {
        let report = self.execution.report();
        self.narrator
            .tell(self.executor.client, report, &self.states)
            .await
    }

    async fn step(&mut self) -> Result<Next, CliError> {
        let is_observed = match self.observer.read().await {
            Ok(states) => {
                self.checker.follow(self.execution.checks(&states));
                self.states = states;
                true
            }
            Err(error) if error.is_outage() => false,
            Err(error) => return Err(error),
        };

        let response = self.response.take();
        let observed = Observed {
            states: is_observed.then_some(&self.states),
            checks: &self.checker.checks(),
            response: response.as_ref(),
        };
        Ok(self.execution.step(observed, self.checker.clock().now()))
    }

    async fn perform(&self, operation: &Operation) -> Result<(), CliError> {
        let executor = self.executor;
        match operation {
            Operation::Write(write) => self.write(write).await,
            Operation::Stop(ids) => self.holds.stop(ids).await,
            Operation::Copy(_, copy) => {
                // A copy is several requests, which cannot be repeated as one.
                let copied = migrate_data::copy(executor.client, copy, executor.args.quiet).await;
                copied.map_err(|error| {
                    CliError::Failed(failed("copy data to volume", &copy.volume)(error).to_string())
                })
            }
            Operation::Pull(pulls) => executor.pull(pulls).await,
            Operation::Remove(removals) => executor.remove_services(removals).await,
        }
    }

    async fn write(&self, write: &ServiceWrite) -> Result<(), CliError> {
        let (executor, plan, edit) = (self.executor, self.execution.plan(), &write.edit);
        self.expect_write(write);
        match &write.context {
            Context::Group(group) => executor.write_group(edit, group, plan, self.holds).await,
            Context::Deferred => self.holds.end(edit).await,
            // Docker's request for an update cannot skip the checks.
            Context::Alone if plan.skips_checks && edit.change == Change::Update => {
                executor
                    .write_group(edit, &Group::default(), plan, self.holds)
                    .await
            }
            Context::Alone => executor.write_service(edit, plan.purpose).await,
        }
    }

    /// Counts a step as done for the message after Ctrl-C. The daemon completes a write even if its response cannot arrive.
    fn expect_write(&self, write: &ServiceWrite) {
        let mut message = vec!["Interrupted.".to_owned()];
        if self.execution.plan().purpose == Purpose::Undo {
            let stack = &self.executor.plan.stack;
            message.push(format!(
                "To finish the undo, run: shoal stack rollback {stack}"
            ));
        } else {
            message.extend(self.executor.plan.describe_interruption(write.step + 1));
        }
        self.executor.lock.set_interrupt_message(message);
    }

    /// Keeps the result of a request for the next step.
    async fn respond(&mut self, result: Result<(), CliError>) -> Result<(), CliError> {
        let response = match result {
            Ok(()) => Response::Done,
            Err(error @ CliError::Exited(_)) => return Err(error),
            Err(error) if error.is(KnownError::OutOfSequence) => Response::Conflict,
            Err(error) if error.is_outage() => Response::InDoubt,
            Err(error) => Response::Refused(error.to_string()),
        };

        match response {
            Response::Conflict => sleep(POLL_INTERVAL).await,
            Response::InDoubt => sleep(OUTAGE_RETRY_DELAY).await,
            Response::Done | Response::Refused(_) => {}
        }
        self.response = Some(response);
        Ok(())
    }

    /// Lets a newer command supersede the release while it waits, unless it is in the middle of a handover.
    async fn pause(&mut self, wait: Wait) -> Result<(), CliError> {
        if self.wait.as_ref() != Some(&wait) {
            match wait {
                Wait::Cluster => eprintln!("{wait}"),
                Wait::Route(_) => self.checker.hurry(),
                Wait::Dependency { .. } | Wait::Stop(_) | Wait::Removal(_) | Wait::Service(_) => {}
            }
        }

        if !self.is_supersedable && !matches!(wait, Wait::Cluster | Wait::Stop(_)) {
            let services = Vec::from_iter(self.execution.report().outline.services());
            match self.executor.lock.announce(Some(&services)).await {
                Err(error) if !error.is_outage() => return Err(error),
                announced => self.is_supersedable = announced.is_ok(),
            }
        }

        sleep(if wait == Wait::Cluster {
            OUTAGE_RETRY_DELAY
        } else {
            POLL_INTERVAL
        })
        .await;
        self.wait = Some(wait);
        Ok(())
    }

    /// Fails if a newer command has taken over the stack. From now on, none can.
    async fn take_back_lock(&mut self) -> Result<(), CliError> {
        self.wait = None;
        self.is_supersedable = false;
        through_outage(OUTAGE_MAX, async || self.executor.lock.stop_waiting().await).await
    }

    /// Cleans up after the release, and prints its end.
    async fn conclude(mut self) -> Result<Made, CliError> {
        let (executor, report) = (self.executor, self.execution.report());
        let Some(conclusion) = &report.conclusion else {
            let plan = executor.plan;
            eprintln!(
                "Operation continuing in background.\nUse `shoal stack ps {}` to check progress.",
                plan.stack
            );
            warn(&plan.describe_interruption(plan.services.len()));
            return Ok(Made::Driven(Outcome::Detached, Ok(())));
        };

        let cleaned = executor
            .clean_up(conclusion, &self.execution.plan().rebased)
            .await;
        let mut result = self
            .narrator
            .conclude(executor.client, report, conclusion, &self.states)
            .await;
        if result.is_ok() && conclusion.outcome == Ending::Succeeded {
            result = check_volumes(executor.client, executor.plan, executor.cluster).await;
        }

        // Without an undo the services may still get ready, which the history then shows.
        let outcome = match (
            conclusion.label().map(Outcome::from_name),
            &conclusion.outcome,
        ) {
            (Some(Outcome::Rejected), Ending::Failed(causes))
                if conclusion.undo.is_none()
                    && causes.iter().all(|cause| cause.culprit().is_some()) =>
            {
                Outcome::Failed
            }
            (None, _) | (_, Ending::Unknown) => Outcome::Failed,
            (Some(outcome), _) => outcome,
        };
        Ok(Made::Driven(outcome, result.and(cleaned)))
    }
}
