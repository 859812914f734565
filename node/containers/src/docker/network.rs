//! The cluster's networks with Docker Engine. Each is an engine bridge that has no address on the host and is connected
//! to the node's router. The engine manages the bridge without the daemon, so its containers start even while the
//! daemon is down.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;

use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{
    ContainerInspectResponse, EndpointIpamConfig, EndpointSettings, Ipam, IpamConfig, Network,
    NetworkConnectRequest, NetworkCreateRequest, NetworkDisconnectRequest, NetworkSettings,
};
use bollard::query_parameters::{ListContainersOptionsBuilder, ListNetworksOptionsBuilder};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use shoal_control::network::overlay::Attachment;
use shoal_control::task::ContainerPlan;
use shoal_control::task::plan::{LABEL_CLUSTER, LABEL_NETWORK};
use shoal_network::kernel;
use shoal_network::overlay::{Egress, bridge_name, ipv6_of};
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::{ObjectId, TaskId};
use tokio::net::UnixStream;

use super::isolation::isolate;
use super::{DockerDriver, HOST_DEFAULT, failed, message, status};
use crate::driver::DriverError;
use crate::embedded::network::ipv6::keep_router_advertisements;

/// The option of the engine's default bridge that shows its setting `ip`, the address of published ports.
const OPTION_PORT_ADDRESS: &str = "com.docker.network.bridge.host_binding_ipv4";

impl DockerDriver {
    /// Returns the engine's networks for a container.
    pub(super) async fn ensure_networks(
        &self,
        plan: &ContainerPlan,
    ) -> Result<Vec<EngineNetwork>, DriverError> {
        // One task at a time: a bridge that another task is creating would look like an old one with the same
        // addresses.
        let _attaching = self.network_lock.lock().await;

        let mut networks = Vec::new();
        for attachment in &plan.attachments {
            networks.push(self.ensure_network(attachment).await?);
        }
        Ok(networks)
    }

    /// Connects a container that has not been started yet to the cluster's networks, and sets up its egress.
    pub(super) async fn attach(
        &self,
        plan: &ContainerPlan,
        container: &str,
        networks: &[EngineNetwork],
        egress: Option<Egress>,
    ) -> Result<(), DriverError> {
        for (attachment, network) in plan.attachments.iter().zip(networks) {
            let request = NetworkConnectRequest {
                container: container.to_owned(),
                endpoint_config: Some(endpoint_settings(attachment)),
            };
            let connected = self.docker.connect_network(&network.name, request).await;
            connected.map_err(|error| failed("failed to connect container to a network", error))?;
        }

        if plan.is_isolated || egress.is_some() {
            let request = NetworkDisconnectRequest {
                container: container.to_owned(),
                force: None,
            };
            let disconnected = self
                .docker
                .disconnect_network(NodeNetwork::Bridge.name(), request)
                .await;
            disconnected
                .map_err(|error| failed("failed to disconnect container from the bridge", error))?;
        }

        let Some(egress) = egress else { return Ok(()) };
        self.config
            .overlay
            .add_egress(plan.task, egress)
            .await
            .map_err(|error| {
                DriverError::Refused(format!("failed to set up the container's egress: {error}"))
            })
    }

    /// Isolates a running container from others on the engine's bridge, and connects it directly to the router. If that
    /// fails, as it does with an engine that is reached over TCP, the container stays as the engine connected it.
    pub(super) async fn connect_directly(
        &self,
        task: TaskId,
        inspected: &ContainerInspectResponse,
    ) {
        let is_running = inspected.state.as_ref().and_then(|state| state.running) == Some(true);
        if !is_running {
            return;
        }
        let Some(settings) = &inspected.network_settings else {
            return;
        };
        if network_names(settings).any(|name| name == NodeNetwork::Host.name()) {
            return;
        }
        let Some(path) = &settings.sandbox_key else {
            return;
        };

        let connected = async {
            let namespace = self.open_in_engine(path, OFlags::RDONLY).await?;
            isolate(&namespace).await?;

            let egress = self.container_egress(inspected).await;
            if let Some(egress) = egress.map_err(io::Error::other)? {
                self.config.overlay.add_egress(task, egress).await?;
            }

            if has_cluster_ipv6(settings) {
                let bridge = self.node_bridge().await.map_err(io::Error::other)?;
                bridge.network.enable_ipv6_egress().await;
            }

            if network_names(settings).any(is_cluster_network) {
                self.config.overlay.take_over(task, namespace).await
            } else {
                Ok(())
            }
        };
        if let Err(error) = connected.await {
            tracing::debug!(
                %task,
                %error,
                "failed to connect a container directly to the router; it stays on its bridges"
            );
        }
    }

