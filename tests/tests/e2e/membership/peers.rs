//! Equal peers: bootstrap from one configuration, the cluster secret, and life without a quorum.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::lab::process::remove_directory;
use shoal_tests::lab::{Driver, IMAGE, Lab, Node, write_new_secret};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;
use shoal_tests::{always, evidence};

use crate::scripts::{command, run};
use crate::{CREATE, PUBLISHED, WAIT, check, cluster, formed, serve, wait_healthy};

/// Timeout for replacing a voter, or for what the nodes do once they have given up waiting for a quorum.
const LONG_WAIT: Duration = Duration::from_secs(150);

/// Waits until a node that is in no cluster gives these words as its reason.
pub(super) fn waits_for(node: Node<'_>, words: &str) -> Result<()> {
    wait_until(&format!("n{} says '{words}'", node.index), WAIT, || {
        let output = node.shoal().run(&["node", "ls"])?;
        ensure!(output.stderr.contains(words), "{output:?}");
        Ok(true)
    })?;
    Ok(())
}

pub(super) fn cluster_ids(lab: &Lab) -> Result<BTreeSet<String>> {
    let id = |node: Node<'_>| Ok(text(&node.shoal().status()?, "Cluster").to_owned());
    lab.running().map(id).collect()
}

pub(super) fn wait_ready(lab: &Lab) -> Result<()> {
    wait_until("all nodes are ready", LONG_WAIT, || lab.all_ready()).map(drop)
}

#[test]
#[ignore = "needs root"]
fn machines_with_one_configuration_form_one_cluster_in_any_order() -> Result<()> {
    let cluster = cluster(5, Driver::Embedded, |_| {})?;
    check(&cluster, one_cluster(&cluster))
}

