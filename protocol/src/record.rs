//! Replicated records: an envelope that every node can merge, around bytes that only their reader decodes.
//!
//! Merging compares envelopes alone, never a clock and never the content's meaning. So nodes of different versions
//! agree on the result even if one of them cannot read the body.

use std::fmt;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::id::{NodeId, ObjectId, ServiceId, TaskId};
use crate::level::Level;
use crate::object::{DATA_BYTES_LIMIT, Kind, SEAL_BYTES, SPEC_BYTES_MAX};
use crate::peer::lease::LeaseId;

/// Upper bound on a record's body in bytes. Larger ones are refused when written and when received.
pub const BODY_BYTES_MAX: usize = 512 * 1024;

// The largest object fits into a record.
const _: () = assert!(DATA_BYTES_LIMIT + SEAL_BYTES + SPEC_BYTES_MAX + 256 <= BODY_BYTES_MAX);

/// The schema of a tombstone that every listed node has on disk. No older record of the key can come back, so it need
/// not be kept.
pub const SCHEMA_COLLECTED: u16 = 0;

/// The name of a slot within its service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SlotName {
    /// Number of a replica, from 1, or of a replicated job's task, from 0.
    Replica(u32),
    /// The node, for a global service.
    Node(NodeId),
}

impl fmt::Display for SlotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica(number) => write!(f, "{number}"),
            Self::Node(node) => write!(f, "{node}"),
        }
    }
}

/// The subject of a record. Variants are appended and never reordered, because their position is part of the wire
/// format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Key {
    /// The cluster's own settings ([`crate::value::ClusterObject`]).
    Cluster,
    /// The current voters ([`crate::peer::lease::VoterSet`]).
    Voters,
    /// The holder of a lease ([`crate::value::Claim`]).
    Claim(LeaseId),
    /// An operator's settings for a node ([`crate::value::NodeObject`]). A tombstone bans the node.
    Node(NodeId),
    /// A service ([`crate::value::ServiceObject`]).
    Service(ServiceId),
    /// The progress of a service's update ([`crate::value::Progress`]).
    Progress(ServiceId),
    /// A slot of a service ([`crate::value::Slot`]).
    Slot(ServiceId, SlotName),
    /// A node's report about itself ([`crate::value::NodeStatus`]).
    NodeStatus(NodeId),
    /// A node's report about a task that it runs ([`crate::value::TaskReport`]).
    TaskStatus(NodeId, TaskId),
    /// A secret, config or network ([`crate::object::Object`]).
    Object(Kind, ObjectId),
    /// The requests of a node that were executed ([`crate::value::RequestLog`]).
    Requests(NodeId),
    /// The last recovery of the cluster ([`crate::peer::lineage::Lineage`]); absent before the first.
    Lineage,
    /// The assignment of a network's addresses ([`crate::network::address::Shares`]).
    Shares(ObjectId),
    /// The addresses that a node needs in each network ([`crate::network::address::Demand`]).
    Demand(NodeId),
    /// A record of any kind that was added later, identified by `tag`. Versions that do not know the kind can still
    /// merge and forward the record.
    Other {
        /// The kind. From [`STATUS_TAGS`] on, the record is a status of the node `about`. Below that it is part of
        /// the catalog, except for task templates ([`Key::template`]).
        tag: u8,
        /// Identifies the subject; 0 if there is only one.
        about: u128,
        /// Identifies the part of the subject; 0 if there is only one.
        part: u128,
    },
}

/// The first tag of [`Key::Other`] whose records are statuses.
pub const STATUS_TAGS: u8 = 128;

const TEMPLATE_TAG: u8 = 2;

/// The tag of [`Key::provisional`].
pub const PROVISIONAL_TAG: u8 = STATUS_TAGS;

impl Key {
    /// The level of the cluster ([`crate::Level`]). Version 0.1 wrote no such record.
    pub const LEVEL: Key = Key::Other {
        tag: 1,
        about: 0,
        part: 0,
    };