    /// Opens a path in the engine's mount namespace, such as that of a container's network namespace.
    pub(super) async fn open_in_engine(&self, path: &str, flags: OFlags) -> io::Result<File> {
        let host = self.config.host.as_deref().unwrap_or(HOST_DEFAULT);
        let socket = host
            .strip_prefix("unix://")
            .ok_or(io::ErrorKind::Unsupported)?;
        let engine_pid = UnixStream::connect(socket)
            .await?
            .peer_cred()?
            .pid()
            .ok_or(io::ErrorKind::NotFound)?;

        let root = File::open(format!("/proc/{engine_pid}/root"))?;
        let flags = flags | OFlags::CLOEXEC;
        let file = openat2(root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT)?;
        Ok(file.into())
    }

    /// Creates a network's bridge if it is missing, and connects it to this node's router.
    pub(super) async fn ensure_network(
        &self,
        attachment: &Attachment,
    ) -> Result<EngineNetwork, DriverError> {
        let network = self.select_network(attachment).await?;
        let bridge = bridge_name(attachment.network, attachment.subnet);
        self.create_network(attachment, &network, &bridge).await?;

        let connected = self
            .config
            .overlay
            .connect_bridge(attachment, &bridge)
            .await;
        connected.map_err(|error| {
            let name = &attachment.name;
            DriverError::Refused(format!(
                "failed to connect this node to the network {name}: {error}"
            ))
        })?;
        Ok(network)
    }

    /// Selects the engine's network for an attachment. A network without egress that an earlier version created is kept
    /// while it has containers.
    async fn select_network(&self, attachment: &Attachment) -> Result<EngineNetwork, DriverError> {
        let [routed, internal] =
            engine_names(attachment.network, &attachment.name, attachment.subnet);
        let internal = EngineNetwork {
            name: internal,
            has_egress: false,
        };

        // The engine prefers networks with IPv6 regardless of their names, so standalone containers would lose their
        // published ports.
        if attachment.is_internal || ipv6_of(attachment).is_some() {
            return Ok(internal);
        }

        if self.has_network(&internal.name).await? {
            // The engine would not refuse to remove a network whose containers are created but not started.
            if self.has_containers(&internal.name).await? {
                return Ok(internal);
            }

            tracing::debug!(network = %internal.name, "replacing an unused bridge that has no egress");
            let removed = self.docker.remove_network(&internal.name).await;
            removed.map_err(|error| failed("failed to replace a network's bridge", error))?;
        }

        Ok(EngineNetwork {
            name: routed,
            has_egress: true,
        })
    }

    /// Reports whether any container, running or not, is connected to a network of the engine.
    async fn has_containers(&self, network: &str) -> Result<bool, DriverError> {
        let filters = HashMap::from([("network", vec![network])]);
        let options = ListContainersOptionsBuilder::new()
            .all(true)
            .filters(&filters)
            .build();

        let containers = self
            .docker
            .list_containers(Some(options))
            .await
            .map_err(|error| failed("failed to list containers", error))?;
        Ok(!containers.is_empty())
    }

