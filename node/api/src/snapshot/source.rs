//! Fills snapshots from a node's replicated state. Runs on the event loop, so it copies only what was asked for.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use shoal_control::network::overlay::plan::virtual_addresses;
use shoal_control::scheduling::orchestrator::is_complete;
use shoal_control::state::store::Store;
use shoal_control::status::crash_loops;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::VirtualIp;
use shoal_protocol::object::{Kind, ObjectHead, network};
use shoal_protocol::record::{Key, SlotName};
use shoal_protocol::spec::{ModeKind, ServiceSpec};
use shoal_protocol::value::{Restarts, ServiceObject, Slot, SlotTask, TaskReport};
use shoal_protocol::{NodeId, ObjectId, ServiceId, TaskState, codec};

use super::{
    NodeState, NodeView, ObjectView, Selector, ServiceView, Snapshot, SnapshotQuery, TaskCounts,
    TaskSelector, TaskView, effective_state, find_all,
};

mod task_lookup;
mod under_replicated;
mod unreadable;
mod volume_copies;

/// A task with its service and slot.
type TaskRef<'a> = (ServiceId, SlotName, &'a SlotTask);

/// The data from which snapshots are made: the replicated state and the node's view of the cluster.
pub struct Source<'a> {
    /// The replicated state of this node.
    pub store: &'a Store,
    /// The ID of this node.
    pub me: NodeId,
    /// The current role of this node.
    pub role: Role,
    /// The holder of the catalog lease; `None` if this node knows of none.
    pub leader: Option<NodeId>,
    /// True while the cluster's keys are being replaced.
    pub rotating: bool,
    /// Returns the state of each node, as this node sees it.
    pub state: &'a dyn Fn(NodeId) -> NodeState,
}

