//! Chooses the node for a task: filters refuse nodes with a reason, a ranking picks among the rest, and [`Cluster`]
//! tracks the resources that each node has left.
//!
//! Every decision is made from a snapshot of services, templates and nodes; the scheduler knows neither slots nor
//! leases. Holders of other shards may place tasks at the same time from the same numbers, so a node checks its
//! resources again before it accepts a task. Equal input gives equal choices: ties go by the IDs of service and node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use shoal_protocol::credentials::token::Role;
use shoal_protocol::spec::data_class::DataClass;
use shoal_protocol::spec::device_request::{self, DeviceRequest};
use shoal_protocol::spec::{
    Availability, Constraint, GenericResources, LogDriver, Mount, NodeSpec, Platform, PortConfig,
    PublishedPort, Reservations, SpreadKey, TaskTemplate, generic,
};
use shoal_protocol::value::{NodeStatus, UnfitnessKind};
use shoal_protocol::{NodeId, ServiceId, Time, WallTime};

mod filter;
mod generic_resources;
mod rank;
mod spread;

pub use filter::{Filter, Refusals};
pub use generic_resources::{GenericUsage, conflict, difference};

use spread::{Branches, Tree};

const NANOS_PER_CORE: u64 = 1_000_000_000;

/// The nodes of the cluster and the resources that tasks use on them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cluster {
    /// Every member that was not removed, in any state of health.
    pub nodes: BTreeMap<NodeId, Node>,
    /// Number of tasks of each service on each node. Kept apart from the nodes, so that a placement looks up its
    /// service once instead of once for each node.
    services: BTreeMap<ServiceId, BTreeMap<NodeId, u64>>,
    /// The services whose tasks count as [`Usage::stateful_tasks`]. It has to be set before they are counted.
    pub stateful: BTreeSet<ServiceId>,
}

/// A node as the scheduler sees it. The default is a ready, active worker without any resources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Role of the node: manager or worker.
    pub role: Role,
    /// Drained and paused nodes accept no new tasks.
    pub availability: Availability,
    /// True if the node is alive and has reported its description; only ready nodes accept new tasks.
    pub ready: bool,
    /// True while the node is suspected of having failed; it then gets tasks only if no other node fits.
    pub suspect: bool,
    /// True if the node was declared failed or has left, so its tasks are replaced. A node that is neither ready nor
    /// failed (it is restarting, or has not been reached yet) keeps its tasks and gets no new ones.
    pub failed: bool,
    /// Time at which this manager declared the node failed; services may wait for its return. `None` if the node left
    /// gracefully.
    pub failed_since: Option<Time>,
    /// Time since which this manager has seen the node alive without a failure.
    pub alive_since: Option<Time>,
    /// The current time by the node's clock, with which it dates its reports.
    pub clock: Option<WallTime>,
    /// Set if the node reports that it cannot work, so that it gets no new tasks and its stateless ones move.
    pub unfit: Option<UnfitnessKind>,
    /// True if the node is used although it reports a fault, because most nodes do. It ranks last.
    pub is_last_resort: bool,
    /// Time at which the node became a member of the cluster.
    pub joined: WallTime,
    /// Host name that the node reports.
    pub hostname: String,
    /// Address at which other nodes reach the node, if known.
    pub address: Option<IpAddr>,
    /// Operating system, such as `linux`.
    pub os: String,
    /// CPU architecture, such as `x86_64`.
    pub architecture: String,
    /// Labels that operators gave the node.
    pub labels: BTreeMap<String, String>,
    /// Labels that the node's daemon was started with.
    pub engine_labels: BTreeMap<String, String>,
    /// CPU capacity in billionths of a core.
    pub nano_cpus: u64,
    /// Memory capacity in bytes.
    pub memory_bytes: u64,
    /// Generic resources that the node offers.
    pub generic: GenericResources,
    /// The CDI devices that the node offers.
    pub devices: BTreeSet<String>,
    /// True if a Docker Engine runs the node's containers; only an engine has all drivers of logs and volumes.
    pub has_engine: bool,
    /// Named volumes on the node, each with the node for which it is being copied, if any: another one to which it
    /// moves, or this one for a backup. The copy waits for the volume's tasks to stop. Those that any node can
    /// make again are left out while they are at rest.
    pub volumes: BTreeMap<String, Option<NodeId>>,
    /// See [`NodeStatus::nonempty_image_volumes`].
    pub nonempty_image_volumes: BTreeSet<String>,
    /// See [`NodeStatus::unwritten_volumes`].
    pub unwritten_volumes: BTreeSet<String>,
    /// Resources that tasks use on the node.
    pub usage: Usage,
}

