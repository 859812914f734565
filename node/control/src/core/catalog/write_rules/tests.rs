use proptest::prelude::*;
use serde_json::json;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::object::{FileSpec, Kind, network::NetworkSpec};
use shoal_protocol::spec::{Availability, NodeSpec, ServiceSpec};
use shoal_protocol::{ClusterId, ObjectId, ServiceId, Stamp};

use super::*;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

/// The index of the first node of a cluster.
const FIRST: u64 = 2;

/// Executes a write while all nodes are up. Returns the index that the object got.
pub(crate) fn apply_write(store: &mut Store, write: &Write) -> Result<u64, String> {
    carry_out_without(&[], store, write)
}

/// Executes a write while these nodes are down.
fn carry_out_without(down: &[NodeId], store: &mut Store, write: &Write) -> Result<u64, String> {
    let at = WriteVersion {
        index: store.last_index() + 1,
        wall: WallTime(7),
    };
    let is_down = |node: NodeId| down.contains(&node);
    let planned = plan_write(write, store, is_down, at).map_err(|error| error.to_string())?;
    for (key, value) in planned.changes {
        let seq = store.stamp(&key).map_or(1, |stamp| stamp.seq + 1);
        store
            .put(
                key,
                Stamp {
                    lineage: 0,
                    epoch: 1,
                    seq,
                },
                ONE,
                value.as_ref(),
            )
            .unwrap();
    }
    if planned.is_first_step {
        carry_out_without(down, store, write)
    } else {
        Ok(planned.written.index)
    }
}

/// Returns the state of a cluster with default settings and two managers.
pub(super) fn cluster() -> Store {
    let mut store = Store::new();
    let cluster = ClusterObject::first(ClusterId(1), ONE, String::new(), Vec::new(), WallTime(0));
    store
        .put(
            Key::Cluster,
            Stamp::default(),
            ONE,
            Some(&Value::Cluster(cluster)),
        )
        .unwrap();
    admit(&mut store, ONE, Role::Manager);
    admit(&mut store, TWO, Role::Manager);
    store
}

fn admit(store: &mut Store, id: NodeId, role: Role) {
    apply_write(
        store,
        &Write::AdmitNode {
            id,
            role,
            availability: Availability::Active,
        },
    )
    .unwrap();
}

#[test]
fn the_last_manager_is_not_removed_even_by_force() {
    let remove = |id, force| Write::RemoveNode { id, force };
    let mut store = Store::new();
    admit(&mut store, ONE, Role::Manager);
    admit(&mut store, TWO, Role::Worker);
    let refused = apply_write(&mut store, &remove(ONE, true)).unwrap_err();
    assert!(
        refused.contains("attempting to remove the last manager of the swarm"),
        "{refused}"
    );
    let refused = apply_write(&mut store, &remove(TWO, false)).unwrap_err();
    assert!(
        refused.contains("is not down and can't be removed"),
        "{refused}"
    );
    apply_write(&mut store, &remove(TWO, true)).unwrap();

    let mut store = Store::new();
    admit(&mut store, ONE, Role::Manager);
    admit(&mut store, TWO, Role::Manager);
    let refused = carry_out_without(&[TWO], &mut store, &remove(ONE, true)).unwrap_err();
    assert!(
        refused.contains("is the last manager that is not down"),
        "{refused}"
    );
    carry_out_without(&[TWO], &mut store, &remove(TWO, false)).unwrap();
    assert!(store.node(TWO).is_none() && store.node(ONE).is_some());
}

