//! The content of records: one type for each kind of key.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::credentials::tls::{TLS_TAG, TlsRecord};
use crate::id::NodeId;
use crate::level::Level;
use crate::network::address::{Demand, Shares};
use crate::object::Object;
use crate::peer::catalog::RequestNumber;
use crate::peer::lease::{LeaseId, VoterSet};
use crate::peer::lineage::Lineage;
use crate::record::{Key, PROVISIONAL_TAG, Record};
use crate::stack::{STACK_PART_TAG, STACK_TAG, StackRecord, previous};
use crate::time::WallTime;
use crate::volume::{VOLUME_TAG, VolumeRecord};
use crate::write::outcome::Written;

mod alerts;
mod cluster;
mod node_status;
mod provisional;
mod rebalance;
mod runs;
mod service;
mod slot;
mod task_report;
mod template_ref;

pub use alerts::Alerts;
pub use cluster::{ClusterObject, FORMER_ROOTS_MAX};
pub(crate) use node_status::EMBEDDED;
pub use node_status::{
    FAILING_TASKS_MAX, NodeStatus, RANGES_MAX, STRAYS_MAX, Unfitness, UnfitnessKind, VERDICTS_MAX,
    VOLUME_LIST_BYTES, Verdict, volume_list_bytes,
};
pub use provisional::{
    PROVISIONAL_PER_SLOT_MAX, PROVISIONAL_TASKS_MAX, ProvisionalTask, ProvisionalTasks,
};
pub use rebalance::{Rebalance, RebalanceState, TaskMove};
pub use runs::{Rewind, Run, RunFailure, Runs};
pub use service::{Progress, ServiceObject, UpdateState};
pub use slot::{Restarts, Slot, SlotTask};
pub use task_report::{Startup, TaskReport, UnnamedVolumes};
pub use template_ref::TemplateRef;

/// The schema version that this version writes for every kind of body.
pub const SCHEMA: u16 = 1;

/// Upper bound on the tasks in a slot, past and current ones together. A slot with more is not read.
pub const SLOT_TASKS_MAX: usize = 32;

/// The decoded body of a record.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// Settings and keys, for [`Key::Cluster`].
    Cluster(ClusterObject),
    /// The voters, for [`Key::Voters`].
    Voters(VoterSet),
    /// A lease's holder, for [`Key::Claim`].
    Claim(Claim),
    /// A node's settings, for [`Key::Node`].
    Node(NodeObject),
    /// A service, for [`Key::Service`].
    Service(ServiceObject),
    /// An update's progress, for [`Key::Progress`].
    Progress(Progress),
    /// A slot, for [`Key::Slot`].
    Slot(Slot),
    /// A node's report, for [`Key::NodeStatus`].
    NodeStatus(NodeStatus),
    /// A task's report, for [`Key::TaskStatus`].
    TaskReport(TaskReport),
    /// A secret, config or network, for [`Key::Object`].
    Object(Object),
    /// Executed requests, for [`Key::Requests`].
    Requests(RequestLog),
    /// The last recovery, for [`Key::Lineage`].
    Lineage(Lineage),
    /// A network's assigned addresses, for [`Key::Shares`].
    Shares(Shares),
    /// A node's needed addresses, for [`Key::Demand`].
    Demand(Demand),
    /// The cluster's level, for [`Key::LEVEL`].
    Level(Level),
    /// The alerts that were sent, for [`Key::ALERTS`].
    Alerts(Alerts),
    /// JSON of a [`crate::spec::TaskTemplate`], for [`Key::template`].
    Template(String),
    /// A certificate or ACME account, for [`TlsRecord::key`].
    Tls(TlsRecord),
    /// The volume that holds the data of a name, for [`Key::volume`].
    Volume(VolumeRecord),
    /// What a node runs without a quorum, for [`Key::provisional`].
    Provisional(ProvisionalTasks),
    /// The record of a stack, for [`Key::stack`].
    Stack(StackRecord),
    /// A part of that record, for [`Key::stack_part`].
    StackPart(serde_bytes::ByteBuf),
    /// The releases of a stack as version 0.7 stores them, for [`previous::key`].
    PreviousStack(previous::Record),
}

/// The reasons why a record's body cannot be used. The record itself is kept as it is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The body was written by a newer version.
    #[error("schema {0} is not known to this version")]
    Schema(u16),
    /// A newer version added this kind of record.
    #[error("records of kind {0} are not known to this version")]
    Kind(u8),
    /// The body is damaged, or a newer version added fields.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The body was decoded but breaks a rule of its type.
    #[error("{0}")]
    Invalid(&'static str),
}

