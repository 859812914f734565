//! Groups the services that have to run on one node, and pins them to the node that the scheduler chooses. Pure.
//!
//! The scheduler keeps tasks with their volumes, but does not know which node has a directory. So a service with a
//! directory on one node gets a constraint, and so do the services that share storage or the host's network with it.
//! This module only narrows down the candidate nodes by where the storage is.

use std::collections::{BTreeMap, BTreeSet};

use shoal_compose::Stack;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Node, NodeChoice, NodeRequest, NodeState};
use shoal_protocol::spec::mount::{MountKind, clean_path};
use shoal_protocol::spec::node_loss::NODE;
use shoal_protocol::spec::{Availability, Mount, ServiceSpec};

use super::storage::{SOURCE_LABEL, creates_source, running_mount};
use crate::cluster::Cluster;
use shoal_project::source::{is_runtime_path, parents};

/// The label of a service that is pinned to the node of its directories. Its value is the ID of that node.
pub(super) const PINNED_LABEL: &str = "shoal.stack.node";
/// Stands for the host's network among the names of what services share. No volume or path has this name.
const HOST_NETWORK: &str = "host network";

/// The reason why services cannot be placed with their storage.
#[derive(Debug, thiserror::Error)]
pub enum PlacementError {
    #[error(
        "failed to mount {path} in {service}: node {node} may have its data, but does not respond; \
         bring that node back, or create the directory on the node that should hold it"
    )]
    NodeUnreachable {
        path: String,
        service: String,
        node: String,
    },
    #[error(
        "failed to mount {path} in {service}: it is on node {node}, which the constraints rule out; change them, or \
         copy it to a node that they allow"
    )]
    NodeExcluded {
        path: String,
        service: String,
        node: String,
    },
    #[error(
        "failed to mount {path} in {service}: no node has it; create it there, or remove the mount"
    )]
    PathMissing { path: String, service: String },
    #[error(
        "failed to place {services}: the node that had {path} is gone or ruled out; restore the directory on another \
         node, or create it there to start without its data"
    )]
    DirectoryLost { services: String, path: String },
    #[error(
        "failed to place {services}: no node satisfies the constraints and has all their directories and volumes; \
         bring those together, or create the directories on each node that needs its own"
    )]
    NoCommonNode { services: String },
    #[error("failed to place {services}: {refusal}; free up a node, or request fewer resources")]
    Unschedulable { services: String, refusal: String },
}

/// Services that share storage or the host's network, and need a node before they are written.
#[derive(Debug)]
pub(super) struct Group {
    /// Indexes into the stack's services.
    services: Vec<usize>,
    /// The directories that are created for them.
    created: Vec<String>,
    nodes: Nodes,
}

/// The IDs of the nodes for a group.
#[derive(Debug)]
enum Nodes {
    /// Each of these gets storage of its own.
    All(Vec<String>),
    /// Their existing data allows only this node.
    Bound(String),
    /// The scheduler chooses from the first list that has a node which can run them.
    Candidates(Vec<Vec<String>>),
}

