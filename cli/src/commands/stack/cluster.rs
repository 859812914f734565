//! A snapshot of the cluster's state, from which a deployment is planned. Reading it changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_compose::Stack;
use shoal_protocol::docker_api::{
    File, KnownVolume, Network, Node, NodeChoice, NodePaths, NodeRequest, NodeVolumes, PathStatus,
    PlanRequest, PlanReview, ReleaseStatus, Service, ServiceState, Task,
};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::{Kind, Level, TaskState};

use super::{belongs, of_stack, releases};
use crate::client::{Client, escape};
use crate::commands::cluster::upgrade;
use crate::commands::tasks::slot_name;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::progress::observer::{Observer, Scope};

/// Upper bound on the names in the filter of one request. More names take more requests.
const NAMES_PER_REQUEST_MAX: usize = 64;

/// The parts of the cluster's state that a plan depends on.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    /// The services of all stacks by name, with the images that their tags were resolved to.
    pub(super) services: BTreeMap<String, Service>,
    /// The tasks of the stack by service ID.
    pub(super) tasks: BTreeMap<String, Vec<Task>>,
    /// What the cluster says about the services of the stack, by name.
    pub(super) states: BTreeMap<String, ServiceState>,
    /// The last releases of the stack that the cluster has carried out, the oldest first.
    pub(super) releases: Vec<ReleaseStatus>,
    /// The networks that span the cluster, by name.
    pub(super) networks: BTreeMap<String, Network>,
    /// All secrets, and the configs that the stack owns or names, by kind and name.
    pub(super) files: BTreeMap<(Kind, String), File>,
    pub(super) nodes: Vec<Node>,
    pub(super) level: Level,
    /// The IDs of the nodes that have each volume, including nodes that are down or removed.
    pub(super) volumes: BTreeMap<String, BTreeSet<String>>,
    /// The volumes that the cluster has on record.
    pub(super) known_volumes: Vec<KnownVolume>,
    /// The sources of bind mounts by node ID. A node that did not respond has no entry.
    pub(super) paths: BTreeMap<String, BTreeMap<String, PathStatus>>,
    /// By service name, the IDs of the nodes that the scheduler finds eligible for the spec in the file.
    pub(super) eligible: BTreeMap<String, Vec<String>>,
    /// The IDs of the secrets and configs that already have the data which is about to be deployed.
    pub(super) unchanged_files: BTreeSet<String>,
    /// The IDs of those that the daemon is going to drop, to make room for the deployment.
    pub(super) dropped_files: BTreeSet<String>,
    /// The `USER` of images by their references, for those that the daemon's node has and that the plan asks about.
    pub(super) image_users: BTreeMap<String, String>,
    /// The names of the services whose tag now resolves to another image.
    pub(super) new_images: BTreeSet<String>,
    /// The names of the services whose stored login works, while that of the client does not.
    pub(super) kept_logins: BTreeSet<String>,
}

impl Cluster {
    /// Reads services, networks, nodes and secrets, and the tasks and configs of a stack.
    pub(super) async fn read(client: &Client, stack: &str) -> Result<Self, CliError> {
        let level = upgrade::read_level(client).await?;
        let own = query(&[of_stack(stack)]);
        let services: Vec<Service> = client.get("/services?resolvedImages=true").await?;
        let mut networks: Vec<Network> = client.get("/networks").await?;
        networks.retain(|network| network.scope == "swarm");

        let mut cluster = Self {
            services: services
                .into_iter()
                .map(|service| (service.spec.name.clone(), service))
                .collect(),
            networks: networks
                .into_iter()
                .map(|network| (network.name.clone(), network))
                .collect(),
            nodes: client.get("/nodes").await?,
            level,
            known_volumes: client.get("/shoal/data").await?,
            ..Self::default()
        };

        for task in client.get::<Vec<Task>>(&format!("/tasks?{own}")).await? {
            cluster
                .tasks
                .entry(task.service_id.clone())
                .or_default()
                .push(task);
        }

        let observer = Observer::new(client, Scope::Stack(stack));
        for state in observer.read().await?.services {
            cluster.states.insert(state.spec.name.clone(), state);
        }

        cluster.read_files(client, Kind::Secret, "").await?;
        cluster.read_files(client, Kind::Config, &own).await?;
        cluster.releases = releases::read(client, stack).await?.releases;
        Ok(cluster)
    }

    /// Reads nothing but the configs of a stack.
    pub(super) async fn read_own_configs(client: &Client, stack: &str) -> Result<Self, CliError> {
        let mut cluster = Self::default();
        cluster
            .read_files(client, Kind::Config, &query(&[of_stack(stack)]))
            .await?;
        Ok(cluster)
    }

    /// Adds the configs whose names start with one of these. Listing all configs would transfer all their data.
    pub(super) async fn read_configs(
        &mut self,
        client: &Client,
        names: BTreeSet<&str>,
    ) -> Result<(), CliError> {
        let filters: Vec<Filter> = names.iter().map(|name| Filter::new("name", name)).collect();
        for filters in filters.chunks(NAMES_PER_REQUEST_MAX) {
            self.read_files(client, Kind::Config, &query(filters))
                .await?;
        }
        Ok(())
    }

    /// Adds the users of the images whose containers get a file without an owner. An image that the daemon's node cannot
    /// show, whatever the cause, stays unknown, and the plan asks for the owner.
    pub(super) async fn read_image_users(&mut self, client: &Client, stack: &Stack) {
        for service in &stack.services {
            let container = &service.spec.task_template.container_spec;
            let mut files = container.files().filter_map(|reference| reference.file);
            if !container.user.is_empty() || !files.any(|file| file.uid.is_empty()) {
                continue;
            }

            let path = format!("/images/{}/json", container.image);
            if let Ok(image) = client.get::<Value>(&path).await {
                let user = image["Config"]["User"].as_str().unwrap_or_default();
                self.image_users
                    .insert(container.image.clone(), user.to_owned());
            }
        }
    }

