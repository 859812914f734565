//! The thread in the router's network namespace. It serves requests and reconciles the router when the plan changes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use shoal_control::network::overlay::{Attachment, Plan};
use shoal_protocol::docker_api::TaskReachability;
use shoal_protocol::{NodeId, TaskId};
use tokio::runtime::{self, Handle};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::dns::DnsServers;
use super::egress::Egress;
use super::host::HostNamespace;
use super::links::{Incoming, LinksCell};
use super::metrics::OverlayMetrics;
use super::paths::{KernelPaths, SharedPaths, remove_devices};
use super::router::{Container, Router};
use super::tunnel::{Streams, Tunnel};
use super::{namespace, reachability};

/// Debounce delay after a change of the plan.
const DEBOUNCE: Duration = Duration::from_millis(10);

/// Interval of the full resync, which reverts changes that other processes have made.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// Error text for a bridge of a network that is not in the plan.
pub(super) const NETWORK_UNUSED: &str = "no task needs the network any more";

/// Delay before a retry after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A request to the router's thread.
pub(super) enum Request {
    /// Adds interfaces to a container, and a DNS server for it.
    Connect {
        task: TaskId,
        container: Container,
        reply: oneshot::Sender<io::Result<()>>,
    },
    /// Connects the router to a bridge of Docker Engine.
    Bridge {
        attachment: Attachment,
        bridge: String,
        reply: oneshot::Sender<io::Result<()>>,
    },
    /// Routes a container's external traffic through the router.
    AddEgress {
        task: TaskId,
        egress: Egress,
        reply: oneshot::Sender<io::Result<()>>,
    },
    /// Takes over a container that an earlier daemon has connected, and starts its DNS server.
    Adopt { task: TaskId, container: Container },
    /// Changes the networks of a running container.
    Rewire {
        task: TaskId,
        change: AttachmentChange,
        reply: oneshot::Sender<io::Result<()>>,
    },
    /// Forgets a container that has exited but keeps its addresses.
    Release {
        task: TaskId,
        reply: oneshot::Sender<io::Result<()>>,
    },
    /// Takes over a running container of Docker Engine from its bridges.
    TakeOver {
        task: TaskId,
        namespace: File,
        reply: oneshot::Sender<io::Result<()>>,
    },
    /// Receives packets from another node.
    Receive { from: NodeId, stream: Incoming },
    /// Checks which tasks are reachable.
    Reach {
        service: Option<String>,
        reply: oneshot::Sender<io::Result<Vec<TaskReachability>>>,
    },
    /// Stops the thread, and leaves the router as it is.
    Stop {
        reply: oneshot::Sender<io::Result<()>>,
    },
    /// Removes the router.
    Close {
        reply: oneshot::Sender<io::Result<()>>,
    },
}

/// The networks of a running container after a change.
pub(super) struct AttachmentChange {
    pub(super) container: Container,
    /// The attachment to remove.
    pub(super) detached: Option<Attachment>,
    pub(super) egress: Option<Egress>,
}

/// Starts the thread. It exits on [`Request::Stop`], or when the last sender of plans or of requests is dropped.
pub(super) fn spawn(
    node: NodeId,
    plans: watch::Receiver<Arc<Plan>>,
    requests: mpsc::Receiver<Request>,
    links: LinksCell,
    paths: Arc<SharedPaths>,
    packet_runtime: Handle,
    metrics: OverlayMetrics,
) -> io::Result<()> {
    let worker = Worker {
        node,
        plans,
        requests,
        links,
        paths,
        metrics,
        on_bridges: BTreeMap::new(),
        host: Handle::current(),
        packet_runtime,
        open: None,
        next_resync: None,
        stopper: None,
    };

    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    thread::Builder::new()
        .name("overlay".to_owned())
        .spawn(move || {
            let stopper = runtime.block_on(worker.run());
            drop(runtime); // its tasks own the sockets of the DNS servers
            if let Some(reply) = stopper {
                let _ = reply.send(Ok(()));
            }
        })
        .map(drop)
}

