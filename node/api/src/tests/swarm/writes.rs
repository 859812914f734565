//! Tests that specs are stored as Docker stores them, and that errors have Docker's messages.

use base64::Engine as _;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::write::CredentialsChange;

use crate::tests::*;

#[tokio::test]
async fn a_spec_is_passed_on_without_what_docker_drops() {
    let server = Server::start(FakeBackend::new());
    let body = r#"{"Name": "api",  "TaskTemplate": {"ContainerSpec": {"Image": "a"}, "Password": [1]}, "mode": null}"#;
    let (status, response) = server
        .send(Method::POST, "/v1.50/services/create", body)
        .await;
    assert_eq!(status, StatusCode::CREATED);
    let response: Value = serde_json::from_slice(&response).unwrap();
    let writes = server.fake.writes.lock();
    let Write::CreateService {
        id,
        spec,
        credentials: None,
    } = &writes[0]
    else {
        panic!("{writes:?}")
    };
    let wanted = r#"{"Name":"api","Labels":{},"TaskTemplate":{"ContainerSpec":{"Image":"a","Isolation":"default"},"ForceUpdate":0},"Mode":{}}"#;
    assert_eq!((spec.as_str(), &response), (wanted, &json!({"ID": id})));
}

#[tokio::test]
async fn a_service_without_a_name_gets_one() {
    let server = Server::start(FakeBackend::new());
    let body = r#"{"TaskTemplate": {"ContainerSpec": {"Image": "a"}}}"#;
    assert_eq!(
        server.send(Method::POST, "/services/create", body).await.0,
        StatusCode::CREATED
    );
    let list = server.get("/services").await;
    let made_up = list
        .as_array()
        .unwrap()
        .iter()
        .map(|service| service["Spec"]["Name"].as_str().unwrap());
    let name = made_up.filter(|name| *name != "web").collect::<String>();
    assert!(
        name.len() <= 63
            && name
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
    );
}

#[tokio::test]
async fn an_update_names_the_version_it_read() {
    let server = Server::start(FakeBackend::new());
    let changed = SPEC.replace("lab/web:1", "lab/web:2");
    let (status, body) = server
        .send(
            Method::POST,
            "/services/web/update?version=1",
            changed.clone(),
        )
        .await;
    assert_eq!(
        (status, &body[..]),
        (StatusCode::OK, &b"{\"Warnings\":null}"[..])
    );
    for path in [
        "/services/web/update?version=2&rollback=previous",
        "/services/web/update?version=3&rollback=none",
    ] {
        assert_eq!(
            server.send(Method::POST, path, changed.clone()).await.0,
            StatusCode::OK
        );
    }
    {
        let writes = server.fake.writes.lock();
        let update = |version, rollback| {
            let credentials = CredentialsChange::Keep;
            // The lease holder uses the previous spec.
            let spec = if rollback {
                String::new()
            } else {
                ServiceSpec::parse(&changed).unwrap().to_json()
            };
            Write::UpdateService {
                id: WEB,
                version,
                spec,
                rollback,
                credentials,
            }
        };
        assert_eq!(
            *writes,
            [update(1, false), update(2, true), update(3, false)]
        );
    }
    for (path, message) in [
        (
            "/services/web/update",
            "invalid service version '': strconv.ParseUint: parsing \"\": invalid syntax",
        ),
        (
            "/services/web/update?version=1&rollback=x",
            "unrecognized rollback option x",
        ),
        (
            "/services/web/update?version=3&registryAuthFrom=x",
            "unsupported registryAuthFrom value",
        ),
    ] {
        assert_eq!(
            server.expect_error(Method::POST, path, SPEC).await,
            (400, message.to_owned())
        );
    }
}

