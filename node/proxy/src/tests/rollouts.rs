//! Requests while two versions run.

use std::time::Duration;

use shoal_balancer::judge::SLOW_RESPONSE;
use shoal_balancer::{Role, Rollout, Scrutiny};

use super::fixture::{Fixture, GET, NO_CONTENT, POST, SHORT, route, soon, table};
use crate::{Limits, Route, Scheme, Verdict};

const NEW: u128 = 1;
const OLD: u128 = 2;

fn status(code: u16) -> String {
    format!("HTTP/1.1 {code} X\nconnection: close\ncontent-length: 0\n\n")
}

fn updating(new: Role, old: Role, scrutiny: Scrutiny) -> Route {
    let mut route = route(&[NEW, OLD]);
    route.backends[0].rollout = Rollout {
        version: 1,
        role: new,
        scrutiny,
    };
    route.backends[1].rollout.role = old;
    route
}

#[tokio::test]
async fn a_miss_is_repeated_on_the_other_version_and_the_better_response_wins() {
    for (first, second, want) in [
        (404, 200, 200),
        (500, 200, 200),
        (404, 500, 404),
        (500, 404, 500),
    ] {
        let mut fixture = Fixture::new(updating(Role::Serving, Role::Reserve, Scrutiny::None));
        let mut client = fixture.client(GET).await;

        for (want_task, code) in [(NEW, first), (OLD, second)] {
            let (task, head, mut backend) = fixture.backend().await;
            assert!(
                task == want_task && head.starts_with("GET / "),
                "{task}: {head}"
            );
            backend.send(&status(code)).await;
        }
        client.expect(want).await;
    }
}

#[tokio::test]
async fn nothing_is_repeated_if_it_has_an_effect_or_there_is_no_other_version_to_ask() {
    for (route, request) in [
        (updating(Role::Serving, Role::Reserve, Scrutiny::None), POST),
        (updating(Role::Gated, Role::Serving, Scrutiny::None), GET),
        (route(&[1, 2]), GET),
    ] {
        let mut fixture = Fixture::new(route);
        let mut client = fixture.client(request).await;
        let (_, _, mut backend) = fixture.backend().await;
        backend.send(&status(404)).await;

        client.expect(404).await;
        assert!(fixture.accepted.try_recv().is_err());
    }
}

#[tokio::test]
async fn a_slow_request_stays_with_the_new_task_until_the_timeout_of_its_route() {
    let mut route = updating(Role::Serving, Role::Reserve, Scrutiny::Delegated);
    route.timeout = Some(SLOW_RESPONSE + Duration::from_secs(1));
    let mut fixture = Fixture::new(route);

    let mut client = fixture.client(GET).await;
    let (task, _, _connection) = fixture.backend().await;
    assert_eq!(task, NEW);

    client.expect(504).await;
    assert!(fixture.accepted.try_recv().is_err(), "it was sent twice");
}

#[tokio::test]
async fn a_gated_task_gets_only_probes_until_it_passes() {
    let limits = Limits {
        probe_interval: SHORT,
        ..Limits::default()
    };
    let mut gated = updating(Role::Gated, Role::Serving, Scrutiny::Probed);
    gated.path = "/shop".into();
    let mut fixture = Fixture::with(table(gated), Scheme::Http, limits);

    let (task, head, mut probe) = fixture.backend().await;
    assert!(task == NEW && head.starts_with("GET /shop/ "), "{head}");
    assert!(head.contains("host: a.test") && head.contains("x-forwarded-proto: http"));

    let mut visitors = Vec::new();
    for _ in 0..10 {
        let client = fixture.client("GET /shop HTTP/1.1\nhost: a.test\n\n").await;
        let (task, _, backend) = fixture.backend().await;
        assert_eq!(task, OLD);
        visitors.push((client, backend));
    }

    probe.send(&status(500)).await;
    let (task, _, mut comparison) = fixture.backend().await;
    assert_eq!(task, OLD);
    comparison.send(NO_CONTENT).await;
    soon(fixture.proxy.verdicts_changed()).await;
    let cause = "GET /shop/ gets status 500, and status 204 from the old version";
    assert_eq!(
        fixture.proxy.verdicts(),
        [(NEW, Verdict::Waiting(cause.into()))]
    );

    fixture.backend().await.2.send(NO_CONTENT).await;
    soon(fixture.proxy.verdicts_changed()).await;
    assert_eq!(fixture.proxy.verdicts(), [(NEW, Verdict::Passed)]);

    fixture.proxy.apply(table(route(&[NEW])));
    assert_eq!(fixture.proxy.verdicts(), []);
}

#[tokio::test]
async fn a_task_that_mostly_answers_with_server_errors_is_reported() {
    let mut fixture = Fixture::new(route(&[1]));
    for _ in 0..3 {
        assert!(fixture.proxy.failing_tasks(Duration::ZERO).is_empty());
        let mut client = fixture.client(GET).await;
        fixture.backend().await.2.send(&status(500)).await;
        client.expect(500).await;
    }

    let failing = fixture.proxy.failing_tasks(Duration::ZERO);
    assert_eq!(failing[&1], "most responses have status 500");
}

#[tokio::test]
async fn a_check_returns_the_status_of_a_route_that_is_not_served() {
    let mut fixture = Fixture::new(route(&[]));
    let proxy = fixture.proxy.clone();
    let checked = tokio::spawn(async move { proxy.check(route(&[1])).await });
    fixture.backend().await.2.send(&status(500)).await;

    assert_eq!(soon(checked).await.unwrap(), Ok(500));
    assert!(fixture.proxy.check(route(&[])).await.is_err());
}

#[tokio::test]
async fn a_check_follows_redirects_within_its_route() {
    for (header, requests, want) in [
        ("location: /shop/login?next=1", 2, 500),
        ("location: http://a.test/shop/login?next=1", 2, 500),
        ("location: /shop/", 8, 508),
        ("location: /shop/\nset-cookie: a=b", 1, 302),
        ("location: /other", 1, 302),
        ("location: https://sso.test/shop/", 1, 302),
    ] {
        let mut fixture = Fixture::new(route(&[]));
        let shop = Route {
            path: "/shop".into(),
            strip_prefix: true,
            ..route(&[1])
        };
        let proxy = fixture.proxy.clone();
        let checked = tokio::spawn(async move { proxy.check(shop).await });

        for _ in 0..requests {
            let (_, head, mut backend) = fixture.backend().await;
            if head.starts_with("GET /login?next=1 ") {
                backend.send(&status(500)).await;
            } else {
                backend
                    .send(&format!("HTTP/1.1 302 X\n{header}\ncontent-length: 0\n\n"))
                    .await;
            }
        }
        assert_eq!(soon(checked).await.unwrap(), Ok(want), "{header}");
    }
}