/// The state of the router's thread.
struct Worker {
    node: NodeId,
    plans: watch::Receiver<Arc<Plan>>,
    requests: mpsc::Receiver<Request>,
    links: LinksCell,
    paths: Arc<SharedPaths>,
    metrics: OverlayMetrics,
    /// Running Docker Engine containers and their network namespaces, waiting for a plan so that they can be taken
    /// over.
    on_bridges: BTreeMap<TaskId, File>,
    /// Runtime whose threads are in the host's network namespace.
    host: Handle,
    /// Runtime that carries packets.
    packet_runtime: Handle,
    /// `None` until a container needs the router.
    open: Option<DataPlane>,
    /// Time of the next full resync. `None` until there is a plan, so that the previous daemon's setup stays untouched.
    next_resync: Option<Instant>,
    /// Set by [`Request::Stop`].
    stopper: Option<oneshot::Sender<io::Result<()>>>,
}

/// The parts that are created when a container first needs them.
struct DataPlane {
    host: HostNamespace,
    router: Router,
    tunnel: Tunnel,
    paths: KernelPaths,
    dns: DnsServers,
}

impl DataPlane {
    async fn apply_to_router(
        &mut self,
        node: NodeId,
        plan: &Plan,
        is_resync: bool,
    ) -> io::Result<()> {
        if is_resync {
            self.tunnel.repair()?;
            self.router.bring_up_tunnel().await?;
            if let Some(egress) = self.router.egress.values().next() {
                self.host.connect_egress(&self.router, node, egress).await?;
            }
        }
        self.router.apply(plan, is_resync).await?;

        let mut networks = plan.networks.values();
        if networks.any(|network| network.ipv6.is_some() && !network.is_internal) {
            self.host
                .connect_ipv6_egress(&self.router, node, is_resync)
                .await?;
        }
        Ok(())
    }

    /// Takes over a Docker Engine container from its bridges. `namespace` is its network namespace.
    async fn take_over(&mut self, task: TaskId, namespace: File, plan: &Plan) {
        // Several engine versions (23.0.11, 25.0.5 and later, 26.0 and 26.1.0 to 26.1.2) forward no DNS queries for
        // containers without external connectivity. Source: moby, commit 77a47dba3b.
        if plan.servers.get(&task).is_some_and(Vec::is_empty)
            && let Err(error) = self.dns.start_in_container(task, &namespace).await
        {
            tracing::warn!(
                %task,
                %error,
                "failed to start the DNS server of a container; it may be unable to resolve service names"
            );
        }

        self.router
            .take_over(task, namespace, plan, &self.host)
            .await;
    }
}

/// The reason why the data plane needs attention.
enum Wakeup {
    /// The host's nftables rules have changed.
    Rules,
    Paths,
}

/// Waits until the data plane needs attention. Cancel safe.
async fn wakeup(open: &mut Option<DataPlane>) -> (&mut DataPlane, Wakeup) {
    let Some(open) = open else {
        return std::future::pending().await;
    };

    let wakeup = tokio::select! {
        () = open.host.changes.changed() => Wakeup::Rules,
        () = open.paths.wait() => Wakeup::Paths,
    };
    (open, wakeup)
}

impl Worker {
    /// Returns the sender of the response if a request has stopped the thread.
    async fn run(mut self) -> Option<oneshot::Sender<io::Result<()>>> {
        while self.stopper.is_none() {
            tokio::select! {
                request = self.requests.recv() => self.handle_request(request?).await,
                changed = self.plans.changed() => {
                    changed.ok()?;
                    tokio::time::sleep(DEBOUNCE).await;
                    self.follow_plan().await;
                }
                () = sleep_until(self.next_resync.unwrap_or_else(Instant::now)), if self.next_resync.is_some() => {
                    self.reconcile_or_log().await;
                }
                (open, wakeup) = wakeup(&mut self.open) => match wakeup {
                    Wakeup::Paths => open.paths.flush(&mut open.router, &open.tunnel, false).await,
                    Wakeup::Rules => {
                        if let Err(error) = open.host.restore_rules(self.node).await {
                            tracing::warn!(%error, "failed to restore the nftables rules for bridges");
                        }
                    }
                },
            }
        }

        if let Some(open) = &mut self.open {
            open.tunnel.close().await;
        }
        self.stopper.take()
    }

