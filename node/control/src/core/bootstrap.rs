//! Creates the replicated state of a new cluster.

use shoal_protocol::codec::CodecError;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::record::Record;
use shoal_protocol::spec::{Availability, NodeSpec};
use shoal_protocol::value::{ClusterObject, NodeObject, SCHEMA, Value};
use shoal_protocol::{Key, Level, NodeId, Stamp, WallTime};

use crate::lease::{Durable, Leases};

/// The stamp of the first records of a cluster.
const FIRST: Stamp = Stamp {
    lineage: 0,
    epoch: 0,
    seq: 1,
};

/// Returns the first records and the first voter set of a cluster with `me` as its only member. `availability`
/// determines whether this node accepts tasks.
///
/// The records have epoch 0, because the first holder of the catalog lease writes under epoch 1 or higher.
pub fn first_records(
    me: NodeId,
    availability: Availability,
    cluster: ClusterObject,
    now: WallTime,
) -> Result<(Vec<Record>, Durable), CodecError> {
    let leases = Leases::bootstrap(me);

    let records = vec![
        record(Key::Cluster, FIRST, me, &Value::Cluster(cluster))?,
        manager(me, availability, now)?,
        record(Key::LEVEL, FIRST, me, &Value::Level(Level::CURRENT))?,
        // Without this record, nodes that join would learn the voters only when they change.
        record(
            Key::Voters,
            voters_stamp(&leases.voters),
            me,
            &Value::Voters(leases.voters.clone()),
        )?,
    ];
    Ok((records, leases))
}

/// Returns the node record of a manager that bootstraps or restores a cluster.
pub(super) fn manager(
    me: NodeId,
    availability: Availability,
    now: WallTime,
) -> Result<Record, CodecError> {
    let spec = NodeSpec {
        role: Role::Manager,
        availability,
        ..NodeSpec::default()
    };
    let spec = serde_json::to_string(&spec).map_err(|error| CodecError::Malformed {
        reason: error.to_string(),
    })?;

    let node = NodeObject {
        index: 1,
        created: now,
        updated: now,
        spec,
    };
    record(Key::Node(me), FIRST, me, &Value::Node(node))
}

/// Encodes a value as a record.
pub(super) fn record(
    key: Key,
    stamp: Stamp,
    author: NodeId,
    value: &Value,
) -> Result<Record, CodecError> {
    Ok(Record {
        key,
        stamp,
        author,
        schema: SCHEMA,
        body: Some(value.encode()?),
    })
}

/// Returns the stamp of a voter set's record. It is the same on every node that writes the record.
pub(super) fn voters_stamp(voters: &VoterSet) -> Stamp {
    Stamp {
        lineage: voters.lineage(),
        // The cast keeps the lower half of the version. The upper half is the lineage.
        epoch: voters.version as u64,
        seq: 0,
    }
}
