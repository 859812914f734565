use serde_json::{Value, json};

use super::clusters::{Existing, Source, text};
use super::plan::{Plan, make};

/// Returns a swarm with a stack `shop` of a web server and a database, a job, and a global service with a volume.
fn swarm() -> Source {
    let service = |name: &str, mode: Value, container: Value| {
        let labels = if name.starts_with("shop") {
            json!({"com.docker.stack.namespace": "shop"})
        } else {
            json!({})
        };
        let template = json!({"ContainerSpec": container, "Networks": [{"Target": "n1"}]});
        json!({"ID": name, "Spec": {"Name": name, "Labels": labels, "Mode": mode, "TaskTemplate": template}})
    };
    let secrets = json!([{"File": {"Name": "key"}, "SecretID": "s1", "SecretName": "key"}]);
    let configs = json!([{"ConfigID": "c1", "ConfigName": "site"}]);
    let socket = json!([{"Type": "bind", "Source": "/var/run/docker.sock", "Target": "/s"}]);
    let volume = json!([{"Type": "volume", "Source": "data", "Target": "/data"}]);
    let mut web = service(
        "shop_web",
        json!({"Replicated": {"Replicas": 3}}),
        json!({"Configs": configs, "Mounts": socket}),
    );
    web["Spec"]["EndpointSpec"] =
        json!({"Ports": [{"TargetPort": 80, "PublishedPort": 80}, {"TargetPort": 80}]});
    web["Endpoint"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 80}, {"TargetPort": 80, "PublishedPort": 30001}]});
    Source {
        services: vec![
            web,
            service(
                "shop_db",
                json!({"Replicated": {"Replicas": 1}}),
                json!({"Secrets": secrets, "Mounts": volume}),
            ),
            service("migrate", json!({"ReplicatedJob": {}}), json!({})),
            service("agent", json!({"Global": {}}), json!({"Mounts": volume})),
        ],
        tasks: vec![
            json!({"ServiceID": "shop_db", "NodeID": "m", "Spec": {"ContainerSpec": {"Secrets": secrets}},
            "Status": {"State": "running", "ContainerStatus": {"ContainerID": "0123456789abcdef"}}}),
        ],
        nodes: vec![
            json!({"ID": "m", "Description": {"Hostname": "old"}, "Spec": {"Labels": {"disk": "fast ssd"}}}),
        ],
        networks: vec![
            json!({"Id": "n0", "Name": "ingress", "Scope": "swarm", "Ingress": true}),
            json!({"Id": "n1", "Name": "back", "Scope": "swarm", "Driver": "overlay",
                "Options": {"com.docker.network.driver.overlay.vxlanid_list": "4097"}}),
            json!({"Id": "n2", "Name": "unused", "Scope": "swarm", "Driver": "overlay"}),
            json!({"Id": "n3", "Name": "docker_gwbridge", "Scope": "local", "Driver": "bridge"}),
        ],
        configs: vec![json!({"ID": "c1", "Spec": {"Name": "site", "Data": "eA=="}})],
        secrets: vec![json!({"ID": "s1", "Spec": {"Name": "key", "Labels": {"a": "b"}}})],
    }
}

fn with_secret() -> Existing {
    Existing {
        secrets: [("key".to_owned(), json!({"ID": "new"}))].into(),
        ..Existing::default()
    }
}

fn created(plan: &Plan) -> Vec<String> {
    plan.objects()
        .map(|(kind, spec)| format!("{kind} {}", text(&spec["Name"])))
        .collect()
}

#[test]
fn services_without_data_start_and_the_rest_is_explained() {
    let plan = make(&swarm(), &Existing::default(), &[]).unwrap();
    assert_eq!(
        created(&plan),
        [
            "network back",
            "network unused",
            "config site",
            "service shop_web"
        ]
    );
    assert_eq!(plan.networks[0]["Options"], json!({}));
    let web = &plan.services[0];
    assert_eq!(web["Mode"]["Replicated"]["Replicas"], 3);
    assert_eq!(web["TaskTemplate"]["Networks"][0]["Target"], "back");
    assert_eq!(web["EndpointSpec"]["Ports"][1]["PublishedPort"], 30001);
    assert_eq!(plan.waiting, 1);
    let advice = plan.advice.concat();
    for want in [
        "ssh root@old 'docker exec -u 0 0123456789ab cat /run/secrets/key' | shoal secret create --label a=b key -",
        "shoal node update --label-add 'disk=fast ssd' NODE",
        "Service shop_db waits for its secrets: key",
        "Service migrate is a job",
        "Service agent is global and stateful",
    ] {
        assert!(advice.contains(want), "{want}\n{advice}");
    }
}

