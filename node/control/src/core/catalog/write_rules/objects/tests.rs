use shoal_protocol::object::DATA_BYTES_LIMIT;
use shoal_protocol::value::{ClusterObject, NodeObject, NodeStatus};
use shoal_protocol::write::{CredentialsChange, Write};
use shoal_protocol::{ClusterId, ServiceId, Stamp, WallTime};

use super::*;
use crate::core::catalog::write_rules::tests::apply_write;

const ID: ObjectId = ObjectId(5);

fn create_write(kind: Kind, id: ObjectId, name: &str) -> Write {
    let spec = format!(r#"{{"Name":"{name}"}}"#);
    Write::CreateObject {
        kind,
        id,
        spec,
        data: vec![1; SEAL_BYTES + 1],
        key_generation: 1,
    }
}

fn service_write(id: u128, secret: ObjectId, name: &str) -> Write {
    let spec = format!(
        r#"{{"Name":"web{id}","TaskTemplate":{{"ContainerSpec":{{"Image":"x","Secrets":[
        {{"File":{{"Name":"f"}},"SecretID":"{secret}","SecretName":"{name}"}}]}}}}}}"#
    );
    Write::CreateService {
        id: ServiceId(id),
        spec,
        credentials: None,
    }
}

#[test]
fn names_are_unique_among_the_objects_of_a_kind() {
    let mut store = Store::new();
    let write = create_write(Kind::Secret, ID, "sec1");
    assert_eq!(apply_write(&mut store, &write), Ok(1));
    let taken = apply_write(&mut store, &create_write(Kind::Secret, ObjectId(6), "sec1"));
    assert_eq!(taken, Err("secret sec1 already exists".to_owned()));
    assert_eq!(
        apply_write(&mut store, &create_write(Kind::Config, ID, "sec1")),
        Ok(2),
        "another kind"
    );
    assert_eq!(
        apply_write(
            &mut store,
            &Write::RemoveObject {
                kind: Kind::Secret,
                id: ID
            }
        ),
        Ok(0)
    );
    assert_eq!(
        apply_write(&mut store, &create_write(Kind::Secret, ObjectId(6), "sec1")),
        Ok(3),
        "it is free again"
    );
}

