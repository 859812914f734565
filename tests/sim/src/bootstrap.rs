//! The first records of a simulated cluster.

use shoal_control::core::bootstrap;
use shoal_control::lease::Durable;
use shoal_control::state::store::Store;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::record::Record;
use shoal_protocol::spec::cluster::ClusterSpec;
use shoal_protocol::spec::{Availability, NodeSpec};
use shoal_protocol::value::{ClusterObject, NodeObject, Value};
use shoal_protocol::{ClusterId, Key, NodeId, Stamp, WallTime};

use super::certificates::FIRST_ROOT;

/// Returns the records and the voters of a cluster that `founder` has just created. It lists `workers` from the start,
/// as hundreds of nodes would take long to join one by one.
pub fn records(
    founder: NodeId,
    workers: impl IntoIterator<Item = NodeId>,
    now: WallTime,
) -> (Vec<Record>, Durable) {
    let cluster = ClusterObject::first(
        ClusterId(1),
        founder,
        FIRST_ROOT.to_owned(),
        Vec::new(),
        now,
    );
    let shown = ClusterSpec {
        provisional_tasks: Some(true),
        ..cluster.shown()
    };
    let shown = serde_json::to_string(&shown).expect("settings can be encoded");
    let cluster = ClusterObject { shown, ..cluster };
    let (mut records, leases) =
        bootstrap::first_records(founder, Availability::Active, cluster, now)
            .expect("a small state can be encoded");
    let spec = NodeSpec {
        role: Role::Worker,
        availability: Availability::Active,
        ..NodeSpec::default()
    };
    let spec = serde_json::to_string(&spec).expect("a spec can be encoded");
    let worker = Value::Node(NodeObject {
        index: 1,
        created: now,
        updated: now,
        spec,
    });
    let stamp = Stamp {
        lineage: 0,
        epoch: 0,
        seq: 1,
    };
    let listed = |id| {
        Store::seal(Key::Node(id), stamp, founder, Some(&worker)).expect("a node's record is valid")
    };
    records.extend(workers.into_iter().map(listed));
    (records, leases)
}
