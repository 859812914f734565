//! Decides where this node's traffic goes: the routes of published ports and the node's part of the overlay networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::spec::{PublishMode, PublishedPort, ServiceSpec};
use shoal_protocol::value::TaskReport;
use shoal_protocol::{Kind, NodeId, Now, ObjectId, ServiceId, TaskState, Time};

use super::tasks::Tasks;
use crate::core::event::Action;
use crate::core::membership::nodes::Nodes;
use crate::membership::view::RESTART_MAX;
use crate::network::guard;
use crate::network::http::isolation::Isolation;
use crate::network::http::table::{HttpTable, http_table};
use crate::network::overlay;
use crate::network::overlay::paths::PathPlan;
use crate::network::routes::{self, EnginePorts, HostPort, RouteTable};
use crate::state::store::Store;

/// Time for which a node that was just started has no plan at all while it lacks the task reports of other nodes.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(2);

/// The tables that were last sent to the shells, and whether they may be out of date.
#[derive(Debug)]
pub(crate) struct Traffic {
    me: NodeId,
    started: Time,
    engine_ports: EnginePorts,
    ingress: RouteTable,
    host: BTreeMap<PublishedPort, HostPort>,
    overlay: Option<overlay::Plan>,
    http: Option<Arc<HttpTable>>,
    has_guarded_update: bool,
    is_http_stale: bool,
    are_routes_stale: bool,
    /// Like `are_routes_stale`, but the update of the overlay networks may have to wait.
    is_overlay_stale: bool,
    /// The services whose specs or updates have changed since the overlay networks were planned.
    changed_services: BTreeSet<ServiceId>,
    /// The networks of each service at that time.
    service_networks: BTreeMap<ServiceId, Vec<ObjectId>>,
}

impl Traffic {
    /// Starts without routes. The ingress gets those host-mode ports that `engine_ports` leaves.
    pub(crate) fn new(me: NodeId, engine_ports: EnginePorts, now: Time) -> Self {
        Self {
            me,
            started: now,
            engine_ports,
            ingress: RouteTable::new(),
            host: BTreeMap::new(),
            overlay: None,
            http: None,
            has_guarded_update: false,
            is_http_stale: true,
            are_routes_stale: true,
            is_overlay_stale: true,
            changed_services: BTreeSet::new(),
            service_networks: BTreeMap::new(),
        }
    }

    /// Marks all tables as stale, because records, the health of a node or the addresses of containers have changed.
    pub(crate) fn mark_stale(&mut self) {
        self.is_http_stale = true;
        self.are_routes_stale = true;
        self.is_overlay_stale = true;
    }

    /// Marks what depends on the spec or the update of a service as stale.
    pub(crate) fn mark_service(&mut self, service: ServiceId) {
        self.is_http_stale = true;
        self.are_routes_stale = true;
        self.changed_services.insert(service);
    }

    /// Marks the HTTP routes as stale, because certificates, cluster settings or node labels have changed.
    pub(crate) fn mark_http_stale(&mut self) {
        self.is_http_stale = true;
    }

    /// Records that the verdicts of a node may have changed. They only matter during a guarded update.
    pub(crate) fn mark_verdicts(&mut self) {
        if self.has_guarded_update {
            self.mark_stale();
        }
    }

