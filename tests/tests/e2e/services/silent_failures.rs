//! Ordinary days on which a command must not report success for a wrong result: other code, other data, cut requests.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab, Node};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::{CREATE, START_WAIT, WAIT, check, formed, formed_with_roles, load_busybox};

const MOUNT: [&str; 2] = ["--mount", "source=data,target=/data"];
const SLEEPS: [&str; 2] = ["sleep", "999"];
const KILLED: [&str; 2] = ["--stop-signal", "KILL"];

fn call(node: Node<'_>, method: &str, path: &str, body: &str) -> Result<Value> {
    let answer = http::unix(&node.socket(), method, path, body, WAIT)?;
    ensure!(answer.status < 300, "{method} {path}: {answer:?}");
    Ok(serde_json::from_slice(&answer.body).unwrap_or_default())
}

/// Deploys the stack `app` through the first node. Returns all that the client has printed.
fn deploy(lab: &Lab, text: &str, flags: &[&str]) -> Result<String> {
    let file = lab.node(1).dir().join("compose.yml");
    fs::write(&file, text)?;
    let output = lab.node(1).shoal().run(
        &[
            &[
                "stack",
                "deploy",
                "-q",
                "-c",
                &file.to_string_lossy(),
                "app",
            ],
            flags,
        ]
        .concat(),
    )?;
    ensure!(output.code == 0, "{output:?}");
    Ok(output.stdout + &output.stderr)
}

#[test]
#[ignore = "needs root"]
fn a_new_image_under_an_old_tag_is_what_all_replicas_run() -> Result<()> {
    let cluster = formed_with_roles(2)?;
    check(&cluster, new_image(&cluster))
}

fn new_image(lab: &Lab) -> Result<()> {
    let first = lab.node(1);
    let shoal = lab.node(1).shoal();
    let image = load_busybox(lab)?;
    call(
        first,
        "POST",
        "/containers/create?name=base",
        &format!(r#"{{"Image": "{image}", "Cmd": ["sleep", "999"]}}"#),
    )?;
    let ship = |version: u32| {
        call(
            first,
            "POST",
            &format!("/commit?container=base&repo=shop&changes=ENV+V%3D{version}"),
            "",
        )?;
        let archive = first.dir().join("shop.tar").to_string_lossy().into_owned();
        shoal.ok(&["image", "save", "-o", &archive, "shop:latest"])?;
        shoal.ok(&["image", "load", "--all", "-i", &archive])
    };
    let versions = || {
        ["app_web.1", "app_web.2"].map(|task| {
            shoal
                .ok(&["exec", task, "sh", "-c", "printf $V"])
                .unwrap_or_default()
        })
    };
    let file = "services: {web: {image: shop, stop_signal: KILL, deploy: {replicas: 2, restart_policy: {delay: 0s}, \
        update_config: {monitor: 1s}}}}";
    ship(1)?;
    deploy(lab, file, &[])?;
    ship(2)?;
    lab.node(2).crash()?;
    lab.node(2).start_and_wait(START_WAIT)?;
    wait_until(
        "a task that begins again has the version of the others",
        WAIT,
        || Ok(lab.all_ready()? && versions() == ["1", "1"]),
    )?;
    ensure!(deploy(lab, file, &["--dry-run"])?.contains("shop:latest is a new image"));
    deploy(lab, file, &[])?;
    ensure!(versions() == ["2", "2"], "{:?}", versions());
    let tasks = shoal.ok(&["ps", "-q"])?;
    deploy(lab, file, &[])?;
    ensure!(
        shoal.ok(&["ps", "-q"])? == tasks,
        "tasks were replaced for nothing"
    );
    shoal.ok(&["service", "update", "--force", "app_web"])?;
    ship(3)?;
    shoal.ok(&["restart", "app_web"])?;
    shoal.ok(&["service", "rollback", "app_web"])?;
    ensure!(versions() == ["2", "2"], "{:?}", versions());
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn tasks_that_share_a_volume_see_the_same_files() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, shared(&cluster))
}

fn shared(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = load_busybox(lab)?;
    let service = |name: &str, volume: &str, deploy: &str| {
        let deploy = format!("{{update_config: {{monitor: 1s}}, {deploy}}}");
        format!(
            "  {name}: {{image: {image}, command: sleep 999, stop_signal: KILL, volumes: ['{volume}:/data'], deploy: {deploy}}}\n"
        )
    };
    let services = [
        service("a", "one", ""),
        service("b", "one", ""),
        service("c", "one", "replicas: 3, labels: {shoal.volumes: shared}"),
        service("d", "many", "replicas: 2"),
    ];
    let file = format!(
        "services:\n{}volumes: {{one: , many: }}\n",
        services.concat()
    );
    deploy(lab, &file, &[])?;
    shoal.ok(&["exec", "app_d.1", "touch", "/data/photo"])?;
    shoal.ok(&["exec", "app_d.2", "ls", "/data/photo"])?;
    let scaled = shoal.run(&["service", "scale", "app_a=2"])?;
    ensure!(
        scaled.code == 1 && scaled.stderr.contains("shoal.volumes=shared"),
        "{scaled:?}"
    );

    shoal.ok(&["exec", "app_a", "touch", "/data/upload"])?;
    for task in ["app_b", "app_c.1", "app_c.2", "app_c.3"] {
        shoal.ok(&["exec", task, "ls", "/data/upload"])?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn two_volumes_of_one_name_are_named_and_the_user_chooses() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, two_copies(&cluster))
}

