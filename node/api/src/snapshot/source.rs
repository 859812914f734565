//! Fills snapshots from a node's replicated state. Runs on the event loop, so it copies only what was asked for.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use shoal_control::orchestrator::is_complete;
use shoal_control::overlay::plan::virtual_addresses;
use shoal_control::store::Store;
use shoal_protocol::docker_api::VirtualIp;
use shoal_protocol::object::{Kind, ObjectHead, network};
use shoal_protocol::record::{Key, SlotName};
use shoal_protocol::spec::{Mode, ModeKind};
use shoal_protocol::token::Role;
use shoal_protocol::value::{ServiceObject, Slot, SlotTask};
use shoal_protocol::{NodeId, ObjectId, ServiceId, TaskState, codec};

use super::{
    Counts, NodeState, NodeView, ObjectView, Pick, PickTasks, ServiceView, Snapshot, TaskView, Want, effective_state,
    find_all,
};

mod task_lookup;
mod under_replicated;
mod unreadable;
mod volume_copies;

/// A task with its service and slot.
type FoundTask<'a> = (ServiceId, SlotName, &'a SlotTask);

/// The data from which snapshots are made: the replicated state and what the node knows beside it.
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
    /// Copies the parts of the replicated state that `want` asks for.
    pub fn snapshot(&self, want: &Want) -> Snapshot {
        let (tasks, tasks_left_out) = match want.tasks {
            PickTasks::Foremost(most) => self.foremost(most),
            ref pick => (self.tasks(pick), 0),
        };
        let mut services = self.picked_services(&want.services);
        services.extend(tasks.iter().map(|task| task.service));
        let up = if want.counts { self.up() } else { BTreeSet::new() };
        let services = services.into_iter().filter_map(|id| {
            let (object, spec, unreadable) = match (self.store.service(id), self.store.service_spec(id)) {
                (Some(object), Some(spec)) => (object.clone(), spec.clone(), None),
                _ => self.unreadable_service(id).map(|(object, spec, reason)| (object, spec, Some(reason)))?,
            };
            let progress = self.store.progress(id).cloned();
            let counts = if want.counts { self.counts(id, &object, &spec.mode, &up) } else { Counts::default() };
            let addresses = self.virtual_addresses(id);
            Some(ServiceView { id, object, spec, unreadable, addresses, progress, counts })
        });
        let nodes = self.picked_nodes(&want.nodes).into_iter().filter_map(|id| self.node(id));
        let (states, running) = if want.states { self.states() } else { Default::default() };
        Snapshot {
            me: self.me,
            role: self.role,
            cluster: self.store.cluster().cloned(),
            level: self.store.level(),
            rotating: self.rotating,
            nodes: nodes.collect(),
            services: services.collect(),
            tasks,
            tasks_left_out,
            states,
            running,
            lacking: want.lacking.map(|now| self.lacking(now)).unwrap_or_default(),
            notes: want.lacking.map(|_| self.data_notes()).unwrap_or_default(),
            objects: want.objects.as_ref().map_or_else(Vec::new, |(kind, pick)| self.objects(*kind, pick)),
        }
    }

    fn states(&self) -> (BTreeMap<TaskState, u64>, BTreeMap<NodeId, u64>) {
        let up = self.up();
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

    /// Returns at most `most` tasks, the most important first, and the number of those left out. Copies only the
    /// returned ones.
    fn foremost(&self, most: usize) -> (Vec<TaskView>, usize) {
        let up = self.up();
        let mut ranked: [Vec<FoundTask<'_>>; 3] = Default::default();
        for found in self.all_tasks() {
            if let Some(rank) = rank(found.2, self.state_of(found.2, &up)) {
                ranked[rank].push(found);
            }
        }
        let fitting = ranked.iter().map(Vec::len).sum::<usize>();
        let mut seen = BTreeMap::new();
        let chosen = ranked.into_iter().flatten().take(most);
        let tasks = chosen.map(|found| self.view(found, &mut seen)).collect();
        (tasks, fitting.saturating_sub(most))
    }

    /// Copies a task. `down` caches for each node if it has failed.
    fn view(&self, (service, slot, task): FoundTask<'_>, down: &mut BTreeMap<NodeId, bool>) -> TaskView {
        TaskView {
            is_job: self.store.service_spec(service).is_some_and(|spec| spec.mode.is_job()),
            service,
            slot,
            report: task.node.and_then(|node| self.store.report(node, task.id)).cloned(),
            hostname: task.node.map_or_else(String::new, |node| self.hostname(node).to_owned()),
            node_down: task.node.is_some_and(|node| *down.entry(node).or_insert_with(|| self.is_down(node))),
            task: self.store.with_template(service, task),
            networks: self.networks_of(task),
        }
    }

    fn networks_of(&self, task: &SlotTask) -> Vec<(ObjectView, Ipv4Addr)> {
        let report = task.node.and_then(|node| self.store.report(node, task.id));
        let places = report.into_iter().flat_map(|report| &report.networks);
        let network = |id| {
            let object = self.store.object_with_data(Kind::Network, id)?;
            Some(ObjectView { id, head: object.head, data: object.data })
        };
        places.filter_map(|(id, address)| Some((network(*id)?, *address))).collect()
    }

    fn virtual_addresses(&self, service: ServiceId) -> Vec<VirtualIp> {
        let mut shown = Vec::new();
        for (id, address) in virtual_addresses(self.store, service) {
            let blocks = self.store.network(id).map_or_else(Vec::new, |state| state.blocks);
            let Some(block) = blocks.iter().find(|block| block.subnet.holds(address)) else { continue };
            let ipv6 = self.store.ipv6(id).map(|ipv6| format!("{}/{}", ipv6.ipv6_of(address), ipv6.prefix()));
            let addresses = [format!("{address}/{}", block.subnet.prefix())].into_iter().chain(ipv6);
            shown.extend(addresses.map(|addr| VirtualIp { network_id: id.to_string(), addr }));
        }
        shown
    }

    fn picked_nodes(&self, pick: &Pick) -> BTreeSet<NodeId> {
        let ids = || self.store.listed();
        match pick {
            Pick::None => BTreeSet::new(),
            Pick::All => ids().collect(),
            Pick::Named(names) => find_all(names, &ids().map(|id| (id, self.hostname(id))).collect::<Vec<_>>()),
        }
    }

    fn picked_services(&self, pick: &Pick) -> BTreeSet<ServiceId> {
        match pick {
            Pick::None => BTreeSet::new(),
            Pick::All => self.store.services().map(|(id, ..)| id).chain(self.store.unreadable_services()).collect(),
            Pick::Named(names) => {
                let named = self.store.services().map(|(id, _, spec)| (id, spec.name.as_str()));
                let unreadable = self.store.unreadable_services().map(|id| (id, ""));
                find_all(names, &named.chain(unreadable).collect::<Vec<_>>())
            }
        }
    }

    fn objects(&self, kind: Kind, pick: &Pick) -> Vec<ObjectView> {
        let ingress = self.ingress().filter(|_| kind == Kind::Network);
        let unreadable = self.store.quarantined().filter_map(|(key, _)| match key {
            Key::Object(of, id) if of == kind => Some((id, "")),
            _ => None,
        });
        let all = self.store.objects(kind).map(|(id, head, _)| (id, head.name.as_str())).chain(unreadable);
        let all: Vec<(ObjectId, &str)> = all.chain(ingress.as_ref().map(|view| (view.id, network::INGRESS))).collect();
        let picked: BTreeSet<ObjectId> = match pick {
            Pick::None => BTreeSet::new(),
            Pick::All => all.into_iter().map(|(id, _)| id).collect(),
            Pick::Named(names) => find_all(names, &all),
        };
        let view = |id| match kind {
            _ if self.store.unreadable(&Key::Object(kind, id)).is_some() => {
                Some(ObjectView { id, head: self.unreadable_object(kind, id)?, data: Vec::new() })
            }
            Kind::Network if ingress.as_ref().is_some_and(|view| view.id == id) => ingress.clone(),
            Kind::Secret => Some(ObjectView { id, head: self.store.object(kind, id)?.clone(), data: Vec::new() }),
            Kind::Config | Kind::Network => {
                let object = self.store.object_with_data(kind, id)?;
                Some(ObjectView { id, head: object.head, data: object.data })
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
        Some(ObjectView { id, head, data: codec::encode(&self.store.network(id)?).ok()? })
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
    fn up(&self) -> BTreeSet<NodeId> {
        self.store.listed().filter(|id| (self.state)(*id) != NodeState::Down).collect()
    }

    /// Returns true for a node that has failed or is no longer a member.
    fn is_down(&self, node: NodeId) -> bool {
        !self.store.is_listed(node) || (self.state)(node) == NodeState::Down
    }

    fn counts(&self, service: ServiceId, object: &ServiceObject, mode: &Mode, up: &BTreeSet<NodeId>) -> Counts {
        let mut counts = Counts::default();
        for (_, slot) in self.store.slots(service) {
            let mut is_done = false;
            for task in &slot.tasks {
                let report = task.node.and_then(|node| self.store.report(node, task.id));
                let state = self.state_of(task, up);
                let wanted = task.desired <= TaskState::Running;
                if mode.is_job() {
                    is_done |= is_complete(task, report, object.index);
                } else {
                    counts.completed += u64::from(state == TaskState::Complete);
                }
                counts.desired += u64::from(wanted && !(mode.is_job() && state == TaskState::Complete));
                counts.running += u64::from(wanted && state == TaskState::Running);
            }
            counts.completed += u64::from(is_done);
        }
        counts.desired = match mode.kind() {
            ModeKind::Replicated { replicas } => replicas,
            ModeKind::ReplicatedJob { completions, concurrent } => {
                concurrent.min(completions.saturating_sub(counts.completed))
            }
            ModeKind::Global | ModeKind::GlobalJob => counts.desired,
        };
        counts
    }

    fn tasks(&self, pick: &PickTasks) -> Vec<TaskView> {
        let mut down: BTreeMap<NodeId, bool> = BTreeMap::new();
        match pick {
            PickTasks::None => Vec::new(),
            PickTasks::Foremost(most) => self.foremost(*most).0,
            PickTasks::Named(wanted) => self.named_tasks(wanted),
            PickTasks::Of { services, nodes } => {
                let nodes = (!nodes.is_empty()).then(|| self.picked_nodes(&Pick::Named(nodes.clone())));
                let fits = |task: &SlotTask| {
                    nodes.as_ref().is_none_or(|nodes| task.node.is_some_and(|node| nodes.contains(&node)))
                };
                let chosen: Vec<_> = if services.is_empty() {
                    self.all_tasks().filter(|(_, _, task)| fits(task)).collect()
                } else {
                    self.picked_services(&Pick::Named(services.clone()))
                        .into_iter()
                        .flat_map(|service| self.store.slots(service).flat_map(move |slot| tasks_of(service, slot)))
                        .filter(|(_, _, task)| fits(task))
                        .collect()
                };
                chosen.into_iter().map(|found| self.view(found, &mut down)).collect()
            }
        }
    }

    /// Returns all tasks, except those of services that are being removed.
    fn all_tasks(&self) -> impl Iterator<Item = FoundTask<'_>> {
        let is_there =
            |service| self.store.service(service).is_some() || self.store.unreadable(&Key::Service(service)).is_some();
        self.store
            .all_slots()
            .filter(move |(service, ..)| is_there(*service))
            .flat_map(|(service, name, slot)| tasks_of(service, (name, slot)))
    }
}

fn tasks_of(service: ServiceId, (name, slot): (SlotName, &Slot)) -> impl Iterator<Item = FoundTask<'_>> {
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
