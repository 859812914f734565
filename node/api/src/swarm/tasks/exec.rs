//! `docker exec` in the container of a task on any node: `/tasks/{id}/exec` and the calls below it.
//!
//! These calls mirror Docker's calls for containers (`/containers/{id}/exec`, `/exec/{id}/…`). The task's node or its
//! Docker Engine serves them.

use axum::Extension;
use axum::extract::{FromRequest, Path, Query, Request, State};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::OnUpgrade;
use shoal_protocol::TaskState;

use super::proxy;
use crate::local::exec;
use crate::server::body_limit;
use crate::snapshot::TaskView;
use crate::{Api, ApiError};

/// The exec operations.
enum Call {
    /// Creates an exec instance.
    Create,
    /// Starts the exec instance with this ID.
    Start(String),
    /// Resizes the instance's terminal.
    Resize(String),
    /// Returns the state of the instance.
    Inspect(String),
}

/// `POST /tasks/{id}/exec`.
pub(super) async fn create(
    State(api): State<Api>,
    Path(task): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    dispatch(api, &task, Call::Create, request).await
}

/// `POST /tasks/{id}/exec/{exec}/start`.
pub(super) async fn start(
    State(api): State<Api>,
    Path((task, exec)): Path<(String, String)>,
    request: Request,
) -> Result<Response, ApiError> {
    dispatch(api, &task, Call::Start(exec), request).await
}

/// `POST /tasks/{id}/exec/{exec}/resize`.
pub(super) async fn resize(
    State(api): State<Api>,
    Path((task, exec)): Path<(String, String)>,
    request: Request,
) -> Result<Response, ApiError> {
    dispatch(api, &task, Call::Resize(exec), request).await
}

/// `GET /tasks/{id}/exec/{exec}/json`.
pub(super) async fn inspect(
    State(api): State<Api>,
    Path((task, exec)): Path<(String, String)>,
    request: Request,
) -> Result<Response, ApiError> {
    dispatch(api, &task, Call::Inspect(exec), request).await
}

async fn dispatch(
    api: Api,
    task_name: &str,
    call: Call,
    request: Request,
) -> Result<Response, ApiError> {
    proxy::dispatch(&api, task_name, request, |name, task, request| {
        handle_locally(api.clone(), name, task, call, request)
    })
    .await
}

/// Serves a call for a task of this node, in the same way as for its container.
async fn handle_locally(
    api: Api,
    name: String,
    task: TaskView,
    call: Call,
    mut request: Request,
) -> Result<Response, ApiError> {
    let container = task
        .report
        .as_ref()
        .map(|report| report.container_id.clone());
    let container = match container {
        Some(container) if task.state() == TaskState::Running => container,
        _ if matches!(call, Call::Create) => return Err(proxy::not_running(&name, &task)),
        // An exec instance is retained for a while after its container is gone.
        _ => String::new(),
    };

    if let Some(engine) = api.backend.engine() {
        let path = call.engine_path(&container)?;
        return engine.forward(proxy::with_path(request, &path)?).await;
    }

    let client = request
        .extensions_mut()
        .remove::<OnUpgrade>()
        .map(Extension);
    let uri = request.uri().clone();
    let headers = request.headers().clone();
    let body = String::from_request(request, &api).await;
    let body =
        body.map_err(|error| body_limit::unreadable(error, crate::local::exec::BODY_BYTES_MAX))?;

    let api = State(api);
    match call {
        Call::Create => exec::create_in(&api, &container, &body, false)
            .await
            .map(IntoResponse::into_response),
        Call::Start(exec) => exec::start(api, Path(exec), client, headers, body).await,
        Call::Resize(exec) => {
            let query =
                Query::try_from_uri(&uri).map_err(|error| ApiError::invalid(error.body_text()))?;
            exec::resize(api, Path(exec), query)
                .await
                .map(IntoResponse::into_response)
        }
        Call::Inspect(exec) => exec::inspect(api, Path(exec))
            .await
            .map(IntoResponse::into_response),
    }
}

impl Call {
    /// Returns the engine's path for the call. Refuses identifiers that could span several segments of a path.
    fn engine_path(&self, container: &str) -> Result<String, ApiError> {
        let (prefix, id, action) = match self {
            Self::Create => ("/containers", container, "exec"),
            Self::Start(exec) => ("/exec", exec.as_str(), "start"),
            Self::Resize(exec) => ("/exec", exec.as_str(), "resize"),
            Self::Inspect(exec) => ("/exec", exec.as_str(), "json"),
        };

        if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(exec::instances::not_found(id));
        }
        Ok(format!("{prefix}/{id}/{action}"))
    }
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::*;

    #[test]
    fn ids_cannot_escape_the_exec_paths() {
        let exec = |id: &str| Call::Start(id.to_owned()).engine_path("");
        assert_eq!(exec("ab12").unwrap(), "/exec/ab12/start");
        assert_eq!(
            Call::Create.engine_path("c0").unwrap(),
            "/containers/c0/exec"
        );
        for id in ["", "..", "a/b", "a?b", "../swarm/init#", "a%2fb"] {
            assert_eq!(exec(id).unwrap_err().status, StatusCode::NOT_FOUND, "{id}");
            assert!(Call::Create.engine_path(id).is_err(), "{id}");
        }
    }
}
