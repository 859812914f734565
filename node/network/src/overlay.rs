//! Overlay networks on this node: see docs/design/networks.md.
//!
//! All of them meet in the node's *router*, a network namespace of its own, so the machine's own network has no
//! addresses, routes or rules for them. The router is created when the first container needs it, and outlives the
//! daemon. One thread of the daemon runs in that namespace, since sockets and interfaces belong to the namespace in
//! which they are opened.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io;
use std::sync::{Arc, Once, OnceLock};
use std::thread;
use std::time::Duration;

use async_trait::async_trait;
use shoal_control::overlay::{Attachment, Plan};
use shoal_protocol::engine::TaskReach;
use shoal_protocol::ipv6::Ipv6Subnet;
use shoal_protocol::{NodeId, TaskId};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::{self, Handle};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};

pub mod bridge;
mod conntrack;
mod dns;
mod metrics;
mod namespace;
mod outside;
mod packets;
mod reach;
pub mod router;
mod rules;
mod tun;

use bridge::Machine;
use dns::Names;
pub use dns::{Answering, RESOLVER, answer_outsider};
pub use metrics::OverlayMetrics;
pub use outside::WayOut;
use packets::Packets;
use router::{Container, Router};

use crate::kernel;

/// Upper bound on requests that wait for the router's thread. Callers wait while there are more.
const REQUESTS_MAX: usize = 64;

/// Timeout for a request.
const REQUEST_MAX: Duration = Duration::from_secs(20);

/// Pause after a change, so that further changes are applied together with it.
const SETTLE: Duration = Duration::from_millis(10);

/// Interval at which everything is set up again, in case another program changed it.
const LOOK_EVERY: Duration = Duration::from_secs(30);

/// Time that a container waits until this node has a plan for its networks, which takes at most two seconds after a
/// start.
const PLAN_WAIT: Duration = Duration::from_secs(5);

/// Error text for a bridge of a network that is not in the plan.
const UNUSED: &str = "no task needs the network any more";

/// Pause before another attempt after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// A stream of packets from another node.
pub type Incoming = Box<dyn AsyncRead + Send + Unpin>;

/// A stream of packets to another node.
pub type Outgoing = Box<dyn AsyncWrite + Send + Unpin>;

/// Opens streams to other nodes.
#[async_trait]
pub trait Links: Send + Sync + 'static {
    /// Opens a stream to a node, which has to pass it to [`Overlay::receive`].
    async fn open(&self, node: NodeId) -> io::Result<Outgoing>;
}

/// [`Links`], empty until the daemon has them.
type LinksCell = Arc<OnceLock<Box<dyn Links>>>;

/// A handle on this node's overlay networks. Clones share the thread, which ends with the last of them and leaves the
/// router in place.
#[derive(Clone)]
pub struct Overlay {
    plans: watch::Sender<Arc<Plan>>,
    requests: mpsc::Sender<Request>,
    links: LinksCell,
}

impl fmt::Debug for Overlay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Overlay").finish_non_exhaustive()
    }
}

/// A request to the router's thread.
enum Request {
    /// Adds interfaces to a container, and a DNS server for it.
    Connect { task: TaskId, container: Container, reply: oneshot::Sender<io::Result<()>> },
    /// Connects the router to a bridge of Docker Engine.
    Bridge { place: Attachment, bridge: String, reply: oneshot::Sender<io::Result<()>> },
    /// Leads a container to the machine through the router.
    LeadOut { task: TaskId, way: WayOut, reply: oneshot::Sender<io::Result<()>> },
    /// Takes over a container that an earlier daemon has connected, and starts its DNS server.
    Adopt { task: TaskId, container: Container },
    /// Takes over a running container of Docker Engine from its bridges.
    TakeOver { task: TaskId, namespace: File, reply: oneshot::Sender<io::Result<()>> },
    /// Receives packets from another node.
    Receive { from: NodeId, stream: Incoming },
    /// Checks which tasks answer.
    Reach { service: Option<String>, reply: oneshot::Sender<io::Result<Vec<TaskReach>>> },
    /// Removes the router.
    Close { reply: oneshot::Sender<io::Result<()>> },
}

impl Overlay {
    /// Starts the thread. The router is not created before a container needs it. `carrier` carries the packets between
    /// nodes: the runtime of the links, so that no other thread has to be woken for them.
    pub fn start(node: NodeId, carrier: Handle, metrics: OverlayMetrics) -> io::Result<Self> {
        let (plans, planned) = watch::channel(Arc::default());
        let (requests, requested) = mpsc::channel(REQUESTS_MAX);
        let links = LinksCell::default();
        let worker = Worker {
            node,
            plans: planned,
            requests: requested,
            links: links.clone(),
            metrics,
            on_bridges: BTreeMap::new(),
            host: Handle::current(),
            carrier,
            open: None,
            due: None,
        };
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        thread::Builder::new().name("overlay".to_owned()).spawn(move || runtime.block_on(worker.run()))?;
        Ok(Self { plans, requests, links })
    }