    /// Returns whether a table may be out of date.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_http_stale || self.are_routes_stale || self.is_overlay_stale || self.is_partial()
    }

    /// Updates the plan for this node's part of the overlay networks. Returns it if it changed.
    pub(crate) fn update_overlay(
        &mut self,
        store: &Store,
        nodes: &Nodes,
        tasks: &Tasks,
        now: Now,
    ) -> Option<Action> {
        let changed = std::mem::take(&mut self.changed_services);
        self.is_overlay_stale =
            self.is_overlay_stale || self.alter_overlay(&changed, store, nodes, tasks);

        // Before the driver has listed the containers, the plan would lack their addresses.
        if !tasks.are_listed() {
            return None;
        }
        let lacks_reports = self.lacks_reports(store, nodes, now);
        if lacks_reports && now.time.since(self.started) < REPORTS_TIMEOUT {
            return None;
        }

        // Only running containers have connections to lose.
        let is_partial = lacks_reports && tasks.were_found_running();
        if !std::mem::take(&mut self.is_overlay_stale) && is_partial == self.is_partial() {
            return None;
        }

        let plan = self.overlay_plan(store, nodes, tasks, is_partial);
        self.service_networks = store
            .services()
            .map(|(service, _, spec)| (service, networks_of(spec).collect()))
            .collect();
        if self.overlay.as_ref() == Some(&plan) {
            return None;
        }
        self.overlay = Some(plan.clone());
        Some(Action::Overlay(Box::new(plan)))
    }

    /// Returns whether the changes of some services alter the plan. Only their own networks are planned for that.
    fn alter_overlay(
        &self,
        services: &BTreeSet<ServiceId>,
        store: &Store,
        nodes: &Nodes,
        tasks: &Tasks,
    ) -> bool {
        let Some(plan) = &self.overlay else {
            return true;
        };

        let mut networks = BTreeSet::new();
        for service in services {
            // The plan has more about local tasks than their networks.
            if tasks.has_service(*service, store) {
                return true;
            }
            networks.extend(self.service_networks.get(service).into_iter().flatten());
            networks.extend(
                store
                    .service_spec(*service)
                    .into_iter()
                    .flat_map(networks_of),
            );
        }

        let fresh = tasks.plan_some_networks(&networks, store, |node| nodes.reachability(node));
        fresh
            .iter()
            .any(|(id, network)| plan.networks.get(id) != Some(network))
    }

    fn is_partial(&self) -> bool {
        self.overlay.as_ref().is_some_and(|plan| plan.is_partial)
    }

    /// Returns whether this node was just started and has not received the reports of all running tasks yet. Until then
    /// its networks stay as they are, because they have worked while no daemon ran.
    fn lacks_reports(&self, store: &Store, nodes: &Nodes, now: Now) -> bool {
        // The other nodes wait this long for a daemon that restarts.
        let is_complete = self.overlay.is_some() && !self.is_partial();
        if is_complete || now.time.since(self.started) >= RESTART_MAX {
            return false;
        }

        // A node without links cannot tell who is gone. The reports themselves are checked, as a node counts as alive
        // shortly before they arrive.
        let has_links = !nodes.connected().is_empty();
        let others = store.listed().filter(|node| *node != self.me);
        others
            .filter(|node| !(has_links && nodes.health(*node).is_gone()))
            .any(|node| has_unreported_task(node, store))
    }

    /// Updates the routes of published ports. Returns them if they changed.
    pub(crate) fn update_routes(&mut self, store: &Store, nodes: &Nodes) -> Option<Action> {
        if !std::mem::take(&mut self.are_routes_stale) {
            return None;
        }

        self.has_guarded_update = store
            .services()
            .any(|(service, ..)| guard::is_judging(service, store));
        let ingress = routes::route_table(store, |node| nodes.reachability(node));
        let host = self.host_routes(store);
        if ingress == self.ingress && host == self.host {
            return None;
        }

        self.ingress.clone_from(&ingress);
        self.host.clone_from(&host);
        Some(Action::Routes { ingress, host })
    }

    /// Updates the HTTP routes. Returns them the first time, and if they changed.
    pub(crate) fn update_http(&mut self, store: &Store, nodes: &Nodes) -> Option<Action> {
        if !std::mem::take(&mut self.is_http_stale) {
            return None;
        }

        let table = self.http_table(store, nodes);
        if self.http.as_deref() == Some(&table) {
            return None;
        }

        let table = Arc::new(table);
        self.http = Some(Arc::clone(&table));
        Some(Action::HttpRoutes(table))
    }

    /// Returns the name of a table that differs from a fresh computation although it is not marked as stale.
    pub(crate) fn find_outdated(
        &self,
        store: &Store,
        nodes: &Nodes,
        tasks: &Tasks,
    ) -> Option<&'static str> {
        if !self.are_routes_stale {
            if self.ingress != routes::route_table(store, |node| nodes.reachability(node)) {
                return Some("ingress routes");
            }
            if self.host != self.host_routes(store) {
                return Some("host ports");
            }
        }

        if !self.is_http_stale && self.http.as_deref() != Some(&self.http_table(store, nodes)) {
            return Some("HTTP routes");
        }
        if !self.is_overlay_stale && self.changed_services.is_empty() {
            let fresh = self.overlay_plan(store, nodes, tasks, self.is_partial());
            if self.overlay != Some(fresh) {
                return Some("overlay networks");
            }
        }
        None
    }

    fn overlay_plan(
        &self,
        store: &Store,
        nodes: &Nodes,
        tasks: &Tasks,
        is_partial: bool,
    ) -> overlay::Plan {
        let mut plan = tasks.plan_networks(store, |node| nodes.reachability(node));
        plan.is_partial = is_partial;
        plan.paths = PathPlan::new(store, self.me, &plan, nodes.topology().is_star());
        plan
    }

    fn http_table(&self, store: &Store, nodes: &Nodes) -> HttpTable {
        let isolation = Isolation::find(store, nodes.hears_majority(), |node| nodes.health(node));
        http_table(store, self.me, isolation, |node| nodes.reachability(node))
    }

    /// Returns the routes of this node's host-mode ports, as far as the engine does not open them.
    fn host_routes(&self, store: &Store) -> BTreeMap<PublishedPort, HostPort> {
        let mut ports = BTreeMap::new();
        for (_, _, task) in store.slots_on(self.me) {
            let mut host_ports = task
                .ports
                .iter()
                .filter(|port| port.publish_mode == PublishMode::Host && port.published_port != 0)
                .peekable();
            if host_ports.peek().is_none() || task.desired > TaskState::Running {
                continue;
            }
            let Some(report) = store.report(self.me, task.id) else {
                continue;
            };
            let (TaskState::Running, Some(address)) = (report.state, report.address) else {
                continue;
            };

            let is_ipv6_only = match self.engine_ports {
                _ if has_only_internal_networks(report, store) => false,
                EnginePorts::None => false,
                EnginePorts::Ipv4 => true,
                EnginePorts::All => continue,
            };
            for port in host_ports {
                let target = SocketAddr::new(address, port.target_port);
                ports.insert(
                    port.published(),
                    HostPort {
                        target,
                        is_ipv6_only,
                    },
                );
            }
        }
        ports
    }
}

