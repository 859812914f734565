//! A snapshot of the cluster's state, from which a command is planned.

use std::collections::{BTreeMap, BTreeSet};

use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::docker_api::{
    File, KnownVolume, Network, Node, NodeVolumes, PathStatus, Service, ServiceState, Task,
};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::{Kind, Level, TaskState};
use shoal_release::StackState;

/// The parts of the cluster's state that a plan depends on.
#[derive(Debug, Default)]
pub struct Cluster {
    /// The services of all stacks by name, with the images that their tags were resolved to.
    pub services: BTreeMap<String, Service>,
    /// The tasks of the stack by service ID.
    pub tasks: BTreeMap<String, Vec<Task>>,
    /// What the cluster says about the services of the stack, by name.
    pub states: BTreeMap<String, ServiceState>,
    /// The record of the stack. It is read first, so that a submission notices if the rest was out of date.
    pub record: StackState,
    /// The networks that span the cluster, by name.
    pub networks: BTreeMap<String, Network>,
    /// All secrets, and the configs that the stack owns or names, by kind and name.
    pub files: BTreeMap<(Kind, String), File>,
    pub nodes: Vec<Node>,
    pub level: Level,
    /// The IDs of the nodes that have each volume, including nodes that are down or removed.
    pub volumes: BTreeMap<String, BTreeSet<String>>,
    /// The volumes that the cluster has on record.
    pub known_volumes: Vec<KnownVolume>,
    /// The sources of bind mounts by node ID. A node that did not respond has no entry.
    pub paths: BTreeMap<String, BTreeMap<String, PathStatus>>,
    /// By service name, the IDs of the nodes that the scheduler finds eligible for the spec in the file.
    pub eligible: BTreeMap<String, Vec<String>>,
    /// The IDs of the secrets and configs that already have the data which is about to be deployed.
    pub unchanged_files: BTreeSet<String>,
    /// The IDs of those that the daemon is going to drop, to free space for the deployment.
    pub dropped_files: BTreeSet<String>,
    /// The `USER` of images by their references, for those that the daemon's node has and that the plan asks about.
    pub image_users: BTreeMap<String, String>,
    /// The names of the services whose tag now resolves to another image.
    pub new_images: BTreeSet<String>,
    /// The names of the services whose stored login works, while that of the client does not.
    pub kept_logins: BTreeSet<String>,
}

impl Cluster {
    /// Records the volumes that nodes have listed. For all other nodes, the cluster's records are used.
    pub fn set_volumes(&mut self, nodes: &[NodeVolumes]) {
        let responded: Vec<&NodeVolumes> =
            nodes.iter().filter(|node| node.error.is_empty()).collect();
        for node in &responded {
            for volume in &node.volumes {
                let holders = self.volumes.entry(volume.name.clone()).or_default();
                holders.insert(node.id.clone());
            }
        }

        for volume in &self.known_volumes {
            if responded.iter().all(|node| node.id != volume.node_id) {
                let holders = self.volumes.entry(volume.name.clone()).or_default();
                holders.insert(volume.node_id.clone());
            }
        }
    }

    /// Returns the volumes that a deployed service mounts.
    pub fn volumes_mounted_by<'a>(
        &'a self,
        service: &'a str,
    ) -> impl Iterator<Item = &'a KnownVolume> {
        let volumes = self.known_volumes.iter();
        volumes.filter(move |volume| volume.mounted_by.iter().any(|name| name == service))
    }

    /// Returns the services of a stack.
    pub fn services_of<'a>(&'a self, stack: &str) -> impl Iterator<Item = &'a Service> {
        self.services
            .values()
            .filter(move |service| belongs(&service.spec.labels, stack))
    }

    /// Returns the tasks of a service that have terminated and have no successor.
    pub fn final_tasks(&self, service: &Service) -> impl Iterator<Item = &Task> {
        // A task that has outlived its successor counts as the newest of its slot.
        let mut tasks = Vec::from_iter(self.tasks.get(&service.id).into_iter().flatten());
        tasks.sort_by_key(|task| (task.desired_state <= TaskState::Running, &task.created_at));
        let newest = BTreeMap::from_iter(tasks.into_iter().map(|task| {
            (
                (task.slot, task.slot.is_none().then_some(&task.node_id)),
                task,
            )
        }));

        newest.into_values().filter(|task| {
            task.desired_state == TaskState::Shutdown && task.status.state.is_terminal()
        })
    }

    /// Returns true if a service of the stack runs, with no update in progress and no crash.
    pub fn is_steady(&self, name: &str) -> bool {
        self.states.get(name).is_some_and(shoal_release::is_steady)
    }

    /// Returns the current spec of a service.
    pub fn spec(&self, name: &str) -> Option<&ServiceSpec> {
        self.services.get(name).map(|service| &service.spec)
    }

    pub fn file(&self, kind: Kind, name: &str) -> Option<&File> {
        self.files.get(&(kind, name.to_owned()))
    }

    /// Finds a network by its name or ID.
    pub fn network(&self, name: &str) -> Option<&Network> {
        self.networks
            .get(name)
            .or_else(|| self.networks.values().find(|network| network.id == name))
    }

    /// Reports whether a node has a path; `None` if the node did not respond.
    pub fn has_path(&self, node: &Node, path: &str) -> Option<bool> {
        Some(self.paths.get(&node.id)?.get(path)?.missing_components == 0)
    }

    /// Returns the nodes that are known to have a path.
    pub fn nodes_with(&self, path: &str) -> Vec<&Node> {
        self.nodes
            .iter()
            .filter(|node| self.has_path(node, path) == Some(true))
            .collect()
    }

    /// Returns the nodes on which a service may run, whether they are up or not.
    pub fn eligible_nodes(&self, spec: &ServiceSpec) -> Vec<&Node> {
        let ids = self.eligible.get(&spec.name);
        let nodes = self.nodes.iter();
        nodes
            .filter(|node| ids.is_none_or(|ids| ids.contains(&node.id)))
            .collect()
    }
}

/// Returns true for the labels of an object that belongs to a stack.
pub fn belongs(labels: &BTreeMap<String, String>, name: &str) -> bool {
    labels
        .get(NAMESPACE_LABEL)
        .is_some_and(|stack| stack == name)
}
