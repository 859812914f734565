//! Tests of the translation of bind mounts.

use std::io::Read;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{KnownVolume, NodeState, Plugin};
use shoal_protocol::spec::sent_files::ARCHIVE_BYTES_MAX;

use crate::tests::fixture::Fixture;
use shoal_project::source::object_name;

/// Returns a file with the services `a`, `b` and so on, each with these mounts.
fn file(mounts: &[&str]) -> String {
    let services = ('a'..)
        .zip(mounts)
        .map(|(name, mounts)| format!("  {name}: {{image: i, volumes: [{mounts}]}}\n"));
    format!(
        "services:\n{}volumes: {{named: }}\n",
        services.collect::<String>()
    )
}

/// Summarises the mounts, secrets and constraints of a deployed service.
fn summary(fixture: &Fixture, service: &str) -> String {
    let template = &fixture.cluster.services[service].spec.task_template;
    let mounts = template
        .container_spec
        .mounts
        .iter()
        .map(|mount| format!("{} {}", mount.kind.name(), mount.target));
    let files = template
        .container_spec
        .files()
        .map(|file| format!("{} {}", file.kind.name(), file.path().unwrap()));
    mounts
        .chain(files)
        .chain(template.placement.constraints.clone())
        .collect::<Vec<_>>()
        .join(", ")
}

#[test]
fn a_mount_becomes_what_its_source_needs() {
    // The mount, a file of the client, and the nodes that have the source.
    for (mount, local, nodes, want) in [
        ("./site.key:/key:ro", "site.key", "", "secret /key"),
        ("./x:/x:ro", "x/sub/a", "", "tmpfs /x, secret /x/sub/a"),
        (
            "./data:/data:ro",
            "data/a.db",
            "",
            "tmpfs /data, secret /data/a.db",
        ),
        ("./x:/x", "other", "", "volume /x"),
        ("./x:/etc/x", "x/.gitkeep", "", "volume /etc/x"),
        (
            "./x:/x:ro, named:/x/sub",
            "x/sub/a",
            "",
            "tmpfs /x, volume /x/sub",
        ),
        ("./x:/x:ro", "x/a", "n1 n2", "bind /x"),
        ("./x:/x:ro", "x/a", "n2", "tmpfs /x, secret /x/a"),
        ("./data:/x", "data/a", "n2", "bind /x, node.id==n2"),
        ("/nowhere/x:/x", "other", "n1 n2", "bind /x"),
        ("/nowhere/x:/x", "other", "", "bind /x, node.id==n1"),
        ("/proc:/x", "other", "n1 n2", "bind /x"),
    ] {
        let mut fixture = Fixture::new();
        fixture.write(local, "text");
        let source = fixture.path(mount.split(':').next().unwrap().trim_start_matches("./"));
        fixture.host_paths = nodes
            .split_whitespace()
            .map(|node| (node.to_owned(), source.clone()))
            .collect();
        fixture.deploy(&file(&[mount]));
        assert_eq!(
            summary(&fixture, "s_a"),
            want,
            "{mount} with {local} on [{nodes}]"
        );
        assert_eq!(
            fixture.deploy(&file(&[mount])),
            [""; 0],
            "{mount} with {local}, again"
        );
    }
}

/// Returns a file whose service `a` mounts the volume `v`, and has these further keys.
fn with_volume(keys: &str) -> String {
    format!("services: {{a: {{image: i, volumes: ['v:/v'], {keys}}}}}\nvolumes: {{v: }}")
}

