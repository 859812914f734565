//! The networks of this node alone, and the networks of standalone containers, where no Docker Engine answers for them.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::StatusCode;
use serde::Deserialize;
use shoal_containers::driver::inventory::ContainerState;
use shoal_containers::driver::keeper::{Endpoint, LocalNetwork, Move};
use shoal_control::overlay::Attachment;
use shoal_protocol::docker_api::{Network, NetworkContainer};
use shoal_protocol::object::network::{NetworkRequest, NetworkState};
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::{Kind, ObjectId, TaskId, codec};

use super::containers;
use super::containers::request::EndpointConfig;
use crate::docker_proxy::overlay;
use crate::server::query;
use crate::snapshot::{Pick, Want};
use crate::{Api, ApiError, render};

/// A container's places in networks, and the reservation of those in the cluster's.
type Places = (Vec<(Attachment, Endpoint)>, Option<TaskId>);

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Connection {
    container: String,
    endpoint_config: EndpointConfig,
}

impl Api {
    /// Returns this node's networks; none if an engine has them, or if the node is in no cluster.
    pub(crate) async fn local_networks(&self) -> Vec<LocalNetwork> {
        self.backend.container_manager().await.map(|keeper| keeper.networks()).unwrap_or_default()
    }

    /// Finds a network of this node by its identifier, its name, or a beginning that only its identifier has and that
    /// means none of the cluster's networks.
    pub(crate) async fn local_network(&self, name: &str) -> Option<LocalNetwork> {
        let mut networks = self.local_networks().await;
        if let Some(exact) =
            networks.iter().find(|network| network.request.name == name || network.id.to_string() == name)
        {
            return Some(exact.clone());
        }
        networks.retain(|network| !name.is_empty() && network.id.to_string().starts_with(name));
        let only = networks.pop().filter(|_| networks.is_empty())?;
        self.object(Kind::Network, name).await.is_err().then_some(only)
    }

    pub(crate) async fn create_local_network(&self, request: NetworkRequest) -> Result<ObjectId, ApiError> {
        self.keeper().await?;
        let want = Want { objects: Some((Kind::Network, Pick::All)), ..Want::default() };
        let of_cluster = self.backend.snapshot(want).await?.objects;
        if of_cluster.iter().any(|network| network.head.name == request.name) {
            return Err(ApiError::new(
                StatusCode::CONFLICT,
                format!("network with name {} already exists", request.name),
            ));
        }
        let states = of_cluster.iter().filter_map(|network| codec::decode::<NetworkState>(&network.data).ok());
        let taken = states.flat_map(|state| state.blocks).map(|block| block.subnet).collect();
        self.keep(|keeper| async move { keeper.create_network(request, taken).await }).await
    }

    pub(crate) async fn remove_local_network(&self, id: ObjectId) -> Result<(), ApiError> {
        let removed = self.keep(|keeper| async move { keeper.remove_network(id).await }).await;
        let is_used = |error: &ApiError| error.status == StatusCode::CONFLICT;
        removed
            .map_err(|error| if is_used(&error) { ApiError { status: StatusCode::FORBIDDEN, ..error } } else { error })
    }

    /// Returns the networks of this node that no container is in. Docker also counts those of containers that have
    /// ended, which then do not start.
    pub(crate) async fn unused_local_networks(&self) -> Result<Vec<LocalNetwork>, ApiError> {
        let mut networks = self.local_networks().await;
        if !networks.is_empty() {
            let containers = self.backend.inventory().await?.containers(false).await?;
            let places = containers.iter().flat_map(|container| &container.plan.attachments);
            let used: BTreeSet<ObjectId> = places.map(|place| place.network).collect();
            networks.retain(|network| !used.contains(&network.id));
        }
        Ok(networks)
    }

    /// Adds the standalone containers that run in a network to it.
    pub(crate) async fn add_standalone(&self, shown: &mut Network) -> Result<(), ApiError> {
        let Ok(inventory) = self.backend.inventory().await else { return Ok(()) };
        let mut found = BTreeMap::new();
        for container in inventory.containers(false).await? {
            let Some(standing) = &container.standing else { continue };
            let place = container.plan.attachments.iter().find(|place| place.network.to_string() == shown.id);
            let is_on_bridge = standing.settings.has_bridge && shown.name == NodeNetwork::Bridge.name();
            let on_bridge = is_on_bridge.then_some((container.address, container.prefix));
            let address = place.map(|place| (place.address, place.subnet.prefix())).or(on_bridge);
            if let (Some((address, prefix)), ContainerState::Running { .. }) = (address, &container.state) {
                let endpoint = NetworkContainer {
                    name: container.plan.name,
                    mac_address: render::mac_address(address),
                    ipv4_address: format!("{address}/{prefix}"),
                    ipv6_address: render::ipv6_with_prefix(address, shown).unwrap_or_default(),
                    endpoint_id: String::new(),
                };
                found.insert(container.id, endpoint);
            }
        }
        if !found.is_empty() || shown.scope == "local" {
            shown.containers.get_or_insert_default().extend(found);
        }
        Ok(())
    }

