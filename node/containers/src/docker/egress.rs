//! The way of containers in the cluster's networks to their machine: through the node's router, as with the embedded
//! driver. So the engine connects them with their networks alone, and the first interface is that of a network from the
//! first moment on.
//!
//! A container keeps its address on the node's bridge as a label, so a restarted daemon finds it again. The exceptions
//! stay on the engine's own bridge: containers with ports in host mode, which the engine opens and leads there, and
//! those in a bridge that an earlier version has made.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use bollard::models::ContainerInspectResponse;
use parking_lot::{Mutex, MutexGuard};
use shoal_control::task::ContainerPlan;
use shoal_control::task::plan::LABEL_TASK;
use shoal_network::overlay::WayOut;
use shoal_protocol::TaskId;

use super::DockerDriver;
use super::network::EngineNetwork;
use crate::driver::DriverError;
use crate::embedded::network::Network;
use crate::embedded::subnet::Addresses;

/// Label with a container's addresses on the node's bridge and in the network that leads it there, as in
/// `10.212.7.2=10.0.1.2`.
const LABEL_OUTSIDE: &str = "shoal.task.outside";

/// The node's bridge, with the addresses that containers have there.
pub(super) struct Outside {
    pub(super) network: Arc<Network>,
    given: Mutex<Given>,
}

struct Given {
    addresses: Addresses,
    tasks: BTreeMap<TaskId, Ipv4Addr>,
}

impl Outside {
    fn given(&self) -> MutexGuard<'_, Given> {
        self.given.lock()
    }

    /// Gives back the address of a container that was removed.
    pub(super) fn forget(&self, task: TaskId) {
        let mut given = self.given();
        if let Some(address) = given.tasks.remove(&task) {
            given.addresses.give_back(address);
        }
    }
}

impl DockerDriver {
    /// Returns the node's bridge, which is made for the first container that needs it.
    pub(super) async fn outside(&self) -> Result<&Outside, DriverError> {
        self.outside.get_or_try_init(|| self.open_outside()).await
    }

    async fn open_outside(&self) -> Result<Outside, DriverError> {
        let config = &self.config;
        let network = Network::open(&config.data_dir, config.node, config.container_pool, false).await;
        let network =
            Arc::new(network.map_err(|error| failed_here("failed to create the containers' network", error))?);
        Network::keep_rules(&network);
        let labels = self.summaries(None).await?.into_iter().filter_map(|summary| summary.labels);
        let tasks = labels.filter_map(|labels| {
            let (outside, _) = read(labels.get(LABEL_OUTSIDE)?)?;
            Some((labels.get(LABEL_TASK)?.parse().ok()?, outside))
        });
        let tasks: BTreeMap<TaskId, Ipv4Addr> = tasks.collect();
        let addresses = Addresses::new(network.subnet(), tasks.values().copied().collect());
        Ok(Outside { network, given: Mutex::new(Given { addresses, tasks }) })
    }

    /// Removes the node's bridge, also if an earlier daemon has made it.
    pub(super) async fn remove_outside(&self) -> Result<(), DriverError> {
        if !Network::exists(self.config.node) {
            return Ok(());
        }
        let removed = self.outside().await?.network.remove().await;
        removed.map_err(|error| failed_here("failed to remove the containers' network", error))
    }

    /// Returns the way of a new container to the machine; `None` if it has to be on the engine's bridge for that, or
    /// must not reach it. `networks` are those of the engine for its attachments.
    pub(super) async fn new_way(
        &self,
        plan: &ContainerPlan,
        networks: &[EngineNetwork],
    ) -> Result<Option<WayOut>, DriverError> {
        let places = plan.attachments.iter().zip(networks);
        let is_legacy = places.clone().any(|(place, network)| !place.is_internal && !network.leads_out);
        // As the engine chooses it.
        let leading = places.filter(|(_, network)| network.leads_out).min_by_key(|(_, network)| &network.name);
        let Some((place, _)) = leading.filter(|_| !is_legacy && plan.host_ports.is_empty()) else { return Ok(None) };
        let outside = self.outside().await?;
        let address = {
            let mut given = outside.given();
            let address = given.addresses.allocate().ok_or_else(|| {
                let subnet = outside.network.subnet();
                DriverError::Refused(format!("no free address for a container in {subnet}"))
            })?;
            given.tasks.insert(plan.task, address);
            address
        };
        Ok(Some(outside.network.way_out(address, place.address)))
    }

    /// Returns the way of a container that the engine has.
    pub(super) async fn way_of(&self, container: &ContainerInspectResponse) -> Result<Option<WayOut>, DriverError> {
        let Some((outside, inside)) = addresses(container) else { return Ok(None) };
        Ok(Some(self.outside().await?.network.way_out(outside, inside)))
    }
}

fn failed_here(what: &str, error: io::Error) -> DriverError {
    DriverError::Failed { what: what.to_owned(), source: error.into() }
}

/// Returns the label for a way.
pub(super) fn label(way: &WayOut) -> (String, String) {
    (LABEL_OUTSIDE.to_owned(), format!("{}={}", way.outside, way.inside))
}

/// Returns the addresses of a container on the node's bridge and in the network that leads it there; `None` if it is
/// not led there.
pub(super) fn addresses(container: &ContainerInspectResponse) -> Option<(Ipv4Addr, Ipv4Addr)> {
    read(container.config.as_ref()?.labels.as_ref()?.get(LABEL_OUTSIDE)?)
}

fn read(label: &str) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let (outside, inside) = label.split_once('=')?;
    Some((outside.parse().ok()?, inside.parse().ok()?))
}
