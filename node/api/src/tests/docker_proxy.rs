//! Tests of the proxy to the Docker Engine, which is a fake on a real socket.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::http::header::{CONNECTION, CONTENT_LENGTH, UPGRADE};
use axum::routing::{any, get, head, post};
use axum::{Json, Router};
use http_body_util::StreamBody;
use hyper::body::Frame;
use shoal_semaphore::Limits;
use tokio::io::{AsyncWriteExt, duplex};
use tokio::net::UnixListener;
use tokio::sync::watch;

use super::*;
use crate::server::caller::{Caller, Identity};

mod overlay;

const WAIT: Duration = Duration::from_secs(10);

/// The state of the fake engine, with the requests that it received.
#[derive(Default)]
struct FakeEngine {
    swarm: AtomicUsize,
    bytes: AtomicUsize,
    /// Number of open streams and upgraded connections.
    open: watch::Sender<usize>,
}

/// Counts as an open connection until it is dropped.
struct OpenConnection(Arc<FakeEngine>);

impl OpenConnection {
    fn new(fake_engine: &Arc<FakeEngine>) -> Self {
        fake_engine.open.send_modify(|open| *open += 1);
        Self(fake_engine.clone())
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.open.send_modify(|open| *open -= 1);
    }
}

impl FakeEngine {
    async fn wait_for_open(&self, count: usize) {
        let mut open = self.open.subscribe();
        tokio::time::timeout(WAIT, open.wait_for(|open| *open == count))
            .await
            .unwrap()
            .unwrap();
    }
}

async fn ping(headers: HeaderMap) -> impl IntoResponse {
    assert!(headers.contains_key("host"));
    [
        ("api-version", "1.41"),
        ("builder-version", "2"),
        ("server", "Docker/20.10.24"),
    ]
}

/// Sends one line and keeps the response open.
async fn follow(State(fake_engine): State<Arc<FakeEngine>>) -> Body {
    let open = OpenConnection::new(&fake_engine);
    let lines = stream::unfold((open, false), |(open, sent)| async move {
        if sent {
            std::future::pending::<()>().await;
        }
        Some((
            Ok::<_, std::io::Error>(Bytes::from_static(b"line\n")),
            (open, true),
        ))
    });
    Body::from_stream(lines)
}

/// Never answers a request.
async fn hang(State(fake_engine): State<Arc<FakeEngine>>) -> StatusCode {
    let _open = OpenConnection::new(&fake_engine);
    std::future::pending().await
}

/// Echoes its input in capitals, and confirms the end of the input.
async fn attach(State(fake_engine): State<Arc<FakeEngine>>, mut request: Request) -> Response {
    assert_eq!(request.headers()[UPGRADE], "tcp");
    let upgrade = hyper::upgrade::on(&mut request);
    let received = request.into_body().collect().await.unwrap().to_bytes();
    tokio::spawn(async move {
        let _open = OpenConnection::new(&fake_engine);
        let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
        writer.write_all(&received).await.unwrap();
        let mut buffer = [0; 64];
        while let Ok(count @ 1..) = reader.read(&mut buffer).await {
            buffer.make_ascii_uppercase();
            if writer.write_all(&buffer[..count]).await.is_err() {
                return;
            }
            if buffer.starts_with(b"QUIET") {
                std::future::pending::<()>().await;
            }
        }
        writer.write_all(b"END").await.unwrap();
    });
    let headers = [(CONNECTION, "Upgrade"), (UPGRADE, "tcp")];
    (StatusCode::SWITCHING_PROTOCOLS, headers, ()).into_response()
}

async fn build(State(fake_engine): State<Arc<FakeEngine>>, body: Body) -> &'static str {
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.next().await {
        match chunk {
            Ok(chunk) => fake_engine.bytes.fetch_add(chunk.len(), Ordering::SeqCst),
            Err(_) => return "broken",
        };
    }
    "{\"stream\":\"built\"}\n"
}

async fn swarm(State(fake_engine): State<Arc<FakeEngine>>) -> &'static str {
    fake_engine.swarm.fetch_add(1, Ordering::SeqCst);
    "\"joined\""
}

async fn prune(uri: axum::http::Uri) -> Response {
    match uri.query() {
        Some(query) if query.contains("broken") => (
            StatusCode::CONFLICT,
            Json(json!({"message": "a prune operation is already running"})),
        )
            .into_response(),
        _ => Json(json!({"NetworksDeleted": ["old"]})).into_response(),
    }
}

