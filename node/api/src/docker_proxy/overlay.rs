//! Containers that users run with this node's engine in networks of the cluster. Source: Docker Engine API v1.50,
//! containers and networks.
//!
//! The engine has other names for these networks and does not know which addresses are free. So the parts of a request
//! or response that name one of them are translated. Everything else is passed on unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::{Map, Value, json};
use shoal_network::resolv_conf::ResolvConf;
use shoal_protocol::docker_api::NetworkContainer;
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::{Kind, json};

use self::translate::{BRIDGE, Creation, Names, chooses_address, connected, names_in_engine};
use super::Engine;
use crate::backend::Reserved;
use crate::snapshot::{ObjectView, Pick, Want};
use crate::{Api, ApiError};

mod translate;

pub(crate) use translate::with_filter;

/// Upper bound on the bytes of a request to create a container.
const CREATION_BYTES_MAX: usize = 4 << 20;

/// Timeout for the body of such a request.
const ARRIVAL_MAX: Duration = Duration::from_secs(60);

/// Passes a request on to the engine; `path` has no version.
pub(crate) async fn pass(api: &Api, engine: &Engine, path: &str, mut request: Request) -> Result<Response, ApiError> {
    let of_container = path.strip_prefix("/containers/").unwrap_or_default();
    match *request.method() {
        Method::POST if of_container == "create" => api.create_container(engine, request).await,
        Method::GET if of_container == "json" => api.show(engine, request).await,
        Method::GET if is_inspection(of_container) => {
            let name = of_container.trim_end_matches("/json");
            if let Some(uri) = api.by_host_name(name, request.uri()).await {
                *request.uri_mut() = uri;
            }
            api.show(engine, request).await
        }
        _ => engine.pass(request).await,
    }
}

fn is_inspection(of_container: &str) -> bool {
    of_container.strip_suffix("/json").is_some_and(|name| !name.contains('/'))
}

impl Api {
    /// Returns the request's URI with a container's ID in the place of its default host name, which is its task's short
    /// ID. Programs ask for their own container by it, as it is the container's short ID with Docker Swarm.
    async fn by_host_name(&self, name: &str, uri: &Uri) -> Option<Uri> {
        let (snapshot, view) = self.task(name).await.ok()?;
        let report = view.report.filter(|_| view.task.id.short() == name && view.task.node == Some(snapshot.me))?;
        let id = Some(report.container_id).filter(|id| !id.is_empty())?;
        uri.to_string().replacen(&format!("/containers/{name}/"), &format!("/containers/{id}/"), 1).parse().ok()
    }

    /// `GET /containers/json` and `/containers/{id}/json`.
    async fn show(&self, engine: &Engine, mut request: Request) -> Result<Response, ApiError> {
        let names = self.engine_names().await;
        if names.is_empty() {
            return engine.pass(request).await;
        }
        *request.uri_mut() = names.engine_uri(request.uri());
        let (mut parts, body) = engine.pass(request).await?.into_parts();
        let body = engine.read(body).await?;
        let shown = if parts.status.is_success() { names.show(&body) } else { None };
        if shown.is_some() {
            parts.headers.remove(header::CONTENT_LENGTH);
        }
        Ok(Response::from_parts(parts, shown.map_or_else(|| body.into(), Body::from)))
    }

    async fn engine_names(&self) -> Names {
        let want = Want { objects: Some((Kind::Network, Pick::All)), ..Want::default() };
        // A node that is locked or in no cluster has no such networks.
        self.backend.snapshot(want).await.map_or_else(|_| Names::default(), |seen| Names::new(&seen.objects))
    }

