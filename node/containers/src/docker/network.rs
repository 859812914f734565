//! The cluster's networks with Docker Engine. Each is a bridge of the engine that has no address on the machine, but a
//! connection to the node's router. The engine does not need the daemon for it, so its containers start even while the
//! daemon is down.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;

use bollard::errors::Error;
use bollard::models::{
    ContainerInspectResponse, EndpointIpamConfig, EndpointSettings, Ipam, IpamConfig, Network,
    NetworkConnectRequest, NetworkCreateRequest, NetworkDisconnectRequest,
};
use bollard::query_parameters::{ListContainersOptionsBuilder, ListNetworksOptionsBuilder};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use shoal_control::overlay::Attachment;
use shoal_control::task::ContainerPlan;
use shoal_control::task::plan::{LABEL_CLUSTER, LABEL_NETWORK};
use shoal_network::kernel;
use shoal_network::overlay::{Egress, bridge, ipv6_of};
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::subnet::Subnet;
use shoal_protocol::{ObjectId, TaskId};
use tokio::net::UnixStream;

use super::isolation::isolate;
use super::{DockerDriver, HOST_DEFAULT, failed, message, status};
use crate::driver::DriverError;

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
            let ipam = EndpointIpamConfig {
                ipv4_address: Some(attachment.address.to_string()),
                ipv6_address: ipv6_of(attachment)
                    .map(|ipv6| ipv6.ipv6_of(attachment.address).to_string()),
                ..EndpointIpamConfig::default()
            };
            let endpoint = EndpointSettings {
                ipam_config: Some(ipam),
                ..EndpointSettings::default()
            };
            let request = NetworkConnectRequest {
                container: container.to_owned(),
                endpoint_config: Some(endpoint),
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

    /// Separates a running container from others on the engine's bridge, and connects it with the router directly. It
    /// stays as the engine has connected it if that fails, as with an engine that is reached over TCP.
    pub(super) async fn connect_directly(
        &self,
        task: TaskId,
        inspected: &ContainerInspectResponse,
    ) {
        let is_running = inspected.state.as_ref().and_then(|state| state.running) == Some(true);
        let Some(settings) = inspected.network_settings.as_ref().filter(|_| is_running) else {
            return;
        };
        let names = || settings.networks.iter().flat_map(HashMap::keys);
        let is_in = |network: NodeNetwork| names().any(|name| name == network.name());
        let Some(path) = settings
            .sandbox_key
            .as_ref()
            .filter(|_| !is_in(NodeNetwork::Host))
        else {
            return;
        };
        let connected = async {
            let namespace = self.open_in_engine(path, OFlags::RDONLY).await?;
            isolate(&namespace).await?;
            if let Some(egress) = self
                .container_egress(inspected)
                .await
                .map_err(io::Error::other)?
            {
                self.config.overlay.add_egress(task, egress).await?;
            }
            let is_attached = names().any(|name| is_cluster_network(name));
            if is_attached {
                self.config.overlay.take_over(task, namespace).await
            } else {
                Ok(())
            }
        };
        if let Err(error) = connected.await {
            tracing::debug!(%task, %error, "failed to connect a container directly to the router; it stays on its bridges");
        }
    }

    /// Opens a path in the engine's mount namespace, such as that of a container's network namespace.
    pub(super) async fn open_in_engine(&self, path: &str, flags: OFlags) -> io::Result<File> {
        let host = self.config.host.as_deref().unwrap_or(HOST_DEFAULT);
        let socket = host
            .strip_prefix("unix://")
            .ok_or(io::ErrorKind::Unsupported)?;
        let engine = UnixStream::connect(socket)
            .await?
            .peer_cred()?
            .pid()
            .ok_or(io::ErrorKind::NotFound)?;
        let root = File::open(format!("/proc/{engine}/root"))?;
        Ok(openat2(
            root,
            path,
            flags | OFlags::CLOEXEC,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        )?
        .into())
    }

    /// Creates a network's bridge if it is missing, and connects it to this node's router.
    pub(super) async fn ensure_network(
        &self,
        attachment: &Attachment,
    ) -> Result<EngineNetwork, DriverError> {
        let network = self.select_network(attachment).await?;
        let bridge = bridge::name(attachment.network, attachment.subnet);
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
        // The engine prefers networks with IPv6, whatever their names are: users' own containers would lose their
        // published ports.
        if attachment.is_internal
            || ipv6_of(attachment).is_some()
            || !self.config.overlay.has_router_egress()
        {
            return Ok(internal);
        }
        if self.has_network(&internal.name).await? {
            // The engine would also remove a network whose containers are created but not started.
            let filters = HashMap::from([("network", vec![internal.name.clone()])]);
            let options = ListContainersOptionsBuilder::new()
                .all(true)
                .filters(&filters)
                .build();
            let containers = self.docker.list_containers(Some(options)).await;
            if !containers
                .map_err(|error| failed("failed to list containers", error))?
                .is_empty()
            {
                return Ok(internal);
            }
            let removed = self.docker.remove_network(&internal.name).await;
            removed.map_err(|error| failed("failed to replace a network's bridge", error))?;
        }
        Ok(EngineNetwork {
            name: routed,
            has_egress: true,
        })
    }

    async fn create_network(
        &self,
        attachment: &Attachment,
        EngineNetwork { name, has_egress }: &EngineNetwork,
        bridge: &str,
    ) -> Result<(), DriverError> {
        let block = |subnet: String, gateway: String| IpamConfig {
            subnet: Some(subnet),
            gateway: Some(gateway),
            ..IpamConfig::default()
        };
        let ipv6 = ipv6_of(attachment).map(|ipv6| {
            // The engine gives the gateway's address to the machine, where no container looks for it: see
            // `overlay::bridge`.
            block(
                ipv6.map_subnet(attachment.subnet).to_string(),
                ipv6.ipv6_of(attachment.gateway).to_string(),
            )
        });
        let enable_ipv6 = ipv6.as_ref().map(|_| true);
        let blocks = [block(
            attachment.subnet.to_string(),
            attachment.gateway.to_string(),
        )]
        .into_iter()
        .chain(ipv6);
        let options = [
            (
                "com.docker.network.bridge.enable_ip_masquerade",
                "false".to_owned(),
            ),
            ("com.docker.network.bridge.inhibit_ipv4", "true".to_owned()),
            ("com.docker.network.bridge.name", bridge.to_owned()),
            ("com.docker.network.driver.mtu", attachment.mtu.to_string()),
        ];
        let labels = self
            .config
            .cluster
            .map(|cluster| (LABEL_CLUSTER.to_owned(), cluster.to_string()));
        let labels = labels
            .into_iter()
            .chain([(LABEL_NETWORK.to_owned(), attachment.network.to_string())]);
        let request = NetworkCreateRequest {
            name: name.clone(),
            driver: Some(NodeNetwork::Bridge.name().to_owned()),
            internal: Some(!has_egress),
            enable_ipv6,
            ipam: Some(Ipam {
                config: Some(blocks.collect()),
                ..Ipam::default()
            }),
            options: Some(options.map(|(key, value)| (key.to_owned(), value)).into()),
            labels: Some(labels.collect()),
            ..NetworkCreateRequest::default()
        };
        if self.has_network(name).await? {
            return Ok(());
        }
        if enable_ipv6 == Some(true)
            && let Err(error) = keep_router_advertisements()
        {
            tracing::warn!(%error, "failed to keep accepting router advertisements; check this machine's IPv6 default route");
        }
        let mut created = self.docker.create_network(request.clone()).await;
        if created.is_err() && !self.has_network(name).await? {
            // The addresses may be those of a network that the cluster no longer has, or of a cluster that this node
            // has left while the engine was down. Only such networks are removed: the engine would also remove those
            // whose containers are created but not started.
            let bridges = self.networks_with_label(LABEL_CLUSTER.to_owned()).await?;
            self.remove_bridges(
                bridges
                    .into_iter()
                    .filter(|bridge| overlaps(bridge, attachment.subnet)),
            )
            .await;
            created = self.docker.create_network(request).await;
        }
        match created {
            Err(error) if !self.has_network(name).await? => {
                Err(self.explain_conflict(attachment, error).await)
            }
            // Another task, or another node of this engine, may have created it first.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns why a bridge could not be created. Names the network of the engine that has its addresses, which the
    /// engine does not.
    async fn explain_conflict(&self, attachment: &Attachment, error: Error) -> DriverError {
        let name = &attachment.name;
        let networks = self.docker.list_networks(None).await.unwrap_or_default();
        let other = networks
            .into_iter()
            .find(|other| overlaps(other, attachment.subnet))
            .and_then(|other| other.name);
        match other {
            Some(other) => DriverError::Refused(format!(
                "failed to create a bridge for the network {name}: {}; the engine's network {other} has addresses of {}: remove it with \
                 'docker network rm {other}'",
                message(error),
                attachment.subnet
            )),
            None => failed(
                &format!("failed to create a bridge for the network {name}"),
                error,
            ),
        }
    }

    /// Lists the cluster's bridges of the engine.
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
    async fn remove_bridges(&self, bridges: impl IntoIterator<Item = Network>) {
        for name in bridges.into_iter().filter_map(|network| network.name) {
            if let Err(error) = self.docker.remove_network(&name).await {
                tracing::info!(name, %error, "failed to remove the Docker bridge of an overlay network");
            }
        }
    }
}

/// Makes this machine accept router advertisements even when it forwards IPv6. The engine turns on forwarding with its
/// first network that has IPv6, and the machine would lose its default route. Source: Linux,
/// `Documentation/networking/ip-sysctl.rst`, `accept_ra`.
fn keep_router_advertisements() -> io::Result<()> {
    const SETTINGS: &str = "/proc/sys/net/ipv6/conf";
    if fs::read_to_string(format!("{SETTINGS}/all/forwarding"))?.trim() != "0" {
        return Ok(()); // the operator who turned on forwarding has decided on this, too
    }
    for entry in fs::read_dir(SETTINGS)? {
        let interface = entry?;
        let setting = interface.path().join("accept_ra");
        // Future interfaces may be those of containers, whose advertisements must be ignored. An interface that is gone
        // has no setting.
        let exists = !["all", "default"]
            .map(Into::into)
            .contains(&interface.file_name());
        if exists && fs::read_to_string(&setting).is_ok_and(|value| value.trim() == "1") {
            fs::write(&setting, "2")?;
        }
    }
    Ok(())
}

fn overlaps(network: &Network, addresses: Subnet) -> bool {
    let mut blocks = network.ipam.iter().flat_map(|ipam| &ipam.config).flatten();
    blocks.any(|block| {
        block
            .subnet
            .as_ref()
            .and_then(|subnet| subnet.parse().ok())
            .is_some_and(|subnet: Subnet| subnet.overlaps(addresses))
    })
}

/// The engine's network that backs an overlay network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineNetwork {
    pub name: String,
    /// True if containers have their default route there, which leads them to the node's router.
    pub has_egress: bool,
}

/// A part of all names that [`engine_names`] returns.
pub const NETWORK_NAME_PREFIX: &str = "shoal-";

/// Prefix of the networks with egress. The engine gives a container's default route and published ports to its network
/// whose name sorts first, so standalone containers keep them in their own networks.
const SORT_LAST_PREFIX: &str = "zz-";

/// Returns the two possible names of the engine's network for a subnet: with egress, and without. Nodes that share an
/// engine share the network.
pub fn engine_names(network: ObjectId, name: &str, subnet: Subnet) -> [String; 2] {
    let internal = format!(
        "{NETWORK_NAME_PREFIX}{name}-{}",
        &kernel::digest(&format!("{network} {subnet}"))[..8]
    );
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
