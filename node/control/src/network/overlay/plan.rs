//! Derives the network plan of a node from the replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use shoal_balancer::Role;
use shoal_protocol::object::network::{NetworkRequest, NetworkState};
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::LABEL_STACK;
use shoal_protocol::spec::templates::{self, TaskContext};
use shoal_protocol::spec::{
    ContainerSpec, EndpointMode, NetworkAttachment, PublishMode, ServiceSpec, TaskTemplate,
};
use shoal_protocol::value::{ServiceObject, SlotTask, TaskReport};
use shoal_protocol::{Kind, NodeId, ObjectId, ServiceId, TaskId, TaskState};

use super::addresses::{AssignedAddresses, node_owns};
use super::names::{Caller, NameTable, StackNames, is_sentinel};
use super::standalone::{self, Standalones};
use super::{MTU_DEFAULT, Plan, PlannedNetwork, TASKS_PREFIX};
use crate::membership::view::Health;
use crate::network::allocator::shares::count_free;
use crate::network::endpoints::{self, Endpoint, Readiness};
use crate::state::store::Store;

/// The templates of a node's tasks, or the reason why one cannot be read.
pub type Templates = BTreeMap<TaskId, Result<Arc<TaskTemplate>, String>>;

/// Returns the network plan of the node `me`. `assigned` are the addresses of its containers: tasks, which run
/// `templates`, and standalone ones.
pub fn plan(
    store: &Store,
    me: NodeId,
    assigned: &AssignedAddresses,
    templates: &Templates,
    standalones: &Standalones,
    health: impl Fn(NodeId) -> Health,
) -> Plan {
    let mut plan = of_networks(assigned.networks(), store, me, assigned, templates, &health);
    if !plan.networks.is_empty() {
        plan.gone = released_addresses(store, &plan, &health);
        plan.servers.extend(standalones.servers());
    }
    plan
}

/// Plans some of the node's networks. The plan of each does not depend on which others are planned with it.
pub(crate) fn of_networks(
    networks: impl Iterator<Item = ObjectId>,
    store: &Store,
    me: NodeId,
    assigned: &AssignedAddresses,
    templates: &Templates,
    health: &impl Fn(NodeId) -> Health,
) -> Plan {
    let mut plan = Plan::default();
    let attachable = add_networks(&mut plan, networks, store, me, assigned);
    if plan.networks.is_empty() {
        return plan;
    }

    let mut members: BTreeMap<ObjectId, Vec<_>> = BTreeMap::new();
    for (service, _, spec) in store.services() {
        for attachment in spec.networks() {
            if let Ok(id) = attachment.target.parse()
                && plan.networks.contains_key(&id)
            {
                members
                    .entry(id)
                    .or_default()
                    .push((service, spec, attachment));
            }
        }
    }
    for (id, network) in &mut plan.networks {
        let members = members.remove(id).unwrap_or_default();
        let mut stacks = members.iter().map(|(_, spec, _)| spec.stack());
        let is_shared = stacks.any(|stack| stack.unwrap_or_default() != network.stack);

        for (service, spec, attachment) in members {
            let names = add_service(network, service, spec, *id, attachment, store, health);
            if is_shared {
                let stack = spec.stack().unwrap_or_default().to_owned();
                let own = network.by_stack.entry(stack).or_default();
                merge(&mut own.names, names.names.clone());
                merge(&mut own.hosts, names.hosts.clone());
            }
            merge(&mut network.names, names.names);
            merge(&mut network.hosts, names.hosts);
        }
    }

    let nodes: Vec<NodeId> = store
        .listed()
        .filter(|node| !health(*node).is_gone())
        .collect();
    for id in attachable {
        if let Some(network) = plan.networks.get_mut(&id) {
            standalone::add_names(network, id, &nodes, store);
        }
    }

    add_local_tasks(&mut plan, store, me, templates);
    plan
}

