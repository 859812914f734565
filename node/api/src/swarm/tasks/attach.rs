//! `shoal attach` and `shoal run -it`: attaches to the container of a task on any node.
//!
//! The `shoal` client detects its detach keys itself, so these routes accept none.

use axum::extract::{Path, Request, State};
use axum::response::Response;
use shoal_protocol::TaskState;
use shoal_protocol::spec::validate::read_template;

use super::proxy;
use crate::local::containers::attach::{AttachQuery, OBSERVER_WRITE_TIMEOUT, attach, resize};
use crate::server::query::parse_query;
use crate::server::relay::WriteTimeout;
use crate::snapshot::TaskView;
use crate::{Api, ApiError};

/// `POST /tasks/{id}/attach` and `POST /tasks/{id}/resize`.
pub(super) async fn attach_or_resize(
    State(api): State<Api>,
    Path(task): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    proxy::dispatch(&api, &task, request, |name, task, request| {
        handle_locally(api.clone(), name, task, request)
    })
    .await
}

async fn handle_locally(
    api: Api,
    name: String,
    task: TaskView,
    mut request: Request,
) -> Result<Response, ApiError> {
    let template = task
        .task
        .template
        .json()
        .and_then(|json| read_template(json).ok());
    let is_awaited = template.is_some_and(|template| template.container_spec.awaits_client())
        && parse_query::<AttachQuery>(&request)?.options().from_start;
    if !is_awaited {
        request
            .extensions_mut()
            .insert(WriteTimeout(OBSERVER_WRITE_TIMEOUT));
    }

    // With Docker Engine, a container that awaits its client starts only after the attach. Exited containers are
    // excluded, as the engine would wait for their next start.
    let is_waiting =
        is_awaited && task.state() == TaskState::Starting && api.backend.engine().is_some();
    let container = match proxy::container_id(&task) {
        Some(container) if is_waiting || task.state() == TaskState::Running => container,
        Some(_) | None => return Err(proxy::not_running(&name, &task)),
    };

    let is_resize = request.uri().path().ends_with("/resize");
    match api.backend.engine() {
        Some(engine) => {
            let action = if is_resize { "resize" } else { "attach" };
            let path = format!("/containers/{container}/{action}");
            engine.forward(proxy::with_path(request, &path)?).await
        }
        None if is_resize => resize(State(api), Path(container), request).await,
        None => attach(State(api), Path(container), request).await,
    }
}
