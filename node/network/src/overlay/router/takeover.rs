//! Moves the veths of a Docker Engine container from the engine's bridges into the router.

use std::fs::File;
use std::io;

use rustix::net::netdevice::index_to_name;
use rustix::net::{AddressFamily, SocketType};
use shoal_control::overlay::{Attachment, Plan};
use shoal_protocol::TaskId;

use super::veths::link_name;
use super::{Container, Router};
use crate::interfaces::switch_to_router;
use crate::kernel::{delete_link, veth_peer_by_name};
use crate::overlay::bridge::HostNamespace;
use crate::overlay::namespace;

impl Router {
    /// Takes over a container of Docker Engine from the bridges to which the engine has connected it. On a bridge each
    /// packet passes the rules of the machine's firewall, and twice if it is for a container of the same node. From
    /// then on the container is repaired like those of the embedded driver.
    pub(in crate::overlay) async fn take_over(
        &mut self,
        task: TaskId,
        namespace: File,
        plan: &Plan,
        host: &HostNamespace,
    ) {
        let mut attachments = Vec::new();
        for attachment in plan.attachments_of(task) {
            let name = link_name(task, &attachment);
            let failed = |error: io::Error| {
                tracing::warn!(%task, network = attachment.name, %error, "failed to connect a container with the router directly");
            };
            let interface = match self.move_port(&name, &namespace, &attachment, host).await {
                Ok(Some(interface)) => {
                    self.set_up(task, &attachment).await.unwrap_or_else(failed);
                    let has_default_route = self.has_default_route(task, &attachment);
                    let switched = namespace::run_in(&namespace, || {
                        switch_to_router(&interface, &attachment, has_default_route)
                    });
                    switched.unwrap_or_else(failed);
                    interface
                }
                // The veth was removed, or the container has exited. The next repair recreates it under this unused
                // name.
                Ok(None) => name,
                Err(error) => {
                    failed(error);
                    continue;
                }
            };
            attachments.push((interface, attachment));
        }
        self.adopt(
            task,
            Container {
                namespace,
                attachments,
            },
        );
    }

    /// Moves a container's port from a network's bridge to the router. Returns the name of the interface in the
    /// container; `None` if there is none.
    async fn move_port(
        &self,
        name: &str,
        namespace: &File,
        attachment: &Attachment,
        host: &HostNamespace,
    ) -> io::Result<Option<String>> {
        let inner = match host.container_port(namespace, attachment).await? {
            Some(port) => {
                // If the engine has restarted the container, the existing veth belongs to its old namespace.
                delete_link(&self.handle, name).await?;
                host.move_to_router(port.index, name).await?;
                Some(port.inner)
            }
            // An earlier daemon has moved it.
            None => veth_peer_by_name(&self.handle, name).await?,
        };
        inner
            .map(|inner| namespace::run_in(namespace, || interface_name(inner)))
            .transpose()
    }
}

/// Returns the name of an interface in the calling thread's namespace.
fn interface_name(index: u32) -> io::Result<String> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    Ok(index_to_name(socket, index)?)
}
