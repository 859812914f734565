//! Named volumes of all nodes, and the progress of moves and backups. Docker's API has no counterpart.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The volumes of one node: a part of the answer to `GET /shoal/volumes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeVolumes {
    /// Identifier of the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// Host name of the node.
    pub hostname: String,
    /// The reason why the node did not answer; empty if it did.
    pub error: String,
    /// Volumes of the node, ordered by name.
    pub volumes: Vec<NodeVolume>,
}

/// A volume on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeVolume {
    /// Name of the volume.
    pub name: String,
    /// Labels of the volume.
    pub labels: BTreeMap<String, String>,
    /// Mount options in the form of Docker's `local` driver; empty if the volume is a plain directory of the node.
    pub options: BTreeMap<String, String>,
    /// Time of creation in RFC 3339 format.
    pub created_at: String,
    /// Directory of the volume's files on the node.
    pub mountpoint: String,
    /// Size of the files in bytes; `None` if they were not counted.
    pub size: Option<u64>,
    /// Time of the latest change of a file, in RFC 3339 format; empty if there are none, or they were not counted.
    pub written_at: String,
    /// Names of the containers that use the volume and have not ended.
    pub users: Vec<String>,
}

/// The progress of a volume's move to another node, or of its copy for a backup.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MoveProgress {
    /// Name of the volume.
    pub volume: String,
    /// `copying` while its containers run, `copied`, `waiting` for them to end, `finishing`, and at last `moved` or
    /// `failed`. A backup has no `copied`, and ends with `ready`.
    pub stage: String,
    /// Number of bytes copied so far.
    pub bytes: u64,
    /// Name under which the copy for a backup can be read; empty until it is ready.
    pub copy: String,
    /// The reason for a failure; empty if there was none.
    pub error: String,
}

impl MoveProgress {
    /// Returns true once the move or the copy has ended, whether it succeeded or failed.
    pub fn is_finished(&self) -> bool {
        matches!(&*self.stage, "moved" | "ready" | "failed")
    }
}
