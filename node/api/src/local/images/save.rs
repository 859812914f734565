//! Images that leave this node, where no engine answers for them: `docker save`, `docker push`, and layers for other
//! nodes. Source: Docker Engine API v1.50, `ImageGet`, `ImageGetAll` and `ImagePush`.

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use futures::stream::{self, StreamExt};
use serde_json::{Value, json};
use shoal_containers::driver::images::PushStep;
use shoal_protocol::NodeId;
use shoal_protocol::image::Reference;

use super::pull::{bar, failure, in_lines, short};
use crate::events::without_version;
use crate::local::registry::login;
use crate::{Api, ApiError, FromPeer};

/// `GET /images/get`.
pub(crate) async fn save_all(
    State(api): State<Api>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Response, ApiError> {
    save(&api, query.into_iter().filter(|(key, _)| key == "names").map(|(_, name)| name).collect()).await
}

/// `GET /images/{name}/get`.
pub(crate) async fn save(api: &Api, names: Vec<String>) -> Result<Response, ApiError> {
    if names.is_empty() {
        return Err(ApiError::invalid("name at least one image to save"));
    }
    let archive = api.backend.inventory().await?.save(names).await?;
    Ok(([(header::CONTENT_TYPE, "application/x-tar")], Body::from_stream(archive)).into_response())
}

/// `POST /images/{name}/push`. Without a tag, it pushes all tags of the repository.
pub(crate) async fn push(api: &Api, name: &str, tag: &str, headers: &HeaderMap) -> Result<Response, ApiError> {
    let image = if tag.is_empty() { name.to_owned() } else { format!("{name}:{tag}") };
    let reference = Reference::parse(&image).filter(|_| !image.contains('@'));
    let reference =
        reference.ok_or_else(|| ApiError::invalid(format!("invalid reference format: '{image}' is no NAME[:TAG]")))?;
    let steps = api.backend.inventory().await?.push(&image, login(headers)?.auth).await?;
    let first = format!("The push refers to repository [{}/{}]", reference.registry(), reference.repository());
    let api = api.clone();
    let name = name.to_owned();
    let steps = steps.inspect(move |step| {
        if let Ok(PushStep::Tagged { tag, .. }) = step {
            let name = without_version(&name);
            api.tell_of_image("push", &format!("{name}:{tag}"), name);
        }
    });
    let steps = steps.flat_map(|step| stream::iter(step.map_or_else(|error| vec![failure(&error)], lines)));
    Ok(in_lines(stream::iter([json!({"status": first})]).chain(steps)))
}

fn lines(step: PushStep) -> Vec<Value> {
    let of_layer = |status, layer: &str| json!({"status": status, "id": short(layer), "progressDetail": {}});
    match step {
        PushStep::Preparing(layer) => vec![of_layer("Preparing", &layer)],
        PushStep::Present(layer) => vec![of_layer("Layer already exists", &layer)],
        PushStep::Sent(layer) => vec![of_layer("Pushed", &layer)],
        PushStep::Sending { layer, bytes, total } => vec![json!({
            "status": "Pushing", "id": short(&layer), "progress": bar(bytes, total),
            "progressDetail": {"current": bytes, "total": total},
        })],
        PushStep::Tagged { tag, digest, bytes } => vec![
            json!({"status": format!("{tag}: digest: {digest} size: {bytes}")}),
            json!({"progressDetail": {}, "aux": {"Tag": tag, "Digest": digest, "Size": bytes}}),
        ],
    }
}

/// `GET /shoal/layers/{digest}`, for another node that pulls an image.
pub(crate) async fn layer(
    State(api): State<Api>,
    Path(digest): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Body, ApiError> {
    let missing = || ApiError::not_found("layer", &digest);
    // The storage of a node with an engine is not even opened.
    api.backend.engine().map_or(Ok(()), |_| Err(missing()))?;
    let to = peer.map_or(NodeId(0), |Extension(FromPeer(node, _))| node);
    api.backend.inventory().await?.layer(&digest, to).await.map(Body::from_stream).ok_or_else(missing)
}
