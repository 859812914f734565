//! `/networks`: the cluster's overlay networks, merged with the networks of this node or its Docker Engine. Source:
//! Docker Engine API v1.50.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequest, Path, Query, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_control::task::plan::LABEL_CLUSTER;
use shoal_protocol::docker_api::{Network, NetworkCreated};
use shoal_protocol::labels;
use shoal_protocol::object::network::{NetworkRequest, NetworkSpec};
use shoal_protocol::spec::{NodeNetwork, ServiceSpec};
use shoal_protocol::write::{Write, WriteError};
use shoal_protocol::{Kind, ObjectId};

use crate::BODY_BYTES_MAX;
use crate::docker_proxy::DockerProxy;
use crate::docker_proxy::overlay::with_filter;
use crate::local::prune;
use crate::server::body_limit;
use crate::server::caller::FromPeer;
use crate::server::filters::Filters;
use crate::server::query;
use crate::snapshot::{ObjectView, Selector, SnapshotQuery, TaskSelector};
use crate::{Api, ApiError, render};

/// The supported filter keys of listings.
const FILTERS: [&str; 6] = ["driver", "id", "label", "name", "scope", "type"];
/// Filter keys that only apply to networks of this node.
const LOCAL_FILTERS: [&str; 1] = ["dangling"];
/// The supported filter keys of `prune`.
const PRUNE_FILTERS: [&str; 1] = ["label"];
/// Filter keys of `prune` that only apply to networks of this node.
const LOCAL_PRUNE_FILTERS: [&str; 2] = ["label!", "until"];

