//! The routes that use the stored registry login of a service on behalf of a deployment.

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::{Extension, Json};
use futures::future::join_all;
use serde::Deserialize;
use serde_json::Value;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::Reference;
use shoal_protocol::{NodeId, ServiceId};

use crate::server::caller::FromPeer;
use crate::snapshot::ServiceView;
use crate::{Api, ApiError, Backend, read_error_message};

#[derive(Debug, Deserialize)]
pub(super) struct ImageQuery {
    image: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct PullQuery {
    /// The index of the service, which a peer waits for.
    #[serde(default)]
    version: u64,
}

/// `GET /shoal/services/{name}/distribution?image=IMAGE`: like `GET /distribution`, with the service's login. That is
/// sent only to the registry of the service's own image.
pub(super) async fn distribution(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<ImageQuery>,
) -> Result<Json<Value>, ApiError> {
    api.require_manager().await?;
    let (_, service) = api.service(&name, false).await?;

    let own = Reference::parse(&service.spec.task_template.container_spec.image);
    let image = Reference::parse(&query.image)
        .filter(|image| own.is_some_and(|own| own.registry() == image.registry()));
    let (Some(image), Some(sealed)) = (image, service.object.credentials) else {
        let text = format!("service {name} has no login for {}", query.image);
        return Err(ApiError::new(StatusCode::UNAUTHORIZED, text));
    };

    let json = api.backend.unseal_credentials(service.id, sealed).await?;
    // The parser's own error could quote a password.
    let auth: RegistryAuth = serde_json::from_slice(&json)
        .map_err(|_| ApiError::internal("the stored login is malformed"))?;
    api.distribution(&image.to_string(), Some(&auth))
        .await
        .map(Json)
}

/// `POST /shoal/services/{name}/pull`: has the keepers of a service's image pull it now, while its login is valid. Fails
/// if none of them can. A peer's request concerns only this node.
pub(super) async fn pull(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<PullQuery>,
    peer: Option<Extension<FromPeer>>,
) -> Result<(), ApiError> {
    if peer.is_some() {
        let id: ServiceId = name
            .parse()
            .map_err(|_| ApiError::not_found("service", &name))?;
        api.wait_for_service(id, query.version).await;
        let (_, service) = api.service(&name, false).await?;
        return api.backend.keep_image(id, &service.spec).await;
    }

    let me = api.require_manager().await?;
    let (_, service) = api.service(&name, false).await?;

    pull_on_keepers(&*api.backend, me, &service).await
}

/// Has the keepers of a service's image pull it. `me` is this node, a manager. Fails if none of them can.
pub async fn pull_on_keepers(
    backend: &dyn Backend,
    me: NodeId,
    service: &ServiceView,
) -> Result<(), ApiError> {
    let keepers = backend.image_keepers(service.id).await?;
    let pulls = keepers
        .into_iter()
        .map(|node| pull_on(backend, node, me, service));
    let results = join_all(pulls).await;
    results.into_iter().reduce(Result::or).unwrap_or(Ok(()))
}

async fn pull_on(
    backend: &dyn Backend,
    node: NodeId,
    me: NodeId,
    service: &ServiceView,
) -> Result<(), ApiError> {
    if node == me {
        return backend.keep_image(service.id, &service.spec).await;
    }

    let request = Request::post(format!(
        "/shoal/services/{}/pull?version={}",
        service.id, service.object.index
    ))
    .header(header::HOST, "node")
    .body(Body::empty())
    .map_err(|error| ApiError::internal(error.to_string()))?;
    let response = backend.forward(node, request).await?;
    match response.status() {
        StatusCode::OK => Ok(()),
        status => Err(ApiError::new(status, read_error_message(response).await)),
    }
}
