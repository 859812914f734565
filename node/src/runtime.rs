//! The daemon's event loop. It connects the pure state machines of `shoal-control` to the shells, and passes them the
//! time.
//!
//! Its inputs are API commands, transport events and reports from the shells. `Control` returns actions, which the loop
//! dispatches to the shells. The loop never waits for the network: slow work runs in tasks that report back.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::OptionFuture;
use prometheus_client::registry::Registry;
use shoal_api::server::listen::Tls;
use shoal_api::{self, DockerProxy, EventBus, InitOptions, Metrics};
use shoal_containers::driver::Capacity;
use shoal_containers::embedded::LazyStorage;
use shoal_containers::log_archive::LogArchive;
use shoal_network::systemd;
use shoal_protocol::Time;
use shoal_protocol::value::NodeStatus;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::addresses::{Addresses, Machine};
use crate::config::{Config, credentials};
use crate::dedicated_runtime::DedicatedRuntime;
use crate::disk::{self, Disk, Loaded};
use crate::ingress::Forwarders;
use crate::main_thread;

mod addresses;
mod alert_endpoint;
mod alerts;
mod api_server;
pub mod backend;
mod built_images;
pub mod clock;
pub mod command;
mod devices;
mod driver_choice;
mod fitness_checks;
mod handover;
mod heartbeat;
mod https;
mod image_gc;
mod keys;
mod last_round;
mod layer_sources;
mod log_gc;
pub mod machine;
mod member;
mod membership;
mod metrics;
mod mounted_sockets;
mod node_state;
mod peer_api;
mod readiness;
mod releases;
mod shells;
mod shutdown;
mod spare_images;
mod standalone;
mod standby_checks;
mod volume_disk;
mod volume_sources;

use command::{Command, LoopHandle, TracedCommand};
use heartbeat::Heartbeat;
use member::{Member, MemberEvent, StopReason};
use membership::{JoinResult, LeavePhase, LockedState, PendingJoin, StoredState};
use metrics::ShellMetrics;
use readiness::PendingStart;
use shutdown::Signals;

/// Time allowed for sending the last messages before connections are closed.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(300);

/// The file in the data directory that holds the daemon's process ID.
const PID_FILE: &str = "shoald.pid";

/// The state of the running daemon.
struct Daemon {
    event_loop: LoopHandle,
    config: Config,
    /// This node's addresses. They are provisional while it is not in a cluster.
    addresses: Addresses,
    /// The machine's addresses and routes, which may change at any time.
    machine: watch::Receiver<Machine>,
    disk: Disk,
    /// A number that increases with each start of the daemon.
    incarnation: u64,
    settings: BTreeMap<String, String>,
    /// The Docker Engine that runs the containers; empty until the driver is chosen, and with any other driver.
    engine: Arc<OnceLock<Arc<DockerProxy>>>,
    /// The node's images and volumes, which are kept when it leaves a cluster.
    storage: Arc<LazyStorage>,
    log_archive: Arc<LogArchive>,
    events: Arc<EventBus>,
    router: axum::Router,
    metrics: ShellMetrics,
    /// The threads that forward connections. They outlive a membership, so that the connections of running tasks are
    /// kept.
    forwarders: Forwarders,
    /// The thread on which links to other nodes are read and written.
    links: DedicatedRuntime,
    member: Option<Member>,
    pending_join: Option<PendingJoin>,
    leave: LeavePhase,
    locked: LockedState,
    pending_start: PendingStart,
    /// True after SIGTERM, while the daemon waits for a drain or for containers to stop.
    is_shutting_down: bool,
    /// The task handover and the final replication cycles, while the daemon waits for them.
    last_round: Option<JoinHandle<()>>,
    heartbeat: Heartbeat,
}

/// The inputs that the event loop waits for.
enum Input {
    Command(TracedCommand),
    Member(MemberEvent),
    Joined(Box<JoinResult>),
    /// The containers of the cluster that this node has left have stopped.
    ContainersStopped,
    /// The listen address and the Docker Engine have become available.
    MachineReady(Box<Loaded>),
    Timer,
    /// The machine's addresses or routes have changed.
    NetworkChanged,
    LastRoundEnded,
    Terminate,
}