#[test]
fn replicas_share_a_volume_unless_the_file_contradicts_that() {
    for (keys, want) in [
        ("deploy: {replicas: 3}", Ok(true)),
        ("scale: 3, restart: always", Ok(true)),
        (
            "deploy: {replicas: 3, labels: {shoal.standby: 1m}}",
            Ok(true),
        ),
        (
            "deploy: {replicas: 3, placement: {constraints: [node.hostname!=x]}}",
            Ok(true),
        ),
        (
            "deploy: {replicas: 3, placement: {max_replicas_per_node: 3}}",
            Ok(true),
        ),
        (
            "deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}",
            Err("max_replicas_per_node"),
        ),
        (
            "deploy: {replicas: 3, placement: {preferences: [spread: node.labels.a]}}",
            Err("preference"),
        ),
        (
            "scale: 2, ports: [{target: 1, published: 1, mode: host}]",
            Err("mode: host"),
        ),
        ("scale: 2, network_mode: host", Err("network_mode: host")),
        (
            "deploy: {replicas: 3, placement: {max_replicas_per_node: 1}, labels: {shoal.volumes: per-replica}}",
            Ok(false),
        ),
    ] {
        match (Fixture::new().plan(&with_volume(keys)), want) {
            (Ok(draft), Ok(shares)) => {
                assert_eq!(draft.services[0].spec.shares_volumes(), shares, "{keys}");
                assert_eq!(draft.implied_sharing.contains("s_a"), shares, "{keys}");
                assert_eq!(draft.warnings, [""; 0], "{keys}");
            }
            (Err(refusal), Err(text)) => assert!(refusal.contains(text), "{keys}: {refusal}"),
            (got, want) => panic!("{keys}: {got:?} instead of {want:?}"),
        }
    }
}

#[test]
fn replicas_that_have_separate_volumes_keep_them_only_by_a_label() {
    for (labels, holders, is_refused) in [
        ("", "n1", true),
        ("", "n1 n2", true),
        ("shoal.volumes: per-replica", "n1 n2", false),
        ("shoal.volumes: shared", "n1", false),
        ("shoal.volumes: shared", "n1 n2", true),
    ] {
        let mut fixture = Fixture::new();
        fixture.deploy(&with_volume("scale: 3"));
        let deployed = fixture.cluster.services.get_mut("s_a").unwrap();
        deployed.spec.labels.remove("shoal.volumes");
        fixture.cluster.known_volumes =
            Vec::from_iter(holders.split(' ').map(|node| KnownVolume {
                name: "s_v".to_owned(),
                node_id: node.to_owned(),
                ..KnownVolume::default()
            }));

        let draft = fixture.plan(&with_volume(&format!(
            "scale: 3, deploy: {{labels: {{{labels}}}}}"
        )));
        let names_line = draft.is_err_and(|refusal| refusal.contains("shoal.volumes: per-replica"));
        assert_eq!(names_line, is_refused, "{labels} on {holders}");
    }
}

#[test]
fn the_plan_names_a_device_or_label_that_no_node_has() {
    let refusal = Fixture::new()
        .plan(&file(&["/dev/dri:/dev/dri"]))
        .err()
        .unwrap();
    assert!(
        refusal.contains("/dev/dri in s_a: no node has it"),
        "{refusal}"
    );
    let draft = Fixture::new()
        .plan("services: {a: {image: i, deploy: {placement: {constraints: [node.labels.a==b]}}}}");
    assert!(draft.unwrap().warnings[0].contains("no node satisfies node.labels.a==b"));
}

#[test]
fn the_names_by_which_data_are_found_never_change() {
    assert_eq!(object_name("shop", "./data/db"), "shop_data-db-436d180f");
    assert_ne!(
        object_name("shop", "./data-db"),
        object_name("shop", "./data/db")
    );
}

#[test]
fn another_client_finds_the_same_data_and_never_sends_its_own_unasked() {
    for is_on_node in [false, true] {
        for local in ["other", "pg/PG_VERSION", "pg/notes"] {
            for up in [vec!["n1", "n2"], vec!["n1"]] {
                let mut fixture = Fixture::new();
                fixture
                    .host_paths
                    .extend(is_on_node.then(|| ("n2".to_owned(), fixture.path("pg"))));
                fixture.deploy(&file(&["./pg:/pg"]));
                fixture.project = tempfile::tempdir().unwrap();
                fixture.write(local, "of a developer");
                fixture.up = up;
                match fixture.plan(&file(&["./pg:/pg"])) {
                    Ok(draft) => assert_eq!((local, draft.describe()), ("other", Vec::new())),
                    Err(refusal) => assert!(
                        local != "other" && refusal.contains("your files"),
                        "{is_on_node}, {local}: {refusal}"
                    ),
                }
            }
        }
    }
}

