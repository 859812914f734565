//! Tests of a service's data and of previews, on a store that is written directly.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::{CopySource, NodeRequest, PlanRequest, PlannedService};
use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::spec::Availability;
use shoal_protocol::value::{ClusterObject, NodeStatus, Slot, SlotTask, Value};
use shoal_protocol::write::{CredentialsChange, Write};
use shoal_protocol::{ClusterId, Key, Level, Now, Stamp, TaskId, TaskState, Time, WallTime};

use super::usage::Usage;
use super::*;
use crate::core::catalog::write_rules::{WriteVersion, plan_write};
use crate::core::preview::data_warnings;
use crate::membership::topology::Topology;
use crate::scheduler::{Cluster, Node};
use crate::scheduling::forecast::Scene;
use crate::task::lifecycle::Lifecycle;

const DB: ServiceId = ServiceId(7 << 120);

const NOW: Now = Now {
    time: Time(0),
    wall: WallTime(1),
};

/// Three nodes with 1, 2 and 3 GiB of memory.
struct World {
    store: Store,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            store: Store::new(),
        };
        let cluster =
            ClusterObject::first(ClusterId(1), NodeId(1), String::new(), Vec::new(), NOW.wall);
        world.put(Key::Cluster, &Value::Cluster(cluster));
        world.put(Key::LEVEL, &Value::Level(Level::CURRENT));
        for node in 1..=3 {
            world.write(&Write::AdmitNode {
                id: NodeId(node),
                role: Role::Worker,
                availability: Availability::Active,
            });
            world.set_volumes(node, &[]);
        }
        world
    }

    fn put(&mut self, key: Key, value: &Value) {
        let stamp = Stamp {
            seq: self.store.stamp(&key).map_or(1, |stamp| stamp.seq + 1),
            ..Stamp::default()
        };
        let author = match key {
            Key::NodeStatus(node) | Key::TaskStatus(node, _) => node,
            _ => NodeId(1),
        };
        self.store.put(key, stamp, author, Some(value)).unwrap();
    }

    fn write(&mut self, write: &Write) {
        let at = WriteVersion {
            index: self.store.last_index() + 1,
            wall: NOW.wall,
        };
        for (key, value) in plan_write(write, &self.store, |_| false, at)
            .unwrap()
            .changes
        {
            self.put(key, &value.unwrap());
        }
    }

    fn set_volumes(&mut self, node: u128, volumes: &[&str]) {
        let status = NodeStatus {
            hostname: format!("n{node}"),
            memory_bytes: (node as u64) << 30,
            volumes: volumes
                .iter()
                .map(|name| ((*name).to_owned(), None))
                .collect(),
            nonempty_image_volumes: volumes.iter().map(|name| (*name).to_owned()).collect(),
            ..NodeStatus::default()
        };
        self.put(Key::NodeStatus(NodeId(node)), &Value::NodeStatus(status));
    }

    fn deploy(&mut self, spec: &ServiceSpec) {
        let write = match self.store.service(DB) {
            None => Write::CreateService {
                id: DB,
                spec: spec.to_json(),
                credentials: None,
            },
            Some(service) => Write::UpdateService {
                id: DB,
                version: service.index,
                spec: spec.to_json(),
                rollback: false,
                credentials: CredentialsChange::Keep,
            },
        };
        self.write(&write);
    }

    /// Lets the first replica run on n2, with these volumes of its image.
    fn run(&mut self, unnamed: &[(&str, &str)]) {
        let task = SlotTask {
            id: TaskId(1),
            node: Some(NodeId(2)),
            desired: TaskState::Running,
            ..SlotTask::default()
        };
        self.put(
            Key::Slot(DB, FIRST_SLOT),
            &Value::Slot(Slot::new(vec![task])),
        );

        let mut report = Lifecycle::assigned(DB, FIRST_SLOT, NOW).status;
        (report.state, report.keeps_data) = (TaskState::Running, true);
        let unnamed = unnamed
            .iter()
            .map(|(target, name)| ((*target).to_owned(), (*name).to_owned()));
        report.unnamed_volumes = Some(unnamed.collect());
        self.put(
            Key::TaskStatus(NodeId(2), TaskId(1)),
            &Value::TaskReport(report),
        );
    }

    fn scene(&self) -> Scene {
        let nodes = self.store.nodes();
        let nodes = nodes.map(|(id, _, spec)| (id, Node::new(spec, self.store.node_status(id))));
        Scene {
            store: self.store.clone(),
            cluster: Cluster::new(nodes.collect()),
            voters: VoterSet::default(),
            topology: Topology::default(),
            indirect: Default::default(),
            inventories: BTreeMap::new(),
            now: NOW,
        }
    }
}

