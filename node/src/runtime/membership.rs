//! The life cycle of cluster membership. This module initializes a cluster and starts a member; its submodules join,
//! leave and recover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use shoal_api::{DockerProxy, InitOptions};
use shoal_containers::driver;
use shoal_containers::driver::metrics::InstrumentedDriver;
use shoal_containers::driver::secrets::TaskFiles;
use shoal_control::core::bootstrap::first_records;
use shoal_control::core::{Boot, Control, Event, LostChanges};
use shoal_control::faults::Faults;
use shoal_control::lease;
use shoal_control::task::DriverReport;
use shoal_identity::{IdentityError, Membership, NodeKey, PeerSecret, found_cluster};
use shoal_network::overlay::{Overlay, PathSettings};
use shoal_network::return_path::ReturnPath;
use shoal_protocol::peer::catalog::HistoryReport;
use shoal_protocol::record::{Key, Record};
use shoal_protocol::value::{ClusterObject, NodeStatus, Value};
use shoal_protocol::{ClusterId, NodeId, TaskId, WallTime};
use shoal_volumes::moves::Moves;
use shoal_volumes::standby::{Reported, Standby};
use tokio::sync::mpsc;

use super::built_images::FromManagers;
use super::command::MembershipError;
use super::keys::fetcher;
use super::keys::renewal::Renewer;
use super::member::drain::Drainer;
use super::member::event_publisher::EventPublisher;
use super::member::link_state::LinkState;
use super::member::peer_discovery::PeerDiscovery;
use super::member::{EVENTS_MAX, Member, Waiters, persist};
use super::shells::{Shells, TransportTunnels};
use super::volume_sources::TransportSources;
use super::{Daemon, clock, driver_choice, standalone};
use crate::agent::{Agent, AgentHandle};
use crate::config::DriverChoice;
use crate::connection_tracker::ConnectionTracker;
use crate::disk::Batch;
use crate::gossip::GossipConfig;
use crate::ingress::{self, CONNECTIONS_MAX, Ingress, IngressConfig, IngressHandle};
use crate::transport::{self, TransportConfig, TransportEvent, TransportHandle};

mod autolock;
mod bootstrap;
mod departure;
mod join;
mod leave;
mod recovery;
mod storage;

pub(super) use autolock::LockedState;
pub(super) use join::{JoinResult, PendingJoin, wait_for_join};
pub(super) use leave::{CLEANUP_TIMEOUT, LeavePhase, wait_for_demotion};
pub(super) use storage::StoredState;

/// The initial state of a membership.
pub(super) struct InitialState {
    pub(super) key: NodeKey,
    pub(super) membership: Membership,
    pub(super) records: Vec<Record>,
    pub(super) leases: Option<lease::Durable>,
    pub(super) catalog: Option<HistoryReport>,
    pub(super) left_behind: Option<LostChanges>,
    pub(super) restarted: bool,
    pub(super) addresses: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
    pub(super) transport: Option<(TransportHandle, mpsc::Receiver<TransportEvent>)>,
    pub(super) seeds: Vec<String>,
}

/// Returns the status that a node reported last, according to its own disk.
fn reported_status(records: &[Record], node: NodeId) -> NodeStatus {
    let status = records
        .iter()
        .find(|record| record.key == Key::NodeStatus(node));
    match status.map(Value::from_record) {
        Some(Ok(Some(Value::NodeStatus(status)))) => status,
        _ => NodeStatus::default(), // a node that never reported anything
    }
}

/// Converts an error, with all its causes, for a client of the API.
fn failed(error: anyhow::Error) -> MembershipError {
    MembershipError::Failed(format!("{error:#}"))
}

impl Daemon {
    /// Creates a new cluster with this node as its first manager. With a `secret`, peers can join it.
    pub(super) async fn init(
        &mut self,
        options: InitOptions,
        secret: Option<PeerSecret>,
    ) -> Result<(), MembershipError> {
        self.ensure_no_membership()?;
        let InitOptions {
            mut settings,
            shown,
            availability,
            addresses,
        } = options;
        settings.choose_pool();
        self.choose_addresses(addresses)?;

        let wall = clock::now().wall;
        let key = NodeKey::generate();
        // Only a peer bootstraps a cluster through seeds. It keeps them to look for the other members later.
        let seeds = if secret.is_some() {
            self.config.join.clone()
        } else {
            Vec::new()
        };
        let (membership, cluster) = found_cluster(&key, &settings, secret, wall)
            .map_err(|error| MembershipError::Failed(error.to_string()))?;
        let cluster = ClusterObject { shown, ..cluster }.with_defaults();
        let (records, leases) = first_records(key.node_id(), availability, cluster, wall)
            .map_err(|error| MembershipError::Failed(error.to_string()))?;

        let start = InitialState {
            key,
            membership,
            records,
            leases: Some(leases),
            catalog: None,
            left_behind: None,
            restarted: false,
            addresses: BTreeMap::new(),
            transport: None,
            seeds,
        };

        if let Err(error) = self.start_member(start, true).await {
            // Otherwise the next start would fail in the same way, and the user could not leave the cluster.
            if let Err(error) = self.delete_cluster_data().await {
                tracing::error!(%error, "failed to remove the cluster's data from the disk");
            }
            return Err(failed(error));
        }
        Ok(())
    }

