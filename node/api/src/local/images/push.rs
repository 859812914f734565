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
    let reference = match Reference::parse(&image) {
        Some(reference) if !image.contains('@') => reference,
        Some(_) | None => {
            return Err(ApiError::invalid(format!(
                "invalid reference format: '{image}' is not of the form NAME[:TAG]"
            )));
        }
    };

    let inventory = api.backend.inventory().await?;
    let steps = inventory.push(&image, auth_header(headers)?.auth).await?;
    let api = api.clone();
    let name = name.to_owned();
    let steps = steps.inspect(move |step| {
        if let Ok(PushStep::Tagged { tag, .. }) = step {
            let name = repository_name(&name);
            api.emit_image_event("push", &format!("{name}:{tag}"), name);
        }
    });

    let status = format!(
        "The push refers to repository [{}/{}]",
        reference.registry(),
        reference.repository()
    );
    let first = stream::iter([json!({"status": status})]);
    let rest = steps.flat_map(|step| match step {
        Ok(step) => stream::iter(progress_lines(step)),
        Err(error) => stream::iter(vec![error_line(&error)]),
    });
    Ok(progress_response(first.chain(rest)))
}

fn progress_lines(step: PushStep) -> Vec<Value> {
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

fn layer_line(status: &str, layer: &str) -> Value {
    json!({"status": status, "id": short_id(layer), "progressDetail": {}})
}
