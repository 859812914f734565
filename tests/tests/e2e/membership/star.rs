//! A cluster above its mesh limit: workers have no links to each other until they need them.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use shoal_tests::evidence;
use shoal_tests::lab::{Driver, IMAGE, Lab};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::networks::overlay::wait_found;
use crate::{CREATE, PUBLISHED, START_WAIT, WAIT, check, cluster};

#[test]
#[ignore = "needs root"]
fn workers_of_a_star_reach_each_other_when_they_need_to() -> Result<()> {
    let cluster = cluster(5, Driver::Embedded, |config| {
        (config.managers, config.mesh_limit) = (Some(1), Some(3))
    })?;
    cluster.form()?;
    cluster.load_image()?;
    check(
        &cluster,
        talk(&cluster).and_then(|()| change_all_addresses(&cluster)),
    )
}

fn talk(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    shoal.ok(&["network", "create", "-d", "overlay", "skynet"])?;
    let port = format!("{PUBLISHED}:80");
    let settings = [
        "--name",
        "http",
        "--network",
        "skynet",
        "--mode",
        "global",
        "-p",
        &port,
    ];
    shoal.ok(&[
        &CREATE[..],
        &settings,
        &["--constraint", "node.role==worker", IMAGE],
    ]
    .concat())?;
    let tasks = wait_found(lab, "http", 4)?;
    wait_until(
        "the links of the time in which the cluster was small are closed",
        WAIT,
        || {
            (2..=5).try_fold(true, |all, worker| {
                Ok(all && links(lab, worker)? == ["n1".to_owned()].into())
            })
        },
    )?;

    ensure!(
        evidence::responding_tasks(lab, 2, PUBLISHED, 4)?.len() == 4,
        "the port of a worker does not reach all tasks"
    );
    for place in tasks.values() {
        for (task, other) in &tasks {
            ensure!(
                place.get(other.address)? == *task,
                "another task answered from n{}",
                other.node
            );
        }
    }
    ensure!(links(lab, 5)?.len() == 4);
    let (task, _) = tasks
        .iter()
        .find(|(_, place)| place.node == 3)
        .context("n3 has no task")?;
    lab.node(4).shoal().ok(&["service", "logs", task])?;

    lab.node(5).crash()?;
    wait_until("a worker knows that another one is down", WAIT, || {
        let nodes = lab.node(2).shoal().json(&["node", "ls"])?;
        Ok(nodes
            .iter()
            .any(|node| text(node, "Hostname") == "n5" && text(node, "Status") == "Down"))
    })?;
    wait_found(lab, "http", 3)?;
    lab.node(5).start_and_wait(START_WAIT)?;
    wait_found(lab, "http", 4)?;
    wait_until("the port reaches the node again", WAIT, || {
        Ok(evidence::responding_tasks(lab, 2, PUBLISHED, 4)?.len() == 4)
    })?;
    Ok(())
}

/// No remembered address is valid any more, and workers rarely announce theirs.
fn change_all_addresses(lab: &Lab) -> Result<()> {
    lab.nodes().try_for_each(|node| node.kill_daemon())?;
    lab.nodes()
        .try_for_each(|node| node.start_on(3000 + u16::try_from(node.index)?))?;
    lab.nodes()
        .try_for_each(|node| node.wait_answers(START_WAIT))?;
    wait_until("all nodes know that all are ready", WAIT, || {
        lab.all_ready()
    })?;
    wait_found(lab, "http", 4)?;
    for worker in 2..=5 {
        wait_until(
            "the port of a worker reaches all tasks at their nodes' new addresses",
            WAIT,
            || Ok(evidence::responding_tasks(lab, worker, PUBLISHED, 4)?.len() == 4),
        )?;
    }
    Ok(())
}

/// Returns the names of the nodes to which one has links.
fn links(lab: &Lab, node: usize) -> Result<BTreeSet<String>> {
    let status = lab.node(node).shoal().status()?;
    let nodes = status["Nodes"]
        .as_array()
        .context("the status has no nodes")?;
    Ok(nodes
        .iter()
        .filter(|other| other["Link"].is_object())
        .map(|other| text(other, "Hostname").to_owned())
        .collect())
}
