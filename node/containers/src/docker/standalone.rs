//! Standalone containers of Docker Engine that are attached to overlay networks.
//!
//! The engine stores everything about them: a container's endpoint has its address and, as an option, the node that
//! assigned it. So a daemon finds all of them after a restart, and nothing is left over when a container is removed,
//! even without shoal.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;

use async_trait::async_trait;
use bollard::models::{
    ContainerInspectResponse, EndpointSettings, Network, NetworkDisconnectRequest,
};
use bollard::query_parameters::{EventsOptionsBuilder, ListContainersOptionsBuilder};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use shoal_control::overlay::Attachment;
use shoal_control::overlay::standalone::{Standalone, StandaloneEndpoint};
use shoal_control::task::plan::{LABEL_NETWORK, LABEL_NODE, LABEL_TASK};
use shoal_protocol::{NodeId, ObjectId, TaskId};

use super::{DockerDriver, INSPECT_CONCURRENCY, failed, status};
use crate::driver::DriverError;
use crate::driver::standalone::StandaloneContainers;

/// Length of the identifier prefix by which other containers find a container. Source: Docker.
const SHORT_ID_CHARS: usize = 12;

/// Events of the engine that can change the list of containers or their names.
const EVENTS: [&str; 5] = ["create", "destroy", "rename", "connect", "disconnect"];

/// The cluster's bridges by the engine's names, with their networks and gateways.
type Bridges = BTreeMap<String, (ObjectId, Option<Ipv4Addr>)>;

#[async_trait]
impl StandaloneContainers for DockerDriver {
    async fn standalone(&self) -> Result<BTreeMap<TaskId, Standalone>, DriverError> {
        let bridges: Bridges = self
            .bridges()
            .await?
            .into_iter()
            .filter_map(bridge)
            .collect();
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
    /// Disconnects users' containers from the cluster's networks. The containers continue to run.
    pub(super) async fn disconnect_standalone(&self) -> Result<(), DriverError> {
        let bridges: Bridges = self
            .bridges()
            .await?
            .into_iter()
            .filter_map(bridge)
            .collect();
        for container in self.inspect_standalone(&bridges).await? {
            for network in
                endpoints(&container, &bridges, self.config.node).map(|(network, ..)| network)
            {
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
        let is_task = |labels: &HashMap<String, String>| labels.contains_key(LABEL_TASK);
        let listed = listed
            .into_iter()
            .filter(|summary| !summary.labels.as_ref().is_some_and(is_task));
        let inspected: Vec<Option<ContainerInspectResponse>> =
            stream::iter(listed.filter_map(|summary| summary.id))
                .map(|id| async move {
                    match self.docker.inspect_container(&id, None).await {
                        Ok(inspected) => Ok(Some(inspected)),
                        Err(error) if status(&error) == Some(404) => Ok(None), // removed meanwhile
                        Err(error) => Err(failed("failed to inspect container", error)),
                    }
                })
                .buffer_unordered(INSPECT_CONCURRENCY)
                .try_collect()
                .await?;
        Ok(inspected.into_iter().flatten().collect())
    }
}

fn bridge(network: Network) -> Option<(String, (ObjectId, Option<Ipv4Addr>))> {
    let id = network.labels?.get(LABEL_NETWORK)?.parse().ok()?;
    let gateway = network
        .ipam
        .and_then(|ipam| ipam.config?.into_iter().next()?.gateway?.parse().ok());
    Some((network.name?, (id, gateway)))
}

/// Returns the endpoints of a container in networks of the cluster that this node has assigned.
fn endpoints<'a>(
    container: &'a ContainerInspectResponse,
    bridges: &'a Bridges,
    node: NodeId,
) -> impl Iterator<Item = (&'a str, ObjectId, Ipv4Addr, &'a EndpointSettings)> {
    let networks = container
        .network_settings
        .as_ref()
        .and_then(|settings| settings.networks.as_ref());
    networks
        .into_iter()
        .flatten()
        .filter_map(move |(name, endpoint)| {
            let (id, _) = bridges.get(name)?;
            let assigned_by = endpoint.driver_opts.as_ref()?.get(LABEL_NODE)?.parse().ok();
            let address = endpoint
                .ipam_config
                .as_ref()?
                .ipv4_address
                .as_ref()?
                .parse()
                .ok()?;
            (assigned_by == Some(node)).then_some((name.as_str(), *id, address, endpoint))
        })
}

fn standalone(
    container: &ContainerInspectResponse,
    bridges: &Bridges,
    node: NodeId,
) -> Option<(TaskId, Standalone)> {
    let id = container.id.as_ref()?;
    let is_running = container.state.as_ref().and_then(|state| state.running) == Some(true);
    let name = container
        .name
        .as_deref()
        .unwrap_or_default()
        .trim_start_matches('/');
    let attachment =
        |(_, network, address, endpoint): (&str, ObjectId, Ipv4Addr, &EndpointSettings)| {
            let mut names = vec![name.to_owned(), id.get(..SHORT_ID_CHARS)?.to_owned()];
            for alias in endpoint.aliases.iter().flatten() {
                if !names.contains(alias) {
                    names.push(alias.clone());
                }
            }
            Some((
                network,
                StandaloneEndpoint {
                    address,
                    names: if is_running { names } else { Vec::new() },
                },
            ))
        };
    let places: BTreeMap<_, _> = endpoints(container, bridges, node)
        .filter_map(attachment)
        .collect();
    let task = TaskId(u128::from_str_radix(id.get(..32)?, 16).ok()?);
    (!places.is_empty()).then(|| {
        (
            task,
            Standalone {
                endpoints: places,
                servers: upstream_servers(container, bridges),
            },
        )
    })
}

/// Returns the upstream DNS servers: those that the user set, without the networks' gateways. `None` means the
/// machine's.
fn upstream_servers(
    container: &ContainerInspectResponse,
    bridges: &Bridges,
) -> Option<Vec<String>> {
    let networks = container
        .network_settings
        .as_ref()
        .and_then(|settings| settings.networks.as_ref());
    if networks
        .into_iter()
        .flatten()
        .all(|(name, _)| bridges.contains_key(name))
    {
        return Some(Vec::new()); // it reaches no other network
    }
    let is_gateway = |server: &str| {
        bridges
            .values()
            .any(|(_, gateway)| server.parse().ok() == *gateway)
    };
    let named = container
        .host_config
        .as_ref()
        .and_then(|config| config.dns.as_ref())
        .into_iter()
        .flatten();
    let named: Vec<String> = named
        .filter(|server| !is_gateway(server))
        .cloned()
        .collect();
    (!named.is_empty()).then_some(named)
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
