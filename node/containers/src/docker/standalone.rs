//! Standalone containers of Docker Engine that are attached to overlay networks.
//!
//! The engine stores all their state: a container's endpoint holds its address and, as a driver option, the node that
//! assigned it. A restarted daemon therefore finds all of them, and nothing is left behind when a container is removed,
//! even if shoal is not involved.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;

use async_trait::async_trait;
use bollard::models::{
    ContainerInspectResponse, ContainerSummary, EndpointSettings, Network, NetworkDisconnectRequest,
};
use bollard::query_parameters::{EventsOptionsBuilder, ListContainersOptionsBuilder};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use shoal_control::network::overlay::Attachment;
use shoal_control::network::overlay::standalone::{Standalone, StandaloneEndpoint};
use shoal_control::task::plan::{LABEL_NETWORK, LABEL_NODE, LABEL_TASK};
use shoal_protocol::{NodeId, ObjectId, TaskId};

use super::{DockerDriver, INSPECT_CONCURRENCY, failed, status};
use crate::driver::DriverError;
use crate::driver::standalone::StandaloneContainers;

/// Length of the ID prefix under which other containers can resolve a container. Source: Docker.
const SHORT_ID_CHARS: usize = 12;

/// Events of the engine that can change the list of containers or their names.
const EVENTS: [&str; 5] = ["create", "destroy", "rename", "connect", "disconnect"];

/// The network ID and gateway of each of the cluster's bridges, keyed by its name in the engine.
type Bridges = BTreeMap<String, (ObjectId, Option<Ipv4Addr>)>;

#[async_trait]
impl StandaloneContainers for DockerDriver {
    async fn standalone(&self) -> Result<BTreeMap<TaskId, Standalone>, DriverError> {
        let bridges = self.bridges_by_name().await?;
        let inspected = self.inspect_standalone(&bridges).await?;
        Ok(inspected
            .iter()
            .filter_map(|container| standalone(container, &bridges, self.config.node))
            .collect())
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        let filters = HashMap::from([
            ("type", vec!["container", "network"]),
            ("event", EVENTS.to_vec()),
        ]);
        let options = EventsOptionsBuilder::new().filters(&filters).build();

        let events = self.long_timeout.events(Some(options));
        events
            .take_while(|event| std::future::ready(event.is_ok()))
            .map(drop)
            .boxed()
    }

    async fn open_network(&self, attachment: &Attachment) -> Result<String, DriverError> {
        let _attaching = self.network_lock.lock().await;
        Ok(self.ensure_network(attachment).await?.name)
    }
}

impl DockerDriver {
    async fn bridges_by_name(&self) -> Result<Bridges, DriverError> {
        let networks = self.bridges().await?;
        Ok(networks.into_iter().filter_map(bridge).collect())
    }

    /// Disconnects standalone containers from the cluster's networks. The containers keep running.
    pub(super) async fn disconnect_standalone(&self) -> Result<(), DriverError> {
        let bridges = self.bridges_by_name().await?;

        for container in self.inspect_standalone(&bridges).await? {
            for (network, ..) in endpoints(&container, &bridges, self.config.node) {
                let id = container.id.clone().unwrap_or_default();
                tracing::info!(
                    container = id,
                    network,
                    "disconnecting a container from a network because this node leaves the cluster"
                );

                let request = NetworkDisconnectRequest {
                    container: id,
                    force: Some(true),
                };
                if let Err(error) = self.docker.disconnect_network(network, request).await {
                    tracing::warn!(network, %error, "failed to disconnect a container from a network");
                }
            }
        }
        Ok(())
    }

