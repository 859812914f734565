//! Proxies an exec, attach or copy request to the node that runs the task.
//!
//! A manager forwards it to that node, which accepts such calls from managers only. So a user of a worker's API reaches
//! the tasks of that worker and no others.

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::Role;

use crate::server::caller::FromPeer;
use crate::server::relay::{PendingUpgrade, remove_hop_by_hop, upstream_request};
use crate::snapshot::TaskView;
use crate::{Api, ApiError};

/// Forwards a request to the task's node or, if that is this node, calls `local` with the task and its name.
pub(super) async fn dispatch<F>(
    api: &Api,
    name_or_id: &str,
    request: Request,
    local: impl FnOnce(String, TaskView, Request) -> F,
) -> Result<Response, ApiError>
where
    F: Future<Output = Result<Response, ApiError>>,
{
    let (snapshot, task) = api.task(name_or_id).await?;
    let name = snapshot.task_name(&task);
    let Some(node) = task.task.node else {
        return Err(not_running(&name, &task));
    };
    if node == snapshot.me {
        return local(name, task, request).await;
    }

    if request.extensions().get::<FromPeer>().is_some() {
        return Err(ApiError::not_found("task", name_or_id));
    }
    if snapshot.role != Role::Manager {
        let hostname = &task.hostname;
        let text = format!(
            "task {name} is on node {hostname}, and this node is a worker, which can reach only its own tasks; run the \
             command on {hostname} or on a manager"
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, text));
    }
    forward(api, node, request).await
}

/// Returns the ID of a task's container, if it has one that is safe in a URL path.
pub(super) fn container_id(task: &TaskView) -> Option<String> {
    let id = &task.report.as_ref()?.container_id;
    let is_safe = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_safe.then(|| id.clone())
}

pub(super) fn not_running(name: &str, task: &TaskView) -> ApiError {
    ApiError::new(
        StatusCode::CONFLICT,
        format!("task {name} is not running: it is {}", task.state().name()),
    )
}

/// Replaces the path of a request, and keeps its query.
pub(super) fn with_path(mut request: Request, path: &str) -> Result<Request, ApiError> {
    let query = match request.uri().query() {
        Some(query) => format!("?{query}"),
        None => String::new(),
    };
    *request.uri_mut() = format!("{path}{query}")
        .parse()
        .map_err(|_| ApiError::invalid("the path is malformed"))?;
    Ok(request)
}

/// Forwards a request to the task's node and splices the two connections if they are upgraded.
async fn forward(api: &Api, node: NodeId, mut request: Request) -> Result<Response, ApiError> {
    let client = PendingUpgrade::from_request(&mut request);
    let mut response = api
        .backend
        .forward(node, upstream_request(request)?)
        .await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        remove_hop_by_hop(response.headers_mut());
        return Ok(response);
    }

    let Some(client) = client else {
        return Err(ApiError::new(
            StatusCode::BAD_GATEWAY,
            "the node switched protocols without an upgrade request",
        ));
    };
    client.splice(&mut response, ());
    Ok(response.map(|_| Body::empty()))
}
