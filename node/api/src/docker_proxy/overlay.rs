//! Attaches the Docker Engine's standalone containers to the cluster's overlay networks. Source: Docker Engine API
//! v1.50, containers and networks.
//!
//! The engine has other names for these networks and does not know which addresses are free. So the parts of a request
//! or response that name one of them are translated. Everything else is forwarded unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::{Map, Value, json};
use shoal_containers::driver::volumes::VolumeSettings;
use shoal_control::network::overlay::Attachment;
use shoal_network::resolv_conf::ResolvConf;
use shoal_protocol::docker_api::NetworkContainer;
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::{Kind, json};

use self::translate::{
    BRIDGE, CreateBody, NetworkNames, has_static_address, names_in_engine, with_reserved_address,
};
use super::DockerProxy;
use crate::backend::AddressReservation;
use crate::snapshot::{ObjectView, Selector, SnapshotQuery};
use crate::{Api, ApiError};

mod translate;

pub(crate) use translate::with_filter;

/// Upper bound on the bytes of a request to create a container.
const CREATE_BYTES_MAX: usize = 4 << 20;

/// Timeout for the body of such a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Forwards a request to the engine; `path` has no version.
pub(crate) async fn forward(
    api: &Api,
    engine: &DockerProxy,
    path: &str,
    mut request: Request,
) -> Result<Response, ApiError> {
    let subpath = path.strip_prefix("/containers/").unwrap_or_default();
    match *request.method() {
        Method::POST if subpath == "create" => api.create_via_engine(engine, request).await,
        Method::POST if path == "/volumes/create" => {
            api.create_volume_via_engine(engine, request).await
        }
        Method::GET if subpath == "json" => api.forward_and_translate(engine, request).await,
        Method::GET if is_inspection(subpath) => {
            let name = subpath.trim_end_matches("/json");
            if let Some(uri) = api.resolve_hostname_in_uri(name, request.uri()).await {
                *request.uri_mut() = uri;
            }
            let response = api.forward_and_translate(engine, request).await?;
            super::redact::inspection(engine, response).await
        }
        _ => engine.forward(request).await,
    }
}

fn is_inspection(subpath: &str) -> bool {
    subpath
        .strip_suffix("/json")
        .is_some_and(|name| !name.contains('/'))
}

impl Api {
    /// Replaces a container's default host name (its task's short ID) in the URI with the container ID. Applications
    /// look up their own container by host name, because with Docker Swarm that is the container's short ID.
    async fn resolve_hostname_in_uri(&self, name: &str, uri: &Uri) -> Option<Uri> {
        let (snapshot, view) = self.task(name).await.ok()?;
        if view.task.id.short() != name || view.task.node != Some(snapshot.me) {
            return None;
        }
        let id = view.report?.container_id;
        if id.is_empty() {
            return None;
        }

        let by_hostname = format!("/containers/{name}/");
        let by_id = format!("/containers/{id}/");
        uri.to_string()
            .replacen(&by_hostname, &by_id, 1)
            .parse()
            .ok()
    }

    /// `POST /volumes/create`.
    async fn create_volume_via_engine(
        &self,
        engine: &DockerProxy,
        request: Request,
    ) -> Result<Response, ApiError> {
        let (parts, body) = engine.forward(request).await?.into_parts();
        let body = engine.read_body(body).await?;

        let volume: Value = serde_json::from_slice(&body).unwrap_or_default();
        if let Some(name) = volume["Name"].as_str()
            && volume["Driver"] == "local"
        {
            let map = |key: &str| serde_json::from_value(volume[key].clone()).unwrap_or_default();
            let settings = VolumeSettings {
                labels: map("Labels"),
                options: map("Options"),
            };
            self.announce_volume(name, &settings).await;
        }
        Ok(Response::from_parts(parts, Body::from(body)))
    }