async fn no_network(Path(name): Path<String>) -> (StatusCode, Json<Value>) {
    (
        StatusCode::NOT_FOUND,
        Json(json!({"message": format!("network {name} not found")})),
    )
}

/// Starts a node with the fake engine behind it.
async fn start() -> (Server, Arc<FakeEngine>, tempfile::TempDir) {
    start_as(FakeBackend::new()).await
}

/// Starts the given node with the fake engine behind it.
async fn start_as(fake: FakeBackend) -> (Server, Arc<FakeEngine>, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("docker.sock");
    let fake_engine = Arc::new(FakeEngine::default());
    let version = json!({"Components": [{"Name": "Engine", "Version": "20.10.24"}, {"Name": "runc", "Version": "1"}],
        "MinAPIVersion": "1.40"});
    let info = json!({"Name": "engine", "Containers": 7, "Labels": ["a=b"], "Swarm": {"LocalNodeState": "inactive"}});
    // All other requests have an API version.
    let versioned = Router::new()
        .route("/version", get(Json(version)))
        .route("/info", get(Json(info)))
        .route("/containers/x/archive", head([("x-docker-container-path-stat", "e30="), ("content-length", "7")]))
        .route("/containers/x/logs", get(follow))
        .route("/containers/x/wait", post(hang))
        .route("/containers/x/attach", post(attach))
        .route("/build", post(build))
        .route("/images/load", post("{\"stream\":\"Loaded image: behind:1\\n\"}\n"))
        .route("/networks", get(Json(json!([{"Name": "bridge", "Driver": "bridge", "Scope": "local"}, {"Name": "of a former swarm", "Scope": "swarm"}]))))
        .route(
            "/networks/bridge",
            get(Json(json!({"Name": "bridge"})))
                .delete((StatusCode::FORBIDDEN, Json(json!({"message": "predefined"})))),
        )
        .route("/networks/{name}", get(no_network))
        .route("/networks/create", post(|body: String| async move { (StatusCode::CREATED, body) }))
        .route("/networks/prune", post(prune))
        .route("/networks/bridge/connect", post(|body: String| async move { body }))
        .route("/{*path}", any(swarm));
    let routes = Router::new()
        .route("/_ping", get(ping))
        .route(
            "/v1.41/containers/json",
            get(|uri: axum::http::Uri| async move { uri.to_string() }),
        )
        .nest("/v1.41", versioned)
        .route("/{*path}", any(swarm))
        .with_state(fake_engine.clone());
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move { axum::serve(listener, routes).await });
    let address = format!("unix://{}", path.display()).parse().unwrap();
    let fake = FakeBackend {
        engine: Some(Arc::new(DockerProxy::new(address))),
        ..fake
    };
    (Server::start(fake), fake_engine, dir)
}

fn request(method: Method, path: &str) -> axum::http::request::Builder {
    Request::builder()
        .method(method)
        .uri(path)
        .header("host", "x")
}

/// Sends a request and returns the response as it begins. The connection closes when the second value is dropped.
async fn begin(
    server: &Server,
    request: Request,
) -> (Response, tokio_util::task::AbortOnDropHandle<()>) {
    let stream = UnixStream::connect(&server.path).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    let connection = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(async move {
        let _ = connection.with_upgrades().await;
    }));
    let response = tokio::time::timeout(WAIT, sender.send_request(request))
        .await
        .unwrap()
        .unwrap();
    (response.map(Body::new), connection)
}

#[tokio::test]
async fn version_and_info_merge_daemon_and_engine() {
    let (server, _, _dir) = start().await;
    let (parts, _) = server.send_for_parts(Method::HEAD, "/_ping", "").await;
    for (name, want) in [
        ("api-version", "1.41"),
        ("builder-version", "2"),
        ("swarm", "active/manager"),
    ] {
        assert_eq!(parts.headers[name], want);
    }
    let version = server.get("/v1.41/version").await;
    let names: Vec<_> = version["Components"]
        .as_array()
        .unwrap()
        .iter()
        .map(|part| &part["Name"])
        .collect();
    assert_eq!(names, ["Engine", "Docker Engine", "runc"]);
    assert_eq!(
        (&version["ApiVersion"], &version["Version"]),
        (&json!("1.41"), &json!("0.1.0"))
    );
    assert_eq!(
        version["MinAPIVersion"], "1.40",
        "the engine takes no older requests"
    );
    let info = server.get("/info").await;
    assert_eq!(
        (&info["Containers"], &info["Name"], &info["Labels"]),
        (&json!(7), &json!("n1"), &json!(["a=b"]))
    );
    assert_eq!(
        (&info["Swarm"]["LocalNodeState"], &info["Swarm"]["Nodes"]),
        (&json!("active"), &json!(2))
    );
}

