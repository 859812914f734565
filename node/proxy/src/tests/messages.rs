//! What clients and backends see of each other's messages.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::fixture::{Fixture, GET, NO_CONTENT, route, soon, table};
use crate::{HEALTH_PATH, Limits, Protocol, Route, Scheme, Table};

#[tokio::test]
async fn the_path_and_host_pass_unchanged_and_headers_of_the_hop_do_not() {
    let mut fixture = Fixture::new(route(&[1]));
    let request = "GET //a/../%2e%2F?q=%20 HTTP/1.1\nHost: A.test:80\nConnection: x-hop, host, x-real-ip, upgrade\n\
                   X-Hop: 1\nUpgrade: h2c\nX-Forwarded-For: 192.0.2.6\nForwarded: for=x\nAccept: */*\n\n";
    let mut client = fixture.client(request).await;
    let (_, head, mut backend) = fixture.backend().await;
    let mut lines: Vec<_> = head.trim().lines().collect();
    lines.sort_unstable();
    let want = "GET //a/../%2e%2F?q=%20 HTTP/1.1\naccept: */*\nhost: A.test:80\nx-forwarded-for: 127.0.0.1\n\
                x-forwarded-host: A.test:80\nx-forwarded-proto: http\nx-real-ip: 127.0.0.1";
    assert_eq!(lines.join("\n"), want);
    backend.send("HTTP/1.0 204 No Content\nconnection: close, x-hop\nx-hop: 1\nkeep-alive: 5\ndate: today\n\n").await;
    assert_eq!(
        client.head().await,
        "HTTP/1.1 204 No Content\ndate: today\n\n"
    );
}

#[tokio::test]
async fn ambiguous_requests_reach_no_backend() {
    let fixture = Fixture::new(Route {
        path: "/a".into(),
        ..route(&[1])
    });
    for request in [
        "POST /a HTTP/1.1\nhost: a.test\ncontent-length: 1\ncontent-length: 2\n\nab",
        "POST /a HTTP/1.1\nhost: a.test\ncontent-length: +1\n\na",
        "POST /a HTTP/1.1\nhost: a.test\ntransfer-encoding: gzip, chunked\n\n0\n\n",
        "POST /a HTTP/1.1\nhost: a.test\ntransfer-encoding : chunked\n\n0\n\n",
        "POST /a HTTP/1.0\nhost: a.test\ntransfer-encoding: chunked\n\n0\n\n",
        "GET /a HTTP/1.1\nhost: a.test\nhost: b.test\n\n",
        "GET http://a.test/a HTTP/1.1\nhost: b.test\n\n",
        "GET /a HTTP/1.1\n\n",
        "GET /a/%2e%2e/admin HTTP/1.1\nhost: a.test\n\n",
        "CONNECT a.test:80 HTTP/1.1\nhost: a.test:80\n\n",
    ] {
        fixture.client(request).await.expect(400).await;
        assert!(fixture.accepted.is_empty(), "{request}");
    }
}

#[tokio::test]
async fn nothing_is_smuggled_behind_a_length_and_chunks() {
    let mut fixture = Fixture::new(route(&[1]));
    let both =
        "POST / HTTP/1.1\nhost: a.test\ncontent-length: 37\ntransfer-encoding: chunked\n\n0\n\n";
    let mut client = fixture.client(&format!("{both}{GET}")).await;
    let (_, head, mut backend) = fixture.backend().await;
    assert!(!head.contains("content-length"), "{head}");
    backend.until("0\n\n").await;
    backend
        .send("HTTP/1.1 204 No Content\nconnection: close\n\n")
        .await;
    client.expect(204).await;
    assert_eq!(client.rest().await + &backend.rest().await, "");
    assert!(fixture.accepted.is_empty());
}

#[tokio::test]
async fn both_bodies_stream_at_once_and_a_broken_response_does_not_look_complete() {
    let mut fixture = Fixture::new(route(&[1]));
    let request =
        "PUT / HTTP/1.1\nhost: a.test\nexpect: 100-continue\ntransfer-encoding: chunked\n\n";
    let mut client = fixture.client(request).await;
    client.expect(100).await;
    let (_, _, mut backend) = fixture.backend().await;
    backend
        .send("HTTP/1.1 200 OK\ntransfer-encoding: chunked\ncontent-length: 1\n\n")
        .await;
    client.expect(200).await;
    for _ in 0..3 {
        client.send("4\nping\n").await;
        backend.until("ping\n").await;
        backend.send("4\npong\n").await;
        client.until("pong\n").await;
    }
    drop(backend);
    assert_eq!(client.rest().await, "");
}

