//! Tests of containers, images and volumes on a node without a Docker Engine.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use futures::FutureExt;
use futures::stream::BoxStream;
use shoal_containers::driver::images::{Descriptor, PlatformName, RegistryError, Resolved};
use shoal_containers::driver::images::{
    Images, LayerStage, LayerState, NewImage, Pull, PullState, PushStep,
};
use shoal_containers::driver::inventory::{
    CheckInfo, ContainerHealth, ContainerInfo, ContainerSizes, ContainerState, ImageDetails,
};
use shoal_containers::driver::volumes::{
    VolumeInfo, VolumeRemoval, VolumeSettings, VolumeUser, Volumes,
};
use shoal_control::images::GcPolicy;
use shoal_control::task::ContainerPlan;
use shoal_control::task::health::HealthStatus;
use shoal_protocol::image::Reference;
use shoal_protocol::registry_auth::RegistryAuth;
use shoal_protocol::spec::mount::MountKind;
use shoal_protocol::spec::templates::TaskContext;
use shoal_protocol::spec::{ContainerSpec, Limits, Mount, NodeNetwork, PublishMode};
use shoal_volumes::moves::TarStream;

use super::*;

mod container_ops;
pub(super) mod stats;

/// The inventory of a node without an engine: a running container, an ended one and one that was never started.
pub(super) struct FakeInventory;

fn at(seconds: u64) -> WallTime {
    WallTime(NOW.0 - seconds * 1_000_000_000)
}

fn container(number: u32, state: ContainerState, created: WallTime, sizes: bool) -> ContainerInfo {
    let task = TaskId(u128::from(number) + WEB.0 * 1_000_000);
    let name = format!("web.{number}.{task}");
    let port = PortConfig {
        target_port: 80,
        published_port: 8080,
        publish_mode: PublishMode::Host,
        ..PortConfig::default()
    };
    let data = Mount {
        kind: MountKind::Volume,
        source: "data".to_owned(),
        target: "/d".to_owned(),
        ..Mount::default()
    };
    ContainerInfo {
        id: number.to_string().repeat(64),
        plan: ContainerPlan {
            task,
            service: WEB,
            service_name: "web".to_owned(),
            slot: SlotName::Replica(number),
            node: ME,
            name,
            spec: ContainerSpec {
                image: "lab/web:1".to_owned(),
                command: vec!["sh".to_owned()],
                args: vec!["-c".to_owned(), "sleep 1".to_owned()],
                labels: [("com.docker.swarm.service.name".to_owned(), "web".to_owned())].into(),
                mounts: vec![data],
                ..ContainerSpec::default()
            },
            stop_grace: Duration::from_secs(10),
            files: Vec::new(),
            network: NodeNetwork::Bridge,
            log_driver: None,
            limits: Limits {
                memory_bytes: 33_554_432,
                ..Limits::default()
            },
            host_ports: vec![port],
            context: TaskContext::default(),
            attachments: vec![Attachment {
                network: ObjectId(5),
                name: "skynet".to_owned(),
                address: Ipv4Addr::new(10, 0, 1, 2),
                subnet: "10.0.1.0/24".parse().unwrap(),
                gateway: Ipv4Addr::new(10, 0, 1, 1),
                ipv6: Some("fd00:1::/64".parse().unwrap()),
                mtu: 1420,
                is_internal: false,
            }],
            is_isolated: false,
        },
        standalone: None,
        image_id: "sha256:6d".to_owned(),
        args: ["sh", "-c", "sleep 1"].map(str::to_owned).to_vec(),
        env: vec!["A=1".to_owned()],
        dir: "/".to_owned(),
        user: String::new(),
        hostname: "web".to_owned(),
        address: [10, 212, 1, 2].into(),
        gateway: [10, 212, 1, 1].into(),
        prefix: 24,
        volumes: BTreeMap::from([("/d".to_owned(), "/data/volumes/data/_data".into())]),
        created,
        health: matches!(state, ContainerState::Running { .. }).then(|| ContainerHealth {
            status: HealthStatus::Healthy,
            failures: 0,
            totals: Default::default(),
            checks: vec![CheckInfo {
                began: at(4),
                ended: at(3),
                code: 0,
                output: "fine".to_owned(),
            }],
        }),
        is_paused: false,
        exposed: vec!["80/tcp".to_owned(), "90".to_owned()],
        state,
        sizes: sizes.then_some(ContainerSizes {
            written_bytes: 4096,
            image_bytes: 100,
        }),
    }
}

