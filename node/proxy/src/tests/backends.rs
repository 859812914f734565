//! Backends that come, go and fail.

use std::io::ErrorKind;
use std::time::Duration;

use super::fixture::{Fixture, GET, NO_CONTENT, POST, REFUSING, SHORT, SILENT, route, soon, table};
use crate::{HEALTH_PATH, Limits, Route, Scheme};

#[tokio::test]
async fn a_connection_is_reused_after_any_kind_of_response() {
    let mut fixture = Fixture::new(route(&[1]));
    let mut client = fixture.client("HEAD / HTTP/1.1\nhost: a.test\n\n").await;
    let (_, _, mut backend) = fixture.backend().await;
    backend.send("HTTP/1.1 200 OK\ncontent-length: 7\n\n").await;
    assert!(client.expect(200).await.contains("content-length: 7\n"));
    for (response, end) in [
        ("HTTP/1.1 200 OK\ncontent-length: 3\n\nend", "\n\nend"),
        (
            "HTTP/1.1 200 OK\ntransfer-encoding: chunked\n\n3\nend\n0\n\n",
            "end\n0\n\n",
        ),
        ("HTTP/1.1 304 Not Modified\ncontent-length: 7\n\n", "\n\n"),
        (NO_CONTENT, "\n\n"),
    ] {
        fixture.proxy.apply(table(route(&[1])));
        client.send(GET).await;
        backend.head().await;
        backend.send(response).await;
        client.until(end).await;
    }
    assert!(fixture.accepted.is_empty());
}

#[tokio::test]
async fn a_backend_that_leaves_finishes_its_requests_and_keeps_no_connection() {
    let mut fixture = Fixture::new(route(&[1]));
    let mut first = fixture.client(GET).await;
    let (_, _, mut busy) = fixture.backend().await;
    let mut second = fixture.client(GET).await;
    let (_, _, mut idle) = fixture.backend().await;
    idle.send(NO_CONTENT).await;
    second.expect(204).await;

    fixture.proxy.apply(table(route(&[2])));
    assert_eq!(idle.rest().await, "");
    busy.send(NO_CONTENT).await;
    first.expect(204).await;
    first.send(GET).await;
    assert_eq!(fixture.backend().await.0, 2);
    assert_eq!(busy.rest().await, "");
}

#[tokio::test]
async fn any_request_goes_past_backends_that_take_no_connection() {
    let mut route = route(&[REFUSING, SILENT, 1]);
    route.backends[2].suspect = true;
    let mut fixture = Fixture::new(route);
    let _client = fixture.client(POST).await;
    let (task, _, mut backend) = fixture.backend().await;
    assert_eq!((task, &*backend.until("data").await), (1, "data"));
}

#[tokio::test]
async fn a_request_that_was_sent_is_repeated_once_if_it_is_safe_and_has_no_body() {
    for (request, attempts) in [
        (GET, 2),
        (POST, 1),
        ("DELETE / HTTP/1.1\nhost: a.test\n\n", 1),
        ("GET / HTTP/1.1\nhost: a.test\ncontent-length: 1\n\nx", 1),
    ] {
        let mut fixture = Fixture::new(route(&[1, 2, 3]));
        let mut client = fixture.client(request).await;
        let (first_task, first_head, _) = fixture.backend().await;
        if attempts == 2 {
            let (task, head, _) = fixture.backend().await;
            assert!(task == first_task && head == first_head);
        }
        assert!(
            client
                .expect(502)
                .await
                .contains("error=connection_terminated")
        );
        assert!(fixture.accepted.is_empty(), "{request}");
    }
}

#[tokio::test]
async fn a_request_that_may_have_ended_its_task_goes_to_no_other() {
    let mut fixture = Fixture::new(route(&[1, 2]));
    let mut client = fixture.client(GET).await;
    let (task, _, backend) = fixture.backend().await;
    fixture
        .gone
        .lock()
        .insert(task, ErrorKind::ConnectionRefused);
    fixture.proxy.apply(table(route(&[3 - task])));
    drop(backend);

    client.expect(502).await;
    assert!(fixture.accepted.is_empty());
}

#[tokio::test]
async fn a_request_leaves_a_task_that_was_stopped_or_whose_node_is_gone() {
    for (is_stopped, error) in [
        (true, ErrorKind::ConnectionRefused),
        (false, ErrorKind::HostUnreachable),
    ] {
        let mut fixture = Fixture::new(route(&[1, 2]));
        let mut client = fixture.client(GET).await;
        let (task, _, backend) = fixture.backend().await;
        fixture.gone.lock().insert(task, error);
        if is_stopped {
            let mut table = table(route(&[3 - task]));
            table.stopping.insert(task);
            fixture.proxy.apply(table);
        }
        drop(backend);

        let (other, _, mut backend) = fixture.backend().await;
        assert_eq!(other, 3 - task);
        backend.send(NO_CONTENT).await;
        client.expect(204).await;
    }
}

#[tokio::test]
async fn only_a_safe_request_leaves_a_node_that_becomes_suspect() {
    let mut fixture = Fixture::new(route(&[1]));
    let mut get = fixture.client(GET).await;
    let _silent = fixture.backend().await;
    let mut post = fixture.client(POST).await;
    let (_, _, mut late) = fixture.backend().await;
    let mut route = route(&[1, 2]);
    route.backends[0].suspect = true;
    fixture.proxy.apply(table(route));

    let (task, head, mut other) = fixture.backend().await;
    assert!(task == 2 && head.starts_with("GET"));
    other.send(NO_CONTENT).await;
    get.expect(204).await;
    late.send(NO_CONTENT).await;
    post.expect(204).await;
}

