//! `docker ps`: lists and filters the containers of this node.

use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;
use serde_json::Value;
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState, Inventory};
use shoal_protocol::WallTime;
use shoal_protocol::json::variant_name;

use super::find;
use crate::server::filters::Filters;
use crate::server::query::is_true;
use crate::{Api, ApiError, render};

/// The supported keys of `filters` in container listings.
const FILTERS: [&str; 12] = [
    "ancestor", "before", "exited", "health", "id", "is-task", "label", "name", "network", "since",
    "status", "volume",
];
/// Docker's container states. Containers here only have five of them.
const STATES: [&str; 7] = [
    "created",
    "dead",
    "exited",
    "paused",
    "removing",
    "restarting",
    "running",
];

#[derive(Debug, Deserialize)]
pub(crate) struct ListQuery {
    all: Option<String>,
    limit: Option<i64>,
    size: Option<String>,
    filters: Option<String>,
}

/// `GET /containers/json`.
pub(crate) async fn list(
    State(api): State<Api>,
    Query(query): Query<ListQuery>,
) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &FILTERS)?;
    validate_filters(&filters)?;
    let limit = query
        .limit
        .and_then(|limit| usize::try_from(limit).ok())
        .filter(|limit| *limit > 0);
    // As with Docker, `limit` and a status filter also list containers that are not running.
    let all =
        is_true(query.all.as_deref()) || limit.is_some() || !filters.values("status").is_empty();

    let inventory = api.backend.inventory().await?;
    let ancestors = ancestors(inventory.as_ref(), &filters).await?;
    let mut containers = inventory.containers(is_true(query.size.as_deref())).await?;
    let before = creation_times(&containers, &filters.values("before"))?;
    let since = creation_times(&containers, &filters.values("since"))?;

    containers.retain(|container| {
        (all || is_active(container))
            && before.iter().all(|time| container.created < *time)
            && since.iter().all(|time| container.created > *time)
            && matches_filters(container, &filters)
            && ancestors
                .as_ref()
                .is_none_or(|images| images.contains(&container.image_id))
    });
    sort_newest_first(&mut containers);
    containers.truncate(limit.unwrap_or(usize::MAX));

    let now = api.backend.now();
    let summaries = containers
        .iter()
        .map(|container| render::container_summary(container, now));
    Ok(Json(summaries.collect()))
}

/// Returns the creation times of the named containers. Fails for an unknown or ambiguous name.
fn creation_times(
    containers: &[ContainerInfo],
    names: &[String],
) -> Result<Vec<WallTime>, ApiError> {
    names
        .iter()
        .map(|name| Ok(find(containers.to_vec(), name)?.created))
        .collect()
}

/// Returns true if a container is listed without `--all`.
fn is_active(container: &ContainerInfo) -> bool {
    matches!(
        render::container_state(container),
        "running" | "paused" | "restarting"
    )
}

/// Sorts containers as Docker lists them: newest first.
pub(crate) fn sort_newest_first(containers: &mut [ContainerInfo]) {
    containers.sort_by(|one, other| {
        other
            .created
            .cmp(&one.created)
            .then_with(|| one.id.cmp(&other.id))
    });
}

/// Rejects filter values that no container can match.
fn validate_filters(filters: &Filters) -> Result<(), ApiError> {
    for state in filters.values("status") {
        if !STATES.contains(&state.as_str()) {
            return Err(invalid_filter("status", &state));
        }
    }

    for code in filters.values("exited") {
        if code.parse::<i32>().is_err() {
            return Err(invalid_filter("exited", &code));
        }
    }
    Ok(())
}

fn invalid_filter(key: &str, value: &str) -> ApiError {
    ApiError::invalid(format!("invalid filter '{key}={value}'"))
}

/// Returns the IDs of the images that the `ancestor` filter allows; `None` without that filter.
async fn ancestors(
    inventory: &dyn Inventory,
    filters: &Filters,
) -> Result<Option<Vec<String>>, ApiError> {
    let wanted = filters.values("ancestor");
    if wanted.is_empty() {
        return Ok(None);
    }

    let mut images = Vec::new();
    for image in wanted {
        match inventory.image(&image).await {
            Ok(image) => images.push(image.info.id),
            // Containers survive the removal of their image's name, but after that the name cannot be matched to them.
            Err(shoal_containers::driver::DriverError::NoSuchImage { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Some(images))
}

fn matches_filters(container: &ContainerInfo, filters: &Filters) -> bool {
    let exit_code = match container.state {
        ContainerState::Exited { code, .. } => Some(code.to_string()),
        ContainerState::Created | ContainerState::Running { .. } => None,
    };
    let is_task = container.standalone.is_none();

    filters.any("id", |id| container.id.starts_with(id))
        && matches_name(container, filters)
        && filters.any("status", |state| {
            state == render::container_state(container)
        })
        && filters.any("exited", |wanted| exit_code.as_deref() == Some(wanted))
        && filters.any("is-task", |wanted| is_true(Some(wanted)) == is_task)
        && filters.any("health", |wanted| has_health(container, wanted))
        && filters.any("network", |wanted| is_in_network(container, wanted))
        && filters.any("volume", |wanted| has_mount(container, wanted))
        && filters.labels("label", &container.plan.spec.labels)
}

fn matches_name(container: &ContainerInfo, filters: &Filters) -> bool {
    // Docker's container names begin with a slash, which users may leave out.
    let name = &container.plan.name;
    filters.matches("name", name) || filters.matches("name", &format!("/{name}"))
}

fn has_health(container: &ContainerInfo, status: &str) -> bool {
    match &container.health {
        Some(health) => variant_name(&health.status) == status,
        None => status == "none",
    }
}

fn is_in_network(container: &ContainerInfo, network: &str) -> bool {
    let networks = render::container_networks(container);
    networks.iter().any(|(name, settings)| {
        let id = settings["NetworkID"].as_str();
        name == network || id.is_some_and(|id| id.starts_with(network))
    })
}

fn has_mount(container: &ContainerInfo, source_or_target: &str) -> bool {
    let mounts = &container.plan.spec.mounts;
    mounts
        .iter()
        .any(|mount| mount.source == source_or_target || mount.target == source_or_target)
}
