use std::assert_matches;

use serde_json::json;
use shoal_protocol::credentials::tls::{Certificate, Issuer, Site, TlsRecord};
use shoal_protocol::object::Sealed;
use shoal_protocol::write::{CredentialsChange, Write};
use shoal_protocol::{Key, NodeId, ServiceId, Time, WallTime};

use super::*;
use crate::core::catalog::write_rules::tests::{apply_write, cluster};
use crate::membership::view::Health;
use crate::network::http::acme::{Acme, Step};
use crate::network::http::table::{HttpTable, authorize_key, http_table};
use crate::network::http::{maintenance, status};
use crate::status::findings::Findings;

/// Creates or updates a service with labels such as `80=a.test 80.tls=off`, and with published ports.
fn deploy(store: &mut Store, id: u128, labels: &str, ports: &[u16]) -> Result<u64, String> {
    let ports = Vec::from_iter(
        ports
            .iter()
            .map(|port| json!({"TargetPort": 80, "PublishedPort": port})),
    );
    let mut spec = json!({"Name": format!("s{id}"), "TaskTemplate": {"ContainerSpec": {"Image": "a"}},
        "EndpointSpec": {"Ports": ports}});
    for (label, value) in labels.split(' ').filter_map(|label| label.split_once('=')) {
        spec["Labels"][format!("shoal.http.{label}")] = value.into();
    }
    let id = ServiceId(id);
    let spec = spec.to_string();
    let write = match store.service(id).map(|service| service.index) {
        None => Write::CreateService {
            id,
            spec,
            credentials: None,
        },
        Some(version) => Write::UpdateService {
            id,
            version,
            spec,
            rollback: false,
            credentials: CredentialsChange::Keep,
        },
    };
    apply_write(store, &write)
}

fn table(store: &Store, node: u128) -> HttpTable {
    http_table(store, NodeId(node), Default::default(), |_| Health::Alive)
}

fn findings(store: &Store) -> String {
    let mut findings = Findings::default();
    status::check(store, |_| Health::Alive, WallTime(0), &mut findings);
    format!("{findings:?}")
}

/// Returns a cluster in which `a.test` has certificate 2 from root 1, with the write that stored both.
fn with_certificate() -> (Store, Write) {
    let certificate = |id| Certificate {
        id,
        chain: String::new(),
        key: Sealed {
            key_generation: 1,
            data: Vec::new(),
        },
        issuer_name: String::new(),
        not_before: WallTime(0),
        not_after: WallTime(u64::MAX),
    };
    let mut store = cluster();
    deploy(&mut store, 1, "80=a.test 80.tls=internal", &[]).unwrap();
    let mut site = Site::new("a.test".to_owned(), Issuer::Internal(1));
    site.install(certificate(2));
    let changes = [TlsRecord::Root(certificate(1)), site.into()]
        .map(|record| store.tls_change(record).unwrap());
    let write = Write::UpdateTls {
        changes: changes.to_vec(),
    };
    apply_write(&mut store, &write).unwrap();
    (store, write)
}

#[test]
fn a_route_and_its_ports_have_one_owner() {
    let mut store = cluster();
    for (id, labels, ports, expected) in [
        (1, "", &[443][..], "accepted"),
        (
            2,
            "80=a.test 80.tls=internal",
            &[],
            "route a.test needs port 443, which service s1 publishes",
        ),
        (2, "80=a.test 80.tls=off", &[], "accepted"),
        (
            3,
            "",
            &[80],
            "route a.test needs port 80, which service s3 publishes",
        ),
        (1, "80=b.test 80.tls=internal", &[], "accepted"),
        (
            3,
            "81=A.test/ 81.tls=off",
            &[],
            "route a.test is in use by service s2",
        ),
        (
            3,
            "81=a.test/api 81.tls=internal",
            &[],
            "a.test has tls=off in service s2",
        ),
        (3, "81=a.test/api 81.tls=off", &[], "accepted"),
        (3, "81=a.test/api 81.tls=internal", &[], "accepted"),
        (4, "80=c.test 80.tls=secret:c", &[], "secret not found: c"),
    ] {
        let outcome = deploy(&mut store, id, labels, ports)
            .err()
            .unwrap_or_else(|| "accepted".to_owned());
        assert!(outcome.starts_with(expected), "{labels}: {outcome}");
    }
}

