//! Keeps from read-only callers what a task with secrets runs and what its health check prints. A shell expands a
//! variable from a secret into the arguments of both.

use axum::body::{Body, to_bytes};
use axum::http::{StatusCode, header};
use axum::response::Response;
use serde_json::Value;
use shoal_control::task::plan::LABEL_TASK;

use crate::{Api, ApiError, render};

/// Upper bound on the description of a container.
const INSPECTION_BYTES_MAX: usize = 16 << 20;

/// Rejects a request for the processes of a container that may have secrets. `path` has no version.
pub(super) async fn check(api: &Api, path: &str) -> Result<(), ApiError> {
    let Some(name) = container_in(path, "/top") else {
        return Ok(());
    };
    let container = match api.backend.engine() {
        Some(engine) => engine.get_json(&format!("/containers/{name}/json")).await?,
        None => render::container(&api.container(name).await?),
    };
    if !may_have_secrets(api, &container).await {
        return Ok(());
    }

    let text = format!(
        "this socket only reads, and the processes of {name} may show its secrets; use a socket from --host, or an ssh \
         key without --read-only"
    );
    Err(ApiError::new(StatusCode::FORBIDDEN, text))
}

/// Removes the output of health checks from the description of a container that may have secrets.
pub(super) async fn redact(
    api: &Api,
    path: &str,
    response: Response,
) -> Result<Response, ApiError> {
    if container_in(path, "/json").is_none() || !response.status().is_success() {
        return Ok(response);
    }

    let (mut parts, body) = response.into_parts();
    let body = to_bytes(body, INSPECTION_BYTES_MAX)
        .await
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let mut container: Value = serde_json::from_slice(&body).unwrap_or_default();
    if container["State"]["Health"].is_null() || !may_have_secrets(api, &container).await {
        return Ok(Response::from_parts(parts, Body::from(body)));
    }

    let checks = container.pointer_mut("/State/Health/Log");
    for check in checks.and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(output) = check.get_mut("Output") {
            *output = "".into();
        }
    }
    parts.headers.remove(header::CONTENT_LENGTH);
    Ok(Response::from_parts(parts, container.to_string().into()))
}

fn container_in<'a>(path: &'a str, suffix: &str) -> Option<&'a str> {
    path.strip_prefix("/containers/")?.strip_suffix(suffix)
}

/// Returns true for the container of a task that has secrets, or that this node no longer knows.
async fn may_have_secrets(api: &Api, container: &Value) -> bool {
    let Some(task) = container["Config"]["Labels"][LABEL_TASK].as_str() else {
        return false;
    };
    match api.task(task).await {
        Ok((_, task)) => task.may_have_secrets(),
        Err(_) => true,
    }
}
