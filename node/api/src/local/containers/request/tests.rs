//! Tests of the parser of create requests.

use shoal_containers::driver::container_manager::Restart;
use shoal_protocol::spec::mount::MountKind;

use super::*;

const IMAGE: &str = r#"{"config": {"Entrypoint": ["init"], "Cmd": ["serve"], "ExposedPorts": {"80/tcp": {}, "53/udp": {}},
    "Labels": {"maker": "a", "kind": "image"}}}"#;

fn parse_container(mut body: Value) -> Result<NewContainer, String> {
    body["Image"] = json!("web");
    let make = || {
        let request = CreateRequest::parse(&body.to_string())?;
        request.container(
            String::new(),
            String::new(),
            &request.networks()?,
            IMAGE,
            Vec::new(),
        )
    };
    make().map_err(|error| error.message)
}

fn with_host_config(host: Value) -> Result<NewContainer, String> {
    parse_container(json!({"HostConfig": host}))
}

#[test]
fn entrypoint_and_command_replace_the_images_as_with_docker() {
    for (body, want) in [
        (json!({}), "init serve"),
        (json!({"Cmd": [], "Entrypoint": null}), "init serve"),
        (json!({"Cmd": ["a", "b"]}), "init a b"),
        (json!({"cmd": "a b"}), "init a b"),
        (json!({"Entrypoint": "sh"}), "sh"),
        (json!({"Entrypoint": []}), " serve"),
        (json!({"Entrypoint": [""], "Cmd": ["a"]}), " a"),
    ] {
        let spec = parse_container(body.clone()).unwrap().spec;
        assert_eq!([spec.command, spec.args].concat().join(" "), want, "{body}");
    }
    assert!(
        parse_container(json!({"Entrypoint": [""]}))
            .unwrap_err()
            .contains("no command specified")
    );
    let labels = parse_container(json!({"Labels": {"kind": "own"}}))
        .unwrap()
        .spec
        .labels;
    assert_eq!(json!(labels), json!({"kind": "own", "maker": "a"}));
}

#[test]
fn mounts_come_from_all_their_notations() {
    let host = json!({"Binds": ["/srv/:/a:ro,Z", "data:/b:nocopy", "/c"], "Tmpfs": {"/t": "rw,size=1k,mode=700"}, "ShmSize": 4096,
        "Mounts": [{"Type": "volume", "Source": "more", "Target": "/m"}]});
    let mounts = parse_container(json!({"Volumes": {"/b/": {}, "/v": {}}, "HostConfig": host}))
        .unwrap()
        .spec
        .mounts;
    let rendered = |mount: &Mount| {
        format!(
            "{} {}:{} {}",
            mount.kind.name(),
            mount.source,
            mount.target,
            mount.read_only
        )
    };
    let want = "bind /srv:/a true, volume data:/b false, volume :/c false, tmpfs :/t false, volume more:/m false, \
                volume :/v false, tmpfs :/dev/shm false";
    assert_eq!(
        mounts.iter().map(rendered).collect::<Vec<_>>().join(", "),
        want
    );
    assert!(
        mounts[0].bind_options.as_ref().unwrap().create_mountpoint
            && mounts[1].volume_options.as_ref().unwrap().no_copy
    );
    let in_memory = mounts
        .iter()
        .filter(|mount| mount.kind == MountKind::Tmpfs)
        .filter_map(|mount| mount.tmpfs_options.as_ref());
    assert_eq!(
        in_memory
            .map(|options| (options.size_bytes, options.mode))
            .collect::<Vec<_>>(),
        [(1024, 0o700), (4096, 0)]
    );
}

#[test]
fn ports_keep_their_addresses() {
    let bindings = json!({"80": [{"HostIp": "127.0.0.1", "HostPort": "8080"}, {"HostPort": "9000-9009"}], "81/tcp": null,
        "82/udp": [{"HostIp": "0.0.0.0", "HostPort": "82"}, {"HostIp": "::", "HostPort": "82"}]});
    let ports = with_host_config(json!({"PortBindings": bindings, "PublishAllPorts": true}))
        .unwrap()
        .settings
        .ports;
    let rendered = ports.iter().map(|port| {
        format!(
            "{:?} {:?} {}/{}",
            port.address, port.numbers, port.target, port.transport
        )
    });
    let want = [
        "Some(127.0.0.1) 8080..=8080 80/tcp",
        "None 9000..=9009 80/tcp",
        "None 82..=82 82/udp",
        "None 0..=0 53/udp",
    ];
    assert_eq!(rendered.collect::<Vec<_>>(), want);
}

