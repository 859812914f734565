//! Starts a standalone container with its addresses and ports, and releases them after its exit. Callers hold the
//! container's lock.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;

use shoal_control::network::overlay::Attachment;
use shoal_protocol::spec::{NodeNetwork, PublishedPort, Transport};

use super::endpoints::{self, endpoints};
use super::state_machine::Event;
use super::{Container, Locked};
use crate::driver::container_manager::{Endpoint, HostPorts, PortRequest};
use crate::driver::{DriverError, Exit, create_bind_sources};
use crate::embedded::EmbeddedDriver;
use crate::embedded::container::attach::PendingAttach;
use crate::embedded::container::lifecycle::RunState;
use crate::embedded::error::failed;
use crate::embedded::network::ipam::AddressPool;

/// Upper bound on the running standalone containers of a node. The other half of its addresses is for tasks.
const RUNNING_MAX: usize = 128;

/// Number of ephemeral ports that are tried for a binding without a host port.
const PORT_ATTEMPTS: usize = 8;

impl EmbeddedDriver {
    /// Starts a container that is not running, and attaches the clients that are waiting for it.
    pub(super) async fn launch(&self, locked: &mut Locked<'_>) -> Result<(), DriverError> {
        let container = locked.container;
        let clients = std::mem::take(&mut *locked.pending_attaches);
        let hooks = self.standalone.hooks()?;

        let launched = self
            .try_launch(container, hooks.ports.as_ref(), clients)
            .await;
        match &launched {
            Ok(()) => self.standalone.emit_event(container, "start", &[]),
            Err(error) => {
                let exit = Exit {
                    code: error.start_exit_code(),
                    error: error.to_string(),
                };
                locked.processes = container.run_state().ok().and_then(RunState::into_running);
                self.handle(locked, Event::LaunchFailed(exit)).await?;
            }
        }

        container.wake_watcher.notify_one();
        launched
    }

    /// Acquires the container's volumes, addresses and ports, and starts its supervisor.
    async fn try_launch(
        &self,
        container: &Container,
        ports: &dyn HostPorts,
        clients: Vec<PendingAttach>,
    ) -> Result<(), DriverError> {
        let _admission = self
            .standalone
            .admit(&container.bundle().plan.spec.mounts)
            .await?;
        self.allocate_addresses(container).await?;
        self.open_ports(container, ports).await?;

        let bundle = container.bundle();
        create_bind_sources(&bundle.plan)?;
        container
            .directory
            .clear_run_files()
            .map_err(failed("failed to start container"))?;
        self.supervise(&container.directory, &bundle, clients).await
    }

    /// Gives a container its addresses on the node's bridge and in local networks.
    async fn allocate_addresses(&self, container: &Container) -> Result<(), DriverError> {
        let _guard = self.standalone.allocation_lock.lock().await;
        if self.standalone.running().len() >= RUNNING_MAX {
            let text = format!(
                "this node is at its limit of {RUNNING_MAX} running standalone containers; stop one"
            );
            return Err(DriverError::Refused(text));
        }

        let before = container.bundle();
        let attachments = endpoints(&before)
            .map(|endpoint| self.assign_address(container, endpoint))
            .collect::<Result<_, _>>()?;
        let address = self.allocate_address()?;
        let subnet = self.network.subnet();

        container
            .update_bundle(|bundle, record| {
                bundle.plan.attachments = attachments;
                bundle.address = address;
                bundle.prefix = subnet.prefix();
                bundle.gateway = subnet.host(AddressPool::GATEWAY);
                endpoints::update_routing(bundle, record);

                let first = usize::from(!bundle.is_behind_router);
                for (index, endpoint) in record.endpoints.iter_mut().enumerate() {
                    endpoint.interface = first + index;
                }
                record.numbers.clear();
                *bundle = self.confinement.apply(bundle.clone());
            })
            .await
            .inspect_err(|_| self.release_address(address))?;

        container.report(Event::AddressesAllocated);
        self.standalone.publish();
        Ok(())
    }