/// Returns `shop_db` with mounts in the form `SOURCE:TARGET`, and with `more` merged into its JSON.
fn db(mounts: &[&str], more: &Json) -> ServiceSpec {
    let mount = |text: &&str| {
        let (source, target) = text.split_once(':').unwrap();
        let kind = if source.starts_with('/') {
            "bind"
        } else {
            "volume"
        };
        json!({"Type": kind, "Source": source, "Target": target})
    };
    let mut spec = json!({
        "Name": "shop_db",
        "Labels": {"com.docker.stack.namespace": "shop", "shoal.image-volumes": "keep"},
        "TaskTemplate": {"ContainerSpec": {"Image": "pg", "Mounts": Vec::from_iter(mounts.iter().map(mount))}},
    });
    merge(&mut spec, more);
    ServiceSpec::parse(&spec.to_string()).unwrap()
}

fn merge(into: &mut Json, more: &Json) {
    match more.as_object() {
        Some(fields) => fields
            .iter()
            .for_each(|(name, value)| merge(&mut into[name], value)),
        None => into.clone_from(more),
    }
}

fn replicas(count: u32) -> Json {
    json!({"Mode": {"Replicated": {"Replicas": count}}})
}

fn only_on(node: &str) -> Json {
    json!({"TaskTemplate": {"Placement": {"Constraints": [format!("node.hostname=={node}")]}}})
}

fn image_volume() -> String {
    Owner::of(DB, "shop_db", &BTreeMap::new()).volume("/data")
}

#[test]
fn each_change_of_storage_names_the_data_that_stay_behind() {
    let image = image_volume();
    let none = json!({});
    let discard = json!({"Labels": {"shoal.image-volumes": "discard"}});
    // The mounts before and after, what else changes, a part of the message, and the volume that could get a copy.
    for (before, after, more, message, copy) in [
        ("old:/data", "old:/data", &none, None, None),
        (
            "old:/data",
            "new:/data",
            &none,
            Some("stays in volume old on node n2"),
            Some("new"),
        ),
        (
            "old:/data",
            "/srv/db:/data",
            &none,
            Some("gets host path /srv/db"),
            None,
        ),
        (
            "old:/data",
            "",
            &none,
            Some("/data is no longer kept"),
            None,
        ),
        (
            "old:/data",
            "old:/var/data",
            &none,
            Some("moves from /data to /var/data"),
            None,
        ),
        (
            "old:/data",
            "old:/data wal:/data/wal",
            &none,
            Some("hides what volume old"),
            None,
        ),
        (
            "old:/data",
            "old:/data",
            &only_on("n1"),
            Some("shoal volume move old"),
            None,
        ),
        (
            "/srv/db:/data",
            "new:/data",
            &none,
            Some("host path /srv/db on node n2"),
            Some("new"),
        ),
        (
            "/srv/db:/data",
            "/srv/db:/data",
            &only_on("n1"),
            Some("starts without its data"),
            None,
        ),
        (
            "slot-{{.Task.Slot}}:/data",
            "new:/data",
            &none,
            Some("volume slot-1 on node n2"),
            Some("new"),
        ),
        (
            "slot-{{.Task.Slot}}:/data",
            "slot-1:/data",
            &none,
            None,
            None,
        ),
        ("", "", &none, None, None),
        ("", "new:/data", &none, Some(image.as_str()), Some("new")),
        ("", &format!("{image}:/data"), &none, None, None),
        ("", "", &discard, Some(image.as_str()), None),
    ] {
        let mut world = World::new();
        let [old, new] = [before, after].map(|mounts| Vec::from_iter(mounts.split_whitespace()));
        world.deploy(&db(&old, &none));
        world.set_volumes(2, &["old", "slot-1", &image]);
        let unnamed = [("/data", image.as_str())];
        world.run(if old.is_empty() { &unnamed } else { &[] });

        let current = world.store.service_spec(DB).unwrap();
        let found = changes::compare(&world.store, (DB, current), (DB, &db(&new, more)));
        let row = format!("{before} -> {after}: {found:?}");
        assert_eq!(found.len(), usize::from(message.is_some()), "{row}");
        if let Some(change) = found.first() {
            assert!(change.message.contains(message.unwrap()), "{row}");
            assert_eq!(
                change.copy.as_ref().map(|copy| copy.volume.as_str()),
                copy,
                "{row}"
            );
        }
    }
}