fn networks_of(spec: &ServiceSpec) -> impl Iterator<Item = ObjectId> {
    let attachments = spec.networks().iter();
    attachments.filter_map(|attachment| attachment.target.parse().ok())
}

fn has_only_internal_networks(report: &TaskReport, store: &Store) -> bool {
    let is_internal = |network: &ObjectId| {
        let object = store.object(Kind::Network, *network);
        let spec = object.and_then(|object| NetworkRequest::read(&object.spec).ok());
        spec.is_some_and(|spec| spec.internal)
    };
    !report.networks.is_empty() && report.networks.keys().all(is_internal)
}

/// Returns whether a task should run on a node, but no report of it has arrived.
fn has_unreported_task(node: NodeId, store: &Store) -> bool {
    store.slots_on(node).any(|(_, _, task)| {
        task.desired == TaskState::Running && store.report(node, task.id).is_none()
    })
}

#[cfg(test)]
mod tests {
    use shoal_protocol::record::SlotName;
    use shoal_protocol::value::{NodeObject, NodeStatus, Slot, SlotTask, Value};
    use shoal_protocol::{Key, ServiceId, Stamp, TaskId, WallTime};

    use super::*;
    use crate::core::testing::{Disk, ME, at, run_with_actions, single_manager};
    use crate::core::{Control, Event};
    use crate::membership::view;
    use crate::task::lifecycle::Lifecycle;

    const OTHER: NodeId = NodeId(2);

    fn waits(control: &Control, ms: u64) -> bool {
        control
            .traffic
            .lacks_reports(control.store(), &control.nodes, at(ms))
    }

    #[test]
    fn a_node_that_starts_leaves_its_networks_until_it_has_heard_of_all_tasks() {
        let mut control = single_manager(NodeStatus::default());
        assert_eq!(
            control.traffic.overlay, None,
            "its own containers are not known yet"
        );
        control.handle_event(Event::ContainersFound(Vec::new()), at(1));
        assert!(!waits(&control, 1), "there is nobody else");
        let spec = r#"{"Role":"worker","Availability":"active"}"#.to_owned();
        let node = Value::Node(NodeObject {
            index: 1,
            created: WallTime(0),
            updated: WallTime(0),
            spec,
        });
        let id = TaskId(1);
        let desired = TaskState::Running;
        let task = SlotTask {
            id,
            node: Some(OTHER),
            desired,
            index: 1,
            ..SlotTask::default()
        };
        let slot = Value::Slot(Slot::new(vec![task]));
        let stamp = Stamp {
            lineage: 0,
            epoch: 1,
            seq: 9,
        };
        control
            .replica
            .store_mut()
            .put(Key::Node(OTHER), stamp, ME, Some(&node))
            .unwrap();
        assert!(!waits(&control, 1), "the other node has no task");
        control
            .replica
            .store_mut()
            .put(
                Key::Slot(ServiceId(1), SlotName::Replica(1)),
                stamp,
                ME,
                Some(&slot),
            )
            .unwrap();
        assert!(!waits(&control, 1), "it has already written a plan");
        control.traffic.overlay = None;
        assert!(waits(&control, 1));
        assert!(!waits(&control, 30_000), "it does not wait for ever");
        run_with_actions(&mut control, &mut Disk::default(), 2, 100);
        control
            .nodes
            .handle_view_event(view::Event::FrameReceived { node: OTHER }, Time(102));
        assert!(waits(&control, 102), "it has not said yet how its task is");
        let life = Lifecycle::assigned(ServiceId(1), SlotName::Replica(1), at(102));
        let report = Value::TaskReport(life.status);
        control
            .replica
            .store_mut()
            .put(
                Key::TaskStatus(OTHER, TaskId(1)),
                stamp,
                OTHER,
                Some(&report),
            )
            .unwrap();
        assert!(!waits(&control, 102));
    }
}
