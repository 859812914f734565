//! Local bridge networks, and `docker network connect` and `disconnect` for standalone containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use axum::http::StatusCode;
use serde::Deserialize;
use shoal_containers::driver::container_manager::{Endpoint, LocalNetwork, NetworkChange};
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState};
use shoal_control::network::overlay::Attachment;
use shoal_protocol::docker_api::{Network, NetworkContainer};
use shoal_protocol::object::network::{NetworkRequest, NetworkState};
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::{Kind, ObjectId, TaskId, codec};

use super::containers;
use super::containers::request::EndpointConfig;
use crate::docker_proxy::overlay;
use crate::server::query;
use crate::snapshot::{Selector, SnapshotQuery};
use crate::{Api, ApiError, render};

/// A container's endpoints, and the ID of the address reservation for those in overlay networks.
type ReservedEndpoints = (Vec<(Attachment, Endpoint)>, Option<TaskId>);

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ConnectRequest {
    container: String,
    endpoint_config: EndpointConfig,
}

/// A network that a container is about to join.
struct PendingEndpoint {
    network: ObjectId,
    /// `None` for an overlay network, in which an address has to be reserved first.
    attachment: Option<Attachment>,
    endpoint: Endpoint,
}

impl Api {
    /// Returns this node's networks; none if an engine manages them, or if the node is not in a cluster.
    pub(crate) async fn local_networks(&self) -> Vec<LocalNetwork> {
        self.backend
            .container_manager()
            .await
            .map(|manager| manager.networks())
            .unwrap_or_default()
    }

    /// Finds a local network by ID, by name, or by a unique ID prefix that matches no overlay network.
    pub(crate) async fn local_network(&self, name: &str) -> Option<LocalNetwork> {
        let mut networks = self.local_networks().await;
        if let Some(exact) = networks
            .iter()
            .find(|network| network.request.name == name || network.id.to_string() == name)
        {
            return Some(exact.clone());
        }

        networks.retain(|network| !name.is_empty() && network.id.to_string().starts_with(name));
        if networks.len() != 1 || self.object(Kind::Network, name).await.is_ok() {
            return None;
        }
        networks.pop()
    }

    pub(crate) async fn create_local_network(
        &self,
        request: NetworkRequest,
    ) -> Result<ObjectId, ApiError> {
        // Fails if this node is not in a cluster.
        self.container_manager().await?;

        let query = SnapshotQuery {
            objects: Some((Kind::Network, Selector::All)),
            ..SnapshotQuery::default()
        };
        let overlays = self.backend.snapshot(query).await?.objects;
        if overlays
            .iter()
            .any(|network| network.head.name == request.name)
        {
            return Err(ApiError::new(
                StatusCode::CONFLICT,
                format!("network with name {} already exists", request.name),
            ));
        }

        let taken = overlays
            .iter()
            .filter_map(|network| codec::decode::<NetworkState>(&network.data).ok())
            .flat_map(|state| state.blocks)
            .map(|block| block.subnet)
            .collect();
        self.run_detached(|manager| async move { manager.create_network(request, taken).await })
            .await
    }

    pub(crate) async fn remove_local_network(&self, id: ObjectId) -> Result<(), ApiError> {
        let result = self
            .run_detached(|manager| async move { manager.remove_network(id).await })
            .await;

        match result {
            // The network is in use.
            Err(error) if error.status == StatusCode::CONFLICT => Err(ApiError {
                status: StatusCode::FORBIDDEN,
                ..error
            }),
            result => result,
        }
    }

    /// Returns the local networks that no container uses. Unlike in Docker, stopped containers count, as they could not
    /// start without their network.
    pub(crate) async fn unused_local_networks(&self) -> Result<Vec<LocalNetwork>, ApiError> {
        let mut networks = self.local_networks().await;
        if networks.is_empty() {
            return Ok(networks);
        }

        let containers = self.backend.inventory().await?.containers(false).await?;
        let used: BTreeSet<ObjectId> = containers
            .iter()
            .flat_map(|container| &container.plan.attachments)
            .map(|attachment| attachment.network)
            .collect();
        networks.retain(|network| !used.contains(&network.id));
        Ok(networks)
    }