#[tokio::test]
async fn a_request_waits_for_an_expected_backend() {
    let mut fixture = Fixture::new(Route {
        expects_backends: true,
        ..route(&[])
    });
    // The second request has been read once the first is answered.
    let mut client = fixture
        .client(&format!("HEAD {HEALTH_PATH} HTTP/1.1\n\n{POST}"))
        .await;
    client.expect(200).await;
    fixture.proxy.apply(table(route(&[1])));
    let (_, _, mut backend) = fixture.backend().await;
    backend.send(NO_CONTENT).await;
    client.expect(204).await;
}

#[tokio::test]
async fn errors_name_their_cause_and_nothing_of_the_cluster() {
    let limits = Limits {
        connect_timeout: 4 * SHORT,
        queue_timeout: 4 * SHORT,
        ..Limits::default()
    };
    let impatient = || Route {
        timeout: Some(SHORT),
        ..route(&[1])
    };
    for (route, request, status, kind) in [
        (route(&[]), GET, 503, "destination_unavailable"),
        (
            Route {
                expects_backends: true,
                ..route(&[])
            },
            GET,
            503,
            "destination_unavailable",
        ),
        (route(&[REFUSING]), GET, 502, "connection_refused"),
        (route(&[SILENT]), GET, 504, "connection_timeout"),
        (impatient(), POST, 504, "http_response_timeout"),
        (
            impatient(),
            POST.trim_end_matches("ta"),
            408,
            "http_request_error",
        ),
    ] {
        let fixture = Fixture::with(table(route), Scheme::Http, limits);
        let mut client = fixture.client(request).await;
        let response = client.expect(status).await + &client.until("\n").await;
        assert!(
            response.contains(&format!("proxy-status: shoal; error={kind}\n")),
            "{response}"
        );
        assert!(
            !response.contains("web") && !response.contains("192.0.2"),
            "{response}"
        );
    }
}

#[tokio::test]
async fn invalid_responses_are_not_passed_on() {
    let mut fixture = Fixture::new(route(&[1]));
    for response in [
        "SSH-2.0-OpenSSH\n",
        "HTTP/1.1 200 OK\ncontent-length: 1\ncontent-length: 2\n\nab",
        "HTTP/1.1 200 OK\ntransfer-encoding: gzip\n\n",
        "HTTP/1.1 101 Switching Protocols\nconnection: upgrade\nupgrade: h2c\n\n",
    ] {
        let mut client = fixture.client(POST).await;
        let (_, _, mut backend) = fixture.backend().await;
        backend.send(response).await;
        assert!(
            client
                .expect(502)
                .await
                .contains("error=http_protocol_error"),
            "{response}"
        );
    }
}

#[tokio::test]
async fn a_client_that_leaves_frees_its_backend() {
    let mut fixture = Fixture::new(route(&[1]));
    let client = fixture.client(GET).await;
    let (_, _, mut backend) = fixture.backend().await;
    drop(client);
    assert_eq!(backend.rest().await, "");
    assert!(fixture.metrics_text().contains(r#"code="499"} 1"#));
}

#[tokio::test]
async fn a_closed_listener_finishes_its_requests() {
    let mut fixture = Fixture::new(route(&[1]));
    let mut client = fixture.client(GET).await;
    let (_, _, mut backend) = fixture.backend().await;
    fixture.listener.abort();
    assert!(fixture.listener.await.is_err());
    backend.send(NO_CONTENT).await;
    client.expect(204).await;
    assert_eq!(client.rest().await, "");
}

#[tokio::test]
async fn a_hung_backend_gets_no_request_until_it_answers_a_probe() {
    let limits = Limits {
        probe_interval: SHORT,
        ..Limits::default()
    };
    let mut fixture = Fixture::with(table(route(&[1, 2])), Scheme::Http, limits);
    let proxy = fixture.proxy.clone();
    let failing = async |tasks: &[u128]| {
        while !proxy.failing_tasks(Duration::ZERO).keys().eq(tasks) {
            tokio::time::sleep(SHORT).await;
        }
    };

    let impatient = fixture.client(GET).await;
    let (hung, _, _silent) = fixture.backend().await;
    drop(impatient);
    let (probed, head, mut probe) = fixture.backend().await;
    assert!(probed == hung && head.starts_with("OPTIONS / "), "{head}");
    soon(failing(&[hung])).await;

    let mut held = Vec::new();
    for _ in 0..10 {
        let client = fixture.client(GET).await;
        let (task, _, backend) = fixture.backend().await;
        assert_ne!(task, hung);
        held.push((client, backend));
    }

    probe.send("HTTP/1.1 501 Not Implemented\n\n").await;
    soon(failing(&[])).await;
    let _client = fixture.client(GET).await;
    assert_eq!(fixture.backend().await.0, hung);
}

#[tokio::test]
async fn a_refusal_with_many_fields_is_passed_on_although_the_upload_breaks() {
    for (expect, body) in [
        ("expect: 100-continue\n", String::new()),
        ("", "x".repeat(100_000)),
    ] {
        let mut fixture = Fixture::new(route(&[1]));
        let mut client = fixture
            .client(&format!(
                "PUT / HTTP/1.1\nhost: a.test\n{expect}content-length: 999999\n\n{body}"
            ))
            .await;
        let (_, head, mut backend) = fixture.backend().await;
        assert!(head.contains(expect));

        let cookies = "set-cookie: a=b\n".repeat(300);
        backend
            .send(&format!(
                "HTTP/1.1 413 Too Large\n{cookies}content-length: 0\n\n"
            ))
            .await;
        drop(backend);
        assert!(client.expect(413).await.contains(&cookies));
    }
}