    /// `POST /containers/create`.
    async fn create_container(&self, engine: &Engine, request: Request) -> Result<Response, ApiError> {
        let (mut parts, body) = request.into_parts();
        let body = read(body).await?;
        let mut wanted = BTreeMap::new();
        let creation = Creation::read(&body);
        for name in creation.iter().flat_map(Creation::networks) {
            if let Some(network) = self.network_for_containers(engine, name).await {
                check(&network, creation.as_ref().and_then(|creation| creation.endpoint(name)))?;
                wanted.insert(name.to_owned(), network);
            }
        }
        let Some(creation) = creation.filter(|_| !wanted.is_empty()) else {
            return engine.pass(Request::from_parts(parts, Body::from(body))).await;
        };
        let reserved = self.backend.reserve_addresses(wanted.values().map(|network| network.id).collect()).await?;
        let place = |network: &ObjectView| reserved.places.iter().find(|(place, _)| place.network == network.id);
        let places: BTreeMap<_, _> =
            wanted.iter().filter_map(|(name, network)| Some((name.clone(), place(network)?.clone()))).collect();
        let body = creation.connect(&places, reserved.node, ResolvConf::beside_machine()).to_string();
        parts.headers.remove(header::CONTENT_LENGTH);
        let created = async {
            let created = engine.pass_for_value(Request::from_parts(parts, Body::from(body))).await?;
            let id = created["Id"].as_str();
            let id =
                id.ok_or_else(|| ApiError::internal("the Docker Engine created a container without an identifier"))?;
            if let Err(error) = self.lead_out(engine, id, &reserved).await {
                // Otherwise the container's name would be taken at the next attempt. If the removal fails as well, the
                // first error is more useful.
                let _ = engine.send_json(Method::DELETE, &format!("/containers/{id}?v=1"), &Value::Null).await;
                return Err(error);
            }
            Ok((StatusCode::CREATED, Json(created)).into_response())
        };
        self.settle(&reserved, created.await).await
    }

    /// Connects a container to a network of the cluster, as `POST /networks/{id}/connect` does.
    pub(crate) async fn connect(
        &self,
        engine: &Engine,
        network: &ObjectView,
        body: Bytes,
    ) -> Result<Response, ApiError> {
        let mut request = read_object(&body)?;
        let endpoint = json::take(&mut request, "EndpointConfig").unwrap_or_default();
        check(network, Some(&endpoint))?;
        let container = container_of(&mut request)?;
        // Fails for an unknown container before an address is reserved.
        engine.get_json(&format!("/containers/{container}/json")).await?;
        let reserved = self.backend.reserve_addresses(BTreeSet::from([network.id])).await?;
        let connected = async {
            for (place, engine_name) in &reserved.places {
                let endpoint = connected(endpoint.clone(), place, reserved.node);
                let request = json!({"Container": container, "EndpointConfig": endpoint});
                engine.send_json(Method::POST, &format!("/networks/{engine_name}/connect"), &request).await?;
            }
            self.lead_out(engine, &container, &reserved).await?;
            Ok(StatusCode::OK.into_response())
        };
        self.settle(&reserved, connected.await).await
    }

    /// Disconnects a container from a network of the cluster, as `POST /networks/{id}/disconnect` does.
    pub(crate) async fn disconnect(
        &self,
        engine: &Engine,
        network: &ObjectView,
        body: Bytes,
    ) -> Result<Response, ApiError> {
        let mut request = read_object(&body)?;
        let container = container_of(&mut request)?;
        let inspected = engine.get_json(&format!("/containers/{container}/json")).await?;
        let networks = &inspected["NetworkSettings"]["Networks"];
        let mut names = names_in_engine(network).into_iter().flatten();
        let Some(engine_name) = names.find(|name| networks.get(name).is_some()) else {
            let id = inspected["Id"].as_str().unwrap_or(&container);
            let name = &network.head.name;
            return Err(ApiError::internal(format!("container {id} is not connected to network {name}")));
        };
        let force = json::take(&mut request, "Force").unwrap_or_default();
        let request = json!({"Container": container, "Force": force});
        engine.send_json(Method::POST, &format!("/networks/{engine_name}/disconnect"), &request).await?;
        Ok(StatusCode::OK.into_response())
    }

