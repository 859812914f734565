//! Begins a run of a standalone container, and cleans up after one. Callers have the container's turn.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use shoal_control::overlay::Attachment;
use shoal_protocol::spec::{NodeNetwork, PublishedPort, Transport};

use super::Own;
use super::endpoints::{self, endpoints};
use crate::driver::keeper::{Endpoint, HostPorts, Standing, WishedPort};
use crate::driver::{DriverError, Exit, make_sources};
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::Bundle;
use crate::embedded::container::attach::Early;
use crate::embedded::container::lifecycle::{self, Life};
use crate::embedded::error::failed;
use crate::embedded::subnet::Addresses;

/// Upper bound on the standalone containers that run on a node. The other half of its addresses is for tasks.
const RUNNING_MAX: usize = 128;

/// Number of ports that are tried for a container that takes any.
const ATTEMPTS: usize = 8;

/// Time limit for a supervisor to end after it has recorded its container's end.
const ENDED_WITHIN: Duration = Duration::from_secs(10);

impl EmbeddedDriver {
    /// Starts a container that does not run. A failure counts as a run that has ended.
    pub(super) async fn launch(&self, own: &Own, clients: Vec<Early>) -> Result<(), DriverError> {
        let surroundings = self.kept.surroundings()?;
        let launch = async {
            let _admission = self.kept.admit(&own.bundle().plan.spec.mounts).await?;
            self.take_addresses(own).await?;
            self.open_ports(own, surroundings.ports.as_ref()).await?;
            let bundle = own.bundle();
            make_sources(&bundle.plan)?;
            own.directory.forget_run().map_err(failed("failed to start container"))?;
            self.supervise(&own.directory, &bundle, clients).await
        };
        let launched = launch.await;
        match &launched {
            Ok(()) => self.kept.tell_of(own, "start", &[]),
            Err(error) => {
                let exit = Exit { code: code_of(error), error: error.to_string() };
                if let Ok(Life::Running(state)) = own.life() {
                    lifecycle::kill(&own.bundle(), &state).await?;
                }
                if let Err(error) = own.directory.write_exit(exit.code, &exit.error) {
                    tracing::warn!(%error, "failed to record why a container did not start");
                }
                self.release(own, exit).await;
            }
        }
        own.woken.notify_one();
        launched
    }

    /// Gives a container its addresses on the node's bridge and in local networks.
    async fn take_addresses(&self, own: &Own) -> Result<(), DriverError> {
        let _choosing = self.kept.choosing.lock().await;
        if self.kept.running().len() >= RUNNING_MAX {
            let text = format!("{RUNNING_MAX} standalone containers run on this node, and no more may: stop one");
            return Err(DriverError::Refused(text));
        }
        let before = own.bundle();
        let places = endpoints(&before).map(|endpoint| self.place(own, endpoint)).collect::<Result<_, _>>()?;
        let address = self.take_address()?;
        let subnet = self.network.subnet();
        let change = |bundle: &mut Bundle, standing: &mut Standing| {
            bundle.plan.attachments = places;
            (bundle.address, bundle.prefix) = (address, subnet.prefix());
            bundle.gateway = subnet.host(Addresses::GATEWAY);
            endpoints::arrange(bundle, standing);
            let numbers = usize::from(!bundle.is_behind_router)..;
            standing.endpoints.iter_mut().zip(numbers).for_each(|(endpoint, number)| endpoint.interface = number);
            standing.numbers.clear();
            *bundle = self.confinement.apply(bundle.clone());
        };
        own.change(change).await.inspect_err(|_| self.give_back(address))?;
        own.fate.send_modify(|fate| fate.is_running = true);
        self.kept.publish();
        Ok(())
    }

    /// Returns the place of a container that begins to run in a network. The caller has the lock for choosing.
    pub(super) fn place(&self, own: &Own, endpoint: (&Attachment, &Endpoint)) -> Result<Attachment, DriverError> {
        if !endpoint.1.is_local {
            return Ok(endpoint.0.clone());
        }
        let others = self.kept.all().into_iter().filter(|other| !std::ptr::eq(Arc::as_ptr(other), own));
        let others: Vec<_> = others.map(|other| (other.bundle(), other.is_running())).collect();
        endpoints::place(endpoint, &self.kept.bridges.all(), &others)
    }