    /// Returns an attachment with the address that the container gets there. The caller holds the allocation lock.
    pub(super) fn assign_address(
        &self,
        container: &Container,
        (attachment, endpoint): (&Attachment, &Endpoint),
    ) -> Result<Attachment, DriverError> {
        if !endpoint.is_local {
            return Ok(attachment.clone());
        }

        let others: Vec<_> = self
            .standalone
            .all()
            .into_iter()
            .filter(|other| !std::ptr::eq(Arc::as_ptr(other), container))
            .map(|other| (other.bundle(), other.is_running()))
            .collect();
        endpoints::assign_address(
            (attachment, endpoint),
            &self.standalone.networks.all(),
            &others,
        )
    }

    /// Opens all published ports of a container, or none. As with Docker, an isolated container publishes nothing.
    async fn open_ports(
        &self,
        container: &Container,
        ports: &dyn HostPorts,
    ) -> Result<(), DriverError> {
        let bundle = container.bundle();
        if bundle.plan.network != NodeNetwork::Bridge || bundle.plan.is_isolated {
            return Ok(());
        }

        let mut opened = Vec::new();
        let open = async {
            for binding in &container.record().settings.ports {
                opened.push(open_port(ports, binding, bundle.address).await?);
            }
            container
                .update_bundle(|_, record| {
                    record.numbers = opened.iter().map(|port| port.number).collect()
                })
                .await
        };
        let Err(error) = open.await else {
            return Ok(());
        };

        for port in opened {
            ports.remove(port).await;
        }
        Err(error)
    }

    /// Closes the ports of a container that has exited, and frees its addresses.
    pub(super) async fn release_addresses(&self, container: &Container) {
        let bundle = container.bundle();
        let task = bundle.plan.task;
        if let Ok(hooks) = self.standalone.hooks() {
            for (_, port) in container.record().published() {
                hooks.ports.remove(port).await;
            }
        }

        let disconnected = self.network.disconnect(task).await;
        let released = self.config.overlay.release(task).await;
        match disconnected.and(released) {
            Ok(()) => self.release_address(bundle.address),
            // Its address stays in use until the daemon restarts.
            Err(error) => {
                tracing::warn!(%task, %error, "failed to disconnect a container from its networks")
            }
        }
    }
}

/// Opens the first available host port of a binding, and forwards it to the container.
async fn open_port(
    ports: &dyn HostPorts,
    binding: &PortRequest,
    container: Ipv4Addr,
) -> Result<PublishedPort, DriverError> {
    let PortRequest {
        transport,
        target,
        address,
        numbers,
    } = binding.clone();
    let candidates: Vec<u16> = match *numbers.start() {
        0 => (0..PORT_ATTEMPTS)
            .filter_map(|_| free_port(transport).ok())
            .collect(),
        _ => numbers.collect(),
    };

    let mut last = 0;
    let mut reason = "no port is free".to_owned();
    for number in candidates {
        last = number;
        let port = PublishedPort { transport, number };
        if !ports.add(port, address, (container, target).into()) {
            reason = "port is already allocated".to_owned();
            continue;
        }

        let Err(error) = ports.opened(port).await else {
            return Ok(port);
        };
        ports.remove(port).await;
        reason = error.to_lowercase();
    }

    // Clients recognize this error by its text and by the HTTP status 500.
    let address = SocketAddr::new(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), last);
    Err(failed(&format!("Bind for {address} failed"))(reason))
}

/// Asks the kernel for an ephemeral port that is currently free.
fn free_port(transport: Transport) -> std::io::Result<u16> {
    let any = (Ipv4Addr::UNSPECIFIED, 0);
    let bound = match transport {
        Transport::Udp => UdpSocket::bind(any)?.local_addr(),
        Transport::Tcp | Transport::Sctp => TcpListener::bind(any)?.local_addr(),
    };
    bound.map(|address| address.port())
}