impl Node {
    /// Builds a node from its spec and its status. Without a status its resources are unknown, so it is not ready.
    pub fn new(spec: &NodeSpec, status: Option<&NodeStatus>) -> Self {
        let node = Self {
            role: spec.role,
            availability: spec.availability,
            labels: spec.labels.clone(),
            ready: status.is_some(),
            ..Self::default()
        };
        let Some(status) = status else { return node };

        let mut volumes = status.volumes.clone();
        volumes.retain(|name, to| to.is_some() || !status.unwritten_volumes.contains(name));

        Self {
            hostname: status.hostname.clone(),
            address: status.address.map(|address| address.ip()),
            os: status.os.clone(),
            architecture: status.architecture.clone(),
            engine_labels: status.engine_labels.clone(),
            nano_cpus: status.nano_cpus,
            memory_bytes: status.allocatable_memory_bytes(),
            generic: status.generic.clone(),
            devices: status.devices.clone(),
            has_engine: status.has_engine(),
            volumes,
            unwritten_volumes: status.unwritten_volumes.clone(),
            nonempty_image_volumes: status.nonempty_image_volumes.clone(),
            unfit: status.unfitness.as_ref().map(|unfitness| unfitness.kind),
            ..node
        }
    }

    /// Relates a number of tasks to the size of the node. One that reports no CPUs counts as one core.
    pub fn per_1000_cores(&self, tasks: u64) -> u64 {
        let nano_cpus = if self.nano_cpus == 0 {
            NANOS_PER_CORE
        } else {
            self.nano_cpus
        };
        tasks.saturating_mul(1000 * NANOS_PER_CORE) / nano_cpus
    }

    /// Returns whether the node is drained, so that its tasks have to leave it.
    pub fn is_drained(&self) -> bool {
        match self.availability {
            Availability::Active | Availability::Pause => false,
            Availability::Drain => true,
        }
    }
}

impl Default for Node {
    fn default() -> Self {
        Self {
            role: Role::Worker,
            availability: Availability::Active,
            ready: true,
            suspect: false,
            failed: false,
            failed_since: None,
            alive_since: None,
            clock: None,
            unfit: None,
            is_last_resort: false,
            joined: WallTime(0),
            hostname: String::new(),
            address: None,
            os: String::new(),
            architecture: String::new(),
            labels: BTreeMap::new(),
            engine_labels: BTreeMap::new(),
            nano_cpus: 0,
            memory_bytes: 0,
            generic: GenericResources::default(),
            devices: BTreeSet::new(),
            has_engine: true,
            volumes: BTreeMap::new(),
            nonempty_image_volumes: BTreeSet::new(),
            unwritten_volumes: BTreeSet::new(),
            usage: Usage::default(),
        }
    }
}

/// Resources that tasks use on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// Reserved CPU in billionths of a core.
    pub nano_cpus: u64,
    /// Reserved memory in bytes.
    pub memory_bytes: u64,
    /// Number of tasks of all services.
    pub tasks: u64,
    /// Number of those that write to a mount.
    pub stateful_tasks: u64,
    /// Host-mode ports with the number of tasks that claim each.
    pub host_ports: BTreeMap<PublishedPort, u64>,
    /// Generic resources that tasks were given.
    pub generic: GenericUsage,
}