fn one_cluster(lab: &Lab) -> Result<()> {
    // Four machines are more than the three founders, but one seed is missing: it may be in a cluster.
    for index in [5, 3, 4, 2] {
        lab.node(index).start()?;
    }
    for node in lab.running() {
        waits_for(node, &lab.node(1).address().to_string())?;
    }
    lab.node(1).start()?;
    wait_ready(lab)?;
    let founded = cluster_ids(lab)?;
    ensure!(founded.len() == 1, "{founded:?}");
    let rows = lab.node(5).shoal().json(&["node", "ls"])?;
    ensure!(
        rows.iter()
            .all(|row| !text(row, "ManagerStatus").is_empty()),
        "not all are managers: {rows:?}"
    );

    // Two founders lose their disks, and start while they hear only each other.
    for node in [lab.node(1), lab.node(2)] {
        node.crash()?;
        remove_directory(&node.data_dir())?;
        fs::create_dir(node.data_dir())?;
    }
    lab.cut(&[1, 2])?;
    lab.node(1).start()?;
    lab.node(2).start()?;
    for node in [lab.node(1), lab.node(2)] {
        waits_for(node, &lab.node(3).address().to_string())?;
    }
    lab.heal(&[])?;
    wait_ready(lab)?;
    ensure!(cluster_ids(lab)? == founded, "{:?}", cluster_ids(lab)?);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn only_the_present_secret_admits_a_peer() -> Result<()> {
    let cluster = cluster(4, Driver::Embedded, |_| {})?;
    check(&cluster, replace_the_secret(&cluster))
}

fn replace_the_secret(lab: &Lab) -> Result<()> {
    (1..=3).try_for_each(|index| lab.node(index).start())?;
    wait_ready(lab)?;
    let shoal = lab.node(2).shoal();
    let first = fs::read_to_string(lab.secret_file())?;
    ensure!(shoal.ok(&["cluster-secret"])? == first);
    let token = shoal.ok(&["join-token", "-q", "manager"])?;

    let second = shoal.ok(&["cluster-secret", "--rotate"])?;
    ensure!(second != first && shoal.ok(&["join-token", "-q", "manager"])? != token);
    wait_until("every peer has the new secret", WAIT, || {
        Ok(lab.running().all(|node| {
            node.shoal()
                .ok(&["cluster-secret"])
                .is_ok_and(|secret| secret == second)
        }))
    })?;
    let late = lab.node(4);
    late.start()?;
    waits_for(late, "secret")?;
    late.stop()?;

    // A member does not need its file any more.
    write_new_secret(&lab.secret_file())?;
    lab.node(1).stop()?;
    lab.node(1).start()?;
    wait_ready(lab)?;

    fs::write(lab.secret_file(), &second)?;
    late.start()?;
    wait_ready(lab)?;
    for node in lab.nodes() {
        let log = fs::read_to_string(node.log_path())?;
        ensure!(
            !log.contains(first.trim()) && !log.contains(second.trim()),
            "n{} logs a secret",
            node.index
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn seven_peers_die_one_by_one() -> Result<()> {
    let cluster = formed(7)?;
    check(&cluster, one_by_one(&cluster))
}

fn one_by_one(lab: &Lab) -> Result<()> {
    serve(lab, 4)?;
    let last = lab.node(7);
    for victim in 1..=5 {
        wait_until("the dead vote no more", LONG_WAIT, || {
            keeps_quorum(last, victim)
        })?;
        lab.node(victim).crash()?;
        let name = format!("after-{victim}");
        last.shoal().ok(&[
            "service",
            "create",
            "-d",
            "--name",
            &name,
            "--replicas",
            "0",
            IMAGE,
        ])?;
        wait_healthy(lab, 4, &[])?;
    }
    last.shoal().ok(&[
        "service",
        "update",
        "--force",
        "--update-monitor",
        "1s",
        "http",
    ])?;
    ensure!(!last.tasks().is_empty(), "the tasks were not spread");

    lab.node(6).crash()?;
    let killed = last.kill_tasks();
    wait_until("the last peer runs all replicas", LONG_WAIT, || {
        let new = last
            .tasks()
            .into_keys()
            .filter(|task| !killed.contains(task));
        Ok(new.count() == 4 && evidence::whoami(lab, 7, PUBLISHED).is_ok())
    })?;
    ensure!(last.shoal().json(&["service", "ls"])?.len() == 6);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn the_forecast_knows_what_the_other_node_lacks() -> Result<()> {
    let cluster = cluster(2, Driver::Embedded, |config| {
        config.managers = Some(1);
        config.flags.push("--image-sharing=false".to_owned());
    })?;
    cluster.form()?;
    cluster.load_image()?;
    check(&cluster, name_what_lacks(&cluster))
}

fn name_what_lacks(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let source = lab.config.dir.join("source");
    fs::create_dir(&source)?;
    let mount = format!("type=bind,source={},target=/x,readonly", source.display());
    shoal.ok(&["node", "update", "--availability", "pause", "n2"])?;
    shoal.ok(&[&CREATE[..], &["--name", "web", "--mount", &mount, IMAGE]].concat())?;
    shoal.ok(&["node", "update", "--availability", "active", "n2"])?;
    let expect = |reason: &str| {
        let (_, loss) = forecast(lab.node(1), 1)?;
        ensure!(text(&loss["Services"][0], "Reason") == reason, "{loss}");
        Ok(())
    };
    expect("")?;

    lab.node(2).shoal().ok(&["image", "rm", IMAGE])?;
    expect("image")?;

    fs::remove_dir(&source)?;
    expect("bind-source")
}

fn forecast(asked: Node<'_>, lost: usize) -> Result<(i32, Value)> {
    let output = asked.shoal().run(&[
        "status",
        "--if-lost",
        &format!("n{lost}"),
        "--format",
        "json",
    ])?;
    let loss: Value =
        serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
    Ok((output.code, loss))
}

fn keeps_quorum(asked: Node<'_>, lost: usize) -> Result<bool> {
    Ok(forecast(asked, lost)?.1["KeepsQuorum"] == true)
}

#[test]
#[ignore = "needs root"]
fn the_site_answers_when_most_peers_are_killed() -> Result<()> {
    let cluster = formed(3)?;
    let mut chaos = command(cluster.config.bin_dir.join("lab"))?;
    chaos.arg("--dir").arg(&cluster.config.dir);
    check(
        &cluster,
        run(chaos.args(["chaos", "majority", "--for=10s", "--seed=1"])),
    )
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn one_of_two_peers_covers_for_the_other_as_forecast() -> Result<()> {
        let cluster = formed(2)?;
        check(&cluster, lose_the_only_voter(&cluster))
    }
}

fn lose_the_only_voter(lab: &Lab) -> Result<()> {
    // Of two peers one votes. Its loss is the one that takes the quorum.
    let voter = if keeps_quorum(lab.node(2), 1)? { 2 } else { 1 };
    let (lost, left) = (lab.node(voter), lab.node(3 - voter));
    let shoal = left.shoal();
    let (home, away) = (format!("n{}", lost.index), format!("n{}", left.index));

    let ports = format!("{PUBLISHED}:80");
    shoal.ok(&["node", "update", "--availability", "pause", &away])?;
    shoal.ok(&["network", "create", "-d", "overlay", "shop"])?;
    shoal.ok(&[
        &CREATE[..],
        &[
            "--name",
            "web",
            "--network",
            "shop",
            "--replicas",
            "2",
            "-p",
            &ports,
            IMAGE,
        ],
    ]
    .concat())?;
    shoal.ok(&[
        &CREATE[..],
        &[
            "--name",
            "db",
            "--mount",
            "type=volume,source=db,target=/data",
            IMAGE,
        ],
    ]
    .concat())?;
    shoal.ok(&["node", "update", "--availability", "active", &away])?;

    wait_until(
        "the forecast knows that the other node has room",
        WAIT,
        || {
            let (code, loss) = forecast(left, lost.index)?;
            let services = loss["Services"].as_array().into_iter().flatten();
            let outcomes: BTreeSet<_> = services
                .map(|row| (text(row, "Service"), text(row, "Outcome")))
                .collect();
            ensure!(code == 3 && loss["KeepsQuorum"] == false, "{code} {loss}");
            ensure!(
                outcomes == BTreeSet::from([("db", "waits"), ("web", "moves")]),
                "{loss}"
            );
            Ok(true)
        },
    )?;
    let status = shoal.run(&["status"])?.stdout;
    ensure!(
        status.contains(&format!("would stop db (on {home})")),
        "{status}"
    );

    lost.crash()?;
    wait_until("the survivor runs both replicas", LONG_WAIT, || {
        Ok(evidence::responding_tasks(lab, left.index, PUBLISHED, 2)?.len() == 2)
    })?;
    let asked = lab
        .get(left.index, PUBLISHED, "/ask?name=web", WAIT)?
        .fields();
    ensure!(
        asked.get("Service").is_some_and(|name| name == "web"),
        "{asked:?}"
    );

    ensure!(
        provisional_tasks(left)? == 2,
        "{}",
        shoal.ok(&["service", "ps", "web"])?
    );
    let covering = left.tasks();
    ensure!(
        covering.len() == 2,
        "the database runs without its data: {covering:?}"
    );

    lost.start()?;
    wait_until(
        "no task is provisional, and the database is back",
        LONG_WAIT,
        || {
            let containers = lost.tasks().len() + left.tasks().len();
            always!(containers >= 2, "a task ended before its successor ran");
            Ok(containers == 3
                && provisional_tasks(left)? == 0
                && evidence::replicas(lab, lost.index, "db")? == "1/1")
        },
    )?;
    wait_until("the restarted node routes to both replicas", WAIT, || {
        Ok(evidence::responding_tasks(lab, lost.index, PUBLISHED, 2)?.len() == 2)
    })
    .map(drop)
}

fn provisional_tasks(node: Node<'_>) -> Result<usize> {
    let tasks = node.shoal().ok(&["service", "ps", "web"])?;
    Ok(tasks.matches("(provisional)").count())
}
