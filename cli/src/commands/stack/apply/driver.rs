//! Drives a [`Release`]: observes the stack, performs the writes that it asks for, and shows its progress. Decides nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::docker_api::{KnownError, ServiceStates};
use shoal_release::{
    Action, Cause, Observed, Outcome, Release, Response, ServiceWrite, Undo, Verdict, Wait,
};
use tokio::time::sleep;

use super::Executor;
use super::handover::Holds;
use super::legacy_handover::Versions;
use super::objects::NewIds;
use crate::commands::route::deployed::Checker;
use crate::error::CliError;
use crate::output::warn;
use crate::progress::observer::{Observer, Scope};
use crate::progress::{self, Clock, Display, OUTAGE_RETRY_DELAY, POLL_INTERVAL, through_outage};

/// Time for which the requests around a release are repeated while the daemon is out of reach.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(5 * 60);

/// How a release has ended for this client.
pub(super) enum End {
    Finished(Outcome),
    Undo(Vec<Cause>, Box<Undo>),
    /// The user has pressed Ctrl-C after the last write.
    Interrupted,
}

/// One run of a release.
pub(super) struct Driver<'a> {
    executor: &'a Executor<'a>,
    checker: &'a Checker<'a>,
    clock: Clock,
    release: Release,
    observer: Observer<'a>,
    /// The last observation.
    states: ServiceStates,
    response: Option<Response>,
    /// What the release waits for; `None` while it acts.
    wait: Option<Wait>,
    /// True while a newer command may supersede this one.
    is_supersedable: bool,
    /// The display of each service that is waited for, with the verdict that it shows.
    displays: BTreeMap<String, (Display, Verdict)>,
}

impl<'a> Driver<'a> {
    pub(super) fn new(
        executor: &'a Executor<'a>,
        checker: &'a Checker<'a>,
        plan: shoal_release::Plan,
    ) -> Self {
        let clock = checker.clock();
        Self {
            executor,
            checker,
            clock,
            release: Release::new(plan, clock.now()),
            observer: Observer::new(executor.client, Scope::Stack(&executor.plan.stack)),
            states: ServiceStates::default(),
            response: None,
            wait: None,
            is_supersedable: false,
            displays: BTreeMap::new(),
        }
    }

    pub(super) fn steps_written(&self) -> usize {
        self.release.steps_written()
    }

    /// Runs the release until all its steps are written. Returns its end if that comes first.
    pub(super) async fn write(&mut self, ids: &NewIds<'_>) -> Result<Option<End>, CliError> {
        let checker = self.checker;
        let holds = Holds::new(self.executor.client);
        let end = tokio::select! {
            biased;
            end = self.write_steps(&holds, ids) => end,
            never = holds.renew() => match never {},
            never = checker.run() => match never {},
        };
        holds.end_all().await;
        end
    }

    /// Runs the rest of the release.
    pub(super) async fn watch(&mut self) -> Result<End, CliError> {
        let names = Vec::from_iter(self.release.monitors().map(|(name, _)| name));
        if !self.executor.args.quiet {
            for (name, display) in names.iter().zip(Display::for_services(&names)) {
                self.displays
                    .insert((*name).to_owned(), (display, Verdict::Starting));
            }
        }

        let checker = self.checker;
        let end = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => Ok(End::Interrupted),
            end = self.watch_services() => end,
            never = checker.run() => match never {},
        };
        for (display, _) in self.displays.values_mut() {
            display.finish();
        }
        end
    }

    async fn write_steps(
        &mut self,
        holds: &Holds<'_>,
        ids: &NewIds<'_>,
    ) -> Result<Option<End>, CliError> {
        let mut versions = Versions::new();
        loop {
            match self.step().await? {
                Action::Write(write) => self.perform(&write, holds, &mut versions, ids).await?,
                Action::Wait(wait) if self.steps_written() < self.executor.plan.services.len() => {
                    self.pause(wait).await?
                }
                // The release returns these again.
                Action::Wait(_) | Action::PullImages => return Ok(None),
                Action::Undo(causes, undo) => {
                    return self.end(End::Undo(causes, undo)).await.map(Some);
                }
                Action::Finish(outcome) => return self.end(End::Finished(outcome)).await.map(Some),
            }
        }
    }

    async fn watch_services(&mut self) -> Result<End, CliError> {
        loop {
            let action = self.step().await?;
            self.show();
            match action {
                Action::Write(_) => unreachable!("all steps are written"),
                Action::Wait(wait) => self.pause(wait).await?,
                Action::PullImages => {
                    let pulled = self.executor.pull_idle_images().await;
                    self.respond(pulled).await?;
                }
                Action::Undo(causes, undo) => return self.end(End::Undo(causes, undo)).await,
                Action::Finish(outcome) => return self.end(End::Finished(outcome)).await,
            }
        }
    }

    async fn step(&mut self) -> Result<Action, CliError> {
        let is_observed = match self.observer.read().await {
            Ok(states) => {
                self.checker
                    .follow(states.services.iter().map(|service| &service.spec));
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
        Ok(self.release.step(observed, self.clock.now()))
    }

    async fn perform(
        &mut self,
        write: &ServiceWrite,
        holds: &Holds<'_>,
        versions: &mut Versions,
        ids: &NewIds<'_>,
    ) -> Result<(), CliError> {
        self.wait = None;
        self.take_back_lock().await?;
        for cause in &write.ignored {
            if let Cause::Dependency {
                service,
                dependency,
                need,
                failure,
                ..
            } = cause
            {
                warn(&[format!(
                    "continuing with {service}, although {dependency} did not {need}: {failure}"
                )]);
            }
        }

        let executor = self.executor;
        let result = executor.take_step(write, holds, versions, ids).await;
        if !executor.is_handover(write.step, holds, versions) {
            return self.respond(result).await;
        }

        // A handover is several requests, which cannot be repeated as one.
        self.response = Some(match result {
            Ok(()) => Response::Done,
            Err(error) if error.is_outage() || matches!(error, CliError::Exited(_)) => {
                return Err(error);
            }
            Err(error) => Response::Refused(error.to_string()),
        });
        Ok(())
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

    /// Says what the release waits for, and lets a newer command supersede it meanwhile.
    async fn pause(&mut self, wait: Wait) -> Result<(), CliError> {
        if self.wait.as_ref() != Some(&wait) {
            match wait {
                Wait::Cluster | Wait::Dependency { .. } => eprintln!("{wait}"),
                Wait::Route(_) => self.checker.hurry(),
                Wait::Service(_) => {}
            }
        }

        if !self.is_supersedable && wait != Wait::Cluster {
            let services = self.executor.changed_services();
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
        self.is_supersedable = false;
        through_outage(OUTAGE_MAX, async || self.executor.lock.stop_waiting().await).await
    }

    async fn end(&mut self, end: End) -> Result<End, CliError> {
        if !matches!(end, End::Finished(Outcome::Unknown)) {
            self.take_back_lock().await?;
        }
        Ok(end)
    }

    fn show(&mut self) {
        for (name, monitor) in self.release.monitors() {
            let service = self
                .states
                .services
                .iter()
                .find(|service| service.spec.name == name);
            let (Some(service), Some((display, shown))) = (service, self.displays.get_mut(name))
            else {
                continue;
            };
            if matches!(shown, Verdict::Converged | Verdict::Failed(_)) {
                continue;
            }

            progress::show(display, name, service, shown, monitor);
            shown.clone_from(monitor.verdict());
            if matches!(shown, Verdict::Converged | Verdict::Failed(_)) {
                display.conclude(*shown == Verdict::Converged);
                display.finish();
            }
        }
    }
}
