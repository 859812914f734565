//! The ingress's part of a graceful shutdown: lets in-flight requests and connections finish.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::proxy_process::messages::Query;
use super::{IngressHandle, Shared};

/// Timeout for draining in-flight HTTP requests. New requests wait meanwhile, so it is well below their limit of 30 s.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the connections of published ports. It is short, because an idle connection is indistinguishable from
/// one that waits for a response.
const CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The progress of a shutdown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    #[default]
    Serving,
    /// Ports 80 and 443 no longer accept connections.
    FinishingRequests,
    /// Published ports no longer accept either. Other nodes open tunnels only if they have no other task.
    FinishingConnections,
    /// Tunnels are refused, so their clients wait for the next daemon.
    Closed,
}

impl IngressHandle {
    /// Makes the health endpoint fail, so that load balancers send their clients elsewhere.
    pub fn announce_shutdown(&self) {
        self.shared
            .proxy
            .desired
            .send_modify(|desired| desired.is_shutting_down = true);
    }

    /// Stops accepting, and waits for in-flight requests and connections. Other nodes have to be told of the restart
    /// meanwhile, so that they close their trunks after the last responses.
    pub async fn shut_down(&self) {
        let shared = &self.shared;
        self.announce_shutdown();

        shared.phase.send_replace(Phase::FinishingRequests);
        let requests = async {
            shared.proxy.ask(Query::Drain).await;
            shared.trunks_served.close();
            shared.trunks_served.wait().await;
        };
        if timeout(REQUESTS_TIMEOUT, requests).await.is_err() {
            warn!("aborting HTTP requests that have not finished within {REQUESTS_TIMEOUT:?}");
        }

        shared.phase.send_replace(Phase::FinishingConnections);
        let connections = async {
            while !shared.pool.is_empty() || shared.tunnels_in_use() > 0 {
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(CONNECTIONS_TIMEOUT, connections).await.is_err() {
            info!("aborting connections that have not ended within {CONNECTIONS_TIMEOUT:?}");
        }
        shared.phase.send_replace(Phase::Closed);
    }
}

impl Shared {
    /// Runs `work` until the shutdown reaches `phase`.
    pub(super) async fn until<T>(&self, phase: Phase, work: impl Future<Output = T>) -> Option<T> {
        let mut phases = self.phase.subscribe();
        tokio::select! {
            // A listener first accepts its backlog, which closing it would reset.
            biased;
            output = work => Some(output),
            _ = phases.wait_for(|now| *now >= phase) => None,
        }
    }
}