/// Adds the networks of this node's containers, and the shares of other nodes in them. Returns those of the networks
/// that are attachable.
fn add_networks(
    plan: &mut Plan,
    networks: impl Iterator<Item = ObjectId>,
    store: &Store,
    me: NodeId,
    assigned: &AssignedAddresses,
) -> Vec<ObjectId> {
    let mut attachable = Vec::new();
    for id in networks {
        let block = store.network(id).and_then(NetworkState::block_in_use);
        let (Some(head), Some(block)) = (store.object(Kind::Network, id), block) else {
            continue;
        };

        let mut network = PlannedNetwork::new(head.name.clone(), block.subnet, block.gateway);
        network.local_containers = assigned.in_network(id).cloned().unwrap_or_default();
        if let Ok(spec) = NetworkRequest::read(&head.spec) {
            network.ipv6 = spec.ipv6(id);
            network.mtu = spec.mtu().unwrap_or(MTU_DEFAULT);
            network.is_internal = spec.internal;
            network.is_encrypted = !spec.is_plain();
            network.stack = stack(&spec.labels);
            if spec.attachable {
                attachable.push(id);
            }
        }
        plan.networks.insert(id, network);

        let Some(shares) = store.shares(id) else {
            continue;
        };
        for (node, shares) in shares.nodes.iter().filter(|(node, _)| **node != me) {
            plan.remote_shares
                .extend(shares.iter().map(|share| (*share, *node)));
        }
    }
    attachable
}

/// Adds the caller, the routes to itself and the DNS servers of each local task that is attached to a network.
fn add_local_tasks(plan: &mut Plan, store: &Store, me: NodeId, templates: &Templates) {
    let attached: BTreeSet<TaskId> = plan
        .networks
        .values()
        .flat_map(|network| network.local_containers.values().copied())
        .collect();

    for (service, _, task) in store.slots_on(me) {
        if !attached.contains(&task.id) {
            continue;
        }

        let template = templates
            .get(&task.id)
            .and_then(|template| template.as_deref().ok());
        if let Some(spec) = store.service_spec(service) {
            plan.callers.insert(task.id, caller(spec, template, store));
        }
        if let Some(template) = template {
            add_routes_to_self(plan, service, task.id, template, store);
        }

        if let Some(inside) = address_with_ipv6(plan, task.id)
            && let Some(outside) = store.report(me, task.id).and_then(|report| report.address)
        {
            plan.ipv6_tasks.insert(outside, inside);
        }

        // A task that reaches nothing outside its networks gets no DNS servers, so other names are not looked up.
        let is_isolated = plan.networks_of(task.id).all(|network| network.is_internal);
        let servers = template.map(|template| &template.container_spec.dns.nameservers);
        if is_isolated {
            plan.servers.insert(task.id, Vec::new());
        } else if let Some(servers) = servers
            && !servers.is_empty()
        {
            plan.servers.insert(task.id, servers.to_vec());
        }
    }
}

/// Returns a local task's address in the network that has its IPv6 default route. `None` if it has no such network, or
/// several, among which an engine may choose.
fn address_with_ipv6(plan: &Plan, task: TaskId) -> Option<Ipv4Addr> {
    let mut networks = plan
        .networks_of(task)
        .filter(|network| network.ipv6.is_some() && !network.is_internal);
    match (networks.next(), networks.next()) {
        (Some(network), None) => network.address_of(task),
        _ => None,
    }
}

/// Returns what decides the answers of a local task, which runs `template`.
fn caller(spec: &ServiceSpec, template: Option<&TaskTemplate>, store: &Store) -> Caller {
    let networks = template.map(|template| in_order(&template.networks, Some(spec), store));
    let first = networks
        .unwrap_or_default()
        .into_iter()
        .find_map(|attachment| store.object(Kind::Network, attachment.target.parse().ok()?));

    Caller {
        stack: stack(&spec.labels),
        first_network: first.map(|head| head.name.clone()).unwrap_or_default(),
        needs_task_addresses: is_sentinel(spec),
        lost_names: NameTable::new(),
    }
}

