//! Chooses the node for a new host directory or a pre-filled volume, and pins services to their directories. Pure.
//!
//! The scheduler keeps tasks with their volumes, but does not know which node has a directory. So a service with a
//! directory on one node gets a constraint, and so do the services that share storage or the host's network with it.

use std::collections::{BTreeMap, BTreeSet};

use shoal_compose::Stack;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Node, NodeState};
use shoal_protocol::spec::mount::{MountKind, clean_path};
use shoal_protocol::spec::node_loss::NODE;
use shoal_protocol::spec::{Availability, Mount, ServiceSpec};

use super::source::is_runtime_path;
use super::source::parents;
use super::storage::{SOURCE_LABEL, creates_source, running_mount};
use crate::commands::stack::cluster::Cluster;

/// The label of a service that is pinned to the node of its directories. Its value is the ID of that node.
pub(super) const PINNED_LABEL: &str = "shoal.stack.node";
/// Stands for the host's network among the names of what services share. No volume or path has this name.
const HOST_NETWORK: &str = "host network";

/// Pins the services that need it, and those in `together`. Returns the nodes for each of the `new` directories and volumes.
pub(super) fn place<'a>(
    stack: &mut Stack,
    new: &BTreeSet<&str>,
    together: &BTreeSet<String>,
    cluster: &'a Cluster,
) -> Result<BTreeMap<String, Vec<&'a Node>>, String> {
    let specs = || stack.services.iter().map(|service| &service.spec);
    specs().try_for_each(|spec| check_sources(spec, new, cluster))?;
    let directories: BTreeSet<String> = specs()
        .flat_map(|spec| pinned_paths(spec, cluster))
        .collect();
    let mut placed: BTreeMap<String, Vec<&Node>> = BTreeMap::new();
    let shared = specs().map(|spec| {
        let mut shared = shared_storage(spec, &directories);
        shared.extend(
            together
                .contains(&spec.name)
                .then(|| HOST_NETWORK.to_owned()),
        );
        shared
    });
    for group in groups(shared.collect()) {
        let specs: Vec<&ServiceSpec> = group
            .iter()
            .map(|index| &stack.services[*index].spec)
            .collect();
        let used: BTreeSet<String> = specs
            .iter()
            .flat_map(|spec| mounts(spec))
            .map(|mount| mount.source)
            .collect();
        let created: Vec<&String> = used
            .iter()
            .filter(|source| new.contains(source.as_str()))
            .collect();
        let is_spread = specs[0].tasks_at_once().is_none();
        let has_directory = !is_spread && !used.is_disjoint(&directories);
        let needs_pin = has_directory || specs.iter().any(|spec| together.contains(&spec.name));
        if created.is_empty() && !needs_pin {
            if specs
                .iter()
                .flat_map(|spec| spec.common_mounts())
                .any(is_translated)
            {
                group.iter().for_each(|index| {
                    keep_requested_node(&mut stack.services[*index].spec, cluster)
                });
            }
            continue;
        }
        let is_on_one_node = needs_pin || specs[0].shares_volumes();
        let nodes = match is_on_one_node {
            true => vec![choose_node(&specs, new, has_directory, cluster)?],
            false => cluster
                .eligible_nodes(specs[0])
                .into_iter()
                .filter(|node| is_available(node))
                .collect(),
        };
        for source in created {
            let all = placed.entry(source.clone()).or_default();
            all.retain(|node| !nodes.contains(node));
            all.extend(&nodes);
        }
        for index in group.into_iter().filter(|_| is_on_one_node) {
            let spec = &mut stack.services[index].spec;
            let id = &nodes[0].id;
            if needs_pin {
                spec.labels.insert(PINNED_LABEL.to_owned(), id.clone());
                spec.task_template
                    .placement
                    .constraints
                    .push(format!("node.id=={id}"));
            } else {
                // The scheduler may get the service before the node has reported the volume.
                spec.labels
                    .entry(NODE.to_owned())
                    .or_insert_with(|| id.clone());
            }
        }
    }
    Ok(placed)
}

fn is_translated(mount: &Mount) -> bool {
    mount
        .volume_options
        .as_ref()
        .is_some_and(|options| options.labels.contains_key(SOURCE_LABEL))
}

/// Keeps the label that led a service to its pre-filled volume, so that the next deployment finds nothing to change.
fn keep_requested_node(spec: &mut ServiceSpec, cluster: &Cluster) {
    if let Some(node) = cluster
        .spec(&spec.name)
        .and_then(ServiceSpec::requested_node)
    {
        spec.labels
            .entry(NODE.to_owned())
            .or_insert_with(|| node.to_owned());
    }
}