    /// Finds the networks that a container is about to join, and reserves addresses in the cluster's.
    pub(crate) async fn places(&self, named: &[(String, EndpointConfig)]) -> Result<Places, ApiError> {
        let mut found: Vec<(ObjectId, Option<Attachment>, Endpoint)> = Vec::new();
        for (name, config) in named {
            let local = self.local_network(name).await;
            let endpoint = config.endpoint(local.is_some())?;
            let id = match &local {
                Some(LocalNetwork { block, .. })
                    if endpoint.chosen.is_some_and(|chosen| !block.subnet.holds(chosen)) =>
                {
                    let text = format!("invalid endpoint settings: network {name} has addresses of {}", block.subnet);
                    return Err(ApiError::invalid(text));
                }
                Some(network) => network.id,
                None => {
                    let network = self.object(Kind::Network, name).await?;
                    overlay::check(&network, None).map(|()| network.id)?
                }
            };
            // A request may name a network by its identifier, and its settings by its name.
            match found.iter_mut().find(|(known, ..)| *known == id) {
                Some((.., known)) => *known = endpoint,
                None => found.push((id, local.as_ref().map(LocalNetwork::place), endpoint)),
            }
        }
        let of_cluster: BTreeSet<ObjectId> =
            found.iter().filter(|(_, place, _)| place.is_none()).map(|(id, ..)| *id).collect();
        let reserved =
            if of_cluster.is_empty() { None } else { Some(self.backend.reserve_addresses(of_cluster).await?) };
        let reserved_in = |id| reserved.iter().flat_map(|all| &all.places).find(|(place, _)| place.network == id);
        let place = |(id, place, endpoint): (_, Option<Attachment>, _)| {
            Some((place.or_else(|| Some(reserved_in(id)?.0.clone()))?, endpoint))
        };
        Ok((found.into_iter().filter_map(place).collect(), reserved.map(|reserved| reserved.id)))
    }

    /// Releases reserved addresses if their container did not get them.
    pub(crate) async fn release_unless(
        &self,
        done: Result<(), ApiError>,
        reserved: Option<TaskId>,
    ) -> Result<(), ApiError> {
        if let Some(id) = reserved.filter(|_| done.is_err()) {
            self.backend.release_addresses(id).await;
        }
        done
    }

    /// `POST /networks/{id}/connect`, or without `joins`, `/disconnect`.
    pub(crate) async fn rewire(&self, network: &str, body: &str, joins: bool) -> Result<(), ApiError> {
        let Connection { container, endpoint_config } = query::body(body)?;
        self.keeper().await?;
        let container = self.container(&container).await?;
        container.standing.as_ref().ok_or_else(|| containers::of_task(&container, "change the networks of"))?;
        let (change, reserved) = match NodeNetwork::named(network) {
            Some(NodeNetwork::Bridge) => (endpoint_config.check_for_bridge().map(|()| Move::Bridge(joins))?, None),
            Some(mode) => {
                let text = format!("container cannot be connected to or disconnected from the network {}", mode.name());
                return Err(ApiError::invalid(text));
            }
            None if joins => {
                let (mut places, reserved) = self.places(&[(network.to_owned(), endpoint_config)]).await?;
                (Move::Join(places.pop().ok_or_else(|| ApiError::not_found("network", network))?.into()), reserved)
            }
            None => {
                // The network itself may be gone.
                let is_meant =
                    |place: &&Attachment| place.name == network || place.network.to_string().starts_with(network);
                let text = format!("container {} is not connected to network {network}", container.id);
                let place = container.plan.attachments.iter().find(is_meant);
                (Move::Leave(place.ok_or_else(|| ApiError::internal(text))?.network), None)
            }
        };
        let done = self.keep(|keeper| async move { keeper.rewire(container.plan.task, change).await }).await;
        self.release_unless(done, reserved).await
    }
}