#[async_trait]
impl Inventory for FakeInventory {
    async fn containers(&self, sizes: bool) -> Result<Vec<ContainerInfo>, DriverError> {
        let ended = ContainerState::Exited {
            code: 137,
            error: "out of memory".to_owned(),
            started: Some(at(90)),
            ended: at(70),
        };
        Ok(vec![
            container(1, ended, at(100), sizes),
            container(
                2,
                ContainerState::Running {
                    pid: 7,
                    started: at(5),
                },
                at(6),
                sizes,
            ),
            container(3, ContainerState::Created, at(1), sizes),
        ])
    }

    async fn image(&self, image: &str) -> Result<ImageDetails, DriverError> {
        let found = self
            .image_details()
            .await?
            .into_iter()
            .find(|found| found.info.tags.iter().any(|tag| tag == image));
        found.ok_or_else(|| DriverError::NoSuchImage {
            image: image.to_owned(),
            node: "n1".to_owned(),
        })
    }

    async fn image_details(&self) -> Result<Vec<ImageDetails>, DriverError> {
        let image = |id: &str, tag: &str, layers: &[(&str, u64)]| {
            ImageDetails {
            info: ImageInfo {
                id: id.to_owned(),
                tags: vec![tag.to_owned()],
                digests: vec![format!("lab/web@{id}")],
                size: layers.iter().map(|(_, bytes)| bytes).sum(),
                created: WallTime(7_000_000_000 + layers.len() as u64 - 1),
            },
            config:
                r#"{"created":"1970-01-01T00:00:07Z","architecture":"amd64","os":"linux","config":{"Cmd":["/web"]}}"#
                    .to_owned(),
            layers: layers.iter().map(|(layer, bytes)| ((*layer).to_owned(), *bytes)).collect(),
        }
        };
        let base = ("sha256:aa", 100);
        Ok(vec![
            image("sha256:6d", "lab/web:1", &[base]),
            image("sha256:7e", "lab/web:2", &[base, ("sha256:bb", 50)]),
        ])
    }

    async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<Resolved, RegistryError> {
        match (image, auth) {
            ("reg:5000/web:1", Some(auth)) if auth.username == "u" => Ok(Resolved {
                descriptor: Descriptor {
                    media_type: "m".to_owned(),
                    digest: "sha256:aa".to_owned(),
                    size: 7,
                    platform: None,
                },
                platforms: vec![PlatformName {
                    architecture: "amd64".to_owned(),
                    os: "linux".to_owned(),
                    variant: None,
                }],
            }),
            ("reg:5000/web:1", _) => Err(RegistryError::Denied(
                "unauthorized: authentication required".to_owned(),
            )),
            _ => Err(RegistryError::Missing(
                "manifest unknown: manifest unknown".to_owned(),
            )),
        }
    }
}

#[async_trait]
impl Images for FakeInventory {
    async fn push(
        &self,
        image: &str,
        _: Option<RegistryAuth>,
    ) -> Result<BoxStream<'static, Result<PushStep, DriverError>>, DriverError> {
        Err(DriverError::NoSuchImage {
            image: image.to_owned(),
            node: "n1".to_owned(),
        })
    }

    async fn tags(
        &self,
        name: &Reference,
        _: Option<&RegistryAuth>,
    ) -> Result<Vec<Reference>, RegistryError> {
        Ok(["1", "broken", "3"]
            .iter()
            .filter_map(|tag| Reference::parse(&format!("{name}:{tag}")))
            .collect())
    }

    async fn save(&self, images: Vec<String>) -> Result<TarStream, DriverError> {
        Err(DriverError::NoSuchImage {
            image: images.join(" "),
            node: "n1".to_owned(),
        })
    }

    async fn commit(&self, _: TaskId, image: NewImage) -> Result<String, DriverError> {
        Ok(Value::Object(image.config).to_string())
    }

    async fn import(&self, _: TarStream, image: NewImage) -> Result<String, DriverError> {
        Err(DriverError::Refused(format!("import {:?}", image.name)))
    }

    async fn documents(&self, _: &str) -> Option<Vec<String>> {
        None
    }

    async fn layer(&self, _: &str, _: shoal_protocol::NodeId) -> Option<TarStream> {
        None
    }

    async fn remove_unused(&self, _: BTreeSet<String>, _: GcPolicy) -> Result<(), DriverError> {
        Ok(())
    }

    async fn await_low_disk_space(&self, _: GcPolicy) {}

    async fn pull(&self, image: &str, auth: Option<&RegistryAuth>) -> Result<Pull, DriverError> {
        let layer = |stage| LayerState {
            digest: "sha256:aabbccddeeff00".to_owned(),
            bytes: 9,
            stage,
        };
        let state = move |stage| PullState {
            digest: Some("sha256:aa".to_owned()),
            layers: vec![layer(stage)],
        };
        let (sender, receiver) = watch::channel(PullState::default());
        let image = image.to_owned();
        let is_known = auth.is_some_and(|auth| auth.username == "u");
        let work = async move {
            if !is_known {
                let reason = "no basic auth credentials".to_owned();
                return Err(DriverError::NotPulled {
                    image,
                    node: "n1".to_owned(),
                    reason,
                });
            }
            for stage in [LayerStage::Receiving(3), LayerStage::Received] {
                sender.send_replace(state(stage));
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            if image.ends_with(":broken") {
                return Err(DriverError::Full {
                    path: "/data".into(),
                });
            }
            sender.send_replace(state(LayerStage::Stored));
            Ok(())
        };
        Ok(Pull {
            state: receiver,
            result: work.boxed(),
        })
    }

    async fn tag(&self, image: &str, name: &str) -> Result<(), DriverError> {
        self.image(image).await?;
        Err(DriverError::Refused(format!("{image} as {name}")))
    }

    async fn log_in(&self, auth: &RegistryAuth) -> Result<(), RegistryError> {
        if (&*auth.username, &*auth.password, auth.registry()) == ("u", "p", "reg:5000") {
            return Ok(());
        }
        Err(RegistryError::Denied(
            "unauthorized: authentication required".to_owned(),
        ))
    }
}

