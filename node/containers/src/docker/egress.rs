//! Egress of containers in overlay networks, through the node's router as with the embedded driver. The engine connects
//! them only to their overlay networks, so their first interface is always in one of those.
//!
//! A container's address on the node's bridge is stored in a label, so a restarted daemon finds it again. Two kinds of
//! containers stay on the engine's own bridge instead, unless all their networks are internal: those with host-mode
//! ports, which the engine publishes there, and those in a bridge that an earlier version created.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use bollard::models::{ContainerInspectResponse, ContainerSummary};
use parking_lot::{Mutex, MutexGuard};
use shoal_control::network::overlay::Attachment;
use shoal_control::task::ContainerPlan;
use shoal_control::task::plan::LABEL_TASK;
use shoal_network::overlay::Egress;
use shoal_protocol::TaskId;

use super::DockerDriver;
use super::network::EngineNetwork;
use crate::driver::DriverError;
use crate::embedded::network::Network;
use crate::embedded::network::ipam::AddressPool;

/// Label with a container's addresses on the node's bridge and in its egress network, as in `10.212.7.2=10.0.1.2`.
const LABEL_EGRESS: &str = "shoal.task.outside";

/// The node's bridge and the addresses that are allocated on it.
pub(super) struct NodeBridge {
    pub(super) network: Arc<Network>,
    allocations: Mutex<Allocations>,
}

struct Allocations {
    addresses: AddressPool,
    tasks: BTreeMap<TaskId, Ipv4Addr>,
}

impl NodeBridge {
    fn allocations(&self) -> MutexGuard<'_, Allocations> {
        self.allocations.lock()
    }

    /// Releases the address of a container that was removed.
    pub(super) fn release(&self, task: TaskId) {
        let mut allocations = self.allocations();
        if let Some(address) = allocations.tasks.remove(&task) {
            allocations.addresses.release(address);
        }
    }
}

impl DockerDriver {
    /// Returns the node's bridge, which is created for the first container that needs it.
    pub(super) async fn node_bridge(&self) -> Result<&NodeBridge, DriverError> {
        self.node_bridge
            .get_or_try_init(|| self.open_node_bridge())
            .await
    }

    async fn open_node_bridge(&self) -> Result<NodeBridge, DriverError> {
        let config = &self.config;
        let network = Network::open(&config.data_dir, config.node, config.container_pool)
            .await
            .map_err(|error| io_failed("failed to create the containers' network", error))?;
        let network = Arc::new(network);
        Network::spawn_rule_repair(&network);

        let summaries = self.summaries(None).await?;
        let tasks: BTreeMap<TaskId, Ipv4Addr> =
            summaries.into_iter().filter_map(allocation).collect();
        let addresses = AddressPool::new(network.subnet(), tasks.values().copied().collect());

        Ok(NodeBridge {
            network,
            allocations: Mutex::new(Allocations { addresses, tasks }),
        })
    }

    /// Removes the node's bridge, even if an earlier daemon process created it.
    pub(super) async fn remove_node_bridge(&self) -> Result<(), DriverError> {
        if !Network::exists(self.config.node) {
            return Ok(());
        }
        let removed = self.node_bridge().await?.network.remove().await;
        removed.map_err(|error| io_failed("failed to remove the containers' network", error))
    }

    /// Allocates the egress of a new container; `None` if it uses the engine's bridge or must have no egress.
    /// `networks` are the engine's networks for its attachments.
    pub(super) async fn allocate_egress(
        &self,
        plan: &ContainerPlan,
        networks: &[EngineNetwork],
    ) -> Result<Option<Egress>, DriverError> {
        let attachment = if plan.has_only_internal_networks() {
            // The ingress reaches the published ports through the router, which lets no connection out.
            plan.attachments.first().filter(|_| !plan.is_isolated)
        } else {
            routed_attachment(plan, networks)
        };
        let Some(attachment) = attachment else {
            return Ok(None);
        };

        let bridge = self.node_bridge().await?;
        let address = {
            let mut allocations = bridge.allocations();
            let address = allocations.addresses.allocate().ok_or_else(|| {
                let subnet = bridge.network.subnet();
                DriverError::Refused(format!("no free address for a container in {subnet}"))
            })?;
            allocations.tasks.insert(plan.task, address);
            address
        };
        Ok(Some(bridge.network.egress(address, attachment.address)))
    }

    /// Returns the egress of an existing container.
    pub(super) async fn container_egress(
        &self,
        container: &ContainerInspectResponse,
    ) -> Result<Option<Egress>, DriverError> {
        let Some((outside, inside)) = addresses(container) else {
            return Ok(None);
        };
        let bridge = self.node_bridge().await?;
        Ok(Some(bridge.network.egress(outside, inside)))
    }
}

/// Returns the attachment through which a container reaches the outside; `None` if it uses the engine's bridge.
fn routed_attachment<'a>(
    plan: &'a ContainerPlan,
    networks: &[EngineNetwork],
) -> Option<&'a Attachment> {
    let attachments = plan.attachments.iter().zip(networks);
    let is_legacy = attachments
        .clone()
        .any(|(attachment, network)| !attachment.is_internal && !network.has_egress);
    if is_legacy || !plan.host_ports.is_empty() {
        return None;
    }

    // The engine routes through the network whose name sorts first.
    let routed = attachments.filter(|(_, network)| network.has_egress);
    let (attachment, _) = routed.min_by_key(|(_, network)| &network.name)?;
    Some(attachment)
}

pub(super) fn io_failed(what: &str, error: io::Error) -> DriverError {
    DriverError::Failed {
        what: what.to_owned(),
        source: error.into(),
    }
}

/// Returns the label that stores a container's egress addresses.
pub(super) fn label(egress: &Egress) -> (String, String) {
    (
        LABEL_EGRESS.to_owned(),
        format!("{}={}", egress.outside, egress.inside),
    )
}

/// Returns the addresses of a container on the node's bridge and in its egress network; `None` if it has no egress
/// through the router.
pub(super) fn addresses(container: &ContainerInspectResponse) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let labels = container.config.as_ref()?.labels.as_ref()?;
    parse_label(labels.get(LABEL_EGRESS)?)
}

/// Returns a container's task and its address on the node's bridge, as recorded in its labels.
fn allocation(container: ContainerSummary) -> Option<(TaskId, Ipv4Addr)> {
    let labels = container.labels?;
    let (outside, _) = parse_label(labels.get(LABEL_EGRESS)?)?;
    let task = labels.get(LABEL_TASK)?.parse().ok()?;
    Some((task, outside))
}

fn parse_label(label: &str) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let (outside, inside) = label.split_once('=')?;
    Some((outside.parse().ok()?, inside.parse().ok()?))
}