fn mounts(spec: &ServiceSpec) -> impl Iterator<Item = Mount> {
    spec.task_template
        .container_spec
        .mounts
        .iter()
        .map(Mount::cleaned)
}

fn binds(spec: &ServiceSpec) -> impl Iterator<Item = Mount> {
    mounts(spec).filter(|mount| mount.kind == MountKind::Bind)
}

/// Refuses a path that no eligible node has, and a new directory that a node which did not answer may have already.
fn check_sources(
    spec: &ServiceSpec,
    new: &BTreeSet<&str>,
    cluster: &Cluster,
) -> Result<(), String> {
    let name = &spec.name;
    for mount in binds(spec).filter(|_| spec.tasks_at_once().is_some_and(|tasks| tasks > 0)) {
        let path = &mount.source;
        let eligible = cluster.eligible_nodes(spec);
        let silent = eligible
            .iter()
            .find(|node| cluster.has_path(node, path).is_none());
        if let Some(node) = silent.filter(|_| new.contains(path.as_str())) {
            return Err(format!(
                "failed to mount {path} in {name}: node {} may have its data, but is down or runs an older version; \
                 bring that node back, or create the directory on the node that is to have it",
                node.description.hostname
            ));
        }
        let all_lack_it = !eligible.is_empty()
            && eligible
                .iter()
                .all(|node| cluster.has_path(node, path) == Some(false));
        if let Some(node) = cluster.nodes_with(path).first().filter(|_| all_lack_it) {
            return Err(format!(
                "failed to mount {path} in {name}: it is on node {}, which the constraints rule out; change them, or \
                 copy it to a node that they allow",
                node.description.hostname
            ));
        }
        let is_deployed = running_mount(cluster, name, &mount.target).is_some();
        if all_lack_it && is_runtime_path(path) && !creates_source(&mount) && !is_deployed {
            return Err(format!(
                "failed to mount {path} in {name}: no node has it; create it there, or remove the mount"
            ));
        }
    }
    Ok(())
}

fn pinned_node<'a>(spec: &ServiceSpec, cluster: &'a Cluster) -> Option<&'a String> {
    cluster.spec(&spec.name)?.labels.get(PINNED_LABEL)
}

/// Returns the paths that tie a service to one node. A mount that was deployed without a pin gets none, as that would
/// replace its tasks.
fn pinned_paths(spec: &ServiceSpec, cluster: &Cluster) -> Vec<String> {
    let was_pinned = pinned_node(spec, cluster).is_some();
    let pins = |mount: &&Mount| {
        let path = clean_path(&mount.source);
        let eligible = cluster.eligible_nodes(spec);
        let count = |answer| {
            eligible
                .iter()
                .filter(|node| cluster.has_path(node, &path) == Some(answer))
                .count()
        };
        let is_deployed = running_mount(cluster, &spec.name, &mount.target)
            .is_some_and(|old| old.source == mount.source);
        let is_on_few = if is_deployed {
            was_pinned
        } else {
            count(true) == 1 && count(false) + 1 == eligible.len()
        };
        creates_source(mount) || !mount.read_only && is_on_few && count(false) > 0
    };
    let mounts = spec.task_template.container_spec.mounts.iter();
    let binds =
        mounts.filter(|mount| mount.kind == MountKind::Bind && spec.tasks_at_once().is_some());
    binds
        .filter(pins)
        .map(|mount| clean_path(&mount.source))
        .collect()
}

/// Returns the volumes and outermost pinned directories through which a service shares files with others.
fn shared_storage(spec: &ServiceSpec, directories: &BTreeSet<String>) -> Vec<String> {
    let outermost = |mount: Mount| {
        let paths = [&*mount.source].into_iter().chain(parents(&mount.source));
        paths
            .filter_map(|path| directories.get(path))
            .last()
            .cloned()
    };
    let volumes = spec
        .common_mounts()
        .filter(|_| spec.shares_volumes())
        .map(|mount| mount.source.clone());
    binds(spec)
        .filter(|_| spec.tasks_at_once().is_some())
        .filter_map(outermost)
        .chain(volumes)
        .collect()
}

