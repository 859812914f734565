//! The calls about tasks, except those for their output and programs.

use std::collections::BTreeMap;

use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use shoal_control::orchestrator::Desired;
use shoal_protocol::ServiceId;

use crate::server::filters::Filters;
use crate::snapshot::{PickTasks, ServiceView, TaskView, Want};
use crate::{Api, ApiError, local, logs, render};

pub(crate) mod archive;
pub(crate) mod attach;
pub(crate) mod exec;
pub(crate) mod proxy;

/// Returns the routes below `/tasks`.
pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/tasks", get(list))
        .route("/tasks/{id}", get(inspect))
        .route("/tasks/{id}/logs", get(logs::of_task))
        .route("/tasks/{id}/exec", post(exec::create).layer(DefaultBodyLimit::max(local::exec::BODY_BYTES_MAX)))
        .route("/tasks/{id}/exec/{exec}/start", post(exec::start))
        .route("/tasks/{id}/exec/{exec}/resize", post(exec::resize))
        .route("/tasks/{id}/exec/{exec}/json", get(exec::inspect))
        .route("/tasks/{id}/attach", post(attach::of_task))
        .route("/tasks/{id}/resize", post(attach::of_task))
        .route("/tasks/{id}/archive", get(archive::of_task).put(archive::of_task))
}

/// The supported filter keys of listings. Docker's clients use `_up-to-date` while they wait for an update.
const FILTERS: [&str; 8] = ["_up-to-date", "desired-state", "id", "label", "name", "node", "runtime", "service"];

#[derive(Debug, Deserialize)]
pub(crate) struct ListQuery {
    filters: Option<String>,
}

/// `GET /tasks`.
pub(crate) async fn list(State(api): State<Api>, Query(query): Query<ListQuery>) -> Result<Response, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &FILTERS)?;
    let states = filters.values("desired-state");
    if let Some(state) = states.iter().find(|state| !matches!(state.as_str(), "running" | "shutdown" | "accepted")) {
        return Err(ApiError::invalid(format!("invalid filter 'desired-state={state}'")));
    }
    let tasks = PickTasks::Of { services: filters.values("service"), nodes: filters.values("node") };
    let snapshot = api.backend.snapshot(Want { tasks, ..Want::default() }).await?;
    let services: BTreeMap<ServiceId, &ServiceView> =
        snapshot.services.iter().map(|service| (service.id, service)).collect();
    let wants_current = filters.any("_up-to-date", |value| crate::server::query::is_on(Some(value)));
    let checks_current = !filters.values("_up-to-date").is_empty();
    // The planner replaces the tasks that do not match.
    let desired = services.values().filter(|_| checks_current);
    let desired: BTreeMap<ServiceId, Desired> =
        desired.filter_map(|service| Some((service.id, Desired::now(&service.object, None).ok()?))).collect();
    let is_current = |task: &TaskView| desired.get(&task.service).is_some_and(|desired| desired.matches(&task.task));
    let fitting = snapshot.tasks.iter().filter(|task| {
        let Some(service) = services.get(&task.service) else { return false };
        fits(task, service, &filters) && (!checks_current || is_current(task) == wants_current)
    });
    render::listing(&render::tasks(fitting))
}

fn fits(task: &TaskView, service: &ServiceView, filters: &Filters) -> bool {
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
pub(crate) async fn inspect(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<impl serde::Serialize>, ApiError> {
    let (_, task) = api.task(&name).await?;
    Ok(Json(render::task(&task)))
}
