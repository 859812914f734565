//! `shoal cp`: copies files into and out of the container of a task on any node.

use axum::extract::{Path, Request, State};
use axum::response::Response;

use super::proxy;
use crate::local::containers::files::archive;
use crate::snapshot::TaskView;
use crate::{Api, ApiError};

/// `HEAD`, `GET` and `PUT /tasks/{id}/archive`.
pub(super) async fn copy(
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
    request: Request,
) -> Result<Response, ApiError> {
    let container = proxy::container_id(&task).ok_or_else(|| proxy::not_running(&name, &task))?;
    match api.backend.engine() {
        Some(engine) => {
            let path = format!("/containers/{container}/archive");
            engine.forward(proxy::with_path(request, &path)?).await
        }
        None => archive(State(api), Path(container), request).await,
    }
}