/// Returns a task's networks in the order of its interfaces: those of its service's stack come first.
pub(crate) fn in_order<'a>(
    networks: &'a [NetworkAttachment],
    spec: Option<&ServiceSpec>,
    store: &Store,
) -> Vec<&'a NetworkAttachment> {
    let stack_of = |attachment: &NetworkAttachment| {
        let head = store.object(Kind::Network, attachment.target.parse().ok()?)?;
        Some(stack(&NetworkRequest::read(&head.spec).ok()?.labels))
    };

    let mut ordered = Vec::from_iter(networks);
    if let Some(own) = spec.and_then(ServiceSpec::stack) {
        ordered.sort_by_cached_key(|attachment| stack_of(attachment).as_deref() != Some(own));
    }
    ordered
}

/// Lets a task of this node reach itself by the names of its service, even while it is not healthy.
fn add_routes_to_self(
    plan: &mut Plan,
    service: ServiceId,
    task: TaskId,
    template: &TaskTemplate,
    store: &Store,
) {
    let check = template.container_spec.healthcheck.as_ref();
    let spec = store.service_spec(service);
    // As with Compose, a single replica may listen on its service's name, which then has to be its own address.
    let may_listen =
        spec.is_some_and(|spec| spec.has_compose_discovery() && spec.tasks_at_once() == Some(1));

    for attachment in &template.networks {
        let Ok(id) = attachment.target.parse() else {
            continue;
        };
        let Some(network) = plan.networks.get_mut(&id) else {
            continue;
        };
        let Some(address) = network.address_of(task) else {
            continue;
        };

        let virtual_address = store
            .shares(id)
            .and_then(|shares| shares.services.get(&service));
        if let Some(virtual_address) = virtual_address {
            network.hairpins.insert(address, *virtual_address);
        }

        let names = attachment.aliases.iter().chain(spec.map(|spec| &spec.name));
        for name in names.map(|name| name.to_ascii_lowercase()) {
            // An alias that other services of its stack share keeps resolving to all of them.
            let tables = network.tables(spec.and_then(ServiceSpec::stack));
            let addresses = tables.and_then(|(names, _)| names.get(&name));
            let mut addresses = addresses.into_iter().flatten();
            let is_alone =
                addresses.all(|other| *other == address || Some(other) == virtual_address);
            if (may_listen && is_alone) || check.is_some_and(|check| check.calls_host(&name)) {
                let own = network.own_names.entry(task).or_default();
                own.insert(name, [address].into());
            }
        }
    }
}

/// Returns the addresses of containers that have exited or were lost, unless another container has the address now.
/// A task on a failed node is lost only once it is replaced: until then its connections may outlast the outage.
fn released_addresses(
    store: &Store,
    plan: &Plan,
    health: &impl Fn(NodeId) -> Health,
) -> BTreeSet<Ipv4Addr> {
    let mut gone = BTreeSet::new();
    let mut in_use = BTreeSet::new();
    for node in store.listed() {
        let node_health = health(node);
        let is_lost = node_health.is_gone();

        let standalone = plan
            .networks
            .keys()
            .flat_map(|network| standalone::running(store, node, *network))
            .map(|(address, _)| address);
        if is_lost {
            gone.extend(standalone);
        } else {
            in_use.extend(standalone);
        }

        for (id, report) in store.reports_of(node) {
            if report.networks.is_empty() {
                continue;
            }
            let addresses = report
                .networks
                .iter()
                .filter(|(network, address)| {
                    plan.networks.contains_key(network)
                        && node_owns(store, node, **network, **address)
                })
                .map(|(_, address)| *address);
            let is_awaited = node_health == Health::Failed && is_newest_replica(store, id, report);
            if (is_lost && !is_awaited) || report.state.is_terminal() {
                gone.extend(addresses);
            } else {
                in_use.extend(addresses);
            }
        }
    }

    &gone - &in_use
}

/// Returns whether a task should run and has no successor. False for a global service, whose tasks never get one on
/// another node: its clients have to use the remaining tasks.
fn is_newest_replica(store: &Store, id: TaskId, report: &TaskReport) -> bool {
    let newest = store
        .slot(report.service, report.slot)
        .and_then(|slot| slot.tasks.first());
    matches!(report.slot, SlotName::Replica(_))
        && newest.is_some_and(|task| task.id == id && task.desired <= TaskState::Running)
}

