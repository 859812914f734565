//! Keeps the values of variables from secrets out of the engine's description of a container.

use axum::body::Body;
use axum::http::header;
use axum::response::Response;
use serde_json::Value;
use shoal_protocol::spec::secret_variables::{name_at, with_placeholder};

use super::DockerProxy;
use crate::ApiError;

/// Replaces those values by their placeholders. Any other response stays as the engine sent it.
pub(super) async fn inspection(
    engine: &DockerProxy,
    response: Response,
) -> Result<Response, ApiError> {
    let (mut parts, body) = response.into_parts();
    let body = engine.read_body(body).await?;
    let Some(redacted) = redact(&body) else {
        return Ok(Response::from_parts(parts, Body::from(body)));
    };

    parts.headers.remove(header::CONTENT_LENGTH);
    Ok(Response::from_parts(
        parts,
        Body::from(redacted.to_string()),
    ))
}

fn redact(body: &[u8]) -> Option<Value> {
    let mut container: Value = serde_json::from_slice(body).ok()?;
    let mounts = container["Mounts"].as_array()?.iter();
    let names: Vec<String> = mounts
        .filter_map(|mount| name_at(mount["Destination"].as_str()?).map(str::to_owned))
        .collect();
    if names.is_empty() {
        return None;
    }

    for variable in container.pointer_mut("/Config/Env")?.as_array_mut()? {
        if let Some((name, _)) = variable.as_str().and_then(|text| text.split_once('='))
            && names.iter().any(|secret| secret == name)
        {
            *variable = with_placeholder(name).into();
        }
    }
    Some(container)
}