#[test]
fn a_directory_on_a_node_is_found_after_its_service_or_target_was_renamed() {
    for (mounts, service) in [(&["./pg:/new"][..], "s_a"), (&["", "./pg:/pg"], "s_b")] {
        let mut fixture = Fixture::new();
        let path = fixture.path("pg");
        fixture.host_paths.push(("n2".to_owned(), path.clone()));
        fixture.deploy(&file(&["./pg:/pg"]));
        fixture.project = tempfile::tempdir().unwrap();
        fixture.deploy(&file(mounts));
        assert_eq!(
            fixture.cluster.services[service]
                .spec
                .task_template
                .container_spec
                .mounts[0]
                .source,
            path
        );
    }
}

#[test]
fn a_bind_mount_of_an_older_version_stays_if_a_node_has_its_source() {
    for (nodes, want) in [(&["n2"][..], "bind /x"), (&[], "volume /x")] {
        let mut fixture = Fixture::new();
        let up = std::mem::take(&mut fixture.up);
        fixture.deploy(&file(&["./x:/x"]));
        fixture.up = up;
        fixture.host_paths = nodes
            .iter()
            .map(|node| (node.to_string(), fixture.path("x")))
            .collect();
        fixture.deploy(&file(&["./x:/x"]));
        assert_eq!(summary(&fixture, "s_a"), want);
    }
}

#[test]
fn services_that_share_storage_are_pinned_to_the_node_that_has_some() {
    let mut fixture = Fixture::new();
    fixture
        .cluster
        .volumes
        .insert("s_named".to_owned(), ["n2".to_owned()].into());
    fixture.deploy(&file(&[
        "/nowhere/x/y:/y",
        "/nowhere/x:/x:ro, named:/n",
        "named:/n",
        "",
    ]));
    let pinned = ["s_a", "s_b", "s_c", "s_d"]
        .map(|service| summary(&fixture, service).ends_with("node.id==n2"));
    assert_eq!(pinned, [true, true, true, false]);
}

#[test]
fn nested_directories_show_the_same_files_whichever_came_first() {
    let mut fixture = Fixture::new();
    fixture.deploy(&file(&["./data/db:/db"]));
    fixture.deploy(&file(&["./data/db:/db", "./data:/all"]));
    assert_eq!(summary(&fixture, "s_b"), "volume /all, volume /all/db");
    fixture.deploy(&file(&["./data/logs:/logs"]));
    let mount = &fixture.cluster.services["s_a"]
        .spec
        .task_template
        .container_spec
        .mounts[0];
    assert_eq!(mount.source, object_name("s", "./data"));
    assert_eq!(mount.volume_options.as_ref().unwrap().subpath, "logs");
}

#[test]
fn a_directory_is_not_created_while_its_data_may_be_elsewhere() {
    let file = file(&["/nowhere/x:/x"]);
    let mut fixture = Fixture::new();
    fixture.up = vec!["n2"];
    assert!(
        fixture
            .plan(&file)
            .unwrap_err()
            .contains("node n1 may have its data")
    );
    fixture.up.push("n1");
    fixture.deploy(&file);
    let moved = file.replace(
        "image: i",
        "image: i, deploy: {placement: {constraints: [node.hostname==n2]}}",
    );
    assert!(
        fixture
            .plan(&moved)
            .unwrap_err()
            .contains("it is on node n1")
    );
    fixture.up.pop();
    assert_eq!(fixture.deploy(&file), [""; 0]);
    fixture.cluster.nodes.remove(0);
    assert!(
        fixture
            .plan(&file)
            .unwrap_err()
            .contains("restore the directory")
    );
    fixture
        .host_paths
        .push(("n2".to_owned(), "/nowhere/x".to_owned()));
    fixture.deploy(&file);
    assert_eq!(summary(&fixture, "s_a"), "bind /x, node.id==n2");
}

#[test]
fn a_missing_path_that_nobody_writes_is_left_out_until_a_node_has_it() {
    let file = file(&["/nowhere/timezone:/etc/timezone:ro"]);
    let mut fixture = Fixture::new();
    let warnings = fixture.plan(&file).unwrap().warnings;
    assert!(
        warnings[0].starts_with("/nowhere/timezone is not mounted"),
        "{warnings:?}"
    );
    fixture.deploy(&file);
    assert_eq!(summary(&fixture, "s_a"), "");

    fixture
        .host_paths
        .push(("n2".to_owned(), "/nowhere/timezone".to_owned()));
    fixture.deploy(&file);
    assert_eq!(summary(&fixture, "s_a"), "bind /etc/timezone");
}

