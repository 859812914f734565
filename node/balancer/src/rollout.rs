//! The role of an HTTP route's backend while its service is updated.

use serde::{Deserialize, Serialize};

/// What the proxy needs to know about a backend during an update. The default means that no update is in progress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// Backends with the same number run the same version.
    pub version: usize,
    pub role: Role,
    pub scrutiny: Scrutiny,
}

/// Which requests a backend receives.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Its share of all requests.
    #[default]
    Serving,
    /// The requests that its successor fails.
    Reserve,
    /// None from visitors, because it has not responded successfully.
    Gated,
}

/// How a proxy judges a backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scrutiny {
    /// Not at all. These backends are the baseline for the others.
    #[default]
    None,
    /// Another ingress node probes it.
    Delegated,
    /// By this proxy's probes.
    Probed,
}
