//! Named volumes of all nodes, and the progress of moves and backups. Docker's API has no counterpart.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::volume::LABEL_SET_ASIDE;

/// The volumes of one node: a part of the response to `GET /shoal/volumes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeVolumes {
    /// Identifier of the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// Host name of the node.
    pub hostname: String,
    /// The reason why the node did not respond; empty if it did.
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
    /// Names of the containers that use the volume and have not exited.
    pub users: Vec<String>,
    /// For a standby copy, whose name ends with `@standby`, its age in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_age_seconds: Option<u64>,
    /// True if the volume holds the data of a service, which may have no container at the moment.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_needed: bool,
    /// True if `prune` keeps the volume: a service would mount it, or it may hold earlier data of one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_protected: bool,
}

impl NodeVolume {
    /// Returns true if no container and no service uses the volume, and it is neither a standby copy nor was set aside.
    pub fn is_dangling(&self) -> bool {
        self.users.is_empty()
            && !self.is_needed
            && !self.is_protected
            && self.copy_age_seconds.is_none()
            && !self.labels.contains_key(LABEL_SET_ASIDE)
    }
}

/// A volume that the cluster knows of without asking its node: a part of the response to `GET /shoal/data`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct KnownVolume {
    /// Name of the volume.
    pub name: String,
    /// Identifier of its node, which may be down or removed.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Host name of that node.
    pub hostname: String,
    /// Names of the services whose data it holds, including removed ones.
    pub services: Vec<String>,
    /// The reason why those services cannot use it now, with the remedy; empty if they can.
    pub outage: String,
    /// Names of the existing services that mount this particular volume, including those without a task.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounted_by: Vec<String>,
    /// If no service mounts it: the service or stack that it is left over from, such as `stack shop`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub left_by: String,
    /// True if it is known to hold nothing that a task has written.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unwritten: bool,
}

/// The progress of a volume's move to another node, or of its copy for a backup.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MoveProgress {
    /// Name of the volume.
    pub volume: String,
    /// The current stage.
    pub stage: MoveStage,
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
        matches!(
            self.stage,
            MoveStage::Moved | MoveStage::Ready | MoveStage::Failed
        )
    }
}

/// The stages of a move or a backup, in their order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MoveStage {
    /// The volume is copied while its containers run.
    #[default]
    Copying,
    /// Little is left to copy. A backup skips this stage.
    Copied,
    /// Waiting for the containers to exit.
    Waiting,
    /// The last changes are copied.
    Finishing,
    /// The move has completed.
    Moved,
    /// The copy for a backup has completed.
    Ready,
    /// The operation failed, and the volume stays where it was.
    Failed,
}

impl fmt::Display for MoveStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The response to `GET /shoal/volumes/{name}/pause`: what a replication cycle would read while the volume's writers
/// are frozen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PauseEstimate {
    /// Size of the large files that are being written; 0 if their file system has reflinks.
    pub busy_bytes: u64,
    /// Milliseconds that the node needs to read that much from its page cache.
    pub pause_ms: u64,
}

/// The standby copy of a volume: a part of the response to `GET /shoal/status`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct StandbyStatus {
    /// Name of the volume.
    pub volume: String,
    /// Names of the services that ask for the copy.
    pub services: Vec<String>,
    /// Generation of the volume.
    pub generation: u64,
    /// Host name of the node that has the volume.
    pub primary: String,
    /// Host name of the node that has the newest copy, or gets the first; empty until one is chosen.
    pub node: String,
    /// The copy contains all writes before this time, in RFC 3339 format; empty if there is no copy.
    pub copied_at: String,
    /// Age of the copy; `None` if there is none.
    pub age_seconds: Option<u64>,
    /// Milliseconds for which the writers were frozen for this copy.
    pub pause_ms: u64,
    /// Bytes that were sent for this copy.
    pub sent_bytes: u64,
    /// The reason why the last replication cycle failed; empty if it did not.
    pub error: String,
    /// The warning of `shoal status` about this volume; empty if there is none.
    pub problem: String,
}

impl StandbyStatus {
    /// Formats the age of the copy for display, such as `1m5s`.
    pub fn age(&self) -> String {
        match self.age_seconds {
            Some(seconds) => age_text(seconds),
            None => "no copy yet".to_owned(),
        }
    }
}

/// Formats the age of a copy, such as `1m5s`.
pub fn age_text(seconds: u64) -> String {
    crate::text::units::go_duration(seconds.saturating_mul(1_000_000_000))
}

/// The response to `POST /shoal/volumes/{name}/promote`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Promotion {
    /// Names of the volumes that are promoted together.
    pub volumes: Vec<String>,
    /// Names of the services that ask for their copies.
    pub services: Vec<String>,
    /// Host name of the node that had the volumes.
    pub from: String,
    /// Host name of the node that has the copies.
    pub to: String,
    /// Identifier of that node.
    #[serde(rename = "ToID")]
    pub to_id: String,
    /// The copies contain all writes before this time, in RFC 3339 format.
    pub copied_at: String,
    /// Age of the copies.
    pub age_seconds: u64,
    /// If volumes of that node are promoted instead of copies: their current names, in the order of `volumes`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chosen: Vec<String>,
    /// Problems with the copies, or reasons why a service cannot start on their node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The other volumes of the services that have no copy. They start empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub empty: Vec<String>,
    /// Identifier of the former node if its writers are stopped for a last replication cycle; empty otherwise.
    #[serde(rename = "LastCycleFromID", skip_serializing_if = "String::is_empty")]
    pub last_cycle_from: String,
}
