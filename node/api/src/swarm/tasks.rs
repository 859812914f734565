//! `/tasks`: lists and inspects tasks, and routes logs, exec, attach and copy requests for them.

use std::collections::BTreeMap;

use axum::extract::{Path, Query, State};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use shoal_control::scheduling::orchestrator::Desired;
use shoal_protocol::ServiceId;

use crate::server::body_limit;
use crate::server::filters::Filters;
use crate::server::query::is_true;
use crate::snapshot::{ServiceView, SnapshotQuery, TaskSelector, TaskView};
use crate::{Api, ApiError, local, logs, render};

mod archive;
mod attach;
mod exec;
mod port_forward;
mod proxy;

/// Returns the routes below `/tasks`.
pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/tasks", get(list))
        .route("/tasks/{id}", get(inspect))
        .route("/tasks/{id}/logs", get(logs::task_logs))
        .route(
            "/tasks/{id}/exec",
            body_limit::at_most(local::exec::BODY_BYTES_MAX, post(exec::create)),
        )
        .route("/tasks/{id}/exec/{exec}/start", post(exec::start))
        .route("/tasks/{id}/exec/{exec}/resize", post(exec::resize))
        .route("/tasks/{id}/exec/{exec}/json", get(exec::inspect))
        .route("/tasks/{id}/attach", post(attach::attach_or_resize))
        .route("/tasks/{id}/resize", post(attach::attach_or_resize))
        .route("/tasks/{id}/port-forward", post(port_forward::connect))
        .route("/tasks/{id}/archive", get(archive::copy).put(archive::copy))
}

/// The supported filter keys of listings. Docker's clients use `_up-to-date` while they wait for an update.
const FILTERS: [&str; 8] = [
    "_up-to-date",
    "desired-state",
    "id",
    "label",
    "name",
    "node",
    "runtime",
    "service",
];

#[derive(Debug, Deserialize)]
pub(super) struct ListQuery {
    filters: Option<String>,
}

/// `GET /tasks`.
pub(super) async fn list(
    State(api): State<Api>,
    Query(query): Query<ListQuery>,
) -> Result<Response, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &FILTERS)?;
    check_desired_states(&filters)?;

    let selection = SnapshotQuery {
        tasks: TaskSelector::Filtered {
            services: filters.values("service"),
            nodes: filters.values("node"),
        },
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(selection).await?;
    let services: BTreeMap<ServiceId, &ServiceView> = snapshot
        .services
        .iter()
        .map(|service| (service.id, service))
        .collect();

    let wants_current = filters.any("_up-to-date", |value| is_true(Some(value)));
    let checks_current = !filters.values("_up-to-date").is_empty();
    let desired: BTreeMap<ServiceId, Desired> = if checks_current {
        services
            .values()
            .filter_map(|service| Some((service.id, Desired::parse(&service.object, None).ok()?)))
            .collect()
    } else {
        BTreeMap::new()
    };

    let matching = snapshot.tasks.iter().filter(|task| {
        let Some(service) = services.get(&task.service) else {
            return false;
        };
        matches_filters(task, service, &filters)
            && (!checks_current || is_current(task, &desired) == wants_current)
    });
    render::listing(&render::tasks(matching))
}

fn check_desired_states(filters: &Filters) -> Result<(), ApiError> {
    for state in filters.values("desired-state") {
        if !matches!(state.as_str(), "running" | "shutdown" | "accepted") {
            return Err(ApiError::invalid(format!(
                "invalid filter 'desired-state={state}'"
            )));
        }
    }
    Ok(())
}

/// Returns true if a task matches the desired state of its service. The planner replaces the tasks that do not.
fn is_current(task: &TaskView, desired: &BTreeMap<ServiceId, Desired>) -> bool {
    desired
        .get(&task.service)
        .is_some_and(|desired| desired.matches(&task.task))
}

fn matches_filters(task: &TaskView, service: &ServiceView, filters: &Filters) -> bool {
    filters.any("id", |id| task.task.id.to_string().starts_with(id))
        && filters.any("name", |name| {
            let full = format!("{}.{}.{}", service.spec.name, task.slot, task.task.id);
            full.starts_with(name) || task.task.id.to_string() == name
        })
        && filters.any("desired-state", |state| task.desired().name() == state)
        && filters.any("runtime", |runtime| runtime == "container")
        && filters.labels("label", &service.spec.labels)
}

/// `GET /tasks/{id}`.
pub(super) async fn inspect(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<impl serde::Serialize>, ApiError> {
    let (_, task) = api.task(&name).await?;
    Ok(Json(render::task(&task)))
}
