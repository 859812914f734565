//! A DNS forwarder for containers that are in no network, on hosts whose DNS servers containers cannot reach: those on
//! the loopback interface, such as dnsmasq or unbound, or at IPv6 addresses.

use std::io;

use shoal_network::overlay::start_dns_forwarder;

use crate::embedded::bundle::{Bundle, BundleDir};
use crate::embedded::process::ProcessId;
use crate::embedded::supervisor::network::etc_files::uses_daemon_dns;

/// Starts a DNS server in the network namespace of a container if its `resolv.conf` points there. The server stops when
/// the supervisor `pid` exits.
pub async fn serve(directory: &BundleDir, bundle: &Bundle, pid: u32) -> io::Result<()> {
    if !uses_daemon_dns(&directory.0, &bundle.plan) {
        return Ok(());
    }

    let supervisor = ProcessId::from_pid(pid)?;
    let server = start_dns_forwarder(pid).await?;
    tokio::spawn(async move {
        if let Err(error) = supervisor.exited().await {
            tracing::warn!(%error, "failed to wait for a container to exit; stopping its DNS server");
        }
        drop(server);
    });
    Ok(())
}
