//! Publishes the ports of standalone containers for the embedded driver.

use std::net::{IpAddr, SocketAddr};

use async_trait::async_trait;
use shoal_containers::driver::keeper::HostPorts;
use shoal_protocol::spec::PublishedPort;

use super::IngressHandle;

#[async_trait]
impl HostPorts for IngressHandle {
    fn add(&self, port: PublishedPort, address: Option<IpAddr>, target: SocketAddr) -> bool {
        self.wanted.send_if_modified(|wanted| {
            let is_taken = wanted.table.contains_key(&port) || wanted.host.contains_key(&port);
            let is_free = !is_taken && !wanted.standalone.contains_key(&port);
            wanted.standalone.extend(is_free.then_some((port, (address, target))));
            is_free
        })
    }

    fn keep(&self, port: PublishedPort, address: Option<IpAddr>, target: SocketAddr) {
        self.wanted.send_modify(|wanted| wanted.standalone.extend([(port, (address, target))]));
    }

    async fn opened(&self, port: PublishedPort) -> Result<(), String> {
        let mut tried = self.shared.tried.subscribe();
        let tried = tried.wait_for(|tried| tried.contains_key(&port)).await;
        tried.map_err(|error| error.to_string())?[&port].clone()
    }

    async fn remove(&self, port: PublishedPort) {
        self.wanted.send_if_modified(|wanted| wanted.standalone.remove(&port).is_some());
        let mut tried = self.shared.tried.subscribe();
        let mut wanted = self.wanted.subscribe();
        // A service may have waited for the port, which then stays open.
        let is_wanted = |wanted: &super::Wanted| {
            wanted.table.contains_key(&port) || wanted.host.contains_key(&port) || wanted.standalone.contains_key(&port)
        };
        tokio::select! {
            () = async { drop(tried.wait_for(|tried| !tried.contains_key(&port)).await) } => {}
            () = async { drop(wanted.wait_for(is_wanted).await) } => {}
        }
    }
}
