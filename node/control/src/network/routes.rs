//! Derives the routing table of published ports from services, slots, reports and health.
//!
//! This module knows nothing of sockets: the ingress compares two tables, and opens, closes and redirects ports
//! accordingly.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use shoal_balancer::Role;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::node_loss::OnNodeLoss;
use shoal_protocol::spec::{
    NodeNetwork, PortConfig, PortSettings, PublishMode, PublishedPort, Transport,
};
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{NodeId, ServiceId, TaskId, TaskState};

use crate::membership::view::Health;
use crate::network::endpoints::{self, Endpoint, Readiness};
use crate::state::store::Store;
use crate::storage::data::class;

/// All published TCP and UDP ports, each with the tasks behind it.
pub type RouteTable = BTreeMap<PublishedPort, Route>;

/// The route of one published port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// Service that publishes the port.
    pub service: ServiceId,
    /// Settings of the port from the service's labels.
    pub settings: PortSettings,
    /// Healthy running tasks behind the port.
    pub backends: BTreeMap<TaskId, Backend>,
    /// True if there will be backends soon, because tasks are starting or being replaced. Clients wait for them.
    pub expects_backends: bool,
}

/// A port that a task publishes on its own node only, and that the ingress serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostPort {
    /// Address and port of the task.
    pub target: SocketAddr,
    /// True if the engine serves the port's IPv4 clients.
    pub is_ipv6_only: bool,
}

impl From<SocketAddr> for HostPort {
    fn from(target: SocketAddr) -> Self {
        Self {
            target,
            is_ipv6_only: false,
        }
    }
}

/// What a node's engine opens of the ports in host mode. It opens none for a task that has only internal networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EnginePorts {
    /// Nothing.
    None,
    /// The ports for IPv4 clients.
    Ipv4,
    /// The ports for all clients.
    All,
}

/// A task behind a published port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// Name of the task as shown to users, such as `web.1`. No decision depends on it.
    pub name: Arc<str>,
    /// Node that runs the task.
    pub node: NodeId,
    /// Address of the task, as reached from its own node.
    pub address: IpAddr,
    /// Port on which the container listens.
    pub port: u16,
    /// True if the node is suspect; the backend is then used only if no other one is left.
    pub suspect: bool,
    /// False if the task is gated or in reserve. It then keeps its connections and flows, but gets no new ones.
    pub is_serving: bool,
}

impl Backend {
    pub(crate) fn new(service_name: &str, endpoint: &Endpoint<'_>, port: u16) -> Self {
        Self {
            name: format!("{service_name}.{}", endpoint.slot).into(),
            node: endpoint.node,
            address: endpoint.address,
            port,
            suspect: matches!(
                endpoint.readiness,
                Readiness::Suspect | Readiness::Restarting
            ),
            is_serving: endpoint.role == Role::Serving,
        }
    }
}

/// Returns the routes of all published ports.
///
/// A service without backends still has its routes: the ingress listens and refuses connections. Two services can only
/// have the same port while a conflict is being resolved; the one with the lower ID gets it then.
pub fn route_table(store: &Store, health: impl Fn(NodeId) -> Health) -> RouteTable {
    let mut table = RouteTable::new();
    for (service, object, spec) in store.services() {
        // In the host's network namespace, tasks open their ports themselves.
        if NodeNetwork::from_attachments(spec.networks()) != NodeNetwork::Bridge {
            continue;
        }
        add_routes(
            &mut table,
            service,
            &spec.name,
            &object.ports,
            &spec.labels,
            store,
            &health,
        );
    }

    // The tasks of a service whose spec cannot be read keep running, so their ports stay open as well.
    for service in store.unreadable_services() {
        let name = service.to_string();
        let ports = store.ports_of_tasks(service);
        add_routes(
            &mut table,
            service,
            &name,
            &ports,
            &BTreeMap::new(),
            store,
            &health,
        );
    }
    table
}

/// Adds the routes of one service. A port that is already in the table keeps its route.
fn add_routes(
    table: &mut RouteTable,
    service: ServiceId,
    service_name: &str,
    ports: &[PortConfig],
    labels: &BTreeMap<String, String>,
    store: &Store,
    health: &impl Fn(NodeId) -> Health,
) {
    let ports: Vec<&PortConfig> = ports.iter().filter(|port| is_routed(port)).collect();
    if ports.is_empty() {
        return;
    }

    let settings = PortSettings::from_labels(labels);
    let on_loss = OnNodeLoss::effective(labels, false); // the cluster's rule only makes a long wait longer
    let expects_backends = store
        .slots(service)
        .any(|(name, slot)| expects_backend((service, name), slot, on_loss, store, health));
    let mut routes = RouteTable::new();
    for port in &ports {
        let published = port.published();
        let route = Route {
            service,
            settings: settings.get(&published).copied().unwrap_or_default(),
            backends: BTreeMap::new(),
            expects_backends,
        };
        routes.insert(published, route);
    }

    add_backends(&mut routes, service, service_name, &ports, store, health);
    for (port, route) in routes {
        table.entry(port).or_insert(route);
    }
}

/// Adds each healthy endpoint of a service to the routes of all its `ports`.
fn add_backends(
    routes: &mut RouteTable,
    service: ServiceId,
    service_name: &str,
    ports: &[&PortConfig],
    store: &Store,
    health: &impl Fn(NodeId) -> Health,
) {
    for endpoint in endpoints::of_service(service, store, health) {
        if endpoint.readiness == Readiness::Starting {
            continue;
        }
        for port in ports {
            let backend = Backend::new(service_name, &endpoint, target_port(endpoint.task, port));
            if let Some(route) = routes.get_mut(&port.published()) {
                route.backends.insert(endpoint.task.id, backend);
            }
        }
    }
}