    /// Resumes a stored membership.
    pub(super) async fn resume(&mut self, stored: StoredState) -> anyhow::Result<()> {
        let StoredState {
            key,
            membership,
            records,
            leases,
            catalog,
            left_behind,
            addresses,
        } = stored;
        let start = InitialState {
            key,
            membership,
            records,
            leases,
            catalog,
            left_behind,
            restarted: true,
            addresses,
            transport: None,
            seeds: self.seeds(),
        };
        self.start_member(start, false).await
    }

    /// Starts `Control` and the shells of a member. `is_new` is true if the membership still has to be stored.
    pub(super) async fn start_member(
        &mut self,
        start: InitialState,
        is_new: bool,
    ) -> anyhow::Result<()> {
        let node = start.key.node_id();
        let cluster = start.membership.cluster()?;
        self.record_membership(&start, is_new).await?;

        let (driver, overlay) = self.open_driver(node, cluster).await?;
        let status = self
            .node_status(driver.as_ref(), reported_status(&start.records, node))
            .await?;
        let found = standalone::startup_events(node, &driver, &self.config.data_dir).await?;
        super::mounted_sockets::spawn(driver.clone(), &self.config);

        let expires = expiry(&start.membership, &start.key.public_key())?;
        let opened = self
            .open_transport(start.key.clone(), &start.membership, start.transport)
            .await;
        // Closing the driver removes all containers, so it is left open for a node that was a member before.
        let (transport, transport_events) =
            undo_on_error(opened, driver.as_ref(), is_new && !start.restarted).await?;
        let links = self
            .start_links(start.key.clone(), cluster, &transport)
            .await?;

        let now = clock::now();
        // Mixed so that the random choices differ between nodes, and between two starts of one node.
        let seed = self.incarnation ^ node.0 as u64 ^ now.wall.0;
        let discovery = PeerDiscovery::start(
            &self.config,
            node,
            cluster,
            transport.clone(),
            start.seeds,
            seed,
            now.time,
        );
        let renewer = Renewer::start(start.key, expires, self.disk.clone(), seed, now);

        let return_path = self.start_return_path().await?;
        let ingress = self.start_ingress(node, seed, return_path.clone(), &transport);
        let (files, file_requests) = fetcher::start(node, transport.clone(), self.config.socket());
        let (reports, driver_reports) = mpsc::channel(EVENTS_MAX);
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let (agent, standby) =
            self.start_agent(node, &driver, &transport, files, ingress.tracker(), reports)?;
        agent.archive_logs_in(self.log_archive.clone());

        let boot = Boot {
            me: node,
            cluster,
            granted: start.membership.granted,
            incarnation: self.incarnation,
            records: start.records,
            leases: start.leases,
            catalog: start.catalog,
            lost_changes: start.left_behind,
            restarted: start.restarted,
            voter_timeout: Duration::from_secs(self.config.voter_timeout),
            mesh_limit: self.config.mesh_limit,
            status: status.clone(),
            engine_ports: driver.engine_ports(),
            addresses: start.addresses,
            seed,
            faults: Faults::default(),
        };
        let control = Control::new(boot, clock::now());

        let member = Member {
            publisher: EventPublisher::new(
                self.events.clone(),
                &control,
                // A Docker Engine publishes the events of its containers itself.
                self.engine.get().is_none(),
                wall_clock(),
            ),
            control,
            membership: start.membership,
            task_findings: ingress.task_findings(),
            port_errors: ingress.port_errors(),
            path_obstacles: overlay.path_obstacles(),
            volumes: Moves::watch(standby.as_deref().map(Standby::moves), status.volumes),
            standby: Standby::watch(
                standby.as_ref(),
                Reported {
                    reports: status.standby,
                    checks: status.volume_checks,
                    ..Reported::default()
                },
            ),
            shells: Shells::new(
                node,
                driver,
                (overlay, return_path),
                transport.clone(),
                &renewer,
                sender.clone(),
                standby,
            ),
            telemetry: self.metrics.telemetry(),
            incarnations: Default::default(),
            renewer,
            drainer: Drainer::new(node, clock::now().time),
            transport,
            links,
            discovery,
            router: self.router.clone(),
            agent,
            ingress,
            persist: persist::spawn(self.disk.clone(), sender),
            peers: persist::spawn_peers(self.disk.clone()),
            events,
            transport_events,
            driver_reports,
            file_requests,
            waiters: Waiters::default(),
        };

        self.install_member(member, cluster, found);
        Ok(())
    }

