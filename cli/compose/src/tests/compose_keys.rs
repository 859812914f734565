//! The keys that `docker stack` ignores or refuses reach the spec.

use serde_json::{Value as Json, json};

use super::{Case, web};

#[test]
fn keys_of_compose_reach_the_spec_without_a_warning() {
    let tmpfs =
        |target, options| json!([{"Type": "tmpfs", "Target": target, "TmpfsOptions": options}]);
    for (keys, pointer, want) in [
        (
            "network_mode: host\nports: ['80:80']",
            "/Networks",
            json!([{"Target": "host"}]),
        ),
        (
            "network_mode: none",
            "/Networks",
            json!([{"Target": "none"}]),
        ),
        (
            "container_name: front\nexpose: [80]",
            "/Networks/0/Aliases",
            json!(["web", "front"]),
        ),
        ("container_name: web", "/Networks/0/Aliases", json!(["web"])),
        (
            "security_opt: ['no-new-privileges:true']",
            "/ContainerSpec/Privileges/NoNewPrivileges",
            json!(true),
        ),
        (
            "security_opt: [seccomp=unconfined]",
            "/ContainerSpec/Privileges/Seccomp/Mode",
            json!("unconfined"),
        ),
        (
            "security_opt: ['apparmor:unconfined']",
            "/ContainerSpec/Privileges/AppArmor/Mode",
            json!("disabled"),
        ),
        (
            "tmpfs: /t:rw,noexec,size=1k,mode=700",
            "/ContainerSpec/Mounts",
            tmpfs("/t", json!({"SizeBytes": 1024, "Mode": 0o700})),
        ),
        (
            "shm_size: 1kb",
            "/ContainerSpec/Mounts",
            tmpfs("/dev/shm", json!({"SizeBytes": 1024, "Mode": 0o1777})),
        ),
        (
            "shm_size: 1g\nvolumes: ['/a:/dev/shm', '/b:/dev/shm/']",
            "/ContainerSpec/Mounts/0/Source",
            json!("/b"),
        ),
        ("pid: host", "/ContainerSpec/PidMode", json!("host")),
        ("ipc: host", "/ContainerSpec/IpcMode", json!("host")),
        ("ipc: shareable", "/ContainerSpec/IpcMode", Json::Null),
        (
            "ipc: host\nshm_size: 1g",
            "/ContainerSpec/Mounts",
            Json::Null,
        ),
        ("privileged: true", "/ContainerSpec/Privileged", json!(true)),
        (
            "devices: ['/dev/a:r']",
            "/ContainerSpec/Devices",
            json!([{"PathOnHost": "/dev/a", "PathInContainer": "/dev/a", "CgroupPermissions": "r"}]),
        ),
        (
            "gpus: all",
            "/ContainerSpec/DeviceRequests",
            json!([{"Count": -1}]),
        ),
        (
            "gpus: [{driver: nvidia, device_ids: [0, '1,2']}, {count: 0}]",
            "/ContainerSpec/DeviceRequests",
            json!([{"Driver": "nvidia", "DeviceIDs": ["0", "1", "2"]}]),
        ),
        (
            "deploy: {resources: {reservations: {devices: [{driver: nvidia, count: 2, capabilities: [gpu]}, {count: all, capabilities: [utility]}]}}}",
            "/ContainerSpec/DeviceRequests",
            json!([{"Driver": "nvidia", "Count": 2}, {"Count": -1}]),
        ),
        (
            "deploy: {resources: {reservations: {devices: [{driver: cdi, device_ids: [a.b/c=d], capabilities: [gpu]}]}}}",
            "/ContainerSpec/DeviceRequests",
            json!([{"DeviceIDs": ["a.b/c=d"]}]),
        ),
        (
            "devices: ['nvidia.com/gpu=0:1', /dev/a]",
            "/ContainerSpec/DeviceRequests",
            json!([{"DeviceIDs": ["nvidia.com/gpu=0:1"]}]),
        ),
        (
            "tmpfs: /t:exec,uid=7,size=5%",
            "/ContainerSpec/Mounts",
            tmpfs(
                "/t",
                json!({"Options": [["exec"], ["uid", "7"], ["size", "5%"]]}),
            ),
        ),
        ("entrypoint: []", "/ContainerSpec/Command", json!([""])),
        (
            "extra_hosts: {a: [1.1.1.1, '::1']}",
            "/ContainerSpec/Hosts",
            json!(["1.1.1.1 a", "::1 a"]),
        ),
        (
            "environment: ['A={{.Title}}', 'B={{.Task.Slot}}']",
            "/ContainerSpec/Env",
            json!(["A={{\"{{\"}}.Title}}", "B={{.Task.Slot}}"]),
        ),
        (
            "stop_grace_period: 1d1s",
            "/ContainerSpec/StopGracePeriod",
            json!(86_401_000_000_000u64),
        ),
        (
            "mem_limit: -1\npids_limit: -1\ncpu_quota: 50000",
            "/Resources/Limits",
            json!({"NanoCPUs": 500_000_000}),
        ),
        (
            "deploy: {restart_policy: {condition: unless-stopped}}",
            "/RestartPolicy/Condition",
            json!("any"),
        ),
        ("restart: no", "/RestartPolicy/Condition", json!("none")),
        ("command: a", "/RestartPolicy", Json::Null),
        ("command: a\nports: [80]", "/RestartPolicy", Json::Null),
    ] {
        let case = Case::of(&[&web(keys)]);
        assert_eq!(
            case.spec()["TaskTemplate"]
                .pointer(pointer)
                .unwrap_or(&Json::Null),
            &want,
            "{keys}"
        );
        case.assert_warning("");
    }
}

