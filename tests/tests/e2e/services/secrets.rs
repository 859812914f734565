//! Secrets and configs: which tasks can read them, and that they survive the loss of daemons and nodes.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use shoal_control::core::AccessError;
use shoal_identity::{Membership, NodeKey};
use shoal_node::disk;
use shoal_node::transport::{self, SecretError, SecretKind, TransportConfig, TransportEvent};
use shoal_protocol::{ObjectId, TaskId, WallTime};
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab, Node, PORT};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::intrusion_checks::{MARKER, check_wire, listen};
use crate::{PUBLISHED, START_WAIT, WAIT, check, formed_with_roles, wait_healthy};

/// Number of markers in the secret. A marker that is split over two frames or two pages of a file is not found.
const REPEATS: usize = 200;

fn check_secret_delivery(lab: &Lab) -> Result<()> {
    let capture = listen(lab)?;
    let secret = create_secret_and_configs(lab)?;

    let ports = format!("{PUBLISHED}:80");
    let target = "source=sec1,target=key,uid=33,gid=34,mode=0400";
    let args = [
        "service",
        "create",
        "--name",
        "http",
        "--replicas",
        "2",
        "--constraint",
        "node.role==worker",
        "--patience",
        "1m",
    ];
    let files = [
        "--secret",
        target,
        "--config",
        "source=con1,target=/etc/app.conf",
        "-p",
        &ports,
    ];
    let templates = [
        "--config",
        "source=con2,target=/etc/filled",
        "--hostname",
        "{{.Node.Hostname}}-{{.Task.Slot}}",
    ];
    let templates = [
        &templates[..],
        &["--env", "WHO={{.Task.Name}} {{.Node.Platform.OS}}", IMAGE],
    ]
    .concat();
    lab.node(2)
        .shoal()
        .ok(&[&args[..], &files[..], &templates[..]].concat())?;
    wait_healthy(lab, 2, &[])?;

    check_files(lab)?;
    check_removal_is_refused(lab)?;
    check_wire(lab, capture, &[1, 2, 3, 4, 5])?;
    for node in lab.nodes() {
        nowhere_on_disk(node)?;
    }

    // A restarted daemon adopts its tasks, and they keep their files.
    let before: BTreeMap<_, _> = lab.nodes().map(|node| (node.index, node.tasks())).collect();
    for index in [4, 5] {
        lab.node(index).kill_daemon()?;
        lab.node(index).start_and_wait(START_WAIT)?;
    }
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    wait_healthy(lab, 2, &[])?;
    ensure!(
        lab.nodes()
            .map(|node| (node.index, node.tasks()))
            .collect::<BTreeMap<_, _>>()
            == before,
        "tasks changed"
    );
    check_files(lab)?;

    // The node on which the secret was created is lost. New tasks get it from other managers.
    lab.node(1).crash()?;
    lab.node(3)
        .shoal()
        .ok(&["service", "update", "--force", "http"])?;
    wait_healthy(lab, 2, &[1])?;
    for index in [4, 5] {
        let old = &before[&index];
        ensure!(
            lab.node(index)
                .tasks()
                .keys()
                .all(|task| !old.contains_key(task)),
            "node {index} has old tasks"
        );
    }
    check_files(lab)?;
    request_secret_of_other_tasks(lab, secret)
}

/// Creates the secret and the configs on one manager. Returns the secret's identifier.
fn create_secret_and_configs(lab: &Lab) -> Result<ObjectId> {
    let shoal = lab.node(1).shoal();
    let directory = tempfile::tempdir()?;
    let file = |name: &str| directory.path().join(name).to_string_lossy().into_owned();
    fs::write(file("s"), format!("{MARKER}\n").repeat(REPEATS))?;
    fs::write(file("c"), "conf=1\n")?;
    fs::write(
        file("t"),
        "{{.Service.Name}} {{env \"SHOAL_TASK_SLOT\"}} {{config \"/etc/app.conf\"}}{{secret \"key\"}}",
    )?;
    fs::write(file("bad"), "{{")?;

    let id = shoal.ok(&["secret", "create", "--label", "a=b", "sec1", &file("s")])?;
    shoal.ok(&["config", "create", "con1", &file("c")])?;
    let golang = ["config", "create", "--template-driver", "golang"];
    shoal.ok(&[&golang[..], &["con2", &file("t")]].concat())?;

    let bad = shoal.run(&[&golang[..], &["con3", &file("bad")]].concat())?;
    ensure!(
        bad.code == 1
            && bad
                .stderr
                .contains("template: expansion:1: unclosed action"),
        "{bad:?}"
    );
    let again = shoal.run(&["secret", "create", "sec1", &file("s")])?;
    ensure!(
        again.code == 1 && again.stderr.contains("secret sec1 already exists"),
        "{again:?}"
    );

    for node in lab.nodes() {
        let seen = || Ok(node.shoal().run(&["secret", "inspect", "sec1"])?.code == 0);
        wait_until(&format!("node {} knows the secret", node.index), WAIT, seen)?;
        let shown = node.shoal().ok(&["secret", "inspect", "sec1"])?;
        ensure!(
            !shown.contains("Data") && !shown.contains(MARKER),
            "the secret came back: {shown}"
        );
        let shown: Value = serde_json::from_str(&node.shoal().ok(&["config", "inspect", "con1"])?)?;
        ensure!(shown[0]["Spec"]["Data"] == "Y29uZj0xCg==", "{shown}");
    }
    Ok(id.trim().parse()?)
}

