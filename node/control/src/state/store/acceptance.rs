//! Decides which records a store accepts, by their form and their sender.
//!
//! Only envelopes are checked here, so that all versions refuse the same records. A record whose body cannot be read is
//! accepted and sent to other nodes, but its value is not used (it is quarantined).

use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::record::{BODY_BYTES_MAX, Key, Record, SCHEMA_COLLECTED};

/// The reason why a record was refused. The store is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The body is larger than [`BODY_BYTES_MAX`].
    #[error("record body of {bytes} bytes is larger than the limit of {BODY_BYTES_MAX}")]
    BodyTooLarge {
        /// The size of the body.
        bytes: usize,
    },
    /// The key names a lease that does not exist.
    #[error("there is no lease number {}", lease.0)]
    NoSuchLease {
        /// The lease in the key.
        lease: LeaseId,
    },
    /// A status was written by a node that it is not about.
    #[error("status of node {subject} was written by node {author}")]
    ForeignStatus {
        /// The node that the status is about.
        subject: NodeId,
        /// The node that wrote it.
        author: NodeId,
    },
    /// A tombstone that has to stay was marked as collected.
    #[error("tombstones of this kind of object are never collected")]
    NotCollectable,
    /// The sender may not send this record.
    #[error("worker {from} may only send its own statuses")]
    Unauthorized {
        /// The node that sent it.
        from: NodeId,
    },
    /// The node has reported more than [`super::REPORTS_AHEAD_MAX`] tasks that no known slot names.
    #[error("node {node} reports too many tasks that are in no known slot")]
    TooManyReports {
        /// The node that sent the reports.
        node: NodeId,
    },
}

/// Checks the form of a record's envelope.
pub fn check(record: &Record) -> Result<(), RecordError> {
    let bytes = record.body.as_ref().map_or(0, Vec::len);
    if bytes > BODY_BYTES_MAX {
        return Err(RecordError::BodyTooLarge { bytes });
    }

    if let Key::Claim(lease) = record.key
        && !lease.is_valid()
    {
        return Err(RecordError::NoSuchLease { lease });
    }
    if let Some(subject) = record.key.status_of()
        && subject != record.author
    {
        return Err(RecordError::ForeignStatus {
            subject,
            author: record.author,
        });
    }

    if record.schema == SCHEMA_COLLECTED && record.body.is_none() && !record.key.is_collectable() {
        return Err(RecordError::NotCollectable);
    }
    Ok(())
}

/// Checks whether `from` may send this record. Managers may send any record, workers only their own statuses.
pub fn authorize(record: &Record, from: NodeId, from_role: Role) -> Result<(), RecordError> {
    if is_authorized(&record.key, from, from_role) {
        Ok(())
    } else {
        Err(RecordError::Unauthorized { from })
    }
}

/// Returns whether records of this key are accepted from `from`.
pub(super) fn is_authorized(key: &Key, from: NodeId, from_role: Role) -> bool {
    match from_role {
        Role::Manager => true,
        Role::Worker => key.status_of() == Some(from),
    }
}
