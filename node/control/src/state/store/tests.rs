//! Tests of the store, through its merge function and with the stored types of records.

use proptest::prelude::*;
use shoal_protocol::object::{Kind, Object, ObjectHead};
use shoal_protocol::peer::lease::{LeaseId, VoterSet};
use shoal_protocol::peer::lineage::Lineage;
use shoal_protocol::value::{
    Claim, NodeObject, NodeStatus, Progress, ServiceObject, Slot, SlotTask, TaskReport,
    TemplateRef, UpdateState,
};
use shoal_protocol::{ObjectId, TaskState, WallTime, codec};

use super::*;

mod laws;
mod repair;
mod rules;

pub(super) const NODES: u128 = 3;

pub(super) fn stamp(epoch: u64, seq: u64) -> Stamp {
    Stamp {
        lineage: 0,
        epoch,
        seq,
    }
}

pub(super) fn slot_key(service: u128, replica: u32) -> Key {
    Key::Slot(ServiceId(service), SlotName::Replica(replica))
}

pub(super) fn slot_of(tasks: &[(u128, u128)]) -> Value {
    let task = |(id, node): &(u128, u128)| SlotTask {
        id: TaskId(*id),
        node: Some(NodeId(*node)),
        template: "{}".to_owned().into(),
        ..SlotTask::default()
    };
    Value::Slot(Slot::new(tasks.iter().map(task).collect()))
}

pub(super) fn node_object(spec: &str) -> Value {
    let created = WallTime(1);
    let updated = WallTime(2);
    Value::Node(NodeObject {
        index: 1,
        created,
        updated,
        spec: spec.to_owned(),
    })
}

pub(super) fn service_object(spec: &str) -> Value {
    let created = WallTime(1);
    let updated = WallTime(2);
    let previous_spec = None;
    let rolled_back = false;
    let ports = Vec::new();
    Value::Service(ServiceObject {
        index: 1,
        created,
        updated,
        spec: spec.to_owned(),
        previous_spec,
        rolled_back,
        credentials: None,
        previous_credentials: None,
        update: None,
        runs: None,
        rebalance: None,
        ingress_nodes: Vec::new(),
        dns_challenge: None,
        skips_checks: false,
        hold: None,
        ports,
    })
}

pub(super) fn object(name: &str, data: &[u8]) -> Value {
    let created = WallTime(1);
    let updated = WallTime(2);
    let head = ObjectHead {
        index: 1,
        created,
        updated,
        key_generation: 0,
        name: name.to_owned(),
        spec: "{}".to_owned(),
    };
    Value::Object(Object {
        head,
        data: data.to_vec(),
    })
}

pub(super) fn report(message: &str) -> Value {
    Value::TaskReport(TaskReport {
        service: ServiceId(1),
        slot: SlotName::Replica(1),
        state: TaskState::Running,
        since: WallTime(3),
        message: message.to_owned(),
        error: String::new(),
        container_id: String::new(),
        pid: 0,
        exit_code: None,
        address: None,
        networks: BTreeMap::new(),
        keeps_data: false,
        unnamed_volumes: None,
        startup: None,
        is_interrupted: false,
    })
}

/// Returns the record of a write by `author`.
pub(super) fn base(key: Key, stamp: Stamp, author: u128, value: Option<&Value>) -> Record {
    Store::seal(key, stamp, NodeId(author), value).unwrap()
}

/// Returns the encoded records of a store in order. Equal replicas have equal ones.
pub(super) fn bytes(store: &Store) -> Vec<Vec<u8>> {
    store
        .keys()
        .filter_map(|key| store.record(key))
        .map(|record| codec::encode(&record).unwrap())
        .collect()
}

/// Returns the same for the records that count as a part of the replicated state.
pub(super) fn counted(store: &Store) -> Vec<Vec<u8>> {
    let keys = store.keys().filter(|key| store.is_in_digest(key));
    keys.filter_map(|key| store.record(key))
        .map(|record| codec::encode(&record).unwrap())
        .collect()
}

/// Returns a store with the same records whose digests were computed from the beginning.
pub(super) fn rebuilt(store: &Store) -> Store {
    let mut fresh = Store::new();
    for record in store.keys().filter_map(|key| store.record(key)) {
        fresh.merge(&record);
    }
    fresh
}

/// Generates records of every kind with few keys, stamps and authors, so that they collide. Includes damaged records,
/// unknown schemas, and tombstones, also collected ones.
pub(super) fn records() -> impl Strategy<Value = Record> {
    let stamps = (0..2u64, 0..2u64, 0..3u64).prop_map(|(lineage, epoch, seq)| Stamp {
        lineage,
        epoch,
        seq,
    });
    let bodies = prop_oneof![
        6 => (0..3u8).prop_map(Body::Good),
        1 => Just(Body::Removed),
        1 => Just(Body::Collected),
        1 => Just(Body::Damaged),
        1 => Just(Body::Newer),
    ];
    (keys(), stamps, 1..=NODES, bodies).prop_map(|(key, stamp, author, body)| {
        let author = key.status_of().unwrap_or(NodeId(author));
        let (schema, body) = body.of(&key);
        Record {
            key,
            stamp,
            author,
            schema,
            body,
        }
    })
}