    /// Sets the way to open streams to other nodes. Only the first call has an effect.
    pub fn use_links(&self, links: impl Links) {
        let _ = self.links.set(Box::new(links)); // a node sets this once
    }

    /// Sets the plan for the containers that the driver finds. What an earlier daemon has set up stays as it is, and
    /// connections go on, until [`Overlay::apply`] has the plan of the whole state.
    pub fn begin(&self, first: Plan) {
        self.plans.send_if_modified(|plan| {
            *plan = Arc::new(first);
            false // wakes nobody
        });
    }

    /// Changes the router to match a plan. Returns at once.
    pub fn apply(&self, mut plan: Plan) {
        if !kernel::has_ipv6() && plan.networks.values().any(|network| network.ipv6.is_some()) {
            static TOLD: Once = Once::new();
            TOLD.call_once(|| {
                tracing::warn!(
                    "this machine's kernel has no IPv6: containers here get only IPv4 addresses in networks with both"
                )
            });
            plan.networks.values_mut().for_each(|network| network.ipv6 = None);
        }
        self.plans.send_replace(Arc::new(plan));
    }

    /// Returns true if containers in networks need no interface to the machine, as [`Overlay::lead_out`] is there for
    /// them.
    pub fn leads_out(&self) -> bool {
        !self.plans.borrow().goes_back
    }

    /// Adds interfaces to the network namespace of a process, which has to bring them up itself. `places` has their
    /// names.
    pub async fn connect(&self, task: TaskId, pid: u32, places: Vec<(String, Attachment)>) -> io::Result<()> {
        if places.is_empty() {
            return Ok(());
        }
        // The plan has the containers' addresses before the container is requested, but may still be on its way here.
        let has_addresses =
            |plan: &Arc<Plan>| places.iter().all(|(_, place)| plan.container(place.address) == Some(task));
        self.wait_for_plan(has_addresses, "the task is no longer wanted").await?;
        let container = Container::new(pid, places)?;
        self.ask(|reply| Request::Connect { task, container, reply }).await
    }

    /// Leads a container that has a place in the plan to the machine and beyond it, through the router.
    pub async fn lead_out(&self, task: TaskId, way: WayOut) -> io::Result<()> {
        self.ask(|reply| Request::LeadOut { task, way, reply }).await
    }

    /// Connects the router to a bridge on this machine, through which a network's containers of Docker Engine are
    /// connected.
    pub async fn bridge(&self, place: &Attachment, bridge: &str) -> io::Result<()> {
        self.wait_for_plan(|plan| plan.networks.contains_key(&place.network), UNUSED).await?;
        self.ask(|reply| Request::Bridge { place: place.clone(), bridge: bridge.to_owned(), reply }).await
    }

    /// Takes over the network of a process that an earlier daemon has connected.
    pub async fn adopt(&self, task: TaskId, pid: u32, places: Vec<(String, Attachment)>) {
        match Container::new(pid, places) {
            Ok(container) => drop(self.requests.send(Request::Adopt { task, container }).await),
            Err(error) => tracing::warn!(%task, %error, "failed to find the network of a container"),
        }
    }

    /// Connects a running container of Docker Engine with the router directly, instead of through the bridges of its
    /// networks. `namespace` is its network namespace. If there is no plan yet, this returns at once, and the container
    /// follows with the first plan.
    pub async fn take_over(&self, task: TaskId, namespace: File) -> io::Result<()> {
        self.ask(|reply| Request::TakeOver { task, namespace, reply }).await
    }

    /// Receives packets from another node. Drops the stream if too many requests are waiting.
    pub fn receive(&self, from: NodeId, stream: Incoming) {
        let _ = self.requests.try_send(Request::Receive { from, stream });
    }

    /// Returns which tasks answer through the networks, for one service or for all: those that containers on this node
    /// find by name.
    pub async fn reach(&self, service: Option<String>) -> io::Result<Vec<TaskReach>> {
        self.ask(|reply| Request::Reach { service, reply }).await
    }

    /// Removes the router. Call this only when no container is left.
    pub async fn close(&self) -> io::Result<()> {
        self.ask(|reply| Request::Close { reply }).await
    }