#[test]
fn limits_and_policies_are_read() {
    let host = json!({"CpuQuota": 50_000, "Memory": 1 << 30, "PidsLimit": -1, "ExtraHosts": ["a:1.2.3.4", "b:::1", "c=[::2]"],
        "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}, "SecurityOpt": ["no-new-privileges"]});
    let new = parse_container(json!({"StopTimeout": -1, "HostConfig": host})).unwrap();
    assert_eq!(
        (
            new.limits.nano_cpus,
            new.limits.memory_bytes,
            new.limits.pids
        ),
        (500_000_000, 1 << 30, 0)
    );
    assert_eq!(
        (new.settings.restart, new.stop_grace),
        (Restart::OnFailure(3), STOP_TIMEOUT_INFINITE)
    );
    assert_eq!(new.spec.hosts, ["1.2.3.4 a", "::1 b", "::2 c"]);
    assert!(new.spec.privileges.unwrap().no_new_privileges);
}

#[test]
fn settings_that_cannot_work_are_refused_by_name_and_hints_get_a_warning() {
    for (host, want) in [
        (
            json!({"Devices": [{"PathOnHost": "kvm"}]}),
            "invalid device path",
        ),
        (
            json!({"DeviceCgroupRules": ["c 1:3 r"]}),
            "--device-cgroup-rule is not supported",
        ),
        (json!({"PidMode": "host"}), "--pid is not supported"),
        (
            json!({"NetworkMode": "container:a"}),
            "the network of another container",
        ),
        (json!({"Links": ["a:b"]}), "--link in the network bridge"),
        (
            json!({"SecurityOpt": ["seccomp={}"]}),
            "--security-opt seccomp",
        ),
        (
            json!({"Binds": ["a:b:c:d"]}),
            "invalid volume specification",
        ),
        (json!({"Binds": ["data:/b:shared"]}), "invalid mode: shared"),
        (
            json!({"Binds": ["/a:/b", "/c:/b/"]}),
            "duplicate mount point",
        ),
        (
            json!({"Tmpfs": {"/t": "bind"}}),
            "invalid tmpfs option \"bind\"",
        ),
        (json!({"PortBindings": {"80/sctp": [{}]}}), "TCP or UDP"),
        (
            json!({"PortBindings": {"80": [{"HostPort": "9-8"}]}}),
            "invalid port specification",
        ),
        (
            json!({"AutoRemove": true, "RestartPolicy": {"Name": "always"}}),
            "'AutoRemove' container with restart policy",
        ),
        (json!({"Memory": -1}), "invalid JSON"),
    ] {
        let error = with_host_config(host.clone()).unwrap_err();
        assert!(error.contains(want), "{host}: {error}");
    }
    let body = json!({"Image": "a", "HostConfig": {"cpushares": 2, "MemorySwappiness": -1, "CgroupParent": "", "Devices": []}});
    let warnings = CreateRequest::parse(&body.to_string()).unwrap().warnings();
    assert_eq!(
        warnings,
        ["CpuShares has no effect on a node without Docker Engine"]
    );
}

#[test]
fn the_mode_names_the_first_network() {
    for (mode, endpoints, want) in [
        ("", json!(null), "bridge true "),
        ("default", json!({"default": {}}), "bridge true "),
        ("host", json!({"host": null}), "host false "),
        (
            "z",
            json!({"a": {}, "z": {"Aliases": ["x"]}}),
            "bridge false z a",
        ),
        ("default", json!({"a": {}}), "bridge false a"),
        ("bridge", json!({"a": {}}), "bridge true a"),
    ] {
        let body = json!({"Image": "a", "HostConfig": {"NetworkMode": mode}, "NetworkingConfig": {"EndpointsConfig": endpoints}});
        let named = CreateRequest::parse(&body.to_string())
            .unwrap()
            .networks()
            .unwrap();
        let names: Vec<&str> = named.networks.iter().map(|(name, _)| &**name).collect();
        assert_eq!(
            format!(
                "{} {} {}",
                named.mode.name(),
                named.has_bridge,
                names.join(" ")
            ),
            want,
            "{body}"
        );
    }
}
