//! The thread in the router's network namespace. It serves requests and reconciles the router when the plan changes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use shoal_control::overlay::{Attachment, Plan};
use shoal_protocol::docker_api::TaskReach;
use shoal_protocol::{NodeId, TaskId};
use tokio::runtime::{self, Handle};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::bridge::Machine;
use super::dns::Names;
use super::router::{Container, Router};
use super::tunnel::Packets;
use super::{Incoming, LinksCell, OverlayMetrics, WayOut, namespace, reachability};

/// Debounce delay after a change of the plan.
const SETTLE: Duration = Duration::from_millis(10);

/// Interval at which everything is set up again, in case another program changed it.
const LOOK_EVERY: Duration = Duration::from_secs(30);

/// Error text for a bridge of a network that is not in the plan.
pub(super) const UNUSED: &str = "no task needs the network any more";

/// Delay before a retry after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// A request to the router's thread.
pub(super) enum Request {
    /// Adds interfaces to a container, and a DNS server for it.
    Connect { task: TaskId, container: Container, reply: oneshot::Sender<io::Result<()>> },
    /// Connects the router to a bridge of Docker Engine.
    Bridge { place: Attachment, bridge: String, reply: oneshot::Sender<io::Result<()>> },
    /// Routes a container's external traffic through the router.
    LeadOut { task: TaskId, way: WayOut, reply: oneshot::Sender<io::Result<()>> },
    /// Takes over a container that an earlier daemon has connected, and starts its DNS server.
    Adopt { task: TaskId, container: Container },
    /// Changes the networks of a running container.
    Rewire { task: TaskId, change: Rewiring, reply: oneshot::Sender<io::Result<()>> },
    /// Forgets a container that has exited but keeps its addresses.
    Release { task: TaskId, reply: oneshot::Sender<io::Result<()>> },
    /// Takes over a running container of Docker Engine from its bridges.
    TakeOver { task: TaskId, namespace: File, reply: oneshot::Sender<io::Result<()>> },
    /// Receives packets from another node.
    Receive { from: NodeId, stream: Incoming },
    /// Checks which tasks answer.
    Reach { service: Option<String>, reply: oneshot::Sender<io::Result<Vec<TaskReach>>> },
    /// Removes the router.
    Close { reply: oneshot::Sender<io::Result<()>> },
}

/// The networks of a running container after a change.
pub(super) struct Rewiring {
    pub(super) container: Container,
    /// The attachment to remove.
    pub(super) left: Option<Attachment>,
    pub(super) way: Option<WayOut>,
}

/// Starts the thread. It ends with the last sender of plans or requests.
pub(super) fn spawn(
    node: NodeId,
    plans: watch::Receiver<Arc<Plan>>,
    requests: mpsc::Receiver<Request>,
    links: LinksCell,
    carrier: Handle,
    metrics: OverlayMetrics,
) -> io::Result<()> {
    let on_bridges = BTreeMap::new();
    let host = Handle::current();
    let worker = Worker { node, plans, requests, links, metrics, on_bridges, host, carrier, open: None, due: None };
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    thread::Builder::new().name("overlay".to_owned()).spawn(move || runtime.block_on(worker.run())).map(drop)
}

/// The state of the router's thread.
struct Worker {
    node: NodeId,
    plans: watch::Receiver<Arc<Plan>>,
    requests: mpsc::Receiver<Request>,
    links: LinksCell,
    metrics: OverlayMetrics,
    /// Running containers of Docker Engine with their network namespaces, until there is a plan by which they can be
    /// taken over.
    on_bridges: BTreeMap<TaskId, File>,
    /// Runtime whose threads are in the machine's own network namespace.
    host: Handle,
    /// Runtime that carries packets.
    carrier: Handle,
    /// `None` until a container needs the router.
    open: Option<Open>,
    /// Time of the next full resync. `None` until there is a plan, so that the previous daemon's setup stays untouched.
    due: Option<Instant>,
}

/// The parts that exist once a container needs them.
struct Open {
    machine: Machine,
    router: Router,
    packets: Packets,
    names: Names,
}

