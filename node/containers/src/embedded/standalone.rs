//! Standalone containers of the embedded driver: see [`crate::driver::container_manager`].
//!
//! Each is a [`Bundle`] with a [`StandaloneRecord`], in the directory of all containers. They are kept when the node
//! leaves its cluster, and can start again in the next one. The driver does not list them to the agent.
//!
//! [`state_machine`] makes each container's life cycle decisions, and [`actions`] carries them out. Events come from
//! users ([`commands`]) and from the container's [`watcher`]; the container's lock serializes them. A container holds
//! its ports and addresses only while it runs, so stopped ones take none from tasks. Only the kernel records that a
//! container is paused.
//!
//! Locks are taken in this order: the container's, the allocation lock, the storage's usage lock.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use shoal_fs::write_json_durably;
use shoal_network::overlay::Overlay;
use shoal_protocol::TaskId;
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::container::STDIN_ONCE;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use self::networks::LocalNetworks;
use self::state_machine::{Action, Event, Machine, State};
use super::bundle::{self, Bundle, BundleDir, ProcessState};
use super::cgroup::node_group;
use super::config::EmbeddedConfig;
use super::container::attach::PendingAttach;
use super::container::lifecycle::{self, RunState, run_state};
use super::error::{blocking, failed};
use crate::driver::container_manager::{DaemonHooks, LocalEvent, StandaloneRecord};
use crate::driver::{DriverError, Exit};

mod actions;
mod commands;
mod connect;
mod create;
mod endpoints;
mod networks;
mod start;
mod state_machine;
mod watcher;

/// Upper bound on the stop timeout of a container whose node leaves its cluster.
const CLOSE_GRACE_MAX: Duration = Duration::from_secs(30);

/// The error for requests that arrive after the watchers have stopped.
const CLOSING: &str = "this node is leaving its cluster or shutting down";

/// The standalone containers and the local networks of a node.
pub(super) struct StandaloneStore {
    containers: Mutex<BTreeMap<TaskId, Arc<Container>>>,
    networks: LocalNetworks,
    overlay: Overlay,
    /// `None` unless the watchers are running.
    hooks: Mutex<Option<Arc<DaemonHooks>>>,
    /// Held while a name or an address in a local network is chosen and stored.
    allocation_lock: tokio::sync::Mutex<()>,
    /// Signals a change of the containers, their names or their addresses.
    changed: watch::Sender<()>,
    /// Cancelled when the node leaves its cluster.
    closed: CancellationToken,
}

/// One standalone container.
struct Container {
    directory: BundleDir,
    /// The content of `bundle.json`. Changed only under the container's lock.
    bundle: Mutex<Arc<Bundle>>,
    /// The container's lock. It guards the clients that wait to attach at the next start.
    lock: tokio::sync::Mutex<Vec<PendingAttach>>,
    /// Changed only by [`Self::step`]. Clients that wait for an exit subscribe to it.
    machine: watch::Sender<Machine>,
    /// Ends the watcher's wait.
    wake_watcher: Notify,
}

/// A container whose lock is held.
struct Locked<'a> {
    container: &'a Container,
    pending_attaches: tokio::sync::MutexGuard<'a, Vec<PendingAttach>>,
    /// Its processes, if it was running when it was last observed under this lock.
    processes: Option<ProcessState>,
}

impl Container {
    fn new(directory: BundleDir, bundle: Bundle, run: &RunState) -> Arc<Self> {
        let bundle = Mutex::new(Arc::new(bundle));
        let machine = watch::Sender::new(Machine::new(state_of(run)));
        Arc::new(Self {
            directory,
            bundle,
            lock: Default::default(),
            machine,
            wake_watcher: Notify::new(),
        })
    }