    /// The alerts that were sent ([`crate::value::Alerts`]).
    pub const ALERTS: Key = Key::Other {
        tag: 5,
        about: 0,
        part: 0,
    };

    /// Returns the key of a template that tasks of a service share. `hash` is that of its JSON: see
    /// [`crate::value::TemplateRef`].
    pub const fn template(service: ServiceId, hash: u128) -> Key {
        Key::Other {
            tag: TEMPLATE_TAG,
            about: service.0,
            part: hash,
        }
    }

    /// Returns the service whose tasks have this template; `None` for keys of other kinds.
    pub fn template_of(&self) -> Option<ServiceId> {
        if let Self::Other {
            tag: TEMPLATE_TAG,
            about,
            ..
        } = *self
        {
            Some(ServiceId(about))
        } else {
            None
        }
    }

    /// Returns the key of a node's provisional tasks ([`crate::value::ProvisionalTasks`]).
    pub const fn provisional(node: NodeId) -> Key {
        Key::Other {
            tag: PROVISIONAL_TAG,
            about: node.0,
            part: 0,
        }
    }

    /// Returns the node whose provisional tasks the record lists; `None` for keys of other kinds.
    pub fn provisional_of(&self) -> Option<NodeId> {
        self.status_of()
            .filter(|node| *self == Self::provisional(*node))
    }

    /// Returns the only node that may author this record, if it is a status; `None` for desired state, which managers
    /// write.
    pub fn status_of(&self) -> Option<NodeId> {
        match *self {
            Self::NodeStatus(node) | Self::TaskStatus(node, _) | Self::Demand(node) => Some(node),
            Self::Other { tag, about, .. } => (tag >= STATUS_TAGS).then_some(NodeId(about)),
            Self::Cluster
            | Self::Voters
            | Self::Claim(_)
            | Self::Node(_)
            | Self::Service(_)
            | Self::Progress(_)
            | Self::Slot(..)
            | Self::Object(..)
            | Self::Requests(_)
            | Self::Lineage
            | Self::Shares(_) => None,
        }
    }

    /// Returns true if tombstones of this key may be deleted. Those of nodes are bans, and are kept.
    pub fn is_collectable(&self) -> bool {
        match self {
            Self::Service(_)
            | Self::Progress(_)
            | Self::Slot(..)
            | Self::Object(..)
            | Self::Requests(_)
            | Self::Shares(_) => true,
            Self::Cluster
            | Self::Voters
            | Self::Claim(_)
            | Self::Node(_)
            | Self::NodeStatus(_)
            | Self::TaskStatus(..)
            | Self::Lineage
            | Self::Demand(_) => false,
            Self::Other { tag, .. } => *tag < STATUS_TAGS,
        }
    }

    /// Returns true if every node with the record keeps it on disk. Node statuses are kept, so that missing nodes are
    /// known after an outage. Task statuses are not: their node sends them again over each new connection.
    pub fn is_durable(&self) -> bool {
        !matches!(self, Self::TaskStatus(..))
    }
}

/// The fencing token of a write: of two writes to one key, the greater stamp wins.
///
/// Desired state: the lineage and epoch of the lease under which it was written, and a sequence number of the holder.
/// Status: lineage 0, the node's incarnation, and a sequence number of the node. Voters: lineage and version.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Stamp {
    /// Identifier of the last recovery (see [`crate::peer::lineage::Lineage`]); 0 before the first.
    pub lineage: u64,
    /// Grows with each new holder of the lease, or with each incarnation of the node.
    pub epoch: u64,
    /// Grows with each write in the same epoch.
    pub seq: u64,
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.lineage, self.epoch, self.seq)
    }
}

