//! The commands for standalone containers: start, stop, restart, kill, remove, update, wait and attach.

use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::{ObjectId, TaskId};
use tokio::sync::oneshot;

use super::state_machine::{Event, is_stop};
use super::{CLOSING, Container};
use crate::driver::container_manager::{
    ContainerManager, DaemonHooks, LocalNetwork, NetworkChange, NewContainer, StopOptions, Update,
    WaitCondition,
};
use crate::driver::container_ops::{AttachOptions, Attached, ContainerOps};
use crate::driver::{DriverError, Exit};
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::{Bundle, ProcessState};
use crate::embedded::cgroup::CgroupLimits;
use crate::embedded::container::ops::signal_number;
use crate::embedded::container::{attach, lifecycle};
use crate::embedded::error::blocking;

/// Upper bound on the clients that wait for the start of a container.
const PENDING_ATTACHES_MAX: usize = 16;

#[async_trait]
impl ContainerManager for EmbeddedDriver {
    fn serve(self: Arc<Self>, hooks: DaemonHooks) -> BoxFuture<'static, ()> {
        self.watch_all(hooks).boxed()
    }

    async fn create(&self, new: NewContainer) -> Result<(), DriverError> {
        self.create_container(new).await
    }

    async fn start(&self, task: TaskId) -> Result<bool, DriverError> {
        let container = self.standalone.get(task)?;
        let mut locked = self.lock_and_observe(&container).await?;
        let was_running = locked.processes.is_some();
        self.handle(&mut locked, Event::Start).await?;
        Ok(!was_running)
    }

    async fn stop(&self, task: TaskId, options: &StopOptions) -> Result<bool, DriverError> {
        let container = self.standalone.get(task)?;
        let mut bundle = Bundle::clone(&container.bundle());
        if let Some(signal) = &options.signal {
            bundle.stop_signal = signal_number(signal)?;
        }
        if let Some(timeout) = options.timeout {
            bundle.plan.stop_grace = timeout;
        }

        let Some(state) = self.begin_stop(&container).await? else {
            return Ok(false);
        };
        self.standalone.emit_event(
            &container,
            "kill",
            &[("signal", bundle.stop_signal.to_string())],
        );

        // The container's lock is not held, so that `kill` works during the stop timeout.
        lifecycle::stop(&bundle, &state).await?;
        self.await_cleanup(&container).await?;
        self.standalone.emit_event(&container, "stop", &[]);
        Ok(true)
    }

    async fn restart(&self, task: TaskId, options: &StopOptions) -> Result<(), DriverError> {
        let container = self.standalone.get(task)?;

        container.report(Event::RestartBegan);
        let restarted = match ContainerManager::stop(self, task, options).await {
            Ok(_) => ContainerManager::start(self, task).await,
            Err(error) => Err(error),
        };
        container.report(Event::RestartEnded);
        container.wake_watcher.notify_one();

        restarted?;
        self.standalone.emit_event(&container, "restart", &[]);
        Ok(())
    }

    async fn kill(&self, task: TaskId, signal: &str) -> Result<(), DriverError> {
        let container = self.standalone.get(task)?;
        let number = signal_number(signal)?;

        if is_stop(number, container.bundle().stop_signal) {
            self.begin_stop(&container).await?;
        }
        if container.is_running() {
            self.standalone
                .emit_event(&container, "kill", &[("signal", number.to_string())]);
        }

        self.storage.signal(task, signal).await?;
        if number == libc::SIGKILL {
            self.await_cleanup(&container).await?;
        }
        Ok(())
    }

    async fn remove(&self, task: TaskId, force: bool, volumes: bool) -> Result<(), DriverError> {
        let container = self.standalone.get(task)?;
        let mut locked = self.lock_and_observe(&container).await?;
        self.handle(&mut locked, Event::Remove { force, volumes })
            .await
    }

    async fn pause(&self, task: TaskId, is_paused: bool) -> Result<(), DriverError> {
        let container = self.standalone.get(task)?;
        let _locked = container.lock().await?;
        self.storage.pause(task, is_paused).await?;
        self.standalone
            .emit_event(&container, if is_paused { "pause" } else { "unpause" }, &[]);
        Ok(())
    }

    async fn update(&self, task: TaskId, change: Update) -> Result<(), DriverError> {
        let container = self.standalone.get(task)?;
        let locked = self.lock_and_observe(&container).await?;

        let before = container.bundle();
        let mut record = container.record();
        record.is_stopped = container.machine.borrow().is_stopped_after_update(&record);
        let mut limits = before.plan.limits.clone();
        change(&mut limits, &mut record.settings).map_err(DriverError::Invalid)?;

        let is_running = locked.processes.is_some();
        let old = before.cgroup_limits();
        let new = CgroupLimits::new(&limits, before.processes);
        let changed = async {
            change_limits(&before, is_running, old, new).await?;
            container
                .update_bundle(|bundle, stored| {
                    bundle.plan.limits = limits;
                    *stored = record;
                })
                .await
        };
        if let Err(error) = changed.await {
            // Roll back. The first error is the useful one.
            let _ = change_limits(&before, is_running, new, old).await;
            return Err(error);
        }

        container.wake_watcher.notify_one();
        self.standalone.emit_event(&container, "update", &[]);
        Ok(())
    }

    async fn rename(&self, task: TaskId, name: &str) -> Result<(), DriverError> {
        self.rename_container(&*self.standalone.get(task)?, name)
            .await
    }

    fn wait(
        &self,
        task: TaskId,
        condition: WaitCondition,
    ) -> Result<BoxFuture<'static, Exit>, DriverError> {
        let mut machine = self.standalone.get(task)?.machine.subscribe();
        let before = machine.borrow().clone();

        let wait = async move {
            let met = machine.wait_for(|machine| machine.meets(condition, &before));
            match met.await {
                Ok(machine) => machine.last_exit.clone(),
                Err(_) => Exit {
                    code: -1,
                    error: CLOSING.to_owned(),
                },
            }
        };
        Ok(wait.boxed())
    }

    async fn attach(
        &self,
        task: TaskId,
        options: AttachOptions,
    ) -> Result<BoxFuture<'static, Option<Attached>>, DriverError> {
        let container = self.standalone.get(task)?;
        let mut locked = container.lock().await?;
        self.standalone.emit_event(&container, "attach", &[]);

        self.observe(&mut locked).await?;
        if locked.processes.is_some() {
            let attached = self.storage.attach(task, options).await?;
            return Ok(std::future::ready(Some(attached)).boxed());
        }

        locked
            .pending_attaches
            .retain(|(_, client)| !client.is_closed());
        if locked.pending_attaches.len() >= PENDING_ATTACHES_MAX {
            return Err(DriverError::Refused(format!(
                "failed to attach: {PENDING_ATTACHES_MAX} clients are already waiting for the container to start"
            )));
        }

        let (client, socket) = oneshot::channel();
        locked.pending_attaches.push((options, client));
        Ok(async move { attach::read_reply(socket.await.ok()?).await.ok() }.boxed())
    }

    async fn update_networks(
        &self,
        task: TaskId,
        change: NetworkChange,
    ) -> Result<(), DriverError> {
        self.change_networks(&*self.standalone.get(task)?, change)
            .await
    }

    fn networks(&self) -> Vec<LocalNetwork> {
        self.standalone.networks.all()
    }

    async fn create_network(
        &self,
        request: NetworkRequest,
        taken: Vec<Subnet>,
    ) -> Result<ObjectId, DriverError> {
        self.add_network(request, taken).await
    }

    async fn remove_network(&self, network: ObjectId) -> Result<(), DriverError> {
        self.delete_network(network).await
    }
}

impl EmbeddedDriver {
    /// Turns off the restart policy of a container. Returns its processes if it is running.
    async fn begin_stop(&self, container: &Container) -> Result<Option<ProcessState>, DriverError> {
        let mut locked = self.lock_and_observe(container).await?;
        self.handle(&mut locked, Event::Stop).await?;
        Ok(locked.processes)
    }

    /// Waits until a container that has exited has released its ports.
    async fn await_cleanup(&self, container: &Container) -> Result<(), DriverError> {
        // A container that was removed in the meantime has released them.
        let Ok(mut locked) = container.lock().await else {
            return Ok(());
        };
        self.observe(&mut locked).await
    }
}

/// Changes the limits of a container's cgroup. Does nothing unless the container is running.
async fn change_limits(
    bundle: &Bundle,
    is_running: bool,
    from: CgroupLimits,
    to: CgroupLimits,
) -> Result<(), DriverError> {
    let group = bundle.cgroup.clone();
    blocking("failed to change the limits", move || {
        if is_running {
            to.set(&from, &group)
        } else {
            Ok(())
        }
    })
    .await
}