#[async_trait]
impl Volumes for FakeInventory {
    async fn remove_volume(&self, name: &str) -> Result<VolumeRemoval, DriverError> {
        Ok(match name {
            "idle" => VolumeRemoval::Removed,
            "data" => VolumeRemoval::InUse(vec!["c1".to_owned(), "c2".to_owned()]),
            _ => VolumeRemoval::Missing,
        })
    }

    async fn volumes(&self, sizes: bool) -> Result<Vec<VolumeInfo>, DriverError> {
        let volume = |name: &str| VolumeInfo {
            name: name.to_owned(),
            settings: VolumeSettings::default(),
            created: at(100),
            path: format!("/data/volumes/{name}/_data").into(),
            bytes: sizes.then_some(8192),
            written: None,
        };
        Ok(vec![volume("data"), volume("idle")])
    }

    async fn create_volume(
        &self,
        name: &str,
        settings: &VolumeSettings,
    ) -> Result<VolumeInfo, DriverError> {
        let path = format!("/data/volumes/{name}/_data").into();
        let name = name.to_owned();
        let settings = settings.clone();
        Ok(VolumeInfo {
            name,
            settings,
            created: at(0),
            path,
            bytes: None,
            written: None,
        })
    }

    async fn volume_users(&self) -> Result<Vec<VolumeUser>, DriverError> {
        let volumes = ["data".to_owned()].into();
        Ok(vec![VolumeUser {
            container: "c1".to_owned(),
            task: None,
            name: "db".to_owned(),
            has_ended: false,
            volumes,
        }])
    }
}

pub(super) fn server() -> Server {
    Server::start(FakeBackend {
        inventory: Some(Arc::new(FakeInventory)),
        ..FakeBackend::new()
    })
}

#[tokio::test]
async fn registry_queries_use_the_callers_credentials() {
    let server = server();
    let auth =
        base64::engine::general_purpose::URL_SAFE.encode(r#"{"username":"u","password":"p"}"#);
    let path = "/v1.50/distribution/reg:5000/web:1/json";
    let (status, body) = server.send_with_auth(&auth, Method::GET, path, "").await;
    assert_eq!(status, StatusCode::OK);
    let want = json!({"Descriptor": {"mediaType": "m", "digest": "sha256:aa", "size": 7},
        "Platforms": [{"architecture": "amd64", "os": "linux"}]});
    assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), want);
    for (image, status, message) in [
        (
            "reg:5000/web:1",
            401,
            "unauthorized: authentication required",
        ),
        ("nosuch", 404, "manifest unknown: manifest unknown"),
    ] {
        let path = format!("/distribution/{image}/json");
        assert_eq!(
            server.expect_error(Method::GET, &path, "").await,
            (status, message.to_owned())
        );
    }
}