    /// Connects a container to the engine's bridge if it is in networks of the cluster alone: its outgoing traffic and
    /// its published ports need the bridge. Does nothing if all the networks are internal.
    async fn lead_out(&self, engine: &Engine, container: &str, reserved: &Reserved) -> Result<(), ApiError> {
        let inspected = engine.get_json(&format!("/containers/{container}/json")).await?;
        let names = self.engine_names().await;
        let mut networks = inspected["NetworkSettings"]["Networks"].as_object().into_iter().flat_map(Map::keys);
        if reserved.places.iter().all(|(place, _)| place.is_internal) || !networks.all(|name| names.has(name)) {
            return Ok(());
        }
        engine.send_json(Method::POST, &format!("/networks/{BRIDGE}/connect"), &json!({"Container": container})).await
    }

    /// Releases the reserved addresses if the request failed, and puts the users' names for networks into the error.
    async fn settle(&self, reserved: &Reserved, result: Result<Response, ApiError>) -> Result<Response, ApiError> {
        let Err(mut error) = result else { return result };
        self.backend.release_addresses(reserved.id).await;
        for (place, engine_name) in &reserved.places {
            error.message = error.message.replace(engine_name, &place.name);
        }
        Err(error)
    }

    /// Returns the cluster's network that a name means when containers are connected; `None` if the engine has a
    /// network of its own with it.
    pub(crate) async fn network_for_containers(&self, engine: &Engine, name: &str) -> Option<ObjectView> {
        if matches!(name, "" | "default") || NodeNetwork::named(name).is_some() {
            return None;
        }
        let network = self.object(Kind::Network, name).await.ok()?;
        // The name fits a name or the prefix of an identifier, so it is safe in a path.
        let own = engine.get_json(&format!("/networks/{name}")).await.ok();
        own.is_none_or(|own| own["Name"] != name && own["Id"] != name).then_some(network)
    }

    /// Returns the engine's containers in a network of the cluster, by identifier.
    pub(crate) async fn containers_in(
        &self,
        engine: &Engine,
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

/// Fails if users may not connect containers to the network, or if the request chooses an address. Uses Docker's words
/// where it has some.
pub(crate) fn check(network: &ObjectView, endpoint: Option<&Value>) -> Result<(), ApiError> {
    let name = &network.head.name;
    if !NetworkRequest::read(&network.head.spec).is_ok_and(|spec| spec.attachable) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!(
                "Could not attach to network {name}: rpc error: code = PermissionDenied desc = network {name} not manually attachable"
            ),
        ));
    }
    if endpoint.is_some_and(chooses_address) {
        return Err(ApiError::unsupported(&format!("choosing a container's address in the cluster's network {name}")));
    }
    Ok(())
}

async fn read(body: Body) -> Result<Bytes, ApiError> {
    let read = tokio::time::timeout(ARRIVAL_MAX, axum::body::to_bytes(body, CREATION_BYTES_MAX)).await;
    let seconds = ARRIVAL_MAX.as_secs();
    let late = |_| {
        let text = format!("the request's body did not arrive within {seconds} s");
        ApiError::new(StatusCode::REQUEST_TIMEOUT, text)
    };
    read.map_err(late)?.map_err(|error| ApiError::invalid(format!("failed to read the request's body: {error}")))
}

fn read_object(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
    serde_json::from_slice(body).map_err(|error| ApiError::invalid(format!("invalid JSON: {error}")))
}

/// Removes the container's name from a request to connect or disconnect it. Fails for a name that is not safe in a
/// path.
fn container_of(request: &mut Map<String, Value>) -> Result<String, ApiError> {
    let name = json::take(request, "Container").and_then(|name| name.as_str().map(str::to_owned)).unwrap_or_default();
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-');
    // Source: Docker, the allowed names of containers.
    if name.bytes().all(is_plain) && name.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        return Ok(name);
    }
    Err(ApiError::new(StatusCode::NOT_FOUND, format!("No such container: {name}")))
}
