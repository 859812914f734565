//! Reads the [`Cluster`] from which a command is planned. That changes nothing.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_compose::Stack;
use shoal_plan::Cluster;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{
    File, Network, NodeChoice, NodePaths, NodeRequest, NodeVolumes, PlanRequest, PlanReview,
    Service, Task,
};
use shoal_protocol::spec::ServiceSpec;

use crate::client::{Client, escape};
use crate::commands::cluster::upgrade;
use crate::commands::stack::stages::project::of_stack;
use crate::commands::stack::stages::record;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::progress::observer::{Observer, Scope};

/// Upper bound on the names in the filter of one request. More names take more requests.
const NAMES_PER_REQUEST_MAX: usize = 64;

/// Reads services, networks, nodes and secrets, and the record, the tasks and the configs of a stack.
pub(crate) async fn read(client: &Client, stack: &str) -> Result<Cluster, CliError> {
    let level = upgrade::read_level(client).await?;
    let record = record::state(client, stack).await?;
    let own = query(&[of_stack(stack)]);
    let services: Vec<Service> = client.get("/services?resolvedImages=true").await?;
    let mut networks: Vec<Network> = client.get("/networks").await?;
    networks.retain(|network| network.scope == "swarm");

    let mut cluster = Cluster {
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
        record,
        known_volumes: client.get("/shoal/data").await?,
        ..Cluster::default()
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

    read_files(client, &mut cluster, Kind::Secret, "").await?;
    read_files(client, &mut cluster, Kind::Config, &own).await?;

    Ok(cluster)
}

/// Adds the configs whose names start with one of these. Listing all configs would transfer all their data.
pub(super) async fn read_configs(
    client: &Client,
    cluster: &mut Cluster,
    names: BTreeSet<&str>,
) -> Result<(), CliError> {
    let filters: Vec<Filter> = names.iter().map(|name| Filter::new("name", name)).collect();
    for filters in filters.chunks(NAMES_PER_REQUEST_MAX) {
        read_files(client, cluster, Kind::Config, &query(filters)).await?;
    }
    Ok(())
}

/// Adds the users of the images whose containers get a file without an owner. An image that the daemon's node cannot
/// show, whatever the cause, stays unknown, and the plan asks for the owner.
pub(super) async fn read_image_users(client: &Client, cluster: &mut Cluster, stack: &Stack) {
    for service in &stack.services {
        let container = &service.spec.task_template.container_spec;
        let mut files = container.files().filter_map(|reference| reference.file);
        if !container.user.is_empty() || !files.any(|file| file.uid.is_empty()) {
            continue;
        }

        let path = format!("/images/{}/json", container.image);
        if let Ok(image) = client.get::<Value>(&path).await {
            let user = image["Config"]["User"].as_str().unwrap_or_default();
            cluster
                .image_users
                .insert(container.image.clone(), user.to_owned());
        }
    }
}

async fn read_files(
    client: &Client,
    cluster: &mut Cluster,
    kind: Kind,
    query: &str,
) -> Result<(), CliError> {
    let files: Vec<File> = client.get(&format!("/{}s?{query}", kind.name())).await?;
    cluster.files.extend(
        files
            .into_iter()
            .map(|file| ((kind, file.spec.name.clone()), file)),
    );
    Ok(())
}

/// Asks the nodes which volumes they have.
pub(super) async fn read_volumes(client: &Client, cluster: &mut Cluster) -> Result<(), CliError> {
    let nodes: Vec<NodeVolumes> = client.get("/shoal/volumes").await?;
    cluster.set_volumes(&nodes);
    Ok(())
}

/// Asks the nodes which of these paths they have.
pub(super) async fn read_paths(
    client: &Client,
    cluster: &mut Cluster,
    paths: &[String],
) -> Result<(), CliError> {
    for paths in paths.chunks(NodePaths::PATHS_MAX) {
        let query = escape(&json!(paths).to_string());
        let nodes: Vec<NodePaths> = client.get(&format!("/shoal/paths?paths={query}")).await?;
        for node in nodes {
            cluster.paths.entry(node.id).or_default().extend(node.paths);
        }
    }

    // A node that missed one of the requests counts as not having responded at all.
    cluster
        .paths
        .retain(|_, reported| reported.len() == paths.len());
    Ok(())
}

/// Asks the scheduler on which nodes each service may run.
pub(super) async fn read_eligible(
    client: &Client,
    cluster: &mut Cluster,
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
        cluster.eligible.insert(spec.name.clone(), choice.eligible);
    }
    Ok(())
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
