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
mod swarm;
mod task;
mod tls;
mod volume;

pub use self::secret_config::file;
pub use container::{NEVER, container, container_networks, container_state, container_summary};
pub use image::{image, image_history, image_summary};
pub use network::{
    ipv6_with_prefix, local_network, mac_address, network, network_fits, network_with_users, node_network, with_prefix,
};
pub use node::{INCOMPATIBLE, node};
pub use service::{Extras, service};
pub use swarm::{info, info_with_engine, spec_of_swarm, swarm, version};
pub use task::{task, tasks, words};
pub use tls::tls_info;
pub use volume::volume;

/// Returns a long list as JSON. That is many short writes, which a `Vec` takes faster than the buffer of axum's `Json`.
pub(crate) fn listing(list: &impl serde::Serialize) -> Result<Response, ApiError> {
    let body = serde_json::to_vec(list).map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response())
}

/// Returns the number of earlier runs of a job at this index: every change of a job runs it again.
fn iteration(index: u64) -> u64 {
    index.saturating_sub(1)
}
