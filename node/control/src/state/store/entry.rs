//! The register of one key, and the only function that merges records into it.
//!
//! Records from other nodes and from anti-entropy both end in [`Register::merge`]. It compares envelopes only, so nodes
//! of different versions get the same result even if one of them cannot read a body. `crdts::Map` is not used because
//! its merge is not associative.

use crdts::{CvRDT, LWWReg};
use shoal_protocol::NodeId;
use shoal_protocol::object::{Object, ObjectHead};
use shoal_protocol::record::{Key, Record, Stamp};
use shoal_protocol::spec::{NodeSpec, ServiceSpec};
use shoal_protocol::value::{ClusterObject, NodeObject, ServiceObject, Slot, Value, ValueError};

const INVALID_SPEC: ValueError = ValueError::Invalid("spec is not valid JSON of its type");

/// The total order of the writes to one key. It includes the author and the hash, so two different records never tie:
/// even if two holders write under the same stamp by mistake, all nodes keep the same record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Marker {
    stamp: Stamp,
    author: NodeId,
    hash: u128,
}

impl Marker {
    fn from_record(record: &Record) -> Self {
        Self {
            stamp: record.stamp,
            author: record.author,
            hash: record.hash(),
        }
    }
}

/// The part of a record that does not affect its place in the order.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Payload {
    schema: u16,
    body: Option<Vec<u8>>,
}

/// The outcome of merging a record into a register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// The register now contains the record.
    New,
    /// The register contained the record already.
    Known,
    /// The register contains a newer record.
    Stale,
}

/// The newest write to one key.
#[derive(Debug, Clone, Default)]
pub(super) struct Register {
    newest: Option<LWWReg<Payload, Marker>>,
}

impl Register {
    /// Merges a record that [`super::check()`] accepts. The merge is commutative, associative and idempotent.
    pub(super) fn merge(&mut self, record: &Record) -> Change {
        let marker = Marker::from_record(record);
        let theirs = LWWReg {
            val: Payload {
                schema: record.schema,
                body: record.body.clone(),
            },
            marker,
        };

        let Some(ours) = &mut self.newest else {
            self.newest = Some(theirs);
            return Change::New;
        };

        let before = ours.marker;
        ours.merge(theirs);
        if ours.marker != before {
            Change::New
        } else if before == marker {
            Change::Known
        } else {
            Change::Stale
        }
    }

    /// Returns the stamp of the newest write.
    pub(super) fn stamp(&self) -> Option<Stamp> {
        self.newest.as_ref().map(|newest| newest.marker.stamp)
    }

    /// Returns the newest record as its author sent it.
    pub(super) fn record(&self, key: Key) -> Option<Record> {
        self.newest.as_ref().map(|LWWReg { val, marker }| Record {
            key,
            stamp: marker.stamp,
            author: marker.author,
            schema: val.schema,
            body: val.body.clone(),
        })
    }

    /// Returns the hash of the newest record for digests. Equal registers have equal hashes.
    pub(super) fn hash(&self) -> u128 {
        self.newest.as_ref().map_or(0, |newest| newest.marker.hash)
    }

    /// Returns the kind of tombstone in the register, or `None` if it has a value or nothing.
    pub(super) fn removed(&self) -> Option<Removed> {
        let LWWReg { val, .. } = self.newest.as_ref()?;
        match val {
            Payload { body: Some(_), .. } => None,
            Payload {
                schema: shoal_protocol::record::SCHEMA_COLLECTED,
                body: None,
            } => Some(Removed::Collected),
            Payload { body: None, .. } => Some(Removed::Tombstone),
        }
    }

    /// Decodes the value in the register.
    pub(super) fn open(&self, key: &Key) -> Decoded {
        let Some(LWWReg { val, .. }) = &self.newest else {
            return Decoded::Absent;
        };
        let Some(body) = &val.body else {
            return Decoded::Absent;
        };

        match Content::read(key, val.schema, body) {
            Ok(content) => Decoded::Content(content),
            Err(error) => Decoded::Unreadable(error),
        }
    }
}

/// The state of a removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Removed {
    /// The tombstone is kept so that older records cannot bring the object back.
    Tombstone,
    /// Every listed node has the tombstone on disk.
    Collected,
}

/// The decoded value of a record, kept so that it is decoded only once.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) enum Decoded {
    /// There is no record, or it is a tombstone.
    #[default]
    Absent,
    /// This version cannot read the record. It still counts in digests and is sent to other nodes.
    Unreadable(ValueError),
    /// The value could be read.
    Content(Content),
}

/// A decoded value, including the JSON in it. Slots are not boxed, as there are many of them.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Content {
    /// The cluster's record and [`ClusterObject::waits_for_data`], which is needed for each volume.
    Cluster(Box<ClusterObject>, bool),
    /// A node and its spec.
    Node(Box<(NodeObject, NodeSpec)>),
    /// A service and its spec.
    Service(Box<(ServiceObject, ServiceSpec)>),
    /// The tasks of one slot.
    Slot(Slot),
    /// A secret, config or network without its data, and the size of that data in bytes. The data is decoded when it is
    /// needed.
    Object(Box<ObjectHead>, usize),
    /// A value of any other kind.
    Plain(Box<Value>),
}

impl Content {
    pub(super) fn read(key: &Key, schema: u16, body: &[u8]) -> Result<Self, ValueError> {
        Ok(match Value::decode(key, schema, body)? {
            Value::Node(node) => {
                let spec = NodeSpec::read(&node.spec).map_err(|_| INVALID_SPEC)?;
                Self::Node(Box::new((node, spec)))
            }
            Value::Service(service) => {
                let spec = ServiceSpec::read(&service.spec).map_err(|_| INVALID_SPEC)?;
                Self::Service(Box::new((service, spec)))
            }
            Value::Slot(slot) => Self::Slot(slot),
            Value::Object(Object { head, data }) => Self::Object(Box::new(head), data.len()),
            Value::Cluster(cluster) => {
                let waits_for_data = cluster.waits_for_data();
                Self::Cluster(Box::new(cluster), waits_for_data)
            }
            value @ (Value::Voters(_)
            | Value::Claim(_)
            | Value::Progress(_)
            | Value::Requests(_)
            | Value::Lineage(_)
            | Value::Shares(_)
            | Value::Demand(_)
            | Value::Alerts(_)
            | Value::Level(_)
            | Value::Template(_)
            | Value::Tls(_)
            | Value::Volume(_)
            | Value::Stack(_)
            | Value::StackPart(_)
            | Value::PreviousStack(_)
            | Value::Provisional(_)
            | Value::NodeStatus(_)
            | Value::TaskReport(_)) => Self::Plain(Box::new(value)),
        })
    }
}

/// The record of one key, with its decoded value.
#[derive(Debug, Clone, Default)]
pub(super) struct Entry {
    pub(super) register: Register,
    pub(super) decoded: Decoded,
    /// The hash that the digests contain for this key; 0 if the key does not count.
    pub(super) digested: u128,
}