impl Value {
    /// Decodes the body of a record; `None` for a tombstone.
    pub fn from_record(record: &Record) -> Result<Option<Self>, ValueError> {
        let Some(body) = &record.body else {
            return Ok(None); // a tombstone means the same in every schema
        };
        Self::decode(&record.key, record.schema, body).map(Some)
    }

    /// Decodes a body that belongs to `key`. Fields that a newer version added are ignored in statuses, because only
    /// their own node writes them. In other records they are an error, since this node would drop them when it updates
    /// the record.
    pub fn decode(key: &Key, schema: u16, body: &[u8]) -> Result<Self, ValueError> {
        if schema != SCHEMA {
            return Err(ValueError::Schema(schema));
        }

        let value = match key {
            Key::Cluster => Self::Cluster(codec::decode(body)?),
            Key::Voters => Self::Voters(codec::decode(body)?),
            Key::Claim(_) => Self::Claim(codec::decode(body)?),
            Key::Node(_) => Self::Node(codec::decode(body)?),
            Key::Service(_) => Self::Service(codec::decode(body)?),
            Key::Progress(_) => Self::Progress(codec::decode(body)?),
            Key::Slot(..) => Self::Slot(codec::decode(body)?),
            Key::NodeStatus(_) => Self::NodeStatus(codec::decode_lenient(body)?),
            Key::TaskStatus(..) => Self::TaskReport(codec::decode_lenient(body)?),
            Key::Object(..) => Self::Object(codec::decode(body)?),
            Key::Requests(_) => Self::Requests(codec::decode(body)?),
            Key::Lineage => Self::Lineage(codec::decode(body)?),
            Key::Shares(_) => Self::Shares(codec::decode(body)?),
            Key::Demand(_) => Self::Demand(codec::decode_lenient(body)?),
            Key::Other { .. } if *key == Key::ALERTS => Self::Alerts(codec::decode(body)?),
            Key::Other { .. } if *key == Key::LEVEL => Self::Level(codec::decode(body)?),
            Key::Other { .. } if key.template_of().is_some() => {
                Self::Template(codec::decode(body)?)
            }
            Key::Other { tag: TLS_TAG, .. } => Self::Tls(codec::decode(body)?),
            Key::Other {
                tag: VOLUME_TAG, ..
            } => Self::Volume(codec::decode(body)?),
            Key::Other {
                tag: PROVISIONAL_TAG,
                part: 0,
                ..
            } => Self::Provisional(codec::decode_lenient(body)?),
            Key::Other { tag: STACK_TAG, .. } => Self::Stack(codec::decode(body)?),
            Key::Other {
                tag: previous::TAG, ..
            } => Self::PreviousStack(codec::decode(body)?),
            Key::Other {
                tag: STACK_PART_TAG,
                ..
            } => Self::StackPart(codec::decode(body)?),
            Key::Other { tag, .. } => return Err(ValueError::Kind(*tag)),
        };

        value.check(key)?;
        Ok(value)
    }

    /// Checks the rules that the types do not express, for values from other nodes.
    pub fn check(&self, key: &Key) -> Result<(), ValueError> {
        ensure(
            self.matches_key(key),
            "value does not match the kind of its key",
        )?;

        match (self, key) {
            (Self::Voters(voters), _) => ensure(voters.is_valid(), "voter set is invalid"),
            (Self::Cluster(cluster), _) => ensure(
                cluster.former_roots.len() <= FORMER_ROOTS_MAX,
                "cluster has too many former roots",
            ),
            (Self::Claim(claim), Key::Claim(lease)) => {
                ensure(claim.lease == *lease, "claim is for another lease")
            }
            (Self::Slot(slot), _) => {
                ensure(
                    slot.tasks.len() <= SLOT_TASKS_MAX,
                    "slot has too many tasks",
                )?;
                let tasks: BTreeSet<_> = slot.tasks.iter().map(|task| task.id).collect();
                ensure(tasks.len() == slot.tasks.len(), "slot lists a task twice")
            }
            (Self::Provisional(report), _) => ensure(
                report.is_valid(),
                "report of provisional tasks exceeds a limit",
            ),
            (Self::Template(json), Key::Other { part, .. }) => ensure(
                TemplateRef::hash_of(json) == *part,
                "template does not match the hash in its key",
            ),
            _ => Ok(()),
        }
    }