/// One write to one key, as its author made it. Nodes keep, forward and digest it without decoding the body.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record {
    /// Subject of the record.
    pub key: Key,
    /// Version of the record, which orders the writes to `key`.
    pub stamp: Stamp,
    /// The node that wrote the record.
    pub author: NodeId,
    /// Schema version of the body; see [`crate::value`].
    pub schema: u16,
    /// The encoded value; `None` for a tombstone.
    #[serde(with = "optional_bytes")]
    pub body: Option<Vec<u8>>,
}

impl Record {
    /// Returns the lowest level that a node needs to store this record. The record of the cluster level needs the level
    /// that it names.
    pub fn level(&self) -> Level {
        let body = self.body.as_ref().filter(|_| self.key == Key::LEVEL);
        let named = body.and_then(|body| crate::codec::decode(body).ok());
        Level::OLDEST.max(named.unwrap_or_default())
    }

    /// Returns true for a tombstone that every listed node has on disk.
    pub fn is_collected(&self) -> bool {
        self.schema == SCHEMA_COLLECTED && self.body.is_none()
    }

    /// Returns the hash of the whole record for digests: 128 bits of SHA-256 over a canonical form.
    ///
    /// The form is defined here and does not depend on an encoder, so that all nodes compute the same hash for equal
    /// records.
    pub fn hash(&self) -> u128 {
        let mut hash = Sha256::new();
        hash_field(&mut hash, &self.key.canonical());
        hash_field(&mut hash, &self.stamp.lineage.to_le_bytes());
        hash_field(&mut hash, &self.stamp.epoch.to_le_bytes());
        hash_field(&mut hash, &self.stamp.seq.to_le_bytes());
        hash_field(&mut hash, &self.author.0.to_le_bytes());
        hash_field(&mut hash, &self.schema.to_le_bytes());
        match &self.body {
            None => hash_field(&mut hash, b"removed"),
            Some(body) => {
                hash_field(&mut hash, b"value");
                hash_field(&mut hash, body);
            }
        }

        let digest = hash.finalize();
        u128::from_le_bytes(digest[..16].try_into().expect("SHA-256 has 32 bytes"))
    }
}

/// Adds a length-prefixed field to a hash.
fn hash_field(hash: &mut Sha256, bytes: &[u8]) {
    hash.update((bytes.len() as u64).to_le_bytes());
    hash.update(bytes);
}

impl Key {
    /// Returns the bytes that represent this key in hashes and on disk. Their order is not that of [`Key`].
    pub fn canonical(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(40);
        match *self {
            Self::Cluster => bytes.push(0),
            Self::Voters => bytes.push(1),
            Self::Claim(lease) => bytes.extend([2, lease.0]),
            Self::Node(node) => push_ids(&mut bytes, 3, &[node.0]),
            Self::Service(service) => push_ids(&mut bytes, 4, &[service.0]),
            Self::Progress(service) => push_ids(&mut bytes, 5, &[service.0]),
            Self::Slot(service, SlotName::Replica(number)) => {
                push_ids(&mut bytes, 6, &[service.0]);
                bytes.extend(number.to_be_bytes());
            }
            Self::Slot(service, SlotName::Node(node)) => {
                push_ids(&mut bytes, 7, &[service.0, node.0])
            }
            Self::NodeStatus(node) => push_ids(&mut bytes, 8, &[node.0]),
            Self::TaskStatus(node, task) => push_ids(&mut bytes, 9, &[node.0, task.0]),
            Self::Object(kind, id) => {
                push_ids(&mut bytes, 10, &[id.0]);
                bytes.push(kind.number());
            }
            Self::Requests(node) => push_ids(&mut bytes, 11, &[node.0]),
            Self::Lineage => bytes.push(12),
            Self::Shares(network) => push_ids(&mut bytes, 13, &[network.0]),
            Self::Demand(node) => push_ids(&mut bytes, 14, &[node.0]),
            Self::Other { tag, about, part } => {
                push_ids(&mut bytes, 15, &[about, part]);
                bytes.push(tag);
            }
        }
        bytes
    }
}