    /// `GET /containers/json` and `/containers/{id}/json`.
    async fn forward_and_translate(
        &self,
        engine: &DockerProxy,
        mut request: Request,
    ) -> Result<Response, ApiError> {
        let names = self.engine_names().await;
        if names.is_empty() {
            return engine.forward(request).await;
        }

        *request.uri_mut() = names.engine_uri(request.uri());
        let (mut parts, body) = engine.forward(request).await?.into_parts();
        let body = engine.read_body(body).await?;

        if parts.status.is_success()
            && let Some(translated) = names.translate_response(&body)
        {
            parts.headers.remove(header::CONTENT_LENGTH);
            return Ok(Response::from_parts(parts, Body::from(translated)));
        }
        Ok(Response::from_parts(parts, Body::from(body)))
    }

    async fn engine_names(&self) -> NetworkNames {
        let query = SnapshotQuery {
            objects: Some((Kind::Network, Selector::All)),
            ..SnapshotQuery::default()
        };
        match self.backend.snapshot(query).await {
            Ok(snapshot) => NetworkNames::new(&snapshot.objects),
            // A node that is locked or not in a cluster has no such networks.
            Err(_) => NetworkNames::default(),
        }
    }

    /// `POST /containers/create`.
    async fn create_via_engine(
        &self,
        engine: &DockerProxy,
        request: Request,
    ) -> Result<Response, ApiError> {
        let (mut parts, body) = request.into_parts();
        let body = read_body(body).await?;

        // A malformed request, or one without a network of the cluster, is forwarded unchanged.
        let Some(create_body) = CreateBody::parse(&body) else {
            return engine
                .forward(Request::from_parts(parts, body.into()))
                .await;
        };
        let overlays = self.requested_overlays(engine, &create_body).await?;
        if overlays.is_empty() {
            return engine
                .forward(Request::from_parts(parts, body.into()))
                .await;
        }

        let network_ids = overlays.values().map(|network| network.id).collect();
        let reserved = self.backend.reserve_addresses(network_ids).await?;

        let attachments = attachments_by_name(&overlays, &reserved);
        let host_dns = ResolvConf::from_host_upstream();
        let body = create_body.connect(&attachments, reserved.node, host_dns);
        parts.headers.remove(header::CONTENT_LENGTH);
        let request = Request::from_parts(parts, Body::from(body.to_string()));

        let result = self.create_with_egress(engine, request, &reserved).await;
        self.roll_back_on_error(&reserved, result).await
    }

    /// Returns the cluster's networks that a new container asks for, by the names that its request uses. Fails if it
    /// cannot attach to one of them.
    async fn requested_overlays(
        &self,
        engine: &DockerProxy,
        create_body: &CreateBody,
    ) -> Result<BTreeMap<String, ObjectView>, ApiError> {
        let mut overlays = BTreeMap::new();
        for name in create_body.networks() {
            if let Some(network) = self.find_overlay_network(engine, name).await {
                check_attachable(&network, create_body.endpoint(name))?;
                overlays.insert(name.to_owned(), network);
            }
        }
        Ok(overlays)
    }

    /// Creates a container from a translated request, and connects it to the engine's bridge if it needs that.
    async fn create_with_egress(
        &self,
        engine: &DockerProxy,
        request: Request,
        reserved: &AddressReservation,
    ) -> Result<Response, ApiError> {
        let created = engine.forward_for_json(request).await?;
        let id = created["Id"].as_str().ok_or_else(|| {
            ApiError::internal("the Docker Engine created a container but returned no ID")
        })?;

        if let Err(error) = self.connect_egress_bridge(engine, id, reserved).await {
            // Remove the container, or its name would be taken at the next attempt. If that fails as well, the first
            // error is more useful.
            tracing::debug!(container = %id, %error, "failed to connect a new container to the bridge; removing it");
            let path = format!("/containers/{id}?v=1");
            let _ = engine.send_json(Method::DELETE, &path, &Value::Null).await;
            return Err(error);
        }
        Ok((StatusCode::CREATED, Json(created)).into_response())
    }