    /// Returns the containers in these bridges that belong to no task.
    async fn inspect_standalone(
        &self,
        bridges: &Bridges,
    ) -> Result<Vec<ContainerInspectResponse>, DriverError> {
        if bridges.is_empty() {
            return Ok(Vec::new()); // with an empty filter the engine would list all
        }

        let filters = HashMap::from([("network", bridges.keys().cloned().collect::<Vec<_>>())]);
        let options = ListContainersOptionsBuilder::new()
            .all(true)
            .filters(&filters)
            .build();
        let listed = self
            .docker
            .list_containers(Some(options))
            .await
            .map_err(|error| failed("failed to list containers", error))?;

        let ids = listed
            .into_iter()
            .filter(|summary| !is_task(summary))
            .filter_map(|summary| summary.id);
        let inspected: Vec<Option<ContainerInspectResponse>> = stream::iter(ids)
            .map(|id| self.inspect_if_exists(id))
            .buffer_unordered(INSPECT_CONCURRENCY)
            .try_collect()
            .await?;
        Ok(inspected.into_iter().flatten().collect())
    }

    async fn inspect_if_exists(
        &self,
        id: String,
    ) -> Result<Option<ContainerInspectResponse>, DriverError> {
        match self.docker.inspect_container(&id, None).await {
            Ok(inspected) => Ok(Some(inspected)),
            Err(error) if status(&error) == Some(404) => Ok(None), // removed meanwhile
            Err(error) => Err(failed("failed to inspect container", error)),
        }
    }
}

fn is_task(container: &ContainerSummary) -> bool {
    let labels = container.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key(LABEL_TASK))
}

fn bridge(network: Network) -> Option<(String, (ObjectId, Option<Ipv4Addr>))> {
    let id = network.labels?.get(LABEL_NETWORK)?.parse().ok()?;
    let gateway = network
        .ipam
        .and_then(|ipam| ipam.config?.into_iter().next()?.gateway?.parse().ok());
    Some((network.name?, (id, gateway)))
}

/// Returns all endpoints of a container, each with the name of its network.
fn all_endpoints(
    container: &ContainerInspectResponse,
) -> impl Iterator<Item = (&String, &EndpointSettings)> {
    let settings = container.network_settings.as_ref();
    let networks = settings.and_then(|settings| settings.networks.as_ref());
    networks.into_iter().flatten()
}

/// Returns a container's endpoints in the cluster's networks whose addresses this node assigned.
fn endpoints<'a>(
    container: &'a ContainerInspectResponse,
    bridges: &'a Bridges,
    node: NodeId,
) -> impl Iterator<Item = (&'a str, ObjectId, Ipv4Addr, &'a EndpointSettings)> {
    all_endpoints(container).filter_map(move |(name, endpoint)| {
        let (id, _) = bridges.get(name)?;
        let assigned_by = endpoint.driver_opts.as_ref()?.get(LABEL_NODE)?.parse().ok();
        if assigned_by != Some(node) {
            return None;
        }

        let ipam = endpoint.ipam_config.as_ref()?;
        let address = ipam.ipv4_address.as_ref()?.parse().ok()?;
        Some((name.as_str(), *id, address, endpoint))
    })
}

fn standalone(
    container: &ContainerInspectResponse,
    bridges: &Bridges,
    node: NodeId,
) -> Option<(TaskId, Standalone)> {
    let id = container.id.as_ref()?;
    let short_id = id.get(..SHORT_ID_CHARS)?;
    let task = TaskId(u128::from_str_radix(id.get(..32)?, 16).ok()?);
    let is_running = container.state.as_ref().and_then(|state| state.running) == Some(true);
    let name = container
        .name
        .as_deref()
        .unwrap_or_default()
        .trim_start_matches('/');

    let mut by_network = BTreeMap::new();
    for (_, network, address, endpoint) in endpoints(container, bridges, node) {
        let names = if is_running {
            dns_names(name, short_id, endpoint)
        } else {
            Vec::new()
        };
        by_network.insert(network, StandaloneEndpoint { address, names });
    }
    if by_network.is_empty() {
        return None;
    }

    let standalone = Standalone {
        endpoints: by_network,
        servers: upstream_servers(container, bridges),
    };
    Some((task, standalone))
}