/// Returns the connected components of services, given the storage that each one uses.
fn groups(storage: Vec<Vec<String>>) -> Vec<Vec<usize>> {
    let mut users: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (index, names) in storage.iter().enumerate() {
        names
            .iter()
            .for_each(|name| users.entry(name).or_default().push(index));
    }
    let mut ungrouped: BTreeSet<usize> = (0..storage.len()).collect();
    let mut groups = Vec::new();
    while let Some(first) = ungrouped.pop_first() {
        let mut group = Vec::new();
        let mut pending = vec![first];
        while let Some(index) = pending.pop() {
            group.push(index);
            let others = storage[index]
                .iter()
                .filter_map(|name| users.remove(name.as_str()))
                .flatten();
            pending.extend(others.filter(|other| ungrouped.remove(other)));
        }
        groups.push(group);
    }
    groups
}

/// Chooses a node that all services of a group may run on, and that has the storage which exists already.
fn choose_node<'a>(
    specs: &[&ServiceSpec],
    new: &BTreeSet<&str>,
    has_directory: bool,
    cluster: &'a Cluster,
) -> Result<&'a Node, String> {
    let names = specs
        .iter()
        .map(|spec| &*spec.name)
        .collect::<Vec<_>>()
        .join(", ");
    let paths: BTreeSet<String> = specs
        .iter()
        .flat_map(|spec| binds(spec))
        .map(|mount| mount.source)
        .collect();
    let previous = specs.iter().find_map(|spec| pinned_node(spec, cluster));
    let mut candidates: Vec<&Node> = cluster.nodes.iter().collect();
    for spec in specs {
        let eligible: BTreeSet<&String> = cluster
            .eligible_nodes(spec)
            .iter()
            .map(|node| &node.id)
            .collect();
        candidates.retain(|node| eligible.contains(&node.id));
        for holders in spec
            .common_mounts()
            .filter_map(|mount| cluster.volumes.get(&mount.source))
        {
            candidates
                .retain(|node| holders.contains(&node.id) || !cluster.paths.contains_key(&node.id));
        }
    }
    let mut lost = None;
    for path in paths.iter().filter(|path| !new.contains(path.as_str())) {
        if !cluster.nodes_with(path).is_empty() {
            candidates.retain(|node| cluster.has_path(node, path) != Some(false));
        } else if cluster
            .nodes
            .iter()
            .any(|node| cluster.has_path(node, path).is_some())
        {
            lost = Some(path);
        }
    }
    let has_data = has_directory
        || specs
            .iter()
            .any(|spec| spec.common_mounts().next().is_some());
    if let Some(node) = candidates.iter().find(|node| Some(&node.id) == previous)
        && (has_data || is_available(node))
    {
        return Ok(node);
    }
    if let Some(path) = lost {
        return Err(format!(
            "failed to place {names}: the node that had {path} is gone or ruled out; restore the directory on another \
             node, or create it there to start without its data"
        ));
    }
    // The node with most of a path's parents is the one on which a disk for it is mounted.
    let rank = |node: &Node| {
        let statuses = paths
            .iter()
            .filter_map(|path| cluster.paths.get(&node.id)?.get(path));
        let missing: usize = statuses.map(|status| status.missing_components).sum();
        let pinned = cluster
            .services
            .values()
            .filter(|other| other.spec.labels.get(PINNED_LABEL) == Some(&node.id));
        let is_chosen = specs
            .iter()
            .filter_map(|spec| spec.requested_node())
            .any(|name| name == node.id || name == node.description.hostname);
        (
            !is_available(node),
            !is_chosen,
            missing,
            !specs.iter().any(|spec| runs_on(spec, node, cluster)),
            pinned.count(),
            node.description.hostname.clone(),
        )
    };
    candidates.retain(|node| cluster.paths.contains_key(&node.id));
    candidates.into_iter().min_by_key(|node| rank(node)).ok_or_else(|| {
        format!(
            "failed to place {names}: no node satisfies the constraints and has all their directories and volumes; \
             bring those together, or create the directories on each node that needs its own"
        )
    })
}

fn runs_on(spec: &ServiceSpec, node: &Node, cluster: &Cluster) -> bool {
    let service = cluster.services.get(&spec.name);
    let tasks = service.and_then(|service| cluster.tasks.get(&service.id));
    let mut tasks = tasks.into_iter().flatten();
    tasks.any(|task| task.node_id == node.id && task.desired_state == TaskState::Running)
}

fn is_available(node: &Node) -> bool {
    node.status.state == NodeState::Ready && node.spec.availability == Availability::Active
}