impl Cluster {
    /// Returns a cluster of `nodes` with no tasks counted by service yet.
    pub fn new(nodes: BTreeMap<NodeId, Node>) -> Self {
        Self {
            nodes,
            ..Self::default()
        }
    }

    /// Returns the number of tasks of a service on each node that has any.
    pub fn tasks_of(&self, service: ServiceId) -> &BTreeMap<NodeId, u64> {
        static NONE: BTreeMap<NodeId, u64> = BTreeMap::new();
        self.services.get(&service).unwrap_or(&NONE)
    }

    /// Returns the number of tasks of a service on one node.
    fn task_count(&self, service: ServiceId, node: NodeId) -> u64 {
        self.tasks_of(service).get(&node).copied().unwrap_or(0)
    }

    /// Counts a task on a node. Does nothing if the node is not in the cluster.
    pub fn occupy(&mut self, node: NodeId, service: ServiceId, resources: TaskResources<'_>) {
        let Some(Node { usage, .. }) = self.nodes.get_mut(&node) else {
            return;
        };

        usage.nano_cpus = usage
            .nano_cpus
            .saturating_add(resources.reservations.nano_cpus);
        usage.memory_bytes = usage
            .memory_bytes
            .saturating_add(resources.reservations.memory_bytes);
        usage.tasks += 1;
        usage.stateful_tasks += u64::from(self.stateful.contains(&service));
        for port in resources.ports.iter().filter_map(PortConfig::host_port) {
            *usage.host_ports.entry(port).or_default() += 1;
        }
        usage.generic.add(resources.generic);

        *self
            .services
            .entry(service)
            .or_default()
            .entry(node)
            .or_default() += 1;
    }

    /// Counts the resources that a task needs in addition to `other`, which is already counted on the node. The two
    /// never run together, and count as one task.
    pub fn occupy_extra(
        &mut self,
        node: NodeId,
        resources: TaskResources<'_>,
        other: TaskResources<'_>,
    ) {
        let Some(Node { usage, .. }) = self.nodes.get_mut(&node) else {
            return;
        };

        let own = resources.reservations;
        let others = other.reservations;
        usage.nano_cpus = usage
            .nano_cpus
            .saturating_add(own.nano_cpus.saturating_sub(others.nano_cpus));
        usage.memory_bytes = usage
            .memory_bytes
            .saturating_add(own.memory_bytes.saturating_sub(others.memory_bytes));

        for port in resources.extra_host_ports(other) {
            *usage.host_ports.entry(port).or_default() += 1;
        }
        usage
            .generic
            .add(&difference(resources.generic, other.generic));
    }

    /// Releases the resources of a task on a node, except those that it shares with `other`, which stays.
    pub fn vacate_extra(
        &mut self,
        node: NodeId,
        resources: TaskResources<'_>,
        other: TaskResources<'_>,
    ) {
        let Some(Node { usage, .. }) = self.nodes.get_mut(&node) else {
            return;
        };

        let own = resources.reservations;
        let others = other.reservations;
        usage.nano_cpus = usage
            .nano_cpus
            .saturating_sub(own.nano_cpus.saturating_sub(others.nano_cpus));
        usage.memory_bytes = usage
            .memory_bytes
            .saturating_sub(own.memory_bytes.saturating_sub(others.memory_bytes));

        for port in resources.extra_host_ports(other) {
            decrement(&mut usage.host_ports, port);
        }
        usage
            .generic
            .remove(&difference(resources.generic, other.generic));
    }

