//! Certificates, and the names that a connection may ask for.

use std::assert_matches;
use std::io;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsConnector;

use super::fixture::{Fixture, GET, NO_CONTENT, Wire, route};
use crate::{Limits, Route, Scheme, Table};

/// Returns a table with new certificates: one for `a.test` and `*.a.test`, and one for `b.test`.
fn sites() -> Table {
    let mut table = Table::default();
    for hosts in [
        vec!["a.test".to_owned(), "*.a.test".to_owned()],
        vec!["b.test".to_owned()],
    ] {
        let made = rcgen::generate_simple_self_signed(hosts.clone()).unwrap();
        let key = made.signing_key.serialize_der().try_into().unwrap();
        let key = Arc::new(
            CertifiedKey::from_der(vec![made.cert.der().clone()], key, &shoal_tls::provider())
                .unwrap(),
        );
        for host in hosts {
            table.certificates.insert(host.clone(), key.clone());
            table.routes.push(Route {
                host,
                https: true,
                ..route(&[1])
            });
        }
    }
    table
}

/// Returns a client that trusts only the certificate that `table` has for `a.test`.
fn connector(table: &Table) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots
        .add(table.certificates["a.test"].cert[0].clone())
        .unwrap();
    let config = shoal_tls::client_builder()
        .with_root_certificates(roots)
        .with_no_client_auth();
    TlsConnector::from(Arc::new(config))
}

async fn handshake(wire: Wire, table: &Table, name: &'static str) -> io::Result<Wire> {
    let stream = connector(table).connect(name.try_into().unwrap(), wire.0);
    Ok(Wire(Box::new(stream.await?)))
}

#[tokio::test]
async fn the_key_exchange_is_post_quantum() {
    let table = sites();
    let fixture = Fixture::with(table.clone(), Scheme::Https, Limits::default());
    let wire = fixture.client("").await;

    let stream = connector(&table).connect("a.test".try_into().unwrap(), wire.0);
    let stream = stream.await.unwrap();

    let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), rustls::NamedGroup::X25519MLKEM768);
}

#[tokio::test]
async fn an_unknown_name_gets_no_certificate() {
    let table = sites();
    let fixture = Fixture::with(table.clone(), Scheme::Https, Limits::default());
    for name in ["c.test", "x.y.a.test", "127.0.0.1"] {
        let error = handshake(fixture.client("").await, &table, name)
            .await
            .err()
            .unwrap();
        assert_matches!(
            shoal_tls::find_error(&error),
            Some(rustls::Error::AlertReceived(_)),
            "{name}: {error}"
        );
    }
}

#[tokio::test]
async fn a_connection_serves_the_names_of_its_certificate_also_after_a_renewal() {
    let old = sites();
    let mut fixture = Fixture::with(old.clone(), Scheme::Https, Limits::default());
    let mut client = handshake(fixture.client("").await, &old, "www.a.test")
        .await
        .unwrap();
    let renewed = sites();
    fixture.proxy.apply(renewed.clone());
    assert!(
        handshake(fixture.client("").await, &renewed, "a.test")
            .await
            .is_ok()
    );
    for host in ["b.test", "c.test"] {
        client
            .send(&format!("HEAD / HTTP/1.1\nhost: {host}\n\n"))
            .await;
        client.expect(421).await;
    }
    client.send(GET).await;
    let (_, head, mut backend) = fixture.backend().await;
    assert!(head.contains("x-forwarded-proto: https\n"), "{head}");
    backend.send(NO_CONTENT).await;
    assert!(
        !client
            .expect(204)
            .await
            .contains("strict-transport-security")
    );
}

#[tokio::test]
async fn a_proxy_header_may_precede_the_handshake() {
    let table = Table {
        trusted_proxies: vec![("127.0.0.1".parse().unwrap(), 32)],
        proxy_protocol: true,
        ..sites()
    };
    let mut fixture = Fixture::with(table.clone(), Scheme::Https, Limits::default());
    let wire = fixture
        .client("PROXY TCP6 2001:db8::7 2001:db8::1 4711 443\n")
        .await;
    let mut client = handshake(wire, &table, "a.test").await.unwrap();
    client.send(GET).await;
    assert!(
        fixture
            .backend()
            .await
            .1
            .contains("x-forwarded-for: 2001:db8::7\n")
    );
}