    /// Applies a changed plan. A partial one would empty service addresses, so it only serves names and streams, unless
    /// a new container has already needed the router.
    async fn follow_plan(&mut self) {
        let plan = self.plans.borrow().clone();
        if !plan.is_partial || self.has_plan() {
            return self.reconcile_or_log().await;
        }

        if let Some(open) = &mut self.open {
            open.dns.apply(&plan);
            if let Err(error) = open.dns.start_on_gateways(&plan) {
                tracing::warn!(%error, "failed to serve names until all tasks are known");
            }
        }
    }

    async fn reconcile_or_log(&mut self) {
        if let Err(error) = self.reconcile().await {
            tracing::error!(%error, "failed to set up the cluster's networks on this node; trying again");
        }
    }

    /// Reports whether reconciliation has started, which happens with the first plan.
    fn has_plan(&self) -> bool {
        self.next_resync.is_some()
    }

    /// Reconciles, unless there is no plan yet and the previous daemon's setup must stay untouched.
    async fn reconcile_if_planned(&mut self) -> io::Result<()> {
        if self.has_plan() {
            self.reconcile().await
        } else {
            Ok(())
        }
    }

    /// Reconciles the router with the latest plan. After a failure, the next full resync is brought forward.
    async fn reconcile(&mut self) -> io::Result<()> {
        let now = Instant::now();
        let due = self.next_resync.filter(|due| *due > now);
        let result = self.apply_plan(due.is_none()).await;

        // Frequent plan changes must not postpone the resync.
        let due = due.unwrap_or(now + RESYNC_INTERVAL);
        self.next_resync = Some(if result.is_err() {
            due.min(now + RETRY_DELAY)
        } else {
            due
        });
        result
    }

    async fn apply_plan(&mut self, is_resync: bool) -> io::Result<()> {
        let plan = self.plans.borrow_and_update().clone();
        // A router that an earlier daemon left behind is reconciled too.
        if self.open.is_none() && plan.networks.is_empty() && !namespace::exists(self.node) {
            self.on_bridges.clear();
            return Ok(());
        }

        let node = self.node;
        self.open().await?;
        let Some(open) = &mut self.open else {
            return Ok(());
        };

        open.dns.apply(&plan);
        open.paths
            .prepare(&plan, &mut open.router, &open.host, is_resync)
            .await;
        let applied = open.apply_to_router(node, &plan, is_resync).await;
        // A removed node must lose access even if something else has failed.
        open.paths.flush(&mut open.router, &open.tunnel, true).await;
        applied?;
        open.dns.start_on_gateways(&plan)?;

        let attached = self
            .on_bridges
            .extract_if(.., |task, _| plan.is_attached(*task));
        for (task, namespace) in attached {
            open.take_over(task, namespace, &plan).await;
        }
        if is_resync {
            self.on_bridges.clear(); // the remaining containers have exited
        }

        open.host.apply(&open.router, node, &plan, is_resync).await
    }

