//! The reasons why the next task of a slot gets no node yet. They become text only in the task's note.

use std::fmt;

use shoal_protocol::WallTime;

use crate::scheduler::Refusals;

/// Why a task waits for a node. Each `node` is a host name.
#[derive(Debug, thiserror::Error)]
pub(super) enum Wait {
    #[error("{0}")]
    NoSuitableNode(Refusals),

    // Its data is on a node that cannot run it.
    #[error("waiting for node {node}, which has its data, until {until}")]
    DataNodeLost { node: String, until: Deadline },
    #[error("waiting for node {node}, which has its data and is restarting")]
    DataNodeRestarting { node: String },
    #[error(
        "its data is on node {node}, which cannot run it now; move it with 'shoal volume move'"
    )]
    DataNodeRefuses { node: String },
    #[error(
        "its data is on node {node}, which cannot run it now; remove the other volumes with the same name and move \
         it, or run 'shoal service move' to use one of them"
    )]
    DataNodeRefusesWithCopies { node: String },
    #[error(
        "node {node} has left the cluster with its volume {}; join that machine again, run 'shoal volume restore', \
         or run 'shoal volume create' to start with an empty volume",
        volumes.join(", ")
    )]
    DataNodeLeft { node: String, volumes: Vec<String> },
    #[error(
        "its data is in {} on node {node}, which {}; copy the data to another node and run 'shoal service move' to \
         continue there",
        directories.join(", "),
        if *has_left { "has left the cluster" } else { "cannot run it now" }
    )]
    DirectoriesUnavailable {
        node: String,
        directories: Vec<String>,
        has_left: bool,
    },
    #[error("waiting for node {node}, which has the volumes of its image and is restarting")]
    ImageVolumesRestarting { node: String },
    #[error(
        "waiting for node {node}, which has the volumes of its image and is unfit or shutting down; drain it to \
         continue without them"
    )]
    ImageVolumesUnfit { node: String },

    // The record of its volume names the node.
    /// The volume is unavailable, as [`crate::storage::volumes`] describes it.
    #[error("{0}")]
    VolumeOutage(String),
    #[error(
        "its data is on node {node}, which cannot run it now: {refusals}{}",
        if *is_movable { "; move it with 'shoal volume move'" } else { "" }
    )]
    PrimaryRefuses {
        node: String,
        refusals: Refusals,
        is_movable: bool,
    },

    // It is not known which node has its data.
    #[error(
        "node {node} has more volumes than it can list, which is 512 or more by the length of their names, and may have this task's data; remove unused ones there"
    )]
    VolumesUnlisted { node: String },
    #[error("several nodes have its volumes: {}; choose one with 'shoal service move'", nodes.join(", "))]
    VolumesAmbiguous { nodes: Vec<String> },
    #[error(
        "its volumes are on several nodes: {}; bring them together with 'shoal volume move'",
        Vec::from_iter(.0.iter().map(ToString::to_string)).join("; ")
    )]
    VolumesScattered(Vec<Location>),

    // Its data is being copied.
    #[error("waiting for a part of its data, which is being moved to node {node}")]
    PartialMove { node: String },
    #[error("waiting for capacity on node {node}, to which its data is being moved")]
    MoveTargetFull { node: String },
    #[error("waiting for the backup of its volume on node {node}")]
    Backup { node: String },

    // It shares a new volume.
    #[error("waiting for capacity on node {node}, where it shares a volume with {service}")]
    SharedNodeFull { node: String, service: String },
    #[error("waiting for {service}, with which it shares a volume, to get a node")]
    SharerUnplaced { service: String },
}

/// The end of the wait for a lost node; `None` if there is no timeout.
#[derive(Debug, Clone, Copy)]
pub(super) struct Deadline(pub(super) Option<WallTime>);

impl fmt::Display for Deadline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            // The first 19 characters are the date and the time without fractions of a second.
            Some(time) => write!(f, "{:.19} UTC", time.to_string().replace('T', " ")),
            None => f.write_str("it returns or is removed"),
        }
    }
}

/// The volumes of a task that one node has.
#[derive(Debug)]
pub(super) struct Location {
    pub(super) node: String,
    pub(super) is_up: bool,
    pub(super) volumes: Vec<String>,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.is_up { "" } else { ", which is down" };
        write!(f, "{} on {}{state}", self.volumes.join(", "), self.node)
    }
}