fn two_copies(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = load_busybox(lab)?;
    let settings = [
        "--name",
        "db",
        "--patience",
        "1s",
        "--constraint",
        "node.hostname!=n1",
        &image,
    ];
    shoal.ok(&[&CREATE[..], &MOUNT, &KILLED, &settings, &SLEEPS].concat())?;
    let tasks = || shoal.json(&["service", "ps", "--no-trunc", "db"]);
    let first = tasks()?.remove(0);
    let home = lab.node(text(&first, "Node")[1..].parse()?);
    home.crash()?;
    wait_until("it runs elsewhere", WAIT, || {
        Ok(lab.node(5 - home.index).tasks().len() == 1)
    })?;
    home.start_and_wait(START_WAIT)?;
    wait_until("status names the copies", WAIT, || {
        let status = shoal.run(&["status", "--services"])?;
        Ok(status.code == 3
            && status
                .stdout
                .contains(&format!("shoal volume rm --node n{} data", home.index)))
    })?;
    let old = tasks()?
        .into_iter()
        .find(|task| task["ID"] == first["ID"])
        .context("the first task is gone")?;
    ensure!(text(&old, "Error").contains("its node failed"), "{old}");
    shoal.ok(&["service", "scale", "db=0"])?;
    wait_until("its slot is gone", WAIT, || Ok(tasks()?.is_empty()))?;
    shoal.ok(&["service", "scale", "-d", "db=1"])?;
    wait_until("it waits for a choice", WAIT, || {
        Ok(text(tasks()?.first().context("no task")?, "Error").contains("choose one"))
    })?;
    shoal.ok(&["service", "move", "db", text(&first, "Node")])?;
    ensure!(home.tasks().len() == 1, "it is not on the chosen node");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn an_update_cuts_no_request_by_name() -> Result<()> {
    let cluster = formed(2)?;
    check(&cluster, by_name(&cluster))
}

fn by_name(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = load_busybox(lab)?;
    shoal.ok(&["network", "create", "-d", "overlay", "app"])?;
    let create = [&CREATE[..], &KILLED, &["--network", "app", "--name"]].concat();
    let health = [
        "--health-cmd",
        "wget -qO- 127.0.0.1",
        "--health-interval",
        "500ms",
    ];
    let server = "mkdir -p /w/cgi-bin; echo >/w/index.html; printf '#!/bin/sh\\nsleep 2; echo; echo whole' >/w/cgi-bin/slow; \
        chmod +x /w/cgi-bin/slow; exec httpd -f -h /w";
    shoal.ok(&[
        &create[..],
        &["web", "--replicas", "2"],
        &health,
        &[&image, "sh", "-c", server],
    ]
    .concat())?;
    shoal.ok(&[&create[..], &["proxy", &image], &SLEEPS].concat())?;
    let ask = "until [ -e /done ]; do (wget -qO- web/cgi-bin/slow | grep whole || echo cut) & touch /began; sleep 0.2; done; wait";
    let answers = std::thread::scope(|scope| {
        let answers = scope.spawn(|| shoal.ok(&["exec", "proxy", "sh", "-c", ask]));
        let updated = wait_until("requests go out", WAIT, || {
            shoal.ok(&["exec", "proxy", "ls", "/began"]).map(|_| true)
        })
        .and_then(|_| shoal.ok(&["restart", "web"]));
        shoal
            .ok(&["exec", "proxy", "touch", "/done"])
            .and(updated)?;
        answers.join().ok().context("the client has panicked")?
    })?;
    ensure!(
        answers.lines().collect::<BTreeSet<_>>() == BTreeSet::from(["whole"]),
        "{answers}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_damaged_file_costs_one_container_and_none_of_its_files() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, damaged(&cluster))
}

fn damaged(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    let image = load_busybox(lab)?;
    const FILES: [&str; 4] = ["none", "bundle.json", "exit.json", "state.json"];
    for name in FILES {
        let script = format!("touch /{name}; exec sleep 999");
        let body = format!(r#"{{"Image": "{image}", "Cmd": ["sh", "-c", "{script}"]}}"#);
        call(
            node,
            "POST",
            &format!("/containers/create?name={name}"),
            &body,
        )?;
        call(node, "POST", &format!("/containers/{name}/start"), "")?;
    }
    let having = |place: &str, name: &str| {
        let all = fs::read_dir(node.data_dir().join(place))
            .into_iter()
            .flatten()
            .flatten();
        all.map(|entry| entry.path())
            .find(|path| path.join("upper").join(name).exists())
    };
    wait_until("all have written", WAIT, || {
        Ok(FILES
            .iter()
            .all(|name| having("containers", name).is_some()))
    })?;
    node.stop()?;
    for name in &FILES[1..] {
        fs::write(
            having("containers", name).context("it is gone")?.join(name),
            [0; 20],
        )?;
    }
    node.start_and_wait(START_WAIT)?;
    node.shoal()
        .ok(&[&CREATE[..], &["--name", "web", IMAGE]].concat())?;
    let aside = having("damaged", "bundle.json").context("the container was not set aside")?;
    ensure!(
        node.shoal()
            .run(&["status"])?
            .stdout
            .contains(&*aside.to_string_lossy()),
        "status does not name it"
    );
    ensure!(call(node, "GET", "/containers/none/json", "")?["State"]["Running"] == true);
    for name in &FILES[2..] {
        let state = call(node, "GET", &format!("/containers/{name}/json"), "")?["State"].take();
        ensure!(
            text(&state, "Error").contains(name) && having("containers", name).is_some(),
            "{state}"
        );
    }
    shoal_fs::remove_tree(&aside)?;
    node.shoal().ok(&["status"]).map(drop)
}

#[test]
#[ignore = "needs root"]
fn a_private_port_stays_private_and_a_label_stays_text() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, private(&cluster))
}

fn private(lab: &Lab) -> Result<()> {
    let settings = r#"deploy: {update_config: {monitor: 1s}, labels: {note: "\e[2J"}}"#;
    deploy(
        lab,
        &format!(
            "services: {{web: {{image: {IMAGE}, ports: ['127.0.0.1:81:80', '82:80'], {settings}}}}}"
        ),
        &[],
    )?;
    ensure!(
        lab.get(1, 82, "/", WAIT).is_ok() && lab.get(1, 81, "/", WAIT).is_err(),
        "the wrong port is open"
    );
    let shoal = lab.node(1).shoal();
    ensure!(
        shoal.ok(&["service", "ls", "--format", "{{.Ports}}"])?
            == "127.0.0.1:81->80/tcp, *:82->80/tcp\n"
    );
    ensure!(
        shoal
            .ok(&["service", "inspect", "--pretty", "app_web"])?
            .contains("note= [2J")
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_volume_on_other_storage_is_filled_from_the_image() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, other_storage(&cluster))
}

fn other_storage(lab: &Lab) -> Result<()> {
    let image = load_busybox(lab)?;
    let storage = tempfile::tempdir()?;
    let options = format!(
        "volume-opt=type=none,volume-opt=o=bind,volume-opt=device={}",
        storage.path().display()
    );
    let mount = format!("source=far,target=/bin,{options}");
    lab.node(1)
        .shoal()
        .ok(&["run", "--rm", "--mount", &mount, &image, "echo"])?;
    ensure!(
        storage.path().join("busybox").is_file(),
        "the volume was not filled"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_standalone_container_has_the_mounts_and_names_that_docker_gives_it() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, as_docker(&cluster))
}

fn as_docker(lab: &Lab) -> Result<()> {
    let script = "set -e; busybox cp /bin/busybox /t; /t/busybox stat -c %u /t | grep -x 7; cat /etc/group; [ ! -s /etc/group ]; \
        grep 'example.test mail$' /etc/hosts";
    let host = json!({"Tmpfs": {"/t": "exec,uid=7"}, "Binds": ["/dev/null:/etc/group"], "LogConfig": {"Type": "local"}});
    let cmd = ["sh", "-c", script];
    let body = json!({"Image": load_busybox(lab)?, "Hostname": "mail.example.test", "Cmd": cmd, "HostConfig": host});
    call(
        lab.node(1),
        "POST",
        "/containers/create?name=own",
        &body.to_string(),
    )?;
    call(lab.node(1), "POST", "/containers/own/start", "")?;
    let ended = call(lab.node(1), "POST", "/containers/own/wait", "")?;
    let said = http::unix(
        &lab.node(1).socket(),
        "GET",
        "/containers/own/logs?stderr=1&tail=-1",
        "",
        WAIT,
    )?;
    ensure!(
        ended["StatusCode"] == 0 && said.status == 200,
        "{ended}: {}",
        String::from_utf8_lossy(&said.body)
    );
    Ok(())
}