fn keys() -> impl Strategy<Value = Key> {
    let node = || (1..=NODES).prop_map(NodeId);
    let service = || (1..3u128).prop_map(ServiceId);
    prop_oneof![
        1 => Just(Key::Cluster),
        1 => Just(Key::Voters),
        1 => (0..3u8).prop_map(|lease| Key::Claim(LeaseId(lease))),
        2 => node().prop_map(Key::Node),
        3 => service().prop_map(Key::Service),
        1 => service().prop_map(Key::Progress),
        4 => (1..3u128, 1..3u32).prop_map(|(service, replica)| slot_key(service, replica)),
        2 => node().prop_map(Key::NodeStatus),
        2 => node().prop_map(Key::Demand),
        4 => (node(), 1..4u128).prop_map(|(node, task)| Key::TaskStatus(node, TaskId(task))),
        3 => (0..3usize, 1..3u128).prop_map(|(kind, id)| Key::Object(Kind::ALL[kind], ObjectId(id))),
        1 => Just(Key::LEVEL),
        2 => (1..3u128, 0..2u8).prop_map(|(service, variant)| Key::template(ServiceId(service), template(variant).1)),
        // Kinds that this version does not know: a part of the catalog, and a status.
        2 => (0..2usize, 1..=NODES).prop_map(|(kind, about)| Key::Other { tag: [99, 200][kind], about, part: 0 }),
    ]
}

/// Returns the JSON of a template, and its hash.
fn template(variant: u8) -> (String, u128) {
    let json = format!(r#"{{"ForceUpdate":{variant}}}"#);
    let hash = TemplateRef::hash_of(&json);
    (json, hash)
}

#[derive(Debug, Clone)]
enum Body {
    Good(u8),
    Removed,
    Collected,
    Damaged,
    Newer,
}

impl Body {
    fn of(&self, key: &Key) -> (u16, Option<Vec<u8>>) {
        match self {
            Self::Good(variant) => (SCHEMA, Some(value_for(key, *variant).encode().unwrap())),
            Self::Removed => (SCHEMA, None),
            Self::Collected if key.is_collectable() => (SCHEMA_COLLECTED, None),
            Self::Collected => (SCHEMA, None),
            Self::Damaged => (SCHEMA, Some(vec![codec::VERSION, 0xff])),
            Self::Newer => (SCHEMA + 1, Some(b"from the future".to_vec())),
        }
    }
}

/// Returns a readable value for `key`. Different variants give different values.
fn value_for(key: &Key, variant: u8) -> Value {
    let text = format!(r#"{{"Name":"v{variant}"}}"#);
    match *key {
        Key::Cluster => Value::Cluster(shoal_protocol::value::ClusterObject::first(
            shoal_protocol::ClusterId(1),
            NodeId(1),
            String::new(),
            vec![variant],
            WallTime(0),
        )),
        Key::Voters => {
            let members = (1..=2 + u128::from(variant)).map(NodeId).collect();
            Value::Voters(VoterSet {
                version: 1,
                members,
                previous: Vec::new(),
            })
        }
        Key::Claim(lease) => Value::Claim(Claim {
            lease,
            holder: NodeId(u128::from(variant)),
        }),
        Key::Node(_) => node_object(&text),
        Key::Service(_) => service_object(&text),
        Key::Progress(_) => Value::Progress(Progress {
            index: u64::from(variant),
            state: UpdateState::Updating,
            started: WallTime(0),
            completed: None,
            message: String::new(),
        }),
        // The variants name different tasks, so that task reports begin and cease to count.
        Key::Slot(..) => slot_of(&[(u128::from(variant) + 1, 1), (u128::from(variant) + 2, 2)]),
        Key::NodeStatus(_) => Value::NodeStatus(NodeStatus {
            hostname: text,
            ..NodeStatus::default()
        }),
        Key::TaskStatus(..) => report(&text),
        Key::Object(..) => object(&text, &[variant]),
        Key::Shares(_) => {
            let services = BTreeMap::from([(ServiceId(1), [10, 0, 1, variant].into())]);
            Value::Shares(shoal_protocol::network::address::Shares {
                services,
                ..Default::default()
            })
        }
        Key::Demand(_) => {
            let demand = shoal_protocol::network::address::NetworkDemand {
                addresses: u32::from(variant),
                ..Default::default()
            };
            Value::Demand(shoal_protocol::network::address::Demand {
                networks: BTreeMap::from([(ObjectId(1), demand)]),
            })
        }
        Key::Lineage => Value::Lineage(Lineage::after(
            None,
            1,
            NodeId(1),
            Default::default(),
            u64::from(variant),
        )),
        Key::Other { part, .. } if key.template_of().is_some() => Value::Template(
            (0..2)
                .map(template)
                .find(|(_, hash)| *hash == part)
                .unwrap()
                .0,
        ),
        Key::Other { .. } => Value::Level(shoal_protocol::Level(variant.into())),
        Key::Requests(_) => Value::Requests(shoal_protocol::value::RequestLog {
            incarnation: u64::from(variant),
            waits_from: 0,
            done: BTreeMap::new(),
        }),
    }
}
