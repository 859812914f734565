//! Clusters that lose managers for good: `shoal recover`, `shoal backup` and `shoal init --restore`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, IMAGE, Lab, PORT, repository};
use shoal_tests::shoal::{Shoal, text};
use shoal_tests::wait::wait_until;

use crate::{
    CREATE, PUBLISHED, START_WAIT, WAIT, check, cluster, formed, formed_with_roles, serve,
    wait_healthy,
};

fn recover_from_one_manager(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let dir = tempfile::tempdir()?;
    let key = dir.path().join("key");
    fs::write(&key, "hidden")?;
    shoal.ok(&["secret", "create", "key", &key.to_string_lossy()])?;
    serve(lab, 4)?;

    let refused = shoal.run(&["recover", "--yes"])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("nothing to recover"),
        "{refused:?}"
    );

    lab.node(2).crash()?;
    lab.node(3).crash()?;
    wait_until("there is no quorum", WAIT, || {
        Ok(shoal.status()?["Quorum"] == false)
    })?;

    let tasks =
        || -> BTreeMap<_, _> { [1, 4].map(|index| (index, lab.node(index).tasks())).into() };
    let before = tasks();
    shoal.ok(&["recover", "--yes"])?;
    shoal.ok(&[
        "service",
        "create",
        "--detach",
        "--name",
        "next",
        "--secret",
        "key",
        "--constraint",
        "node.role==worker",
        IMAGE,
    ])?;
    wait_until("a new task got its secret", WAIT, || {
        let rows = shoal.json(&["service", "ls", "--filter", "name=next"])?;
        Ok(rows.iter().any(|row| text(row, "Replicas") == "1/1"))
    })?;

    for (index, tasks) in tasks() {
        let kept = before[&index]
            .iter()
            .all(|(task, pids)| tasks.get(task) == Some(pids));
        ensure!(
            kept,
            "tasks of node {index} were restarted: {:?}, now {tasks:?}",
            before[&index]
        );
    }

    shoal.ok(&["service", "rm", "next"])?;
    wait_healthy(lab, 4, &[2, 3])?;

    lab.node(2).start_and_wait(START_WAIT)?;
    lab.node(3).start_and_wait(START_WAIT)?;
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    wait_until("three managers vote, and all have one state", WAIT, || {
        let status = lab.node(3).shoal().status()?;
        Ok(status["Voters"]
            .as_array()
            .is_some_and(|voters| voters.len() == 3)
            && status["Agree"] == true)
    })?;

    lab.node(2).shoal().ok(&["service", "scale", "http=5"])?;
    wait_healthy(lab, 5, &[])
}

/// A manager and a worker are cut off, and somebody recovers that manager. The others are a majority and continue. When
/// all meet again, the two come back by themselves.
#[test]
#[ignore = "needs root"]
fn a_manager_that_was_only_cut_off_comes_back() -> Result<()> {
    let cluster = formed_with_roles(4)?;
    check(&cluster, recover_partitioned_manager(&cluster))
}

fn recover_partitioned_manager(lab: &Lab) -> Result<()> {
    serve(lab, 4)?;
    let stray = lab.node(1).shoal();
    let living = lab.node(2).shoal();
    let create = |shoal: &Shoal, name: &str| {
        shoal
            .ok(&[
                "service",
                "create",
                "--detach",
                "--name",
                name,
                "--replicas",
                "0",
                IMAGE,
            ])
            .map(drop)
    };
    let names = |index: usize| -> Result<BTreeSet<String>> {
        let rows = lab.node(index).shoal().json(&["service", "ls"])?;
        Ok(rows
            .iter()
            .map(|row| text(row, "Name").to_owned())
            .collect())
    };
    lab.cut(&[1, 4])?;
    wait_until("there is no quorum", WAIT, || {
        Ok(stray.status()?["Quorum"] == false)
    })?;
    create(&living, "kept")?;
    stray.ok(&["recover", "--yes"])?;
    create(&stray, "stray")?;
    wait_until("the worker follows the recovered manager", WAIT, || {
        Ok(names(4)?.contains("stray"))
    })?;
    wait_until(
        "the majority replaces the tasks of the others",
        WAIT,
        || {
            Ok([2, 3]
                .map(|index| lab.node(index).tasks().len())
                .iter()
                .sum::<usize>()
                == 4)
        },
    )?;
    let tasks =
        || -> BTreeMap<_, _> { [2, 3].map(|index| (index, lab.node(index).tasks())).into() };
    let before = tasks();

    lab.heal(&[])?;
    let healed = Instant::now();
    let wanted = BTreeSet::from(["http".to_owned(), "kept".to_owned()]);
    wait_until("all nodes have the state of the majority", WAIT, || {
        Ok((1..=4)
            .map(names)
            .collect::<Result<Vec<_>>>()?
            .iter()
            .all(|names| *names == wanted))
    })?;
    println!("one state after {:.1} s", healed.elapsed().as_secs_f64());
    for (index, tasks) in tasks() {
        let kept = before[&index]
            .iter()
            .all(|(task, pids)| tasks.get(task) == Some(pids));
        ensure!(
            kept,
            "tasks of node {index} were restarted: {:?}, now {tasks:?}",
            before[&index]
        );
    }
    wait_until("three managers vote again", WAIT, || {
        Ok(stray.status()?["Voters"]
            .as_array()
            .is_some_and(|voters| voters.len() == 3))
    })?;
    let status = stray.status()?;
    let told = status["Warnings"].to_string();
    ensure!(
        told.contains("service stray") && !told.contains("kept"),
        "{told}"
    );
    create(&stray, "next")?;
    wait_healthy(lab, 4, &[])
}

