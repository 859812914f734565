//! Overlay networks on this node: see docs/design/networks.md.
//!
//! All of them are connected through the node's *router*, a separate network namespace, so the host's network has no
//! addresses, routes or rules for them. The router is created when the first container needs it, and outlives the
//! daemon. One thread of the daemon runs in that namespace, since sockets and interfaces belong to the namespace in
//! which they are opened.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io;
use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use shoal_control::network::overlay::{Attachment, Plan};
use shoal_protocol::docker_api::TaskReachability;
use shoal_protocol::network::overlay_path::Obstacles;
use shoal_protocol::{NodeId, TaskId};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

mod bridge;
mod bridge_name;
mod conntrack;
mod dns;
mod dump;
mod egress;
mod host;
mod links;
pub mod listeners;
mod metrics;
mod namespace;
mod nftables;
mod paths;
mod plan_merge;
mod reachability;
pub mod router;
mod router_thread;
pub(crate) mod tun;
mod tunnel;
mod uplink;

pub use self::egress::Egress;
pub use bridge_name::{BRIDGE_PREFIX, bridge_name};
pub use dns::{DnsServerHandle, RESOLVER, start_dns_forwarder};
use links::LinksCell;
pub use links::{Incoming, Links, Outgoing};
pub use metrics::OverlayMetrics;
pub use namespace::connect_from;
pub use paths::PathSettings;
use paths::SharedPaths;
use plan_merge::PlanParts;
use router::Container;
use router_thread::{AttachmentChange, NETWORK_UNUSED, Request};
pub(crate) use uplink::ipv6::Ipv6Uplink;
pub use uplink::ipv6::ipv6_uplink_name;

pub use crate::interfaces::ipv6_of;
use crate::kernel;

/// Capacity of the router thread's request queue. Callers wait while it is full.
const REQUESTS_MAX: usize = 64;

/// Timeout for a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a container waits for this node to have a plan for its networks. That takes at most two seconds after a
/// start.
const PLAN_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to this node's overlay networks. Clones share the router thread, which exits when the last of them is
/// dropped and leaves the router in place.
#[derive(Clone)]
pub struct Overlay {
    parts: Arc<Mutex<PlanParts>>,
    plans: watch::Sender<Arc<Plan>>,
    requests: mpsc::Sender<Request>,
    links: LinksCell,
    paths: Arc<SharedPaths>,
}

impl fmt::Debug for Overlay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Overlay").finish_non_exhaustive()
    }
}

impl Overlay {
    /// Starts the router thread. The router itself is created when a container first needs it. Packets between nodes
    /// are forwarded on `packet_runtime`, which should be the runtime of the links, to avoid cross-thread wake-ups.
    pub fn start(
        node: NodeId,
        packet_runtime: Handle,
        metrics: OverlayMetrics,
    ) -> io::Result<Self> {
        let (plans, planned) = watch::channel(Arc::default());
        let (requests, requested) = mpsc::channel(REQUESTS_MAX);
        let links = LinksCell::default();
        let paths = Arc::<SharedPaths>::default();

        router_thread::spawn(
            node,
            planned,
            requested,
            links.clone(),
            paths.clone(),
            packet_runtime,
            metrics,
        )?;

        Ok(Self {
            parts: Arc::default(),
            plans,
            requests,
            links,
            paths,
        })
    }

    /// Sets the provider of streams to other nodes. Only the first call has an effect.
    pub fn set_links(&self, links: impl Links) {
        let _ = self.links.set(Box::new(links)); // a node sets this once
    }

    /// Sets how the kernel carries packets to other nodes. Only the first call has an effect.
    pub fn set_path_settings(&self, settings: PathSettings) {
        let _ = self.paths.settings.set(settings); // a node sets this once
    }

    /// Returns the paths that packets to a node take, such as `wireguard` or `stream, vxlan`; empty if the two nodes
    /// share no network.
    pub fn packet_path(&self, node: NodeId) -> String {
        let plan = self.plans.borrow().clone();
        let paths = self.paths.configs.lock();

        let mut labels = BTreeSet::new();
        for (share, owner) in &plan.remote_shares {
            if *owner != node {
                continue;
            }
            let Some(network) = plan.network_of(share.first) else {
                continue;
            };

            let best = paths.iter().find(|path| {
                path.node == node && path.is_up && path.may_carry(network.is_encrypted)
            });
            labels.insert(best.map_or("stream", |path| path.kind.label()));
        }
        Vec::from_iter(labels).join(", ")
    }

    /// Watches the obstacles that prevent this node from using faster paths.
    pub fn path_obstacles(&self) -> watch::Receiver<Obstacles> {
        self.paths.obstacles.subscribe()
    }

