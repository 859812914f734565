//! Checks the table in `docs/api.md` of the fields that clients send in vain. It is generated from the types.
//!
//! `SHOAL_SNAPSHOTS=write cargo test --test repository fields` writes it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{env, fs};

use shoal_protocol::docker_api::FileBody;
use shoal_protocol::json::ZeroValues;
use shoal_protocol::object::FileSpec;
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::spec::cluster::{InitRequest, JoinRequest};
use shoal_protocol::spec::{NodeSpec, ServiceSpec};

const BEGIN: &str = "<!-- fields: begin -->\n";
const END: &str = "<!-- fields: end -->";

/// Fields that are accepted, stored and shown, but have no effect. Fields that are refused because of their type are
/// found through the type.
const KEPT: [&str; 17] = [
    "CheckDuplicate",
    "Consistency",
    "DataPathAddr",
    "Spec.DataPathPort",
    "DriverOpts",
    "Isolation",
    "NodeSpec.Name",
    "Ports.Name",
    "Raft.ElectionTick",
    "Raft.HeartbeatTick",
    "Raft.KeepOldSnapshots",
    "Raft.LogEntriesForSlowFollowers",
    "Raft.SnapshotInterval",
    "SELinuxContext.Disable",
    "Spec.Labels",
    "Spec.Name",
    "Spec.Raft",
];

/// Fields that are parsed only to refuse their values.
const REFUSED: [&str; 6] = [
    "ConfigFrom.Network",
    "IPAM.Options",
    "NetworkRequest.ConfigFrom",
    "NetworkRequest.ConfigOnly",
    "NetworkRequest.Ingress",
    "TaskDefaults.LogDriver",
];

/// The fields of each object, in three groups: those that work, those that are only stored, and those that are refused.
type Rows = BTreeMap<String, [BTreeSet<&'static str>; 3]>;

fn rows() -> Rows {
    let mut rows = Rows::new();
    for (top, zeros) in [
        ("ServiceSpec", ZeroValues::of_type::<ServiceSpec>()),
        ("NodeSpec", ZeroValues::of_type::<NodeSpec>()),
        ("NetworkRequest", ZeroValues::of_type::<NetworkRequest>()),
        ("SecretSpec, ConfigSpec", ZeroValues::of_type::<FileBody>()),
        ("SecretSpec, ConfigSpec", ZeroValues::of_type::<FileSpec>()),
        ("SwarmInitRequest", ZeroValues::of_type::<InitRequest>()),
        ("SwarmJoinRequest", ZeroValues::of_type::<JoinRequest>()),
    ] {
        for (parent, name) in zeros.names() {
            let object = if parent.is_empty() { top } else { parent };
            let full = format!("{object}.{name}");
            let is_in = |list: &[&str]| list.contains(&name) || list.contains(&&*full);
            let is_refused = zeros.is_opaque(parent, name) || is_in(&REFUSED);
            let place = if is_refused {
                2
            } else {
                usize::from(is_in(&KEPT))
            };
            rows.entry(object.to_owned()).or_default()[place].insert(name);
        }
    }
    rows
}

/// Returns the table. Fields that work are not in it.
fn table() -> String {
    let mut text =
        "| object | kept and shown, without effect | refused by name |\n| --- | --- | --- |\n"
            .to_owned();
    let list = |names: &BTreeSet<&str>| {
        names
            .iter()
            .map(|name| format!("`{name}`"))
            .collect::<Vec<_>>()
            .join(", ")
    };
    for (object, [_, kept, refused]) in rows() {
        if !kept.is_empty() || !refused.is_empty() {
            text.push_str(&format!(
                "| {object} | {} | {} |\n",
                list(&kept),
                list(&refused)
            ));
        }
    }
    text
}

#[test]
fn the_table_of_fields_is_that_of_the_types() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/api.md");
    let page = fs::read_to_string(&path).unwrap();
    let (before, rest) = page
        .split_once(BEGIN)
        .expect("the page says where the table begins");
    let (shown, after) = rest
        .split_once(END)
        .expect("the page says where the table ends");
    if env::var("SHOAL_SNAPSHOTS").is_ok_and(|word| word == "write") {
        fs::write(&path, format!("{before}{BEGIN}{}{END}{after}", table())).unwrap();
        return;
    }
    assert!(
        shown == table(),
        "run SHOAL_SNAPSHOTS=write cargo test --test repository fields"
    );
}

#[test]
fn kept_and_refused_names_are_fields() {
    let rows = rows();
    for (place, list) in [(1, &KEPT[..]), (2, &REFUSED)] {
        for full in list {
            let (object, name) = full
                .split_once('.')
                .map_or((None, *full), |(object, name)| (Some(object), name));
            let mut named = rows
                .iter()
                .filter(|(other, _)| object.is_none_or(|object| object == *other));
            assert!(
                named.any(|(_, names)| names[place].contains(name)),
                "{full}"
            );
        }
    }
}