    /// Releases the resources of a task on a node. The arguments have to be those given to [`Cluster::occupy`].
    pub fn vacate(&mut self, node: NodeId, service: ServiceId, resources: TaskResources<'_>) {
        let Some(Node { usage, .. }) = self.nodes.get_mut(&node) else {
            return;
        };

        usage.nano_cpus = usage
            .nano_cpus
            .saturating_sub(resources.reservations.nano_cpus);
        usage.memory_bytes = usage
            .memory_bytes
            .saturating_sub(resources.reservations.memory_bytes);
        usage.tasks = usage.tasks.saturating_sub(1);
        usage.stateful_tasks = usage
            .stateful_tasks
            .saturating_sub(self.stateful.contains(&service).into());
        for port in resources.ports.iter().filter_map(PortConfig::host_port) {
            decrement(&mut usage.host_ports, port);
        }
        usage.generic.remove(resources.generic);

        if let Some(nodes) = self.services.get_mut(&service) {
            decrement(nodes, node);
            if nodes.is_empty() {
                self.services.remove(&service);
            }
        }
    }
}

/// The resources that one task uses on its node.
#[derive(Debug, Clone, Copy)]
pub struct TaskResources<'a> {
    /// Reserved CPU and memory.
    pub reservations: &'a Reservations,
    /// Published ports of the task's service.
    pub ports: &'a [PortConfig],
    /// Generic resources that the task was given.
    pub generic: &'a GenericResources,
}

impl TaskResources<'_> {
    fn extra_host_ports(&self, other: Self) -> Vec<PublishedPort> {
        let others: BTreeSet<PublishedPort> = other
            .ports
            .iter()
            .filter_map(PortConfig::host_port)
            .collect();
        self.ports
            .iter()
            .filter_map(PortConfig::host_port)
            .filter(|port| !others.contains(port))
            .collect()
    }
}

/// The outcome of placing one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placed {
    /// Node that runs the task.
    pub node: NodeId,
    /// Generic resources of the node that the task gets.
    pub generic: GenericResources,
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, u64>, key: K) {
    if let Some(count) = counts.get_mut(&key) {
        *count = count.saturating_sub(1);
        if *count == 0 {
            counts.remove(&key);
        }
    }
}

/// A task to place, with its constraints already parsed.
#[derive(Debug, Clone)]
pub struct Request<'a> {
    /// Service that the task belongs to.
    pub service: ServiceId,
    /// CPU and memory to reserve for the task.
    pub reservations: Reservations,
    /// Number of units the task gets of each kind of generic resource.
    pub generic: BTreeMap<String, u64>,
    /// Published ports of the service.
    pub ports: &'a [PortConfig],
    /// Constraints that all have to hold; `None` if one could not be parsed, in which case no node fits.
    pub constraints: Option<Vec<Constraint>>,
    /// Platforms of which one has to match; any platform fits if the list is empty.
    pub platforms: &'a [Platform],
    /// Upper bound on the service's tasks on one node; 0 means no limit.
    pub max_replicas: u64,
    /// Node labels over whose values the tasks are spread, outermost first.
    pub spread: Vec<SpreadKey>,
    /// Number of the service's tasks that stay on each node. These are spread together with the tasks placed now.
    pub staying: BTreeMap<NodeId, u64>,
    /// Number of the service's tasks that are about to leave each node, because an update replaces them or they have to
    /// move. They still take up resources, but are ignored when the others are spread.
    pub leaving: BTreeMap<NodeId, u64>,
    /// The CDI devices that the task needs.
    pub devices: &'a [DeviceRequest],
    /// True if the task needs a feature that only Docker Engine has.
    pub needs_engine: bool,
    /// True if the task belongs to a job.
    pub is_job: bool,
    /// True if the task writes to a mount, which may tie it to its node for good.
    pub is_stateful: bool,
    /// Nodes that are chosen only if no other fits, because they recently rejected or failed tasks of the service.
    pub avoid: BTreeSet<NodeId>,
}

