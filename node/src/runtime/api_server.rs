//! Opens the API's sockets and the port for metrics, and serves them until the daemon exits.
//!
//! A TCP address that does not exist yet or is still in use is retried in the background while the others are served.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use shoal_api::server::listen::{ApiListener, ListenError, TcpSocket, Tls};
use shoal_protocol::endpoint::Endpoint;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::readiness::{RETRY_INTERVAL, ThrottledLog};
use crate::config::Config;

/// Serves everything that the configuration names. Fails if a socket can never be opened, or must not be.
pub(super) async fn serve(
    config: &Config,
    tls: Option<Tls>,
    router: &Router,
    shutdown: &CancellationToken,
) -> Result<Vec<JoinHandle<()>>, ListenError> {
    let mut servers = Vec::new();
    let tls = Arc::new(tls);
    for (host, is_read_only) in config.all_hosts() {
        servers.push(spawn_api(host, is_read_only, &tls, router, shutdown).await?);
    }
    if let Some(address) = config.metrics_addr {
        servers.push(spawn_metrics(address, router, shutdown).await);
    }
    Ok(servers)
}

/// Serves the API on one endpoint. Only a failure to listen on a TCP address is retried.
async fn spawn_api(
    host: &Endpoint,
    is_read_only: bool,
    tls: &Arc<Option<Tls>>,
    router: &Router,
    shutdown: &CancellationToken,
) -> Result<JoinHandle<()>, ListenError> {
    let host = host.clone();
    let tls = tls.clone();
    let open = move || {
        let host = host.clone();
        let tls = tls.clone();
        async move { ApiListener::open(&host, tls.as_ref().as_ref(), is_read_only).await }
    };
    let first = match open().await {
        Ok(socket) => Ok(socket),
        Err(error @ ListenError::Tcp { .. }) => Err(error),
        Err(error) => return Err(error),
    };

    let router = router.clone();
    let shutdown = shutdown.clone();
    Ok(tokio::spawn(async move {
        let opening = retry_until_open(first, open);
        if let Some(socket) = shutdown.run_until_cancelled(opening).await {
            socket.serve(router, shutdown.cancelled_owned()).await;
        }
    }))
}

/// Serves the metrics. Every failure to listen is retried.
async fn spawn_metrics(
    address: SocketAddr,
    router: &Router,
    shutdown: &CancellationToken,
) -> JoinHandle<()> {
    let open = move || async move {
        let socket = TcpSocket::bind_for_metrics(address).await;
        socket.map_err(|error| format!("failed to listen on --metrics-addr {address}: {error}"))
    };
    let first = open().await;

    let router = router.clone();
    let shutdown = shutdown.clone();
    tokio::spawn(async move {
        let opening = retry_until_open(first, open);
        if let Some(socket) = shutdown.run_until_cancelled(opening).await {
            socket
                .serve_metrics(router, shutdown.cancelled_owned())
                .await;
        }
    })
}

/// Returns the socket of the first attempt or, if that failed, of the first later one that succeeds.
async fn retry_until_open<T, E: Display>(
    first: Result<T, E>,
    open: impl AsyncFn() -> Result<T, E>,
) -> T {
    let mut attempt = first;
    let mut warnings = ThrottledLog::default();
    loop {
        match attempt {
            Ok(socket) => return socket,
            Err(error) => warnings.log(&error.to_string()),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        attempt = open().await;
    }
}