#[test]
fn nvidias_runtime_asks_for_the_gpus_that_it_would_provide() {
    let all = json!([{"Driver": "nvidia", "Count": -1}]);
    for (keys, want) in [
        ("", all.clone()),
        ("environment: [NVIDIA_VISIBLE_DEVICES]", all.clone()),
        ("environment: [NVIDIA_VISIBLE_DEVICES=all]", all),
        (
            "environment: ['NVIDIA_VISIBLE_DEVICES=0,GPU-a']",
            json!([{"Driver": "nvidia", "DeviceIDs": ["0", "GPU-a"]}]),
        ),
        (
            "environment: [NVIDIA_VISIBLE_DEVICES=nvidia.com/gpu=1]",
            json!([{"DeviceIDs": ["nvidia.com/gpu=1"]}]),
        ),
        ("environment: [NVIDIA_VISIBLE_DEVICES=void]", Json::Null),
        ("environment: [NVIDIA_VISIBLE_DEVICES=]", Json::Null),
        (
            "environment: [NVIDIA_VISIBLE_DEVICES=all]\ngpus: [{count: 1}]",
            json!([{"Count": 1}]),
        ),
        (
            "deploy: {resources: {reservations: {devices: [{count: 0, capabilities: [gpu]}]}}}",
            Json::Null,
        ),
        (
            "devices: [nvidia.com/gpu=1]",
            json!([{"DeviceIDs": ["nvidia.com/gpu=1"]}]),
        ),
    ] {
        let case = Case::of(&[&web(&format!("runtime: nvidia\n{keys}"))]);
        assert_eq!(case.container()["DeviceRequests"], want, "{keys}");
        case.assert_warning("");
    }
}

#[test]
fn a_key_that_confines_or_that_the_program_needs_is_never_ignored() {
    for (keys, path) in [
        (
            "security_opt: [no-new-privileges, seccomp=own.json]",
            "security_opt[1]",
        ),
        ("security_opt: ['apparmor:own']", "security_opt[0]"),
        ("security_opt: ['label=type:own_t']", "security_opt[0]"),
        ("runtime: runsc", "runtime"),
        (
            "runtime: nvidia\nenvironment: [NVIDIA_VISIBLE_DEVICES=none]",
            "environment.NVIDIA_VISIBLE_DEVICES",
        ),
        ("gpus: [{options: {a: b}}]", "gpus[0].options"),
        ("pid: service:db", "pid"),
        ("ipc: container:db", "ipc"),
        ("ipc: none", "ipc"),
        ("uts: host", "uts"),
        ("cgroup: host", "cgroup"),
        ("cgroup_parent: small", "cgroup_parent"),
        ("userns_mode: keep-id", "userns_mode"),
        ("mem_limit: 64m\nmemswap_limit: 64m", "memswap_limit"),
        ("mem_limit: 64m\nmemswap_limit: -1", "memswap_limit"),
        ("storage_opt: {size: 1G}", "storage_opt"),
        ("blkio_config: {weight: 10}", "blkio_config"),
        ("cpu_rt_runtime: 400ms", "cpu_rt_runtime"),
        ("device_cgroup_rules: ['c 1:3 r']", "device_cgroup_rules"),
        ("domainname: a.example", "domainname"),
        ("external_links: [db]", "external_links"),
        ("links: [db]", "links"),
        ("mac_address: '02:00:00:00:00:01'", "mac_address"),
        (
            "networks: {default: {ipv4_address: 10.0.0.9}}",
            "networks.default.ipv4_address",
        ),
        (
            "networks: {default: {ipv6_address: 'fd00::9'}}",
            "networks.default.ipv6_address",
        ),
        (
            "networks: {default: {interface_name: lan}}",
            "networks.default.interface_name",
        ),
        ("network_mode: none\nnetworks: [default]", "network_mode"),
        (
            "network_mode: service:vpn\nnetworks: [default]",
            "network_mode",
        ),
        ("network_mode: host\nports: ['81:80']", "ports"),
        ("network_mode: host\nports: ['127.0.0.1:80:80']", "ports"),
        ("ports: ['[::1]:80:80', '127.0.0.1:80:80']", "ports"),
    ] {
        let refusal = Case::of(&[&web(keys)]).refusal();
        assert!(
            refusal.contains(&format!("services.web.{path}: ")),
            "{refusal}"
        );

        let inactive = web(&format!("profiles: [off]\n{keys}")) + "  other: {image: a}";
        Case::of(&[&inactive]).assert_warning("");
    }

    let refusal = Case::of(&[&web("ipc: host\nsysctls: [kernel.shmmax=1]")]).refusal();
    assert!(
        refusal.contains("not allowed in the host's IPC namespace"),
        "{refusal}"
    );
}