    /// Adds a network's running standalone containers to its rendering.
    pub(crate) async fn add_standalone_containers(
        &self,
        rendered: &mut Network,
    ) -> Result<(), ApiError> {
        let Ok(inventory) = self.backend.inventory().await else {
            return Ok(());
        };

        let mut found = BTreeMap::new();
        for container in inventory.containers(false).await? {
            if matches!(container.state, ContainerState::Running { .. })
                && let Some((address, prefix)) = standalone_address(&container, rendered)
            {
                let endpoint = NetworkContainer {
                    name: container.plan.name,
                    mac_address: render::mac_address(address),
                    ipv4_address: format!("{address}/{prefix}"),
                    ipv6_address: render::ipv6_with_prefix(address, rendered).unwrap_or_default(),
                    endpoint_id: String::new(),
                };
                found.insert(container.id, endpoint);
            }
        }

        if !found.is_empty() || rendered.scope == "local" {
            rendered.containers.get_or_insert_default().extend(found);
        }
        Ok(())
    }

    /// Finds the networks that a container is about to join, and reserves addresses in the overlay networks.
    pub(crate) async fn reserve_endpoints(
        &self,
        named: &[(String, EndpointConfig)],
    ) -> Result<ReservedEndpoints, ApiError> {
        let mut pending: Vec<PendingEndpoint> = Vec::new();
        for (name, config) in named {
            let new = self.resolve_endpoint(name, config).await?;
            // A request may name a network by its ID, and key its settings by its name.
            match pending
                .iter_mut()
                .find(|existing| existing.network == new.network)
            {
                Some(existing) => existing.endpoint = new.endpoint,
                None => pending.push(new),
            }
        }

        let overlays: BTreeSet<ObjectId> = pending
            .iter()
            .filter(|pending| pending.attachment.is_none())
            .map(|pending| pending.network)
            .collect();
        let (reserved, reservation_id) = if overlays.is_empty() {
            (Vec::new(), None)
        } else {
            let reservation = self.backend.reserve_addresses(overlays).await?;
            (reservation.attachments, Some(reservation.id))
        };

        let mut endpoints = Vec::new();
        for PendingEndpoint {
            network,
            attachment,
            endpoint,
        } in pending
        {
            if let Some(attachment) = attachment {
                endpoints.push((attachment, endpoint));
            } else if let Some((attachment, _)) = reserved
                .iter()
                .find(|(attachment, _)| attachment.network == network)
            {
                endpoints.push((attachment.clone(), endpoint));
            }
        }
        Ok((endpoints, reservation_id))
    }

    /// Looks up a local or overlay network, and checks a container's settings for it.
    async fn resolve_endpoint(
        &self,
        name: &str,
        config: &EndpointConfig,
    ) -> Result<PendingEndpoint, ApiError> {
        let local = self.local_network(name).await;
        let endpoint = config.endpoint(local.is_some())?;

        let Some(local) = local else {
            let network = self.object(Kind::Network, name).await?;
            overlay::check_attachable(&network, None)?;
            return Ok(PendingEndpoint {
                network: network.id,
                attachment: None,
                endpoint,
            });
        };

        let subnet = local.block.subnet;
        if endpoint
            .chosen
            .is_some_and(|chosen| !subnet.contains(chosen))
        {
            return Err(ApiError::invalid(format!(
                "invalid endpoint settings: the address is outside the subnet {subnet} of network {name}"
            )));
        }
        Ok(PendingEndpoint {
            network: local.id,
            attachment: Some(local.attachment()),
            endpoint,
        })
    }

    /// Releases the reserved addresses if `result` is an error, and returns `result`.
    pub(crate) async fn release_on_error(
        &self,
        result: Result<(), ApiError>,
        reserved: Option<TaskId>,
    ) -> Result<(), ApiError> {
        if result.is_err()
            && let Some(id) = reserved
        {
            tracing::debug!(reservation = %id, "failed to attach a container; releasing its addresses");
            self.backend.release_addresses(id).await;
        }
        result
    }