/// Waits until the machine's packet rules have changed. Cancel safe.
async fn rules_changed(open: &mut Option<Open>) -> &Machine {
    let Some(Open { machine, .. }) = open else { return std::future::pending().await };
    machine.changes.changed().await;
    machine
}

impl Worker {
    async fn run(mut self) {
        loop {
            tokio::select! {
                request = self.requests.recv() => match request {
                    Some(request) => self.perform(request).await,
                    None => return,
                },
                changed = self.plans.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    tokio::time::sleep(SETTLE).await;
                    self.check_router().await;
                }
                () = sleep_until(self.due.unwrap_or_else(Instant::now)), if self.due.is_some() => self.check_router().await,
                machine = rules_changed(&mut self.open) => {
                    if let Err(error) = machine.keep_rules(self.node).await {
                        tracing::warn!(%error, "failed to restore the packet rules for bridges");
                    }
                }
            }
        }
    }

    async fn check_router(&mut self) {
        if let Err(error) = self.reconcile().await {
            tracing::error!(%error, "failed to set up the cluster's networks on this node; trying again");
        }
    }

    /// Changes the router to match the newest plan. After a failure everything is set up again soon.
    async fn reconcile(&mut self) -> io::Result<()> {
        let now = Instant::now();
        let due = self.due.filter(|due| *due > now);
        let result = self.compare(due.is_none()).await;
        // Frequent plan changes must not postpone the resync.
        let due = due.unwrap_or(now + LOOK_EVERY);
        self.due = Some(if result.is_err() { due.min(now + RETRY_AFTER) } else { due });
        result
    }

    async fn compare(&mut self, is_thorough: bool) -> io::Result<()> {
        let plan = self.plans.borrow_and_update().clone();
        // A router that an earlier daemon left is changed as well.
        if self.open.is_none() && plan.networks.is_empty() && !namespace::exists(self.node) {
            self.on_bridges.clear();
            return Ok(());
        }
        let node = self.node;
        self.open().await?;
        let Some(open) = &mut self.open else { return Ok(()) };
        open.names.apply(&plan);
        if is_thorough {
            open.packets.repair()?;
            open.router.bring_up_tunnel().await?;
            if let Some(way) = open.router.ways.values().next() {
                open.machine.lead_out(&open.router, node, way).await?;
            }
        }
        open.router.apply(&plan, is_thorough).await?;
        open.names.listen(&plan)?;
        for (task, namespace) in self.on_bridges.extract_if(.., |task, _| plan.has(*task)) {
            // Several engine versions (23.0.11, 25.0.5 and later, 26.0 and 26.1.0 to 26.1.2) forward no DNS queries for
            // containers without external connectivity. Source: moby, commit 77a47dba3b.
            if plan.servers.get(&task).is_some_and(Vec::is_empty)
                && let Err(error) = open.names.answer(task, &namespace).await
            {
                tracing::warn!(%task, %error, "failed to start the DNS server of a container; the engine's may not know services");
            }
            open.router.take_over(task, namespace, &plan, &open.machine).await;
        }
        if is_thorough {
            self.on_bridges.clear(); // the others have ended
        }
        open.machine.apply(&open.router, node, &plan, is_thorough).await
    }

    async fn open(&mut self) -> io::Result<&mut Open> {
        if self.open.is_none() {
            let machine = Machine::new(self.host.clone()).await?;
            let mut router = Router::open(self.node).await?;
            let packets =
                Packets::start(self.carrier.clone(), self.plans.clone(), self.links.clone(), self.metrics.clone())?;
            router.bring_up_tunnel().await?;
            let names = Names::new(self.plans.clone(), self.host.clone());
            self.open = Some(Open { machine, router, packets, names });
        }
        self.open.as_mut().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    async fn perform(&mut self, request: Request) {
        match request {
            Request::Connect { task, container, reply } => {
                let _ = reply.send(self.connect(task, container).await);
            }
            Request::Bridge { place, bridge, reply } => {
                let _ = reply.send(self.bridge(&place, &bridge).await);
            }
            Request::LeadOut { task, way, reply } => {
                let _ = reply.send(self.lead_out(task, way).await);
            }
            Request::Adopt { task, container } => {
                if let Err(error) = self.adopt(task, container).await {
                    tracing::warn!(%task, %error, "failed to start the DNS server of a container");
                }
            }
            Request::Rewire { task, change, reply } => {
                let _ = reply.send(self.rewire(task, change).await);
            }
            Request::Release { task, reply } => {
                let _ = reply.send(self.release(task).await);
            }
            Request::TakeOver { task, namespace, reply } => {
                self.on_bridges.insert(task, namespace);
                let _ = reply.send(if self.due.is_some() { self.reconcile().await } else { Ok(()) });
            }
            // Without a router there is no container on this node that could receive the packets.
            Request::Receive { from, stream } => {
                if let Some(open) = &mut self.open {
                    open.packets.receive(from, stream);
                }
            }
            Request::Reach { service, mut reply } => {
                let neighbours = self.plans.borrow().neighbours(service.as_deref());
                // Runs beside other requests. The sockets belong to the namespace of this thread.
                tokio::spawn(async move {
                    tokio::select! {
                        found = reachability::all(neighbours) => drop(reply.send(Ok(found))),
                        () = reply.closed() => {}
                    }
                });
            }
            Request::Close { reply } => {
                let _ = reply.send(self.close().await);
            }
        }
    }

    async fn connect(&mut self, task: TaskId, container: Container) -> io::Result<()> {
        self.reconcile().await?;
        let open = self.open().await?;
        open.names.answer(task, container.namespace()).await?;
        open.router.connect(task, container).await
    }

    async fn lead_out(&mut self, task: TaskId, way: WayOut) -> io::Result<()> {
        let node = self.node;
        let has_plan = self.due.is_some();
        let open = self.open().await?;
        // All containers share one interface to the host, so a starting daemon sets it up only once.
        if has_plan || open.router.ways.is_empty() {
            open.machine.lead_out(&open.router, node, &way).await?;
        }
        open.router.ways.insert(task, way);
        if has_plan { self.reconcile().await } else { Ok(()) }
    }

    async fn adopt(&mut self, task: TaskId, container: Container) -> io::Result<()> {
        let open = self.open().await?;
        let answering = open.names.answer(task, container.namespace()).await;
        open.router.adopt(task, container);
        answering
    }

    async fn rewire(&mut self, task: TaskId, Rewiring { container, left, way }: Rewiring) -> io::Result<()> {
        self.open().await?.router.ways.remove(&task);
        match way {
            Some(way) => self.lead_out(task, way).await?,
            None if self.due.is_some() => self.reconcile().await?,
            None => {}
        }
        let open = self.open().await?;
        if left.is_none() && !open.names.answers(task) {
            open.names.answer(task, container.namespace()).await?;
        }
        open.router.rewire(task, container, left).await
    }

    async fn release(&mut self, task: TaskId) -> io::Result<()> {
        let Some(open) = &mut self.open else { return Ok(()) };
        open.names.forget(task);
        open.router.release(task);
        if self.due.is_some() { self.reconcile().await } else { Ok(()) }
    }

    async fn bridge(&mut self, place: &Attachment, bridge: &str) -> io::Result<()> {
        let node = self.node;
        let plan = self.plans.borrow().clone();
        let network = plan.networks.get(&place.network).ok_or_else(|| io::Error::other(UNUSED))?;
        let open = self.open().await?;
        open.machine.connect(&open.router, node, network, bridge).await?;
        self.reconcile().await
    }

    async fn close(&mut self) -> io::Result<()> {
        self.due = None;
        if namespace::exists(self.node) {
            let machine = match self.open.take() {
                Some(open) => open.machine,
                None => Machine::new(self.host.clone()).await?,
            };
            if let Err(error) = machine.close(self.node).await {
                tracing::debug!(%error, "found no packet rules for bridges to remove");
            }
        }
        namespace::remove(self.node)
    }
}