#[derive(Debug, Deserialize)]
pub(super) struct ListQuery {
    filters: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct InspectQuery {
    scope: Option<String>,
    verbose: Option<String>,
}

/// `GET /networks`.
pub(super) async fn list(
    State(api): State<Api>,
    Query(query): Query<ListQuery>,
    request: Request,
) -> Result<Json<Vec<Value>>, ApiError> {
    let engine = api.engine_for(&request);
    let networks = api
        .matching_networks(query.filters.as_deref(), &FILTERS, &LOCAL_FILTERS)
        .await?;
    let mut list: Vec<Value> = networks
        .iter()
        .map(|network| json!(render::network(network)))
        .collect();

    match engine {
        Some(engine) => {
            let path = request
                .uri()
                .path_and_query()
                .map_or("/networks", |path| path.as_str());
            list.extend(engine_networks(&engine, path).await?);
        }
        None => list.extend(
            api.matching_local_networks(query.filters.as_deref())
                .await?,
        ),
    }
    Ok(Json(list))
}

/// Returns the engine's own networks from its listing at `path`.
async fn engine_networks(engine: &DockerProxy, path: &str) -> Result<Vec<Value>, ApiError> {
    let response = engine.get_json(path).await?;
    let mut networks = response.as_array().cloned().unwrap_or_default();

    // Omit the engine's bridges for overlay networks, which are listed already. Also omit swarm networks, which the
    // engine keeps for some seconds after leaving a swarm.
    networks.retain(|network| {
        network["Labels"].get(LABEL_CLUSTER).is_none() && network["Scope"] != "swarm"
    });
    Ok(networks)
}

/// `GET /networks/{id}`.
pub(super) async fn inspect(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<InspectQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    let is_swarm_scope = query.scope.as_deref() == Some("swarm");
    if let Some(local) = api.local_network(&name).await
        && !is_swarm_scope
    {
        let mut rendered = render::local_network(&local);
        api.add_standalone_containers(&mut rendered).await?;
        return Ok(Json(rendered).into_response());
    }

    let found = match query.scope.as_deref() {
        None | Some("" | "swarm") => api.object(Kind::Network, &name).await,
        Some(_) => Err(ApiError::not_found("network", &name)),
    };
    // Docker's client asks for a predefined network with `scope=swarm` before it attaches a service to it.
    if found.is_err()
        && let Some(predefined) = NodeNetwork::named(&name)
        && (is_swarm_scope || api.engine_for(&request).is_none())
    {
        let mut rendered = render::node_network(predefined);
        api.add_standalone_containers(&mut rendered).await?;
        return Ok(Json(rendered).into_response());
    }
    let network = match found {
        Ok(network) => network,
        Err(error) => return api.fall_back_to_engine(error, request).await,
    };

    let is_verbose = query::is_true(query.verbose.as_deref());
    let mut rendered = api.network_with_endpoints(&network, is_verbose).await?;
    if let Some(engine) = api.engine_for(&request) {
        let standalone = api.engine_containers_in(&engine, &network).await;
        if !standalone.is_empty() {
            rendered
                .containers
                .get_or_insert_default()
                .extend(standalone);
        }
    }
    api.add_standalone_containers(&mut rendered).await?;
    Ok(Json(rendered).into_response())
}

/// `POST /networks/create`.
pub(super) async fn create(State(api): State<Api>, request: Request) -> Result<Response, ApiError> {
    let engine = api.engine_for(&request);
    let (parts, body) = request.into_parts();
    let body = String::from_request(Request::from_parts(parts.clone(), body), &()).await;
    let body = body.map_err(|error| body_limit::unreadable(error, BODY_BYTES_MAX))?;
    let spec: NetworkRequest = query::json_body(&body)?;

    if let Some(engine) = engine
        && spec.is_local()
    {
        return engine
            .forward(Request::from_parts(parts, Body::from(body)))
            .await;
    }
    if spec.is_local() && api.backend.engine().is_none() {
        let id = api.create_local_network(spec).await?;
        return Ok(created(id, String::new()));
    }

    NetworkSpec::parse(&body)?;
    labels::check_network(&spec)?;
    let id = ObjectId(rand::random());
    let write = Write::CreateObject {
        kind: Kind::Network,
        id,
        spec: spec.to_json(),
        data: Vec::new(),
        key_generation: 0,
    };
    let written = match api.backend.write(write).await {
        Ok(written) => written,
        // In Docker the engine refuses this, so the message lacks the prefix of Swarm's errors.
        Err(WriteError::Conflict(text)) => return Err(ApiError::new(StatusCode::CONFLICT, text)),
        Err(error) => return Err(error.into()),
    };

    api.wait_for_object(Kind::Network, id, written.index).await;
    Ok(created(id, written.warnings.join("; ")))
}

fn created(id: ObjectId, warning: String) -> Response {
    let id = id.to_string();
    (StatusCode::CREATED, Json(NetworkCreated { id, warning })).into_response()
}

/// `DELETE /networks/{id}`.
pub(super) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    if let Some(local) = api.local_network(&name).await {
        api.remove_local_network(local.id).await?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }

    let network = match api.object(Kind::Network, &name).await {
        Ok(network) => network,
        Err(error) => return api.fall_back_to_engine(error, request).await,
    };
    if network.is_ingress() {
        return Err(ApiError::unsupported("removing the ingress network"));
    }