#[test]
fn a_port_is_published_once() {
    for (ports, want) in [
        ("'0.0.0.0:80:80', '[::]:80:80', '80:80/tcp'", "'80:80'"),
        ("{target: 80, published: 8000-8001}", "'8000:80', '8001:80'"),
    ] {
        let [got, want] =
            [ports, want].map(|ports| Case::of(&[&web(&format!("ports: [{ports}]"))]).spec());
        assert_eq!(got, want);
    }
}

#[test]
fn bridges_dots_and_links_work_in_a_cluster() {
    let text = web("networks: [a.b]\nlinks: ['z.db:sql']")
        + "  z.db: {image: a, networks: [a.b, default]}\nnetworks: {a.b: {driver: bridge}}";
    let (stack, _) = Case::of(&[&text]).stack().unwrap();
    assert_eq!(
        [
            &stack.networks[0].name,
            &stack.networks[0].driver,
            &stack.services[0].spec.name
        ],
        ["st_a-b", "overlay", "st_z-db"]
    );
    let want = json!([{"Target": "st_a-b", "Aliases": ["z.db", "sql"]}, {"Target": "st_default", "Aliases": ["z.db"]}]);
    assert_eq!(json!(stack.services[0].spec.networks()), want);
}

#[test]
fn what_a_cluster_cannot_do_is_refused() {
    for (keys, rest, want) in [
        (
            "network_mode: service:vpn",
            "",
            "network_mode: a task cannot share",
        ),
        ("ports: ['80:80', '80:81']", "", "published for two targets"),
        (
            "ports: ['10.0.0.1:80:80', '10.0.0.2:80:80']",
            "",
            "on one address or on all",
        ),
        (
            "environment: ['A={{.Task.Slott}}']",
            "",
            "to escape a plain {{",
        ),
        (
            "links: ['a:web']",
            "  a: {image: a}",
            "the name web already resolves to web",
        ),
        (
            "",
            "  a.b: {image: a}\n  a-b: {image: a}",
            "is also named st_a-b",
        ),
        (
            "",
            "networks: {default: {driver: macvlan}}",
            "cannot have the driver macvlan",
        ),
        (
            "",
            "networks: {default: {ipam: {config: [{subnet: x}]}}}",
            "a.yml:4: networks.default: invalid subnet",
        ),
        (
            "",
            "networks: {default: {driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}}}",
            "write the address",
        ),
    ] {
        let refusal = Case::of(&[&(web(keys) + rest)]).refusal();
        assert!(refusal.contains(want), "{refusal}");
    }
}

#[test]
fn builds_and_binds_are_relative_to_their_file() {
    let text = "services: {Web: {build: {args: [SET, NO], secrets: [s], sbom: true}, \
        volumes: ['./a:/a', {type: bind, source: /b, target: /b}]}}\nsecrets: {s: {file: key}}";
    let (stack, _) = Case::of(&["include: [sub/c.yml]"])
        .with("/srv/app/sub/c.yml", text)
        .stack()
        .unwrap();
    let service = &stack.services[0];
    let build = service.build.as_ref().unwrap();
    assert_eq!(service.spec.task_template.container_spec.image, "st-web");
    let want = json!(["/srv/app/sub", {"SET": "1"}, ["id=s,src=/srv/app/sub/key"], ["sbom"]]);
    assert_eq!(
        json!([build.context, build.args, build.secrets, build.unsupported]),
        want
    );
    assert!(
        stack.secrets.is_empty(),
        "a secret of a build stays on the client"
    );
    let binds = service
        .binds
        .iter()
        .map(|bind| (&*bind.source, &*bind.written, bind.create_host_path));
    assert!(binds.eq([("/srv/app/sub/a", "./a", true), ("/b", "/b", false)]));
}

