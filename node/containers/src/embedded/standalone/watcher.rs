//! Watches each standalone container: reports its health, and starts it again or removes it when it has ended.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use shoal_control::task::health::HealthStatus;
use tokio::time::{Instant, sleep};

use super::Container;
use crate::driver::keeper::{Restart, Surroundings};
use crate::driver::{Driver, DriverError};
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::ProcessState;
use crate::embedded::container::lifecycle::{KILLED_CODE, RunState};
use crate::embedded::container::write_limit;
use crate::embedded::error::failed;

/// The pause before a new start doubles between these bounds, until a run has lasted for [`STEADY`]. Source: moby,
/// `restartmanager`.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const STEADY: Duration = Duration::from_secs(10);

/// Pause after a container could not be looked at or removed.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// What the watcher of a container waits for.
enum Next {
    End(ProcessState),
    Restart,
    User,
}

/// Gives the surroundings back when the watching ends, because they keep ports open.
struct HooksGuard(Arc<EmbeddedDriver>);

impl Drop for HooksGuard {
    fn drop(&mut self) {
        self.0.standalone.hooks.lock().take();
    }
}

impl EmbeddedDriver {
    pub(super) fn watch_all(self: Arc<Self>, hooks: Surroundings) -> impl Future<Output = ()> {
        for bundle in self.standalone.running() {
            for (binding, port) in bundle.standalone.iter().flat_map(|record| record.published()) {
                hooks.ports.keep(port, binding.address, (bundle.address, binding.target).into());
            }
        }
        *self.standalone.hooks.lock() = Some(Arc::new(hooks));
        let found = self.standalone.all();
        let guard = HooksGuard(self);
        async move {
            let HooksGuard(driver) = &guard;
            driver.standalone.closed.run_until_cancelled(driver.watch_each(found)).await;
        }
    }

    async fn watch_each(&self, found: Vec<Arc<Container>>) {
        for container in found.iter().filter(|container| container.record().settings.restart == Restart::Always) {
            let Ok(_locked) = container.lock().await else { continue };
            let has_run = matches!(container.directory.state(), Ok(Some(_)));
            if let Err(error) = container.update_bundle(|_, record| record.is_stopped &= !has_run).await {
                tracing::warn!(%error, "a container that a user has stopped stays so");
            }
        }
        drop(found);
        let mut watchers = FuturesUnordered::new();
        let mut watched = BTreeSet::new();
        let mut changed = self.standalone.changed.subscribe();
        loop {
            for container in self.standalone.all() {
                let task = container.bundle().plan.task;
                if watched.insert(task) {
                    watchers.push(async move {
                        self.watch(&container).await;
                        task
                    });
                }
            }
            tokio::select! {
                _ = changed.changed() => {}
                Some(task) = watchers.next() => drop(watched.remove(&task)),
            }
        }
    }

    /// Returns when the container is removed.
    async fn watch(&self, container: &Container) {
        let mut pause = PAUSE_MIN;
        loop {
            let done = match self.look_after(container).await {
                Ok(Next::End(state)) => {
                    let since = Instant::now();
                    let ended = self.follow(container, &state).await;
                    pause = if since.elapsed() < STEADY { pause } else { PAUSE_MIN };
                    ended
                }
                Ok(Next::Restart) => {
                    if tokio::time::timeout(pause, container.wake_watcher.notified()).await.is_ok() {
                        continue;
                    }
                    pause = (pause * 2).min(PAUSE_MAX);
                    self.start_again(container).await
                }
                Ok(Next::User) => {
                    container.wake_watcher.notified().await;
                    pause = PAUSE_MIN;
                    Ok(())
                }
                Err(error) => Err(error),
            };
            match done {
                _ if container.fate.borrow().is_removed => return,
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(container = container.bundle().plan.name, %error, "failed to look after a container");
                    tokio::select! {
                        () = sleep(RETRY_AFTER) => {}
                        () = container.wake_watcher.notified() => {}
                    }
                }
            }
        }
    }

    /// Returns when a run has ended, or something else has changed.
    async fn follow(&self, container: &Container, state: &ProcessState) -> Result<(), DriverError> {
        let limit = self.config.write_limit_bytes;
        tokio::select! {
            ended = state.supervisor.exited() => return ended.map_err(failed("failed to wait for container")),
            () = self.emit_health_events(container) => return Ok(()),
            () = container.wake_watcher.notified() => return Ok(()),
            () = write_limit::exceeded(&container.directory, limit) => {}
        }
        // In its turn, so that no new run has the files while they are removed.
        let _locked = container.lock().await?;
        let RunState::Running(state) = container.run_state()? else { return Ok(()) };
        write_limit::enforce(&container.directory, &container.bundle(), &state, limit).await
    }

    async fn look_after(&self, container: &Container) -> Result<Next, DriverError> {
        let mut turn = container.lock().await?;
        let life = self.settle(container).await?;
        let record = container.record();
        let is_restarting = container.fate.borrow().restarting > 0;
        match life {
            RunState::Running(state) => Ok(Next::End(state)),
            _ if is_restarting => Ok(Next::User),
            RunState::Exited(exit) if record.restarts_after(exit.code) => Ok(Next::Restart),
            // The daemon or the machine has ended while the container started.
            RunState::Created if record.was_started && record.restarts_after(KILLED_CODE) => Ok(Next::Restart),
            RunState::Exited(_) if record.settings.removes_itself => {
                turn.clear();
                self.destroy(container, true).await.map(|()| Next::User)
            }
            RunState::Created | RunState::Exited(_) => Ok(Next::User),
        }
    }

    async fn start_again(&self, container: &Container) -> Result<(), DriverError> {
        let mut turn = container.lock().await?;
        if container.is_running() || container.record().is_stopped {
            return Ok(()); // a user was faster
        }
        container.update_bundle(|_, record| record.restarts += 1).await?;
        if let Err(error) = self.launch(container, std::mem::take(&mut turn)).await {
            tracing::warn!(container = container.bundle().plan.name, %error, "failed to start a container again");
        }
        Ok(())
    }

    /// Publishes each change of a running container's health. Never returns.
    async fn emit_health_events(&self, container: &Container) {
        let task = container.bundle().plan.task;
        let mut known = container.directory.health().ok().map(|record| record.status);
        while let Ok(Some(report)) = self.health(task, known).await {
            known = Some(report.status);
            match report.status {
                HealthStatus::Starting => {}
                HealthStatus::Healthy => self.standalone.emit_event(container, "health_status: healthy", &[]),
                HealthStatus::Unhealthy => self.standalone.emit_event(container, "health_status: unhealthy", &[]),
            }
        }
        pending().await
    }
}
