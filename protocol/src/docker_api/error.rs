//! API errors that clients react to.
//!
//! Docker's error responses have a status and a message, but no code. So the messages here are part of the API: the
//! daemon writes them from this type, clients parse them back into it, and they are never reworded.

/// An error that a client recognises in a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KnownError {
    /// The node is not a member of a cluster. Source: Docker Engine 20.10.
    #[error(
        "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to \
         swarm and try again."
    )]
    NotInCluster,
    /// The node is already a member of a cluster. Source: Docker Engine 20.10.
    #[error(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one."
    )]
    AlreadyInCluster,
    /// A manager was asked to leave without `force`. Source: Docker Engine 20.10.
    #[error(
        "You are attempting to leave the swarm on a node that is participating as a manager. Use `--force` to suppress \
         this message."
    )]
    LeavingManager,
    /// The node to remove is a live manager. The message follows `node ID`. Source: SwarmKit, `RemoveNode`.
    #[error(
        "is a cluster manager and is a member of the raft cluster. It must be demoted to worker before removal"
    )]
    RemovingManager,
    /// The node to remove is a live worker. The message follows `node ID`. Source: SwarmKit, `RemoveNode`.
    #[error("is not down and can't be removed")]
    RemovingLiveNode,
    /// An update would change more of a secret or config than its labels. Source: SwarmKit, `UpdateSecret`.
    #[error("only updates to Labels are allowed")]
    ImmutableData,
    /// The version in an update differs from the object's current version.
    #[error("update out of sequence")]
    OutOfSequence,
    /// A write timed out before any lease holder had started it.
    #[error("this write will not happen")]
    WriteRefused,
    /// A backup failed to decrypt.
    #[error("failed to open the backup: the passphrase is wrong or the file is damaged")]
    WrongPassphrase,
}

impl KnownError {
    /// Recognises the message of a response, which may have a prefix such as Swarm's `rpc error: …`.
    pub fn parse(message: &str) -> Option<Self> {
        [
            Self::NotInCluster,
            Self::AlreadyInCluster,
            Self::LeavingManager,
            Self::RemovingManager,
            Self::RemovingLiveNode,
            Self::ImmutableData,
            Self::OutOfSequence,
            Self::WriteRefused,
            Self::WrongPassphrase,
        ]
        .into_iter()
        .find(|known| message.contains(&known.to_string()))
    }
}

/// The error for a missing object, such as `service web not found`. Source: SwarmKit, `controlapi`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{kind} {name} not found")]
pub struct NotFound<'a> {
    /// The kind of object, such as `service`.
    pub kind: &'a str,
    /// The name or ID that was looked up.
    pub name: &'a str,
}

impl<'a> NotFound<'a> {
    /// Reads the message of a response with status 404.
    pub fn parse(message: &'a str) -> Option<Self> {
        let (kind, name) = message.strip_suffix(" not found")?.split_once(' ')?;
        if name.contains(' ') {
            return None;
        }
        Some(Self { kind, name })
    }
}

#[cfg(test)]
mod tests {
    use super::KnownError::{self, *};
    use super::NotFound;

    #[test]
    fn a_missing_object_is_read_and_written_as_released_daemons_do() {
        let missing = NotFound {
            kind: "node",
            name: "n-1",
        };
        assert_eq!(missing.to_string(), "node n-1 not found");
        assert_eq!(NotFound::parse("node n-1 not found"), Some(missing));

        for other in [
            "page not found",
            "volume plugin nfs not found",
            "invalid filter",
        ] {
            assert_eq!(NotFound::parse(other), None, "{other}");
        }
    }

    #[test]
    fn messages_of_released_daemons_are_recognised() {
        for (message, want) in [
            (
                "rpc error: code = InvalidArgument desc = only updates to Labels are allowed",
                Some(ImmutableData),
            ),
            (
                &crate::write::WriteError::OutOfSequence.to_string(),
                Some(OutOfSequence),
            ),
            (
                "failed to open the backup: the passphrase is wrong or the file is damaged",
                Some(WrongPassphrase),
            ),
            (
                "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state.",
                None,
            ),
        ] {
            assert_eq!(KnownError::parse(message), want, "{message}");
        }
    }
}