/// Returns the groups of the services that use `new` storage or directories of one node, and of those in `together`.
pub(super) fn group(
    stack: &mut Stack,
    new: &BTreeSet<&str>,
    together: &BTreeSet<String>,
    cluster: &Cluster,
) -> Result<Vec<Group>, PlacementError> {
    let mut directories: BTreeSet<String> = BTreeSet::new();
    for service in &stack.services {
        check_sources(&service.spec, new, cluster)?;
        directories.extend(pinned_paths(&service.spec, cluster));
    }

    let mut shared: Vec<Vec<String>> = Vec::new();
    for spec in stack.services.iter().map(|service| &service.spec) {
        let mut names = shared_storage(spec, &directories);
        if together.contains(&spec.name) {
            names.push(HOST_NETWORK.to_owned());
        }
        shared.push(names);
    }

    let mut groups = Vec::new();
    for services in connected_components(shared) {
        let specs: Vec<&ServiceSpec> = services
            .iter()
            .map(|index| &stack.services[*index].spec)
            .collect();
        let mounts = specs.iter().flat_map(|spec| mounts(spec));
        let used: BTreeSet<String> = mounts.map(|mount| mount.source).collect();
        let created: Vec<String> = used
            .iter()
            .filter(|source| new.contains(source.as_str()))
            .cloned()
            .collect();

        // A global service shares no storage with others, so it is always alone in its group.
        let is_spread = specs[0].tasks_at_once().is_none();
        let has_directory = !is_spread && !used.is_disjoint(&directories);
        let needs_pin = has_directory || specs.iter().any(|spec| together.contains(&spec.name));
        if created.is_empty() && !needs_pin {
            let has_translated_volume = specs
                .iter()
                .flat_map(|spec| spec.common_mounts())
                .any(is_translated);
            if has_translated_volume {
                for index in services {
                    keep_requested_node(&mut stack.services[index].spec, cluster);
                }
            }
            continue;
        }

        // Each node that could get a task of a global service gets a directory of its own.
        let nodes = if needs_pin {
            narrow(&specs, new, &(&used & &directories), cluster)?
        } else {
            let available = cluster
                .eligible_nodes(specs[0])
                .into_iter()
                .filter(|node| is_available(node));
            Nodes::All(available.map(|node| node.id.clone()).collect())
        };
        groups.push(Group {
            services,
            created,
            nodes,
        });
    }
    Ok(groups)
}

impl Group {
    /// Returns the request to the scheduler. A group that has no choice is sent too, as it consumes resources.
    pub(super) fn request(&self, stack: &Stack) -> NodeRequest {
        let specs = self
            .services
            .iter()
            .map(|index| stack.services[*index].spec.clone());
        NodeRequest {
            services: specs.collect(),
            candidates: match &self.nodes {
                Nodes::All(_) => Vec::new(),
                Nodes::Bound(node) => vec![vec![node.clone()]],
                Nodes::Candidates(candidates) => candidates.clone(),
            },
        }
    }

    /// Ties the services to their node, and returns the nodes for each new directory.
    pub(super) fn pin(
        self,
        stack: &mut Stack,
        choice: &NodeChoice,
    ) -> Result<Vec<(String, String)>, PlacementError> {
        let id = match &self.nodes {
            Nodes::All(nodes) => return Ok(self.storage_on(nodes)),
            Nodes::Bound(node) => node.clone(),
            Nodes::Candidates(_) if !choice.node.is_empty() => choice.node.clone(),
            Nodes::Candidates(_) => {
                let names = self
                    .services
                    .iter()
                    .map(|index| &*stack.services[*index].spec.name);
                return Err(PlacementError::Unschedulable {
                    services: Vec::from_iter(names).join(", "),
                    refusal: choice.refusal.clone(),
                });
            }
        };

        for index in &self.services {
            let spec = &mut stack.services[*index].spec;
            spec.labels.insert(PINNED_LABEL.to_owned(), id.clone());
            spec.task_template
                .placement
                .constraints
                .push(format!("node.id=={id}"));
        }
        Ok(self.storage_on(&[id]))
    }

    /// Pairs each new directory with each of these nodes.
    fn storage_on(&self, nodes: &[String]) -> Vec<(String, String)> {
        let mut pairs = Vec::new();
        for name in &self.created {
            pairs.extend(nodes.iter().map(|node| (name.clone(), node.clone())));
        }
        pairs
    }
}

/// Returns true for a volume mount that has replaced a bind mount.
fn is_translated(mount: &Mount) -> bool {
    mount
        .volume_options
        .as_ref()
        .is_some_and(|options| options.labels.contains_key(SOURCE_LABEL))
}

/// Keeps the node that a deployed service asks for, so that a redeployment finds nothing to change.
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