/// Returns a spec of each kind of object in which all fields are set.
fn specs() -> [serde_json::Value; 5] {
    let policy = json!({"Parallelism": 1, "Delay": 1, "FailureAction": "pause", "Monitor": 1, "MaxFailureRatio": 0.5, "Order": "stop-first"});
    let container = json!({"Image": "a", "Labels": {"a": "b"}, "Command": ["a"], "Args": ["a"], "Env": ["A=b"], "Dir": "/", "User": "a",
        "Hostname": "a", "StopSignal": "SIGTERM", "StopGracePeriod": 1, "ReadOnly": true, "Init": true, "TTY": false, "Groups": ["a"],
        "Hosts": ["1.2.3.4 a"], "DNSConfig": {"Nameservers": ["1.2.3.4"], "Search": ["a"], "Options": ["a"]}, "Sysctls": {"a.b": "1"},
        "CapabilityAdd": ["ALL"], "Ulimits": [{"Name": "core", "Soft": 1, "Hard": 1}], "OomScoreAdj": 1,
        "Mounts": [{"Type": "volume", "Source": "aa", "Target": "/a", "ReadOnly": true, "VolumeOptions": {"NoCopy": true, "Labels": {"a": "b"}}}],
        "Healthcheck": {"Test": ["NONE"], "Interval": 1_000_000, "Timeout": 1_000_000, "Retries": 1, "StartPeriod": 1_000_000}});
    let template = json!({"ContainerSpec": container, "ForceUpdate": 1, "LogDriver": {"Name": "none", "Options": {"a": "b"}},
        "Resources": {"Limits": {"NanoCPUs": 1_000_000, "MemoryBytes": 4_194_304, "Pids": 1}, "Reservations":
            {"GenericResources": [{"DiscreteResourceSpec": {"Kind": "a", "Value": 1}}]}},
        "RestartPolicy": {"Condition": "any", "Delay": 1, "MaxAttempts": 1, "Window": 1},
        "Placement": {"Constraints": ["node.role==worker"], "MaxReplicas": 1, "Platforms": [{"OS": "linux", "Architecture": "a"}],
            "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.a"}}]}});
    let ports = json!([{"Name": "a", "Protocol": "tcp", "TargetPort": 1, "PublishedPort": 1, "PublishMode": "ingress"}]);
    let service = json!({"Name": "a", "Labels": {"a": "b"}, "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 1}},
        "UpdateConfig": policy, "RollbackConfig": policy, "EndpointSpec": {"Mode": "vip", "Ports": ports}});
    let file =
        json!({"Name": "a", "Labels": {"a": "b"}, "Templating": {"Name": "golang", "Options": {}}});
    let network = json!({"Name": "a", "Driver": "overlay", "Scope": "swarm", "Labels": {"a": "b"}, "Options": {"a": "b"}, "Internal": true,
        "IPAM": {"Driver": "default", "Config": [{"Subnet": "10.5.0.0/24", "Gateway": "10.5.0.1"}]}});
    let node =
        json!({"Name": "a", "Labels": {"a": "b"}, "Role": "manager", "Availability": "active"});
    [service, node, file.clone(), file, network]
}

/// Replaces the part of a spec that `place` selects.
fn change(spec: &mut serde_json::Value, place: usize, new: &serde_json::Value) {
    fn parts(value: &serde_json::Value, path: &str, all: &mut Vec<String>) {
        all.push(path.to_owned());
        let fields = value
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, field)| (name.clone(), field));
        let items = value
            .as_array()
            .into_iter()
            .flatten()
            .enumerate()
            .map(|(index, item)| (index.to_string(), item));
        fields
            .chain(items)
            .for_each(|(name, part)| parts(part, &format!("{path}/{name}"), all));
    }
    let mut all = Vec::new();
    parts(spec, "", &mut all);
    *spec.pointer_mut(&all[place % all.len()]).unwrap() = new.clone();
}