/// Checks that the templates in a task's spec and config were filled in.
fn check_templates(node: &Node, pid: i32) -> Result<()> {
    let environment = fs::read_to_string(format!("/proc/{pid}/environ"))?;
    let variable = |name: &str| {
        let mut values = environment
            .split('\0')
            .filter_map(|variable| variable.strip_prefix(name)?.strip_prefix('='));
        values
            .next()
            .with_context(|| format!("no {name} in {environment}"))
    };

    let slot = variable("SHOAL_TASK_SLOT")?;
    let task = variable("SHOAL_TASK_ID")?;
    ensure!(
        variable("WHO")? == format!("http.{slot}.{task} linux"),
        "{environment}"
    );

    let hostname = fs::read_to_string(format!("/proc/{pid}/root/etc/hostname"))?;
    ensure!(
        hostname.trim() == format!("{}-{slot}", variable("SHOAL_NODE_HOSTNAME")?),
        "{hostname} on node {}",
        node.index
    );

    let filled = fs::read_to_string(format!("/proc/{pid}/root/etc/filled"))?;
    ensure!(
        filled
            == format!(
                "http {slot} conf=1\n{}",
                format!("{MARKER}\n").repeat(REPEATS)
            ),
        "{filled}"
    );
    Ok(())
}

/// Checks the files as the tasks see them.
fn check_files(lab: &Lab) -> Result<()> {
    let mut count = 0;
    for node in [lab.node(4), lab.node(5)] {
        for pids in node.tasks().into_values() {
            let pid = pids.first().context("a task without a process")?;
            let path = |name: &str| format!("/proc/{pid}/root{name}");
            let secret = path("/run/secrets/key");
            ensure!(fs::read_to_string(&secret)? == format!("{MARKER}\n").repeat(REPEATS));
            let status = fs::metadata(&secret)?;
            ensure!(
                (status.uid(), status.gid(), status.mode() & 0o7777) == (33, 34, 0o400),
                "{status:?}"
            );

            ensure!(fs::read_to_string(path("/etc/app.conf"))? == "conf=1\n");
            check_templates(&node, *pid)?;

            let mounts = fs::read_to_string(format!("/proc/{pid}/mounts"))?;
            let mount = mounts
                .lines()
                .find(|line| line.contains(" /run/secrets/key "));
            let mount = mount.context("the secret is not mounted")?;
            ensure!(
                mount.starts_with("tmpfs ") && mount.contains(" ro,"),
                "{mount}"
            );
            count += 1;
        }

        // The files stay for as long as their task runs.
        for directory in shoal_containers::driver::secrets::directories(&node.id()?) {
            let kept = fs::read_dir(&directory)?.count();
            ensure!(
                kept == node.tasks().len(),
                "{directory:?} has the files of {kept} tasks"
            );
        }
    }
    ensure!(count == 2, "{count} tasks were looked at");
    Ok(())
}

fn check_removal_is_refused(lab: &Lab) -> Result<()> {
    for (kind, name) in [("secret", "sec1"), ("config", "con1")] {
        let output = lab.node(3).shoal().run(&[kind, "rm", name])?;
        let want = format!("{kind} '{name}' is in use by the following service: http");
        ensure!(
            output.code == 1 && output.stderr.contains(&want),
            "{output:?}"
        );
    }
    Ok(())
}