/// Rejects a path that no eligible node has, and a new directory that may already exist on an unreachable node.
fn check_sources(
    spec: &ServiceSpec,
    new: &BTreeSet<&str>,
    cluster: &Cluster,
) -> Result<(), PlacementError> {
    if spec.tasks_at_once().is_none_or(|tasks| tasks == 0) {
        return Ok(());
    }

    for mount in binds(spec) {
        let path = &mount.source;
        let eligible = cluster.eligible_nodes(spec);

        if new.contains(path.as_str())
            && let Some(node) = eligible
                .iter()
                .find(|node| cluster.has_path(node, path).is_none())
        {
            return Err(PlacementError::NodeUnreachable {
                path: path.clone(),
                service: spec.name.clone(),
                node: node.description.hostname.clone(),
            });
        }

        let all_lack_it = !eligible.is_empty()
            && eligible
                .iter()
                .all(|node| cluster.has_path(node, path) == Some(false));
        if all_lack_it && let Some(node) = cluster.nodes_with(path).first() {
            return Err(PlacementError::NodeExcluded {
                path: path.clone(),
                service: spec.name.clone(),
                node: node.description.hostname.clone(),
            });
        }

        let is_deployed = running_mount(cluster, &spec.name, &mount.target).is_some();
        if all_lack_it && is_runtime_path(path) && !creates_source(&mount) && !is_deployed {
            return Err(PlacementError::PathMissing {
                path: path.clone(),
                service: spec.name.clone(),
            });
        }
    }
    Ok(())
}

fn pinned_node<'a>(spec: &ServiceSpec, cluster: &'a Cluster) -> Option<&'a String> {
    cluster.spec(&spec.name)?.labels.get(PINNED_LABEL)
}

/// Returns the paths that tie a service to one node.
fn pinned_paths(spec: &ServiceSpec, cluster: &Cluster) -> Vec<String> {
    if spec.tasks_at_once().is_none() {
        return Vec::new();
    }

    let mounts = spec.task_template.container_spec.mounts.iter();
    mounts
        .filter(|mount| mount.kind == MountKind::Bind && ties_to_one_node(mount, spec, cluster))
        .map(|mount| clean_path(&mount.source))
        .collect()
}

/// Returns true if a bind mount requires its service to be pinned. A mount that was deployed without a pin gets none,
/// as that would replace its tasks.
fn ties_to_one_node(bind: &Mount, spec: &ServiceSpec, cluster: &Cluster) -> bool {
    if creates_source(bind) {
        return true;
    }
    if bind.read_only {
        return false;
    }

    let path = clean_path(&bind.source);
    let eligible = cluster.eligible_nodes(spec);
    let mut with_path = 0;
    let mut without_path = 0;
    for node in &eligible {
        match cluster.has_path(node, &path) {
            Some(true) => with_path += 1,
            Some(false) => without_path += 1,
            None => {}
        }
    }
    if without_path == 0 {
        return false;
    }

    let is_deployed = running_mount(cluster, &spec.name, &bind.target)
        .is_some_and(|old| old.source == bind.source);
    if is_deployed {
        pinned_node(spec, cluster).is_some()
    } else {
        // The data is on one node only if exactly one has the path, and all others have reported that they lack it.
        with_path == 1 && without_path + 1 == eligible.len()
    }
}

/// Returns the volumes and outermost pinned directories through which a service shares files with others.
fn shared_storage(spec: &ServiceSpec, directories: &BTreeSet<String>) -> Vec<String> {
    let mut names = Vec::new();
    if spec.tasks_at_once().is_some() {
        for mount in binds(spec) {
            let paths = [&*mount.source].into_iter().chain(parents(&mount.source));
            let outermost = paths.filter_map(|path| directories.get(path)).last();
            names.extend(outermost.cloned());
        }
    }

    if spec.shares_volumes() {
        names.extend(spec.common_mounts().map(|mount| mount.source.clone()));
    }
    names
}

