//! Moves the veths of a Docker Engine container from the engine's bridges into the router.

use std::fs::File;
use std::io;

use rustix::net::netdevice::index_to_name;
use rustix::net::{AddressFamily, SocketType};
use shoal_control::network::overlay::{Attachment, Plan};
use shoal_protocol::TaskId;

use super::veths::link_name;
use super::{Container, Router};
use crate::interfaces::switch_to_router;
use crate::kernel::{delete_link, veth_peer_by_name};
use crate::overlay::host::HostNamespace;
use crate::overlay::namespace;

impl Router {
    /// Takes over a Docker Engine container from the bridges to which the engine connected it. On a bridge, each packet
    /// traverses the host's firewall rules, twice if it is for a container on the same node. After the takeover, the
    /// container is repaired like those of the embedded driver.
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
            let interface = match self.move_port(&name, &namespace, &attachment, host).await {
                Ok(Some(interface)) => {
                    self.configure_moved(task, &namespace, &interface, &attachment)
                        .await;
                    interface
                }
                // The veth was removed, or the container has exited. The next repair recreates it under this unused
                // name.
                Ok(None) => name,
                Err(error) => {
                    warn_not_connected(task, &attachment, &error);
                    continue;
                }
            };
            attachments.push((interface, attachment));
        }

        let container = Container {
            namespace,
            attachments,
        };
        self.adopt(task, container);
    }

    /// Configures both ends of a veth that was moved into the router. Failures are only logged.
    async fn configure_moved(
        &self,
        task: TaskId,
        namespace: &File,
        interface: &str,
        attachment: &Attachment,
    ) {
        if let Err(error) = self.set_up(task, attachment).await {
            warn_not_connected(task, attachment, &error);
        }

        let has_default_route = self.has_default_route(task, attachment);
        let switched = namespace::run_in(namespace, || {
            switch_to_router(interface, attachment, has_default_route)
        });
        if let Err(error) = switched {
            warn_not_connected(task, attachment, &error);
        }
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
            // An earlier daemon may have moved it already.
            None => veth_peer_by_name(&self.handle, name).await?,
        };
        let Some(inner) = inner else {
            return Ok(None);
        };

        namespace::run_in(namespace, || interface_name(inner)).map(Some)
    }
}

fn warn_not_connected(task: TaskId, attachment: &Attachment, error: &io::Error) {
    tracing::warn!(%task, network = attachment.name, %error, "failed to connect a container directly to the router");
}

/// Returns the name of an interface in the calling thread's namespace.
fn interface_name(index: u32) -> io::Result<String> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    Ok(index_to_name(socket, index)?)
}