#[test]
fn values_that_docker_stack_reads_differently_are_named() {
    let service = |text: &str| {
        Case::of(&[text])
            .with("/srv/app/e", "A=\"pike\"")
            .stack()
            .unwrap()
            .0
            .services
            .remove(0)
    };
    for (keys, deployed, want) in [
        (
            "env_file: e",
            "environment: {A: '\"pike\"'}",
            "the variable A gets a different value, because quotes",
        ),
        ("env_file: e", "environment: {A: edited}", ""),
        (
            "environment: [SET=]",
            "environment: [SET]",
            "an empty value stays empty",
        ),
        ("labels: ['a=${NO:-$$}']", "labels: [a=$$$$]", "the label a"),
        (
            "command: 'a #b'",
            "command: a",
            "command gets a different value",
        ),
        ("entrypoint: []", "", "entrypoint gets a different value"),
        ("network_mode: host", "", "network_mode takes effect now"),
        ("container_name: x", "", "container_name takes effect now"),
        ("tmpfs: /t", "", "tmpfs takes effect now"),
        ("restart: no", "", "restart: no takes effect now"),
    ] {
        let new = service(&web(keys));
        let changes = new
            .reinterpreted(&service(&(web(deployed) + "version: '3'")).spec)
            .concat();
        assert!(
            changes.contains(want)
                && changes.is_empty() == want.is_empty()
                && !changes.contains("pike"),
            "{keys}: {changes}"
        );
        assert!(new.reinterpreted(&new.spec).is_empty(), "{keys}");
    }
}

#[test]
fn a_label_of_shoal_works_in_either_place() {
    for keys in [
        "labels: [shoal.standby=1m]",
        "deploy: {labels: [shoal.standby=1m]}",
    ] {
        let case = Case::of(&[&web(keys)]);
        assert_eq!(case.spec()["Labels"]["shoal.standby"], "1m", "{keys}");
        case.assert_warning("");
    }

    let both = web("labels: [shoal.standby=1m]\ndeploy: {labels: [shoal.standby=2m]}");
    let refusal = Case::of(&[&both]).refusal();
    assert!(refusal.contains("has a different value"), "{refusal}");

    let spec = Case::of(&[&web("labels: [own=1, shoal.stdin-once=true]")]).spec();
    assert!(spec["Labels"]["own"].is_null() && spec["Labels"]["shoal.stdin-once"].is_null());
}

#[test]
fn no_key_of_one_service_changes_the_meaning_of_another() {
    for version in ["", "version: '3'\n"] {
        for keys in [
            "command: seed",
            "scale: 2\nvolumes: ['v:/v']",
            "deploy: {replicas: 2}\nvolumes: ['v:/v']",
        ] {
            let beside = |other: &str| {
                let file = web(keys)
                    + &format!("  zother: {{image: a, {other}}}\nvolumes: {{v: }}\n{version}");
                Case::of(&[&file]).stack().unwrap().0.services.remove(0)
            };
            let plain = beside("user: a");
            assert_eq!(plain.key, "web");
            for other in ["deploy: {labels: [a=b]}", "restart: always"] {
                assert_eq!(beside(other), plain, "{version}{keys} beside {other}");
            }
        }
    }
}

#[test]
fn values_that_docker_stack_merges_differently_are_named() {
    let service = |texts: &[&str]| {
        Case::of(texts)
            .with("/srv/app/e", "B=2")
            .stack()
            .unwrap()
            .0
            .services
            .remove(0)
    };
    let base = web("environment: [A=1, B=1]\nvolumes: ['v:/v']") + "volumes: {v: {name: other}}";
    let over = web("environment: [A=]\nenv_file: e") + "volumes: {v: }";
    let running =
        service(&[&(web("environment: [A=1, B=2]\nvolumes: ['v:/v']") + "volumes: {v: }")]).spec;
    let changes = service(&[&base, &over]).reinterpreted(&running).concat();
    for want in [
        "A gets a different value, because an empty",
        "B gets a different value, because environment wins",
        "'name: st_v'",
    ] {
        assert!(changes.contains(want), "{changes}");
    }
}
