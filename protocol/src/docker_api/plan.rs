//! The queries that a client sends before a deployment, and the daemon's responses. All of them are read-only.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::object::network::NetworkRequest;
use crate::spec::ServiceSpec;

/// The body of `POST /shoal/plan`: the writes of a deployment, in their order.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PlanRequest {
    /// The writes.
    pub writes: Vec<PlannedService>,
    /// The networks that are created before them.
    pub new_networks: Vec<NetworkRequest>,
    /// Names of the secrets that are created before them.
    pub new_secrets: Vec<String>,
    /// Names of the configs that are created before them.
    pub new_configs: Vec<String>,
    /// The sizes of the new secrets in bytes, by name.
    pub secret_sizes: BTreeMap<String, usize>,
    /// The sizes of the new configs in bytes, by name.
    pub config_sizes: BTreeMap<String, usize>,
}

/// One write of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PlannedService {
    /// Name of the service.
    pub name: String,
    /// Its next spec; `None` removes it.
    pub spec: Option<ServiceSpec>,
    /// The former name of the service; empty if it is not being renamed.
    pub renamed_from: String,
    /// True if the write only stops the service or removes one of its routes, to prepare for a later write.
    pub is_interim: bool,
    /// True if the client has added the label `shoal.volumes`, so that the label is no decision of the user.
    pub implies_sharing: bool,
}

/// The response to `POST /shoal/plan`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PlanReview {
    /// The writes that the daemon would refuse.
    pub refusals: Vec<Refusal>,
    /// Warnings about the other writes, apart from those in the two lists below.
    pub warnings: Vec<String>,
    /// A warning for each storage that had a single writer and gets more.
    pub added_writers: Vec<String>,
    /// The data that services would no longer see.
    pub storage_changes: Vec<StorageChange>,
    /// Identifiers of the secrets and configs of earlier revisions that would be dropped to make room.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dropped_files: Vec<String>,
}

/// A write that the daemon would refuse.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Refusal {
    /// Kind and name of the object, such as `service web`.
    pub subject: String,
    /// The daemon's error.
    pub message: String,
}

/// A path in a container that held data, and would be backed by different storage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct StorageChange {
    /// Name of the service.
    pub service: String,
    /// What changes, and where the data stays.
    pub message: String,
    /// The copy that would let the service keep its data; `None` if no copy can do that.
    pub copy: Option<DataCopy>,
}

/// A copy of data into a volume on the same node.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct DataCopy {
    /// Identifier of the node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Host name of the node.
    pub hostname: String,
    /// What is copied.
    pub source: CopySource,
    /// Name of the volume that gets the files.
    pub volume: String,
    /// True if that volume exists already.
    pub replaces: bool,
}

/// The files of a [`DataCopy`], and the body of `POST /shoal/volumes/{name}/clone`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CopySource {
    /// The volume with this name.
    Volume(String),
    /// The directory at this path of the node.
    HostPath(String),
}

impl Default for CopySource {
    fn default() -> Self {
        Self::Volume(String::new())
    }
}

/// A part of the body of `POST /shoal/plan/nodes`: services that have to run on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeRequest {
    /// The services.
    pub services: Vec<ServiceSpec>,
    /// Identifiers of the nodes from which to choose, in groups of decreasing preference. Empty to choose none.
    pub candidates: Vec<Vec<String>>,
}

/// The scheduler's response to a [`NodeRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeChoice {
    /// Identifiers of the nodes that satisfy the constraints and platforms of all services, whether they are up or not.
    pub eligible: Vec<String>,
    /// Identifier of the candidate that the scheduler prefers; empty if none can run the services now.
    pub node: String,
    /// The reason why none can.
    pub refusal: String,
}
