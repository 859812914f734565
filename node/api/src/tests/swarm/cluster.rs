//! Tests of creating a cluster, of its settings, and of locked nodes.

use crate::backend::AddressOptions;
use crate::tests::*;

const TOKEN: &str =
    "SWMTKN-1-3u8f6v2rqpntv67eqm4oijkewd9iihknxlso2mt2n947fl3d0h-06fluu2cr03dmzmelj576bzh1";

#[tokio::test]
async fn init_passes_its_options_to_the_backend() {
    // This is what Docker's client sends without flags.
    let plain = r#"{"ListenAddr":"0.0.0.0:2377","AdvertiseAddr":"","DataPathAddr":"","DataPathPort":0,"ForceNewCluster":false,
        "Spec":{"Labels":null,"Orchestration":{},"Raft":{"ElectionTick":0,"HeartbeatTick":0},"Dispatcher":{},"CAConfig":{},
        "TaskDefaults":{},"EncryptionConfig":{"AutoLockManagers":false}},"AutoLockManagers":false,"Availability":"",
        "DefaultAddrPool":[],"SubnetSize":24}"#;
    let full = r#"{"ListenAddr":"0.0.0.0:7000","DataPathAddr":"10.77.0.1","AdvertiseAddr":"eth0","DataPathPort":7777,"Spec":{"Orchestration":
        {"TaskHistoryRetentionLimit":3},"Raft":{"SnapshotInterval":10000},"Dispatcher":{"HeartbeatPeriod":5000000000},
        "CAConfig":{"NodeCertExpiry":3600000000000},"EncryptionConfig":{"AutoLockManagers":true}},"AutoLockManagers":true,
        "Availability":"drain","DefaultAddrPool":["10.20.0.0/16","10.30.0.0/16"],"SubnetSize":26}"#;
    let wanted = ClusterSettings {
        task_history: 3,
        certificate_ns: 3_600_000_000_000,
        auto_lock: true,
        pools: vec![
            "10.20.0.0/16".parse().unwrap(),
            "10.30.0.0/16".parse().unwrap(),
        ],
        pool_prefix: 26,
    };
    // Docker stores its own address pool if the client gives neither pools nor a size, as here.
    let usual = ClusterSettings {
        pools: vec!["10.0.0.0/8".parse().unwrap()],
        ..ClusterSettings::default()
    };
    let locked = ClusterSettings {
        auto_lock: true,
        ..usual.clone()
    };
    let reported = |listen: &str, advertise: &str| AddressOptions {
        listen: listen.to_owned(),
        advertise: advertise.to_owned(),
    };
    let shown = |text: &str| text.to_owned();
    for (body, settings, availability, addresses, is_shown) in [
        (
            plain,
            ClusterSettings::default(),
            Availability::Active,
            reported("0.0.0.0:2377", ""),
            shown(""),
        ),
        (
            full,
            wanted,
            Availability::Drain,
            reported("0.0.0.0:7000", "eth0"),
            shown("\"DataPathPort\":7777"),
        ),
        (
            r#"{"AutoLockManagers":true,"Availability":"pause"}"#,
            locked,
            Availability::Pause,
            reported("", ""),
            shown(""),
        ),
    ] {
        let server = Server::start(FakeBackend {
            in_cluster: false,
            ..FakeBackend::new()
        });
        assert_eq!(
            server.send(Method::POST, "/swarm/init", body).await.0,
            StatusCode::OK,
            "{body}"
        );
        let initialized = server.fake.initialized.lock().remove(0);
        assert!(
            initialized.shown.contains(&is_shown)
                && initialized.shown.is_empty() == is_shown.is_empty(),
            "{}",
            initialized.shown
        );
        assert_eq!(
            initialized,
            InitOptions {
                settings,
                availability,
                addresses,
                shown: initialized.shown.clone()
            },
            "{body}"
        );
    }
}