#[test]
fn stored_labels_that_were_never_validated_break_neither_their_service_nor_a_published_port() {
    let mut store = cluster();
    deploy(&mut store, 2, "80=a.test 80.tls=off", &[]).unwrap();
    deploy(&mut store, 1, "", &[8080]).unwrap();
    let mut stored = store.service(ServiceId(1)).unwrap().clone();
    let mut spec: serde_json::Value = serde_json::from_str(&stored.spec).unwrap();
    spec["Labels"]["shoal.http.enabled"] = "yes".into();
    spec["EndpointSpec"]["Ports"][0]["PublishedPort"] = 80.into();
    stored.spec = spec.to_string();
    let stamp = shoal_protocol::Stamp {
        epoch: 1,
        seq: 2,
        ..Default::default()
    };
    store
        .put(
            Key::Service(ServiceId(1)),
            stamp,
            NodeId(1),
            Some(&Value::Service(stored)),
        )
        .unwrap();
    assert!(findings(&store).contains("service s1 has no routes"));

    deploy(&mut store, 1, "enabled=yes", &[80]).unwrap();
    assert!(table(&store, 1).ports.is_empty());
    assert!(findings(&store).contains("port 80: service s1 publishes it"));
    deploy(&mut store, 1, "enabled=yes", &[8080]).unwrap();
    assert_eq!(table(&store, 1).ports, [80].into());
}

#[test]
fn only_ingress_nodes_open_ports_and_get_keys() {
    let (mut store, _) = with_certificate();
    let (site, id) = table(&store, 2).keys.wanted["a.test"];
    assert!(authorize_key(&store, &table(&store, 1), NodeId(2), TlsRecord::ROOT, 1).is_err());
    assert!(authorize_key(&store, &HttpTable::default(), NodeId(2), site, id).is_err());
    for (label, is_accepted, expected) in [
        ("yes", false, [true, true]),
        ("true", true, [true, false]),
        ("false", true, [false, true]),
    ] {
        let spec = json!({"Role": "manager", "Availability": "active", "Labels": {"shoal.front-door": label}});
        let version = store.node(NodeId(1)).unwrap().index;
        let write = Write::UpdateNode {
            id: NodeId(1),
            version,
            spec: spec.to_string(),
        };
        assert_eq!(apply_write(&mut store, &write).is_ok(), is_accepted);
        assert_eq!(
            [1, 2].map(|node| table(&store, node).ports.contains(&443)),
            expected
        );
        assert_eq!(
            [1, 2].map(
                |node| authorize_key(&store, &table(&store, 1), NodeId(node), site, id).is_ok()
            ),
            expected
        );
    }
}

#[test]
fn a_write_from_an_outdated_reading_is_refused() {
    let (mut store, write) = with_certificate();
    assert_eq!(
        apply_write(&mut store, &write),
        Err(WriteError::OutOfSequence.to_string())
    );
}

#[test]
fn a_reserved_name_is_never_ordered_and_keeps_the_certificate_of_its_former_issuer() {
    let (mut store, _) = with_certificate();
    deploy(&mut store, 1, "80=a.test,nas,www.example.com", &[]).unwrap();
    assert_matches!(Acme::default().next_step(&store, Time(0)), Step::Wait(_));
    assert_eq!(findings(&store).matches("or tls=internal").count(), 3);
    assert_eq!(
        (
            table(&store, 1).keys.wanted["a.test"].1,
            maintenance::plan(&store, WallTime(1))
        ),
        (2, Vec::new())
    );
    deploy(&mut store, 1, "", &[]).unwrap();
    assert_matches!(
        maintenance::plan(&store, WallTime(1))[..],
        [(_, _, maintenance::Work::Remove)]
    );
}
