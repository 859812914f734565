//! Carries out what users ask of standalone containers.

use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::subnet::Subnet;
use shoal_protocol::{ObjectId, TaskId};
use tokio::sync::oneshot;

use super::{Container, Fate};
use crate::driver::by_hand::{Attached, ByHand, Wish};
use crate::driver::keeper::{Condition, Keeper, LocalNetwork, Move, NewContainer, Stopping, Surroundings, Update};
use crate::driver::{DriverError, Exit};
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::{Bundle, ProcessState};
use crate::embedded::cgroup::CgroupLimits;
use crate::embedded::container::attach;
use crate::embedded::container::lifecycle::{self, RunState};
use crate::embedded::container::ops::signal_number;
use crate::embedded::error::blocking;

/// Upper bound on the clients that wait for the start of a container.
const PENDING_ATTACHES_MAX: usize = 16;

#[async_trait]
impl Keeper for EmbeddedDriver {
    fn serve(self: Arc<Self>, hooks: Surroundings) -> BoxFuture<'static, ()> {
        self.watch_all(hooks).boxed()
    }

    async fn create(&self, new: NewContainer) -> Result<(), DriverError> {
        self.create_container(new).await
    }

    async fn start(&self, task: TaskId) -> Result<bool, DriverError> {
        let container = self.standalone.get(task)?;
        let mut turn = container.lock().await?;
        if let RunState::Running(_) = self.settle(&container).await? {
            return Ok(false);
        }
        container
            .update_bundle(|_, record| (record.was_started, record.is_stopped, record.restarts) = (true, false, 0))
            .await?;
        let Err(error) = self.launch(&container, std::mem::take(&mut turn)).await else { return Ok(true) };
        // The user sees the error, so nothing tries again behind their back.
        container.update_bundle(|_, record| record.is_stopped = true).await?;
        Err(error)
    }

    async fn stop(&self, task: TaskId, options: &Stopping) -> Result<bool, DriverError> {
        let container = self.standalone.get(task)?;
        let mut bundle = Bundle::clone(&container.bundle());
        bundle.stop_signal = options.signal.as_deref().map_or(Ok(bundle.stop_signal), signal_number)?;
        bundle.plan.stop_grace = options.grace.unwrap_or(bundle.plan.stop_grace);
        let Some(state) = self.mark_stopped(&container).await? else { return Ok(false) };
        self.standalone.emit_event(&container, "kill", &[("signal", bundle.stop_signal.to_string())]);
        // Not in its turn, so that another client can kill it during its grace.
        lifecycle::stop(&bundle, &state).await?;
        self.await_settled(&container).await?;
        self.standalone.emit_event(&container, "stop", &[]);
        Ok(true)
    }

    async fn restart(&self, task: TaskId, options: &Stopping) -> Result<(), DriverError> {
        let container = self.standalone.get(task)?;
        container.fate.send_modify(|fate| fate.restarting += 1);
        let restarted = async {
            Keeper::stop(self, task, options).await?;
            Keeper::start(self, task).await
        }
        .await;
        container.fate.send_modify(|fate| fate.restarting -= 1);
        container.wake_watcher.notify_one();
        restarted.map(|_| self.standalone.emit_event(&container, "restart", &[]))
    }

    async fn kill(&self, task: TaskId, signal: &str) -> Result<(), DriverError> {
        let container = self.standalone.get(task)?;
        let number = signal_number(signal)?;
        if [libc::SIGKILL, container.bundle().stop_signal].contains(&number) {
            self.mark_stopped(&container).await?;
        }
        if container.is_running() {
            self.standalone.emit_event(&container, "kill", &[("signal", number.to_string())]);
        }
        self.storage.signal(task, signal).await?;
        if number == libc::SIGKILL { self.await_settled(&container).await } else { Ok(()) }
    }

    async fn remove(&self, task: TaskId, force: bool, volumes: bool) -> Result<(), DriverError> {
        let container = self.standalone.get(task)?;
        let mut turn = container.lock().await?;
        let bundle = container.bundle();
        let record = container.record();
        let state = match self.settle(&container).await? {
            RunState::Running(_) if !force => Some("running"),
            RunState::Exited(exit) if !force && record.restarts_after(exit.code) => Some("restarting"),
            RunState::Running(state) => {
                self.standalone.emit_event(&container, "kill", &[("signal", libc::SIGKILL.to_string())]);
                lifecycle::kill(&bundle, &state).await?;
                self.settle(&container).await.map(|_| None)?
            }
            RunState::Created | RunState::Exited(_) => None,
        };
        if let Some(state) = state {
            return Err(DriverError::Refused(format!(
                "cannot remove container \"/{}\": container is {state}: stop the container before removing or force remove",
                bundle.plan.name
            )));
        }
        turn.clear();
        self.destroy(&container, volumes).await
    }

    async fn pause(&self, task: TaskId, is_paused: bool) -> Result<(), DriverError> {
        let container = self.standalone.get(task)?;
        let _locked = container.lock().await?;
        self.storage.pause(task, is_paused).await?;
        self.standalone.emit_event(&container, if is_paused { "pause" } else { "unpause" }, &[]);
        Ok(())
    }

    async fn update(&self, task: TaskId, change: Update) -> Result<(), DriverError> {
        let container = self.standalone.get(task)?;
        let _locked = container.lock().await?;
        let life = self.settle(&container).await?;
        let before = container.bundle();
        let mut record = container.record();
        // A new policy holds from the next end on.
        record.is_stopped |= matches!(&life, RunState::Exited(exit) if !record.restarts_after(exit.code));
        let mut limits = before.plan.limits.clone();
        change(&mut limits, &mut record.settings).map_err(DriverError::Invalid)?;
        let old = before.cgroup_limits();
        let new = CgroupLimits::new(&limits, before.processes);
        let set = async |to: CgroupLimits, from: CgroupLimits| {
            let group = before.cgroup.clone();
            let runs = matches!(life, RunState::Running(_));
            blocking("failed to change the limits", move || if runs { to.set(&from, &group) } else { Ok(()) }).await
        };
        let changed = async {
            set(new, old).await?;
            container.update_bundle(|bundle, stored| (bundle.plan.limits, *stored) = (limits, record)).await
        };
        if let Err(error) = changed.await {
            let _ = set(old, new).await; // the first error is the useful one
            return Err(error);
        }
        container.wake_watcher.notify_one();
        self.standalone.emit_event(&container, "update", &[]);
        Ok(())
    }

    async fn rename(&self, task: TaskId, name: &str) -> Result<(), DriverError> {
        self.rename_container(&*self.standalone.get(task)?, name).await
    }

    fn wait(&self, task: TaskId, condition: Condition) -> Result<BoxFuture<'static, Exit>, DriverError> {
        let mut fate = self.standalone.get(task)?.fate.subscribe();
        let Fate { is_running, exits, .. } = *fate.borrow();
        let is_met = move |fate: &Fate| match condition {
            _ if fate.is_removed => true,
            Condition::NotRunning => !is_running || fate.exits > exits,
            Condition::NextExit => fate.exits > exits,
            Condition::Removed => false,
        };
        let wait = async move {
            let exit = fate.wait_for(is_met).await.map(|fate| fate.exit.clone());
            exit.unwrap_or_else(|_| Exit { code: -1, error: "this node leaves its cluster or shuts down".to_owned() })
        };
        Ok(wait.boxed())
    }

    async fn attach(&self, task: TaskId, options: Wish) -> Result<BoxFuture<'static, Option<Attached>>, DriverError> {
        let container = self.standalone.get(task)?;
        let mut turn = container.lock().await?;
        self.standalone.emit_event(&container, "attach", &[]);
        if let RunState::Running(_) = self.settle(&container).await? {
            let attached = self.storage.attach(task, options).await?;
            return Ok(std::future::ready(Some(attached)).boxed());
        }
        turn.retain(|(_, client)| !client.is_closed());
        if turn.len() >= PENDING_ATTACHES_MAX {
            return Err(DriverError::Refused(format!(
                "{PENDING_ATTACHES_MAX} clients wait for the container, and no more may"
            )));
        }
        let (client, socket) = oneshot::channel();
        turn.push((options, client));
        Ok(async move { attach::read_reply(socket.await.ok()?).await.ok() }.boxed())
    }

    async fn rewire(&self, task: TaskId, change: Move) -> Result<(), DriverError> {
        self.change_networks(&*self.standalone.get(task)?, change).await
    }

    fn networks(&self) -> Vec<LocalNetwork> {
        self.standalone.networks.all()
    }

    async fn create_network(&self, request: NetworkRequest, taken: Vec<Subnet>) -> Result<ObjectId, DriverError> {
        self.add_network(request, taken).await
    }

    async fn remove_network(&self, network: ObjectId) -> Result<(), DriverError> {
        self.delete_network(network).await
    }
}

impl EmbeddedDriver {
    /// Keeps a container's policy from starting it again. Returns its processes if it runs.
    async fn mark_stopped(&self, container: &Container) -> Result<Option<ProcessState>, DriverError> {
        let _locked = container.lock().await?;
        let life = self.settle(container).await?;
        // A full disk must not keep a user from stopping a container that no policy starts again.
        if container.record().restarts_after(1) {
            container.update_bundle(|_, record| record.is_stopped = true).await?;
        }
        Ok(if let RunState::Running(state) = life { Some(state) } else { None })
    }

    /// Returns when a container that has ended has given back its ports.
    async fn await_settled(&self, container: &Container) -> Result<(), DriverError> {
        // One that has removed itself has done so.
        let Ok(_locked) = container.lock().await else { return Ok(()) };
        self.settle(container).await.map(drop)
    }
}
