//! The shell of [`super::state_machine`]: reports events to a container's state machine, and performs its actions.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;

use super::state_machine::{Action, Event};
use super::{Container, Locked, state_of};
use crate::driver::DriverError;
use crate::embedded::EmbeddedDriver;
use crate::embedded::container::lifecycle;
use crate::embedded::error::failed;

/// Timeout for a supervisor to exit after it has recorded its container's exit.
const SUPERVISOR_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

impl EmbeddedDriver {
    /// Locks a container, and brings its state machine up to date.
    pub(super) async fn lock_and_observe<'a>(
        &self,
        container: &'a Container,
    ) -> Result<Locked<'a>, DriverError> {
        let mut locked = container.lock().await?;
        self.observe(&mut locked).await?;
        Ok(locked)
    }

    /// Reports the state in the supervisor's files to the state machine, which cleans up after a newly seen exit.
    pub(super) async fn observe(&self, locked: &mut Locked<'_>) -> Result<(), DriverError> {
        let run = locked.container.run_state()?;
        let state = state_of(&run);
        locked.processes = run.into_running();
        self.handle(locked, Event::Observed(state)).await
    }

    /// Performs the actions for an event, up to the first error. The future is boxed because actions report events too.
    pub(super) fn handle<'a>(
        &'a self,
        locked: &'a mut Locked<'_>,
        event: Event,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        async move {
            for action in locked.container.step(event) {
                self.perform(locked, action).await?;
            }
            Ok(())
        }
        .boxed()
    }

    async fn perform(&self, locked: &mut Locked<'_>, action: Action) -> Result<(), DriverError> {
        let container = locked.container;
        match action {
            Action::StoreStarted => {
                container
                    .update_bundle(|_, record| {
                        record.was_started = true;
                        record.is_stopped = false;
                        record.restarts = 0;
                    })
                    .await?;
            }
            Action::StoreStopped(value) => {
                container
                    .update_bundle(|_, record| record.is_stopped = value)
                    .await?
            }
            Action::StoreRestart => {
                container
                    .update_bundle(|_, record| record.restarts += 1)
                    .await?
            }
            Action::Launch => {
                if let Err(error) = self.launch(locked).await {
                    self.handle(locked, Event::StartFailed).await?;
                    return Err(error);
                }
            }
            Action::Relaunch => {
                if let Err(error) = self.launch(locked).await {
                    tracing::warn!(container = container.bundle().plan.name, %error, "failed to restart a container");
                }
            }
            Action::EmitKill => self.standalone.emit_event(
                container,
                "kill",
                &[("signal", libc::SIGKILL.to_string())],
            ),
            Action::EmitDie(code) => {
                self.standalone
                    .emit_event(container, "die", &[("exitCode", code.to_string())])
            }
            Action::Kill => {
                if let Some(processes) = &locked.processes {
                    lifecycle::kill(&container.bundle(), processes).await?;
                }
            }
            Action::Observe => self.observe(locked).await?,
            Action::AwaitSupervisor => {
                if let Ok(Some(state)) = container.directory.state() {
                    state
                        .supervisor
                        .exits_within(SUPERVISOR_EXIT_TIMEOUT)
                        .await
                        .map_err(failed("failed to wait for container"))?;
                }
            }
            Action::WriteExit(exit) => {
                if let Err(error) = container.directory.write_exit(exit.code, &exit.error) {
                    tracing::warn!(%error, "failed to record why a container did not start");
                }
            }
            Action::ReleaseAddresses => self.release_addresses(container).await,
            Action::PublishExit(exit) => {
                container.report(Event::CleanedUp(exit));
                self.standalone.publish();
            }
            Action::Destroy { volumes } => {
                locked.pending_attaches.clear();
                self.destroy(container, volumes).await?;
            }
            Action::RefuseRemoval(state) => {
                return Err(DriverError::Refused(format!(
                    "cannot remove container \"/{}\": container is {state}: stop the container before removing or \
                     force remove",
                    container.bundle().plan.name
                )));
            }
        }
        Ok(())
    }
}