    async fn open(&mut self) -> io::Result<&mut DataPlane> {
        if self.open.is_none() {
            let host = HostNamespace::new(self.host.clone()).await?;
            let mut router = Router::open(self.node).await?;

            let paths = KernelPaths::new(self.node, self.paths.clone(), self.metrics.clone());
            let streams = Streams::new(
                self.packet_runtime.clone(),
                self.plans.clone(),
                self.links.clone(),
                self.metrics.clone(),
                paths.sender(),
            );
            let tunnel = Tunnel::start(Arc::new(streams))?;
            router.bring_up_tunnel().await?;

            let dns = DnsServers::new(self.plans.clone(), self.host.clone());
            self.open = Some(DataPlane {
                host,
                router,
                tunnel,
                paths,
                dns,
            });
        }

        self.open
            .as_mut()
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    async fn handle_request(&mut self, request: Request) {
        match request {
            Request::Connect {
                task,
                container,
                reply,
            } => {
                let _ = reply.send(self.connect(task, container).await);
            }
            Request::Bridge {
                attachment,
                bridge,
                reply,
            } => {
                let _ = reply.send(self.bridge(&attachment, &bridge).await);
            }
            Request::AddEgress {
                task,
                egress,
                reply,
            } => {
                let _ = reply.send(self.add_egress(task, egress).await);
            }
            Request::Adopt { task, container } => {
                if let Err(error) = self.adopt(task, container).await {
                    tracing::warn!(%task, %error, "failed to start the DNS server of a container");
                }
            }
            Request::Rewire {
                task,
                change,
                reply,
            } => {
                let _ = reply.send(self.rewire(task, change).await);
            }
            Request::Release { task, reply } => {
                let _ = reply.send(self.release(task).await);
            }
            Request::TakeOver {
                task,
                namespace,
                reply,
            } => {
                self.on_bridges.insert(task, namespace);
                let _ = reply.send(self.reconcile_if_planned().await);
            }
            // Without a router there is no container on this node that could receive the packets.
            Request::Receive { from, stream } => {
                if let Some(open) = &mut self.open {
                    open.tunnel.receive(from, stream);
                }
            }
            Request::Reach { service, reply } => self.check_reachability(service.as_deref(), reply),
            Request::Stop { reply } => self.stopper = Some(reply),
            Request::Close { reply } => {
                let _ = reply.send(self.close().await);
            }
        }
    }

    /// Probes tasks concurrently with other requests. The probes run on this thread, so that their sockets belong to
    /// the router's namespace.
    fn check_reachability(
        &self,
        service: Option<&str>,
        mut reply: oneshot::Sender<io::Result<Vec<TaskReachability>>>,
    ) {
        let neighbours = self.plans.borrow().neighbours(service);
        tokio::spawn(async move {
            tokio::select! {
                found = reachability::probe_all(neighbours) => drop(reply.send(Ok(found))),
                () = reply.closed() => {}
            }
        });
    }

    async fn connect(&mut self, task: TaskId, container: Container) -> io::Result<()> {
        self.reconcile().await?;
        let open = self.open().await?;
        open.dns
            .start_in_container(task, container.namespace())
            .await?;
        open.router.connect(task, container).await
    }

    async fn add_egress(&mut self, task: TaskId, egress: Egress) -> io::Result<()> {
        let node = self.node;
        let has_plan = self.has_plan();
        let open = self.open().await?;

        // All containers share one interface to the host, so a starting daemon sets it up only once.
        if has_plan || open.router.egress.is_empty() {
            open.host
                .connect_egress(&open.router, node, &egress)
                .await?;
        }

        open.router.egress.insert(task, egress);
        self.reconcile_if_planned().await
    }

    async fn adopt(&mut self, task: TaskId, container: Container) -> io::Result<()> {
        let open = self.open().await?;
        let started = open
            .dns
            .start_in_container(task, container.namespace())
            .await;
        open.router.adopt(task, container);
        started
    }

    async fn rewire(&mut self, task: TaskId, change: AttachmentChange) -> io::Result<()> {
        let AttachmentChange {
            container,
            detached,
            egress,
        } = change;

        self.open().await?.router.egress.remove(&task);
        match egress {
            Some(egress) => self.add_egress(task, egress).await?,
            None => self.reconcile_if_planned().await?,
        }

        let open = self.open().await?;
        if detached.is_none() && !open.dns.has_server(task) {
            open.dns
                .start_in_container(task, container.namespace())
                .await?;
        }
        open.router.rewire(task, container, detached).await
    }

    async fn release(&mut self, task: TaskId) -> io::Result<()> {
        let Some(open) = &mut self.open else {
            return Ok(());
        };
        open.dns.stop(task);
        open.router.release(task);
        self.reconcile_if_planned().await
    }

    async fn bridge(&mut self, attachment: &Attachment, bridge: &str) -> io::Result<()> {
        let node = self.node;
        let plan = self.plans.borrow().clone();
        let network = plan
            .networks
            .get(&attachment.network)
            .ok_or_else(|| io::Error::other(NETWORK_UNUSED))?;

        let open = self.open().await?;
        open.host
            .connect(&open.router, node, network, bridge)
            .await?;
        self.reconcile().await
    }

    async fn close(&mut self) -> io::Result<()> {
        self.next_resync = None;

        if namespace::exists(self.node) {
            let host = match self.open.take() {
                Some(open) => {
                    if let Err(error) = remove_devices(&open.router).await {
                        tracing::warn!(%error, "failed to remove the devices for other nodes");
                    }
                    open.host
                }
                None => HostNamespace::new(self.host.clone()).await?,
            };

            if let Err(error) = host.close(self.node).await {
                tracing::debug!(%error, "found no nftables rules for bridges to remove");
            }
        }

        namespace::remove(self.node)
    }
}