#[tokio::test]
async fn an_upload_that_is_reset_does_not_look_complete() {
    let mut fixture = Fixture::new(route(&[1]));
    let mut client = fixture.client("").await;
    client.send_preface().await;
    client.open_stream(1).await;
    let (_, _, mut backend) = fixture.backend().await;
    backend.until("half\n").await;
    client.reset_stream(1).await;
    assert_eq!(backend.rest().await, "");
}

#[tokio::test]
async fn an_early_refusal_reaches_a_client_that_continues_uploading() {
    let mut fixture = Fixture::new(route(&[1]));
    let mut client = fixture
        .client("PUT / HTTP/1.1\nhost: a.test\ncontent-length: 99000000\n\n")
        .await;
    let (_, _, mut backend) = fixture.backend().await;
    backend
        .send("HTTP/1.1 413 Too Large\ncontent-length: 0\nconnection: close\n\n")
        .await;
    drop(backend);
    soon(client.send(&"x".repeat(8 << 20))).await;
    client.expect(413).await;
}

#[tokio::test]
async fn an_upgraded_connection_outlives_changes_of_the_table() {
    let mut fixture = Fixture::new(route(&[1]));
    let upgrade = "connection: keep-alive, Upgrade\nupgrade: websocket\n\n";
    let mut client = fixture
        .client(&format!("GET / HTTP/1.1\nhost: a.test\n{upgrade}"))
        .await;
    let (_, head, mut backend) = fixture.backend().await;
    backend
        .send(&format!("HTTP/1.1 101 Switching Protocols\n{upgrade}hello"))
        .await;
    for head in [head, client.expect(101).await] {
        assert!(
            head.contains("connection: Upgrade\n") && head.contains("upgrade: websocket\n"),
            "{head}"
        );
    }
    client.until("hello").await;
    fixture.proxy.apply(Table::default());
    client.send("ping").await;
    backend.until("ping").await;
    backend.send("bye").await;
    drop(backend);
    assert_eq!(client.rest().await, "bye");
}

#[tokio::test]
async fn trailers_pass_both_ways_on_one_connection_to_an_h2c_backend() {
    let mut fixture = Fixture::new(Route {
        protocol: Protocol::H2c,
        ..route(&[1])
    });
    let io = TokioIo::new(fixture.client("").await.0);
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
        .await
        .unwrap();
    tokio::spawn(connection);
    tokio::spawn(async move {
        let echo = service_fn(async |request: Request<Incoming>| {
            let seen = format!(
                "{} {:?} {:?}",
                request.uri(),
                request.headers()["te"],
                request.headers()["cookie"]
            );
            Response::builder()
                .header("seen", seen)
                .body(request.into_body())
        });
        let io = TokioIo::new(fixture.accepted.recv().await.unwrap().1.0);
        hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .serve_connection(io, echo)
            .await
    });
    for _ in 0..3 {
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 5.into())]);
        let body = Full::new(Bytes::from("data"))
            .with_trailers(std::future::ready(Some(Ok(trailers.clone()))));
        let request = Request::post("http://a.test/Echo").header("te", "trailers");
        let request = request
            .header("cookie", "a=1")
            .header("cookie", "b=2")
            .body(body)
            .unwrap();
        let response = soon(sender.send_request(request)).await.unwrap();
        assert_eq!(
            response.headers()["seen"],
            r#"http://a.test/Echo "trailers" "a=1; b=2""#
        );
        let body = soon(response.collect()).await.unwrap();
        assert_eq!(body.trailers(), Some(&trailers));
        assert_eq!(body.to_bytes(), "data");
    }
}

