//! Renders objects in the format of Docker's API. Source: Docker Engine API v1.50, and the fields that its clients were
//! seen to read.

use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};

use crate::ApiError;

mod container;
mod image;
mod network;
mod node;
mod secret_config;
mod service;
pub(crate) mod swarm;
mod task;
mod tls;
mod volume;

pub(crate) use self::secret_config::secret_or_config;
pub(crate) use container::{
    ZERO_TIME, container, container_networks, container_state, container_summary,
};
pub(crate) use image::{image, image_history, image_summary};
pub(crate) use network::{
    ipv6_with_prefix, local_network, mac_address, network, network_matches, network_with_endpoints,
    node_network, with_prefix,
};
pub(crate) use node::{INCOMPATIBLE, node};
pub(crate) use service::{Extras, service};
pub(crate) use swarm::{info, info_with_engine, swarm, version};
pub(crate) use task::{message_and_error, task, tasks};
pub(crate) use tls::tls_info;
pub(crate) use volume::volume;

/// Serializes a long list as JSON. This takes many short writes, for which a `Vec` is faster than the buffer of axum's
/// `Json`.
pub(crate) fn listing(list: &impl serde::Serialize) -> Result<Response, ApiError> {
    let body = serde_json::to_vec(list).map_err(|error| ApiError::internal(error.to_string()))?;
    let content_type = HeaderValue::from_static("application/json");
    Ok(([(header::CONTENT_TYPE, content_type)], body).into_response())
}

/// Formats an optional value. Docker's API has an empty string for a value that is not set.
pub(crate) fn string_or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Returns the number of earlier runs of a job at this index: every change of a job runs it again.
fn iteration(index: u64) -> u64 {
    index.saturating_sub(1)
}