    /// Connects a container to a network of the cluster, as `POST /networks/{id}/connect` does.
    pub(crate) async fn connect_via_engine(
        &self,
        engine: &DockerProxy,
        network: &ObjectView,
        body: Bytes,
    ) -> Result<Response, ApiError> {
        let mut request = read_object(&body)?;
        let endpoint = json::take(&mut request, "EndpointConfig").unwrap_or_default();
        check_attachable(network, Some(&endpoint))?;
        let container = take_container_name(&mut request)?;

        // Fails for an unknown container before an address is reserved.
        engine
            .get_json(&format!("/containers/{container}/json"))
            .await?;
        let reserved = self
            .backend
            .reserve_addresses(BTreeSet::from([network.id]))
            .await?;

        let connected = async {
            for (attachment, engine_name) in &reserved.attachments {
                let endpoint = with_reserved_address(endpoint.clone(), attachment, reserved.node);
                let request = json!({"Container": container, "EndpointConfig": endpoint});
                let path = format!("/networks/{engine_name}/connect");
                engine.send_json(Method::POST, &path, &request).await?;
            }
            self.connect_egress_bridge(engine, &container, &reserved)
                .await?;
            Ok(StatusCode::OK.into_response())
        };
        self.roll_back_on_error(&reserved, connected.await).await
    }

    /// Disconnects a container from a network of the cluster, as `POST /networks/{id}/disconnect` does.
    pub(crate) async fn disconnect_via_engine(
        &self,
        engine: &DockerProxy,
        network: &ObjectView,
        body: Bytes,
    ) -> Result<Response, ApiError> {
        let mut request = read_object(&body)?;
        let container = take_container_name(&mut request)?;

        let inspected = engine
            .get_json(&format!("/containers/{container}/json"))
            .await?;
        let networks = &inspected["NetworkSettings"]["Networks"];
        let mut names = names_in_engine(network).into_iter().flatten();
        let Some(engine_name) = names.find(|name| networks.get(name).is_some()) else {
            let id = inspected["Id"].as_str().unwrap_or(&container);
            let name = &network.head.name;
            return Err(ApiError::internal(format!(
                "container {id} is not connected to network {name}"
            )));
        };

        let force = json::take(&mut request, "Force").unwrap_or_default();
        let request = json!({"Container": container, "Force": force});
        let path = format!("/networks/{engine_name}/disconnect");
        engine.send_json(Method::POST, &path, &request).await?;
        Ok(StatusCode::OK.into_response())
    }

    /// Connects a container to the engine's bridge if all its networks belong to the cluster: its outgoing traffic and
    /// its published ports need the bridge. Does nothing if all the networks are internal.
    async fn connect_egress_bridge(
        &self,
        engine: &DockerProxy,
        container: &str,
        reserved: &AddressReservation,
    ) -> Result<(), ApiError> {
        let inspected = engine
            .get_json(&format!("/containers/{container}/json"))
            .await?;
        let names = self.engine_names().await;

        let mut networks = inspected["NetworkSettings"]["Networks"]
            .as_object()
            .into_iter()
            .flat_map(Map::keys);
        let has_engine_network = networks.any(|name| !names.contains(name));
        let is_internal = reserved
            .attachments
            .iter()
            .all(|(attachment, _)| attachment.is_internal);
        if is_internal || has_engine_network {
            return Ok(());
        }

        let path = format!("/networks/{BRIDGE}/connect");
        let request = json!({"Container": container});
        engine.send_json(Method::POST, &path, &request).await
    }

    /// Releases the reserved addresses if the request failed, and puts the users' names for networks into the error.
    async fn roll_back_on_error(
        &self,
        reserved: &AddressReservation,
        result: Result<Response, ApiError>,
    ) -> Result<Response, ApiError> {
        let Err(mut error) = result else {
            return result;
        };

        tracing::debug!(reservation = %reserved.id, "failed to attach a container; releasing its addresses");
        self.backend.release_addresses(reserved.id).await;
        for (attachment, engine_name) in &reserved.attachments {
            error.message = error.message.replace(engine_name, &attachment.name);
        }
        Err(error)
    }