/// Returns the write that creates or updates an object of the kind at this position in [`specs`].
fn write_of(kind: usize, spec: String) -> Write {
    let object = |kind, data| Write::CreateObject {
        kind,
        id: ObjectId(5),
        spec: spec.clone(),
        data,
        key_generation: 1,
    };
    match kind {
        0 => Write::CreateService {
            id: ServiceId(5),
            spec,
            credentials: None,
        },
        1 => Write::UpdateNode {
            id: ONE,
            version: FIRST,
            spec,
        },
        2 => object(Kind::Secret, vec![1; 100]),
        3 => object(Kind::Config, vec![1]),
        _ => object(Kind::Network, Vec::new()),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// Every node can read what a holder accepts, even if parts of the spec are `null` or have another type.
    #[test]
    fn accepted_writes_give_readable_records(
        kind in 0..5usize,
        changes in prop::collection::vec((any::<usize>(), 0..10usize), 0..4),
    ) {
        let values = [json!(null), json!(null), json!(null), json!([null]), json!({"a": null}), json!({}), json!([]), json!(""), json!(0), json!(true)];
        let mut spec = specs()[kind].clone();
        changes.into_iter().for_each(|(place, new)| change(&mut spec, place, &values[new]));
        let mut store = cluster();
        if apply_write(&mut store, &write_of(kind, spec.to_string())).is_ok() {
            let unreadable: Vec<_> = store.quarantined().collect();
            prop_assert!(unreadable.is_empty(), "{unreadable:?}: {spec}");
            let head = |kind| store.object(kind, ObjectId(5)).map(|head| head.spec.as_str()).unwrap_or_default();
            let is_read = match kind {
                0 => store.service_spec(ServiceId(5)).is_some_and(|stored| *stored == ServiceSpec::parse(&spec.to_string()).unwrap()),
                1 => store.node_spec(ONE).is_some(),
                2 => FileSpec::parse(Kind::Secret, head(Kind::Secret)).is_ok(),
                3 => FileSpec::parse(Kind::Config, head(Kind::Config)).is_ok(),
                _ => NetworkSpec::parse(head(Kind::Network)).is_ok(),
            };
            prop_assert!(is_read, "{spec}");
        }
    }
}

#[test]
fn full_specs_are_accepted() {
    for (kind, spec) in specs().into_iter().enumerate() {
        let mut store = cluster();
        assert_eq!(
            apply_write(&mut store, &write_of(kind, spec.to_string())).map(drop),
            Ok(()),
            "{spec}"
        );
    }
}

#[test]
fn labels_without_a_role_change_no_role() {
    let mut store = cluster();
    let mut update = |version, spec: &str| {
        let result = apply_write(
            &mut store,
            &Write::UpdateNode {
                id: ONE,
                version,
                spec: spec.to_owned(),
            },
        );
        (result.map(drop), store.node_spec(ONE).unwrap().clone())
    };
    let (refused, spec) = update(FIRST, r#"{"Labels":{"disk":"ssd"}}"#);
    assert_eq!(
        (refused, spec.role),
        (Err(r#"invalid Role: """#.to_owned()), Role::Manager)
    );
    let (done, spec) = update(
        FIRST,
        r#"{"Labels":{"disk":"ssd"},"Role":"MANAGER","Availability":"Pause","Other":1}"#,
    );
    assert_eq!(
        (done, spec.role, spec.availability),
        (Ok(()), Role::Manager, Availability::Pause)
    );
}

#[test]
fn a_manager_whose_loss_would_end_the_quorum_is_neither_demoted_nor_removed() {
    let nodes: Vec<NodeId> = (1..=5).map(NodeId).collect();
    for (managers, voters, down, refused) in [
        (2, 1, 0, false),
        (3, 3, 1, false), // the last one votes alone
        (4, 3, 2, true),
        (4, 3, 1, false),
        (5, 5, 2, false),
    ] {
        let name = format!("{managers} managers, {down} of them down");
        let mut store = Store::new();
        nodes[..managers]
            .iter()
            .for_each(|id| admit(&mut store, *id, Role::Manager));
        let members = nodes[..voters].to_vec();
        let set = shoal_protocol::peer::lease::VoterSet {
            version: 1,
            members,
            previous: Vec::new(),
        };
        let stamp = Stamp {
            lineage: 0,
            epoch: 1,
            seq: 1,
        };
        store
            .put(Key::Voters, stamp, ONE, Some(&Value::Voters(set)))
            .unwrap();
        let down = &nodes[managers - down..managers];
        let spec = r#"{"Role":"worker","Availability":"active"}"#.to_owned();
        let demotion = Write::UpdateNode {
            id: ONE,
            version: 1,
            spec,
        };
        let removal = Write::RemoveNode {
            id: ONE,
            force: true,
        };
        for write in [demotion, removal] {
            let result = carry_out_without(down, &mut store.clone(), &write);
            assert_eq!(result.is_err(), refused, "{name}: {result:?}");
            assert!(
                result
                    .err()
                    .is_none_or(|refusal| refusal.contains("not a majority")),
                "{name}"
            );
        }
    }
}

#[test]
fn keys_that_only_a_demoted_manager_would_get_are_refused() {
    let mut store = cluster();
    let rotation = |store: &Store, keys: [(NodeId, Vec<u8>); 2]| {
        let next = store.cluster().unwrap().next_key_generation();
        let cluster = ClusterObject {
            root_pem: "another root".to_owned(),
            keys: keys.into(),
            ..next
        };
        Write::UpdateCluster {
            cluster: Box::new(cluster),
        }
    };
    let for_both = ClusterObject {
        keys: [(ONE, vec![1]), (TWO, vec![1])].into(),
        ..store.cluster().unwrap().clone()
    };
    apply_write(
        &mut store,
        &Write::UpdateCluster {
            cluster: Box::new(for_both),
        },
    )
    .unwrap();
    let for_one = rotation(&store, [(ONE, vec![2]), (TWO, Vec::new())]);
    let for_two = rotation(&store, [(ONE, Vec::new()), (TWO, vec![2])]);

    let spec = serde_json::to_string(&NodeSpec {
        role: Role::Worker,
        ..NodeSpec::default()
    })
    .unwrap();
    apply_write(
        &mut store,
        &Write::UpdateNode {
            id: ONE,
            version: FIRST,
            spec,
        },
    )
    .unwrap();
    let refused = apply_write(&mut store, &for_one).unwrap_err();
    assert!(refused.contains("demoted meanwhile"), "{refused}");
    apply_write(&mut store, &for_two).unwrap();
}