fn push_ids(bytes: &mut Vec<u8>, tag: u8, ids: &[u128]) {
    bytes.push(tag);
    for id in ids {
        bytes.extend(id.to_be_bytes());
    }
}

mod optional_bytes {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(
        body: &Option<Vec<u8>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        body.as_deref()
            .map(serde_bytes::Bytes::new)
            .serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Vec<u8>>, D::Error> {
        let body = Option::<serde_bytes::ByteBuf>::deserialize(deserializer)?;
        Ok(body.map(serde_bytes::ByteBuf::into_vec))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::codec;

    fn record() -> Record {
        Record {
            key: Key::Slot(ServiceId(7), SlotName::Replica(3)),
            stamp: Stamp {
                lineage: 1,
                epoch: 2,
                seq: 300,
            },
            author: NodeId(9),
            schema: 1,
            body: Some(b"ab".to_vec()),
        }
    }

    #[test]
    fn golden_bytes() {
        let mut want = vec![codec::VERSION, 6];
        want.extend(7u128.to_le_bytes());
        want.extend([0, 3, 1, 2, 251, 44, 1]);
        want.extend(9u128.to_le_bytes());
        want.extend([1, 1, 2, b'a', b'b']);
        assert_eq!(codec::encode(&record()).unwrap(), want);
        assert_eq!(codec::decode::<Record>(&want).unwrap(), record());
    }

    // The expected values were computed independently with Python's hashlib.
    #[test]
    fn golden_hash_and_bucket() {
        assert_eq!(
            record().hash(),
            10_534_009_418_928_260_469_661_455_730_025_715_596
        );
        assert_eq!(record().key.bucket(), 236);
    }

    #[test]
    fn golden_bytes_of_an_object() {
        let key = Key::Object(Kind::Config, ObjectId(7));
        let mut want = vec![codec::VERSION, 9, 1];
        want.extend(7u128.to_le_bytes());
        assert_eq!(codec::encode(&key).unwrap(), want);
        assert_eq!(codec::decode::<Key>(&want).unwrap(), key);
        let mut want = vec![10];
        want.extend(7u128.to_be_bytes());
        want.push(1);
        assert_eq!(key.canonical(), want);
    }

    #[test]
    fn golden_bytes_of_a_later_kind() {
        let key = Key::Other {
            tag: 200,
            about: 300,
            part: 0,
        };
        assert_eq!(
            codec::encode(&key).unwrap(),
            [codec::VERSION, 14, 200, 251, 44, 1, 0]
        );
        let canonical = [&[15][..], &300u128.to_be_bytes(), &[0; 16], &[200]].concat();
        assert_eq!(key.canonical(), canonical);
        assert_eq!(
            (key.status_of(), key.is_collectable()),
            (Some(NodeId(300)), false)
        );
        assert_eq!(
            (Key::LEVEL.status_of(), Key::LEVEL.is_collectable()),
            (None, true)
        );
    }

    #[test]
    fn every_part_of_a_record_counts_in_its_hash() {
        let base = record();
        let all = [
            base.clone(),
            Record {
                body: None,
                ..base.clone()
            },
            Record {
                body: Some(Vec::new()),
                ..base.clone()
            },
            Record {
                schema: 2,
                ..base.clone()
            },
            Record {
                author: NodeId(8),
                ..base.clone()
            },
            Record {
                stamp: Stamp {
                    seq: 301,
                    ..base.stamp
                },
                ..base.clone()
            },
            Record {
                key: Key::Slot(ServiceId(7), SlotName::Node(NodeId(3))),
                ..base.clone()
            },
            Record {
                key: Key::Service(ServiceId(7)),
                ..base.clone()
            },
            Record {
                key: Key::Object(Kind::Secret, ObjectId(7)),
                ..base.clone()
            },
            Record {
                key: Key::Object(Kind::Config, ObjectId(7)),
                ..base
            },
        ];
        assert_eq!(
            all.iter().map(Record::hash).collect::<BTreeSet<_>>().len(),
            all.len()
        );
    }
}
