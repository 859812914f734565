//! The options of a route, and what the proxy answers about itself.

use std::sync::Arc;

use tokio_rustls::TlsAcceptor;

use super::fixture::{Fixture, GET, NO_CONTENT, Wire, route, soon, table};
use crate::{HEALTH_PATH, Protocol, Route};

#[tokio::test]
async fn a_cookie_leads_to_its_task_or_is_replaced() {
    for (cookie, tasks, task, is_set) in [
        ("2", &[1, 2, 3][..], 2, false),
        ("2", &[3], 3, true),
        ("é", &[1], 1, true),
    ] {
        let mut fixture = Fixture::new(Route {
            sticky: true,
            ..route(tasks)
        });
        let request =
            format!("GET / HTTP/1.1\nhost: a.test\ncookie: a=ü; shoal-affinity={cookie}\n\n");
        let set = format!("set-cookie: shoal-affinity={task}; Path=/; HttpOnly; SameSite=Lax\n");

        for _ in 0..10 {
            let mut client = fixture.client(&request).await;
            let (chosen, _, mut backend) = fixture.backend().await;
            backend
                .send("HTTP/1.1 204 No Content\nconnection: close\n\n")
                .await;
            assert_eq!(
                (chosen, client.expect(204).await.contains(&set)),
                (task, is_set)
            );
        }
    }
}

#[tokio::test]
async fn another_name_reaches_the_canonical_one_in_one_redirect() {
    for (https, scheme) in [(true, "https"), (false, "http")] {
        let fixture = Fixture::new(Route {
            https,
            canonical: Some("b.test".into()),
            ..route(&[1])
        });
        let head = fixture
            .client("GET /x?y HTTP/1.1\nhost: a.test\n\n")
            .await
            .expect(308)
            .await;
        assert!(
            head.contains(&format!("location: {scheme}://b.test/x?y\n")),
            "{head}"
        );
    }
}

#[tokio::test]
async fn a_prefix_is_stripped_and_named() {
    for (target, want) in [
        ("/api", "/"),
        ("/api?a", "/?a"),
        ("/api/api/%2F?a", "/api/%2F?a"),
        ("/api//b", "//b"),
    ] {
        let mut fixture = Fixture::new(Route {
            path: "/api".into(),
            strip_prefix: true,
            ..route(&[1])
        });
        let _client = fixture
            .client(&format!(
                "GET {target} HTTP/1.1\nhost: a.test\nx-forwarded-prefix: /x\n\n"
            ))
            .await;
        let (_, head, _) = fixture.backend().await;
        assert!(
            head.starts_with(&format!("GET {want} "))
                && head.contains("x-forwarded-prefix: /api\n"),
            "{head}"
        );
    }
}

#[tokio::test]
async fn a_backend_with_tls_gets_the_name_and_may_have_any_certificate() {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(shoal_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.into()], made.signing_key.into())
        .unwrap();
    let mut fixture = Fixture::new(Route {
        protocol: Protocol::Https,
        ..route(&[1])
    });
    let mut client = fixture.client(GET).await;

    let (_, wire) = soon(fixture.accepted.recv()).await.unwrap();
    let stream = TlsAcceptor::from(Arc::new(config))
        .accept(wire.0)
        .await
        .unwrap();
    assert_eq!(stream.get_ref().1.server_name(), Some("a.test"));
    let mut backend = Wire(Box::new(stream));
    backend.head().await;
    backend.send(NO_CONTENT).await;
    client.expect(204).await;
}

#[tokio::test]
async fn the_health_path_fails_for_what_is_cut_off_and_during_a_shutdown() {
    let fixture = Fixture::new(route(&[]));
    let expect = async |host, status| {
        fixture
            .client(&format!("GET {HEALTH_PATH} HTTP/1.1\nhost: {host}\n\n"))
            .await
            .expect(status)
            .await
    };
    expect("192.0.2.1", 200).await;

    let mut table = table(Route {
        cut_off: true,
        ..route(&[])
    });
    table.routes.push(Route {
        host: "b.test".into(),
        ..route(&[1])
    });
    table.cut_off = true;
    fixture.proxy.apply(table);
    for (host, status) in [("a.test", 503), ("192.0.2.1", 503), ("b.test", 200)] {
        expect(host, status).await;
    }

    fixture.proxy.announce_shutdown();
    expect("b.test", 503).await;
}

#[tokio::test]
async fn requests_for_the_proxy_itself_go_no_further() {
    let mut fixture = Fixture::new(route(&[1]));
    let request = |line, hops| {
        format!("{line} HTTP/1.1\nhost: a.test\nte: trailers\nmax-forwards: {hops}\n\n")
    };
    for (line, hops, status) in [
        ("OPTIONS *", 5, 200),
        ("OPTIONS /", 0, 200),
        ("TRACE /", 0, 405),
    ] {
        fixture
            .client(&request(line, hops))
            .await
            .expect(status)
            .await;
    }

    let _client = fixture.client(&request("OPTIONS /", 5)).await;
    let (_, head, _) = fixture.backend().await;
    assert!(
        head.contains("max-forwards: 4\n") && head.contains("connection: TE\n"),
        "{head}"
    );
}

#[tokio::test]
async fn an_event_stream_ends_when_the_daemon_of_its_backend_restarts() {
    let mut fixture = Fixture::new(route(&[1]));
    let mut client = fixture.client("GET / HTTP/1.1\nhost: a.test\n\n").await;
    let (_, _, mut backend) = fixture.backend().await;
    backend
        .send("HTTP/1.1 200 OK\ncontent-type: text/event-stream\n\ndata: 1")
        .await;
    client.until("data: 1").await;

    let mut table = table(route(&[]));
    table.restarting.insert(1);
    fixture.proxy.apply(table);
    client.until("0\n\n").await;
    assert_eq!(backend.rest().await, "");
}