    /// Connects a standalone container to a network, or disconnects it.
    pub(crate) async fn set_connected(
        &self,
        network: &str,
        body: &str,
        connect: bool,
    ) -> Result<(), ApiError> {
        let ConnectRequest {
            container,
            endpoint_config,
        } = query::json_body(body)?;

        // Fails if this node is not in a cluster.
        self.container_manager().await?;
        let container = self.container(&container).await?;
        if container.standalone.is_none() {
            return Err(containers::managed_by_service(
                &container,
                "change the networks of",
            ));
        }

        let (change, reserved) = match NodeNetwork::named(network) {
            Some(NodeNetwork::Bridge) => {
                endpoint_config.check_for_bridge()?;
                (NetworkChange::Bridge(connect), None)
            }
            Some(mode) => {
                let text = format!(
                    "container cannot be connected to or disconnected from the network {}",
                    mode.name()
                );
                return Err(ApiError::invalid(text));
            }
            None if connect => {
                let (mut endpoints, reserved) = self
                    .reserve_endpoints(&[(network.to_owned(), endpoint_config)])
                    .await?;
                let endpoint = endpoints
                    .pop()
                    .ok_or_else(|| ApiError::not_found("network", network))?;
                (NetworkChange::Connect(endpoint.into()), reserved)
            }
            None => {
                let id = connected_network(&container, network)?;
                (NetworkChange::Disconnect(id), None)
            }
        };

        let result = self
            .run_detached(|manager| async move {
                manager.update_networks(container.plan.task, change).await
            })
            .await;
        self.release_on_error(result, reserved).await
    }
}

/// Returns a standalone container's address and prefix length in a network; `None` if the container belongs to a task
/// or is not in the network.
fn standalone_address(container: &ContainerInfo, network: &Network) -> Option<(Ipv4Addr, u8)> {
    let standalone = container.standalone.as_ref()?;
    for attachment in &container.plan.attachments {
        if attachment.network.to_string() == network.id {
            return Some((attachment.address, attachment.subnet.prefix()));
        }
    }

    let is_on_bridge = standalone.settings.has_bridge && network.name == NodeNetwork::Bridge.name();
    is_on_bridge.then_some((container.address, container.prefix))
}

/// Finds a network by name or ID prefix among a container's attachments, as the network itself may be gone.
fn connected_network(container: &ContainerInfo, network: &str) -> Result<ObjectId, ApiError> {
    match find_attachment(&container.plan.attachments, network) {
        Some(attachment) => Ok(attachment.network),
        None => Err(ApiError::internal(format!(
            "container {} is not connected to network {network}",
            container.id
        ))),
    }
}

/// A name takes precedence over an ID prefix, since a short name such as `db` can also be the start of an ID.
fn find_attachment<'a>(attachments: &'a [Attachment], network: &str) -> Option<&'a Attachment> {
    let by_name = attachments
        .iter()
        .find(|attachment| attachment.name == network);
    by_name.or_else(|| {
        attachments
            .iter()
            .find(|attachment| attachment.network.to_string().starts_with(network))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_takes_precedence_over_an_id_prefix() {
        let attachment = |id: &str, name: &str| Attachment {
            network: format!("{id:0<25}").parse().unwrap(),
            name: name.to_owned(),
            address: Ipv4Addr::new(10, 0, 0, 2),
            subnet: "10.0.0.0/24".parse().unwrap(),
            gateway: Ipv4Addr::new(10, 0, 0, 1),
            ipv6: None,
            mtu: 1500,
            is_internal: false,
        };
        let attachments = [attachment("db", "web"), attachment("12", "db")];
        let name_of = |text| find_attachment(&attachments, text).map(|found| found.name.as_str());

        assert_eq!(name_of("db"), Some("db"));
        assert_eq!(name_of("db0"), Some("web"));
        assert_eq!(name_of("cache"), None);
    }
}