    /// Tells a new member about the existing containers, starts its background tasks, and hands it to the event loop.
    fn install_member(&mut self, mut member: Member, cluster: ClusterId, found: [Event; 2]) {
        let node = member.shells.node;
        for event in found {
            member.handle(event);
        }

        super::https::spawn(&member, &self.event_loop, &self.config);
        super::devices::watch(member.shells.driver.clone(), member.shells.events.clone());
        super::fitness_checks::spawn(
            &member.shells.driver,
            self.config.data_dir.clone(),
            member.shells.events.clone(),
        );
        standalone::watch(member.shells.driver.clone(), member.shells.events.clone());
        standalone::manage(
            &member.shells,
            &member.ingress,
            self.events.clone(),
            self.config.socket(),
        );

        tracing::info!(%node, %cluster, role = %member.membership.role(), "this node is a member");
        self.member = Some(member);
    }

    /// Opens the container driver and the overlay. Stores the choice that `auto` made.
    pub(super) async fn open_driver(
        &mut self,
        node: NodeId,
        cluster: ClusterId,
    ) -> anyhow::Result<(Arc<dyn driver::Driver>, Overlay)> {
        let overlay = Overlay::start(
            node,
            self.links.runtime().clone(),
            self.metrics.overlay.clone(),
        )
        .context("failed to start the thread for the cluster's networks")?;
        let is_ipv6 = self.addresses.advertised.is_ipv6();
        overlay.set_path_settings(PathSettings {
            wireguard_port: self.config.wireguard_port,
            is_ipv6,
        });

        let hostname = self.hostname();
        let opened = driver_choice::open(
            &self.config,
            &hostname,
            &self.settings,
            node,
            cluster,
            &self.storage,
            &overlay,
        );
        let opened = opened.await?;
        if let Some(chosen) = opened.chosen {
            self.store_driver_choice(chosen).await?;
        }

        let driver = InstrumentedDriver::wrap(opened.driver, self.metrics.driver.clone());
        Ok((driver, overlay))
    }

    /// Starts the agent, which runs tasks, and the service for named volumes if the driver supports them.
    fn start_agent(
        &self,
        node: NodeId,
        driver: &Arc<dyn driver::Driver>,
        transport: &TransportHandle,
        files: TaskFiles,
        tracker: Arc<ConnectionTracker>,
        reports: mpsc::Sender<(TaskId, DriverReport)>,
    ) -> anyhow::Result<(AgentHandle, Option<Arc<Standby>>)> {
        let standby = match driver.volumes() {
            Some(volumes) => {
                let sources = Arc::new(TransportSources(transport.clone()));
                let moves = Moves::open(node, &self.config.data_dir, volumes, sources)
                    .context("failed to read the pending volume moves")?;
                Some(Standby::open(moves))
            }
            None => None,
        };

        let built_images = Arc::new(FromManagers {
            event_loop: self.event_loop.clone(),
            shares_images: self.config.image_sharing,
        });
        let agent = Agent::spawn(
            driver.clone(),
            files.with_storage(&self.config.data_dir, driver.volumes()),
            standby.clone(),
            Some(built_images),
            tracker,
            reports,
        );
        Ok((agent, standby))
    }

    async fn store_driver_choice(&mut self, chosen: &str) -> anyhow::Result<()> {
        self.settings
            .insert(driver_choice::SETTING.to_owned(), chosen.to_owned());
        let batch = Batch {
            settings: self.settings.clone(),
            ..Batch::default()
        };
        self.disk
            .write(batch)
            .await
            .context("failed to store the choice of driver")?;

        super::init_engine_client(&self.engine, &self.config, &self.settings);
        Ok(())
    }

    /// Chooses the Docker Engine before there is a cluster, if the driver is not configured and an engine responds.
    /// That way, images that users load now are stored where tasks will look for them.
    pub(super) async fn detect_engine(&mut self) -> anyhow::Result<()> {
        let is_undecided = self.config.driver == DriverChoice::Auto
            && !self.settings.contains_key(driver_choice::SETTING);
        if !is_undecided || self.config.serves_docker_socket() {
            return Ok(());
        }
        let Ok(address) = self.config.docker_host.parse() else {
            return Ok(());
        };

        if DockerProxy::new(address).has_responded().await {
            tracing::debug!("a Docker Engine responds; choosing the docker driver");
            self.store_driver_choice(driver_choice::DOCKER).await?;
        }
        Ok(())
    }

