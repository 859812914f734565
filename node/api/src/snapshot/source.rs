//! Fills snapshots from a node's replicated state. Runs on the event loop, so it copies only what was asked for.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use shoal_control::orchestrator::is_complete;
use shoal_control::overlay::plan::virtual_addresses;
use shoal_control::store::Store;
use shoal_protocol::docker_api::VirtualIp;
use shoal_protocol::object::{Kind, ObjectHead, network};
use shoal_protocol::record::{Key, SlotName};
use shoal_protocol::spec::{ModeKind, ServiceSpec};
use shoal_protocol::token::Role;
use shoal_protocol::value::{ServiceObject, Slot, SlotTask};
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
    /// The role in which this node acts at present.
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
        let (tasks, tasks_left_out) = match query.tasks {
            TaskSelector::Top(limit) => self.top_tasks(limit),
            ref selector => (self.tasks(selector), 0),
        };
        let mut services = self.select_services(&query.services);
        services.extend(tasks.iter().map(|task| task.service));
        let up = if query.counts {
            self.live_nodes()
        } else {
            BTreeSet::new()
        };
        let services = services.into_iter().filter_map(|id| {
            let (object, spec, unreadable) =
                match (self.store.service(id), self.store.service_spec(id)) {
                    (Some(object), Some(spec)) => (object.clone(), spec.clone(), None),
                    _ => self
                        .unreadable_service(id)
                        .map(|(object, spec, reason)| (object, spec, Some(reason)))?,
                };
            let progress = self.store.progress(id).cloned();
            let counts = if query.counts {
                self.counts(id, &object, &spec, &up)
            } else {
                TaskCounts::default()
            };
            let addresses = self.virtual_addresses(id);
            Some(ServiceView {
                id,
                object,
                spec,
                unreadable,
                addresses,
                progress,
                counts,
            })
        });
        let nodes = self
            .select_nodes(&query.nodes)
            .into_iter()
            .filter_map(|id| self.node(id));
        let (states, running) = if query.states {
            self.states()
        } else {
            Default::default()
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
            tasks_omitted: tasks_left_out,
            states,
            running,
            service_health: if query.states {
                self.service_health()
            } else {
                Vec::new()
            },
            under_replicated: query
                .under_replicated_at
                .map(|now| self.under_replicated(now))
                .unwrap_or_default(),
            notes: query
                .under_replicated_at
                .map(|_| self.data_notes())
                .unwrap_or_default(),
            objects: query
                .objects
                .as_ref()
                .map_or_else(Vec::new, |(kind, selector)| self.objects(*kind, selector)),
        }
    }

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
        let report = task.node.and_then(|node| self.store.report(node, task.id));
        let node_down = task.node.is_some_and(|node| !up.contains(&node));
        effective_state(task, report, node_down)
    }

    /// Returns at most `limit` tasks, the most important first, and the number of those left out. Copies only the
    /// returned ones.
    fn top_tasks(&self, limit: usize) -> (Vec<TaskView>, usize) {
        let up = self.live_nodes();
        let mut ranked: [Vec<TaskRef<'_>>; 3] = Default::default();
        for found in self.all_tasks() {
            if let Some(rank) = rank(found.2, self.state_of(found.2, &up)) {
                ranked[rank].push(found);
            }
        }
        let matching = ranked.iter().map(Vec::len).sum::<usize>();
        let mut down = BTreeMap::new();
        let chosen = ranked.into_iter().flatten().take(limit);
        let tasks = chosen
            .map(|found| self.task_view(found, &mut down))
            .collect();
        (tasks, matching.saturating_sub(limit))
    }

    /// Copies a task. `down` caches for each node if it has failed.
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
            report: task
                .node
                .and_then(|node| self.store.report(node, task.id))
                .cloned(),
            hostname: task
                .node
                .map_or_else(String::new, |node| self.hostname(node).to_owned()),
            node_removed: task.node.is_some_and(|node| !self.store.is_listed(node)),
            node_down: task
                .node
                .is_some_and(|node| *down.entry(node).or_insert_with(|| self.is_down(node))),
            task: self.store.with_template(service, task),
            networks: self.networks_of(task),
        }
    }

    fn networks_of(&self, task: &SlotTask) -> Vec<(ObjectView, Ipv4Addr)> {
        let report = task.node.and_then(|node| self.store.report(node, task.id));
        let attachments = report.into_iter().flat_map(|report| &report.networks);
        let network = |id| {
            let object = self.store.object_with_data(Kind::Network, id)?;
            Some(ObjectView {
                id,
                head: object.head,
                data: object.data,
            })
        };
        attachments
            .filter_map(|(id, address)| Some((network(*id)?, *address)))
            .collect()
    }

    fn virtual_addresses(&self, service: ServiceId) -> Vec<VirtualIp> {
        let mut virtual_ips = Vec::new();
        for (id, address) in virtual_addresses(self.store, service) {
            let blocks = self
                .store
                .network(id)
                .map_or_else(Vec::new, |state| state.blocks);
            let Some(block) = blocks.iter().find(|block| block.subnet.contains(address)) else {
                continue;
            };
            let ipv6 = self
                .store
                .ipv6(id)
                .map(|ipv6| format!("{}/{}", ipv6.ipv6_of(address), ipv6.prefix()));
            let addresses = [format!("{address}/{}", block.subnet.prefix())]
                .into_iter()
                .chain(ipv6);
            virtual_ips.extend(addresses.map(|addr| VirtualIp {
                network_id: id.to_string(),
                addr,
            }));
        }
        virtual_ips
    }

    fn select_nodes(&self, selector: &Selector) -> BTreeSet<NodeId> {
        let ids = || self.store.listed();
        match selector {
            Selector::None => BTreeSet::new(),
            Selector::All => ids().collect(),
            Selector::Named(names) => find_all(
                names,
                &ids().map(|id| (id, self.hostname(id))).collect::<Vec<_>>(),
            ),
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
        let ingress = self.ingress().filter(|_| kind == Kind::Network);
        let unreadable = self.store.quarantined().filter_map(|(key, _)| match key {
            Key::Object(of, id) if of == kind => Some((id, "")),
            _ => None,
        });
        let all = self
            .store
            .objects(kind)
            .map(|(id, head, _)| (id, head.name.as_str()))
            .chain(unreadable);
        let all: Vec<(ObjectId, &str)> = all
            .chain(ingress.as_ref().map(|view| (view.id, network::INGRESS)))
            .collect();
        let picked: BTreeSet<ObjectId> = match selector {
            Selector::None => BTreeSet::new(),
            Selector::All => all.into_iter().map(|(id, _)| id).collect(),
            Selector::Named(names) => find_all(names, &all),
        };
        let view = |id| match kind {
            _ if self.store.unreadable(&Key::Object(kind, id)).is_some() => Some(ObjectView {
                id,
                head: self.unreadable_object(kind, id)?,
                data: Vec::new(),
            }),
            Kind::Network if ingress.as_ref().is_some_and(|view| view.id == id) => ingress.clone(),
            Kind::Secret => Some(ObjectView {
                id,
                head: self.store.object(kind, id)?.clone(),
                data: Vec::new(),
            }),
            Kind::Config | Kind::Network => {
                let object = self.store.object_with_data(kind, id)?;
                Some(ObjectView {
                    id,
                    head: object.head,
                    data: object.data,
                })
            }
        };
        picked.into_iter().filter_map(view).collect()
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
                let report = task.node.and_then(|node| self.store.report(node, task.id));
                let state = self.state_of(task, up);
                let wanted = task.desired <= TaskState::Running;
                if mode.is_job() {
                    is_done |= is_complete(task, report, object.run_index());
                } else if spec.stays_complete() {
                    // An earlier success must not hide that the last run failed.
                    is_done |= age == 0
                        && state == TaskState::Complete
                        && task.desired != TaskState::Remove;
                } else {
                    counts.completed += u64::from(state == TaskState::Complete);
                }
                counts.desired +=
                    u64::from(wanted && !(mode.is_job() && state == TaskState::Complete));
                counts.running += u64::from(wanted && state == TaskState::Running);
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
        let mut down: BTreeMap<NodeId, bool> = BTreeMap::new();
        match selector {
            TaskSelector::None => Vec::new(),
            TaskSelector::Top(limit) => self.top_tasks(*limit).0,
            TaskSelector::Named(wanted) => self.named_tasks(wanted),
            TaskSelector::Filtered { services, nodes } => {
                let nodes =
                    (!nodes.is_empty()).then(|| self.select_nodes(&Selector::Named(nodes.clone())));
                let is_selected = |task: &SlotTask| {
                    nodes
                        .as_ref()
                        .is_none_or(|nodes| task.node.is_some_and(|node| nodes.contains(&node)))
                };
                let chosen: Vec<_> = if services.is_empty() {
                    self.all_tasks()
                        .filter(|(_, _, task)| is_selected(task))
                        .collect()
                } else {
                    self.select_services(&Selector::Named(services.clone()))
                        .into_iter()
                        .flat_map(|service| {
                            self.store
                                .slots(service)
                                .flat_map(move |slot| tasks_of(service, slot))
                        })
                        .filter(|(_, _, task)| is_selected(task))
                        .collect()
                };
                chosen
                    .into_iter()
                    .map(|found| self.task_view(found, &mut down))
                    .collect()
            }
        }
    }

    /// Returns all tasks, except those of services that are being removed.
    fn all_tasks(&self) -> impl Iterator<Item = TaskRef<'_>> {
        let is_there = |service| {
            self.store.service(service).is_some()
                || self.store.unreadable(&Key::Service(service)).is_some()
        };
        self.store
            .all_slots()
            .filter(move |(service, ..)| is_there(*service))
            .flat_map(|(service, name, slot)| tasks_of(service, (name, slot)))
    }
}

fn tasks_of(
    service: ServiceId,
    (name, slot): (SlotName, &Slot),
) -> impl Iterator<Item = TaskRef<'_>> {
    slot.tasks.iter().map(move |task| (service, name, task))
}

/// Returns the importance of a task for users, 0 being the highest; `None` for a task that ended as intended.
fn rank(task: &SlotTask, state: TaskState) -> Option<usize> {
    match state {
        TaskState::Running => Some(1),
        TaskState::Complete | TaskState::Shutdown | TaskState::Remove => None,
        _ if task.desired <= TaskState::Running => Some(0),
        _ => Some(2),
    }
}