impl<'a> Request<'a> {
    /// Returns the request for a service's task template. Invalid constraints are refused when a spec is written, so
    /// one that cannot be parsed here comes from a newer version of shoal. No node fits then, since ignoring the
    /// constraint could place the task where it must not run.
    pub fn new(service: ServiceId, template: &'a TaskTemplate, ports: &'a [PortConfig]) -> Self {
        Self {
            service,
            reservations: Reservations::clone(&template.resources.reservations),
            generic: generic::requested_counts(&template.resources.reservations.generic_resources),
            ports,
            constraints: template
                .placement
                .constraints
                .iter()
                .map(|text| text.parse().ok())
                .collect(),
            platforms: &template.placement.platforms,
            max_replicas: template.placement.max_replicas,
            spread: template.placement.spread(),
            staying: BTreeMap::new(),
            leaving: BTreeMap::new(),
            devices: &template.container_spec.device_requests,
            needs_engine: needs_engine(template),
            is_job: false,
            is_stateful: is_stateful(template),
            avoid: BTreeSet::new(),
        }
    }

    /// Returns whether the task may run on a node that is unfit in this way. A job may be what frees a full disk.
    pub fn tolerates(&self, unfitness: UnfitnessKind) -> bool {
        self.is_job && unfitness == UnfitnessKind::DiskFull
    }

    /// Returns whether the node satisfies the service's constraints and platforms, regardless of its health,
    /// availability and load.
    pub fn matches_node(&self, id: NodeId, node: &Node) -> bool {
        filter::placement_refusal(self, id, node).is_none()
    }

    /// Returns whether the node offers the task's devices. That is not part of [`Self::matches_node`]: a node may report
    /// them late after a boot, and a service must not leave its data for that.
    pub fn finds_devices(&self, node: &Node) -> bool {
        device_request::resolve(self.devices, &node.devices, &GenericResources::default()).is_ok()
    }

    /// Returns whether a global service has a task on the node.
    pub fn covers(&self, id: NodeId, node: &Node) -> bool {
        self.matches_node(id, node) && self.finds_devices(node)
    }

    /// Returns the node's values of the labels over which the tasks are spread, outermost first.
    pub fn groups_of<'n>(&self, node: &'n Node) -> Vec<&'n str> {
        spread::path(&self.spread, node)
    }

    /// Returns the reason why a node may not get the task now, or `None` if it may.
    pub fn refusal(&self, id: NodeId, cluster: &Cluster) -> Option<Filter> {
        let Some(node) = cluster.nodes.get(&id) else {
            return Some(Filter::NotReady);
        };
        filter::refusal(self, id, node, cluster.task_count(self.service, id))
    }
}

/// See [`Request::is_stateful`].
pub fn is_stateful(template: &TaskTemplate) -> bool {
    DataClass::declared(&template.container_spec) != DataClass::Stateless
}

/// Returns whether a template uses a log or volume plugin, which the embedded driver lacks.
fn needs_engine(template: &TaskTemplate) -> bool {
    let log_driver = template.log_driver.as_ref();
    let mounts = &template.container_spec.mounts;
    log_driver.is_some_and(LogDriver::needs_engine) || mounts.iter().any(Mount::needs_engine)
}

/// Chooses the node for one task, or returns how many nodes each filter refused. The task is not counted yet. This
/// scans all nodes each time, so it is the reference for tests of [`Placer`], which the orchestrator uses.
pub fn place(request: &Request<'_>, cluster: &Cluster) -> Result<NodeId, Refusals> {
    let mut refusals = Refusals::default();
    let mut best = None;
    let tasks = cluster.tasks_of(request.service);
    let branches = Branches::new(request, cluster);

    for (&id, node) in &cluster.nodes {
        let tasks = tasks.get(&id).copied().unwrap_or(0);
        if let Some(filter) = filter::refusal(request, id, node, tasks) {
            refusals.count(filter);
            continue;
        }

        let rank = rank::rank(request, id, node, tasks);
        let spread_rank = branches.spread_rank(request, node, rank);
        if best.is_none_or(|best| spread_rank < best) {
            best = Some(spread_rank);
        }
    }

    best.map(|spread_rank| spread_rank.rank.id).ok_or(refusals)
}