#[tokio::test]
async fn requests_are_forwarded_unchanged() {
    let (server, _, _dir) = start().await;
    let path = "/v1.41/containers/json?all=1&filters=%7B%22name%22:%7B%22a%22:true%7D%7D";
    assert_eq!(
        server.send(Method::GET, path, "").await,
        (StatusCode::OK, Bytes::from(path))
    );
    let (parts, body) = server
        .send_for_parts(Method::HEAD, "/v1.41/containers/x/archive?path=/etc", "")
        .await;
    assert_eq!((parts.status, body.len()), (StatusCode::OK, 0));
    assert_eq!(parts.headers["x-docker-container-path-stat"], "e30=");
    assert_eq!(parts.headers[CONTENT_LENGTH], "7");
    let refused = server
        .expect_error(Method::GET, "/v1.41/networks/none", "")
        .await;
    assert_eq!(refused, (404, "network none not found".to_owned()));
}

fn names(list: &Value) -> Vec<&str> {
    list.as_array()
        .unwrap()
        .iter()
        .map(|one| one["Name"].as_str().unwrap())
        .collect()
}

#[tokio::test]
async fn network_routes_merge_cluster_and_engine() {
    let (server, fake_engine, _dir) = start().await;
    let (status, _) = server
        .send(
            Method::POST,
            "/v1.41/networks/create",
            r#"{"Name":"ov","Driver":"overlay"}"#,
        )
        .await;
    assert_eq!(status, StatusCode::CREATED);
    let local = r#"{"Name":"br","Driver":"bridge"}"#;
    for path in ["/v1.41/networks/create", "/networks/bridge/connect"] {
        let (status, body) = server.send(Method::POST, path, local).await;
        assert!(
            status.is_success() && body == local,
            "{path}: {status} {body:?}"
        );
    }
    let mut listed: Vec<_> = names(&server.get("/v1.41/networks").await)
        .into_iter()
        .map(str::to_owned)
        .collect();
    listed.sort_unstable();
    assert_eq!(listed, ["bridge", "ingress", "ov"]);
    let dangling = server
        .get("/networks?filters=%7B%22dangling%22:%5B%22true%22%5D%7D")
        .await;
    assert_eq!(names(&dangling), ["bridge"]);
    assert_eq!(server.get("/networks/ov").await["Driver"], "overlay");
    assert_eq!(
        server.get("/networks/bridge").await,
        json!({"Name": "bridge"})
    );
    let refused = server
        .expect_error(Method::DELETE, "/networks/bridge", "")
        .await;
    assert_eq!(refused, (403, "predefined".to_owned()));
    let refused = server
        .expect_error(Method::POST, "/networks/prune?broken", "")
        .await;
    assert_eq!(
        refused,
        (409, "a prune operation is already running".to_owned())
    );
    assert_eq!(fake_engine.swarm.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn network_prune_covers_cluster_and_engine() {
    let (server, _, _dir) = start().await;
    server
        .send(
            Method::POST,
            "/networks/create",
            r#"{"Name":"ov","Driver":"overlay"}"#,
        )
        .await;
    let prune = async |query: &str| {
        let (status, body) = server
            .send(Method::POST, &format!("/networks/prune{query}"), "")
            .await;
        assert_eq!(status, StatusCode::OK, "{body:?}");
        serde_json::from_slice::<Value>(&body).unwrap()
    };
    let until = prune("?filters=%7B%22until%22:%5B%221h%22%5D%7D").await;
    assert_eq!(
        until,
        json!({"NetworksDeleted": ["old"]}),
        "the cluster knows no ages"
    );
    assert_eq!(prune("").await, json!({"NetworksDeleted": ["ov", "old"]}));
}

#[tokio::test]
async fn outside_any_cluster_all_networks_are_the_engines() {
    let (server, _, _dir) = start_as(FakeBackend {
        in_cluster: false,
        ..FakeBackend::new()
    })
    .await;
    assert_eq!(names(&server.get("/networks").await), ["bridge"]);
    assert_eq!(
        server.get("/networks/bridge").await,
        json!({"Name": "bridge"})
    );
    assert_eq!(
        server.send(Method::POST, "/networks/prune", "").await.0,
        StatusCode::OK
    );
}

#[tokio::test]
async fn a_large_chunked_upload_is_not_buffered() {
    const CHUNKS: usize = 96;
    const CHUNK: usize = 1 << 20; // together far more than what the node's own requests may hold
    let (server, fake_engine, _dir) = start().await;
    let chunks =
        (0..CHUNKS).map(|_| Ok::<_, std::io::Error>(Frame::data(Bytes::from(vec![7; CHUNK]))));
    let body = Body::new(StreamBody::new(stream::iter(chunks)));
    let (response, _connection) = begin(
        &server,
        request(Method::POST, "/v1.41/build").body(body).unwrap(),
    )
    .await;
    assert_eq!(
        response.into_body().collect().await.unwrap().to_bytes(),
        "{\"stream\":\"built\"}\n"
    );
    assert_eq!(fake_engine.bytes.load(Ordering::SeqCst), CHUNKS * CHUNK);
}

#[tokio::test]
async fn a_disconnect_closes_the_engine_connection() {
    let (server, fake_engine, _dir) = start().await;
    let logs = request(Method::GET, "/v1.41/containers/x/logs?follow=1")
        .body(Body::empty())
        .unwrap();
    let (response, connection) = begin(&server, logs).await;
    let first = response
        .into_body()
        .into_data_stream()
        .next()
        .await
        .unwrap()
        .unwrap();
    assert_eq!(first, "line\n");
    fake_engine.wait_for_open(1).await;
    drop(connection);
    fake_engine.wait_for_open(0).await;
    // The same holds before a response has begun.
    let wait = request(Method::POST, "/v1.41/containers/x/wait")
        .body(Body::empty())
        .unwrap();
    let waiting = async { drop(begin(&server, wait).await) };
    tokio::select! {
        () = waiting => unreachable!("it never answers"),
        () = fake_engine.wait_for_open(1) => {}
    }
    fake_engine.wait_for_open(0).await;
}

async fn attached(
    server: &Server,
) -> (
    impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
    tokio_util::task::AbortOnDropHandle<()>,
) {
    let attach = request(Method::POST, "/v1.41/containers/x/attach?stream=1&stdin=1")
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "tcp")
        .body(Body::from("hello "))
        .unwrap();
    let (mut response, connection) = begin(server, attach).await;
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    assert_eq!(
        (
            &response.headers()[CONNECTION],
            &response.headers()[UPGRADE]
        ),
        (&"Upgrade".parse().unwrap(), &"tcp".parse().unwrap())
    );
    (
        TokioIo::new(hyper::upgrade::on(&mut response).await.unwrap()),
        connection,
    )
}

#[tokio::test]
async fn attached_clients_get_output_after_a_half_close() {
    let (server, fake_engine, _dir) = start().await;
    let (mut client, _connection) = attached(&server).await;
    client.write_all(b"abc").await.unwrap();
    client.shutdown().await.unwrap();
    let mut heard = String::new();
    tokio::time::timeout(WAIT, client.read_to_string(&mut heard))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(heard, "hello ABCEND");
    fake_engine.wait_for_open(0).await;
}

#[tokio::test]
async fn a_disconnect_is_detected_on_an_idle_attach() {
    let (server, fake_engine, _dir) = start().await;
    let (mut client, connection) = attached(&server).await;
    client.write_all(b"quiet").await.unwrap();
    let mut heard = [0; 11];
    client.read_exact(&mut heard).await.unwrap();
    assert_eq!(&heard, b"hello QUIET");
    fake_engine.wait_for_open(1).await;
    drop((client, connection));
    // The fake engine waits for ever, so only the client's end of the connection shows that it is gone.
    let engine = server.fake.engine.clone().unwrap();
    let is_free = async {
        while engine.in_flight() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(WAIT, is_free).await.unwrap();
}

#[tokio::test]
async fn the_engines_swarm_routes_are_unreachable() {
    let (server, fake_engine, _dir) = start().await;
    for (path, want) in [
        ("/v1.41/swarm/init", 400), // the cluster's own, which asks for JSON
        ("/v1.41/containers/../swarm/init", 400),
        ("/v1.41/containers/%2e%2e/swarm/init", 400),
        ("/v1.41/containers/..%2fswarm%2finit", 400),
        ("/v1.41//swarm/init", 404),
        ("//swarm/init", 404),
        ("/v1.41/v1.41/swarm/init", 404),
        ("/v1/swarm/init", 404),
        ("/v1.41/%73warm/init", 404),
        ("/v1.41/secrets/create", 400),
        ("/v1.41/configs/create", 400),
    ] {
        let (status, message) = server.expect_error(Method::POST, path, "").await;
        assert_eq!(status, want, "{path}: {message}");
    }
    assert_eq!(fake_engine.swarm.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_load_for_all_nodes_is_not_proxied() {
    let (server, _, _dir) = start().await;
    let (status, body) = server.send(Method::POST, "/images/load", "archive").await;
    assert_eq!(
        (status, body),
        (
            StatusCode::OK,
            "{\"stream\":\"Loaded image: behind:1\\n\"}\n".into()
        )
    );
    let (status, body) = server
        .send(Method::POST, "/images/load?all=1", "archive")
        .await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(
        String::from_utf8_lossy(&body)
            .matches("Loaded image: lab/web:1")
            .count(),
        2,
        "{body:?}"
    );
}

#[tokio::test]
async fn other_nodes_never_reach_the_engine() {
    let (server, fake_engine, _dir) = start().await;
    let router = router(
        server.fake.clone(),
        Arc::new(Metrics::new(Registry::default())),
    );
    let (ours, theirs) = duplex(4096);
    let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
        let mut request = request.map(Body::new);
        request
            .extensions_mut()
            .insert(crate::FromPeer(OTHER, Role::Worker));
        tower_call(router.clone(), request)
    });
    tokio::spawn(
        hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(theirs), service),
    );
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(ours))
        .await
        .unwrap();
    tokio::spawn(connection);
    let request = request(Method::GET, "/v1.41/containers/json")
        .body(Body::empty())
        .unwrap();
    let response = sender.send_request(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::NOT_IMPLEMENTED);
    assert_eq!(fake_engine.swarm.load(Ordering::SeqCst), 0);
}