    /// Reconciles the router with the plan for the cluster's networks. Returns immediately.
    pub fn apply(&self, plan: Plan) {
        let mut plan = without_unsupported_ipv6(plan);
        self.change(|parts| {
            if let Some(earlier) = &parts.cluster {
                plan.inherit_callers(earlier);
            }
            parts.cluster = Some(Arc::new(plan));
        });
    }

    /// Reconciles the router with the plan for this node's local networks. Returns immediately.
    pub fn apply_local(&self, plan: Plan) {
        self.change(|parts| parts.local = without_unsupported_ipv6(plan));
    }

    /// Returns a warning for the operator if a cluster network overlaps a local one.
    pub fn collision(&self) -> Option<String> {
        self.parts().collision()
    }

    fn change(&self, change: impl FnOnce(&mut PlanParts)) {
        let mut parts = self.parts();
        change(&mut parts);
        if let Some(plan) = parts.merged() {
            self.plans.send_replace(plan);
        }
    }

    fn parts(&self) -> MutexGuard<'_, PlanParts> {
        self.parts.lock()
    }

    /// Adds one named interface per attachment to the network namespace of a process. The process has to bring them up
    /// itself.
    pub async fn connect(
        &self,
        task: TaskId,
        pid: u32,
        attachments: Vec<(String, Attachment)>,
    ) -> io::Result<()> {
        if attachments.is_empty() {
            return Ok(());
        }

        let container = self.wait_for_addresses(task, pid, attachments).await?;
        self.call_router(|reply| Request::Connect {
            task,
            container,
            reply,
        })
        .await
    }

    /// Replaces the attachments and the egress of a running container. `detached` is the attachment to remove.
    pub async fn rewire(
        &self,
        task: TaskId,
        pid: u32,
        attachments: Vec<(String, Attachment)>,
        detached: Option<Attachment>,
        egress: Option<Egress>,
    ) -> io::Result<()> {
        let change = AttachmentChange {
            container: self.wait_for_addresses(task, pid, attachments).await?,
            detached,
            egress,
        };
        self.call_router(|reply| Request::Rewire {
            task,
            change,
            reply,
        })
        .await
    }

    /// Forgets a container that has exited, although the plan may still have its addresses.
    pub async fn release(&self, task: TaskId) -> io::Result<()> {
        self.call_router(|reply| Request::Release { task, reply })
            .await
    }

    /// Waits until the plan contains a container's addresses.
    async fn wait_for_addresses(
        &self,
        task: TaskId,
        pid: u32,
        attachments: Vec<(String, Attachment)>,
    ) -> io::Result<Container> {
        self.wait_for_plan(
            |plan| has_addresses(plan, task, &attachments),
            "the container no longer has an address in the network",
        )
        .await?;
        Container::new(pid, attachments)
    }

    /// Routes a container's external traffic through the router to the host. The container must be in the plan.
    pub async fn add_egress(&self, task: TaskId, egress: Egress) -> io::Result<()> {
        self.call_router(|reply| Request::AddEgress {
            task,
            egress,
            reply,
        })
        .await
    }

    /// Connects the router to the host bridge to which Docker Engine attaches a network's containers.
    pub async fn connect_bridge(&self, attachment: &Attachment, bridge: &str) -> io::Result<()> {
        self.wait_for_plan(
            |plan| plan.networks.contains_key(&attachment.network),
            NETWORK_UNUSED,
        )
        .await?;
        self.call_router(|reply| Request::Bridge {
            attachment: attachment.clone(),
            bridge: bridge.to_owned(),
            reply,
        })
        .await
    }

    /// Takes over the network of a process that an earlier daemon has connected.
    pub async fn adopt(&self, task: TaskId, pid: u32, attachments: Vec<(String, Attachment)>) {
        match Container::new(pid, attachments) {
            Ok(container) => drop(self.requests.send(Request::Adopt { task, container }).await),
            Err(error) => {
                tracing::warn!(%task, %error, "failed to find the network of a container")
            }
        }
    }

    /// Connects a running Docker Engine container directly to the router, instead of through the bridges of its
    /// networks. `namespace` is its network namespace. If there is no plan yet, this returns immediately, and the
    /// container is taken over with the first plan.
    pub async fn take_over(&self, task: TaskId, namespace: File) -> io::Result<()> {
        self.call_router(|reply| Request::TakeOver {
            task,
            namespace,
            reply,
        })
        .await
    }

    /// Receives packets from another node. Drops the stream if too many requests are waiting.
    pub fn receive(&self, from: NodeId, stream: Incoming) {
        let _ = self.requests.try_send(Request::Receive { from, stream });
    }

    /// Checks the reachability of the tasks that containers on this node can resolve, for one service or for all.
    pub async fn check_reachability(
        &self,
        service: Option<String>,
    ) -> io::Result<Vec<TaskReachability>> {
        self.call_router(|reply| Request::Reach { service, reply })
            .await
    }

    /// Releases the router's interface and sockets for another [`Overlay`] of this process, even while clones of this
    /// one exist. The router stays, as when the daemon exits.
    pub async fn stop(&self) -> io::Result<()> {
        self.call_router(|reply| Request::Stop { reply }).await
    }

    /// Removes the router. Call this only when no container is left.
    pub async fn close(&self) -> io::Result<()> {
        self.call_router(|reply| Request::Close { reply }).await
    }

    /// Waits until the plan satisfies `condition`. The wait happens in the caller, so that the router thread can serve
    /// other containers in the meantime.
    async fn wait_for_plan(
        &self,
        condition: impl FnMut(&Arc<Plan>) -> bool,
        timeout_message: &str,
    ) -> io::Result<()> {
        let mut plans = self.plans.subscribe();
        match timeout(PLAN_TIMEOUT, plans.wait_for(condition)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(closed)) => Err(io::Error::other(closed)),
            Err(_) => Err(io::Error::other(timeout_message)),
        }
    }

    async fn call_router<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<io::Result<T>>) -> Request,
    ) -> io::Result<T> {
        let (reply, response) = oneshot::channel();
        let call = async {
            self.requests
                .send(request(reply))
                .await
                .map_err(|_| io::ErrorKind::BrokenPipe)?;
            response.await.map_err(io::Error::other)?
        };

        timeout(REQUEST_TIMEOUT, call)
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

/// Reports whether the plan assigns all addresses in `attachments` to `task`.
fn has_addresses(plan: &Plan, task: TaskId, attachments: &[(String, Attachment)]) -> bool {
    attachments
        .iter()
        .all(|(_, attachment)| plan.container(attachment.address) == Some(task))
}

/// Removes IPv6 from a plan if the kernel does not support it.
fn without_unsupported_ipv6(mut plan: Plan) -> Plan {
    if !kernel::has_ipv6() && plan.networks.values().any(|network| network.ipv6.is_some()) {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!(
                "this machine's kernel has no IPv6, so its containers get only IPv4 addresses in dual-stack networks"
            )
        });

        for network in plan.networks.values_mut() {
            network.ipv6 = None;
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::Ipv4Addr;
    use std::pin::pin;

    use futures::FutureExt;
    use shoal_control::network::overlay::{MTU_DEFAULT, PlannedNetwork};
    use shoal_protocol::ObjectId;

    use super::*;

    #[tokio::test]
    async fn a_container_whose_addresses_are_not_planned_yet_holds_up_no_other() {
        let (plans, _) = watch::channel(Arc::default());
        let (requests, mut requested) = mpsc::channel(REQUESTS_MAX);
        let overlay = Overlay {
            parts: Arc::default(),
            plans,
            requests,
            links: LinksCell::default(),
            paths: Arc::default(),
        };
        let network = ObjectId(5);
        let task = TaskId(1);
        let subnet = "10.0.1.0/24".parse().unwrap();
        let address = Ipv4Addr::new(10, 0, 1, 2);
        let gateway = Ipv4Addr::new(10, 0, 1, 1);
        let name = "skynet".to_owned();
        let attachment = Attachment {
            network,
            name,
            address,
            subnet,
            gateway,
            ipv6: None,
            mtu: MTU_DEFAULT,
            is_internal: false,
        };
        let mut connecting = pin!(overlay.connect(
            task,
            std::process::id(),
            vec![("eth0".to_owned(), attachment.clone())]
        ));
        let mut bridging = pin!(overlay.connect_bridge(&attachment, "b"));
        assert!(
            connecting.as_mut().now_or_never().is_none()
                && bridging.as_mut().now_or_never().is_none()
        );
        assert!(
            requested.try_recv().is_err(),
            "the router's thread would have to wait for the plan"
        );

        let here = BTreeMap::from([(address, task)]);
        let planned = PlannedNetwork {
            local_containers: here,
            ..PlannedNetwork::new(String::new(), subnet, gateway)
        };
        overlay.apply(Plan {
            networks: BTreeMap::from([(network, planned)]),
            ..Plan::default()
        });
        assert!(
            connecting.now_or_never().is_none() && bridging.now_or_never().is_none(),
            "nobody has answered"
        );
        assert!(matches!(requested.try_recv(), Ok(Request::Connect { .. })));
        assert!(matches!(requested.try_recv(), Ok(Request::Bridge { .. })));
    }
}
