//! Tests of per-caller limits, read-only sockets, peers' access to logs, and the audit log.

use std::assert_matches;
use std::pin::Pin;

use axum::Router;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use shoal_containers::log_capture::LogCapture;
use shoal_semaphore::Limits;

use super::*;
use crate::REQUEST_LIMITS;
use crate::server::caller::{Caller, FromPeer, Identity};

/// A node that has no task.
const IDLE: NodeId = NodeId(3);

fn api(fake: FakeBackend) -> Router {
    router(Arc::new(fake), Arc::new(Metrics::new(Registry::default())))
}

fn unix_caller(uid: u32, read_only: bool) -> Caller {
    Caller {
        identity: Identity::UnixProcess { uid, pid: 77 },
        read_only,
    }
}

/// Sends a request as `from`: a [`Caller`] or a [`FromPeer`].
async fn send(
    router: &Router,
    from: impl Clone + Send + Sync + 'static,
    (method, path): (Method, &str),
    body: Body,
) -> Response {
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .body(body)
        .unwrap();
    request.extensions_mut().insert(from);
    TowerToHyperService::new(router.clone())
        .call(request)
        .await
        .unwrap()
}

async fn get(
    router: &Router,
    from: impl Clone + Send + Sync + 'static,
    path: &str,
) -> (StatusCode, String) {
    let (parts, body) = send(router, from, (Method::GET, path), Body::empty())
        .await
        .into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    (parts.status, String::from_utf8_lossy(&body).into_owned())
}

/// Sends requests whose bodies do not arrive until one is refused. Returns those that are in progress.
async fn take_all<'a, F>(
    router: &'a Router,
    from: F,
) -> Vec<Pin<Box<dyn Future<Output = Response> + 'a>>>
where
    F: Clone + Send + Sync + 'static,
{
    let mut held: Vec<Pin<Box<dyn Future<Output = Response>>>> = Vec::new();
    loop {
        let body = Body::from_stream(stream::pending::<io::Result<Bytes>>());
        let mut call = Box::pin(send(
            router,
            from.clone(),
            (Method::POST, "/services/create"),
            body,
        ));
        match futures::poll!(&mut call) {
            std::task::Poll::Pending => held.push(call),
            std::task::Poll::Ready(response) => {
                assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
                return held;
            }
        }
    }
}

#[tokio::test]
async fn a_caller_at_its_request_limit_does_not_starve_others() {
    let Limits {
        total,
        per_source: each,
        local_reserve: own,
    } = REQUEST_LIMITS;
    let router = api(FakeBackend::new());
    let of_node = take_all(&router, FromPeer(OTHER, Role::Manager)).await;
    assert_eq!(of_node.len(), each);
    assert_eq!(
        get(&router, FromPeer(IDLE, Role::Worker), "/services")
            .await
            .0,
        StatusCode::OK
    );
    drop(of_node);
    let of_user = take_all(&router, unix_caller(0, false)).await;
    assert_eq!(of_user.len(), total - own);
    assert_eq!(
        get(&router, unix_caller(1000, false), "/services").await.0,
        StatusCode::OK
    );
}

#[tokio::test]
async fn a_peer_with_many_network_checks_does_not_starve_others() {
    let router = api(FakeBackend::new());
    let endless = || {
        get(
            &router,
            FromPeer(OTHER, Role::Worker),
            "/shoal/networks/check?service=silent",
        )
    };
    let mut greedy: Vec<_> = (0..20).map(|_| Box::pin(endless())).collect();
    for check in &mut greedy {
        assert!(futures::poll!(check).is_pending());
    }
    let of_other = std::pin::pin!(get(
        &router,
        FromPeer(IDLE, Role::Worker),
        "/shoal/networks/check"
    ));
    assert_matches!(
        futures::poll!(of_other),
        std::task::Poll::Ready((StatusCode::OK, _))
    );
}

#[tokio::test]
async fn only_the_node_of_a_task_may_ask_for_its_image() {
    let router = api(FakeBackend::new());
    let path = format!("/tasks/{}/image?image=lab/web:1", TaskId(10_000_002)); // on the other node, with an image that was not built
    assert_eq!(
        get(&router, FromPeer(OTHER, Role::Worker), &path).await.0,
        StatusCode::BAD_REQUEST
    );
    assert_eq!(
        get(&router, FromPeer(IDLE, Role::Worker), &path).await.0,
        StatusCode::FORBIDDEN
    );
    assert_eq!(
        get(&router, unix_caller(1000, true), &path).await.0,
        StatusCode::FORBIDDEN
    );
}

