//! `docker push`: pushes an image and streams the progress. Source: Docker Engine API v1.50, `ImagePush`.

use axum::http::HeaderMap;
use axum::response::Response;
use futures::stream::{self, StreamExt};
use serde_json::{Value, json};
use shoal_containers::driver::images::PushStep;
use shoal_protocol::image::Reference;

use super::progress::{error_line, progress_bar, progress_response, short_id};
use crate::events::repository_name;
use crate::local::registry::auth_header;
use crate::{Api, ApiError};

/// `POST /images/{name}/push`. Without a tag, it pushes all tags of the repository.
pub(super) async fn push(
    api: &Api,
    name: &str,
    tag: &str,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let image = if tag.is_empty() {
        name.to_owned()
    } else {
        format!("{name}:{tag}")
    };
    let reference = Reference::parse(&image).filter(|_| !image.contains('@'));
    let reference = reference.ok_or_else(|| {
        ApiError::invalid(format!(
            "invalid reference format: '{image}' is no NAME[:TAG]"
        ))
    })?;
    let steps = api
        .backend
        .inventory()
        .await?
        .push(&image, auth_header(headers)?.auth)
        .await?;
    let first = format!(
        "The push refers to repository [{}/{}]",
        reference.registry(),
        reference.repository()
    );
    let api = api.clone();
    let name = name.to_owned();
    let steps = steps.inspect(move |step| {
        if let Ok(PushStep::Tagged { tag, .. }) = step {
            let name = repository_name(&name);
            api.emit_image_event("push", &format!("{name}:{tag}"), name);
        }
    });
    let steps = steps.flat_map(|step| {
        stream::iter(step.map_or_else(|error| vec![error_line(&error)], progress_lines))
    });
    Ok(progress_response(
        stream::iter([json!({"status": first})]).chain(steps),
    ))
}

fn progress_lines(step: PushStep) -> Vec<Value> {
    let layer_line = |status, layer: &str| json!({"status": status, "id": short_id(layer), "progressDetail": {}});
    match step {
        PushStep::Preparing(layer) => vec![layer_line("Preparing", &layer)],
        PushStep::Present(layer) => vec![layer_line("Layer already exists", &layer)],
        PushStep::Sent(layer) => vec![layer_line("Pushed", &layer)],
        PushStep::Sending {
            layer,
            bytes,
            total,
        } => vec![json!({
            "status": "Pushing", "id": short_id(&layer), "progress": progress_bar(bytes, total),
            "progressDetail": {"current": bytes, "total": total},
        })],
        PushStep::Tagged { tag, digest, bytes } => vec![
            json!({"status": format!("{tag}: digest: {digest} size: {bytes}")}),
            json!({"progressDetail": {}, "aux": {"Tag": tag, "Digest": digest, "Size": bytes}}),
        ],
    }
}