#[test]
fn a_service_with_data_never_starts_beside_the_swarms() {
    let mut existing = with_secret();
    let plan = make(&swarm(), &existing, &["shop_db".to_owned()]).unwrap();
    assert_eq!(created(&plan), ["network back", "service shop_db"]);
    let mut db = plan.services[0].clone();
    assert_eq!(db["Mode"]["Replicated"]["Replicas"], 0);
    existing.fill_ids(&mut db).unwrap();
    assert_eq!(
        db["TaskTemplate"]["ContainerSpec"]["Secrets"][0]["SecretID"],
        "new"
    );
    let steps = "(set -o pipefail; ssh root@old 'docker ps -qf volume=data | xargs -r docker wait >&2; \
                 tar -C \"$(docker volume inspect -f {{.Mountpoint}} data)\" --numeric-owner -c .' | \
                 shoal volume restore --node NODE data) &&\n  shoal service scale shop_db=1\n";
    assert!(plan.advice.concat().ends_with(steps), "{:?}", plan.advice);

    existing.networks.insert("back".to_owned(), json!({}));
    existing
        .services
        .insert("shop_db".to_owned(), json!({"Spec": db}));
    let again = make(&swarm(), &existing, &["shop_db".to_owned()]).unwrap();
    assert_eq!(
        (created(&again), again.advice),
        (Vec::new(), plan.advice),
        "the steps are told until they are done"
    );

    let mut scaled_down = Source {
        tasks: Vec::new(),
        ..swarm()
    };
    scaled_down.services[1]["PreviousSpec"] = scaled_down.services[1]["Spec"].clone();
    scaled_down.services[1]["Spec"]["Mode"]["Replicated"]["Replicas"] = json!(0);
    let advice = make(&scaled_down, &existing, &["shop_db".to_owned()])
        .unwrap()
        .advice
        .concat();
    assert!(
        advice.ends_with(&steps.replace("@old", "@OLD_NODE")),
        "{advice}"
    );

    let mut replicated = swarm();
    replicated.services[1]["Spec"]["Mode"]["Replicated"]["Replicas"] = json!(2);
    let plan = make(&replicated, &existing, &["shop_db".to_owned()]).unwrap();
    let advice = plan.advice.concat();
    assert!(advice.contains("shoal.volumes=per-replica"), "{advice}");
}

#[test]
fn pasted_steps_start_no_service_whose_data_the_user_has_to_bring() {
    let mut swarm = swarm();
    swarm.services[1]["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{"Type": "bind", "Source": "/srv/db"}]);
    let advice = make(&swarm, &with_secret(), &["shop_db".to_owned()])
        .unwrap()
        .advice
        .concat();
    let last =
        "share it\n  # then, once no task of it runs in the swarm: shoal service scale shop_db=1\n";
    assert!(advice.ends_with(last), "{advice}");
}

#[test]
fn names_choose_stacks_and_services_with_what_they_use() {
    for (name, want) in [
        (
            "shop",
            &[
                "network back",
                "config site",
                "service shop_db",
                "service shop_web",
            ][..],
        ),
        ("migrate", &["network back", "service migrate"]),
        ("agent", &["network back", "service agent"]),
    ] {
        assert_eq!(
            created(&make(&swarm(), &with_secret(), &[name.to_owned()]).unwrap()),
            want,
            "{name}"
        );
    }
    let error = make(&swarm(), &with_secret(), &["shp".to_owned()]).unwrap_err();
    assert_eq!(error, "the swarm has no stack or service shp");
}

#[test]
fn a_host_name_cannot_add_a_command() {
    let mut swarm = swarm();
    swarm.nodes[0]["Description"]["Hostname"] = json!("x';reboot\n");
    let advice = make(&swarm, &Existing::default(), &[])
        .unwrap()
        .advice
        .concat();
    assert!(
        advice.contains(r"ssh 'root@x'\'';reboot ' 'docker exec"),
        "{advice}"
    );
}