    /// Waits until this node has a plan that fits. The router's thread does not wait, so that it serves other
    /// containers meanwhile.
    async fn wait_for_plan(&self, fits: impl FnMut(&Arc<Plan>) -> bool, otherwise: &str) -> io::Result<()> {
        let mut plans = self.plans.subscribe();
        let planned = timeout(PLAN_WAIT, plans.wait_for(fits)).await;
        planned.map_err(|_| io::Error::other(otherwise))?.map(drop).map_err(io::Error::other)
    }

    async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<io::Result<T>>) -> Request) -> io::Result<T> {
        let (reply, answer) = oneshot::channel();
        let ask = async {
            self.requests.send(request(reply)).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
            answer.await.map_err(io::Error::other)?
        };
        timeout(REQUEST_MAX, ask).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

/// Returns the IPv6 block of an attachment's network; `None` if the network or this machine has no IPv6.
pub fn ipv6_of(place: &Attachment) -> Option<Ipv6Subnet> {
    place.ipv6.filter(|_| kernel::has_ipv6())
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
    /// Time at which everything is set up again. `None` until there is a plan: what an earlier daemon left stays as it
    /// is.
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
                    self.look().await;
                }
                () = sleep_until(self.due.unwrap_or_else(Instant::now)), if self.due.is_some() => self.look().await,
                machine = rules_changed(&mut self.open) => {
                    if let Err(error) = machine.keep_rules(self.node).await {
                        tracing::warn!(%error, "failed to set the packet rules for bridges again");
                    }
                }
            }
        }
    }

    async fn look(&mut self) {
        if let Err(error) = self.reconcile().await {
            tracing::error!(%error, "failed to set up the cluster's networks on this node; trying again");
        }
    }

    /// Changes the router to match the newest plan. After a failure everything is set up again soon.
    async fn reconcile(&mut self) -> io::Result<()> {
        let now = Instant::now();
        let due = self.due.filter(|due| *due > now);
        let result = self.compare(due.is_none()).await;
        // Plans that change all the time must not put this off.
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
            // Several versions of the engine (23.0.11, 25.0.5 and later, 26.0 and 26.1.0 to 26.1.2) pass no names on
            // for containers without a way out. Source: moby, commit 77a47dba3b.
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
                        found = reach::all(neighbours) => drop(reply.send(Ok(found))),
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
        let open = self.open().await?;
        open.machine.lead_out(&open.router, node, &way).await?;
        open.router.ways.insert(task, way);
        if self.due.is_some() { self.reconcile().await } else { Ok(()) }
    }

    async fn adopt(&mut self, task: TaskId, container: Container) -> io::Result<()> {
        let open = self.open().await?;
        let answering = open.names.answer(task, container.namespace()).await;
        open.router.adopt(task, container);
        answering
    }

    async fn bridge(&mut self, place: &Attachment, bridge: &str) -> io::Result<()> {
        let (node, plan) = (self.node, self.plans.borrow().clone());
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::Ipv4Addr;
    use std::pin::pin;

    use futures::FutureExt;
    use shoal_control::overlay::{MTU_DEFAULT, PlannedNetwork};
    use shoal_protocol::ObjectId;

    use super::*;

    #[tokio::test]
    async fn a_container_whose_addresses_are_not_planned_yet_holds_up_no_other() {
        let (plans, _) = watch::channel(Arc::default());
        let (requests, mut requested) = mpsc::channel(REQUESTS_MAX);
        let overlay = Overlay { plans, requests, links: LinksCell::default() };
        let (network, task, subnet) = (ObjectId(5), TaskId(1), "10.0.1.0/24".parse().unwrap());
        let (address, gateway) = (Ipv4Addr::new(10, 0, 1, 2), Ipv4Addr::new(10, 0, 1, 1));
        let name = "skynet".to_owned();
        let place =
            Attachment { network, name, address, subnet, gateway, ipv6: None, mtu: MTU_DEFAULT, is_internal: false };
        let mut connecting = pin!(overlay.connect(task, std::process::id(), vec![("eth0".to_owned(), place.clone())]));
        let mut bridging = pin!(overlay.bridge(&place, "b"));
        assert!(connecting.as_mut().now_or_never().is_none() && bridging.as_mut().now_or_never().is_none());
        assert!(requested.try_recv().is_err(), "the router's thread would have to wait for the plan");

        let here = BTreeMap::from([(address, task)]);
        let planned = PlannedNetwork { here, ..PlannedNetwork::new(String::new(), subnet, gateway) };
        overlay.apply(Plan { networks: BTreeMap::from([(network, planned)]), ..Plan::default() });
        assert!(connecting.now_or_never().is_none() && bridging.now_or_never().is_none(), "nobody has answered");
        assert!(matches!(requested.try_recv(), Ok(Request::Connect { .. })));
        assert!(matches!(requested.try_recv(), Ok(Request::Bridge { .. })));
    }
}