#[test]
fn a_directory_that_was_deployed_without_files_gets_them_only_with_rw() {
    let mut fixture = Fixture::new();
    let volume = object_name("s", "./config");
    fixture.deploy(&file(&["./config:/config"]));
    fixture.write("config/app.conf", "text");

    let refusal = fixture.plan(&file(&["./config:/config"])).unwrap_err();
    let lines = format!("mount '{volume}:/config' instead, and add '{volume}: {{name: {volume}}}'");
    assert!(
        refusal.contains("add :rw") && refusal.contains(&lines),
        "{refusal}"
    );

    fixture.deploy(&file(&["./config:/config:rw"]));
    assert_eq!(storage(&fixture), "merged");
    let mounts = &fixture.cluster.services["s_a"]
        .spec
        .task_template
        .container_spec
        .mounts;
    assert_eq!(mounts[0].source, volume);
    assert_eq!(fixture.deploy(&file(&["./config:/config"])), [""; 0]);

    std::fs::remove_file(fixture.path("config/app.conf")).unwrap();
    assert_ne!(fixture.deploy(&file(&["./config:/config"])), [""; 0]);
    assert_eq!(storage(&fixture), "merged");
}

#[test]
fn a_checkout_without_the_files_of_a_read_only_mount_does_not_empty_it() {
    let file = file(&["./certs:/certs:ro"]);
    let mut fixture = Fixture::new();
    fixture.write("certs/key", "text");
    fixture.deploy(&file);

    std::fs::remove_file(fixture.path("certs/key")).unwrap();
    let refusal = fixture.plan(&file).unwrap_err();
    assert!(refusal.contains("the stack has files from it"), "{refusal}");
}

#[test]
fn a_reader_keeps_what_was_written_when_the_writer_leaves() {
    for (is_unwritten, want) in [(false, "merged"), (true, "tmpfs secrets")] {
        let mut fixture = Fixture::new();
        fixture.write("site/index", "text");
        fixture.deploy(&file(&["./site:/site:ro", "./site:/site"]));
        fixture.cluster.known_volumes.push(KnownVolume {
            name: object_name("s", "./site") + "-rw",
            is_unwritten,
            ..KnownVolume::default()
        });

        fixture.deploy(&file(&["./site:/site:ro"]));
        assert_eq!(storage(&fixture), want);
    }
}

#[test]
fn a_mount_of_the_engines_files_names_what_to_use_without_it() {
    for (mount, want) in [
        (
            "/var/lib/docker/:/var/lib/docker:ro",
            "shoal_task_memory_bytes",
        ),
        (
            "/var/lib/docker/containers:/logs:ro",
            "the log driver journald",
        ),
        ("/var/lib/docker/volumes:/volumes", "by their names"),
    ] {
        let mut fixture = Fixture::new();
        for node in &mut fixture.cluster.nodes {
            node.description.engine.plugins = vec![Plugin {
                name: "embedded".to_owned(),
                ..Plugin::default()
            }];
        }
        let refusal = fixture.plan(&file(&[mount])).unwrap_err();
        assert!(refusal.contains(want), "{refusal}");
    }
}

#[test]
fn a_sent_file_that_has_gone_missing_is_refused() {
    let mut fixture = Fixture::new();
    fixture.write("key", "text");
    fixture.deploy(&file(&["./key:/key:ro, ./old:/x"]));
    fixture.project = tempfile::tempdir().unwrap();
    assert!(
        fixture
            .plan(&file(&["./key:/key"]))
            .unwrap_err()
            .contains("does not exist")
    );
}

/// Returns what stands for each mount of `s_a`.
fn storage(fixture: &Fixture) -> String {
    let container = &fixture.cluster.services["s_a"]
        .spec
        .task_template
        .container_spec;
    let mut kinds = Vec::new();
    for mount in &container.mounts {
        kinds.push(match mount.archive() {
            Some(_) if mount.is_named_volume() => "merged",
            Some(_) => "copy",
            None => mount.kind.name(),
        });
    }
    if container
        .secrets
        .iter()
        .any(|secret| !secret.secret_name.contains(".part"))
    {
        kinds.push("secrets");
    }
    kinds.join(" ")
}