#[test]
fn no_copy_is_offered_into_a_volume_that_holds_the_data_of_a_service() {
    let mut world = World::new();
    world.deploy(&db(&["aa:/a", "bb:/b"], &json!({})));
    world.set_volumes(2, &["aa", "bb", "cc"]);
    let current = world.store.service_spec(DB).unwrap();

    let found = changes::compare(
        &world.store,
        (DB, current),
        (DB, &db(&["bb:/a", "cc:/b"], &json!({}))),
    );
    assert_eq!(found[0].copy, None);
    let copy = found[1].copy.as_ref().unwrap();
    assert_eq!(
        (&copy.source, copy.replaces),
        (&CopySource::Volume("bb".to_owned()), true)
    );
}

#[test]
fn the_data_of_a_service_without_tasks_and_what_its_stack_has_left_are_needed() {
    let image = image_volume();
    let mut world = World::new();
    world.deploy(&db(&["earlier:/named"], &replicas(0)));
    world.deploy(&db(
        &[
            "named:/named",
            "db-{{.Task.Slot}}:/slot",
            "shop_tmp-{{.Task.ID}}:/t",
        ],
        &replicas(0),
    ));
    let rows = [
        ("named", true, None),
        ("db-12", true, None),
        (image.as_str(), true, None),
        ("earlier", true, Some("service shop_db")),
        ("shop_old", true, Some("stack shop")),
        ("named.aside-1", true, None),
        ("db-x", false, None),
        ("shop_tmp-abc", false, None),
        ("blog_db", false, None),
    ];
    world.set_volumes(2, &rows.map(|(name, ..)| name));

    let usage = Usage::new(&world.store);
    for (name, is_protected, left_by) in rows {
        assert_eq!(usage.is_protected(NodeId(2), name), is_protected, "{name}");
        assert_eq!(usage.left_by(NodeId(2), name).as_deref(), left_by, "{name}");
    }
}

#[test]
fn a_volume_that_the_image_no_longer_declares_is_left_over() {
    let image = image_volume();
    let mut world = World::new();
    world.deploy(&db(&[], &json!({})));
    world.set_volumes(2, &[&image]);
    world.run(&[]);

    let left_by = Usage::new(&world.store).left_by(NodeId(2), &image);
    assert_eq!(left_by.as_deref(), Some("service shop_db"));
}

#[test]
fn a_change_of_the_writers_gets_an_accurate_warning() {
    let start_first = json!({"UpdateConfig": {"Order": "start-first"}});
    let mut shared = start_first.clone();
    merge(&mut shared, &json!({"Labels": {"shoal.volumes": "shared"}}));
    let mut chosen = replicas(2);
    merge(&mut chosen, &json!({"Labels": {"shoal.volumes": "shared"}}));

    for (more, expected) in [
        (start_first, Some("is updated stop-first")),
        (shared, None),
        (replicas(2), Some("had one writer of volume db")),
        (chosen, None),
        (replicas(0), None),
    ] {
        let mut world = World::new();
        world.deploy(&db(&["db:/data"], &json!({})));
        world.set_volumes(2, &["db"]);
        world.run(&[]);

        let warnings = data_warnings(&world.store, (DB, &db(&["db:/data"], &more)));
        assert_eq!(
            warnings.len(),
            usize::from(expected.is_some()),
            "{more}: {warnings:?}"
        );
        assert!(
            warnings.concat().contains(expected.unwrap_or_default()),
            "{warnings:?}"
        );
    }
}

#[test]
fn replicas_of_a_service_with_image_volumes_get_a_warning() {
    let image = image_volume();
    let mut world = World::new();
    world.deploy(&db(&[], &json!({})));
    world.set_volumes(2, &[&image]);
    world.run(&[("/data", &image)]);

    let warnings = data_warnings(&world.store, (DB, &db(&[], &replicas(3)))).concat();
    assert!(warnings.contains("only the first of its 3"), "{warnings}");
}

