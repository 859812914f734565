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
            if desired.contains(&port) {
                return false;
            }
            desired.standalone.insert(port, (address, target));
            true
        })
    }

    fn restore(&self, port: PublishedPort, address: Option<IpAddr>, target: SocketAddr) {
        self.desired.send_modify(|desired| {
            desired.standalone.insert(port, (address, target));
        });
    }

    async fn opened(&self, port: PublishedPort) -> Result<(), String> {
        let mut results = self.shared.bind_results.subscribe();
        let results = results
            .wait_for(|results| results.contains_key(&port))
            .await
            .map_err(|error| error.to_string())?;
        results[&port].clone()
    }

    async fn remove(&self, port: PublishedPort) {
        self.desired
            .send_if_modified(|desired| desired.standalone.remove(&port).is_some());

        let mut results = self.shared.bind_results.subscribe();
        let mut desired = self.desired.subscribe();
        // A service may have been waiting for the port, which then stays open.
        tokio::select! {
            () = async { drop(results.wait_for(|results| !results.contains_key(&port)).await) } => {}
            () = async { drop(desired.wait_for(|desired| desired.contains(&port)).await) } => {}
        }
    }
}