/// Returns the names and sizes in the first archive of `s_a`.
fn sent(fixture: &Fixture) -> Vec<(String, u64)> {
    let container = &fixture.cluster.services["s_a"]
        .spec
        .task_template
        .container_spec;
    let mut bytes = Vec::new();
    for part in &container.secrets {
        let secret = fixture
            .cluster
            .file(Kind::Secret, &part.secret_name)
            .unwrap();
        bytes.extend(STANDARD.decode(secret.spec.data.as_ref().unwrap()).unwrap());
    }
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&bytes[..]));
    let entries = archive.entries().unwrap().map(Result::unwrap);
    entries
        .map(|entry| (entry.path().unwrap().display().to_string(), entry.size()))
        .collect()
}

/// Writes a file that cannot be compressed.
fn write_random(fixture: &Fixture, name: &str, bytes: usize) {
    let mut random = std::fs::File::open("/dev/urandom")
        .unwrap()
        .take(bytes as u64);
    std::io::copy(
        &mut random,
        &mut std::fs::File::create(fixture.path(name)).unwrap(),
    )
    .unwrap();
}

#[test]
fn a_mount_without_ro_keeps_its_writes_whatever_its_names() {
    for (mounts, local, want) in [
        (&["./a.conf:/a"][..], "a.conf", "merged"),
        (&["./a.sqlite:/a"], "a.sqlite", "merged"),
        (&["./a.conf:/a:ro"], "a.conf", "secrets"),
        (&["./x:/etc/x"], "x/a", "merged"),
        (&["./x:/usr/src/app/files"], "x/a", "merged"),
        (&["./x:/etc/x:ro", "./x:/etc/x"], "x/a", "merged"),
        (&["./data:/data"], "data/PG_VERSION", "merged"),
        (&["./src:/app"], "src/debug.log", "merged"),
        (&["./x/a:/a:ro", "./x:/x"], "x/a", "merged"),
        (&["./x/a:/a:ro", "./x:/x, ./x/a:/x/a:ro"], "x/a", "secrets"),
    ] {
        let mut fixture = Fixture::new();
        fixture.write(local, "text");
        let draft = fixture.plan(&file(mounts)).unwrap();
        let advises_ro = draft
            .notes
            .concat()
            .contains("if they only read it, add :ro");
        assert_eq!(advises_ro, want == "merged", "{mounts:?}");
        assert_eq!(draft.warnings, [""; 0], "{mounts:?}");
        fixture.apply(&draft);
        assert_eq!(storage(&fixture), want, "{mounts:?}");
        let labels = &fixture.cluster.services["s_a"].spec.labels;
        assert!(!labels.contains_key("shoal.on-node-loss"), "{mounts:?}");

        // Another checkout has other times.
        fixture.project = tempfile::tempdir().unwrap();
        fixture.write(local, "text");
        let copy = std::fs::File::open(fixture.path(local)).unwrap();
        copy.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(fixture.deploy(&file(mounts)), [""; 0], "{mounts:?}");

        fixture.write(local, "an edit");
        assert_ne!(fixture.deploy(&file(mounts)), [""; 0], "{mounts:?}");
    }
}

#[test]
fn a_large_source_and_its_edits_are_sent_in_parts() {
    let mut fixture = Fixture::new();
    let file = file(&["./a.jar:/a.jar:ro, ./a.jar:/b.jar:ro"]);
    write_random(&fixture, "a.jar", 2_000_000);
    fixture.deploy(&file);
    assert_eq!(sent(&fixture), [("a.jar".to_owned(), 2_000_000)]);

    write_random(&fixture, "a.jar", 600_000);
    let lines = fixture.deploy(&file);
    assert_eq!(
        lines.last().unwrap(),
        "update service s_a: content of /a.jar changes"
    );
    assert_eq!(sent(&fixture), [("a.jar".to_owned(), 600_000)]);

    write_random(&fixture, "a.jar", ARCHIVE_BYTES_MAX);
    let refusal = fixture.plan(&file).unwrap_err();
    assert!(
        refusal.contains("when compressed; build it into the image"),
        "{refusal}"
    );
}

#[test]
fn many_files_are_sent_as_archives() {
    for (files_each, want) in [
        (60, "tmpfs tmpfs secrets"),
        (70, "copy copy"),
        (500, "copy copy"),
    ] {
        let mut fixture = Fixture::new();
        for number in 0..files_each {
            fixture.write(&format!("x/{number}"), "text");
            fixture.write(&format!("y/{number}"), "text");
        }
        let file = file(&["./x:/x:ro, ./y:/y:ro"]);
        fixture.deploy(&file);
        assert_eq!(storage(&fixture), want, "{files_each}");
        assert_eq!(fixture.deploy(&file), [""; 0]);
    }
}

