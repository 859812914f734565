//! Drains this node before a shutdown or leave, and reactivates it after a restart. Performs what
//! [`shoal_control::membership::drain`] decides.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::Method;
use shoal_api::{ApiError, read_error_message};
use shoal_control::core::Control;
use shoal_control::membership::drain::{Drain, DrainOutcome, DrainRequest, DrainStatus};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{NodeId, Time};
use tokio::sync::{mpsc, oneshot};

use crate::runtime::peer_api;
use crate::transport::TransportHandle;

/// Timeout for a manager to write the change.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why this node's availability was not changed.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum DrainError {
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("no manager is connected")]
    NoManager,
    #[error(transparent)]
    Request(#[from] axum::http::Error),
    #[error("{0}")]
    Unreachable(ApiError),
    #[error("{0}")]
    Refused(String),
    #[error("no response within {} s", REQUEST_TIMEOUT.as_secs())]
    TimedOut,
}

/// Sends the requests that drain or reactivate this node.
pub(in crate::runtime) struct Drainer {
    me: NodeId,
    state: Drain,
    /// Number of requests so far; each goes to the next manager.
    request_count: usize,
    results: mpsc::Receiver<Result<DrainRequest, DrainError>>,
    sender: mpsc::Sender<Result<DrainRequest, DrainError>>,
}

impl Drainer {
    pub(in crate::runtime) fn new(me: NodeId, now: Time) -> Self {
        // There is one request at a time.
        let (sender, results) = mpsc::channel(1);
        Self {
            me,
            state: Drain::new(now),
            request_count: 0,
            results,
            sender,
        }
    }

    /// Starts to drain the node, for at most `timeout`.
    pub(in crate::runtime) fn start(&mut self, timeout: Duration, now: Time) {
        self.state.leave(timeout, now);
    }

    /// Returns the outcome of the drain; `None` while it is in progress.
    pub(in crate::runtime) fn outcome(&self, control: &Control, now: Time) -> Option<DrainOutcome> {
        self.state.outcome(self.drain_status(control), now)
    }

    pub(in crate::runtime) fn timeout(&self, control: &Control) -> Option<Time> {
        self.state.poll_timeout(self.drain_status(control))
    }

    fn drain_status(&self, control: &Control) -> DrainStatus {
        control.drain_status(self.state.is_leaving())
    }

    /// Waits for the result of a request. Cancel safe.
    pub(in crate::runtime) async fn next(&mut self) -> Result<DrainRequest, DrainError> {
        match self.results.recv().await {
            Some(result) => result,
            None => std::future::pending().await,
        }
    }

    /// Handles the result of a request.
    pub(in crate::runtime) fn handle_result(
        &mut self,
        result: Result<DrainRequest, DrainError>,
        now: Time,
    ) {
        match result {
            Ok(DrainRequest::Drain) => {
                tracing::info!("this node is drained until its daemon starts again")
            }
            Ok(DrainRequest::Resume) => tracing::info!("this node accepts tasks again"),
            Err(error) => {
                tracing::warn!(%error, "failed to change this node's availability; retrying")
            }
        }
        self.state.answered(now);
    }

    /// Requests a change of this node's availability if one is due. A worker sends it to a manager. On a manager, this
    /// returns the write to submit.
    pub(in crate::runtime) fn request_if_due(
        &mut self,
        control: &Control,
        transport: &TransportHandle,
        now: Time,
    ) -> Option<(Write, oneshot::Sender<Result<Written, WriteError>>)> {
        let change = self.state.poll(self.drain_status(control), now)?;
        if control.role() != Role::Manager {
            let manager = self.next_manager(transport);
            self.spawn_request(change, ask_manager(transport.clone(), manager, change));
            return None;
        }

        let (reply, written) = oneshot::channel::<Result<Written, WriteError>>();
        self.spawn_request(change, async {
            written.await.map_err(|_| WriteError::ShuttingDown)??;
            Ok(())
        });
        let write = Write::DrainForShutdown {
            id: self.me,
            is_back: change == DrainRequest::Resume,
        };
        Some((write, reply))
    }

    /// Picks the connected managers in round-robin order.
    fn next_manager(&mut self, transport: &TransportHandle) -> Option<NodeId> {
        let managers: Vec<NodeId> = transport
            .peers()
            .into_iter()
            .filter(|peer| peer.granted.role == Role::Manager)
            .map(|peer| peer.node)
            .collect();

        // Without managers, the divisor of 1 avoids a division by zero and the lookup returns `None`.
        let index = self.request_count % managers.len().max(1);
        self.request_count += 1;
        managers.get(index).copied()
    }

    /// Waits in the background for the response to a request.
    fn spawn_request(
        &self,
        change: DrainRequest,
        response: impl Future<Output = Result<(), DrainError>> + Send + 'static,
    ) {
        let sender = self.sender.clone();
        tokio::spawn(async move {
            let result = tokio::time::timeout(REQUEST_TIMEOUT, response)
                .await
                .unwrap_or(Err(DrainError::TimedOut));
            // The membership may have ended meanwhile.
            let _ = sender.send(result.map(|()| change)).await;
        });
    }
}

/// Asks a manager to drain or reactivate this node.
async fn ask_manager(
    transport: TransportHandle,
    manager: Option<NodeId>,
    change: DrainRequest,
) -> Result<(), DrainError> {
    let manager = manager.ok_or(DrainError::NoManager)?;
    let path = match change {
        DrainRequest::Drain => "/shoal/self/drain",
        DrainRequest::Resume => "/shoal/self/resume",
    };
    let request = Request::builder()
        .method(Method::POST)
        .uri(path)
        .header("host", "shoal")
        .body(Body::empty())?;

    let response = peer_api::call_peer(&transport, manager, request)
        .await
        .map_err(DrainError::Unreachable)?;
    if !response.status().is_success() {
        return Err(DrainError::Refused(read_error_message(response).await));
    }
    Ok(())
}