/// Returns the connected components of services, given the storage that each one uses.
fn connected_components(storage: Vec<Vec<String>>) -> Vec<Vec<usize>> {
    let mut users: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (index, names) in storage.iter().enumerate() {
        for name in names {
            users.entry(name).or_default().push(index);
        }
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

/// Returns the nodes on which all services of a group may run, and that have the group's existing storage.
/// `directories` are those that tie the group to one node.
fn narrow(
    specs: &[&ServiceSpec],
    new: &BTreeSet<&str>,
    directories: &BTreeSet<String>,
    cluster: &Cluster,
) -> Result<Nodes, PlacementError> {
    let names = Vec::from_iter(specs.iter().map(|spec| &*spec.name)).join(", ");
    let binds = specs.iter().flat_map(|spec| binds(spec));
    let paths: BTreeSet<String> = binds.map(|mount| mount.source).collect();

    let mut candidates = nodes_with_volumes(specs, cluster);
    // A node that did not respond may have a path, so it is not ruled out. A path is lost if no node that did has it.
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

    // Pinned services stay on their node, even while it does not respond. They are only free to move if they have no
    // volumes, and never created their directories there.
    let pinned = specs.iter().find_map(|spec| pinned_node(spec, cluster));
    let previous = candidates
        .iter()
        .copied()
        .find(|node| Some(&node.id) == pinned);
    if let Some(node) = previous {
        let has_volumes = specs
            .iter()
            .any(|spec| spec.common_mounts().next().is_some());
        let may_have_directory = directories
            .iter()
            .any(|path| cluster.has_path(node, path) != Some(false));
        if has_volumes || may_have_directory {
            return Ok(Nodes::Bound(node.id.clone()));
        }
    } else if let Some(path) = lost {
        return Err(PlacementError::DirectoryLost {
            services: names,
            path: path.clone(),
        });
    }

    // Services only move to a node that has responded, or start on one.
    candidates.retain(|node| cluster.paths.contains_key(&node.id));
    candidates.sort_by_key(|node| &node.description.hostname);
    let mut ranked: BTreeMap<Preference, Vec<String>> = BTreeMap::new();
    for node in &candidates {
        let preference = Preference::new(node, specs, &paths, cluster);
        ranked.entry(preference).or_default().push(node.id.clone());
    }

    match candidates[..] {
        [] => Err(PlacementError::NoCommonNode { services: names }),
        [node] => Ok(Nodes::Bound(node.id.clone())),
        _ => Ok(Nodes::Candidates(ranked.into_values().collect())),
    }
}

/// Returns the nodes that are eligible for all services, and that have their existing volumes or did not respond.
fn nodes_with_volumes<'a>(specs: &[&ServiceSpec], cluster: &'a Cluster) -> Vec<&'a Node> {
    let mut nodes: Vec<&Node> = cluster.nodes.iter().collect();
    for spec in specs {
        let eligible = cluster.eligible_nodes(spec);
        nodes.retain(|node| eligible.iter().any(|other| other.id == node.id));

        for holders in spec
            .common_mounts()
            .filter_map(|mount| cluster.volumes.get(&mount.source))
        {
            nodes
                .retain(|node| holders.contains(&node.id) || !cluster.paths.contains_key(&node.id));
        }
    }
    nodes
}

/// The rank of a node by criteria that the scheduler does not know. Lower is better, and earlier fields weigh more.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    is_unavailable: bool,
    is_not_pinned: bool,
    is_not_requested: bool,
    /// The node that has most of a path's parents is the one on which a disk for it is mounted.
    missing_parents: usize,
    has_no_task: bool,
}

impl Preference {
    fn new(
        node: &Node,
        specs: &[&ServiceSpec],
        paths: &BTreeSet<String>,
        cluster: &Cluster,
    ) -> Self {
        let mut requested = specs.iter().filter_map(|spec| spec.requested_node());
        let statuses = paths
            .iter()
            .filter_map(|path| cluster.paths.get(&node.id)?.get(path));

        Self {
            is_unavailable: !is_available(node),
            is_not_pinned: specs
                .iter()
                .all(|spec| pinned_node(spec, cluster) != Some(&node.id)),
            is_not_requested: !requested
                .any(|name| name == node.id || name == node.description.hostname),
            missing_parents: statuses.map(|status| status.missing_components).sum(),
            has_no_task: !specs.iter().any(|spec| runs_on(spec, node, cluster)),
        }
    }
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