/// Assigns a task to a node that passed the filters: chooses its generic resources and counts it there.
pub fn assign(request: &Request<'_>, id: NodeId, cluster: &mut Cluster) -> Placed {
    let generic = match cluster.nodes.get(&id) {
        Some(node) => node.usage.generic.choose(&request.generic, &node.generic),
        None => GenericResources::default(),
    };

    let resources = TaskResources {
        reservations: &request.reservations,
        ports: request.ports,
        generic: &generic,
    };
    cluster.occupy(id, request.service, resources);
    Placed { node: id, generic }
}

/// Places `count` tasks and counts each on its node. After the first refusal all further tasks are refused too, for the
/// same reasons.
pub fn place_many(
    request: &Request<'_>,
    count: usize,
    cluster: &mut Cluster,
) -> Vec<Result<Placed, Refusals>> {
    let mut placer = Placer::new(request, cluster);
    (0..count).map(|_| placer.place(request, cluster)).collect()
}

/// Places tasks of one request one after another, without scanning all nodes each time.
///
/// Keeps the fitting nodes ordered by rank. This order is only valid while nothing else changes the cluster.
#[derive(Debug, Clone)]
pub struct Placer {
    fitting: Tree,
    refusals: Refusals,
}

impl Placer {
    /// Filters and ranks all nodes of the cluster.
    pub fn new(request: &Request<'_>, cluster: &Cluster) -> Self {
        let mut refusals = Refusals::default();
        let mut fitting = Vec::with_capacity(cluster.nodes.len());
        let tasks = cluster.tasks_of(request.service);
        for (&id, node) in &cluster.nodes {
            let tasks = tasks.get(&id).copied().unwrap_or(0);
            match filter::refusal(request, id, node, tasks) {
                Some(filter) => refusals.count(filter),
                None => fitting.push(rank::rank(request, id, node, tasks)),
            }
        }

        Self {
            fitting: Tree::new(request, cluster, fitting),
            refusals,
        }
    }

    /// Returns whether the service stays evenly spread if its next task replaces one on the node `id`. With placement
    /// preferences this is false while any node fits, so that the ranking decides.
    pub fn is_even_on(&self, request: &Request<'_>, id: NodeId, cluster: &Cluster) -> bool {
        let Some(best) = self.fitting.best() else {
            return true;
        };
        let Some(node) = cluster.nodes.get(&id) else {
            return false;
        };

        let own = rank::rank(request, id, node, cluster.task_count(request.service, id));
        let best = best.rank;
        request.spread.is_empty()
            && (own.suspect, own.avoided, own.service_tasks)
                <= (best.suspect, best.avoided, best.service_tasks)
    }

    /// Updates the rank of a node that got a task outside of this placer.
    pub fn rerank(&mut self, request: &Request<'_>, id: NodeId, cluster: &Cluster) {
        let Tree::Nodes(heap) = &mut self.fitting else {
            return;
        };
        let Some(node) = cluster.nodes.get(&id) else {
            return;
        };

        let tasks = cluster.task_count(request.service, id);
        heap.retain(|Reverse(rank)| rank.id != id);
        if filter::refusal(request, id, node, tasks).is_none() {
            heap.push(Reverse(rank::rank(request, id, node, tasks)));
        }
    }

    /// Chooses the node for the next task and counts the task there.
    pub fn place(
        &mut self,
        request: &Request<'_>,
        cluster: &mut Cluster,
    ) -> Result<Placed, Refusals> {
        let Self { fitting, refusals } = self;
        let mut placed = None;
        fitting.place(0, &mut |best| {
            placed = Some(assign(request, best.id, cluster));

            // With one more task the node either gets a new rank, or is full and leaves the ranking.
            let node = cluster.nodes.get(&best.id)?;
            let tasks = cluster.task_count(request.service, best.id);
            match filter::refusal(request, best.id, node, tasks) {
                Some(filter) => {
                    refusals.count(filter);
                    None
                }
                None => Some(rank::rank(request, best.id, node, tasks)),
            }
        });
        placed.ok_or_else(|| self.refusals.clone())
    }
}

#[cfg(test)]
mod tests;