#[test]
fn objects_that_are_too_large_or_too_many_are_refused() {
    let mut store = Store::new();
    let with = |id: u128, bytes: usize| Write::CreateObject {
        kind: Kind::Config,
        id: ObjectId(id),
        spec: format!(r#"{{"Name":"c{id}"}}"#),
        data: vec![0; bytes],
        key_generation: 0,
    };
    let limit = "config data must be larger than 0 and less than 512000 bytes";
    assert_eq!(apply_write(&mut store, &with(1, 0)), Err(limit.to_owned()));
    assert_eq!(
        apply_write(&mut store, &with(1, DATA_BYTES_LIMIT)),
        Err(limit.to_owned())
    );
    let empty = Write::CreateObject {
        kind: Kind::Secret,
        id: ID,
        spec: r#"{"Name":"s"}"#.to_owned(),
        data: vec![0; SEAL_BYTES],
        key_generation: 1,
    };
    assert!(
        apply_write(&mut store, &empty)
            .unwrap_err()
            .starts_with("secret data must be larger than 0")
    );
    let fit = DATA_BYTES_TOTAL_MAX / (DATA_BYTES_LIMIT - 1);
    for id in 0..fit as u128 {
        apply_write(&mut store, &with(id, DATA_BYTES_LIMIT - 1)).unwrap();
    }
    let error = apply_write(&mut store, &with(999, DATA_BYTES_LIMIT - 1)).unwrap_err();
    assert!(
        error.contains("exceed the limit of 67108864: remove some"),
        "{error}"
    );
}

#[test]
fn only_labels_are_updated() {
    let mut store = Store::new();
    apply_write(&mut store, &create_write(Kind::Config, ID, "con1")).unwrap();
    let update = |version, spec: &str| Write::UpdateObject {
        kind: Kind::Config,
        id: ID,
        version,
        spec: spec.to_owned(),
    };
    let labelled = r#"{"Name":"con1","Labels":{"a":"b"}}"#;
    assert_eq!(apply_write(&mut store, &update(1, labelled)), Ok(2));
    assert_eq!(
        apply_write(&mut store, &update(1, labelled)),
        Err("update out of sequence".to_owned())
    );
    let renamed = apply_write(&mut store, &update(2, r#"{"Name":"con2"}"#));
    assert_eq!(
        renamed,
        Err("only updates to Labels are allowed".to_owned())
    );
    let template = apply_write(
        &mut store,
        &update(2, r#"{"Name":"con1","Templating":{"Name":"golang"}}"#),
    );
    assert_eq!(
        template,
        Err("only updates to Labels are allowed".to_owned())
    );
    let object = store.object_with_data(Kind::Config, ID).unwrap();
    assert_eq!(
        (object.head.index, object.head.spec.as_str()),
        (2, labelled)
    );
    assert_eq!(object.data.len(), SEAL_BYTES + 1, "the data stay");
}

#[test]
fn objects_that_a_service_uses_exist_and_stay() {
    let mut store = Store::new();
    let missing = apply_write(&mut store, &service_write(1, ID, "sec1"));
    assert_eq!(missing, Err("secret not found: sec1".to_owned()));
    apply_write(&mut store, &create_write(Kind::Secret, ID, "sec1")).unwrap();
    let renamed = apply_write(&mut store, &service_write(1, ID, "sec2"));
    assert_eq!(
        renamed,
        Err("secret not found: sec2".to_owned()),
        "the name belongs to the identifier"
    );
    let remove = Write::RemoveObject {
        kind: Kind::Secret,
        id: ID,
    };
    for (id, want) in [
        (1, "secret 'sec1' is in use by the following service: web1"),
        (
            2,
            "secret 'sec1' is in use by the following services: web1, web2",
        ),
    ] {
        apply_write(&mut store, &service_write(id, ID, "sec1")).unwrap();
        assert_eq!(apply_write(&mut store, &remove), Err(want.to_owned()));
    }
    for id in [1, 2] {
        apply_write(&mut store, &Write::RemoveService { id: ServiceId(id) }).unwrap();
    }
    assert_eq!(apply_write(&mut store, &remove), Ok(0));
    assert_eq!(
        apply_write(&mut store, &remove),
        Err(format!("secret {ID} not found"))
    );
    let unknown = apply_write(
        &mut store,
        &Write::RemoveObject {
            kind: Kind::Secret,
            id: ObjectId(99),
        },
    );
    assert_eq!(unknown, Err(format!("secret {} not found", ObjectId(99))));
}

#[test]
fn an_update_to_what_is_gone_is_refused() {
    let mut store = Store::new();
    for (id, name) in [(5, "sec1"), (6, "sec2")] {
        apply_write(&mut store, &create_write(Kind::Secret, ObjectId(id), name)).unwrap();
    }
    apply_write(&mut store, &service_write(1, ObjectId(5), "sec1")).unwrap();
    let Write::CreateService { spec, .. } = service_write(1, ObjectId(6), "sec2") else {
        unreachable!()
    };
    let update = |version, spec: &str, rollback| Write::UpdateService {
        id: ServiceId(1),
        version,
        spec: spec.to_owned(),
        rollback,
        credentials: CredentialsChange::Keep,
    };
    assert_eq!(apply_write(&mut store, &update(3, &spec, false)), Ok(4));
    apply_write(
        &mut store,
        &Write::RemoveObject {
            kind: Kind::Secret,
            id: ObjectId(5),
        },
    )
    .unwrap();
    let back = apply_write(&mut store, &update(4, "", true));
    assert_eq!(
        back,
        Err("secret not found: sec1".to_owned()),
        "the previous spec used it"
    );
}

/// Returns the state of a cluster with default settings.
fn cluster() -> Store {
    let mut store = Store::new();
    let founder = shoal_protocol::NodeId(1);
    let cluster = ClusterObject::first(
        ClusterId(1),
        founder,
        String::new(),
        Vec::new(),
        WallTime(7),
    );
    store
        .put(
            Key::Cluster,
            Stamp::default(),
            founder,
            Some(&Value::Cluster(cluster)),
        )
        .unwrap();
    store
}

fn network_write(id: u128, name: &str, subnet: &str) -> Write {
    let config = if subnet.is_empty() {
        String::new()
    } else {
        format!(r#"{{"Subnet":"{subnet}"}}"#)
    };
    let spec = format!(r#"{{"Name":"{name}","Driver":"overlay","IPAM":{{"Config":[{config}]}}}}"#);
    Write::CreateObject {
        kind: Kind::Network,
        id: ObjectId(id),
        spec,
        data: Vec::new(),
        key_generation: 0,
    }
}

#[test]
fn networks_get_addresses_of_their_own() {
    let unknown = apply_write(&mut Store::new(), &network_write(1, "one", ""));
    assert_eq!(
        unknown,
        Err("the cluster's settings have not arrived yet".to_owned()),
        "its pools are among them"
    );
    let mut store = cluster();
    for (id, name, subnet, want) in [
        (1, "one", "", Ok("10.0.1.0/24")),
        (2, "two", "10.0.2.0/23", Ok("10.0.2.0/23")),
        (3, "three", "", Ok("10.0.4.0/24")),
        (4, "one", "", Err("network with name one already exists")),
        (
            5,
            "ingress",
            "",
            Err("network with name ingress already exists"),
        ),
        (
            6,
            "six",
            "10.0.0.128/25",
            Err("10.0.0.128/25 and 10.0.0.0/24"),
        ),
        (
            7,
            "seven",
            "10.0.3.0/24",
            Err("10.0.3.0/24 and 10.0.2.0/23"),
        ),
    ] {
        match (
            apply_write(&mut store, &network_write(id, name, subnet)),
            want,
        ) {
            (Ok(_), Ok(want)) => {
                let block = &store.network(ObjectId(id)).unwrap().blocks[0];
                assert_eq!(
                    (block.subnet.to_string().as_str(), block.gateway),
                    (want, block.subnet.host(1)),
                    "{name}"
                );
            }
            (Err(got), Err(want)) => assert!(got.ends_with(want), "{name}: {got}"),
            (got, want) => panic!("{name}: {got:?} and not {want:?}"),
        }
    }
    apply_write(
        &mut store,
        &Write::RemoveObject {
            kind: Kind::Network,
            id: ObjectId(1),
        },
    )
    .unwrap();
    apply_write(&mut store, &network_write(8, "eight", "")).unwrap();
    assert_eq!(
        store.network(ObjectId(8)).unwrap().blocks[0]
            .subnet
            .to_string(),
        "10.0.1.0/24",
        "it is free again"
    );
}

#[test]
fn networks_avoid_the_subnets_of_hosts() {
    let mut store = cluster();
    let node = NodeObject {
        index: 1,
        created: WallTime(0),
        updated: WallTime(0),
        spec: String::new(),
    };
    let ranges = ["10.0.1.0/24", "10.0.2.7/32", "172.20.0.0/16"]
        .map(|range| range.parse().unwrap())
        .to_vec();
    let status = NodeStatus {
        hostname: "n1".to_owned(),
        ranges,
        ..NodeStatus::default()
    };
    let me = shoal_protocol::NodeId(1);
    for (key, value) in [
        (Key::Node(me), Value::Node(node)),
        (Key::NodeStatus(me), Value::NodeStatus(status)),
    ] {
        store.put(key, Stamp::default(), me, Some(&value)).unwrap();
    }
    apply_write(&mut store, &network_write(1, "one", "")).unwrap();
    assert_eq!(
        store.network(ObjectId(1)).unwrap().blocks[0]
            .subnet
            .to_string(),
        "10.0.3.0/24"
    );
    for (subnet, want) in [
        ("10.0.2.0/24", "10.0.2.7/32"),
        ("172.20.5.0/24", "172.20.0.0/16"),
        ("172.16.0.0/12", "172.20.0.0/16"),
    ] {
        let at = WriteVersion {
            index: 9,
            wall: shoal_protocol::WallTime(0),
        };
        let planned = crate::core::catalog::write_rules::plan_write(
            &network_write(2, "two", subnet),
            &store,
            |_| false,
            at,
        );
        let warnings = planned.unwrap().written.warnings;
        let text = format!("{subnet} overlaps with {want}, which the machine of node n1 uses");
        assert!(warnings[0].contains(&text), "{warnings:?}");
    }
    assert!(apply_write(&mut store, &network_write(2, "two", "192.168.7.0/29")).is_ok());
}

#[test]
fn a_network_that_a_service_uses_stays() {
    let mut store = cluster();
    let spec = format!(
        r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"x"}},"Networks":[{{"Target":"{ID}"}}]}}}}"#
    );
    let service = Write::CreateService {
        id: ServiceId(1),
        spec,
        credentials: None,
    };
    assert_eq!(
        apply_write(&mut store, &service),
        Err(format!("network {ID} not found"))
    );
    apply_write(&mut store, &network_write(ID.0, "ov", "")).unwrap();
    apply_write(&mut store, &service).unwrap();
    let remove = Write::RemoveObject {
        kind: Kind::Network,
        id: ID,
    };
    let used = format!("network {ID} is in use by service {}", ServiceId(1));
    assert_eq!(apply_write(&mut store, &remove), Err(used));
    apply_write(&mut store, &Write::RemoveService { id: ServiceId(1) }).unwrap();
    assert_eq!(apply_write(&mut store, &remove), Ok(0));
}