#[tokio::test]
async fn a_login_is_checked_and_never_echoed() {
    let server = server();
    let good =
        r#"{"username":"u","password":"p","email":"","serveraddress":"https://reg:5000/v2/"}"#;
    let (status, body) = server.send(Method::POST, "/v1.50/auth", good).await;
    let want = json!({"Status": "Login Succeeded", "IdentityToken": ""});
    assert_eq!(
        (status, serde_json::from_slice::<Value>(&body).unwrap()),
        (StatusCode::OK, want)
    );
    for (body, status, want) in [
        (
            good.replace("\"u\"", "\"hidden\""),
            401,
            "unauthorized: authentication required",
        ),
        (
            r#"{"username":["hidden"]}"#.to_owned(),
            400,
            "invalid JSON: expected an object with username, password",
        ),
        (
            "\"hidden\"".to_owned(),
            400,
            "invalid JSON: expected an object with username, password",
        ),
    ] {
        let (got, message) = server.expect_error(Method::POST, "/auth", body).await;
        assert!(
            got == status && message.starts_with(want) && !message.contains("hidden"),
            "{message}"
        );
    }
}

#[tokio::test]
async fn a_pull_without_a_tag_pulls_all_tags_until_one_fails() {
    let auth =
        base64::engine::general_purpose::URL_SAFE.encode(r#"{"username":"u","password":"p"}"#);
    let (_, body) = server()
        .send_with_auth(&auth, Method::POST, "/images/create?fromImage=web", "")
        .await;
    let lines: Vec<Value> = serde_json::Deserializer::from_slice(&body)
        .into_iter()
        .collect::<Result<_, _>>()
        .unwrap();
    let has_started = lines
        .iter()
        .filter(|line| line["status"] == "Pulling from library/web");
    assert_eq!(
        has_started.map(|line| &line["id"]).collect::<Vec<_>>(),
        ["1", "broken"]
    );
    assert!(lines.last().unwrap()["error"].is_string(), "{lines:?}");
}

#[tokio::test]
async fn changes_of_images_and_volumes_are_events() {
    let server = server();
    let auth =
        base64::engine::general_purpose::URL_SAFE.encode(r#"{"username":"u","password":"p"}"#);
    for (method, path, body) in [
        (Method::POST, "/images/create?fromImage=lab/web&tag=1", ""),
        (
            Method::POST,
            "/images/create?fromImage=lab/web&tag=broken",
            "",
        ),
        (Method::POST, "/images/load", "archive"),
        (Method::DELETE, "/images/sha256:7e", ""),
        (Method::DELETE, "/images/sha256:6d", ""),
        (Method::POST, "/volumes/create", r#"{"Name":"new"}"#),
        (Method::DELETE, "/volumes/idle", ""),
        (Method::DELETE, "/volumes/data", ""),
    ] {
        server.send_with_auth(&auth, method, path, body).await;
    }
    let events = server.fake.events.subscribe().history;
    let reported: Vec<_> = events
        .iter()
        .map(|event| format!("{} {} {}", event.kind, event.action, event.id))
        .collect();
    let want = [
        "image pull lab/web:1",
        "image load sha256:6d",
        "image untag sha256:7e",
        "image delete sha256:7e",
        "volume create new",
        "volume destroy idle",
    ];
    assert_eq!(reported, want);
}

#[tokio::test]
async fn images_are_filtered_by_before_and_since() {
    let server = server();
    let count = async |key: &str, other: &str| {
        let filters = format!("%7B%22{key}%22:%5B%22{other}%22%5D%7D");
        server
            .get(&format!("/images/json?filters={filters}"))
            .await
            .as_array()
            .unwrap()
            .len()
    };
    // The one image that is listed is as old as `lab/web:1`, and older than `lab/web:2`.
    assert_eq!(
        (
            count("before", "lab/web:1").await,
            count("before", "lab/web:2").await
        ),
        (0, 1)
    );
    assert_eq!(
        (
            count("since", "lab/web:1").await,
            count("since", "lab/web:2").await
        ),
        (0, 0)
    );
}

#[tokio::test]
async fn a_pull_streams_its_progress() {
    let server = server();
    let auth =
        base64::engine::general_purpose::URL_SAFE.encode(r#"{"username":"u","password":"p"}"#);
    let layer =
        |status: &str| json!({"status": status, "id": "aabbccddeeff", "progressDetail": {}});
    let first = json!({"status": "Pulling from web", "id": "2"});
    for (tag, last) in [
        (
            "2",
            vec![
                layer("Pull complete"),
                json!({"status": "Digest: sha256:aa"}),
                json!({"status": "Status: Image is up to date for reg:5000/web:2"}),
            ],
        ),
        (
            "broken",
            vec![
                json!({"errorDetail": {"message": "no space left on device: /data (make room there)"},
                "error": "no space left on device: /data (make room there)"}),
            ],
        ),
    ] {
        let path = format!("/v1.50/images/create?fromImage=reg%3A5000%2Fweb&tag={tag}");
        let (status, body) = server.send_with_auth(&auth, Method::POST, &path, "").await;
        let lines: Vec<Value> = serde_json::Deserializer::from_slice(&body)
            .into_iter()
            .collect::<Result<_, _>>()
            .unwrap();
        assert_eq!(
            (status, &lines[0]["status"]),
            (StatusCode::OK, &first["status"])
        );
        assert_eq!(
            (&lines[1]["progressDetail"]["current"], &lines[2]),
            (&json!(3), &layer("Download complete"))
        );
        assert_eq!(lines[3..], last, "{tag}");
    }
    let refused = server
        .expect_error(
            Method::POST,
            "/images/create?fromImage=reg%3A5000%2Fweb&tag=1",
            "",
        )
        .await;
    assert_eq!(
        refused,
        (
            404,
            "No such image: reg:5000/web:1 on n1: no basic auth credentials".to_owned()
        )
    );
}

#[tokio::test]
async fn containers_are_listed_as_docker_lists_them() {
    let server = server();
    let running = server.get("/v1.41/containers/json").await;
    assert_eq!(running.as_array().unwrap().len(), 1);
    let one = &running[0];
    let name = format!("/web.2.{}", TaskId(10_000_002));
    assert_eq!(
        (&one["Id"], &one["Names"][0]),
        (&json!("2".repeat(64)), &json!(name))
    );
    assert_eq!(
        (&one["State"], &one["Status"]),
        (&json!("running"), &json!("Up 5 seconds (healthy)"))
    );
    assert_eq!(
        (&one["Command"], &one["Created"]),
        (&json!("sh -c 'sleep 1'"), &json!(1_795_398_714))
    );
    assert_eq!(
        one["Ports"],
        json!([
            {"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"},
            {"PrivatePort": 90, "Type": "tcp"},
        ])
    );
    assert_eq!(
        one["NetworkSettings"]["Networks"]["bridge"],
        Value::Null,
        "its neighbours cannot reach that address"
    );
    let place = &one["NetworkSettings"]["Networks"]["skynet"];
    assert_eq!(
        (&place["IPAddress"], &place["GlobalIPv6Address"]),
        (&json!("10.0.1.2"), &json!("fd00:1::a00:102"))
    );
    assert_eq!(
        (&one["SizeRw"], &one["Mounts"][0]["Name"]),
        (&Value::Null, &json!("data"))
    );
    let all = server.get("/containers/json?all=1&size=1").await;
    let status: Vec<_> = all
        .as_array()
        .unwrap()
        .iter()
        .map(|one| one["Status"].as_str().unwrap())
        .collect();
    assert_eq!(
        status,
        [
            "Created",
            "Up 5 seconds (healthy)",
            "Exited (137) About a minute ago"
        ]
    );
    assert_eq!(
        (&all[0]["SizeRw"], &all[0]["SizeRootFs"]),
        (&json!(4096), &json!(4196))
    );
}

#[tokio::test]
async fn container_listings_are_filtered() {
    let server = server();
    for (query, want) in [
        ("limit=2", &["3", "2"][..]),
        ("limit=-1", &["2"]),
        ("filters={%22status%22:[%22exited%22]}", &["1"]),
        (
            "filters={%22status%22:[%22exited%22,%22created%22]}",
            &["3", "1"],
        ),
        ("all=1&filters={%22exited%22:[%22137%22]}", &["1"]),
        ("all=1&filters={%22exited%22:[%220%22]}", &[]),
        ("all=1&filters={%22name%22:[%22web.3%22]}", &["3"]),
        ("all=1&filters={%22name%22:[%22^/web.3%22]}", &["3"]),
        ("all=1&filters={%22id%22:[%2233%22]}", &["3"]),
        (
            "filters={%22label%22:[%22com.docker.swarm.service.name=web%22]}",
            &["2"],
        ),
        (
            "filters={%22label%22:[%22com.docker.swarm.service.name=other%22]}",
            &[],
        ),
        ("filters={%22ancestor%22:[%22lab/web:1%22]}", &["2"]),
        ("filters={%22ancestor%22:[%22lab/web:2%22]}", &[]),
        ("filters={%22ancestor%22:[%22nosuch%22]}", &[]),
        ("filters={%22is-task%22:[%22true%22]}", &["2"]),
        ("filters={%22is-task%22:[%22false%22]}", &[]),
        (
            "filters={%22network%22:[%22skynet%22],%22volume%22:[%22/d%22],%22health%22:[%22healthy%22]}",
            &["2"],
        ),
        ("filters={%22network%22:[%22other%22]}", &[]),
        (
            "all=1&filters={%22since%22:[%22111%22],%22before%22:[%22333%22]}",
            &["2"],
        ),
    ] {
        let query = query
            .replace('{', "%7B")
            .replace('}', "%7D")
            .replace('[', "%5B")
            .replace(']', "%5D")
            .replace('^', "%5E");
        let found = server.get(&format!("/containers/json?{query}")).await;
        let ids: Vec<_> = found
            .as_array()
            .unwrap()
            .iter()
            .map(|one| &one["Id"].as_str().unwrap()[..1])
            .collect();
        assert_eq!(ids, want, "{query}");
    }
    for (filter, status, message) in [
        (
            "%22status%22:%5B%22idle%22%5D",
            400,
            "invalid filter 'status=idle'",
        ),
        (
            "%22publish%22:%5B%22x%22%5D",
            400,
            "invalid filter 'publish'",
        ),
    ] {
        let path = format!("/containers/json?filters=%7B{filter}%7D");
        assert_eq!(
            server.expect_error(Method::GET, &path, "").await,
            (status, message.to_owned())
        );
    }
}

#[tokio::test]
async fn a_container_is_found_by_name_and_by_identifier() {
    let server = server();
    let name = format!("web.1.{}", TaskId(10_000_001));
    for wanted in [&name, &format!("%2F{name}"), "111", &"1".repeat(64)] {
        let found = server.get(&format!("/containers/{wanted}/json")).await;
        assert_eq!(found["Id"], "1".repeat(64), "{wanted}");
        assert_eq!(
            (&found["Path"], &found["Args"]),
            (&json!("sh"), &json!(["-c", "sleep 1"]))
        );
        let state = &found["State"];
        assert_eq!(
            (&state["Status"], &state["ExitCode"], &state["OOMKilled"]),
            (&json!("exited"), &json!(137), &json!(true))
        );
        assert_eq!(
            (&state["StartedAt"], &state["FinishedAt"]),
            (&json!(at(90).to_string()), &json!(at(70).to_string()))
        );
        assert_eq!(
            (&found["Config"]["Tty"], &found["Config"]["Env"]),
            (&json!(false), &json!(["A=1"]))
        );
        assert_eq!(
            (
                &found["HostConfig"]["Memory"],
                &found["Mounts"][0]["Source"]
            ),
            (&json!(33_554_432), &json!("/data/volumes/data/_data"))
        );
    }
    let running = server.get("/containers/222/json").await;
    let networks = running["NetworkSettings"]["Networks"].as_object().unwrap();
    assert_eq!(Vec::from_iter(networks.keys()), ["skynet"]);
    let check = json!({"Start": at(4).to_string(), "End": at(3).to_string(), "ExitCode": 0, "Output": "fine"});
    assert_eq!(
        running["State"]["Health"],
        json!({"Status": "healthy", "FailingStreak": 0, "Log": [check]})
    );
    assert_eq!(
        running["Config"]["ExposedPorts"],
        json!({"80/tcp": {}, "90/tcp": {}})
    );
    assert_eq!(running["NetworkSettings"]["Ports"]["90/tcp"], Value::Null);
    assert_eq!(
        running["NetworkSettings"]["Ports"]["80/tcp"][0]["HostPort"],
        "8080"
    );
    let never = server.get("/containers/333/json").await;
    assert_eq!(
        (&never["State"]["Status"], &never["State"]["StartedAt"]),
        (&json!("created"), &json!("0001-01-01T00:00:00Z"))
    );
    for path in [
        "/containers/nosuch/json",
        "/containers/nosuch/logs?stdout=1",
        "/containers/web/json",
    ] {
        let (status, message) = server.expect_error(Method::GET, path, "").await;
        assert!(
            status == 404 && message.starts_with("No such container: "),
            "{path}: {message}"
        );
    }
    for (method, path) in [
        (Method::GET, "/containers/111/attach/ws"),
        (Method::POST, "/containers/111/checkpoints"),
    ] {
        let (status, message) = server.expect_error(method, path, "").await;
        assert!(
            status == 501
                && message.starts_with("this operation on containers is not supported yet ("),
            "{path}: {message}"
        );
    }
}

#[tokio::test]
async fn an_exec_starts_once_and_needs_a_running_container() {
    let server = server();
    for (container, body, status, want) in [
        (
            "nosuch",
            r#"{"Cmd":["a"]}"#,
            404,
            "No such container: nosuch",
        ),
        ("111", r#"{"Cmd":["a"]}"#, 409, "is not running"),
        ("222", r#"{"Cmd":null}"#, 400, "No exec command specified"),
        (
            "222",
            r#"{"Cmd":["a"],"Privileged":true}"#,
            501,
            "exec --privileged is not supported",
        ),
    ] {
        let (got, message) = server
            .expect_error(Method::POST, &format!("/containers/{container}/exec"), body)
            .await;
        assert!(
            got == status && message.contains(want),
            "{body}: {got} {message}"
        );
    }
    let body = r#"{"Cmd":["a","b"],"Tty":true,"ConsoleSize":[3,4],"AttachStdin":true}"#;
    let (status, body) = server
        .send(Method::POST, "/containers/222/exec", body)
        .await;
    let created: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(status, StatusCode::CREATED, "{created}");
    let path = |what| format!("/exec/{}/{what}", created["Id"].as_str().unwrap());
    let reported = server.get(&path("json")).await;
    assert_eq!(
        (
            &reported["Running"],
            &reported["OpenStdin"],
            &reported["ExitCode"]
        ),
        (&json!(false), &json!(true), &Value::Null)
    );
    let (status, _) = server
        .expect_error(Method::POST, &path("resize?h=1&w=2"), "")
        .await;
    assert_eq!(status, 409, "it does not run");
    // The fake node cannot run programs.
    let (status, _) = server
        .expect_error(Method::POST, &path("start"), r#"{"Detach":true}"#)
        .await;
    assert_eq!(status, 404);
    assert_eq!(server.get(&path("json")).await["ExitCode"], 126);
    let (status, message) = server
        .expect_error(Method::POST, &path("start"), "{}")
        .await;
    assert!(
        status == 409 && message.ends_with("has already run"),
        "{message}"
    );
    let (status, message) = server
        .expect_error(Method::GET, "/exec/nosuch/json", "")
        .await;
    assert_eq!(
        (status, message.as_str()),
        (404, "No such exec instance: nosuch")
    );
}

#[tokio::test]
async fn container_logs_end_at_until() {
    let server = server();
    let (status, body) = server
        .send(Method::GET, "/containers/222/logs?stdout=1&stderr=1", "")
        .await;
    assert_eq!(
        (status, &body[..]),
        (
            StatusCode::OK,
            &b"\x01\0\0\0\0\0\0\x06hello\n\x02\0\0\0\0\0\0\x05oops\n"[..]
        )
    );
    let (_, body) = server
        .send(
            Method::GET,
            "/containers/222/logs?stderr=1&details=1&timestamps=1",
            "",
        )
        .await;
    assert_eq!(&body[8..], b"1970-01-01T00:00:00.000000000Z  oops\n");
    let (status, message) = server
        .expect_error(Method::GET, "/containers/222/logs", "")
        .await;
    assert_eq!(
        (status, message.as_str()),
        (400, "Bad parameters: you must choose at least one stream")
    );
    let (status, message) = server
        .expect_error(Method::GET, "/containers/222/logs?stdout=1&until=x", "")
        .await;
    assert_eq!(
        (status, message.as_str()),
        (400, "invalid value for until: x")
    );
}

#[tokio::test]
async fn images_volumes_and_their_disk_usage_are_shown() {
    let server = server();
    let image = server.get("/images/lab/web:2/json").await;
    assert_eq!(
        (&image["Id"], &image["Os"], &image["Size"]),
        (&json!("sha256:7e"), &json!("linux"), &json!(150))
    );
    assert_eq!(
        (&image["RootFS"]["Layers"], &image["Config"]["Cmd"]),
        (&json!(["sha256:aa", "sha256:bb"]), &json!(["/web"]))
    );
    let (status, message) = server
        .expect_error(Method::GET, "/images/nosuch/json", "")
        .await;
    assert_eq!(
        (status, message.as_str()),
        (404, "no such image: nosuch: No such image: nosuch")
    );

    let volumes = server
        .get("/volumes?filters=%7B%22name%22:%5B%22da%22%5D%7D")
        .await;
    assert_eq!(
        (
            volumes["Volumes"].as_array().unwrap().len(),
            &volumes["Volumes"][0]["Name"]
        ),
        (1, &json!("data"))
    );
    assert_eq!(
        server.get("/volumes/idle").await["Mountpoint"],
        "/data/volumes/idle/_data"
    );
    for (method, path, status, message) in [
        (Method::GET, "/volumes/x", 404, "get x: no such volume"),
        (Method::DELETE, "/volumes/x", 404, "get x: no such volume"),
        (
            Method::DELETE,
            "/volumes/data",
            409,
            "remove data: volume is in use - [c1, c2]",
        ),
    ] {
        assert_eq!(
            server.expect_error(method, path, "").await,
            (status, message.to_owned())
        );
    }
    assert_eq!(
        server.expect_error(Method::GET, "/networks/x", "").await,
        (404, "network x not found".to_owned())
    );

    let usage = server.get("/system/df").await;
    assert_eq!(usage["LayersSize"], 150);
    let sizes = |image: &Value| {
        ["Size", "SharedSize", "Containers"].map(|name| image[name].as_u64().unwrap())
    };
    assert_eq!(
        [sizes(&usage["Images"][0]), sizes(&usage["Images"][1])],
        [[100, 100, 3], [150, 100, 0]]
    );
    assert_eq!(
        (
            usage["Containers"].as_array().unwrap().len(),
            &usage["Containers"][0]["SizeRw"]
        ),
        (3, &json!(4096))
    );
    let used: Vec<_> = usage["Volumes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|volume| &volume["UsageData"])
        .collect();
    assert_eq!(
        used,
        [
            &json!({"RefCount": 3, "Size": 8192}),
            &json!({"RefCount": 0, "Size": 8192})
        ]
    );
    let images = server.get("/system/df?type=image&type=build-cache").await;
    assert_eq!(
        (
            &images["Volumes"],
            &images["Containers"],
            &images["LayersSize"]
        ),
        (&json!([]), &json!([]), &json!(150))
    );
    assert_eq!(
        server
            .expect_error(Method::GET, "/system/df?type=x", "")
            .await,
        (400, "unknown object type: x".to_owned())
    );
}

#[tokio::test]
async fn a_driver_without_an_inventory_is_reported_as_unsupported() {
    let server = Server::start(FakeBackend::new());
    let (status, message) = server
        .expect_error(Method::GET, "/containers/json", "")
        .await;
    assert_eq!(
        (status, message.as_str()),
        (501, "looking at containers is not supported yet")
    );
}

#[tokio::test]
async fn a_node_without_an_engine_is_pruned_as_docker_prunes_one() {
    let server = server();
    let nothing = json!({"ImagesDeleted": null, "SpaceReclaimed": 0});
    let unused = json!({"ImagesDeleted": [{"Untagged": "lab/web:2"}, {"Deleted": "sha256:7e"}], "SpaceReclaimed": 0});
    for (path, want) in [
        (
            "/containers/prune",
            json!({"ContainersDeleted": null, "SpaceReclaimed": 0}),
        ),
        (
            "/build/prune?all=1",
            json!({"CachesDeleted": null, "SpaceReclaimed": 0}),
        ),
        ("/images/prune", nothing.clone()),
        (
            "/images/prune?filters=%7B%22dangling%22:%7B%22true%22:true%7D%7D",
            nothing.clone(),
        ),
        (
            "/images/prune?filters=%7B%22dangling%22:%7B%22false%22:true%7D%7D",
            unused,
        ),
        (
            "/images/prune?filters=%7B%22dangling%22:%5B%220%22%5D,%22label%22:%5B%22a%22%5D%7D",
            nothing.clone(),
        ),
        (
            "/images/prune?filters=%7B%22dangling%22:%5B%220%22%5D,%22until%22:%5B%225%22%5D%7D",
            nothing,
        ),
    ] {
        let (status, body) = server.send(Method::POST, path, "").await;
        assert_eq!(
            (status, serde_json::from_slice::<Value>(&body).unwrap()),
            (StatusCode::OK, want),
            "{path}"
        );
    }
    let (status, message) = server
        .expect_error(
            Method::POST,
            "/images/prune?filters=%7B%22name%22:%5B%5D%7D",
            "",
        )
        .await;
    assert_eq!((status, &*message), (400, "invalid filter 'name'"));
}
