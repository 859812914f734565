//! Local bridge networks, and `docker network connect` and `disconnect` for standalone containers.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::StatusCode;
use serde::Deserialize;
use shoal_containers::driver::container_manager::{Endpoint, LocalNetwork, NetworkChange};
use shoal_containers::driver::inventory::ContainerState;
use shoal_control::overlay::Attachment;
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

impl Api {
    /// Returns this node's networks; none if an engine has them, or if the node is in no cluster.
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
        let only = networks.pop().filter(|_| networks.is_empty())?;
        self.object(Kind::Network, name)
            .await
            .is_err()
            .then_some(only)
    }

    pub(crate) async fn create_local_network(
        &self,
        request: NetworkRequest,
    ) -> Result<ObjectId, ApiError> {
        self.container_manager().await?;
        let selection = SnapshotQuery {
            objects: Some((Kind::Network, Selector::All)),
            ..SnapshotQuery::default()
        };
        let overlays = self.backend.snapshot(selection).await?.objects;
        if overlays
            .iter()
            .any(|network| network.head.name == request.name)
        {
            return Err(ApiError::new(
                StatusCode::CONFLICT,
                format!("network with name {} already exists", request.name),
            ));
        }
        let states = overlays
            .iter()
            .filter_map(|network| codec::decode::<NetworkState>(&network.data).ok());
        let taken = states
            .flat_map(|state| state.blocks)
            .map(|block| block.subnet)
            .collect();
        self.run_detached(|manager| async move { manager.create_network(request, taken).await })
            .await
    }

    pub(crate) async fn remove_local_network(&self, id: ObjectId) -> Result<(), ApiError> {
        let removed = self
            .run_detached(|manager| async move { manager.remove_network(id).await })
            .await;
        let is_used = |error: &ApiError| error.status == StatusCode::CONFLICT;
        removed.map_err(|error| {
            if is_used(&error) {
                ApiError {
                    status: StatusCode::FORBIDDEN,
                    ..error
                }
            } else {
                error
            }
        })
    }

    /// Returns the local networks that no container uses. Unlike in Docker, stopped containers count, as they could not
    /// start without their network.
    pub(crate) async fn unused_local_networks(&self) -> Result<Vec<LocalNetwork>, ApiError> {
        let mut networks = self.local_networks().await;
        if !networks.is_empty() {
            let containers = self.backend.inventory().await?.containers(false).await?;
            let attachments = containers
                .iter()
                .flat_map(|container| &container.plan.attachments);
            let used: BTreeSet<ObjectId> =
                attachments.map(|attachment| attachment.network).collect();
            networks.retain(|network| !used.contains(&network.id));
        }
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
            let Some(standalone) = &container.standalone else {
                continue;
            };
            let attachment = container
                .plan
                .attachments
                .iter()
                .find(|attachment| attachment.network.to_string() == rendered.id);
            let is_on_bridge =
                standalone.settings.has_bridge && rendered.name == NodeNetwork::Bridge.name();
            let on_bridge = is_on_bridge.then_some((container.address, container.prefix));
            let address = attachment
                .map(|attachment| (attachment.address, attachment.subnet.prefix()))
                .or(on_bridge);
            if let (Some((address, prefix)), ContainerState::Running { .. }) =
                (address, &container.state)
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
        let mut found: Vec<(ObjectId, Option<Attachment>, Endpoint)> = Vec::new();
        for (name, config) in named {
            let local = self.local_network(name).await;
            let endpoint = config.endpoint(local.is_some())?;
            let id = match &local {
                Some(LocalNetwork { block, .. })
                    if endpoint
                        .chosen
                        .is_some_and(|chosen| !block.subnet.contains(chosen)) =>
                {
                    let text = format!(
                        "invalid endpoint settings: network {name} has addresses of {}",
                        block.subnet
                    );
                    return Err(ApiError::invalid(text));
                }
                Some(network) => network.id,
                None => {
                    let network = self.object(Kind::Network, name).await?;
                    overlay::check_attachable(&network, None).map(|()| network.id)?
                }
            };
            // A request may name a network by its identifier, and its settings by its name.
            match found.iter_mut().find(|(existing, ..)| *existing == id) {
                Some((.., existing)) => *existing = endpoint,
                None => found.push((id, local.as_ref().map(LocalNetwork::attachment), endpoint)),
            }
        }
        let overlays: BTreeSet<ObjectId> = found
            .iter()
            .filter(|(_, attachment, _)| attachment.is_none())
            .map(|(id, ..)| *id)
            .collect();
        let reserved = if overlays.is_empty() {
            None
        } else {
            Some(self.backend.reserve_addresses(overlays).await?)
        };
        let reserved_in = |id| {
            reserved
                .iter()
                .flat_map(|all| &all.attachments)
                .find(|(attachment, _)| attachment.network == id)
        };
        let attachment = |(id, attachment, endpoint): (_, Option<Attachment>, _)| {
            Some((
                attachment.or_else(|| Some(reserved_in(id)?.0.clone()))?,
                endpoint,
            ))
        };
        Ok((
            found.into_iter().filter_map(attachment).collect(),
            reserved.map(|reserved| reserved.id),
        ))
    }

    /// Releases reserved addresses if their container did not get them.
    pub(crate) async fn release_on_error(
        &self,
        done: Result<(), ApiError>,
        reserved: Option<TaskId>,
    ) -> Result<(), ApiError> {
        if let Some(id) = reserved.filter(|_| done.is_err()) {
            self.backend.release_addresses(id).await;
        }
        done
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
        self.container_manager().await?;
        let container = self.container(&container).await?;
        container
            .standalone
            .as_ref()
            .ok_or_else(|| containers::managed_by_service(&container, "change the networks of"))?;
        let (change, reserved) = match NodeNetwork::named(network) {
            Some(NodeNetwork::Bridge) => (
                endpoint_config
                    .check_for_bridge()
                    .map(|()| NetworkChange::Bridge(connect))?,
                None,
            ),
            Some(mode) => {
                let text = format!(
                    "container cannot be connected to or disconnected from the network {}",
                    mode.name()
                );
                return Err(ApiError::invalid(text));
            }
            None if connect => {
                let (mut attachments, reserved) = self
                    .reserve_endpoints(&[(network.to_owned(), endpoint_config)])
                    .await?;
                (
                    NetworkChange::Connect(
                        attachments
                            .pop()
                            .ok_or_else(|| ApiError::not_found("network", network))?
                            .into(),
                    ),
                    reserved,
                )
            }
            None => {
                // The network itself may be gone.
                let is_match = |attachment: &&Attachment| {
                    attachment.name == network
                        || attachment.network.to_string().starts_with(network)
                };
                let text = format!(
                    "container {} is not connected to network {network}",
                    container.id
                );
                let attachment = container.plan.attachments.iter().find(is_match);
                (
                    NetworkChange::Disconnect(
                        attachment.ok_or_else(|| ApiError::internal(text))?.network,
                    ),
                    None,
                )
            }
        };
        let done = self
            .run_detached(|manager| async move {
                manager.update_networks(container.plan.task, change).await
            })
            .await;
        self.release_on_error(done, reserved).await
    }
}