#[test]
fn files_that_are_deployed_without_a_volume_get_one_only_with_rw() {
    for (mount, local) in [("./a:/a", "a"), ("./x:/etc/x", "x/a")] {
        let mut fixture = Fixture::new();
        fixture.write(local, "text");
        fixture.deploy(&file(&[&format!("{mount}:ro")]));

        let refusal = fixture.plan(&file(&[mount])).unwrap_err();
        assert!(
            refusal.contains(&format!("write '{mount}:ro'")),
            "{refusal}"
        );

        let lines = fixture.deploy(&file(&[&format!("{mount}:rw")]));
        assert!(lines[0].starts_with("note: writes to"), "{lines:?}");
        assert_eq!(storage(&fixture), "merged");
    }
}

#[test]
fn a_file_that_was_missing_at_first_arrives_later() {
    let mut fixture = Fixture::new();
    let file = file(&["./app.conf:/etc/app.conf"]);
    fixture.deploy(&file);
    fixture.write("app.conf", "text");
    fixture.deploy(&file);
    assert_eq!(storage(&fixture), "merged");
}

#[test]
fn an_archive_has_only_the_mount_point_of_a_source_within_it() {
    let mut fixture = Fixture::new();
    fixture.write("app/a", "text");
    fixture.write("app/uploads/b", "data");
    fixture.deploy(&file(&["./app:/app", "./app/uploads:/uploads"]));
    assert_eq!(storage(&fixture), "merged merged");
    let names = Vec::from_iter(sent(&fixture).into_iter().map(|(name, _)| name));
    assert_eq!(names, [".", "a", "uploads"]);
}

const IN_HOST_NETWORK: &str = "services:
  a: {image: i, network_mode: host}
  b: {image: i, network_mode: host}
  c: {image: i, network_mode: host, deploy: {mode: global}}
  d: {image: i}";

#[test]
fn services_in_the_hosts_network_share_a_node_and_move_together() {
    let nodes = |fixture: &Fixture| ["s_a", "s_b", "s_c", "s_d"].map(|name| summary(fixture, name));
    let mut fixture = Fixture::new();
    let lines = fixture.deploy(IN_HOST_NETWORK);
    assert!(lines[0].contains("s_a, s_b stay on node n1"), "{lines:?}");
    assert_eq!(nodes(&fixture), ["node.id==n1", "node.id==n1", "", ""]);
    assert_eq!(fixture.deploy(IN_HOST_NETWORK), [""; 0]);

    fixture.cluster.nodes[0].status.state = NodeState::Down;
    fixture.up = vec!["n2"];
    fixture.deploy(IN_HOST_NETWORK);
    assert_eq!(nodes(&fixture), ["node.id==n2", "node.id==n2", "", ""]);
}

#[test]
fn services_in_the_hosts_network_obey_constraints_and_stay_apart_once_deployed_so() {
    let constrained = |a: &str, b: &str| {
        let service = |node| {
            format!(
                "{{image: i, network_mode: host, deploy: {{placement: {{constraints: [{node}]}}}}}}"
            )
        };
        format!("services: {{a: {}, b: {}}}", service(a), service(b))
    };
    let mut fixture = Fixture::new();
    fixture.deploy(&constrained("", "node.hostname==n2"));
    assert_eq!(summary(&fixture, "s_a"), "node.id==n2");

    let mut fixture = Fixture::new();
    fixture.deploy(&constrained("node.hostname==n1", "node.hostname==n2"));
    assert_eq!(summary(&fixture, "s_a"), "node.hostname==n1");
    let draft = fixture.plan(&constrained("", "")).unwrap();
    assert!(
        draft
            .warnings
            .concat()
            .contains("give them the same constraint")
    );
    fixture.apply(&draft);
    assert_eq!(summary(&fixture, "s_a"), "");
    let draft = fixture.plan(&constrained("node.hostname==n1", "node.hostname==n1"));
    assert_eq!(draft.unwrap().warnings, [""; 0]);
}