/// Checks that the marker is in none of a node's files, including its log.
pub(crate) fn nowhere_on_disk(node: Node<'_>) -> Result<()> {
    let mut left = vec![node.dir()];
    let mut files = 0;
    while let Some(path) = left.pop() {
        if path.is_dir() {
            // Mounts are only visible inside the container.
            left.extend(
                fs::read_dir(&path)?
                    .map(|entry| entry.map(|entry| entry.path()))
                    .collect::<Result<Vec<_>, _>>()?,
            );
        } else if path.is_file() && !path.is_symlink() {
            files += 1;
            let bytes = fs::read(&path)?;
            let found = bytes
                .windows(MARKER.len())
                .any(|window| window == MARKER.as_bytes());
            ensure!(!found, "the secret is in {}", path.display());
        }
    }
    ensure!(files > 2, "node {} has only {files} files", node.index);
    Ok(())
}

/// A worker requests a secret for tasks that are not its own. Its certificate is valid, but it must get the secret only
/// for its own task.
fn request_secret_of_other_tasks(lab: &Lab, secret: ObjectId) -> Result<()> {
    let worker = lab.node(5);
    let manager = lab.node(2);
    let own = task_on(manager, worker)?;
    let others = task_on(manager, lab.node(4))?;

    worker.stop()?;
    let (store, loaded) = disk::open(&worker.data_dir())?;
    let key = NodeKey::from_bytes(loaded.identity.as_deref().context("no key")?)?;
    let membership = Membership::from_bytes(loaded.cluster.as_deref().context("no membership")?)?;
    let manager_id = manager.id()?.parse()?;
    let to = SocketAddr::new(manager.address(), PORT);
    let listen = SocketAddr::new(worker.address(), 0);

    http::in_namespace(worker.namespace().as_deref(), || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            store.close().await;
            let (sender, mut events) = tokio::sync::mpsc::channel(64);
            let config = TransportConfig {
                key,
                listen,
                advertise: listen,
                membership: Some(membership),
                clock: wall,
            };
            let swarm = transport::spawn(config, sender).await?;
            swarm.set_peers(BTreeMap::from([(manager_id, vec![to])]));

            let up = async {
                loop {
                    match events.recv().await {
                        Some(TransportEvent::Up { node, .. }) if node == manager_id => {
                            return Ok(());
                        }
                        Some(_) => {}
                        None => bail!("the swarm ended"),
                    }
                }
            };
            tokio::time::timeout(WAIT, up).await.context("no link")??;
            tokio::spawn(async move { while events.recv().await.is_some() {} });

            for (name, task) in [
                ("another node's task", others),
                ("no task at all", TaskId(7)),
            ] {
                let got = swarm
                    .secret(manager_id, task, SecretKind::Secret(secret))
                    .await;
                ensure!(
                    matches!(got, Err(SecretError::Withheld(_))),
                    "{name}: {:?}",
                    got.map(|bytes| bytes.len())
                );
            }
            let other = swarm
                .secret(manager_id, own, SecretKind::Secret(ObjectId(7)))
                .await;
            ensure!(
                matches!(other, Err(SecretError::Withheld(AccessError::Refused(_)))),
                "{other:?}"
            );

            // This request is valid, which proves that the others were not refused for another reason.
            let given = swarm
                .secret(manager_id, own, SecretKind::Secret(secret))
                .await?;
            ensure!(
                given.starts_with(MARKER.as_bytes()),
                "its own task's secret is given"
            );
            swarm.shutdown().await;
            Ok(())
        })
    })
}

/// Returns the task of `http` that should run on `node`, according to `manager`.
fn task_on(manager: Node<'_>, node: Node<'_>) -> Result<TaskId> {
    let tasks = manager.shoal().json(&[
        "service",
        "ps",
        "--no-trunc",
        "--filter",
        "desired-state=running",
        "http",
    ])?;
    let host = format!("n{}", node.index);
    let task = tasks
        .iter()
        .find(|task| text(task, "Node") == host)
        .context("no task there")?;
    Ok(text(task, "ID").parse()?)
}

pub(crate) fn wall() -> WallTime {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    WallTime(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}

mod central {
    use super::*;

    /// Nodes 1 to 3 are managers, nodes 4 and 5 are workers. The service runs on the workers.
    #[test]
    #[ignore = "needs root"]
    fn secrets_reach_the_tasks_that_use_them_and_nobody_else() -> Result<()> {
        let cluster = formed_with_roles(5)?;
        check(&cluster, check_secret_delivery(&cluster))
    }
}