/// Adds a service's virtual address and tasks to the network `id`. Returns their names.
fn add_service(
    network: &mut PlannedNetwork,
    service: ServiceId,
    spec: &ServiceSpec,
    id: ObjectId,
    attachment: &NetworkAttachment,
    store: &Store,
    health: &impl Fn(NodeId) -> Health,
) -> StackNames {
    let StackNames {
        mut names,
        mut hosts,
    } = StackNames::default();
    let container_prefix = compose_container_prefix(spec, attachment);
    let mut by_readiness: BTreeMap<Readiness, BTreeSet<Ipv4Addr>> = BTreeMap::new();
    for endpoint in endpoints::of_service(service, store, health) {
        let Endpoint {
            slot,
            task,
            report,
            readiness,
            ..
        } = endpoint;
        let Some(&address) = report.networks.get(&id) else {
            continue;
        };
        if !node_owns(store, endpoint.node, id, address) {
            continue;
        }
        // Compose resolves a container's names before it is healthy; Swarm does not.
        if readiness == Readiness::Starting && !spec.has_compose_discovery() {
            continue;
        }

        let name = format!("{}.{slot}.{}", spec.name, task.id);
        add_name(&mut names, &name, [address]);

        let compose_name = match (&container_prefix, slot) {
            (Some(prefix), SlotName::Replica(number)) => Some(format!("{prefix}-{number}")),
            _ => None,
        };
        let host_names = host_names(service, spec, slot, task, store);
        for host in host_names
            .chain(short_id(&report.container_id))
            .chain(compose_name)
        {
            add_name(&mut hosts, &host, [address]);
        }

        network.tasks.insert(address, name);
        if endpoint.role == Role::Serving {
            by_readiness.entry(readiness).or_default().insert(address);
        }
    }

    // The service's names resolve only to the tasks with the best readiness, which sorts first.
    let tasks = by_readiness.into_values().next().unwrap_or_default();
    let virtual_address = if spec.endpoint_spec.mode == EndpointMode::Vip {
        let shares = store.shares(id);
        shares.and_then(|shares| shares.services.get(&service).copied())
    } else {
        None
    };
    let resolved = match virtual_address {
        Some(address) => BTreeSet::from([address]),
        // A proxy would keep the tasks' addresses for good, and fail after their next update.
        None if awaits_virtual_address(store, service, id) => BTreeSet::new(),
        None => tasks.clone(),
    };

    for name in attachment.aliases.iter().chain([&spec.name]) {
        add_name(&mut names, name, resolved.iter().copied());
        add_name(
            &mut names,
            &format!("{TASKS_PREFIX}{name}"),
            tasks.iter().copied(),
        );
    }

    if let Some(address) = virtual_address {
        network.services.insert(address, tasks);
    }
    StackNames { names, hosts }
}

/// Returns true if the managers have yet to give a service its virtual address in a network that has room for it.
pub fn awaits_virtual_address(store: &Store, service: ServiceId, network: ObjectId) -> bool {
    let shares = store.shares(network);
    if shares.is_some_and(|shares| shares.services.contains_key(&service)) {
        return false;
    }
    let (Some(object), Some(spec)) = (store.service(service), store.service_spec(service)) else {
        return false;
    };

    let block = store.network(network).and_then(NetworkState::block_in_use);
    let is_full = block
        .zip(shares)
        .is_some_and(|(block, shares)| count_free(&block, shares).0 == 0);
    !is_full && virtual_networks(store, object, spec).contains(&network)
}

/// Returns `PROJECT-SERVICE` for a service of a stack. With a replica's number, that is the name which Compose gives
/// the container. The service's key in its file is among its aliases.
fn compose_container_prefix(spec: &ServiceSpec, attachment: &NetworkAttachment) -> Option<String> {
    let stack = spec.stack()?;
    let key = attachment
        .aliases
        .iter()
        .find(|alias| format!("{stack}_{alias}").replace('.', "-") == spec.name)?;
    Some(format!("{stack}-{key}"))
}