fn restore_from_backup(lab: &Lab) -> Result<()> {
    lab.nodes()
        .try_for_each(|node| node.start_and_wait(START_WAIT).map(drop))?;
    let shoal = lab.node(1).shoal();
    shoal.ok(&["init", "--availability", "drain"])?;
    let token = shoal.ok(&["join-token", "-q", "worker"])?;
    let seed = format!("{}:{PORT}", lab.node(1).address());
    lab.node(2)
        .shoal()
        .ok(&["join", "--token", token.trim(), &seed])?;
    wait_until("the worker is ready", WAIT, || {
        let nodes = shoal.json(&["node", "ls"])?;
        Ok(nodes.len() == 2 && nodes.iter().all(|node| text(node, "Status") == "Ready"))
    })?;

    let image = repository().join("target/demo/whoami.tar");
    shoal.ok(&[
        "image",
        "load",
        "-i",
        image.to_str().context("path is not UTF-8")?,
        "--all",
    ])?;
    let dir = tempfile::tempdir()?;
    let file = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    fs::write(file("key"), "hidden")?;
    fs::write(file("passphrase"), "correct horse battery staple\n")?;
    shoal.ok(&["secret", "create", "key", &file("key")])?;
    let ports = format!("{PUBLISHED}:80");
    let http = [
        "--name",
        "http",
        "--replicas",
        "2",
        "-p",
        &ports,
        "--secret",
        "key",
        IMAGE,
    ];
    shoal.ok(&[&CREATE[..], &http].concat())?;

    let backup = fs::File::create(file("backup"))?;
    let mut command = shoal.command(&["backup", "--passphrase-file", &file("passphrase")]);
    let status = command.stdin(Stdio::null()).stdout(backup).status()?;
    ensure!(status.success(), "the backup failed");

    let restore = [
        "init",
        "--restore",
        &file("backup"),
        "--passphrase-file",
        &file("passphrase"),
    ];
    let refused = lab.node(3).shoal().run(&restore)?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("responds at"),
        "the manager is there: {refused:?}"
    );

    let before = lab.node(2).tasks();
    ensure!(before.len() == 2, "{before:?}");
    lab.node(1).crash()?;
    lab.node(3).shoal().ok(&restore)?;
    let shoal = lab.node(3).shoal();
    wait_until("the worker follows", WAIT, || {
        let nodes = shoal.json(&["node", "ls"])?;
        Ok(nodes
            .iter()
            .filter(|node| text(node, "Status") == "Ready")
            .count()
            == 2)
    })?;

    shoal.ok(&["service", "scale", "--detach", "http=3"])?;
    wait_until("a third task runs, with the secret", WAIT, || {
        let rows = shoal.json(&["service", "ls"])?;
        Ok(rows.iter().any(|row| text(row, "Replicas") == "3/3"))
    })?;
    let after = lab.node(2).tasks();
    ensure!(
        before
            .iter()
            .all(|(task, pids)| after.get(task) == Some(pids)),
        "{before:?}, now {after:?}"
    );
    Ok(())
}

mod central {
    use super::*;

    /// Two of three managers are lost. The cluster is recovered from the third one and keeps its worker. Later the lost
    /// managers come back with their old disks.
    #[test]
    #[ignore = "needs root"]
    fn one_manager_of_three_continues() -> Result<()> {
        let cluster = formed_with_roles(4)?;
        check(&cluster, recover_from_one_manager(&cluster))
    }

    /// The only manager is lost with its disk. A new machine restores the cluster from a backup, and the worker follows
    /// with its tasks.
    #[test]
    #[ignore = "needs root"]
    fn a_backup_begins_the_cluster_again() -> Result<()> {
        let cluster = cluster(3, Driver::Embedded, |config| config.bare = true)?;
        check(&cluster, restore_from_backup(&cluster))
    }
}

/// A recovery replaces the node's membership while the daemon runs. A request that outlives the old one must not keep
/// its network devices.
#[test]
#[ignore = "needs root"]
fn containers_keep_their_networks_through_a_recovery() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, recovered_with_network(&cluster))
}

fn recovered_with_network(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let ports = format!("{PUBLISHED}:80");
    let flags = "--name web --network shop --constraint node.hostname==n1 -p";
    let flags: Vec<&str> = flags.split(' ').collect();
    shoal.ok(&["network", "create", "-d", "overlay", "shop"])?;
    shoal.ok(&[&CREATE[..], &flags, &[&ports, IMAGE]].concat())?;

    lab.node(2).crash()?;
    lab.node(3).crash()?;
    wait_until("there is no quorum", WAIT, || {
        Ok(shoal.status()?["Quorum"] == false)
    })?;
    let mut follower = UnixStream::connect(lab.node(1).dir().join("shoal.sock"))?;
    follower.set_read_timeout(Some(WAIT))?;
    follower.write_all(b"GET /services/web/logs?follow=1&stdout=1 HTTP/1.1\r\nHost: n1\r\n\r\n")?;
    follower.read_exact(&mut [0])?;
    shoal.ok(&["recover", "--yes"])?;
    let log = fs::read_to_string(lab.node(1).log_path())?;
    ensure!(
        !log.contains("resource busy"),
        "the old router is in the way"
    );

    wait_until("the task resolves and reaches its service", WAIT, || {
        let asked = lab.get(1, PUBLISHED, "/ask?name=web", WAIT)?.fields();
        Ok(asked.get("Service").is_some_and(|name| name == "web"))
    })
    .map(drop)
}
