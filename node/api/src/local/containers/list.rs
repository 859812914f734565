//! `docker ps`: lists and filters the containers of this node.

use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;
use serde_json::Value;
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState, Inventory};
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
    let inventory = api.backend.inventory().await?;
    let limit = query
        .limit
        .and_then(|limit| usize::try_from(limit).ok())
        .filter(|limit| *limit > 0);
    // As with Docker, `limit` and a filter for states include containers that do not run.
    let all =
        is_true(query.all.as_deref()) || limit.is_some() || !filters.values("status").is_empty();
    let ancestors = ancestors(inventory.as_ref(), &filters).await?;
    let mut found = inventory.containers(is_true(query.size.as_deref())).await?;
    let created = |key| {
        filters
            .values(key)
            .iter()
            .map(|name| Ok(find(found.clone(), name)?.created))
            .collect()
    };
    let before: Result<Vec<_>, ApiError> = created("before");
    let since: Result<Vec<_>, ApiError> = created("since");
    let before = before?;
    let since = since?;
    found.retain(|container| {
        (all || matches!(
            render::container_state(container),
            "running" | "paused" | "restarting"
        )) && before.iter().all(|time| container.created < *time)
            && since.iter().all(|time| container.created > *time)
            && matches_filters(container, &filters)
            && ancestors
                .as_ref()
                .is_none_or(|images| images.contains(&container.image_id))
    });
    sort_newest_first(&mut found);
    found.truncate(limit.unwrap_or(usize::MAX));
    let now = api.backend.now();
    Ok(Json(
        found
            .iter()
            .map(|container| render::container_summary(container, now))
            .collect(),
    ))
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

/// Refuses filter values that no container can match.
fn validate_filters(filters: &Filters) -> Result<(), ApiError> {
    let invalid =
        |key: &str, value: &str| ApiError::invalid(format!("invalid filter '{key}={value}'"));
    let states = filters.values("status");
    if let Some(state) = states
        .iter()
        .find(|state| !STATES.contains(&state.as_str()))
    {
        return Err(invalid("status", state));
    }
    if let Some(code) = filters
        .values("exited")
        .iter()
        .find(|code| code.parse::<i32>().is_err())
    {
        return Err(invalid("exited", code));
    }
    Ok(())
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
    let code = match container.state {
        ContainerState::Exited { code, .. } => Some(code.to_string()),
        ContainerState::Created | ContainerState::Running { .. } => None,
    };
    filters.any("id", |id| container.id.starts_with(id))
        // Docker's container names begin with a slash, which users may leave out.
        && [&container.plan.name, &format!("/{}", container.plan.name)].iter().any(|name| filters.matches("name", name))
        && filters.any("status", |state| state == render::container_state(container))
        && filters.any("exited", |wanted| code.as_deref() == Some(wanted))
        && filters.any("is-task", |wanted| is_true(Some(wanted)) == container.standalone.is_none())
        && filters.any("health", |wanted| container.health.as_ref().map_or("none".to_owned(), |health| variant_name(&health.status)) == wanted)
        && filters.any("network", |wanted| is_in_network(container, wanted))
        && filters.any("volume", |wanted| container.plan.spec.mounts.iter().any(|mount| mount.source == wanted || mount.target == wanted))
        && filters.labels("label", &container.plan.spec.labels)
}

fn is_in_network(container: &ContainerInfo, network: &str) -> bool {
    let is_match = |(name, settings): (&String, &Value)| {
        name == network
            || settings["NetworkID"]
                .as_str()
                .is_some_and(|id| id.starts_with(network))
    };
    render::container_networks(container).iter().any(is_match)
}