impl Source<'_> {
    /// Copies the parts of the replicated state that `query` asks for.
    pub fn snapshot(&self, query: &SnapshotQuery) -> Snapshot {
        let (tasks, tasks_omitted) = match query.tasks {
            TaskSelector::Top(limit) => self.top_tasks(limit),
            ref selector => (self.tasks(selector), 0),
        };

        let mut service_ids = self.select_services(&query.services);
        service_ids.extend(tasks.iter().map(|task| task.service));
        let up = query.counts.then(|| self.live_nodes());
        let services = service_ids
            .into_iter()
            .filter_map(|id| self.service(id, up.as_ref()));
        let nodes = self
            .select_nodes(&query.nodes)
            .into_iter()
            .filter_map(|id| self.node(id));

        let ((states, running), service_health) = if query.states {
            (self.states(), self.service_health())
        } else {
            Default::default()
        };
        let (under_replicated, notes) = match query.under_replicated_at {
            Some(now) => (self.under_replicated(now), self.data_notes()),
            None => Default::default(),
        };
        let objects = match &query.objects {
            Some((kind, selector)) => self.objects(*kind, selector),
            None => Vec::new(),
        };

        Snapshot {
            me: self.me,
            role: self.role,
            cluster: self.store.cluster().cloned(),
            level: self.store.level(),
            rotating: self.rotating,
            nodes: nodes.collect(),
            services: services.collect(),
            tasks,
            tasks_omitted,
            states,
            running,
            service_health,
            under_replicated,
            crash_loops: query
                .under_replicated_at
                .into_iter()
                .flat_map(|now| crash_loops::problems(self.store, now))
                .collect(),
            notes,
            objects,
        }
    }

    /// Copies a service. Its tasks are counted only if the live nodes are given in `up`.
    fn service(&self, id: ServiceId, up: Option<&BTreeSet<NodeId>>) -> Option<ServiceView> {
        let (object, spec, unreadable) = match (self.store.service(id), self.store.service_spec(id))
        {
            (Some(object), Some(spec)) => (object.clone(), spec.clone(), None),
            _ => {
                let (object, spec, reason) = self.unreadable_service(id)?;
                (object, spec, Some(reason))
            }
        };
        let counts = match up {
            Some(up) => self.counts(id, &object, &spec, up),
            None => TaskCounts::default(),
        };

        Some(ServiceView {
            id,
            object,
            spec,
            unreadable,
            addresses: self.virtual_addresses(id),
            progress: self.store.progress(id).cloned(),
            counts,
            restarts: self
                .store
                .slots(id)
                .filter_map(|(_, slot)| slot.restarts.clone())
                .reduce(Restarts::plus),
        })
    }

    /// Counts all tasks by state, and the running ones by node.
    fn states(&self) -> (BTreeMap<TaskState, u64>, BTreeMap<NodeId, u64>) {
        let up = self.live_nodes();
        let mut states = BTreeMap::new();
        let mut running = BTreeMap::new();
        for (_, _, task) in self.all_tasks() {
            let state = self.state_of(task, &up);
            *states.entry(state).or_default() += 1;
            if let (TaskState::Running, Some(node)) = (state, task.node) {
                *running.entry(node).or_default() += 1;
            }
        }
        (states, running)
    }

    fn state_of(&self, task: &SlotTask, up: &BTreeSet<NodeId>) -> TaskState {
        let node_down = task.node.is_some_and(|node| !up.contains(&node));
        effective_state(task, self.report_of(task), node_down)
    }

    /// Returns the status that a task's node has reported for it.
    fn report_of(&self, task: &SlotTask) -> Option<&TaskReport> {
        self.store.report(task.node?, task.id)
    }

    /// Returns at most `limit` tasks, the most important first, and the number of those left out. Copies only the
    /// returned ones.
    fn top_tasks(&self, limit: usize) -> (Vec<TaskView>, usize) {
        let up = self.live_nodes();
        let mut ranked: [Vec<TaskRef<'_>>; 4] = Default::default();
        for (service, slot, task) in self.all_tasks() {
            if let Some(rank) = rank(task, self.state_of(task, &up)) {
                ranked[rank].push((service, slot, task));
            }
        }

        let matching = ranked.iter().map(Vec::len).sum::<usize>();
        let tasks = self.task_views(ranked.into_iter().flatten().take(limit));
        (tasks, matching.saturating_sub(limit))
    }

    fn task_views<'t>(&self, tasks: impl IntoIterator<Item = TaskRef<'t>>) -> Vec<TaskView> {
        let mut down = BTreeMap::new();
        tasks
            .into_iter()
            .map(|task| self.task_view(task, &mut down))
            .collect()
    }

    /// Copies a task. `down` caches whether each node has failed.
    fn task_view(
        &self,
        (service, slot, task): TaskRef<'_>,
        down: &mut BTreeMap<NodeId, bool>,
    ) -> TaskView {
        TaskView {
            is_provisional: self.store.is_provisional(service, slot, task.id),
            is_job: self
                .store
                .service_spec(service)
                .is_some_and(|spec| spec.mode.is_job()),
            service,
            slot,
            reason: self
                .store
                .slot(service, slot)
                .map_or("", |slot| slot.reason(task))
                .to_owned(),
            report: self.report_of(task).cloned(),
            hostname: task.node.map_or("", |node| self.hostname(node)).to_owned(),
            node_removed: task.node.is_some_and(|node| !self.store.is_listed(node)),
            node_down: task
                .node
                .is_some_and(|node| *down.entry(node).or_insert_with(|| self.is_down(node))),
            task: self.store.with_template(service, task),
            networks: self.networks_of(task),
        }
    }

    fn networks_of(&self, task: &SlotTask) -> Vec<(ObjectView, Ipv4Addr)> {
        let Some(report) = self.report_of(task) else {
            return Vec::new();
        };
        report
            .networks
            .iter()
            .filter_map(|(id, address)| {
                Some((self.object_with_data(Kind::Network, *id)?, *address))
            })
            .collect()
    }

    fn virtual_addresses(&self, service: ServiceId) -> Vec<VirtualIp> {
        let mut virtual_ips = Vec::new();
        for (id, address) in virtual_addresses(self.store, service) {
            let Some(network) = self.store.network(id) else {
                continue;
            };
            let Some(block) = network
                .blocks
                .iter()
                .find(|block| block.subnet.contains(address))
            else {
                continue;
            };

            virtual_ips.push(VirtualIp {
                network_id: id.to_string(),
                addr: format!("{address}/{}", block.subnet.prefix()),
            });
            if let Some(ipv6) = self.store.ipv6(id) {
                virtual_ips.push(VirtualIp {
                    network_id: id.to_string(),
                    addr: format!("{}/{}", ipv6.ipv6_of(address), ipv6.prefix()),
                });
            }
        }
        virtual_ips
    }

    fn select_nodes(&self, selector: &Selector) -> BTreeSet<NodeId> {
        match selector {
            Selector::None => BTreeSet::new(),
            Selector::All => self.store.listed().collect(),
            Selector::Named(names) => {
                let all: Vec<_> = self
                    .store
                    .listed()
                    .map(|id| (id, self.hostname(id)))
                    .collect();
                find_all(names, &all)
            }
        }
    }

    fn select_services(&self, selector: &Selector) -> BTreeSet<ServiceId> {
        match selector {
            Selector::None => BTreeSet::new(),
            Selector::All => self
                .store
                .services()
                .map(|(id, ..)| id)
                .chain(self.store.unreadable_services())
                .collect(),
            Selector::Named(names) => {
                let named = self
                    .store
                    .services()
                    .map(|(id, _, spec)| (id, spec.name.as_str()));
                let unreadable = self.store.unreadable_services().map(|id| (id, ""));
                find_all(names, &named.chain(unreadable).collect::<Vec<_>>())
            }
        }
    }

    fn objects(&self, kind: Kind, selector: &Selector) -> Vec<ObjectView> {
        let ingress = if kind == Kind::Network {
            self.ingress()
        } else {
            None
        };
        let mut all: Vec<(ObjectId, &str)> = self
            .store
            .objects(kind)
            .map(|(id, head, _)| (id, head.name.as_str()))
            .collect();
        for (key, _) in self.store.quarantined() {
            if let Key::Object(other, id) = key
                && other == kind
            {
                all.push((id, ""));
            }
        }
        if let Some(ingress) = &ingress {
            all.push((ingress.id, network::INGRESS));
        }

        let selected: BTreeSet<ObjectId> = match selector {
            Selector::None => BTreeSet::new(),
            Selector::All => all.into_iter().map(|(id, _)| id).collect(),
            Selector::Named(names) => find_all(names, &all),
        };
        selected
            .into_iter()
            .filter_map(|id| self.object(kind, id, ingress.as_ref()))
            .collect()
    }

    /// Copies a secret without its data, a config or a network.
    fn object(&self, kind: Kind, id: ObjectId, ingress: Option<&ObjectView>) -> Option<ObjectView> {
        if self.store.unreadable(&Key::Object(kind, id)).is_some() {
            return Some(ObjectView {
                id,
                head: self.unreadable_object(kind, id)?,
                data: Vec::new(),
            });
        }

        match kind {
            Kind::Network if ingress.is_some_and(|view| view.id == id) => ingress.cloned(),
            Kind::Secret => Some(ObjectView {
                id,
                head: self.store.object(kind, id)?.clone(),
                data: Vec::new(),
            }),
            Kind::Config | Kind::Network => self.object_with_data(kind, id),
        }
    }

    fn object_with_data(&self, kind: Kind, id: ObjectId) -> Option<ObjectView> {
        let object = self.store.object_with_data(kind, id)?;
        Some(ObjectView {
            id,
            head: object.head,
            data: object.data,
        })
    }

    /// Returns the ingress network, which every cluster has without a user having created it.
    fn ingress(&self) -> Option<ObjectView> {
        let cluster = self.store.cluster()?;
        let id = self.store.ingress()?;

        let head = ObjectHead {
            index: 1,
            created: cluster.created,
            updated: cluster.created,
            key_generation: 0,
            name: network::INGRESS.to_owned(),
            spec: String::new(),
        };
        Some(ObjectView {
            id,
            head,
            data: codec::encode(&self.store.network(id)?).ok()?,
        })
    }

    fn node(&self, id: NodeId) -> Option<NodeView> {
        let (object, spec) = match (self.store.node(id), self.store.node_spec(id)) {
            (Some(object), Some(spec)) => (object.clone(), spec.clone()),
            _ => self.unreadable_node(id)?,
        };

        Some(NodeView {
            id,
            object,
            spec,
            status: self.store.node_status(id).cloned(),
            state: (self.state)(id),
            leader: self.leader == Some(id),
        })
    }

    /// Returns the host name of a node; empty if it is unknown.
    fn hostname(&self, node: NodeId) -> &str {
        self.store.hostname(node).unwrap_or("")
    }

    /// Returns the members that have not failed.
    fn live_nodes(&self) -> BTreeSet<NodeId> {
        self.store
            .listed()
            .filter(|id| (self.state)(*id) != NodeState::Down)
            .collect()
    }

    /// Returns true for a node that has failed or is no longer a member.
    fn is_down(&self, node: NodeId) -> bool {
        !self.store.is_listed(node) || (self.state)(node) == NodeState::Down
    }

    fn counts(
        &self,
        service: ServiceId,
        object: &ServiceObject,
        spec: &ServiceSpec,
        up: &BTreeSet<NodeId>,
    ) -> TaskCounts {
        let mode = &spec.mode;
        let mut counts = TaskCounts::default();
        for (_, slot) in self.store.slots(service) {
            let mut is_done = false;
            for (age, task) in slot.tasks.iter().enumerate() {
                let state = self.state_of(task, up);
                if mode.is_job() {
                    is_done |= is_complete(task, self.report_of(task), object.run_index());
                } else if spec.may_complete() {
                    // An earlier success must not hide that the last run failed.
                    is_done |= age == 0
                        && state == TaskState::Complete
                        && task.desired != TaskState::Remove;
                } else {
                    counts.completed += u64::from(state == TaskState::Complete);
                }

                let is_desired = task.desired <= TaskState::Running;
                counts.desired +=
                    u64::from(is_desired && !(mode.is_job() && state == TaskState::Complete));
                counts.running += u64::from(is_desired && state == TaskState::Running);
            }
            counts.completed += u64::from(is_done);
        }

        counts.desired = match mode.kind() {
            ModeKind::Replicated { replicas } => replicas,
            ModeKind::ReplicatedJob { .. } if object.is_idle() => 0,
            ModeKind::ReplicatedJob {
                completions,
                concurrent,
            } => concurrent.min(completions.saturating_sub(counts.completed)),
            ModeKind::Global | ModeKind::GlobalJob => counts.desired,
        };
        counts
    }

    fn tasks(&self, selector: &TaskSelector) -> Vec<TaskView> {
        match selector {
            TaskSelector::None => Vec::new(),
            TaskSelector::Top(limit) => self.top_tasks(*limit).0,
            TaskSelector::Named(wanted) => self.named_tasks(wanted),
            TaskSelector::Filtered { services, nodes } => self.filtered_tasks(services, nodes),
        }
    }

    /// Returns the tasks of the named services on the named nodes. An empty list allows all.
    fn filtered_tasks(&self, services: &[String], nodes: &[String]) -> Vec<TaskView> {
        let nodes = if nodes.is_empty() {
            None
        } else {
            Some(self.select_nodes(&Selector::Named(nodes.to_vec())))
        };
        let is_selected = |(_, _, task): &TaskRef<'_>| match &nodes {
            Some(nodes) => task.node.is_some_and(|node| nodes.contains(&node)),
            None => true,
        };

        let mut tasks = Vec::new();
        if services.is_empty() {
            tasks.extend(self.all_tasks().filter(is_selected));
        } else {
            for service in self.select_services(&Selector::Named(services.to_vec())) {
                for slot in self.store.slots(service) {
                    tasks.extend(tasks_of(service, slot).filter(is_selected));
                }
            }
        }
        self.task_views(tasks)
    }

    /// Returns all tasks, except those of services that are being removed.
    fn all_tasks(&self) -> impl Iterator<Item = TaskRef<'_>> {
        self.store
            .all_slots()
            .filter(|(service, ..)| self.has_service(*service))
            .flat_map(|(service, name, slot)| tasks_of(service, (name, slot)))
    }

    /// Returns true if a service has a record, even one that cannot be read.
    fn has_service(&self, id: ServiceId) -> bool {
        self.store.service(id).is_some() || self.store.unreadable(&Key::Service(id)).is_some()
    }
}

fn tasks_of(
    service: ServiceId,
    (name, slot): (SlotName, &Slot),
) -> impl Iterator<Item = TaskRef<'_>> {
    slot.tasks.iter().map(move |task| (service, name, task))
}

/// Returns the importance of a task for users, 0 being the highest; `None` for a task that was stopped as intended.
fn rank(task: &SlotTask, state: TaskState) -> Option<usize> {
    match state {
        TaskState::Running => Some(1),
        TaskState::Complete => Some(3),
        TaskState::Shutdown | TaskState::Remove => None,
        _ if task.desired <= TaskState::Running => Some(0),
        _ => Some(2),
    }
}
