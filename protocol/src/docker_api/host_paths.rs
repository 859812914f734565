//! The response of `GET /shoal/paths`: which nodes have the sources of bind mounts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The requested paths on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodePaths {
    /// Identifier of the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// The reason why the node did not respond; empty if it did.
    pub error: String,
    /// The status of each path.
    pub paths: BTreeMap<String, PathStatus>,
}

impl NodePaths {
    /// Upper bound on the paths of one request. More are refused.
    pub const PATHS_MAX: usize = 32;
}

/// The status of a path on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PathStatus {
    /// Number of components at the end of the path that do not exist; 0 if the path exists.
    pub missing_components: usize,
    /// True for a directory that has no entries, or only hidden ones such as `.gitkeep`.
    pub is_empty_directory: bool,
}
