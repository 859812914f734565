//! The requests by which a deployment holds services, and changes several at once. Source: shoal's own API. See
//! [`crate::write::release`].

use serde::{Deserialize, Serialize};

use crate::spec::ServiceSpec;
use crate::write::release::HoldStep;

/// The body of `POST /shoal/release/hold`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HoldRequest {
    /// IDs of the services.
    pub services: Vec<String>,
    /// A random number that identifies the deployment.
    pub token: u64,
    /// What happens to the holds.
    pub step: HoldStep,
}

/// The body of `POST /shoal/release`. The response has the ID of the last service, and the warnings about all.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ReleaseRequest {
    /// The changes, which take effect together or not at all.
    pub services: Vec<ReleasedService>,
    /// As in [`HoldRequest`].
    pub token: u64,
    /// IDs of the services that must still be held.
    pub held: Vec<String>,
    /// True if the updates skip their checks and their watch.
    pub skips_checks: bool,
}

/// One change of a [`ReleaseRequest`].
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ReleasedService {
    /// ID of the service; empty to create it.
    #[serde(rename = "ID")]
    pub id: String,
    /// Index of the service that the client read.
    pub version: u64,
    /// Its next spec; `None` removes it.
    pub spec: Option<ServiceSpec>,
    /// A value for the header `X-Registry-Auth`.
    pub registry_auth: Option<String>,
    /// Like the parameter `resolveImage` of an update.
    pub resolve_image: Option<bool>,
    /// True if the service is held afterwards.
    pub is_deferred: bool,
}