    /// Finds an overlay network by name or ID; `None` if the engine has its own network of that name or ID.
    pub(crate) async fn find_overlay_network(
        &self,
        engine: &DockerProxy,
        name: &str,
    ) -> Option<ObjectView> {
        if matches!(name, "" | "default") || NodeNetwork::named(name).is_some() {
            return None;
        }
        let network = self.object(Kind::Network, name).await.ok()?;

        // `name` has matched a network's name or ID prefix, so it is safe in a path.
        if let Ok(engine_network) = engine.get_json(&format!("/networks/{name}")).await
            && (engine_network["Name"] == name || engine_network["Id"] == name)
        {
            return None;
        }
        Some(network)
    }

    /// Returns the engine's containers in a network of the cluster, by ID.
    pub(crate) async fn engine_containers_in(
        &self,
        engine: &DockerProxy,
        network: &ObjectView,
    ) -> BTreeMap<String, NetworkContainer> {
        for name in names_in_engine(network).into_iter().flatten() {
            // The bridge only exists while this node has a container in the network.
            if let Ok(mut bridge) = engine.get_json(&format!("/networks/{name}")).await {
                return serde_json::from_value(bridge["Containers"].take()).unwrap_or_default();
            }
        }
        BTreeMap::new()
    }
}

/// Pairs each name in `overlays` with its network's reserved attachment and the engine's name for the network.
fn attachments_by_name(
    overlays: &BTreeMap<String, ObjectView>,
    reserved: &AddressReservation,
) -> BTreeMap<String, (Attachment, String)> {
    let mut attachments = BTreeMap::new();
    for (name, network) in overlays {
        let found = reserved
            .attachments
            .iter()
            .find(|(attachment, _)| attachment.network == network.id);
        if let Some(found) = found {
            attachments.insert(name.clone(), found.clone());
        }
    }
    attachments
}

/// Fails if the network is not attachable, or if the request has a static address. Uses Docker's message where there is
/// one.
pub(crate) fn check_attachable(
    network: &ObjectView,
    endpoint: Option<&Value>,
) -> Result<(), ApiError> {
    let name = &network.head.name;
    if !NetworkRequest::read(&network.head.spec).is_ok_and(|spec| spec.attachable) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!(
                "Could not attach to network {name}: rpc error: code = PermissionDenied desc = network {name} not \
                 manually attachable"
            ),
        ));
    }

    if endpoint.is_some_and(has_static_address) {
        return Err(ApiError::unsupported(&format!(
            "choosing a container's address in the cluster's network {name}"
        )));
    }
    Ok(())
}

async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    let read = axum::body::to_bytes(body, CREATE_BYTES_MAX);
    let Ok(result) = tokio::time::timeout(BODY_TIMEOUT, read).await else {
        let seconds = BODY_TIMEOUT.as_secs();
        let text = format!("the request's body did not arrive within {seconds} s");
        return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, text));
    };
    result.map_err(|error| ApiError::invalid(format!("failed to read the request's body: {error}")))
}

fn read_object(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
    serde_json::from_slice(body)
        .map_err(|error| ApiError::invalid(format!("invalid JSON: {error}")))
}

/// Removes the container's name from a request to connect or disconnect it. Fails for a name that is not safe in a
/// path.
fn take_container_name(request: &mut Map<String, Value>) -> Result<String, ApiError> {
    let name = json::take(request, "Container")
        .and_then(|name| name.as_str().map(str::to_owned))
        .unwrap_or_default();
    if !is_valid_container_name(&name) {
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("No such container: {name}"),
        ));
    }
    Ok(name)
}

/// Source: Docker, the allowed names of containers.
fn is_valid_container_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-'))
}
