//! Tests of containers that users connect to networks of the cluster, with a fake engine that records its requests.

use axum::extract::State;
use axum::{Json, Router};
use tokio::net::UnixListener;

use crate::tests::*;

/// The requests that the engine received: paths and bodies.
type RecordedRequests = Arc<Mutex<Vec<(String, Value)>>>;

async fn respond(State(recorded): State<RecordedRequests>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let path = parts.uri.path().to_owned();
    if parts.method == Method::GET {
        return match path.as_str() {
            "/containers/c1/json" => {
                let created =
                    recorded.lock().first().unwrap().1["NetworkingConfig"]["EndpointsConfig"]
                        .clone();
                Json(json!({"NetworkSettings": {"Networks": created}, "Id": "c1"})).into_response()
            }
            "/containers/cc/json" => {
                let networks = json!({"NetworkSettings": {"Networks": {"bridge": {}}}, "Id": "c0"});
                Json(networks).into_response()
            }
            "/networks/both" => Json(json!({"Name": "both"})).into_response(),
            _ => (
                StatusCode::NOT_FOUND,
                Json(json!({"message": format!("{path} not found")})),
            )
                .into_response(),
        };
    }
    let body: Value = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap();
    let refusal = body["Image"]
        .as_str()
        .filter(|image| *image == "nosuch")
        .map(|_| {
            let network = &body["HostConfig"]["NetworkMode"];
            (
                StatusCode::NOT_FOUND,
                Json(json!({"message": format!("no image for {network}")})),
            )
        });
    recorded.lock().push((path, body));
    refusal.map_or_else(
        || (StatusCode::CREATED, Json(json!({"Id": "c1"}))).into_response(),
        IntoResponse::into_response,
    )
}

async fn start() -> (Server, RecordedRequests, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("docker.sock");
    let recorded = RecordedRequests::default();
    let routes = Router::new().fallback(respond).with_state(recorded.clone());
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move { axum::serve(listener, routes).await });
    let address = format!("unix://{}", path.display()).parse().unwrap();
    let server = Server::start(FakeBackend {
        engine: Some(Arc::new(DockerProxy::new(address))),
        ..FakeBackend::new()
    });
    for spec in [
        r#"{"Name":"ov","Driver":"overlay","Attachable":true}"#,
        r#"{"Name":"no","Driver":"overlay"}"#,
    ] {
        assert_eq!(
            server.send(Method::POST, "/networks/create", spec).await.0,
            StatusCode::CREATED
        );
    }
    (server, recorded, dir)
}

fn take(recorded: &RecordedRequests) -> Vec<(String, Value)> {
    std::mem::take(&mut *recorded.lock())
}

#[tokio::test]
async fn create_and_connect_use_the_engines_network_name() {
    let (server, recorded, _dir) = start().await;
    let body = r#"{"Image":"a","HostConfig":{"NetworkMode":"ov"}}"#;
    let (status, created) = server
        .send(Method::POST, "/v1.41/containers/create?name=x", body)
        .await;
    assert_eq!(
        (status, &created[..]),
        (StatusCode::CREATED, &br#"{"Id":"c1"}"#[..])
    );
    let asked = take(&recorded);
    let mode = asked[0].1["HostConfig"]["NetworkMode"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(mode.starts_with("zz-shoal-ov-"), "{mode}");
    let endpoint = &asked[0].1["NetworkingConfig"]["EndpointsConfig"][&mode];
    assert_eq!(endpoint["IPAMConfig"]["IPv4Address"], "10.0.1.9");
    assert_eq!(
        asked[1..],
        [(
            "/networks/bridge/connect".to_owned(),
            json!({"Container": "c1"})
        )],
        "the way out"
    );

    let body = r#"{"Container":"cc","EndpointConfig":{"Aliases":["x"]}}"#;
    assert_eq!(
        server
            .send(Method::POST, "/v1.41/networks/ov/connect", body)
            .await
            .0,
        StatusCode::OK
    );
    let asked = take(&recorded);
    assert_eq!(
        (asked.len(), &asked[0].0),
        (1, &format!("/networks/{mode}/connect"))
    );
    assert_eq!(asked[0].1["EndpointConfig"]["Aliases"], json!(["x"]));
}

#[tokio::test]
async fn containers_without_networks_of_the_cluster_reach_the_engine_unchanged() {
    let (server, recorded, _dir) = start().await;
    for body in [
        json!({"Image": "a", "HostConfig": {"NetworkMode": "bridge"}}),
        json!({"Image": "a", "HostConfig": {"NetworkMode": "elsewhere"}, "x": 1.5}),
        json!({"Image": "a"}),
    ] {
        assert_eq!(
            server
                .send(Method::POST, "/containers/create", body.to_string())
                .await
                .0,
            StatusCode::CREATED
        );
        assert_eq!(take(&recorded), [("/containers/create".to_owned(), body)]);
    }
    let spec = r#"{"Name":"both","Driver":"overlay","Attachable":true}"#;
    server.send(Method::POST, "/networks/create", spec).await;
    let body = json!({"HostConfig": {"NetworkMode": "both"}});
    server
        .send(Method::POST, "/containers/create", body.to_string())
        .await;
    assert_eq!(
        take(&recorded),
        [("/containers/create".to_owned(), body)],
        "the engine's own network comes first"
    );
}

#[tokio::test]
async fn errors_use_the_users_network_name() {
    let (server, recorded, _dir) = start().await;
    let not_attachable = "Could not attach to network no: rpc error: code = PermissionDenied desc = network no not manually attachable";
    let chosen = "choosing a container's address in the cluster's network ov is not supported yet";
    for (path, body, status, message) in [
        (
            "/containers/create",
            r#"{"HostConfig":{"NetworkMode":"no"}}"#,
            403,
            not_attachable,
        ),
        (
            "/networks/no/connect",
            r#"{"Container":"cc"}"#,
            403,
            not_attachable,
        ),
        (
            "/networks/ov/connect",
            r#"{"Container":"cc","EndpointConfig":{"IPAMConfig":{"IPv4Address":"10.0.1.4"}}}"#,
            501,
            chosen,
        ),
        (
            "/networks/ov/connect",
            r#"{"Container":"../x"}"#,
            404,
            "No such container: ../x",
        ),
        (
            "/networks/ov/disconnect",
            r#"{"Container":"cc"}"#,
            500,
            "container c0 is not connected to network ov",
        ),
        (
            "/containers/create",
            r#"{"Image":"nosuch","HostConfig":{"NetworkMode":"ov"}}"#,
            404,
            r#"no image for "ov""#,
        ),
    ] {
        assert_eq!(
            server.expect_error(Method::POST, path, body).await,
            (status, message.to_owned()),
            "{path} {body}"
        );
    }
    assert_eq!(
        take(&recorded).len(),
        1,
        "only the last one was for the engine"
    );
}