    async fn create_network(
        &self,
        attachment: &Attachment,
        network: &EngineNetwork,
        bridge: &str,
    ) -> Result<(), DriverError> {
        let name = &network.name;
        let request = self.network_request(attachment, network, bridge);
        if self.has_network(name).await? {
            return Ok(());
        }

        if request.enable_ipv6 == Some(true)
            && let Err(error) = keep_router_advertisements()
        {
            tracing::warn!(
                %error,
                "failed to keep accepting router advertisements; check this machine's IPv6 default route"
            );
        }

        let mut created = self.docker.create_network(request.clone()).await;
        if created.is_err() && !self.has_network(name).await? {
            // The subnet may still belong to a network that the cluster no longer has, or to a cluster that this node
            // left while the engine was down. Remove only overlapping bridges, because the engine would not refuse to
            // remove one whose containers are created but not started.
            tracing::debug!(network = %name, "failed to create a bridge; removing overlapping ones and retrying");
            let mut bridges = self.networks_with_label(LABEL_CLUSTER.to_owned()).await?;
            bridges.retain(|bridge| overlaps(bridge, attachment.subnet));
            self.remove_bridges(bridges).await;
            created = self.docker.create_network(request).await;
        }

        match created {
            Err(error) if !self.has_network(name).await? => {
                Err(self.explain_conflict(attachment, error).await)
            }
            // Another task, or another node that shares this engine, may have created it first.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns the request that creates `network` with `bridge` as its interface name.
    fn network_request(
        &self,
        attachment: &Attachment,
        network: &EngineNetwork,
        bridge: &str,
    ) -> NetworkCreateRequest {
        let mut blocks = vec![ipam_config(attachment.subnet, attachment.gateway)];
        let mut enable_ipv6 = None;
        if let Some(ipv6) = ipv6_of(attachment) {
            // The engine assigns the gateway's address to the host, where no container looks for it: see
            // `overlay::bridge`.
            let subnet = ipv6.map_subnet(attachment.subnet);
            blocks.push(ipam_config(subnet, ipv6.ipv6_of(attachment.gateway)));
            enable_ipv6 = Some(true);
        }

        let options = [
            (
                "com.docker.network.bridge.enable_ip_masquerade",
                "false".to_owned(),
            ),
            ("com.docker.network.bridge.inhibit_ipv4", "true".to_owned()),
            ("com.docker.network.bridge.name", bridge.to_owned()),
            ("com.docker.network.driver.mtu", attachment.mtu.to_string()),
        ];

        let mut labels = HashMap::new();
        if let Some(cluster) = self.config.cluster {
            labels.insert(LABEL_CLUSTER.to_owned(), cluster.to_string());
        }
        labels.insert(LABEL_NETWORK.to_owned(), attachment.network.to_string());

        NetworkCreateRequest {
            name: network.name.clone(),
            driver: Some(NodeNetwork::Bridge.name().to_owned()),
            internal: Some(!network.has_egress),
            enable_ipv6,
            ipam: Some(Ipam {
                config: Some(blocks),
                ..Ipam::default()
            }),
            options: Some(options.map(|(key, value)| (key.to_owned(), value)).into()),
            labels: Some(labels),
            ..NetworkCreateRequest::default()
        }
    }

    /// Returns the error for a bridge that could not be created. Unlike the engine's error, it names the network whose
    /// subnet overlaps.
    async fn explain_conflict(&self, attachment: &Attachment, error: Error) -> DriverError {
        let name = &attachment.name;
        let networks = self.docker.list_networks(None).await.unwrap_or_default();
        let other = networks
            .into_iter()
            .find(|other| overlaps(other, attachment.subnet))
            .and_then(|other| other.name);

        match other {
            Some(other) => DriverError::Refused(format!(
                "failed to create a bridge for the network {name}: {}; the engine's network {other} overlaps {}; \
                 remove it with 'docker network rm {other}'",
                message(error),
                attachment.subnet
            )),
            None => failed(
                &format!("failed to create a bridge for the network {name}"),
                error,
            ),
        }
    }

    /// Lists the engine's bridges that belong to the cluster.
    pub(super) async fn bridges(&self) -> Result<Vec<Network>, DriverError> {
        match self.config.cluster {
            Some(cluster) => {
                self.networks_with_label(format!("{LABEL_CLUSTER}={cluster}"))
                    .await
            }
            None => Ok(Vec::new()),
        }
    }

    async fn networks_with_label(&self, label: String) -> Result<Vec<Network>, DriverError> {
        let options = ListNetworksOptionsBuilder::new()
            .filters(&HashMap::from([("label", vec![label])]))
            .build();
        self.docker
            .list_networks(Some(options))
            .await
            .map_err(|error| failed("failed to list networks", error))
    }

    async fn has_network(&self, name: &str) -> Result<bool, DriverError> {
        match self.docker.inspect_network(name, None).await {
            Ok(_) => Ok(true),
            Err(error) if status(&error) == Some(404) => Ok(false),
            Err(error) => Err(failed("failed to inspect a network", error)),
        }
    }

    /// Removes the cluster's bridges.
    pub(super) async fn remove_networks(&self) -> Result<(), DriverError> {
        self.remove_bridges(self.bridges().await?).await;
        Ok(())
    }

    /// Removes bridges. Those of running containers stay, because other nodes may share the engine.
    async fn remove_bridges(&self, bridges: Vec<Network>) {
        for name in bridges.into_iter().filter_map(|network| network.name) {
            if let Err(error) = self.docker.remove_network(&name).await {
                tracing::info!(name, %error, "failed to remove the Docker bridge of an overlay network");
            }
        }
    }
}

/// Returns the address on which the engine has to open ports in host mode; `None` if its operator has chosen one.
///
/// By default the engine also listens on IPv6, with a proxy through which every client seems to come from the bridge's
/// private address. So it gets only IPv4, and the ingress serves IPv6.
pub(super) async fn port_address(docker: &Docker) -> Result<Option<Ipv4Addr>, DriverError> {
    let options = match docker
        .inspect_network(NodeNetwork::Bridge.name(), None)
        .await
    {
        Ok(bridge) => bridge.options.unwrap_or_default(),
        Err(error) if status(&error) == Some(404) => HashMap::new(),
        Err(error) => return Err(failed("failed to inspect a network", error)),
    };

    let is_default = options
        .get(OPTION_PORT_ADDRESS)
        .is_none_or(|address| address.parse() == Ok(Ipv4Addr::UNSPECIFIED));
    Ok(is_default.then_some(Ipv4Addr::UNSPECIFIED))
}

/// Returns the endpoint settings that give a container its addresses in a network.
fn endpoint_settings(attachment: &Attachment) -> EndpointSettings {
    let ipv6_address = ipv6_of(attachment).map(|ipv6| ipv6.ipv6_of(attachment.address));
    let ipam = EndpointIpamConfig {
        ipv4_address: Some(attachment.address.to_string()),
        ipv6_address: ipv6_address.map(|address| address.to_string()),
        ..EndpointIpamConfig::default()
    };

    EndpointSettings {
        ipam_config: Some(ipam),
        ..EndpointSettings::default()
    }
}

fn ipam_config(subnet: impl ToString, gateway: impl ToString) -> IpamConfig {
    IpamConfig {
        subnet: Some(subnet.to_string()),
        gateway: Some(gateway.to_string()),
        ..IpamConfig::default()
    }
}

/// Returns the names of the networks that a container is connected to.
fn network_names(settings: &NetworkSettings) -> impl Iterator<Item = &str> {
    let names = settings.networks.iter().flat_map(HashMap::keys);
    names.map(String::as_str)
}

/// Returns true if a container has an IPv6 address in a network of the cluster.
fn has_cluster_ipv6(settings: &NetworkSettings) -> bool {
    settings.networks.iter().flatten().any(|(name, endpoint)| {
        let address = endpoint.global_ipv6_address.as_deref().unwrap_or_default();
        is_cluster_network(name) && !address.is_empty()
    })
}

fn overlaps(network: &Network, addresses: Subnet) -> bool {
    let blocks = network.ipam.iter().flat_map(|ipam| &ipam.config).flatten();
    blocks
        .filter_map(|block| block.subnet.as_ref()?.parse().ok())
        .any(|subnet: Subnet| subnet.overlaps(addresses))
}

/// The engine's network that backs an overlay network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineNetwork {
    pub name: String,
    /// True if containers have their default route in this network, through the node's router.
    pub has_egress: bool,
}

/// A substring of every name that [`engine_names`] returns.
pub const NETWORK_NAME_PREFIX: &str = "shoal-";

/// Prefix of the networks with egress. The engine gives a container's default route and published ports to its network
/// whose name sorts first, so standalone containers keep them in their own networks.
const SORT_LAST_PREFIX: &str = "zz-";

/// Returns the two possible names of the engine's network for a subnet: with egress, and without. Nodes that share an
/// engine share the network.
pub fn engine_names(network: ObjectId, name: &str, subnet: Subnet) -> [String; 2] {
    let digest = kernel::digest(&format!("{network} {subnet}"));
    let internal = format!("{NETWORK_NAME_PREFIX}{name}-{}", &digest[..8]);
    [format!("{SORT_LAST_PREFIX}{internal}"), internal]
}

fn is_cluster_network(engine_name: &str) -> bool {
    engine_name
        .trim_start_matches(SORT_LAST_PREFIX)
        .starts_with(NETWORK_NAME_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bridge_with_overlapping_addresses_conflicts() {
        let network = |subnet: Option<&str>| {
            let config = IpamConfig {
                subnet: subnet.map(str::to_owned),
                ..IpamConfig::default()
            };
            Network {
                ipam: Some(Ipam {
                    config: Some(vec![config]),
                    ..Ipam::default()
                }),
                ..Network::default()
            }
        };
        for (subnet, want) in [
            (Some("10.0.1.0/24"), true),
            (Some("10.0.0.0/16"), true),
            (Some("10.0.2.0/24"), false),
            (Some("fd00::/64"), false),
            (None, false),
        ] {
            let found = overlaps(&network(subnet), "10.0.1.0/24".parse().unwrap());
            assert_eq!(found, want, "{subnet:?}");
        }
        assert!(!overlaps(
            &Network::default(),
            "10.0.1.0/24".parse().unwrap()
        ));
    }
}
