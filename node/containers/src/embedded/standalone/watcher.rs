//! Watches each standalone container: reports its health, and starts it again or removes it when it has ended.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use shoal_control::task::health::HealthStatus;
use tokio::time::{Instant, sleep};

use super::{Own, locked};
use crate::driver::keeper::{Restart, Surroundings};
use crate::driver::{Driver, DriverError};
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::State;
use crate::embedded::container::lifecycle::{KILLED_CODE, Life};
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
    End(State),
    Restart,
    User,
}

/// Gives the surroundings back when the watching ends, because they keep ports open.
struct Watching(Arc<EmbeddedDriver>);

impl Drop for Watching {
    fn drop(&mut self) {
        locked(&self.0.kept.surroundings).take();
    }
}

impl EmbeddedDriver {
    pub(super) fn watch_all(self: Arc<Self>, surroundings: Surroundings) -> impl Future<Output = ()> {
        for bundle in self.kept.running() {
            for (wished, port) in bundle.standing.iter().flat_map(|standing| standing.published()) {
                surroundings.ports.keep(port, wished.address, (bundle.address, wished.target).into());
            }
        }
        *locked(&self.kept.surroundings) = Some(Arc::new(surroundings));
        let found = self.kept.all();
        let watching = Watching(self);
        async move {
            let Watching(driver) = &watching;
            driver.kept.closed.run_until_cancelled(driver.watch_each(found)).await;
        }
    }

    async fn watch_each(&self, found: Vec<Arc<Own>>) {
        for own in found.iter().filter(|own| own.standing().settings.restart == Restart::Always) {
            let Ok(_turn) = own.turn().await else { continue };
            let has_run = matches!(own.directory.state(), Ok(Some(_)));
            if let Err(error) = own.change(|_, standing| standing.is_stopped &= !has_run).await {
                tracing::warn!(%error, "a container that a user has stopped stays so");
            }
        }
        drop(found);
        let mut watchers = FuturesUnordered::new();
        let mut watched = BTreeSet::new();
        let mut changed = self.kept.changed.subscribe();
        loop {
            for own in self.kept.all() {
                let task = own.bundle().plan.task;
                if watched.insert(task) {
                    watchers.push(async move {
                        self.watch(&own).await;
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
    async fn watch(&self, own: &Own) {
        let mut pause = PAUSE_MIN;
        loop {
            let done = match self.look_after(own).await {
                Ok(Next::End(state)) => {
                    let since = Instant::now();
                    let ended = self.follow(own, &state).await;
                    pause = if since.elapsed() < STEADY { pause } else { PAUSE_MIN };
                    ended
                }
                Ok(Next::Restart) => {
                    if tokio::time::timeout(pause, own.woken.notified()).await.is_ok() {
                        continue;
                    }
                    pause = (pause * 2).min(PAUSE_MAX);
                    self.start_again(own).await
                }
                Ok(Next::User) => {
                    own.woken.notified().await;
                    pause = PAUSE_MIN;
                    Ok(())
                }
                Err(error) => Err(error),
            };
            match done {
                _ if own.fate.borrow().is_removed => return,
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(container = own.bundle().plan.name, %error, "failed to look after a container");
                    tokio::select! {
                        () = sleep(RETRY_AFTER) => {}
                        () = own.woken.notified() => {}
                    }
                }
            }
        }
    }

    /// Returns when a run has ended, or something else has changed.
    async fn follow(&self, own: &Own, state: &State) -> Result<(), DriverError> {
        let limit = self.config.write_limit_bytes;
        tokio::select! {
            ended = state.supervisor.ended() => return ended.map_err(failed("failed to wait for container")),
            () = self.tell_health(own) => return Ok(()),
            () = own.woken.notified() => return Ok(()),
            () = write_limit::exceeded(&own.directory, limit) => {}
        }
        // In its turn, so that no new run has the files while they are removed.
        let _turn = own.turn().await?;
        let Life::Running(state) = own.life()? else { return Ok(()) };
        write_limit::enforce(&own.directory, &own.bundle(), &state, limit).await
    }

    async fn look_after(&self, own: &Own) -> Result<Next, DriverError> {
        let mut turn = own.turn().await?;
        let life = self.settle(own).await?;
        let standing = own.standing();
        let is_restarting = own.fate.borrow().restarting > 0;
        match life {
            Life::Running(state) => Ok(Next::End(state)),
            _ if is_restarting => Ok(Next::User),
            Life::Ended(record) if standing.restarts_after(record.code) => Ok(Next::Restart),
            // The daemon or the machine has ended while the container started.
            Life::Created if standing.was_started && standing.restarts_after(KILLED_CODE) => Ok(Next::Restart),
            Life::Ended(_) if standing.settings.removes_itself => {
                turn.clear();
                self.destroy(own, true).await.map(|()| Next::User)
            }
            Life::Created | Life::Ended(_) => Ok(Next::User),
        }
    }

    async fn start_again(&self, own: &Own) -> Result<(), DriverError> {
        let mut turn = own.turn().await?;
        if own.is_running() || own.standing().is_stopped {
            return Ok(()); // a user was faster
        }
        own.change(|_, standing| standing.restarts += 1).await?;
        if let Err(error) = self.launch(own, std::mem::take(&mut turn)).await {
            tracing::warn!(container = own.bundle().plan.name, %error, "failed to start a container again");
        }
        Ok(())
    }

    /// Publishes each change of a running container's health. Never returns.
    async fn tell_health(&self, own: &Own) {
        let task = own.bundle().plan.task;
        let mut known = own.directory.health().ok().map(|record| record.status);
        while let Ok(Some(report)) = self.health(task, known).await {
            known = Some(report.status);
            match report.status {
                HealthStatus::Starting => {}
                HealthStatus::Healthy => self.kept.tell_of(own, "health_status: healthy", &[]),
                HealthStatus::Unhealthy => self.kept.tell_of(own, "health_status: unhealthy", &[]),
            }
        }
        pending().await
    }
}