    fn matches_key(&self, key: &Key) -> bool {
        match self {
            Self::Cluster(_) => matches!(key, Key::Cluster),
            Self::Voters(_) => matches!(key, Key::Voters),
            Self::Claim(_) => matches!(key, Key::Claim(_)),
            Self::Node(_) => matches!(key, Key::Node(_)),
            Self::Service(_) => matches!(key, Key::Service(_)),
            Self::Progress(_) => matches!(key, Key::Progress(_)),
            Self::Slot(_) => matches!(key, Key::Slot(..)),
            Self::NodeStatus(_) => matches!(key, Key::NodeStatus(_)),
            Self::TaskReport(_) => matches!(key, Key::TaskStatus(..)),
            Self::Object(_) => matches!(key, Key::Object(..)),
            Self::Requests(_) => matches!(key, Key::Requests(_)),
            Self::Lineage(_) => matches!(key, Key::Lineage),
            Self::Shares(_) => matches!(key, Key::Shares(_)),
            Self::Demand(_) => matches!(key, Key::Demand(_)),
            Self::Alerts(_) => *key == Key::ALERTS,
            Self::Level(_) => *key == Key::LEVEL,
            Self::Volume(_) => matches!(key, Key::Other { tag, .. } if *tag == VOLUME_TAG),
            Self::Template(_) => key.template_of().is_some(),
            Self::Provisional(_) => key.provisional_of().is_some(),
            Self::Tls(record) => record.key() == *key,
            Self::Stack(record) => Key::stack(&record.name) == *key,
            Self::PreviousStack(record) => previous::key(&record.name) == *key,
            Self::StackPart(_) => {
                matches!(key, Key::Other { tag, .. } if *tag == STACK_PART_TAG)
            }
        }
    }

    /// Encodes the value as the body of a record. A field that the previous release lacks is omitted while it is zero,
    /// because that version rejects it in all records but statuses.
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        match self {
            Self::Cluster(value) => codec::encode(value),
            Self::Voters(value) => codec::encode(value),
            Self::Claim(value) => codec::encode(value),
            Self::Node(value) => codec::encode(value),
            Self::Service(value) => codec::encode(value),
            Self::Progress(value) => codec::encode(value),
            Self::Slot(value) => codec::encode_truncated(usize::from(!value.keeps_running), value),
            Self::NodeStatus(value) => codec::encode(value),
            Self::TaskReport(value) => codec::encode(value),
            Self::Object(value) => codec::encode(value),
            Self::Requests(value) => codec::encode(value),
            Self::Lineage(value) => codec::encode(value),
            Self::Shares(value) => codec::encode(value),
            Self::Demand(value) => codec::encode(value),
            Self::Alerts(value) => codec::encode(value),
            Self::Level(value) => codec::encode(value),
            Self::Template(value) => codec::encode(value),
            Self::Tls(value) => codec::encode(value),
            Self::Stack(value) => codec::encode(value),
            Self::PreviousStack(value) => codec::encode(value),
            Self::StackPart(value) => codec::encode(value),
            Self::Provisional(value) => codec::encode(value),
            Self::Volume(value) => codec::encode(value),
        }
    }
}

fn ensure(condition: bool, violation: &'static str) -> Result<(), ValueError> {
    if condition {
        Ok(())
    } else {
        Err(ValueError::Invalid(violation))
    }
}

/// The holder of a lease, as the holder announced it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The claimed lease.
    pub lease: LeaseId,
    /// The holder of the lease. The epoch is in the record's stamp.
    pub holder: NodeId,
}

/// An operator's settings for a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeObject {
    /// Index of the last write to the object.
    pub index: u64,
    /// Time when the node joined.
    pub created: WallTime,
    /// Time of the last write.
    pub updated: WallTime,
    /// JSON of [`crate::spec::NodeSpec`].
    pub spec: String,
}

/// The executed requests of one node. A request that is sent again gets its original response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestLog {
    /// Incarnation of the node's daemon that sent the requests.
    pub incarnation: u64,
    /// The node no longer waits for responses to requests below this number.
    pub waits_from: u64,
    /// Responses, by request number.
    pub done: BTreeMap<u64, Written>,
}

impl RequestLog {
    /// Returns the log with one more request, without the responses that the node no longer waits for.
    pub fn next(log: Option<&Self>, request: RequestNumber, written: &Written) -> Self {
        let RequestNumber {
            incarnation,
            number,
            waits_from,
        } = request;
        let log = log.filter(|log| log.incarnation == incarnation);
        let (waits_from, mut done) = match log {
            Some(log) => (log.waits_from.max(waits_from), log.done.clone()),
            None => (waits_from, BTreeMap::new()),
        };

        done.insert(number, written.clone());
        done.retain(|number, _| *number >= waits_from);

        Self {
            incarnation,
            waits_from,
            done,
        }
    }

