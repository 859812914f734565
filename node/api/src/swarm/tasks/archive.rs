//! `shoal cp`: copies files into and out of the container of a task on any node.

use axum::extract::{Path, Request, State};
use axum::response::Response;

use super::proxy;
use crate::local::containers::files::of_container;
use crate::snapshot::TaskView;
use crate::{Api, ApiError};

/// `HEAD`, `GET` and `PUT /tasks/{id}/archive`.
pub(crate) async fn of_task(
    State(api): State<Api>,
    Path(task): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    proxy::answer(&api, &task, request, |name, task, request| of_own_task(api.clone(), name, task, request)).await
}

async fn of_own_task(api: Api, name: String, task: TaskView, request: Request) -> Result<Response, ApiError> {
    let container = proxy::container(&task).ok_or_else(|| proxy::not_running(&name, &task))?;
    match api.backend.engine() {
        Some(engine) => engine.pass(proxy::redirect(request, &format!("/containers/{container}/archive"))?).await,
        None => of_container(State(api), Path(container), request).await,
    }
}