#[tokio::test]
async fn invalid_requests_to_create_a_cluster_are_refused() {
    let server = Server::start(FakeBackend {
        in_cluster: false,
        ..FakeBackend::new()
    });
    for (body, text) in [
        (r#"{"DataPathPort":80}"#, "must be between 1024 and 49151"),
        (r#"{"Availability":"away"}"#, "only active, pause and drain"),
        (
            r#"{"DefaultAddrPool":["10.20.0.0/28"]}"#,
            "smaller than one network",
        ),
        (
            r#"{"DefaultAddrPool":["fd00::/64"]}"#,
            "not a block of IPv4 addresses",
        ),
        (r#"{"SubnetSize":31}"#, "out of range"),
        (
            r#"{"Spec":{"CAConfig":{"NodeCertExpiry":60000000000}}}"#,
            "minimum certificate expiry time is: 1h0m0s",
        ),
        (
            r#"{"Spec":{"CAConfig":{"ExternalCAs":[{"Protocol":"cfssl","URL":"https://ca"}]}}}"#,
            "--external-ca",
        ),
        (r#"{"Spec":[]}"#, "invalid JSON: Spec"),
    ] {
        let (got, message) = server.expect_error(Method::POST, "/swarm/init", body).await;
        assert!(
            got == 400 && message.contains(text),
            "{body}: {got} {message}"
        );
    }
    let join = |availability: &str| {
        format!(
            r#"{{"RemoteAddrs":["a:1"],"ListenAddr":"","JoinToken":"{TOKEN}","Availability":"{availability}"}}"#
        )
    };
    let (_, message) = server
        .expect_error(Method::POST, "/swarm/join", join("away"))
        .await;
    assert!(
        message.contains("only active, pause and drain"),
        "{message}"
    );
    assert_eq!(
        server
            .send(Method::POST, "/swarm/join", join("drain"))
            .await
            .0,
        StatusCode::OK
    );
    assert_eq!(
        server.fake.joined.lock()[0].availability,
        Availability::Drain
    );

    // A node that is in a cluster reports that before any problem with the request.
    let member = Server::start(FakeBackend::new());
    for path in ["/swarm/init", "/swarm/join"] {
        let (got, message) = member.expect_error(Method::POST, path, "{}").await;
        assert!(
            got == 503 && message.contains("already part of a swarm"),
            "{path}: {got} {message}"
        );
    }
}

#[tokio::test]
async fn settings_are_changed_and_shown() {
    let server = Server::start(FakeBackend::new());
    let swarm = server.get("/swarm").await;
    let path = "/swarm/update?version=3";
    assert_eq!(
        server
            .send(Method::POST, path, swarm["Spec"].to_string())
            .await
            .0,
        StatusCode::OK
    );
    let mut spec = swarm["Spec"].clone();
    spec["Orchestration"]["TaskHistoryRetentionLimit"] = 3.into();
    spec["EncryptionConfig"]["AutoLockManagers"] = true.into();
    assert_eq!(
        server.send(Method::POST, path, spec.to_string()).await.0,
        StatusCode::OK
    );
    let unlock = "/swarm/update?version=3&rotateManagerUnlockKey=true";
    assert_eq!(
        server
            .send(Method::POST, unlock, swarm["Spec"].to_string())
            .await
            .0,
        StatusCode::OK
    );
    let settings = ClusterSettings {
        task_history: 3,
        auto_lock: true,
        ..Default::default()
    };
    let changed = ClusterUpdate {
        settings: Some(settings.clone()),
        ..ClusterUpdate::default()
    };
    let rotated = ClusterUpdate {
        unlock_key: true,
        ..ClusterUpdate::default()
    };
    assert_eq!(
        *server.fake.rotations.lock(),
        [ClusterUpdate::default(), changed, rotated],
        "what was read changes nothing"
    );

    assert_eq!(
        server.get("/swarm/unlockkey").await,
        json!({"UnlockKey": ""})
    );
    let settings = ClusterSettings {
        pools: vec!["10.20.0.0/16".parse().unwrap()],
        pool_prefix: 26,
        ..settings
    };
    let cluster = server.fake.store.lock().cluster().unwrap().clone();
    let cluster = ClusterObject {
        settings,
        lock: 1,
        ..cluster
    };
    put(
        &mut server.fake.store.lock(),
        Key::Cluster,
        &value::Value::Cluster(cluster),
    );
    assert_eq!(
        server.get("/swarm/unlockkey").await,
        json!({"UnlockKey": "SWMKEY-1-x"})
    );
    for swarm in [
        server.get("/swarm").await,
        server.get("/info").await["Swarm"]["Cluster"].clone(),
    ] {
        assert_eq!(
            swarm["Spec"]["EncryptionConfig"],
            json!({"AutoLockManagers": true})
        );
        assert_eq!(
            swarm["Spec"]["Orchestration"],
            json!({"TaskHistoryRetentionLimit": 3})
        );
        assert_eq!(
            (&swarm["DefaultAddrPool"], &swarm["SubnetSize"]),
            (&json!(["10.20.0.0/16"]), &json!(26))
        );
    }
    let block = server.get("/networks/ingress").await["IPAM"]["Config"][0]["Subnet"].clone();
    assert_eq!(block, "10.20.0.0/26");
}

#[tokio::test]
async fn a_locked_node_says_that_it_is_locked() {
    let key = "SWMKEY-1-pJZtYLo2J/LAV5EZNKEnzUwcX83r9k7IdvBbVuAPXGU";
    let lock = Some(UnlockKey::from_text(key).unwrap());
    let server = Server::start(FakeBackend {
        lock,
        in_cluster: false,
        ..FakeBackend::new()
    });
    let locked = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it.";
    let swarm = server.get("/info").await["Swarm"].clone();
    assert_eq!(
        (&swarm["LocalNodeState"], &swarm["Error"]),
        (&json!("locked"), &json!(locked))
    );
    assert_eq!(swarm["ControlAvailable"], false);
    let (parts, _) = server.send_for_parts(Method::GET, "/_ping", "").await;
    assert_eq!(parts.headers["swarm"], "locked");
    assert_eq!(
        server.send(Method::GET, "/version", "").await.0,
        StatusCode::OK
    );
    for (method, path) in [
        (Method::GET, "/swarm"),
        (Method::GET, "/swarm/unlockkey"),
        (Method::GET, "/v1.41/nodes"),
        (Method::GET, "/services"),
        (Method::POST, "/services/create"),
        (Method::GET, "/events"),
        (Method::GET, "/shoal/status"),
        (Method::GET, "/"),
        (Method::POST, "/swarm/update?version=1"),
    ] {
        assert_eq!(
            server.expect_error(method, path, "{}").await,
            (503, locked.to_owned()),
            "{path}"
        );
    }
    for (body, status, text) in [
        ("{", 400, "invalid JSON"),
        ("{}", 400, "invalid key string"),
        (r#"{"UnlockKey":"nonsense"}"#, 400, "invalid key string"),
        (
            r#"{"UnlockKey":"SWMKEY-1-AAAAYLo2J/LAV5EZNKEnzUwcX83r9k7IdvBbVuAPXGU"}"#,
            401,
            "swarm could not be unlocked: invalid key provided",
        ),
    ] {
        assert_eq!(
            server
                .expect_error(Method::POST, "/swarm/unlock", body)
                .await,
            (status, text.to_owned())
        );
    }
    let large = format!(r#"{{"UnlockKey":"{}"}}"#, "x".repeat(5000));
    assert_eq!(
        server.send(Method::POST, "/swarm/unlock", large).await.0,
        StatusCode::PAYLOAD_TOO_LARGE
    );
    let right = format!(r#"{{"UnlockKey":"{key}"}}"#);
    assert_eq!(
        server.send(Method::POST, "/swarm/unlock", right).await.0,
        StatusCode::OK
    );
}

#[tokio::test]
async fn a_pending_node_reports_what_it_waits_for() {
    let missing = "the Docker Engine at unix:///var/run/docker.sock does not respond; start it";
    let server = Server::start(FakeBackend {
        waiting_for: Some(missing.to_owned()),
        in_cluster: false,
        ..FakeBackend::new()
    });
    let swarm = server.get("/info").await["Swarm"].clone();
    assert_eq!(
        (&swarm["LocalNodeState"], &swarm["Error"]),
        (&json!("pending"), &json!(missing))
    );
    let (parts, _) = server.send_for_parts(Method::GET, "/_ping", "").await;
    assert_eq!(parts.headers["swarm"], "pending");
    let reason = format!("this node does not take part in its cluster yet: {missing}");
    for (method, path) in [
        (Method::GET, "/shoal/status"),
        (Method::GET, "/services"),
        (Method::POST, "/swarm/init"),
        (Method::GET, "/"),
    ] {
        assert_eq!(
            server.expect_error(method, path, "{}").await,
            (503, reason.clone()),
            "{path}"
        );
    }
}

#[tokio::test]
async fn a_node_that_is_not_locked_refuses_to_be_unlocked() {
    for (fake, status, text) in [
        (FakeBackend::new(), 409, "swarm is not locked"),
        (
            FakeBackend {
                role: Role::Worker,
                ..FakeBackend::new()
            },
            503,
            "Worker nodes can't be used",
        ),
        (
            FakeBackend {
                in_cluster: false,
                ..FakeBackend::new()
            },
            503,
            "Use \"docker swarm init\"",
        ),
    ] {
        let server = Server::start(fake);
        let (got, message) = server
            .expect_error(Method::POST, "/swarm/unlock", r#"{"UnlockKey":"x"}"#)
            .await;
        assert!(got == status && message.contains(text), "{got} {message}");
    }
}
