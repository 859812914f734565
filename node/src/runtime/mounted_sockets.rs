//! Makes the API reachable again for containers that have mounted a socket of the previous daemon.

use std::path::PathBuf;
use std::sync::Arc;

use shoal_containers::api_socket;
use shoal_containers::driver::inventory::ContainerState;
use shoal_containers::driver::{Driver, DriverError};
use shoal_control::task::FoundState;
use shoal_protocol::endpoint::Endpoint;

use crate::config::Config;

/// Replaces the dead sockets in the background. The new ones have to be open.
pub(super) fn spawn(driver: Arc<dyn Driver>, config: &Config) {
    let mut sockets: Vec<PathBuf> = Vec::new();
    for (host, _) in config.all_hosts() {
        if let Endpoint::Unix(path) = host {
            sockets.push(path.clone());
        }
    }

    tokio::spawn(async move {
        match first_processes(driver).await {
            Ok(pids) => drop(tokio::task::spawn_blocking(move || {
                remount(&pids, &sockets)
            })),
            Err(error) => {
                tracing::warn!(%error, "failed to look for containers that mount the API")
            }
        }
    });
}

/// Returns a process of each running container, including the standalone ones of the embedded driver.
async fn first_processes(driver: Arc<dyn Driver>) -> Result<Vec<u32>, DriverError> {
    let mut pids = Vec::new();
    if let Some(inventory) = driver.clone().inventory() {
        for container in inventory.containers(false).await? {
            if let ContainerState::Running { pid, .. } = container.state {
                pids.push(pid);
            }
        }
    } else {
        for container in driver.list().await? {
            if let FoundState::Running(running) = container.state {
                pids.push(running.pid);
            }
        }
    }
    Ok(pids)
}

fn remount(pids: &[u32], sockets: &[PathBuf]) {
    for &pid in pids {
        for socket in sockets {
            match api_socket::remount(pid, socket) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                    tracing::debug!(pid, "a container has exited before its mounts were read");
                }
                Err(error) => tracing::warn!(
                    pid,
                    %error,
                    "failed to mount the new API socket in a container; restart it if it needs the API"
                ),
            }
        }
    }
}
