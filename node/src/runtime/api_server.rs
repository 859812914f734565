//! Opens the API's sockets and the port for metrics, and serves them until the daemon ends.
//!
//! A TCP address that does not exist yet or is still in use is retried in the background while the others are served.

use std::fmt::Display;
use std::sync::Arc;

use axum::Router;
use shoal_api::listen::{ListenError, Listening, TcpSocket, Tls};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::readiness::{Complaints, RETRY};
use crate::config::Config;

/// Serves everything that the configuration names. Fails if a socket can never be opened, or must not be.
pub(super) async fn serve(
    config: &Config,
    tls: Option<Tls>,
    router: &Router,
    ended: &CancellationToken,
) -> Result<Vec<JoinHandle<()>>, ListenError> {
    let mut serving = Vec::new();
    let tls = Arc::new(tls);
    for (host, reads_only) in config.all_hosts() {
        let open = {
            let host = host.clone();
            let tls = tls.clone();
            move || {
                let host = host.clone();
                let tls = tls.clone();
                async move { Listening::open(&host, tls.as_ref().as_ref(), reads_only).await }
            }
        };
        let first = match open().await {
            Ok(socket) => Ok(socket),
            Err(error @ ListenError::Tcp { .. }) => Err(error),
            Err(error) => return Err(error),
        };
        let router = router.clone();
        let ended = ended.clone();
        serving.push(tokio::spawn(async move {
            let Some(socket) = ended.run_until_cancelled(opened(first, open)).await else { return };
            socket.serve(router, ended.cancelled_owned()).await;
        }));
    }
    if let Some(address) = config.metrics_addr {
        let open = move || async move {
            let socket = TcpSocket::bind_for_metrics(address).await;
            socket.map_err(|error| format!("failed to listen on --metrics-addr {address}: {error}"))
        };
        let first = open().await;
        let router = router.clone();
        let ended = ended.clone();
        serving.push(tokio::spawn(async move {
            let Some(socket) = ended.run_until_cancelled(opened(first, open)).await else { return };
            socket.serve_metrics(router, ended.cancelled_owned()).await;
        }));
    }
    Ok(serving)
}

/// Returns the socket of the first attempt or, if that failed, of the first later one that succeeds.
async fn opened<T, E: Display>(first: Result<T, E>, open: impl AsyncFn() -> Result<T, E>) -> T {
    let mut attempt = first;
    let mut complaints = Complaints::default();
    loop {
        match attempt {
            Ok(socket) => return socket,
            Err(error) => complaints.log(&error.to_string()),
        }
        tokio::time::sleep(RETRY).await;
        attempt = open().await;
    }
}
