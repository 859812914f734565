//! Names for containers in none of the cluster's networks, where only the machine itself reaches its DNS servers: on
//! its loopback interface, as with dnsmasq or unbound, or at IPv6 addresses.

use shoal_network::overlay::answer_outsider;
use std::io;

use crate::embedded::bundle::{Bundle, BundleDir};
use crate::embedded::process::ProcessId;
use crate::embedded::supervisor::network::etc_files::uses_daemon_dns;

/// Starts a DNS server in the network namespace of a container if the container asks there. The server ends with the
/// container's supervisor.
pub async fn serve(directory: &BundleDir, bundle: &Bundle, supervisor: u32) -> io::Result<()> {
    if !uses_daemon_dns(&directory.0, &bundle.plan) {
        return Ok(());
    }
    let (supervisor, server) = (ProcessId::from_pid(supervisor)?, answer_outsider(supervisor).await?);
    tokio::spawn(async move {
        if let Err(error) = supervisor.exited().await {
            tracing::warn!(%error, "failed to wait for the end of a container; it finds no names any more");
        }
        drop(server);
    });
    Ok(())
}