/// Returns the names that resolve to an endpoint: the container's name, its short ID and the endpoint's aliases.
fn dns_names(name: &str, short_id: &str, endpoint: &EndpointSettings) -> Vec<String> {
    let mut names = vec![name.to_owned(), short_id.to_owned()];
    for alias in endpoint.aliases.iter().flatten() {
        if !names.contains(alias) {
            names.push(alias.clone());
        }
    }
    names
}

/// Returns the upstream DNS servers that the user configured, excluding the networks' gateways. `None` means the host's
/// servers.
fn upstream_servers(
    container: &ContainerInspectResponse,
    bridges: &Bridges,
) -> Option<Vec<String>> {
    if all_endpoints(container).all(|(name, _)| bridges.contains_key(name)) {
        return Some(Vec::new()); // the container is in no network outside the cluster
    }

    let configured = container.host_config.as_ref()?.dns.as_ref()?;
    let servers: Vec<String> = configured
        .iter()
        .filter(|server| !is_gateway(server, bridges))
        .cloned()
        .collect();
    (!servers.is_empty()).then_some(servers)
}

fn is_gateway(server: &str, bridges: &Bridges) -> bool {
    bridges
        .values()
        .any(|(_, gateway)| server.parse().ok() == *gateway)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(7);

    fn read(networks: &str, running: bool, dns: &str) -> Option<(TaskId, Standalone)> {
        let text = format!(
            r#"{{"Id": "{}", "Name": "/shop", "State": {{"Running": {running}}}, "HostConfig": {{"Dns": [{dns}]}},
                "NetworkSettings": {{"Networks": {{{networks}}}}}}}"#,
            "0a".repeat(32)
        );
        let gateway = Some(Ipv4Addr::new(10, 0, 1, 1));
        let bridges = BTreeMap::from([("shoal-skynet-1".to_owned(), (ObjectId(5), gateway))]);
        standalone(&serde_json::from_str(&text).unwrap(), &bridges, NODE)
    }

    fn attachment(node: NodeId) -> String {
        format!(
            r#""shoal-skynet-1": {{"IPAMConfig": {{"IPv4Address": "10.0.1.9"}}, "Aliases": ["buy", "0a0a0a0a0a0a"],
                "DriverOpts": {{"{LABEL_NODE}": "{node}"}}}}"#
        )
    }

    #[test]
    fn containers_are_found_with_their_addresses_and_names() {
        let (id, found) = read(&attachment(NODE), true, "").unwrap();
        assert_eq!(id.0, 0x0a0a_0a0a_0a0a_0a0a_0a0a_0a0a_0a0a_0a0a);
        let endpoint = &found.endpoints[&ObjectId(5)];
        assert_eq!(endpoint.address, Ipv4Addr::new(10, 0, 1, 9));
        assert_eq!(endpoint.names, ["shop", "0a0a0a0a0a0a", "buy"]);
        assert_eq!(
            found.servers,
            Some(Vec::new()),
            "it reaches nothing but the network"
        );
        let (_, stopped) = read(&attachment(NODE), false, "").unwrap();
        assert_eq!(
            stopped.endpoints[&ObjectId(5)].names,
            Vec::<String>::new(),
            "its address stays"
        );
        assert_eq!(
            read(&attachment(NodeId(8)), true, ""),
            None,
            "another node of this engine has it"
        );
        assert_eq!(read(r#""bridge": {}"#, true, ""), None);
    }

    #[test]
    fn the_dns_servers_of_the_user_are_the_upstreams() {
        let networks = format!(r#"{}, "bridge": {{}}"#, attachment(NODE));
        for (dns, want) in [
            (r#""10.0.1.1""#, None),
            (r#""10.0.1.1", "9.9.9.9""#, Some(vec!["9.9.9.9".to_owned()])),
            ("", None),
        ] {
            assert_eq!(read(&networks, true, dns).unwrap().1.servers, want, "{dns}");
        }
    }
}