    /// Returns the transport with which the node joined, or starts one.
    async fn open_transport(
        &self,
        key: NodeKey,
        membership: &Membership,
        joined: Option<(TransportHandle, mpsc::Receiver<TransportEvent>)>,
    ) -> anyhow::Result<(TransportHandle, mpsc::Receiver<TransportEvent>)> {
        if let Some((transport, events)) = joined {
            transport.set_membership(Some(membership.clone()))?;
            return Ok((transport, events));
        }

        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let config = TransportConfig {
            key,
            listen: self.addresses.listen,
            advertise: self.addresses.advertised,
            membership: Some(membership.clone()),
            clock: wall_clock,
        };
        let started = self.links.runtime().spawn(transport::spawn(config, sender));
        Ok((started.await??, events))
    }

    async fn start_links(
        &self,
        key: NodeKey,
        cluster: ClusterId,
        transport: &TransportHandle,
    ) -> anyhow::Result<LinkState> {
        let config = GossipConfig {
            key,
            incarnation: self.incarnation,
            advertise: self.addresses.advertised,
            cluster,
        };
        Ok(LinkState::start(config, transport.clone(), self.metrics.links.clone()).await?)
    }

    /// Sets up the routing that lets tasks see their clients' addresses. Simulated containers need none.
    async fn start_return_path(&self) -> anyhow::Result<ReturnPath> {
        if self.config.driver == DriverChoice::Fake {
            return Ok(ReturnPath::default());
        }
        let started = ReturnPath::start().await;
        started.context("failed to set up the routing for published ports")
    }

    fn start_ingress(
        &self,
        node: NodeId,
        seed: u64,
        return_path: ReturnPath,
        transport: &TransportHandle,
    ) -> IngressHandle {
        let config = IngressConfig {
            node,
            publish_addr: self.config.publish_address(),
            connections_max: CONNECTIONS_MAX,
            flows_max: ingress::flows_max(),
            seed,
            clock: Arc::new(|| clock::now().time),
            tracker: Arc::default(),
            metrics: self.metrics.ingress.clone(),
            forwarders: self.forwarders.clone(),
            links: self.links.runtime().clone(),
            return_path,
            proxy_log_flags: self.config.log_flags(),
        };
        Ingress::spawn(config, Arc::new(TransportTunnels(transport.clone())))
    }

    fn hostname(&self) -> String {
        self.config
            .hostname
            .clone()
            .unwrap_or_else(super::machine::hostname)
    }

    /// Returns this node's initial status, with the volumes that it reported before the restart.
    async fn node_status(
        &self,
        driver: &dyn driver::Driver,
        reported: NodeStatus,
    ) -> anyhow::Result<NodeStatus> {
        let capacity = driver
            .capacity()
            .await
            .context("failed to measure this node's CPU and memory")?;
        // Until the driver has listed the volumes again, an empty report could let a task start elsewhere without its
        // data.
        let volumes = match driver.volumes() {
            Some(_) => reported.volumes,
            None => BTreeMap::new(),
        };

        Ok(NodeStatus {
            nano_cpus: capacity.nano_cpus,
            memory_bytes: capacity.memory_bytes,
            reserved_memory_bytes: self
                .config
                .reserved_memory
                .map(|bytes| bytes.0)
                .or(driver.reserved_memory_bytes())
                .unwrap_or(0),
            engine: driver.engine(),
            devices: super::devices::offered(driver).await?,
            volumes,
            standby: reported.standby,
            volume_checks: reported.volume_checks,
            ..super::base_status(&self.config, self.addresses.advertised)
        })
    }
}

/// Removes the driver's setup if the membership cannot begin and is the node's first.
async fn undo_on_error<T>(
    opened: anyhow::Result<T>,
    driver: &dyn driver::Driver,
    is_first: bool,
) -> anyhow::Result<T> {
    if opened.is_err()
        && is_first
        && let Err(error) = driver.close().await
    {
        tracing::error!(%error, "failed to remove the driver's setup for containers");
    }
    opened
}

/// Returns the expiry time of a node's certificate. Logs a warning if it has passed.
fn expiry(membership: &Membership, public_key: &[u8; 32]) -> Result<WallTime, IdentityError> {
    let expires = membership.verify(public_key)?.expires;
    if expires <= clock::now().wall {
        tracing::warn!(
            %expires,
            "this node's certificate has expired; a manager renews it if the clocks are right and the cluster still \
             lists this node"
        );
    }
    Ok(expires)
}

/// Returns the wall-clock time, against which certificates expire.
pub(super) fn wall_clock() -> WallTime {
    clock::now().wall
}