    /// Loads a stored container, and updates its bundle if the node, its cluster or its cgroup has changed.
    async fn load(
        config: &EmbeddedConfig,
        directory: BundleDir,
        bundle: Bundle,
    ) -> Result<Arc<Self>, DriverError> {
        let task = bundle.plan.task;
        let is_foreign = !config.owns(&bundle);
        if let RunState::Running(state) = run_state(&directory)?
            && is_foreign
        {
            tracing::debug!(%task, "stopping a standalone container from a previous cluster");
            lifecycle::stop(&bundle, &state).await?;
        }

        // The location of cgroups may have changed since the container last ran.
        let group = format!("{}/{task}", node_group(config.node));
        let has_moved =
            bundle.cgroup != group && !matches!(run_state(&directory)?, RunState::Running(_));
        let run = run_state(&directory)?;
        let container = Self::new(directory, bundle, &run);

        if is_foreign {
            container
                .update_bundle(|bundle, record| {
                    bundle.cluster = config.cluster;
                    bundle.plan.node = config.node;
                    endpoints::retain(bundle, record, |_, endpoint| endpoint.is_local);
                })
                .await?;
        }
        if has_moved {
            container
                .update_bundle(|bundle, _| bundle.cgroup = group)
                .await?;
        }
        Ok(container)
    }

    /// Advances the state machine atomically. The actions must be performed under the container's lock.
    fn step(&self, event: Event) -> Vec<Action> {
        let record = self.record();
        let mut actions = Vec::new();
        self.machine
            .send_modify(|machine| actions = state_machine::step(machine, &record, event));
        actions
    }

    /// Reports an event that never causes an action, and so needs no lock.
    fn report(&self, event: Event) {
        let actions = self.step(event);
        debug_assert_eq!(actions, []);
    }

    fn bundle(&self) -> Arc<Bundle> {
        self.bundle.lock().clone()
    }

    fn record(&self) -> StandaloneRecord {
        self.bundle().standalone.clone().unwrap_or_default()
    }

    fn is_running(&self) -> bool {
        self.machine.borrow().holds_addresses
    }

    fn run_state(&self) -> Result<RunState, DriverError> {
        run_state(&self.directory)
    }

    fn is_removed(&self) -> bool {
        self.machine.borrow().state == State::Removed
    }

    /// Waits for the container's lock. Fails if the container was removed in the meantime.
    async fn lock(&self) -> Result<Locked<'_>, DriverError> {
        let pending_attaches = self.lock.lock().await;
        if self.is_removed() {
            return Err(DriverError::NoSuchTask(self.bundle().plan.task));
        }
        Ok(Locked {
            container: self,
            pending_attaches,
            processes: None,
        })
    }

    /// Changes the bundle on disk and then in memory. The caller holds the container's lock.
    async fn update_bundle(
        &self,
        change: impl FnOnce(&mut Bundle, &mut StandaloneRecord),
    ) -> Result<(), DriverError> {
        let before = self.bundle();
        let mut bundle = Bundle::clone(&before);
        let mut record = bundle.standalone.take().unwrap_or_default();
        change(&mut bundle, &mut record);
        let bundle = Arc::new(Bundle {
            standalone: Some(record),
            ..bundle
        });
        if bundle == before {
            return Ok(());
        }

        let path = self.directory.path("bundle.json");
        let stored = bundle.clone();
        blocking("failed to store the container", move || {
            write_json_durably(&path, &*stored)
        })
        .await
        .map_err(|error| error.or_full(&self.directory.0))?;

        *self.bundle.lock() = bundle;
        Ok(())
    }

    /// Stops the container because the node leaves its cluster. Does not turn its restart policy off.
    async fn stop_for_close(self: Arc<Self>) -> Result<(), DriverError> {
        let Ok(_locked) = self.lock().await else {
            return Ok(());
        };
        let RunState::Running(state) = self.run_state()? else {
            return Ok(());
        };

        let mut bundle = Bundle::clone(&self.bundle());
        bundle.plan.stop_grace = bundle.plan.stop_grace.min(CLOSE_GRACE_MAX);
        lifecycle::stop(&bundle, &state).await
    }
}

fn state_of(run: &RunState) -> State {
    match run {
        RunState::Created => State::Created,
        RunState::Running(_) => State::Running,
        RunState::Exited(exit) => State::Exited(Exit {
            code: exit.code,
            error: exit.error.clone(),
        }),
    }
}