#[tokio::test]
async fn credentials_are_sealed_and_never_shown() {
    let server = Server::start(FakeBackend::new());
    let auth =
        base64::engine::general_purpose::URL_SAFE.encode(r#"{"username":"u","password":"hidden"}"#);
    let send =
        async |path: &str, auth: &str| server.send_with_auth(auth, Method::POST, path, SPEC).await;
    assert_eq!(
        send("/services/web/update?version=1", &auth).await.0,
        StatusCode::OK
    );
    assert_eq!(
        send("/services/web/update?version=2", "e30=").await.0,
        StatusCode::OK,
        "nobody"
    );
    assert_eq!(
        send(
            "/services/web/update?version=3&registryAuthFrom=previous-spec",
            ""
        )
        .await
        .0,
        StatusCode::OK
    );
    let (status, response) = send("/services/web/update?version=4", "hidden").await;
    assert!(
        status == StatusCode::OK
            && response.starts_with(b"{\"Warnings\":[\"the registry credentials"),
        "{response:?}"
    );
    {
        let writes = server.fake.writes.lock();
        let changes = writes.iter().map(|write| match write {
            Write::UpdateService { credentials, .. } => credentials,
            other => panic!("{other:?}"),
        });
        let changes: Vec<_> = changes.collect();
        let CredentialsChange::Set(Some(sealed)) = changes[0] else {
            panic!("{changes:?}")
        };
        assert!(
            !sealed.data.windows(6).any(|window| window == b"hidden"),
            "they were not sealed"
        );
        assert_eq!(
            changes[1..],
            [
                &CredentialsChange::Set(None),
                &CredentialsChange::Previous,
                &CredentialsChange::Keep
            ]
        );
    }
    for path in ["/services", "/services/web", "/tasks"] {
        let shown = server.get(path).await.to_string();
        assert!(
            !shown.contains("hidden") && !shown.to_lowercase().contains("credential"),
            "{shown}"
        );
    }
}

#[tokio::test]
async fn errors_of_the_lease_holder_reach_the_user() {
    let server = Server::start(FakeBackend::new());
    for (error, status, message) in [
        (
            WriteError::OutOfSequence,
            500,
            "rpc error: code = Unknown desc = update out of sequence",
        ),
        (
            WriteError::NotManager {
                managers: vec!["10.77.0.1:2377".to_owned()],
            },
            503,
            "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a \
             manager node or promote the current node to a manager. Managers: 10.77.0.1:2377",
        ),
        (
            WriteError::Storage("/data: no space left".to_owned()),
            507,
            "/data: no space left",
        ),
    ] {
        *server.fake.write_error.lock() = Some(error);
        let got = server
            .expect_error(Method::POST, "/services/web/update?version=1", SPEC)
            .await;
        assert_eq!(got, (status, message.to_owned()));
    }
}

#[tokio::test]
async fn invalid_bodies_are_rejected() {
    let server = Server::start(FakeBackend::new());
    for body in ["", "[]", "{", "\"x\""] {
        let (status, message) = server
            .expect_error(Method::POST, "/services/create", body)
            .await;
        assert_eq!(status, 400);
        assert!(message.starts_with("invalid JSON"), "{message}");
    }
    let (status, body) = server
        .send(
            Method::POST,
            "/services/create",
            vec![b' '; crate::BODY_BYTES_MAX + 1],
        )
        .await;
    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(
        serde_json::from_slice::<Value>(&body).unwrap()["message"],
        "the request is larger than its limit of 1MiB"
    );
    assert!(server.fake.writes.lock().is_empty());
}

#[tokio::test]
async fn membership_requests_say_what_is_wrong() {
    let server = Server::start(FakeBackend::new());
    let (_, message) = server
        .expect_error(Method::POST, "/swarm/init", r#"{"ForceNewCluster":true}"#)
        .await;
    assert!(message.starts_with("a majority answers"), "{message}");
    let server = Server::start(FakeBackend {
        in_cluster: false,
        ..FakeBackend::new()
    });
    let (status, message) = server
        .expect_error(
            Method::POST,
            "/swarm/join",
            r#"{"RemoteAddrs":["a:1"],"JoinToken":"SWMTKN-1-x"}"#,
        )
        .await;
    assert_eq!(status, 400);
    assert!(
        message.contains("A valid join token is necessary"),
        "{message}"
    );
}

#[tokio::test]
async fn tokens_are_shown_to_managers_and_rotated() {
    let server = Server::start(FakeBackend::new());
    let swarm = server.get("/swarm").await;
    assert_eq!(
        swarm["JoinTokens"],
        json!({"Worker": "SWMTKN-1-w", "Manager": "SWMTKN-1-m"})
    );
    assert_eq!(swarm["Version"]["Index"], 3);
    let spec = swarm["Spec"].to_string();
    let path = "/swarm/update?version=3&rotateWorkerToken=true&rotateManagerToken=false";
    assert_eq!(
        server.send(Method::POST, path, spec).await.0,
        StatusCode::OK
    );
    let mut wanted = swarm["Spec"].clone();
    wanted["CAConfig"]["ForceRotate"] = 1.into();
    assert_eq!(
        server
            .send(Method::POST, "/swarm/update?version=3", wanted.to_string())
            .await
            .0,
        StatusCode::OK
    );
    let tokens = ClusterUpdate {
        tokens: vec![Role::Worker],
        ..ClusterUpdate::default()
    };
    let mut rotations = server.fake.rotations.lock();
    assert!(
        rotations[1]
            .shown
            .take()
            .is_some_and(|shown| shown.contains("\"ForceRotate\":1")),
        "{rotations:?}"
    );
    assert_eq!(
        *rotations,
        [
            tokens,
            ClusterUpdate {
                keys: true,
                ..ClusterUpdate::default()
            }
        ]
    );
}

#[tokio::test]
async fn a_full_disk_is_reported_after_the_upload() {
    let server = Server::start(FakeBackend::new());
    let archive = [b"full".as_slice(), &vec![0; 8 << 20]].concat();
    let (status, body) = server.send(Method::POST, "/images/load", archive).await;
    let message = serde_json::from_slice::<Value>(&body).unwrap()["message"].clone();
    assert_eq!(
        (status.as_u16(), message),
        (
            507,
            "no space left on device: /data (free up space there)".into()
        )
    );
}

#[tokio::test]
async fn an_image_is_streamed_to_one_node_or_to_all() {
    let server = Server::start(FakeBackend::new());
    let archive = vec![7u8; 3 << 20];
    let (status, body) = server
        .send(Method::POST, "/images/load", archive.clone())
        .await;
    assert_eq!(
        (status, &body[..]),
        (
            StatusCode::OK,
            &b"{\"stream\":\"Loaded image: lab/web:1\\n\"}\n"[..]
        )
    );
    assert!(*server.fake.loaded.lock()[0] == archive);
    let (_, body) = server
        .send(Method::POST, "/images/load?all=1", archive.clone())
        .await;
    let text = String::from_utf8(body.to_vec()).unwrap();
    assert!(
        text.contains("lab/web:1 on n1") && text.contains("lab/web:1 on n2"),
        "{text}"
    );
    assert_eq!(server.fake.loaded.lock().len(), 3);
    assert!(
        server
            .fake
            .loaded
            .lock()
            .iter()
            .all(|loaded| *loaded == archive)
    );
    assert_eq!(server.get("/images/json").await[0]["Created"], 7);
}

#[tokio::test]
async fn an_image_is_removed_as_docker_removes_it() {
    let server = Server::start(FakeBackend::new());
    for (path, want) in [
        (
            "/images/shoal/whoami:latest",
            json!([{"Untagged": "shoal/whoami:latest"}]),
        ),
        (
            "/images/shoal%2Fwhoami:latest?force=0",
            json!([{"Untagged": "shoal/whoami:latest"}]),
        ),
        (
            "/images/shoal/whoami:latest?force=1&noprune=0",
            json!([{"Untagged": "shoal/whoami:latest"}, {"Deleted": "sha256:6d"}]),
        ),
    ] {
        let (status, body) = server.send(Method::DELETE, path, "").await;
        assert_eq!(
            (status, serde_json::from_slice::<Value>(&body).unwrap()),
            (StatusCode::OK, want),
            "{path}"
        );
    }
}

#[tokio::test]
async fn a_node_update_needs_an_explicit_role() {
    let server = Server::start(FakeBackend::new());
    for (body, message) in [
        (r#"{"Labels":{"disk":"ssd"}}"#, r#"invalid Role: """#),
        (
            r#"{"Role":"","Availability":"active"}"#,
            r#"invalid Role: """#,
        ),
        (
            r#"{"Role":null,"Availability":"active"}"#,
            r#"invalid Role: """#,
        ),
        (
            r#"{"Role":"king","Availability":"active"}"#,
            r#"invalid Role: "king""#,
        ),
        (r#"{"Role":"manager"}"#, r#"invalid Availability: """#),
        (
            r#"{"Role":"manager","Availability":"away"}"#,
            r#"invalid Availability: "away""#,
        ),
    ] {
        let got = server
            .expect_error(Method::POST, "/v1.41/nodes/n1/update?version=4", body)
            .await;
        assert_eq!(got, (400, message.to_owned()), "{body}");
    }
    assert!(server.fake.writes.lock().is_empty());
}

#[tokio::test]
async fn a_misspelt_label_is_refused() {
    let server = Server::start(FakeBackend::new());
    let body = |label: &str| {
        json!({"Name": "db", "Labels": {label: "1m"}, "TaskTemplate": {"ContainerSpec": {"Image": "a"}}})
            .to_string()
    };
    let (status, message) = server
        .expect_error(Method::POST, "/services/create", body("shoal.stanby"))
        .await;
    assert!(
        status == 400 && message.contains("did you mean shoal.standby?"),
        "{message}"
    );
}

#[tokio::test]
async fn host_namespaces_are_refused_by_name_until_the_upgrade_is_finished() {
    let server = Server::start(FakeBackend::new());
    for (field, want) in [
        (
            r#""PidMode":"host""#,
            "a service with 'pid: host' needs shoal 0.8",
        ),
        (
            r#""IpcMode":"host""#,
            "a service with 'ipc: host' needs shoal 0.8",
        ),
    ] {
        let body = format!(
            r#"{{"Name":"vpn","TaskTemplate":{{"ContainerSpec":{{"Image":"a",{field}}}}}}}"#
        );
        let (status, message) = server
            .expect_error(Method::POST, "/services/create", body)
            .await;
        assert!(status == 400 && message.starts_with(want), "{message}");
    }
}

#[tokio::test]
async fn the_stored_plan_of_a_release_has_its_login_sealed() {
    let fake = FakeBackend::new();
    let level = shoal_protocol::value::Value::Level(shoal_protocol::Level::CURRENT);
    fake.store
        .lock()
        .put(
            shoal_protocol::Key::LEVEL,
            Default::default(),
            shoal_protocol::NodeId(1),
            Some(&level),
        )
        .unwrap();
    let server = Server::start(fake);
    let image = format!("a@sha256:{}", "0".repeat(64));
    let spec = json!({"Name": "s_api", "Labels": {"com.docker.stack.namespace": "s"}, "TaskTemplate": {"ContainerSpec": {"Image": image}}});
    let login = json!({"username": "me", "password": "hunter2"}).to_string();
    let mut submission = shoal_release::Submission {
        logins: [(
            "s_api".to_owned(),
            base64::engine::general_purpose::URL_SAFE.encode(&login),
        )]
        .into(),
        ..Default::default()
    };
    submission.plan.steps.push(shoal_release::Step {
        spec: serde_json::from_value(spec).unwrap(),
        change: shoal_release::Change::Create,
        ..Default::default()
    });

    let body = serde_json::to_string(&submission).unwrap();
    let (status, _) = server
        .send(Method::POST, "/shoal/stacks/other/releases", body.clone())
        .await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    let (status, _) = server
        .send(Method::POST, "/shoal/stacks/s/releases", body.clone())
        .await;
    assert_eq!(status, StatusCode::OK);

    let writes = server.fake.writes.lock();
    let Write::Stack { change, .. } = &writes[0] else {
        panic!("{writes:?}")
    };
    let shoal_protocol::write::stack::StackChange::Submit(submit) = &**change else {
        panic!("{change:?}")
    };
    let stored: shoal_release::StoredPlan = shoal_release::part::decode(&submit.plan).unwrap();
    assert!(stored.logins["s_api"].is_some());
    let text = serde_json::to_string(&stored).unwrap();
    assert!(
        !text.contains("hunter2") && !text.contains(&submission.logins["s_api"]),
        "{text}"
    );
}
