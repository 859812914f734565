//! The ingress's part of an orderly shutdown: lets the requests and connections that are under way finish.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{IngressHandle, Shared};

/// Time for the requests of routes. New ones wait meanwhile, so it is well below the 30 s for which they do.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for the connections of published ports. It is short, as nothing tells an idle one from one that waits.
const CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How far a shutdown is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    #[default]
    Serving,
    /// Ports 80 and 443 accept no more.
    FinishingRequests,
    /// Nor do published ports. Other nodes open tunnels only for lack of other tasks.
    FinishingConnections,
    /// Tunnels are refused, so their clients wait for the next daemon.
    Closed,
}

impl IngressHandle {
    /// Makes the health path fail, so that balancers send their clients elsewhere.
    pub fn announce_shutdown(&self) {
        self.proxy.announce_shutdown();
    }

    /// Stops accepting, and waits for what is under way. Other nodes have to be told of the restart meanwhile, so that
    /// they close their trunks after the last responses.
    pub async fn shut_down(&self) {
        let shared = &self.shared;
        self.announce_shutdown();

        shared.phase.send_replace(Phase::FinishingRequests);
        let requests = async {
            sleep(POLL_INTERVAL).await;
            self.proxy.drained().await;
            shared.trunks_served.close();
            shared.trunks_served.wait().await;
        };
        if timeout(REQUESTS_TIMEOUT, requests).await.is_err() {
            warn!("cutting HTTP requests that have not finished within {REQUESTS_TIMEOUT:?}");
        }

        shared.phase.send_replace(Phase::FinishingConnections);
        let connections = async {
            while !shared.pool.is_empty() || shared.tunnels_in_use() > 0 {
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(CONNECTIONS_TIMEOUT, connections).await.is_err() {
            info!("cutting connections that have not ended within {CONNECTIONS_TIMEOUT:?}");
        }
        shared.phase.send_replace(Phase::Closed);
    }
}

impl Shared {
    /// Runs `work` until the shutdown reaches `phase`.
    pub(super) async fn until<T>(&self, phase: Phase, work: impl Future<Output = T>) -> Option<T> {
        let mut phases = self.phase.subscribe();
        tokio::select! {
            // A listener first accepts what waits, which closing it would reset.
            biased;
            output = work => Some(output),
            _ = phases.wait_for(|now| *now >= phase) => None,
        }
    }
}