    api.remove_overlay_network(network.id).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// `POST /networks/{id}/connect`, for standalone containers.
pub(super) async fn connect(
    State(api): State<Api>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    match api.connect_target(&name, request, true).await? {
        ConnectTarget::Overlay(engine, network, body) => {
            api.connect_via_engine(&engine, &network, body).await
        }
        ConnectTarget::Handled(response) => Ok(response),
    }
}

/// `POST /networks/{id}/disconnect`.
pub(super) async fn disconnect(
    State(api): State<Api>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    match api.connect_target(&name, request, false).await? {
        ConnectTarget::Overlay(engine, network, body) => {
            api.disconnect_via_engine(&engine, &network, body).await
        }
        ConnectTarget::Handled(response) => Ok(response),
    }
}

/// The outcome of a request to connect a container to a network, or to disconnect it.
enum ConnectTarget {
    /// The network belongs to the cluster. Holds the container's engine, the network and the request's body.
    Overlay(Arc<DockerProxy>, Box<ObjectView>, Bytes),
    /// The engine has responded for a network of its own, or there is no engine.
    Handled(Response),
}

/// `POST /networks/prune`: removes the networks that no service and no container uses.
pub(super) async fn prune(
    State(api): State<Api>,
    Query(query): Query<ListQuery>,
    mut request: Request,
) -> Result<Json<Value>, ApiError> {
    let engine = api.engine_for(&request);
    let filters = query.filters.as_deref();
    let networks = api
        .matching_networks(filters, &PRUNE_FILTERS, &LOCAL_PRUNE_FILTERS)
        .await?;

    let mut deleted = Vec::new();
    for network in networks.into_iter().filter(|network| !network.is_ingress()) {
        match api.remove_overlay_network(network.id).await {
            Ok(()) => deleted.push(network.head.name),
            // The network is in use, or was removed meanwhile.
            Err(WriteError::Precondition(_) | WriteError::NotFound(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }

    let local_filters = Filters::parse(filters, &prune::FILTERS)?;
    let is_selected = prune::predicate(&local_filters, api.backend.now())?;
    for network in api.unused_local_networks().await? {
        if !is_selected(network.created, &network.request.labels) {
            continue;
        }
        match api.remove_local_network(network.id).await {
            Ok(()) => deleted.push(network.request.name),
            // A container has started in it meanwhile, or it was removed.
            Err(error) if matches!(error.status, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) => {
            }
            Err(error) => return Err(error),
        }
    }

    if let Some(engine) = engine {
        // The bridges of the cluster's networks are kept: stopped containers may be connected to them.
        *request.uri_mut() = with_filter(request.uri(), "label!", |labels| {
            labels.extend([LABEL_CLUSTER.to_owned()])
        });
        let pruned = engine.forward_for_json(request).await?;
        let names = pruned["NetworksDeleted"].as_array().into_iter().flatten();
        deleted.extend(names.filter_map(|name| name.as_str().map(str::to_owned)));
    }

    Ok(Json(json!({"NetworksDeleted": deleted})))
}

impl Api {
    /// Removes a network of the cluster, and waits until the removal has reached this node.
    async fn remove_overlay_network(&self, id: ObjectId) -> Result<(), WriteError> {
        let kind = Kind::Network;
        self.backend.write(Write::RemoveObject { kind, id }).await?;
        self.wait_for_object(kind, id, 0).await;
        Ok(())
    }

    /// Returns a network with this node's containers in it and, if `is_verbose`, with all its services and their tasks.
    async fn network_with_endpoints(
        &self,
        view: &ObjectView,
        is_verbose: bool,
    ) -> Result<Network, ApiError> {
        let selection = SnapshotQuery {
            nodes: Selector::All,
            tasks: TaskSelector::Filtered {
                services: Vec::new(),
                nodes: Vec::new(),
            },
            ..SnapshotQuery::default()
        };
        let snapshot = self.backend.snapshot(selection).await?;
        Ok(render::network_with_endpoints(view, &snapshot, is_verbose))
    }

    /// Returns the Docker Engine, unless the request came from a peer.
    fn engine_for(&self, request: &Request) -> Option<Arc<DockerProxy>> {
        if request.extensions().get::<FromPeer>().is_some() {
            return None;
        }
        self.backend.engine()
    }

    async fn connect_target(
        &self,
        name: &str,
        request: Request,
        connect: bool,
    ) -> Result<ConnectTarget, ApiError> {
        let Some(engine) = self.engine_for(&request) else {
            let body = String::from_request(request, &()).await;
            let body = body.map_err(|error| body_limit::unreadable(error, BODY_BYTES_MAX))?;
            self.set_connected(name, &body, connect).await?;
            return Ok(ConnectTarget::Handled(StatusCode::OK.into_response()));
        };
        let Some(network) = self.find_overlay_network(&engine, name).await else {
            return engine.forward(request).await.map(ConnectTarget::Handled);
        };

        let body = Bytes::from_request(request, &()).await;
        let body = body.map_err(|error| body_limit::unreadable(error, BODY_BYTES_MAX))?;
        Ok(ConnectTarget::Overlay(engine, Box::new(network), body))
    }

    /// Passes a request to the engine if `error` says that the cluster does not have the network, else returns `error`.
    async fn fall_back_to_engine(
        &self,
        error: ApiError,
        request: Request,
    ) -> Result<Response, ApiError> {
        let is_elsewhere = error.status == StatusCode::NOT_FOUND || error.is_not_in_cluster();
        match self.engine_for(&request) {
            Some(engine) if is_elsewhere => engine.forward(request).await,
            Some(_) | None => Err(error),
        }
    }

    /// Returns the cluster's networks that match the filters. Returns none outside a cluster, or if a filter uses one
    /// of `local_keys`.
    async fn matching_networks(
        &self,
        filters: Option<&str>,
        keys: &[&str],
        local_keys: &[&str],
    ) -> Result<Vec<ObjectView>, ApiError> {
        let filters = Filters::parse(filters, &[keys, local_keys].concat())?;
        if local_keys.iter().any(|key| !filters.values(key).is_empty()) {
            return Ok(Vec::new());
        }

        let selection = SnapshotQuery {
            objects: Some((Kind::Network, Selector::All)),
            ..SnapshotQuery::default()
        };
        let mut networks = match self.backend.snapshot(selection).await {
            Err(error) if error.is_not_in_cluster() => Vec::new(),
            snapshot => snapshot?.objects,
        };

        networks.retain(|network| render::network_matches(&render::network(network), &filters));
        Ok(networks)
    }

    /// Returns the predefined and local networks of this node that match the filters.
    async fn matching_local_networks(&self, filters: Option<&str>) -> Result<Vec<Value>, ApiError> {
        let filters = Filters::parse(filters, &[&FILTERS[..], &LOCAL_FILTERS].concat())?;
        let unused = if filters.values("dangling").is_empty() {
            Vec::new()
        } else {
            self.unused_local_networks().await?
        };

        let local = self.local_networks().await;
        let mut networks = Vec::from(NodeNetwork::ALL.map(render::node_network));
        networks.extend(local.iter().map(render::local_network));

        networks.retain(|network| {
            let is_unused = unused
                .iter()
                .any(|unused| unused.id.to_string() == network.id);
            render::network_matches(network, &filters)
                && filters.any("dangling", |value| query::is_true(Some(value)) == is_unused)
        });
        Ok(networks.iter().map(|network| json!(network)).collect())
    }

    /// Replaces the names of networks in a service's spec by their identifiers.
    pub(crate) async fn with_network_ids(
        &self,
        mut spec: ServiceSpec,
    ) -> Result<ServiceSpec, ApiError> {
        for network in spec
            .networks
            .iter_mut()
            .chain(&mut spec.task_template.networks)
        {
            let target = &mut network.target;
            if target.is_empty() {
                return Err(
                    WriteError::Invalid("a network attachment needs a Target".to_owned()).into(),
                );
            }
            if target.parse::<ObjectId>().is_ok() {
                continue;
            }
            if let Some(predefined) = NodeNetwork::named(target) {
                predefined.name().clone_into(target);
                continue;
            }

            *target = match self.object(Kind::Network, target).await {
                Ok(network) => network.id.to_string(),
                Err(error) => match self.node_network(target).await {
                    Some(predefined) => predefined.name().to_owned(),
                    None => return Err(error),
                },
            };
        }
        Ok(spec)
    }

    /// Asks the engine whether `target` refers to a predefined network (`bridge`, `host` or `none`), since it has its
    /// own identifiers for them.
    async fn node_network(&self, target: &str) -> Option<NodeNetwork> {
        // The target becomes a part of the URL path.
        if !target.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return None;
        }

        let engine = self.backend.engine()?;
        let found = engine.get_json(&format!("/networks/{target}")).await.ok()?;
        NodeNetwork::named(found["Name"].as_str()?)
    }
}
