//! The health states that the failure detector assigns to a node.

use shoal_protocol::Time;
use shoal_protocol::peer::message::Absence;

/// The health of a node, as seen by one other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// Listed as a member, but has not made contact yet.
    Unknown,
    /// A message arrived recently.
    Alive,
    /// Silent or disconnected, but not confirmed as failed.
    Suspect,
    /// Confirmed as failed, until its next sign of life.
    Failed,
    /// Announced a restart. After `until` the node is judged like any other.
    Restarting {
        /// Time up to which the absence is expected.
        until: Time,
    },
    /// Announced that it has left the cluster.
    Left,
    /// Responds, but its version shares no protocol with this node's. It keeps its tasks and gets no new ones.
    Incompatible,
}

impl Health {
    /// Returns whether the node has failed or left, so that its tasks have to run elsewhere.
    pub fn is_gone(self) -> bool {
        matches!(self, Self::Failed | Self::Left)
    }

    /// Returns the health as managers report it to workers; `None` if the node is alive.
    pub(super) fn absence(self) -> Option<Absence> {
        match self {
            Self::Alive => None,
            Self::Unknown => Some(Absence::Unknown),
            Self::Suspect => Some(Absence::Suspect),
            Self::Failed => Some(Absence::Failed),
            Self::Restarting { .. } => Some(Absence::Restarting),
            Self::Left => Some(Absence::Left),
            Self::Incompatible => Some(Absence::Incompatible),
        }
    }
}
