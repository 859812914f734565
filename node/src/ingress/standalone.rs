//! Publishes the ports of standalone containers for the embedded driver.

use std::net::{IpAddr, SocketAddr};

use async_trait::async_trait;
use shoal_containers::driver::container_manager::HostPorts;
use shoal_protocol::spec::PublishedPort;

use super::IngressHandle;

#[async_trait]
impl HostPorts for IngressHandle {
    fn add(&self, port: PublishedPort, address: Option<IpAddr>, target: SocketAddr) -> bool {
        self.desired.send_if_modified(|desired| {
            let is_taken = desired.table.contains_key(&port) || desired.host.contains_key(&port);
            let is_free = !is_taken && !desired.standalone.contains_key(&port);
            desired
                .standalone
                .extend(is_free.then_some((port, (address, target))));
            is_free
        })
    }

    fn restore(&self, port: PublishedPort, address: Option<IpAddr>, target: SocketAddr) {
        self.desired
            .send_modify(|desired| desired.standalone.extend([(port, (address, target))]));
    }

    async fn opened(&self, port: PublishedPort) -> Result<(), String> {
        let mut results = self.shared.bind_results.subscribe();
        let results = results
            .wait_for(|results| results.contains_key(&port))
            .await;
        results.map_err(|error| error.to_string())?[&port].clone()
    }

    async fn remove(&self, port: PublishedPort) {
        self.desired
            .send_if_modified(|desired| desired.standalone.remove(&port).is_some());
        let mut results = self.shared.bind_results.subscribe();
        let mut desired = self.desired.subscribe();
        // A service may have waited for the port, which then stays open.
        let is_wanted = |desired: &super::DesiredPorts| {
            desired.table.contains_key(&port)
                || desired.host.contains_key(&port)
                || desired.standalone.contains_key(&port)
        };
        tokio::select! {
            () = async { drop(results.wait_for(|results| !results.contains_key(&port)).await) } => {}
            () = async { drop(desired.wait_for(is_wanted).await) } => {}
        }
    }
}
