//! Carries out what users ask of standalone containers.

use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::subnet::Subnet;
use shoal_protocol::{ObjectId, TaskId};
use tokio::sync::oneshot;

use super::{Fate, Own};
use crate::driver::by_hand::{Attached, ByHand, Wish};
use crate::driver::keeper::{Condition, Keeper, LocalNetwork, Move, NewContainer, Stopping, Surroundings, Update};
use crate::driver::{DriverError, Exit};
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::{Bundle, State};
use crate::embedded::cgroup::Bounds;
use crate::embedded::container::attach;
use crate::embedded::container::lifecycle::{self, Life};
use crate::embedded::container::ops::number_of;
use crate::embedded::error::blocking;

/// Upper bound on the clients that wait for the start of a container.
const EARLY_MAX: usize = 16;

#[async_trait]
impl Keeper for EmbeddedDriver {
    fn serve(self: Arc<Self>, surroundings: Surroundings) -> BoxFuture<'static, ()> {
        self.watch_all(surroundings).boxed()
    }

    async fn create(&self, new: NewContainer) -> Result<(), DriverError> {
        self.make(new).await
    }

    async fn start(&self, task: TaskId) -> Result<bool, DriverError> {
        let own = self.kept.own(task)?;
        let mut turn = own.turn().await?;
        if let Life::Running(_) = self.settle(&own).await? {
            return Ok(false);
        }
        own.change(|_, standing| (standing.was_started, standing.is_stopped, standing.restarts) = (true, false, 0))
            .await?;
        let Err(error) = self.launch(&own, std::mem::take(&mut turn)).await else { return Ok(true) };
        // The user sees the error, so nothing tries again behind their back.
        own.change(|_, standing| standing.is_stopped = true).await?;
        Err(error)
    }

    async fn stop(&self, task: TaskId, how: &Stopping) -> Result<bool, DriverError> {
        let own = self.kept.own(task)?;
        let mut bundle = Bundle::clone(&own.bundle());
        bundle.stop_signal = how.signal.as_deref().map_or(Ok(bundle.stop_signal), number_of)?;
        bundle.plan.stop_grace = how.grace.unwrap_or(bundle.plan.stop_grace);
        let Some(state) = self.mark_stopped(&own).await? else { return Ok(false) };
        self.kept.tell_of(&own, "kill", &[("signal", bundle.stop_signal.to_string())]);
        // Not in its turn, so that another client can kill it during its grace.
        lifecycle::stop(&bundle, &state).await?;
        self.await_settled(&own).await?;
        self.kept.tell_of(&own, "stop", &[]);
        Ok(true)
    }

    async fn restart(&self, task: TaskId, how: &Stopping) -> Result<(), DriverError> {
        let own = self.kept.own(task)?;
        own.fate.send_modify(|fate| fate.restarting += 1);
        let restarted = async {
            Keeper::stop(self, task, how).await?;
            Keeper::start(self, task).await
        }
        .await;
        own.fate.send_modify(|fate| fate.restarting -= 1);
        own.woken.notify_one();
        restarted.map(|_| self.kept.tell_of(&own, "restart", &[]))
    }

    async fn kill(&self, task: TaskId, signal: &str) -> Result<(), DriverError> {
        let own = self.kept.own(task)?;
        let number = number_of(signal)?;
        if [libc::SIGKILL, own.bundle().stop_signal].contains(&number) {
            self.mark_stopped(&own).await?;
        }
        if own.is_running() {
            self.kept.tell_of(&own, "kill", &[("signal", number.to_string())]);
        }
        self.storage.signal(task, signal).await?;
        if number == libc::SIGKILL { self.await_settled(&own).await } else { Ok(()) }
    }

    async fn remove(&self, task: TaskId, force: bool, volumes: bool) -> Result<(), DriverError> {
        let own = self.kept.own(task)?;
        let mut turn = own.turn().await?;
        let bundle = own.bundle();
        let standing = own.standing();
        let state = match self.settle(&own).await? {
            Life::Running(_) if !force => Some("running"),
            Life::Ended(record) if !force && standing.restarts_after(record.code) => Some("restarting"),
            Life::Running(state) => {
                self.kept.tell_of(&own, "kill", &[("signal", libc::SIGKILL.to_string())]);
                lifecycle::kill(&bundle, &state).await?;
                self.settle(&own).await.map(|_| None)?
            }
            Life::Created | Life::Ended(_) => None,
        };
        if let Some(state) = state {
            return Err(DriverError::Refused(format!(
                "cannot remove container \"/{}\": container is {state}: stop the container before removing or force remove",
                bundle.plan.name
            )));
        }
        turn.clear();
        self.destroy(&own, volumes).await
    }

    async fn pause(&self, task: TaskId, is_paused: bool) -> Result<(), DriverError> {
        let own = self.kept.own(task)?;
        let _turn = own.turn().await?;
        self.storage.pause(task, is_paused).await?;
        self.kept.tell_of(&own, if is_paused { "pause" } else { "unpause" }, &[]);
        Ok(())
    }

    async fn update(&self, task: TaskId, change: Update) -> Result<(), DriverError> {
        let own = self.kept.own(task)?;
        let _turn = own.turn().await?;
        let life = self.settle(&own).await?;
        let before = own.bundle();
        let mut standing = own.standing();
        // A new policy holds from the next end on.
        standing.is_stopped |= matches!(&life, Life::Ended(record) if !standing.restarts_after(record.code));
        let mut limits = before.plan.limits.clone();
        change(&mut limits, &mut standing.settings).map_err(DriverError::Invalid)?;
        let old = before.bounds();
        let new = Bounds::new(&limits, before.processes);
        let set = async |to: Bounds, from: Bounds| {
            let group = before.cgroup.clone();
            let runs = matches!(life, Life::Running(_));
            blocking("failed to change the limits", move || if runs { to.set(&from, &group) } else { Ok(()) }).await
        };
        let changed = async {
            set(new, old).await?;
            own.change(|bundle, stored| (bundle.plan.limits, *stored) = (limits, standing)).await
        };
        if let Err(error) = changed.await {
            let _ = set(old, new).await; // the first error is the useful one
            return Err(error);
        }
        own.woken.notify_one();
        self.kept.tell_of(&own, "update", &[]);
        Ok(())
    }

    async fn rename(&self, task: TaskId, name: &str) -> Result<(), DriverError> {
        self.give_name(&*self.kept.own(task)?, name).await
    }

    fn wait(&self, task: TaskId, condition: Condition) -> Result<BoxFuture<'static, Exit>, DriverError> {
        let mut fate = self.kept.own(task)?.fate.subscribe();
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

    async fn attach(&self, task: TaskId, wish: Wish) -> Result<BoxFuture<'static, Option<Attached>>, DriverError> {
        let own = self.kept.own(task)?;
        let mut turn = own.turn().await?;
        self.kept.tell_of(&own, "attach", &[]);
        if let Life::Running(_) = self.settle(&own).await? {
            let attached = self.storage.attach(task, wish).await?;
            return Ok(std::future::ready(Some(attached)).boxed());
        }
        turn.retain(|(_, client)| !client.is_closed());
        if turn.len() >= EARLY_MAX {
            return Err(DriverError::Refused(format!("{EARLY_MAX} clients wait for the container, and no more may")));
        }
        let (client, socket) = oneshot::channel();
        turn.push((wish, client));
        Ok(async move { attach::hear(socket.await.ok()?).await.ok() }.boxed())
    }

    async fn rewire(&self, task: TaskId, change: Move) -> Result<(), DriverError> {
        self.change_networks(&*self.kept.own(task)?, change).await
    }

    fn networks(&self) -> Vec<LocalNetwork> {
        self.kept.bridges.all()
    }

    async fn create_network(&self, request: NetworkRequest, taken: Vec<Subnet>) -> Result<ObjectId, DriverError> {
        self.add_network(request, taken).await
    }

    async fn remove_network(&self, network: ObjectId) -> Result<(), DriverError> {
        self.drop_network(network).await
    }
}

impl EmbeddedDriver {
    /// Keeps a container's policy from starting it again. Returns its processes if it runs.
    async fn mark_stopped(&self, own: &Own) -> Result<Option<State>, DriverError> {
        let _turn = own.turn().await?;
        let life = self.settle(own).await?;
        // A full disk must not keep a user from stopping a container that no policy starts again.
        if own.standing().restarts_after(1) {
            own.change(|_, standing| standing.is_stopped = true).await?;
        }
        Ok(if let Life::Running(state) = life { Some(state) } else { None })
    }

    /// Returns when a container that has ended has given back its ports.
    async fn await_settled(&self, own: &Own) -> Result<(), DriverError> {
        // One that has removed itself has done so.
        let Ok(_turn) = own.turn().await else { return Ok(()) };
        self.settle(own).await.map(drop)
    }
}
