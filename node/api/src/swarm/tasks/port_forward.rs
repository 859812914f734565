//! `shoal port-forward`: connects a client to a TCP port of a task on any node, with the rights that `exec` needs.
//!
//! The connection goes to the task's address, not to its loopback, which many databases trust without a password.

use std::io;
use std::num::NonZeroU16;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::Deserialize;
use shoal_network::overlay::connect_from;
use shoal_protocol::TaskState;
use tokio::time::timeout;

use super::proxy;
use crate::server::query::parse_query;
use crate::server::relay::PendingUpgrade;
use crate::snapshot::TaskView;
use crate::{Api, ApiError};

/// Timeout for the task to accept the connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Deserialize)]
struct PortQuery {
    port: NonZeroU16,
}

/// `POST /tasks/{id}/port-forward`.
pub(super) async fn connect(
    State(api): State<Api>,
    Path(task): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    proxy::dispatch(&api, &task, request, connect_locally).await
}

async fn connect_locally(
    name: String,
    task: TaskView,
    mut request: Request,
) -> Result<Response, ApiError> {
    let PortQuery { port } = parse_query(&request)?;
    let client = PendingUpgrade::from_request(&mut request)
        .ok_or_else(|| ApiError::invalid("this request needs the header 'Upgrade: tcp'"))?;
    if task.state() != TaskState::Running {
        return Err(proxy::not_running(&name, &task));
    }
    let Some((pid, address)) = task
        .report
        .and_then(|report| Some((report.pid, report.address?)))
    else {
        let text =
            format!("task {name} has no address: it is unhealthy, or has no network of its own");
        return Err(ApiError::new(StatusCode::CONFLICT, text));
    };

    let connect = async {
        let stream = timeout(
            CONNECT_TIMEOUT,
            connect_from(pid, (address, port.get()).into()),
        )
        .await??;
        stream.set_nodelay(true)?;
        io::Result::Ok(stream)
    };
    match connect.await {
        Ok(stream) => Ok(client.accept(stream)),
        Err(error) => Err(ApiError::new(
            StatusCode::CONFLICT,
            format!(
                "failed to connect to port {port} of task {name}: {error}; does it listen there, on 0.0.0.0?"
            ),
        )),
    }
}