/// Runs the daemon until it receives SIGTERM or SIGINT. Must be polled by [`main_thread::run`].
pub async fn run(config: Config) -> anyhow::Result<()> {
    tokio::spawn(systemd::close_unclaimed());
    let (disk, loaded) = disk::open(&config.data_dir)?;
    let addresses = addresses::provisional(&config, &loaded.settings);
    let mut signals = Signals::new()?;
    let (event_loop, mut commands) = LoopHandle::new();
    let tls = open_tls(&config)?;

    let mut registry = Registry::default();
    let shell_metrics = ShellMetrics::register(&mut registry, &disk, loaded.incarnation);
    let metrics = Arc::new(Metrics::new(registry));

    let engine = Arc::new(OnceLock::new());
    let events = Arc::new(EventBus::default());
    init_engine_client(&engine, &config, &loaded.settings);
    let locked = LockedState::default();
    let pending_start = PendingStart::default();
    let status = base_status(&config, addresses.advertised);
    let storage = open_storage(&config, &status.hostname, &event_loop);
    let log_archive = LogArchive::open(&config.data_dir, config.log_policy());
    spawn_maintenance(&config, &event_loop, &log_archive);

    let own = backend::Own {
        status,
        is_locked: locked.flag(),
        missing: pending_start.missing(),
        may_found: config.bootstrap_expect.is_some(),
        storage: storage.clone(),
        is_output_open: config.workers_read_all_logs,
        shares_images: config.image_sharing,
        log_archive: log_archive.clone(),
        data_dir: config.data_dir.clone(),
    };
    let backend = Arc::new(backend::NodeBackend::new(
        event_loop.clone(),
        own,
        engine.clone(),
        events.clone(),
    ));
    alerts::spawn(event_loop.clone(), backend.clone());
    releases::spawn(event_loop.clone(), backend.clone());

    let router = shoal_api::router(backend, metrics);
    let shutdown = CancellationToken::new();
    let servers = api_server::serve(&config, tls, &router, &shutdown).await?;
    write_pid_file(&config.data_dir);

    let forwarders =
        Forwarders::start().context("failed to start the threads that forward connections")?;
    let links = DedicatedRuntime::start("links".to_owned())
        .context("failed to start the thread for links to other nodes")?;
    let mut daemon = Daemon {
        event_loop,
        config,
        addresses,
        machine: addresses::watch(),
        disk,
        incarnation: loaded.incarnation,
        settings: loaded.settings.clone(),
        engine,
        storage,
        log_archive,
        events,
        router,
        metrics: shell_metrics,
        forwarders,
        links,
        member: None,
        pending_join: None,
        leave: LeavePhase::Idle,
        locked,
        pending_start,
        is_shutting_down: false,
        last_round: None,
        heartbeat: Heartbeat::new(clock::now().time),
    };

    daemon.start(loaded).await?;
    let outcome = daemon.serve(&mut commands, &mut signals).await;

    shutdown.cancel();
    for server in servers {
        // Requests that are still waiting are aborted after a short time.
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, server).await;
    }
    daemon.disk.close().await;
    // Only a clean shutdown removes the file, so a leftover one shows that the daemon was killed.
    let _ = std::fs::remove_file(daemon.config.data_dir.join(PID_FILE));

    outcome?;
    tracing::info!("exiting; tasks keep running and are adopted at the next start");
    Ok(())
}

/// Spawns the periodic tasks: garbage collection of logs and images, pulls of spare images, and standby checks.
fn spawn_maintenance(config: &Config, event_loop: &LoopHandle, log_archive: &Arc<LogArchive>) {
    log_gc::spawn(event_loop.clone(), log_archive.clone());
    image_gc::spawn(event_loop.clone(), config.image_rules());

    let pull_errors = config.image_sharing.then(spare_images::PullErrors::default);
    if let Some(errors) = &pull_errors {
        spare_images::spawn(event_loop.clone(), errors.clone());
    }
    standby_checks::spawn(event_loop.clone(), pull_errors);
}

fn write_pid_file(data_dir: &Path) {
    let pid = format!("{}\n", std::process::id());
    if let Err(error) = std::fs::write(data_dir.join(PID_FILE), pid) {
        tracing::warn!(%error, "failed to write shoald.pid; the disk may be full");
    }
}

/// Returns the store of images and volumes, which is opened on first use.
fn open_storage(config: &Config, hostname: &str, event_loop: &LoopHandle) -> Arc<LazyStorage> {
    let sources = config
        .image_sharing
        .then(|| Arc::new(layer_sources::LayerSources(event_loop.clone())) as _);
    Arc::new(LazyStorage::new(
        &config.data_dir,
        hostname,
        config.registries(),
        sources,
    ))
}