#[tokio::test]
async fn a_read_only_socket_shows_the_cluster_and_changes_nothing() {
    let router = api(FakeBackend::new());
    let reader = unix_caller(1000, true);
    for (client, paths) in [
        (
            "Traefik",
            &[
                "/_ping",
                "/version",
                "/v1.24/services",
                "/tasks?filters={}",
                "/networks",
                "/containers/json",
            ][..],
        ),
        (
            "Prometheus",
            &["/nodes", "/services", "/tasks", "/networks", "/metrics"],
        ),
        (
            "docker service ls, ps, inspect",
            &[
                "/info",
                "/services?status=true",
                "/services/web",
                "/tasks",
                "/nodes/n1",
            ],
        ),
        (
            "docker service logs",
            &["/v1.41/services/web/logs?stdout=1", "/nodes/n1"],
        ),
        (
            "Portainer",
            &[
                "/secrets",
                "/configs",
                "/swarm",
                "/images/json",
                "/volumes",
                "/system/df",
                "/shoal/status",
            ],
        ),
    ] {
        for path in paths {
            let (status, body) = get(&router, reader.clone(), path).await;
            assert!(
                status != StatusCode::FORBIDDEN && status != StatusCode::NOT_FOUND,
                "{client}: {path}: {body}"
            );
        }
    }
    for (method, path) in [
        (Method::POST, "/services/create"),
        (Method::POST, "/v1.41/services/web/update"),
        (Method::DELETE, "/services/web"),
        (Method::POST, "/containers/a/exec"),
        (Method::POST, "/tasks/web.1/exec"),
        (Method::POST, "/shoal/backup"),
        (Method::POST, "/swarm/leave"),
        (Method::PUT, "/containers/a/archive"),
        (Method::GET, "/containers/a/archive"),
        (Method::GET, "/containers/a/attach/ws"),
        (Method::GET, "/containers/a/export"),
        (Method::GET, "/exec/a/json"),
        (Method::GET, "/tasks/web.1/exec/a/json"),
        (Method::GET, "/images/get"),
        (Method::GET, "/images/a/b/get"),
        (Method::GET, "/shoal/volumes/db/archive"),
        (Method::GET, "/swarm/unlockkey"),
        (Method::GET, "/v1.41/swarm/unlockkey"),
        (Method::GET, "/distribution/a/json"),
        (Method::GET, "/nosuch"),
    ] {
        let response = send(
            &router,
            reader.clone(),
            (method.clone(), path),
            Body::empty(),
        )
        .await;
        assert_eq!(response.status(), StatusCode::FORBIDDEN, "{method} {path}");
        let reason = crate::read_error_message(response).await;
        assert!(
            reason.contains("this socket only reads"),
            "{method} {path}: {reason}"
        );
    }
}

#[tokio::test]
async fn a_read_only_socket_hides_join_tokens() {
    let router = api(FakeBackend::new());
    for (read_only, want) in [(false, true), (true, false)] {
        let (status, body) = get(&router, unix_caller(0, read_only), "/swarm").await;
        assert_eq!(
            (status, body.contains("JoinTokens")),
            (StatusCode::OK, want),
            "{body}"
        );
    }
}

/// Guards against CVE-2026-115539: a manager lends a worker its rights.
#[tokio::test]
async fn a_worker_reads_the_output_of_its_own_services() {
    let router = api(FakeBackend::new());
    let path = format!("/tasks/{}/logs?stdout=1", TaskId(10_000_001)); // a task of `web` on this node
    for (node, role, want) in [
        (OTHER, Role::Worker, StatusCode::OK),
        (IDLE, Role::Worker, StatusCode::FORBIDDEN),
        (IDLE, Role::Manager, StatusCode::OK),
    ] {
        let (status, body) = get(&router, FromPeer(node, role), &path).await;
        assert_eq!(
            (status, body.contains("hello")),
            (want, want == StatusCode::OK),
            "{node} {role:?}: {body}"
        );
    }
    // This node does not query a third node on behalf of the caller.
    let path = format!("/tasks/{}/logs?stdout=1", TaskId(10_000_002));
    assert_eq!(
        get(&router, FromPeer(OTHER, Role::Worker), &path).await.0,
        StatusCode::NOT_FOUND
    );
}

#[tokio::test]
async fn mutating_requests_are_logged_with_their_caller() {
    let router = api(FakeBackend::new());
    let logged = LogCapture::capture();
    let client = Identity::TcpClient {
        address: [10, 0, 0, 9].into(),
        name: Some("ci".to_owned()),
    };
    send(
        &router,
        unix_caller(1000, false),
        (Method::DELETE, "/v1.41/services/web"),
        Body::empty(),
    )
    .await;
    send(
        &router,
        Caller {
            identity: client,
            read_only: false,
        },
        (Method::POST, "/swarm/join"),
        Body::empty(),
    )
    .await;
    send(
        &router,
        FromPeer(OTHER, Role::Worker),
        (Method::POST, "/shoal/self/drain"),
        Body::empty(),
    )
    .await;
    send(
        &router,
        unix_caller(0, false),
        (Method::GET, "/services"),
        Body::empty(),
    )
    .await;
    send(
        &router,
        unix_caller(0, false),
        (Method::POST, "/containers/a/resize"),
        Body::empty(),
    )
    .await;
    let lines = logged.lines();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let changes = lines
        .iter()
        .filter(|line| line["level"] == "INFO" && !line["fields"]["status"].is_null());
    let changes: Vec<_> = changes
        .map(|line| {
            (
                text(&line["fields"]["by"]),
                text(&line["span"]["method"]),
                text(&line["span"]["path"]),
            )
        })
        .collect();
    let want = [
        (
            "uid 1000, pid 77".to_owned(),
            "DELETE",
            "/v1.41/services/web",
        ),
        ("\"ci\" at 10.0.0.9".to_owned(), "POST", "/swarm/join"),
        (format!("node {OTHER}"), "POST", "/shoal/self/drain"),
    ];
    assert_eq!(
        changes,
        want.map(|(by, method, path)| (by, method.to_owned(), path.to_owned()))
    );
}

#[tokio::test]
async fn the_holder_of_a_key_can_neither_rename_nor_widen_it() {
    let router = api(FakeBackend::new());
    let session = crate::server::session::Session::default();
    for (path, want) in [
        ("/shoal/session?name=support&readOnly=true", 204),
        ("/shoal/session?name=ci", 403),
        ("/v1.41/shoal/session", 403),
        ("/configs/create", 403),
    ] {
        let response = send(
            &router,
            session.clone(),
            (Method::POST, path),
            Body::empty(),
        )
        .await;
        assert_eq!(response.status(), want, "{path}");
    }
}