async fn tower_call(router: Router, request: Request) -> Result<Response, !> {
    use hyper::service::Service;
    hyper_util::service::TowerToHyperService::new(router)
        .call(request)
        .await
}

#[tokio::test]
async fn cluster_routes_work_while_the_engine_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let address = format!("unix://{}/nosuch.sock", dir.path().display());
    let fake = FakeBackend {
        engine: Some(Arc::new(DockerProxy::new(address.parse().unwrap()))),
        ..FakeBackend::new()
    };
    let server = Server::start(fake);
    let (parts, _) = server.send_for_parts(Method::HEAD, "/_ping", "").await;
    assert_eq!(
        (parts.status, &parts.headers["api-version"]),
        (StatusCode::OK, &"1.50".parse().unwrap())
    );
    let (status, message) = server
        .expect_error(Method::GET, "/v1.41/containers/json", "")
        .await;
    assert_eq!(status, 503);
    assert!(
        message.starts_with(&format!(
            "the Docker Engine at {address} does not respond: "
        )),
        "{message}"
    );
    assert_eq!(server.get("/services").await[0]["Spec"]["Name"], "web");
    let warning = server.get("/info").await["Warnings"][0]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(warning.contains("does not respond"), "{warning}");
}

#[tokio::test]
async fn a_user_at_the_proxy_limit_does_not_starve_others() {
    let (server, fake_engine, _dir) = start().await;
    let mut held = Vec::new();
    let Limits {
        total,
        local_reserve: own,
        ..
    } = crate::docker_proxy::REQUEST_LIMITS;
    for _ in 0..total - own {
        let logs = request(Method::GET, "/v1.41/containers/x/logs")
            .body(Body::empty())
            .unwrap();
        held.push(begin(&server, logs).await);
    }
    let (status, message) = server
        .expect_error(Method::GET, "/v1.41/containers/json", "")
        .await;
    assert_eq!(
        (status, message.as_str()),
        (
            503,
            "too many requests to the Docker Engine: the limit is 256 at once, and 64 for a client that is remote or only reads; try again"
        )
    );
    let router = router(
        server.fake.clone(),
        Arc::new(Metrics::new(Registry::default())),
    );
    let mut of_another = request(Method::GET, "/v1.41/containers/json")
        .body(Body::empty())
        .unwrap();
    of_another.extensions_mut().insert(Caller {
        identity: Identity::UnixProcess {
            uid: u32::MAX,
            pid: 1,
        },
        read_only: false,
    });
    assert_eq!(
        tower_call(router, of_another).await.unwrap().status(),
        StatusCode::OK,
        "another user is answered"
    );
    held.clear();
    fake_engine.wait_for_open(0).await;
    assert_eq!(
        server
            .send(Method::GET, "/v1.41/containers/json", "")
            .await
            .0,
        StatusCode::OK
    );
}
