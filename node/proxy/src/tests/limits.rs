//! Clients that are slow or greedy.

use super::fixture::{Fixture, GET, NO_CONTENT, SHORT, route, table};
use crate::{Limits, Route, Scheme};

fn limited(limits: Limits) -> Fixture {
    Fixture::with(table(route(&[1])), Scheme::Http, limits)
}

#[tokio::test]
async fn a_connection_without_a_whole_request_is_closed() {
    let limits = Limits {
        header_timeout: SHORT,
        ..Limits::default()
    };
    for (scheme, beginning) in [
        (Scheme::Http, ""),
        (Scheme::Http, "GET / HTTP/1.1\nhost: a.test\n"),
        (Scheme::Http, "PRI * HTTP/2.0\n\nSM\n\n"),
        (Scheme::Https, "\x16\x03\x01"),
    ] {
        let fixture = Fixture::with(table(route(&[1])), scheme, limits);
        fixture.client(beginning).await.rest().await;
        assert_eq!(fixture.metrics.connections.get(), 0, "{beginning}");
    }
}

#[tokio::test]
async fn a_kept_connection_times_out_but_not_during_a_request() {
    let mut fixture = limited(Limits {
        keep_alive_timeout: SHORT,
        ..Limits::default()
    });
    let mut busy = fixture.client(GET).await;
    let (_, _, mut backend) = fixture.backend().await;
    let mut slow = fixture
        .client("HEAD / HTTP/1.1\nhost: b.test\n\nGET / HT")
        .await;
    slow.expect(404).await;
    assert_eq!(slow.rest().await, "");
    backend.send(NO_CONTENT).await;
    busy.expect(204).await;
    assert_eq!(busy.rest().await, "");
}

#[tokio::test]
async fn a_silent_stream_is_closed_on_both_sides() {
    let mut fixture = limited(Limits {
        idle_timeout: 10 * SHORT,
        keep_alive_timeout: SHORT,
        ..Limits::default()
    });
    let mut client = fixture.client(GET).await;
    let (_, _, mut backend) = fixture.backend().await;
    backend
        .send("HTTP/1.1 200 OK\ntransfer-encoding: chunked\n\n")
        .await;
    client.expect(200).await;
    assert_eq!(client.rest().await + &backend.rest().await, "");
}

#[tokio::test]
async fn a_large_head_is_refused() {
    let fixture = Fixture::new(route(&[1]));
    let request = format!(
        "GET / HTTP/1.1\nhost: a.test\ncookie: {}\n\n",
        "x".repeat(64 << 10)
    );
    fixture.client(&request).await.expect(431).await;
}

#[tokio::test]
async fn a_client_that_fills_the_table_makes_room_for_another() {
    let mut fixture = limited(Limits {
        connections: 2,
        ..Limits::default()
    });
    let mut oldest = fixture.client("GET").await;
    let _second = fixture.client("GET").await;
    let _other = fixture.client_from(2, GET).await;
    assert!(fixture.backend().await.1.contains("127.0.0.2"));
    oldest.rest().await;
    assert_eq!(fixture.metrics.connections_dropped.get(), 1);
}

#[tokio::test]
async fn a_request_beyond_the_share_is_refused_until_another_ends() {
    let mut fixture = limited(Limits {
        requests: 8,
        ..Limits::default()
    });
    let mut client = fixture.client(GET).await;
    let (_, _, mut backend) = fixture.backend().await;
    fixture.client(GET).await.expect(429).await;
    backend.send(NO_CONTENT).await;
    client.expect(204).await;
    client.send(GET).await;
    assert!(backend.head().await.starts_with("GET"));
}

#[tokio::test]
async fn too_many_resets_close_the_connection() {
    let mut fixture = limited(Limits {
        resets_per_second: 1,
        ..Limits::default()
    });
    let mut client = fixture.client("").await;
    client.send_preface().await;
    let mut backends = Vec::new();
    for stream in (1..20).step_by(2) {
        client.open_stream(stream).await;
        backends.push(fixture.backend().await);
    }
    for stream in (1..20).step_by(2) {
        client.reset_stream(stream).await;
    }
    client.rest().await;
    assert_eq!(fixture.metrics.connections_dropped.get(), 1);
}

#[tokio::test]
async fn too_many_handshakes_are_refused_before_they_cost_anything() {
    let limits = Limits {
        handshakes_per_second: 1,
        header_timeout: SHORT,
        ..Limits::default()
    };
    let fixture = Fixture::with(table(route(&[1])), Scheme::Https, limits);
    for _ in 0..20 {
        fixture.client("no TLS").await.rest().await;
    }
    let begun = fixture.metrics.handshakes_failed.get();
    assert!((4..10).contains(&begun), "{begun}");
    assert_eq!(fixture.metrics.connections_dropped.get(), 20 - begun);
}

#[tokio::test]
async fn a_service_with_its_share_of_requests_leaves_room_for_another() {
    let mut table = table(route(&[1]));
    table.routes.push(Route {
        host: "b.test".into(),
        service: "other".into(),
        ..route(&[2])
    });
    let mut fixture = Fixture::with(
        table,
        Scheme::Http,
        Limits {
            requests: 32,
            ..Limits::default()
        },
    );

    // Two visitors may share a bucket by chance, and the second then gets 429.
    let mut held = Vec::new();
    let mut visitors = 1..=u8::MAX;
    for (host, want) in [("a.test", 28), ("b.test", 31)] {
        for visitor in &mut visitors {
            let mut client = fixture
                .client_from(visitor, &GET.replace("a.test", host))
                .await;
            tokio::select! {
                backend = fixture.backend() => held.push((client, backend)),
                head = client.head() => if head.contains("error=connection_limit_reached") {
                    break;
                }
            }
        }
        assert_eq!(held.len(), want);
    }
}

#[tokio::test]
async fn an_upload_without_budget_moves_in_small_chunks() {
    let mut fixture = Fixture::new(route(&[1]));
    let mut client = fixture
        .client("POST / HTTP/1.1\nhost: a.test\ntransfer-encoding: chunked\n\n")
        .await;
    let length = 256 << 10;
    let body = format!("{length:x}\n{}\n0\n\n", "x".repeat(length));
    let (_, _, mut backend) = fixture.backend().await;

    // Each chunk that the proxy has read arrives as one chunk of the encoding.
    let ((), received) = tokio::join!(client.send(&body), backend.until("\n0\n\n"));
    let chunks = Vec::from_iter(received.lines().filter(|line| line.starts_with('x')));
    assert_eq!(chunks.concat().len(), length);
    assert!(chunks.iter().all(|chunk| chunk.len() < 16 << 10));
}

#[tokio::test]
async fn the_uploads_of_an_http2_connection_pay_for_its_window_together() {
    let mut fixture = limited(Limits {
        requests: 128,
        ..Limits::default()
    });
    let (mut clients, mut backends) = (Vec::new(), Vec::new());

    // Each connection counts as eight requests, two streams and six for the window, of the 112 that a service may have.
    for visitor in 1..=14 {
        let mut client = fixture.client_from(visitor, "").await;
        client.send_preface().await;
        for stream in [1, 3] {
            client.open_stream(stream).await;
            backends.push(fixture.backend().await);
        }
        clients.push(client);
    }

    let mut client = fixture.client_from(15, "").await;
    client.send_preface().await;
    client.open_stream(1).await;
    client.until("this site has too many requests").await;
}