/// Reads the TLS files for the API over TCP. Logs an error if the certificate has expired.
fn open_tls(config: &Config) -> anyhow::Result<Option<Tls>> {
    let Some(files) = config.tls_files() else {
        return Ok(None);
    };

    let tls = Tls::read(&files)?;
    if let Some(expires) = tls.expires
        && expires <= clock::now().wall
    {
        tracing::error!(
            %expires,
            file = %files.cert.display(),
            "the certificate of --tlscert has expired, so clients reject it; replace the file"
        );
    }
    Ok(Some(tls))
}

/// Returns the part of this node's status that is known without a cluster.
fn base_status(config: &Config, advertised: SocketAddr) -> NodeStatus {
    let capacity = Capacity::of_host();
    NodeStatus {
        hostname: config.hostname.clone().unwrap_or_else(machine::hostname),
        address: Some(advertised),
        publish_address: config.publish_address(),
        os: "linux".to_owned(),
        architecture: machine::architecture(),
        engine_labels: config.engine_labels(),
        // 0 means that it could not be measured. A member measures again, and then a failure is an error.
        nano_cpus: capacity.as_ref().map_or(0, |capacity| capacity.nano_cpus),
        memory_bytes: capacity.map_or(0, |capacity| capacity.memory_bytes),
        // Malformed resources were rejected at startup.
        generic: config.generic_resources().unwrap_or_default(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ranges: machine::addresses().ranges,
        is_supervised: systemd::is_supervised(),
        ..NodeStatus::default()
    }
}

impl Daemon {
    /// Handles inputs until shutdown. Notifies the service manager when ready and when stopping.
    async fn serve(
        &mut self,
        commands: &mut mpsc::Receiver<TracedCommand>,
        signals: &mut Signals,
    ) -> anyhow::Result<()> {
        tracing::info!(advertised = %self.addresses.advertised, data_dir = %self.config.data_dir.display(), "ready");
        if let Err(error) = systemd::notify("READY=1") {
            tracing::warn!(%error, "failed to tell the service manager that this daemon is ready");
        }

        let mut outcome = Ok(true);
        while matches!(outcome, Ok(true)) {
            outcome = self.step(commands, signals).await;
            self.heartbeat.send_if_due(clock::now().time);
        }

        let _ = systemd::notify("STOPPING=1");
        self.finish_requests(signals).await;
        self.announce_restart().await;
        outcome.map(drop)
    }

    /// Enters the cluster that the disk or the configuration names, if any, unless the node is locked.
    async fn start(&mut self, loaded: Loaded) -> anyhow::Result<()> {
        let wants_cluster = self.config.init || !self.config.join.is_empty();
        if loaded.cluster.is_some() {
            if wants_cluster {
                tracing::info!(
                    "this node is already in a cluster: --init has no effect, and --join only gives addresses of \
                     members"
                );
            }
            match self.locked.hold_if_sealed(loaded) {
                None => tracing::warn!("this node's keys are locked; run 'shoal swarm unlock'"),
                Some(loaded) => self.enter_cluster_when_ready(loaded).await?,
            }
        } else if wants_cluster {
            self.enter_cluster_when_ready(loaded).await?;
        } else {
            self.detect_engine().await?;
            tracing::info!("this node is not in a cluster; run 'shoal init' or 'shoal join'");
        }
        Ok(())
    }

    /// Begins or resumes the membership that the configuration or the disk asks for.
    async fn enter_cluster(&mut self, loaded: Loaded) -> anyhow::Result<()> {
        let is_member = loaded.cluster.is_some();
        if !is_member && let Some(file) = self.config.cluster_secret_file.clone() {
            return Ok(self.join_as_peer(file)?);
        }

        self.addresses = addresses::choose(&self.config, &self.settings, is_member)?;
        if is_member {
            self.resume_or_rejoin(StoredState::read(loaded, None)?)
                .await
        } else if self.config.init {
            self.init(InitOptions::default(), None)
                .await
                .map_err(|error| anyhow::anyhow!("{error}"))
        } else {
            self.join(credentials::token(&self.config)?, None);
            Ok(())
        }
    }

    /// Resumes the membership on disk; joins again if its certificate has expired and there is a token.
    async fn resume_or_rejoin(&mut self, stored: StoredState) -> anyhow::Result<()> {
        let has_token = self.config.token.is_some() || self.config.token_file.is_some();
        if !has_token || !stored.needs_token()? {
            return self.resume(stored).await;
        }

        tracing::warn!("this node's certificate has expired: joining again as the same member");
        self.join(credentials::token(&self.config)?, Some(stored));
        Ok(())
    }

    /// Handles one input. Returns false when the daemon must exit.
    async fn step(
        &mut self,
        commands: &mut mpsc::Receiver<TracedCommand>,
        signals: &mut Signals,
    ) -> anyhow::Result<bool> {
        match self.next_input(commands, signals).await {
            Input::Command((span, command)) => self.handle_command(command).instrument(span).await,
            Input::Member(event) => {
                if let Some(member) = &mut self.member {
                    member.handle_input(event)?;
                }
            }
            Input::Joined(joined) => self.handle_join_result(*joined).await,
            Input::ContainersStopped => self.finish_leave().await,
            Input::MachineReady(loaded) => self.enter_cluster(*loaded).await?,
            Input::Timer => {
                if let Some(member) = &mut self.member {
                    member.tick();
                }
            }
            Input::NetworkChanged => self.handle_network_change().await,
            Input::LastRoundEnded => return Ok(false),
            // A second signal skips the rest of the graceful shutdown.
            Input::Terminate if self.is_shutting_down => return Ok(false),
            Input::Terminate => {
                let must_wait = self.start_shutdown();
                if !must_wait {
                    return Ok(self.start_last_round());
                }
            }
        }

        let stop_reason = match &mut self.member {
            Some(member) => member.perform_actions().await,
            None => None,
        };
        match stop_reason {
            None => {}
            Some(StopReason::NewLineage) => self.overrule_recovery().await?,
            Some(StopReason::Removed) => {
                tracing::warn!("this node was removed from the cluster; stopping its tasks");
                self.handle_removal();
            }
        }
        self.leave_if_drained().await;

        if self.is_shutting_down && self.last_round.is_none() && self.is_ready_to_exit() {
            return Ok(self.start_last_round());
        }
        Ok(true)
    }

    async fn next_input(
        &mut self,
        commands: &mut mpsc::Receiver<TracedCommand>,
        signals: &mut Signals,
    ) -> Input {
        let deadlines = [
            self.member.as_ref().map(Member::timeout),
            self.heartbeat.deadline(),
        ];
        let deadline = deadlines.into_iter().flatten().min();

        tokio::select! {
            () = signals.terminate() => Input::Terminate,
            event = next_event(&mut self.member) => Input::Member(event),
            joined = membership::wait_for_join(&mut self.pending_join) => Input::Joined(Box::new(joined)),
            () = self.leave.containers_stopped() => Input::ContainersStopped,
            loaded = self.pending_start.ready() => Input::MachineReady(Box::new(loaded)),
            Some(command) = commands.recv() => Input::Command(command),
            Ok(()) = self.machine.changed() => Input::NetworkChanged,
            Some(_) = OptionFuture::from(self.last_round.as_mut()) => Input::LastRoundEnded,
            () = sleep_until(deadline) => Input::Timer,
        }
    }

    async fn handle_command(&mut self, command: Command) {
        match command {
            Command::ReadControl(read) => {
                read(self.member.as_ref().map(Member::control), clock::now())
            }
            Command::WithMember(update) => update(self.member.as_mut()),
            Command::Init { options, reply } => {
                let result = self.init(options, None).await;
                let _ = reply.send(result);
            }
            Command::Join { options, reply } => {
                if let Err((reply, error)) = self.join_for_client(options, reply) {
                    let _ = reply.send(Err(error));
                }
            }
            Command::Unlock { key, reply } => {
                let result = self.unlock(&key).await;
                let _ = reply.send(result);
            }
            Command::Recover { reply } => {
                let result = self.recover().await;
                let _ = reply.send(result);
            }
            Command::Restore {
                backup,
                availability,
                force,
                reply,
            } => {
                let result = self.restore(*backup, availability, force).await;
                let _ = reply.send(result);
            }
            Command::Leave { force, reply } => self.start_leave(force, reply).await,
        }
    }
}

/// Creates the client of the Docker Engine once the driver that uses it is chosen.
fn init_engine_client(
    engine: &OnceLock<Arc<DockerProxy>>,
    config: &Config,
    settings: &BTreeMap<String, String>,
) {
    if !driver_choice::is_docker(config, settings) {
        return;
    }

    match config.docker_host.parse() {
        Ok(address) => {
            engine.get_or_init(|| Arc::new(DockerProxy::new(address)));
        }
        Err(error) => tracing::error!(error, "failed to parse the address of the Docker Engine"),
    }
}

async fn next_event(member: &mut Option<Member>) -> MemberEvent {
    match member {
        Some(member) => member.next().await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(deadline: Option<Time>) {
    match deadline {
        Some(deadline) => {
            main_thread::sleep_until(Instant::now() + deadline.since(clock::now().time)).await
        }
        None => std::future::pending().await,
    }
}
