//! `shoal port-forward`: connects a client to a TCP port of a task on any node. It needs the same rights as `exec`.
//!
//! The connection goes to the task's address, not to its loopback, which many databases trust without a password.

use std::io;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::Deserialize;
use shoal_network::overlay::connect_from;
use shoal_protocol::TaskState;
use shoal_protocol::value::TaskReport;
use tokio::net::TcpStream;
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
    let Some(report) = task.report.filter(|report| report.address.is_some()) else {
        let text =
            format!("task {name} has no address: it is unhealthy, or has no network of its own");
        return Err(ApiError::new(StatusCode::CONFLICT, text));
    };

    let connected = timeout(CONNECT_TIMEOUT, connect_to_task(&report, port.get())).await;
    match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(stream) => Ok(client.accept(stream)),
        Err(error) => Err(ApiError::new(
            StatusCode::CONFLICT,
            format!(
                "failed to connect to port {port} of task {name}: {error}; check that it listens on that port, on \
                 0.0.0.0"
            ),
        )),
    }
}

/// Connects from inside a task to the first of its addresses at which it listens.
///
/// Its addresses in networks are tried first. A task that has such addresses usually does not itself have the address
/// by which its node reaches it, because the router translates that address.
async fn connect_to_task(report: &TaskReport, port: u16) -> io::Result<TcpStream> {
    let in_networks = report.networks.values().copied().map(IpAddr::V4);
    let mut first_error = None;
    for address in in_networks.chain(report.address) {
        match connect_from(report.pid, (address, port).into()).await {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                return Ok(stream);
            }
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()))
}