    async fn read_files(
        &mut self,
        client: &Client,
        kind: Kind,
        query: &str,
    ) -> Result<(), CliError> {
        let files: Vec<File> = client.get(&format!("/{}s?{query}", kind.name())).await?;
        self.files.extend(
            files
                .into_iter()
                .map(|file| ((kind, file.spec.name.clone()), file)),
        );
        Ok(())
    }

    /// Asks the nodes which volumes they have.
    pub(super) async fn read_volumes(&mut self, client: &Client) -> Result<(), CliError> {
        let nodes: Vec<NodeVolumes> = client.get("/shoal/volumes").await?;
        self.set_volumes(&nodes);
        Ok(())
    }

    /// Records the volumes that nodes have listed. For all other nodes, the cluster's records are used.
    pub(super) fn set_volumes(&mut self, nodes: &[NodeVolumes]) {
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

    /// Asks the nodes which of these paths they have.
    pub(super) async fn read_paths(
        &mut self,
        client: &Client,
        paths: &[String],
    ) -> Result<(), CliError> {
        for paths in paths.chunks(NodePaths::PATHS_MAX) {
            let query = escape(&json!(paths).to_string());
            let nodes: Vec<NodePaths> = client.get(&format!("/shoal/paths?paths={query}")).await?;
            for node in nodes {
                self.paths.entry(node.id).or_default().extend(node.paths);
            }
        }

        // A node that missed one of the requests counts as not having responded at all.
        self.paths
            .retain(|_, reported| reported.len() == paths.len());
        Ok(())
    }

    /// Asks the scheduler on which nodes each service may run.
    pub(super) async fn read_eligible(
        &mut self,
        client: &Client,
        specs: Vec<&ServiceSpec>,
    ) -> Result<(), CliError> {
        let mut requests = Vec::new();
        for spec in &specs {
            requests.push(NodeRequest {
                services: vec![(*spec).clone()],
                candidates: Vec::new(),
            });
        }

        for (spec, choice) in specs.iter().zip(choose_nodes(client, &requests).await?) {
            self.eligible.insert(spec.name.clone(), choice.eligible);
        }
        Ok(())
    }

    /// Returns the volumes that a deployed service mounts.
    pub(super) fn volumes_mounted_by<'a>(
        &'a self,
        service: &'a str,
    ) -> impl Iterator<Item = &'a KnownVolume> {
        let volumes = self.known_volumes.iter();
        volumes.filter(move |volume| volume.mounted_by.iter().any(|name| name == service))
    }

    /// Returns the services of a stack.
    pub(super) fn services_of<'a>(&'a self, stack: &str) -> impl Iterator<Item = &'a Service> {
        self.services
            .values()
            .filter(move |service| belongs(&service.spec.labels, stack))
    }

    /// Returns the tasks of a service that have terminated and have no successor.
    pub(super) fn final_tasks(&self, service: &Service) -> impl Iterator<Item = &Task> {
        // A task that has outlived its successor counts as the newest of its slot.
        let mut tasks = Vec::from_iter(self.tasks.get(&service.id).into_iter().flatten());
        tasks.sort_by_key(|task| (task.desired_state <= TaskState::Running, &task.created_at));
        let newest = BTreeMap::from_iter(tasks.into_iter().map(|task| (slot_name(task), task)));

        newest.into_values().filter(|task| {
            task.desired_state == TaskState::Shutdown && task.status.state.is_terminal()
        })
    }

    /// Returns true if a service of the stack runs, with no update in progress and no crash.
    pub(super) fn is_steady(&self, name: &str) -> bool {
        self.states.get(name).is_some_and(shoal_release::is_steady)
    }

    /// Returns the current spec of a service.
    pub(super) fn spec(&self, name: &str) -> Option<&ServiceSpec> {
        self.services.get(name).map(|service| &service.spec)
    }

    pub(super) fn file(&self, kind: Kind, name: &str) -> Option<&File> {
        self.files.get(&(kind, name.to_owned()))
    }

    /// Finds a network by its name or ID.
    pub(super) fn network(&self, name: &str) -> Option<&Network> {
        self.networks
            .get(name)
            .or_else(|| self.networks.values().find(|network| network.id == name))
    }

    /// Reports whether a node has a path; `None` if the node did not respond.
    pub(super) fn has_path(&self, node: &Node, path: &str) -> Option<bool> {
        Some(self.paths.get(&node.id)?.get(path)?.missing_components == 0)
    }

    /// Returns the nodes that are known to have a path.
    pub(super) fn nodes_with(&self, path: &str) -> Vec<&Node> {
        self.nodes
            .iter()
            .filter(|node| self.has_path(node, path) == Some(true))
            .collect()
    }

    /// Returns the nodes on which a service may run, whether they are up or not.
    pub(super) fn eligible_nodes(&self, spec: &ServiceSpec) -> Vec<&Node> {
        let ids = self.eligible.get(&spec.name);
        let nodes = self.nodes.iter();
        nodes
            .filter(|node| ids.is_none_or(|ids| ids.contains(&node.id)))
            .collect()
    }
}

/// Asks the scheduler for nodes.
pub(super) async fn choose_nodes(
    client: &Client,
    requests: &[NodeRequest],
) -> Result<Vec<NodeChoice>, CliError> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    client.post("/shoal/plan/nodes", &requests).await
}

/// Asks the daemon to check the writes of a deployment without making them.
pub(super) async fn review(client: &Client, request: &PlanRequest) -> Result<PlanReview, CliError> {
    client.post("/shoal/plan", request).await
}