impl StandaloneStore {
    /// Loads the containers and networks. Containers from a previous cluster are stopped, and lose its overlay
    /// networks.
    pub(super) async fn open(
        config: &EmbeddedConfig,
        directory: &Path,
    ) -> Result<Self, DriverError> {
        let mut containers = BTreeMap::new();
        let bundles = bundle::list(directory).map_err(failed("failed to list containers"))?;
        for (directory, bundle) in bundles {
            if bundle.standalone.is_some() {
                let task = bundle.plan.task;
                containers.insert(task, Container::load(config, directory, bundle).await?);
            }
        }

        let standalone = Self {
            containers: Mutex::new(containers),
            networks: LocalNetworks::open(&config.data_dir)?,
            overlay: config.overlay.clone(),
            hooks: Mutex::default(),
            allocation_lock: Default::default(),
            changed: watch::Sender::default(),
            closed: CancellationToken::new(),
        };
        standalone.publish();
        Ok(standalone)
    }

    /// Stops all containers, because the node leaves its cluster. Their policies start them again in the next one.
    pub(super) async fn close(&self) -> Result<(), DriverError> {
        self.closed.cancel();
        let stops = self.all().into_iter().map(Container::stop_for_close);
        join_all(stops).await.into_iter().collect()
    }

    pub(super) fn is_running(&self, task: TaskId) -> bool {
        self.get(task).is_ok_and(|container| container.is_running())
    }

    fn get(&self, task: TaskId) -> Result<Arc<Container>, DriverError> {
        self.containers
            .lock()
            .get(&task)
            .cloned()
            .ok_or(DriverError::NoSuchTask(task))
    }

    fn all(&self) -> Vec<Arc<Container>> {
        self.containers.lock().values().cloned().collect()
    }

    /// Returns the bundles of the running containers.
    fn running(&self) -> Vec<Arc<Bundle>> {
        self.all()
            .iter()
            .filter(|container| container.is_running())
            .map(|container| container.bundle())
            .collect()
    }

    fn hooks(&self) -> Result<Arc<DaemonHooks>, DriverError> {
        match &*self.hooks.lock() {
            Some(hooks) if !self.closed.is_cancelled() => Ok(hooks.clone()),
            Some(_) | None => Err(DriverError::Refused(CLOSING.to_owned())),
        }
    }

    /// Prevents the named volumes of these mounts from moving to another node until the result is dropped.
    async fn admit(&self, mounts: &[Mount]) -> Result<Box<dyn Send>, DriverError> {
        let volumes = mounts
            .iter()
            .filter(|mount| mount.is_named_volume())
            .map(|mount| mount.source.clone());
        let admitting = (self.hooks()?.admit_volumes)(volumes.collect());
        admitting.await.map_err(DriverError::Refused)
    }

    /// Publishes the names and addresses of the containers to the router and the cluster.
    fn publish(&self) {
        // The channel's lock prevents an older plan from overwriting a newer one.
        self.changed.send_modify(|()| {
            self.overlay
                .apply_local(endpoints::local_plan(&self.running()))
        });
    }

    fn emit(&self, event: LocalEvent) {
        if let Ok(hooks) = self.hooks() {
            (hooks.emit)(event);
        }
    }

    /// Emits a container event with its labels, its name, its image and the `extra` attributes.
    fn emit_event(&self, container: &Container, action: &'static str, extra: &[(&str, String)]) {
        let bundle = container.bundle();
        let mut attributes = bundle.plan.spec.labels.clone();
        attributes.remove(STDIN_ONCE);
        attributes.insert("image".to_owned(), bundle.plan.spec.image.clone());
        attributes.insert("name".to_owned(), bundle.plan.name.clone());
        for (name, value) in extra {
            attributes.insert((*name).to_owned(), value.clone());
        }

        self.emit(LocalEvent {
            kind: "container",
            action,
            id: bundle.container_id.clone(),
            attributes,
        });
    }
}