/// Returns the name of the stack in these labels; empty if there is none.
fn stack(labels: &BTreeMap<String, String>) -> String {
    labels.get(LABEL_STACK).cloned().unwrap_or_default()
}

/// Returns the host names of a task's container, which applications advertise to each other. As with Docker, they are
/// the short ID and the host name in the spec. A task that keeps data has the name of its slot.
fn host_names(
    service: ServiceId,
    spec: &ServiceSpec,
    slot: SlotName,
    task: &SlotTask,
    store: &Store,
) -> impl Iterator<Item = String> {
    let from_spec = expand_host_name(service, spec, slot, task, store);
    [
        Some(task.id.short()),
        Some(spec.stable_hostname(slot)),
        from_spec,
    ]
    .into_iter()
    .flatten()
    .filter(|name| !name.is_empty())
}

/// Returns the host name in a service's spec with its template expanded for one task; `None` if that fails.
fn expand_host_name(
    service: ServiceId,
    spec: &ServiceSpec,
    slot: SlotName,
    task: &SlotTask,
    store: &Store,
) -> Option<String> {
    let hostname = &spec.task_template.container_spec.hostname;
    if !hostname.contains("{{") {
        return Some(hostname.clone());
    }

    let node = task.node?;
    let status = store.node_status(node)?;
    let context = TaskContext {
        service_id: service.to_string(),
        service_name: spec.name.clone(),
        service_labels: spec.labels.clone(),
        node_id: node.to_string(),
        hostname: status.hostname.clone(),
        architecture: status.architecture.clone(),
        os: status.os.clone(),
        task_id: task.id.to_string(),
        task_name: format!("{}.{slot}.{}", spec.name, task.id),
        slot: slot.to_string(),
    };

    let container = ContainerSpec {
        hostname: hostname.clone(),
        ..ContainerSpec::default()
    };
    let expanded = templates::expand(&container, &context).ok()?;
    Some(expanded.hostname)
}

/// Returns the first 12 digits of the ID that an engine gave a container, as clients show it.
fn short_id(container: &str) -> Option<String> {
    let short = container.get(..12)?;
    short
        .bytes()
        .all(|byte| byte.is_ascii_hexdigit())
        .then(|| short.to_owned())
}

/// Adds addresses to a name. Several services may share an alias, which then resolves to all of them.
fn add_name(table: &mut NameTable, name: &str, addresses: impl IntoIterator<Item = Ipv4Addr>) {
    let entry = table.entry(name.to_ascii_lowercase()).or_default();
    entry.extend(addresses);
}

fn merge(table: &mut NameTable, added: NameTable) {
    for (name, mut addresses) in added {
        table.entry(name).or_default().append(&mut addresses);
    }
}

/// Returns the networks in which a service has a virtual address: its own, and `ingress` if it publishes ports there.
pub fn virtual_networks(
    store: &Store,
    object: &ServiceObject,
    spec: &ServiceSpec,
) -> Vec<ObjectId> {
    if spec.endpoint_spec.mode != EndpointMode::Vip {
        return Vec::new();
    }

    let mut networks: Vec<ObjectId> = spec
        .networks()
        .iter()
        .filter_map(|network| network.target.parse().ok())
        .collect();

    let is_published = object
        .ports
        .iter()
        .any(|port| port.publish_mode == PublishMode::Ingress);
    if is_published && let Some(ingress) = store.ingress() {
        networks.push(ingress);
    }
    networks
}

/// Returns the virtual address of a service in each of its networks, as shown to users. Quarantined addresses in
/// networks that it has left are not included.
pub fn virtual_addresses(store: &Store, service: ServiceId) -> BTreeMap<ObjectId, Ipv4Addr> {
    let (Some(object), Some(spec)) = (store.service(service), store.service_spec(service)) else {
        return BTreeMap::new();
    };

    virtual_networks(store, object, spec)
        .into_iter()
        .filter_map(|id| Some((id, *store.shares(id)?.services.get(&service)?)))
        .collect()
}