    /// Returns the response to a request; `None` if it was not executed.
    pub fn answer(&self, request: &RequestNumber) -> Option<&Written> {
        if request.incarnation != self.incarnation {
            return None;
        }
        self.done.get(&request.number)
    }

    /// Returns true if the node no longer waits for a request, which must then not be executed.
    pub fn is_abandoned(&self, request: &RequestNumber) -> bool {
        (request.incarnation, request.number) < (self.incarnation, self.waits_from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{ServiceId, TaskId};
    use crate::record::SlotName;

    fn read(key: Key, value: &Value) -> Result<Value, ValueError> {
        Value::decode(&key, SCHEMA, &value.encode().unwrap())
    }

    #[test]
    fn values_that_break_a_rule_are_not_read() {
        let voters = |members: &[u128]| {
            let members = members.iter().copied().map(NodeId).collect();
            Value::Voters(VoterSet {
                version: 1,
                members,
                previous: Vec::new(),
            })
        };
        let slot = |tasks: &[u128]| {
            let task = |id: &u128| SlotTask {
                id: TaskId(*id),
                ..SlotTask::default()
            };
            Value::Slot(Slot::new(tasks.iter().map(task).collect()))
        };
        let claim = |lease| {
            Value::Claim(Claim {
                lease: LeaseId(lease),
                holder: NodeId(1),
            })
        };
        let many: Vec<u128> = (0..=SLOT_TASKS_MAX as u128).collect();
        let slot_key = Key::Slot(ServiceId(1), SlotName::Replica(1));
        for (name, key, value, good) in [
            ("sorted voters", Key::Voters, voters(&[1, 2, 3]), true),
            ("unsorted voters", Key::Voters, voters(&[2, 1]), false),
            ("a voter twice", Key::Voters, voters(&[1, 1]), false),
            ("no voters", Key::Voters, voters(&[]), false),
            (
                "eight voters",
                Key::Voters,
                voters(&[1, 2, 3, 4, 5, 6, 7, 8]),
                false,
            ),
            ("a claim", Key::Claim(LeaseId(3)), claim(3), true),
            (
                "a claim of another lease",
                Key::Claim(LeaseId(3)),
                claim(4),
                false,
            ),
            ("a slot", slot_key, slot(&[1, 2]), true),
            ("a task twice", slot_key, slot(&[1, 1]), false),
            ("too many tasks", slot_key, slot(&many), false),
            (
                "a template",
                Key::template(ServiceId(1), TemplateRef::hash_of("{}")),
                Value::Template("{}".into()),
                true,
            ),
            (
                "a template with a wrong hash",
                Key::template(ServiceId(1), 7),
                Value::Template("{}".into()),
                false,
            ),
        ] {
            assert_eq!(read(key, &value).is_ok(), good, "{name}");
        }
        assert_eq!(
            claim(3).check(&Key::Voters),
            Err(ValueError::Invalid(
                "value does not match the kind of its key"
            ))
        );
    }

    #[test]
    fn a_newer_schema_is_not_read_but_its_removal_is() {
        let mut record = Record {
            key: Key::Voters,
            stamp: crate::Stamp::default(),
            author: NodeId(1),
            schema: SCHEMA + 1,
            body: Some(Vec::new()),
        };
        assert_eq!(
            Value::from_record(&record),
            Err(ValueError::Schema(SCHEMA + 1))
        );
        record.body = None;
        assert_eq!(Value::from_record(&record), Ok(None));
    }
}

#[cfg(test)]
mod round_trip {
    use super::*;
    use crate::id::{ServiceId, TaskId};
    use crate::object::Sealed;
    use crate::record::SlotName;
    use crate::spec::{GenericResources, PortConfig};

    #[test]
    fn a_service_that_version_0_1_has_stored_is_read() {
        let stored = [codec::VERSION, 1, 1, 2, 2, b'{', b'}', 0, 0, 0, 0, 0];
        let want = ServiceObject {
            index: 1,
            created: WallTime(1),
            updated: WallTime(2),
            spec: "{}".to_owned(),
            previous_spec: None,
            rolled_back: false,
            ports: Vec::new(),
            credentials: None,
            previous_credentials: None,
            update: None,
            runs: None,
            rebalance: None,
            ingress_nodes: Vec::new(),
            dns_challenge: None,
            skips_checks: false,
            hold: None,
        };
        assert_eq!(codec::decode(&stored), Ok(want));
    }

    #[test]
    fn fields_of_a_later_version_are_ignored_only_in_statuses() {
        let read = |key: Key, value: &Value| {
            let mut body = value.encode().unwrap();
            body.extend([3, b'n', b'e', b'w']);
            Value::decode(&key, SCHEMA, &body)
        };
        let status = NodeStatus {
            hostname: "n1".to_owned(),
            unwritten_volumes: ["conf".to_owned()].into(),
            ..NodeStatus::default()
        };
        let status = Value::NodeStatus(status);
        assert_eq!(read(Key::NodeStatus(NodeId(1)), &status), Ok(status));
        let later = Err(ValueError::Codec(CodecError::UnknownFields { bytes: 4 }));
        let claim = Value::Claim(Claim {
            lease: LeaseId(3),
            holder: NodeId(1),
        });
        assert_eq!(read(Key::Claim(LeaseId(3)), &claim), later);
        assert_eq!(read(Key::LEVEL, &Value::Level(Level(3))), later);
        let unknown = Key::Other {
            tag: 99,
            about: 0,
            part: 0,
        };
        assert_eq!(
            Value::decode(&unknown, SCHEMA, &[codec::VERSION]),
            Err(ValueError::Kind(99))
        );
    }

    #[test]
    fn golden_bytes_of_a_task() {
        let generic = GenericResources::parse(["gpu=u1"]).unwrap();
        let task = SlotTask {
            node: Some(NodeId(2)),
            note: "n".to_owned(),
            generic,
            ..SlotTask::default()
        };
        let mut want = vec![codec::VERSION];
        want.extend(0u128.to_le_bytes());
        want.push(1);
        want.extend(2u128.to_le_bytes());
        want.extend([
            0, 0, 0, 0, 0, 1, b'n', 0, 1, 3, b'g', b'p', b'u', 1, 1, 2, b'u', b'1',
        ]);
        assert_eq!(codec::encode(&task), Ok(want.clone()));
        assert_eq!(codec::decode::<SlotTask>(&want), Ok(task));
    }

    /// The codec is positional: leaving out an empty field would shift all fields after it.
    #[test]
    fn stored_objects_with_empty_fields_are_read_back() {
        let port = PortConfig {
            target_port: 80,
            published_port: 8080,
            ..PortConfig::default()
        };
        let service = ServiceObject {
            index: 1,
            created: WallTime(1),
            updated: WallTime(2),
            spec: "{}".to_owned(),
            previous_spec: None,
            rolled_back: false,
            ports: vec![port.clone()],
            credentials: Some(Sealed {
                key_generation: 1,
                data: vec![7],
            }),
            previous_credentials: None,
            update: None,
            runs: None,
            rebalance: None,
            ingress_nodes: Vec::new(),
            dns_challenge: None,
            skips_checks: false,
            hold: None,
        };
        let scaled = ServiceObject {
            index: 2,
            update: Some(1),
            ..service.clone()
        };
        let generic = GenericResources::parse(["gpu=2", "ssd=a", "ssd=b"]).unwrap();
        let given = SlotTask {
            generic: generic.clone(),
            ..SlotTask::default()
        };
        let task = SlotTask {
            id: TaskId(1),
            ports: vec![port],
            ..SlotTask::default()
        };
        let id = ServiceId(1);
        let ranges = vec!["10.0.0.0/24".parse().unwrap()];
        for (key, value) in [
            (Key::Service(id), Value::Service(service)),
            (Key::Service(id), Value::Service(scaled)),
            (
                Key::Slot(id, SlotName::Replica(1)),
                Value::Slot(Slot::new(vec![task, given])),
            ),
            (
                Key::NodeStatus(NodeId(1)),
                Value::NodeStatus(NodeStatus::default()),
            ),
            (
                Key::NodeStatus(NodeId(2)),
                Value::NodeStatus(NodeStatus {
                    generic,
                    ..NodeStatus::default()
                }),
            ),
            (
                Key::NodeStatus(NodeId(3)),
                Value::NodeStatus(NodeStatus {
                    ranges,
                    ..NodeStatus::default()
                }),
            ),
        ] {
            let body = value.encode().unwrap();
            assert_eq!(Value::decode(&key, SCHEMA, &body), Ok(value), "{key:?}");
        }
    }
}