    /// Opens all ports of a container, or none. As with Docker, one that reaches no machine has none.
    async fn open_ports(&self, own: &Own, ports: &dyn HostPorts) -> Result<(), DriverError> {
        let bundle = own.bundle();
        if bundle.plan.network != NodeNetwork::Bridge || bundle.plan.is_isolated {
            return Ok(());
        }
        let mut opened = Vec::new();
        let open = async {
            for wished in &own.standing().settings.ports {
                opened.push(open_port(ports, wished, bundle.address).await?);
            }
            own.change(|_, standing| standing.numbers = opened.iter().map(|port| port.number).collect()).await
        };
        let Err(error) = open.await else { return Ok(()) };
        for port in opened {
            ports.remove(port).await;
        }
        Err(error)
    }

    /// Returns the state of a container, after it has dealt with an end that nobody has dealt with yet.
    pub(super) async fn settle(&self, own: &Own) -> Result<Life, DriverError> {
        let life = own.life()?;
        if let (Life::Ended(record), true) = (&life, own.is_running()) {
            // The supervisor still removes the control group, which the next run needs.
            if let Ok(Some(state)) = own.directory.state() {
                state.supervisor.ended_within(ENDED_WITHIN).await.map_err(failed("failed to wait for container"))?;
            }
            self.kept.tell_of(own, "die", &[("exitCode", record.code.to_string())]);
            self.release(own, Exit { code: record.code, error: record.error.clone() }).await;
        }
        Ok(life)
    }

    /// Takes ports and addresses from a container that has ended, and tells those who wait for that.
    async fn release(&self, own: &Own, exit: Exit) {
        let bundle = own.bundle();
        let standing = own.standing();
        let was_running = own.is_running();
        let task = bundle.plan.task;
        if was_running {
            if let Ok(surroundings) = self.kept.surroundings() {
                for (_, port) in standing.published() {
                    surroundings.ports.remove(port).await;
                }
            }
            match self.network.disconnect(task).await.and(self.config.overlay.release(task).await) {
                Ok(()) => self.give_back(bundle.address),
                // Its address stays in use until the daemon starts again.
                Err(error) => tracing::warn!(%task, %error, "failed to take a container out of its networks"),
            }
        }
        own.fate.send_modify(|fate| (fate.is_running, fate.exits, fate.exit) = (false, fate.exits + 1, exit));
        self.kept.publish();
    }
}

async fn open_port(
    ports: &dyn HostPorts,
    wished: &WishedPort,
    container: Ipv4Addr,
) -> Result<PublishedPort, DriverError> {
    let WishedPort { transport, target, address, numbers } = wished.clone();
    let candidates: Vec<u16> = match *numbers.start() {
        0 => (0..ATTEMPTS).filter_map(|_| free_port(transport).ok()).collect(),
        _ => numbers.collect(),
    };
    let mut last = 0;
    let mut reason = "no port is free".to_owned();
    for number in candidates {
        let port = PublishedPort { transport, number };
        (last, reason) = (number, "port is already allocated".to_owned());
        if ports.add(port, address, (container, target).into()) {
            let Err(error) = ports.opened(port).await else { return Ok(port) };
            ports.remove(port).await;
            reason = error.to_lowercase();
        }
    }
    // Clients know this by its words, and by the status of a failure.
    let address = SocketAddr::new(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), last);
    Err(failed(&format!("Bind for {address} failed"))(reason))
}

/// Asks the kernel for a port that nobody has at this moment.
fn free_port(transport: Transport) -> std::io::Result<u16> {
    let any = (Ipv4Addr::UNSPECIFIED, 0);
    let bound = match transport {
        Transport::Udp => UdpSocket::bind(any)?.local_addr(),
        Transport::Tcp | Transport::Sctp => TcpListener::bind(any)?.local_addr(),
    };
    bound.map(|address| address.port())
}

/// Returns the exit code of a container that did not start. Source: moby, `setExitCodeFromError`.
fn code_of(error: &DriverError) -> i32 {
    let text = error.to_string().to_lowercase();
    match error {
        DriverError::Invalid(_) if text.contains("file not found") || text.contains("no such file") => 127,
        DriverError::Invalid(_) if text.contains("permission denied") || text.contains("is a directory") => 126,
        _ => 128,
    }
}
