//! The watcher of each standalone container: waits for its exit or for its restart backoff, and emits its health
//! events.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use shoal_control::task::health::HealthStatus;
use tokio::time::{Instant, timeout};

use super::Container;
use super::state_machine::{Event, Wait, starts_with_daemon};
use crate::driver::container_manager::DaemonHooks;
use crate::driver::{Driver, DriverError};
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::ProcessState;
use crate::embedded::container::lifecycle::RunState;
use crate::embedded::container::write_limit;
use crate::embedded::error::failed;

/// Delay after a failure to observe or to remove a container.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Drops the daemon's hooks when the watchers stop, because the hooks keep ports open.
struct HooksGuard(Arc<EmbeddedDriver>);

impl Drop for HooksGuard {
    fn drop(&mut self) {
        self.0.standalone.hooks.lock().take();
    }
}

impl EmbeddedDriver {
    pub(super) fn watch_all(self: Arc<Self>, hooks: DaemonHooks) -> impl Future<Output = ()> {
        for bundle in self.standalone.running() {
            let published = bundle
                .standalone
                .iter()
                .flat_map(|record| record.published());
            for (binding, port) in published {
                let backend = (bundle.address, binding.target).into();
                hooks.ports.restore(port, binding.address, backend);
            }
        }

        *self.standalone.hooks.lock() = Some(Arc::new(hooks));
        let found = self.standalone.all();
        let guard = HooksGuard(self);

        async move {
            let HooksGuard(driver) = &guard;
            driver
                .standalone
                .closed
                .run_until_cancelled(driver.watch_each(found))
                .await;
        }
    }

    /// Runs a watcher for each container, including those that are created later. Never returns.
    async fn watch_each(&self, found: Vec<Arc<Container>>) {
        self.report_daemon_start(found).await;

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

    /// Reports [`Event::DaemonStarted`] to the containers whose policy starts them with the daemon.
    async fn report_daemon_start(&self, found: Vec<Arc<Container>>) {
        for container in &found {
            // The other containers are not locked, so that a slow command does not delay all watchers.
            if !starts_with_daemon(&container.record()) {
                continue;
            }
            let Ok(mut locked) = container.lock().await else {
                continue;
            };

            let has_run = matches!(container.directory.state(), Ok(Some(_)));
            if let Err(error) = self
                .handle(&mut locked, Event::DaemonStarted { has_run })
                .await
            {
                tracing::warn!(%error, "failed to apply the restart policy 'always'; the container stays stopped");
            }
        }
    }

    /// Watches one container until it is removed.
    async fn watch(&self, container: &Container) {
        loop {
            let result = self.watch_once(container).await;
            if container.is_removed() {
                return;
            }
            if let Err(error) = result {
                tracing::warn!(container = container.bundle().plan.name, %error, "failed to watch a container");
                let _ = timeout(RETRY_AFTER, container.wake_watcher.notified()).await;
            }
        }
    }

    /// Asks the state machine what to wait for, waits without the container's lock, and reports the outcome.
    async fn watch_once(&self, container: &Container) -> Result<(), DriverError> {
        let mut locked = self.lock_and_observe(container).await?;
        self.handle(&mut locked, Event::Reconcile).await?;
        let wait = container.machine.borrow().wait;
        let processes = locked.processes.take();
        drop(locked);

        let since = Instant::now();
        let mut result = Ok(());
        match wait {
            Wait::Exit => {
                let processes =
                    processes.expect("only a container that was observed running is waited for");
                result = self.follow(container, &processes).await;
            }
            Wait::Backoff(delay) => {
                let task = container.bundle().plan.task;
                tracing::debug!(%task, ?delay, "backing off before restarting a container");
                let woken = timeout(delay, container.wake_watcher.notified()).await;
                if woken.is_err() {
                    let mut locked = container.lock().await?;
                    return self.handle(&mut locked, Event::BackoffElapsed).await;
                }
            }
            Wait::Command => container.wake_watcher.notified().await,
        }

        container.report(Event::WaitEnded(since.elapsed()));
        result
    }

    /// Waits until the container exits or the watcher is woken, and enforces the write limit in the meantime.
    async fn follow(&self, container: &Container, state: &ProcessState) -> Result<(), DriverError> {
        let limit = self.config.write_limit_bytes;
        tokio::select! {
            exited = state.supervisor.exited() => return exited.map_err(failed("failed to wait for container")),
            () = self.emit_health_events(container) => return Ok(()),
            () = container.wake_watcher.notified() => return Ok(()),
            () = write_limit::exceeded(&container.directory, limit) => {}
        }

        // The lock prevents a new start while the files are removed.
        let _locked = container.lock().await?;
        let RunState::Running(state) = container.run_state()? else {
            return Ok(());
        };
        write_limit::enforce(&container.directory, &container.bundle(), &state, limit).await
    }

    /// Publishes each change of a running container's health. Never returns.
    async fn emit_health_events(&self, container: &Container) {
        let task = container.bundle().plan.task;
        let mut known = container
            .directory
            .health()
            .ok()
            .map(|record| record.status);

        while let Ok(Some(report)) = self.health(task, known).await {
            known = Some(report.status);
            let action = match report.status {
                HealthStatus::Starting => continue,
                HealthStatus::Healthy => "health_status: healthy",
                HealthStatus::Unhealthy => "health_status: unhealthy",
            };
            self.standalone.emit_event(container, action, &[]);
        }
        pending().await
    }
}