#[test]
fn another_device_under_the_same_name_is_reported_as_ignored() {
    let bound = |device: &str| {
        let options = json!({"DriverConfig": {"Options": {"o": "bind", "device": device}}});
        let mut spec = db(&["db:/data"], &json!({}));
        spec.task_template.container_spec.mounts[0].volume_options =
            serde_json::from_value(options).unwrap();
        spec
    };
    let mut world = World::new();
    world.deploy(&bound("/srv/a"));
    world.run(&[]);

    let warnings = data_warnings(&world.store, (DB, &bound("/srv/b"))).concat();
    assert!(
        warnings.contains(
            "stays in host path /srv/a on node n2, but other nodes would use host path /srv/b"
        ),
        "{warnings}"
    );
}

fn planned(spec: ServiceSpec) -> PlannedService {
    PlannedService {
        name: spec.name.clone(),
        spec: Some(spec),
        ..PlannedService::default()
    }
}

#[test]
fn a_review_refuses_what_the_real_writes_would_in_their_order() {
    let port = |name: &str, port: u16| {
        let ports = json!([{"TargetPort": 1, "PublishedPort": port}]);
        db(
            &[],
            &json!({"Name": name, "EndpointSpec": {"Ports": ports}}),
        )
    };
    let route = db(
        &[],
        &json!({"Name": "web", "Labels": {"shoal.http.80": "shop.test"}}),
    );
    let unprotected = db(&[], &json!({"Labels": {"shoal.on-node-loss": "promote"}}));
    let removal = PlannedService {
        name: "shop_db".to_owned(),
        ..PlannedService::default()
    };
    let mut world = World::new();
    world.deploy(&port("shop_db", 5432));

    for (writes, refused) in [
        (vec![planned(port("new", 5432))], Some("service new")),
        (vec![planned(unprotected)], Some("service shop_db")),
        (vec![removal, planned(port("new", 5432))], None),
        (
            vec![planned(port("shop_db", 5433)), planned(port("new", 5432))],
            None,
        ),
        (
            vec![planned(route), planned(port("new", 80))],
            Some("service new"),
        ),
    ] {
        let request = PlanRequest {
            writes,
            ..PlanRequest::default()
        };
        let review = world.scene().review(&request);
        let refusals = &review.refusals;
        assert_eq!(
            refusals.first().map(|it| it.subject.as_str()),
            refused,
            "{request:?} {review:?}"
        );
    }
}

#[test]
fn a_review_knows_the_objects_that_the_deployment_creates() {
    let secret = json!({"SecretID": "new", "SecretName": "key", "File": {"Name": "key", "UID": "0", "GID": "0"}});
    let more = json!({"TaskTemplate": {"Networks": [{"Target": "net"}], "ContainerSpec": {"Secrets": [secret]}}});
    let mut request = PlanRequest {
        writes: vec![planned(db(&[], &more))],
        ..PlanRequest::default()
    };
    let scene = World::new().scene();
    assert_eq!(scene.review(&request).refusals.len(), 1);

    request.new_secrets = vec!["key".to_owned()];
    let network = json!({"Name": "net", "Driver": "overlay"});
    request.new_networks = vec![shoal_protocol::json::read_value(network).unwrap()];
    assert_eq!(scene.review(&request).refusals, []);
}

#[test]
fn the_scheduler_chooses_among_candidates_by_their_resources() {
    let group = |gibibytes: &[u64]| {
        let reserving = |size: &u64| {
            db(
                &[],
                &json!({"TaskTemplate": {"Resources": {"Reservations": {"MemoryBytes": size << 30}}}}),
            )
        };
        NodeRequest {
            services: gibibytes.iter().map(reserving).collect(),
            candidates: vec![
                vec![NodeId(1).to_string()],
                vec![NodeId(2).to_string(), NodeId(3).to_string()],
            ],
        }
    };

    let choices =
        World::new()
            .scene()
            .choose_nodes(&[group(&[2, 1]), group(&[2]), group(&[2]), group(&[1])]);
    let nodes = Vec::from_iter(choices.iter().map(|choice| choice.node.parse().ok()));
    assert_eq!(
        nodes,
        [Some(NodeId(3)), Some(NodeId(2)), None, Some(NodeId(1))]
    );
    assert!(
        choices[2].refusal.contains("insufficient resources"),
        "{choices:?}"
    );
}