/// Returns whether a slot is about to have a task that serves.
pub(crate) fn expects_backend(
    key: (ServiceId, SlotName),
    slot: &Slot,
    on_loss: OnNodeLoss,
    store: &Store,
    health: &impl Fn(NodeId) -> Health,
) -> bool {
    if slot.current().next().is_some() {
        return slot
            .current()
            .any(|task| starts_soon(key, task, on_loss, store, health));
    }

    // The next task is placed once the last one has exited, unless that exited by itself and should not be restarted.
    slot.tasks.first().is_some_and(|last| {
        last.desired == TaskState::Shutdown && !last.last_seen.is_some_and(TaskState::is_terminal)
    })
}

/// Reports whether a task is starting, or is about to be replaced because its node is gone.
fn starts_soon(
    (service, name): (ServiceId, SlotName),
    task: &SlotTask,
    on_loss: OnNodeLoss,
    store: &Store,
    health: &impl Fn(NodeId) -> Health,
) -> bool {
    let Some(node) = task.node else { return false };

    let report = store.report(node, task.id);
    match health(node) {
        // The task is started elsewhere at once, unless its node has a grace period, which may be long.
        Health::Failed | Health::Left => {
            on_loss.timeout(class::of_task(store, service, name, task)) == Some(Duration::ZERO)
        }
        Health::Unknown
        | Health::Alive
        | Health::Suspect
        | Health::Restarting { .. }
        | Health::Incompatible => report.is_none_or(|report| report.state < TaskState::Running),
    }
}

/// Returns whether the ingress forwards a port. Tasks publish host-mode ports on their own nodes.
fn is_routed(port: &PortConfig) -> bool {
    let is_forwarded = match port.protocol {
        Transport::Tcp | Transport::Udp => true,
        Transport::Sctp => false,
    };
    port.publish_mode == PublishMode::Ingress && is_forwarded && port.published_port != 0
}

/// Returns the container port behind a published port. During an update, older tasks still listen on the port of their
/// own version.
fn target_port(task: &SlotTask, port: &PortConfig) -> u16 {
    let own = task
        .ports
        .iter()
        .find(|own| is_routed(own) && own.published() == port.published());
    own.unwrap_or(port).target_port
}

#[cfg(test)]
mod tests {
    use shoal_protocol::spec::Transport::{Sctp, Tcp, Udp};

    use super::*;

    fn port(protocol: Transport, target_port: u16) -> PortConfig {
        PortConfig {
            protocol,
            target_port,
            published_port: 53,
            ..PortConfig::default()
        }
    }

    #[test]
    fn tcp_and_udp_ports_of_one_number_have_separate_targets() {
        let task = SlotTask {
            ports: vec![port(Udp, 5353), port(Tcp, 53)],
            ..SlotTask::default()
        };
        for (protocol, want) in [(Tcp, 53), (Udp, 5353)] {
            assert_eq!(target_port(&task, &port(protocol, 1)), want, "{protocol}");
        }
        assert_eq!(
            target_port(&SlotTask::default(), &port(Udp, 1)),
            1,
            "a task without the port has the service's"
        );
    }

    #[test]
    fn clients_wait_for_tasks_that_are_about_to_serve() {
        let placed = SlotTask {
            node: Some(NodeId(1)),
            desired: TaskState::Running,
            ..SlotTask::default()
        };
        let ended = |last_seen| SlotTask {
            desired: TaskState::Shutdown,
            last_seen,
            ..placed.clone()
        };
        for (name, task, want) in [
            ("it starts", placed.clone(), true),
            (
                "no node has room",
                SlotTask {
                    node: None,
                    ..placed.clone()
                },
                false,
            ),
            ("it is replaced", ended(None), true),
            (
                "it failed, and is not tried again",
                ended(Some(TaskState::Failed)),
                false,
            ),
            (
                "it was scaled away",
                SlotTask {
                    desired: TaskState::Remove,
                    ..placed.clone()
                },
                false,
            ),
        ] {
            let slot = Slot::new(vec![task]);
            assert_eq!(
                expects_backend(
                    (ServiceId(1), SlotName::Replica(1)),
                    &slot,
                    OnNodeLoss::Wait,
                    &Store::new(),
                    &|_| Health::Alive
                ),
                want,
                "{name}"
            );
        }
        let slot = Slot::new(vec![placed]);
        for (policy, want) in [
            (OnNodeLoss::Reschedule(None), true),
            (OnNodeLoss::Wait, false),
        ] {
            let is_awaited = expects_backend(
                (ServiceId(1), SlotName::Replica(1)),
                &slot,
                policy,
                &Store::new(),
                &|_| Health::Failed,
            );
            assert_eq!(
                is_awaited, want,
                "another node takes over, or nobody for long: {policy:?}"
            );
        }
    }

    #[test]
    fn only_what_can_be_forwarded_is_routed() {
        let host = PortConfig {
            publish_mode: PublishMode::Host,
            ..port(Udp, 53)
        };
        for (port, want) in [
            (port(Udp, 53), true),
            (port(Tcp, 53), true),
            (port(Sctp, 53), false),
            (host, false),
        ] {
            assert_eq!(is_routed(&port), want, "{port:?}");
        }
    }
}
