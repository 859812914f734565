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
use shoal_control::task::ContainerPlan;
use shoal_control::task::health::HealthStatus;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::Reference;
use shoal_protocol::spec::mount::MountKind;
use shoal_protocol::spec::templates::TaskContext;
use shoal_protocol::spec::{ContainerSpec, Limits, Mount, NodeNetwork, PublishMode};
use shoal_volumes::moves::TarStream;

use super::*;

mod container_ops;
mod containers;
mod images;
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
            stable_hostname: None,
            cdi_devices: Vec::new(),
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
        (501, "inspecting containers is not supported yet")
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