#[tokio::test]
async fn all_but_challenges_and_health_checks_is_redirected() {
    let challenges = [("a.test".into(), "thumb".into())].into();
    let table = Table {
        challenges,
        ..table(Route {
            https: true,
            ..route(&[1])
        })
    };
    let fixture = Fixture::with(table, Scheme::Http, Limits::default());
    for (host, path, status, want) in [
        (
            "A.test:80",
            "//x?y=%2F",
            308,
            "location: https://a.test//x?y=%2F\n",
        ),
        (
            "a.test",
            "/?q=café",
            308,
            "location: https://a.test/?q=caf\u{c3}\u{a9}\n", // each byte is read as one character
        ),
        (
            "a.test",
            "/.well-known/acme-challenge/to-k_3n",
            200,
            "\n\nto-k_3n.thumb",
        ),
        (
            "a.test",
            "/.well-known/acme-challenge/%3Cb%3E",
            308,
            "location",
        ),
        (
            "b.test",
            "/.well-known/acme-challenge/token",
            404,
            "no site",
        ),
        ("192.0.2.1", HEALTH_PATH, 200, "\n\nok\n"),
    ] {
        let request = format!(
            "GET {path} HTTP/1.1\nhost: {host}\nx-forwarded-proto: https\nconnection: close\n\n"
        );
        let mut client = fixture.client(&request).await;
        let response = client.expect(status).await + &client.rest().await;
        assert!(response.contains(want), "{response}");
    }
}

#[tokio::test]
async fn only_a_trusted_proxy_names_the_client() {
    let route = Route {
        https: true,
        hsts: Some(Duration::from_secs(60)),
        ..route(&[1])
    };
    let table = Table {
        trusted_proxies: vec![("127.0.0.2".parse().unwrap(), 32)],
        proxy_protocol: true,
        ..table(route)
    };
    let mut fixture = Fixture::with(table, Scheme::Http, Limits::default());
    let request =
        "GET / HTTP/1.1\nhost: a.test\nx-forwarded-proto: https\nx-forwarded-for: 192.0.2.7\n\n";
    let mut client = fixture.client_from(2, request).await;
    let (_, head, mut backend) = fixture.backend().await;
    assert!(
        head.contains("x-forwarded-for: 192.0.2.7, 127.0.0.2\n") && head.contains("proto: https\n"),
        "{head}"
    );
    backend.send(NO_CONTENT).await;
    assert!(
        client
            .expect(204)
            .await
            .contains("strict-transport-security: max-age=60\n")
    );

    // Behind a PROXY header, the request's headers are a stranger's.
    let proxied = format!("PROXY TCP4 192.0.2.8 192.0.2.1 4711 80\n{request}");
    fixture.client_from(2, &proxied).await.expect(308).await;
    fixture.client_from(3, &proxied).await.expect(400).await;
}

#[tokio::test]
async fn metrics_last_as_long_as_their_route() {
    let fixture = Fixture::new(route(&[]));
    fixture.client(GET).await.expect(503).await;
    fixture
        .client("GET / HTTP/1.1\nhost: b.test\n\n")
        .await
        .expect(404)
        .await;
    fixture.proxy.apply(table(route(&[1])));
    let text = fixture.metrics_text();
    for line in [
        r#"shoal_http_requests_total{route="a.test",service="web",code="503"} 1"#,
        r#"shoal_http_requests_total{route="",service="",code="404"} 1"#,
        r#"shoal_http_errors_total{route="a.test",service="web",error="destination_unavailable"} 1"#,
        r#"shoal_http_response_seconds_bucket{le="+Inf",route="a.test",service="web"} 1"#,
    ] {
        assert!(text.contains(line), "{line}: {text}");
    }
    fixture.proxy.apply(Table::default());
    assert!(!fixture.metrics_text().contains("a.test"));
}

#[tokio::test]
async fn a_trusted_proxy_names_the_host_unless_that_is_ignored() {
    for (ignores_forwarded_host, host) in [(false, "other.test"), (true, "a.test")] {
        let table = Table {
            trusted_proxies: vec![([127, 0, 0, 2].into(), 32)],
            ignores_forwarded_host,
            ..table(route(&[1]))
        };
        let mut fixture = Fixture::with(table, Scheme::Http, Limits::default());
        let request = "GET / HTTP/1.1\nhost: a.test\nx-forwarded-host: other.test\nx-forwarded-prefix: /other\n\n";
        let _client = fixture.client_from(2, request).await;

        let (_, head, _backend) = fixture.backend().await;
        assert!(
            head.contains(&format!("x-forwarded-host: {host}")),
            "{head}"
        );
        assert_eq!(head.contains("/other"), !ignores_forwarded_host, "{head}");
    }
}
