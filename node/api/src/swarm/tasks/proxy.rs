//! Brings a request for the inside of a task to the task's node.
//!
//! A manager forwards it to that node, which accepts such calls from managers only. So a user of a worker's API reaches
//! the tasks of that worker and no others.

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use shoal_protocol::NodeId;
use shoal_protocol::token::Role;

use crate::server::caller::FromPeer;
use crate::server::relay::{Client, outgoing, remove_hop_by_hop};
use crate::snapshot::TaskView;
use crate::{Api, ApiError};

/// Answers a request for the task `wanted`. If it is on this node, `here` does, with the task's name.
pub(crate) async fn answer<F>(
    api: &Api,
    wanted: &str,
    request: Request,
    here: impl FnOnce(String, TaskView, Request) -> F,
) -> Result<Response, ApiError>
where
    F: Future<Output = Result<Response, ApiError>>,
{
    let (snapshot, task) = api.task(wanted).await?;
    let name = snapshot.name_of(&task);
    let Some(node) = task.task.node else { return Err(not_running(&name, &task)) };
    if node == snapshot.me {
        return here(name, task, request).await;
    }
    if request.extensions().get::<FromPeer>().is_some() {
        return Err(ApiError::not_found("task", wanted));
    }
    if snapshot.role != Role::Manager {
        let hostname = &task.hostname;
        let text = format!(
            "task {name} is on node {hostname}, and this node is a worker, which reaches only its own tasks: run this on {hostname} or on a manager"
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, text));
    }
    pass_on(api, node, request).await
}

/// Returns the ID of a task's container, if it has one that can be part of a path.
pub(crate) fn container(task: &TaskView) -> Option<String> {
    let container = task.report.as_ref().map(|report| report.container_id.clone());
    container.filter(|id| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric()))
}

pub(crate) fn not_running(name: &str, task: &TaskView) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, format!("task {name} is not running: it is {}", task.state().name()))
}

/// Gives a request another path, and leaves its query.
pub(crate) fn redirect(mut request: Request, path: &str) -> Result<Request, ApiError> {
    let query = request.uri().query().map_or_else(String::new, |query| format!("?{query}"));
    *request.uri_mut() = format!("{path}{query}").parse().map_err(|_| ApiError::invalid("the path is malformed"))?;
    Ok(request)
}

/// Forwards a request to the task's node and joins the two connections if they are upgraded.
async fn pass_on(api: &Api, node: NodeId, mut request: Request) -> Result<Response, ApiError> {
    let client = Client::from_request(&mut request);
    let mut response = api.backend.forward(node, outgoing(request)?).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        remove_hop_by_hop(response.headers_mut());
        return Ok(response);
    }
    let client = client
        .ok_or_else(|| ApiError::new(StatusCode::BAD_GATEWAY, "the node switched protocols without being asked"))?;
    client.join(&mut response, ());
    Ok(response.map(|_| Body::empty()))
}
