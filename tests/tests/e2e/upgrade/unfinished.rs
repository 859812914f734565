//! A cluster whose daemons run the previous release, but which has never finished the upgrade to it.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, IMAGE, Lab, bin_dir, released_programs};
use shoal_tests::released::Release;
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use super::{PREVIOUS, containers, replace};
use crate::{CREATE, START_WAIT, WAIT, check, cluster};

/// The release before the previous one.
const RECORD: &str = "06991b0";

#[test]
#[ignore = "needs root"]
fn a_cluster_with_an_unfinished_upgrade_is_refused_and_then_restarted_whole() -> Result<()> {
    let old = released_programs(PREVIOUS)?;
    let cluster = cluster(3, Driver::Embedded, |config| {
        config.managers = Some(1);
        config.bin_dir = old.clone();
    })?;
    check(&cluster, refuse_and_restart(&cluster, &old, &bin_dir()?))
}

fn refuse_and_restart(lab: &Lab, old: &Path, new: &Path) -> Result<()> {
    start_three_managers(lab)?;
    let before = replicas(lab)?;
    ensure!(before.len() == 3, "{before:?}");

    // The new client changes no machine.
    let mut upgrade = std::process::Command::new(new.join("shoal"));
    upgrade.arg(format!("--host=unix://{}", lab.node(1).socket().display()));
    upgrade.args(["machine", "upgrade"]);
    let refused = shoal_tests::shoal::run(upgrade, WAIT)?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("this cluster is at 0.6"),
        "{refused:?}"
    );

    // A daemon that is upgraded by hand stays apart, and can go back.
    restart(lab, 3, new)?;
    wait_for_problem(lab, 3, "this cluster has not finished its upgrade to 0.7")?;
    // Whichever node has dialled first, neither takes the other for lost.
    for (node, other) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
        wait_for_incompatible(lab, node, other)?;
    }
    replace(lab, 3, old)?;

    // With the second of three daemons the level rises, and the last one is left alone until it follows.
    restart(lab, 3, new)?;
    restart(lab, 2, new)?;
    wait_for_level(lab, 2)?;
    for (node, other) in [(2, 1), (3, 1), (1, 2), (1, 3)] {
        wait_for_incompatible(lab, node, other)?;
    }
    replace(lab, 1, new)?;
    wait_for_level(lab, 1)?;

    lab.node(1)
        .shoal()
        .ok(&["service", "update", "--label-add", "upgraded=true", "web"])?;
    let after = replicas(lab)?;
    ensure!(
        after == before,
        "containers were replaced: {before:?}, now {after:?}"
    );
    Ok(())
}

/// Starts the recorded nodes, adds a third, and gives each a task of the service `web`.
fn start_three_managers(lab: &Lab) -> Result<()> {
    let mut releases = Release::all()?.into_iter();
    let release = releases
        .find(|release| release.commit() == RECORD)
        .context("the record is gone")?;
    for node in lab.nodes().take(2) {
        release.unpack(node.index, &node.data_dir())?;
        node.start_and_wait(START_WAIT)?;
    }
    lab.record_tokens(lab.node(1))?;
    lab.node(3).start_and_wait(START_WAIT)?;
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;

    let shoal = lab.node(1).shoal();
    shoal.ok(&["node", "promote", "n2", "n3"])?;
    wait_until("all nodes vote", WAIT, || {
        Ok(shoal.status()?["Voters"]
            .as_array()
            .is_some_and(|voters| voters.len() == 3))
    })?;

    lab.load_image()?;
    let web = [
        "--name=web",
        "--replicas=3",
        "--replicas-max-per-node=1",
        IMAGE,
    ];
    shoal.ok(&[&CREATE[..], &web].concat()).map(drop)
}

/// Returns all tasks that the service `web` has had, each with its process.
fn replicas(lab: &Lab) -> Result<BTreeMap<String, Option<(u64, i32)>>> {
    let running = containers(lab);
    let tasks = lab
        .node(1)
        .shoal()
        .json(&["service", "ps", "--no-trunc", "web"])?;
    let with_process = |id: &str| {
        let process = running
            .get(id)
            .with_context(|| format!("task {id} has no container"))?;
        Ok((id.to_owned(), *process))
    };
    tasks
        .iter()
        .map(|task| with_process(text(task, "ID")))
        .collect()
}

fn restart(lab: &Lab, node: usize, programs: &Path) -> Result<()> {
    lab.node(node).stop()?;
    lab.node(node).install(programs)?;
    lab.node(node).start_and_wait(START_WAIT).map(drop)
}

fn wait_for_incompatible(lab: &Lab, node: usize, other: usize) -> Result<()> {
    wait_for_problem(
        lab,
        node,
        &format!("n{other} runs a version that this one cannot talk to"),
    )
}

fn wait_for_problem(lab: &Lab, node: usize, problem: &str) -> Result<()> {
    wait_until(&format!("n{node} reports: {problem}"), WAIT, || {
        let warnings = lab.node(node).shoal().status()?["Warnings"].to_string();
        ensure!(warnings.contains(problem), "{warnings}");
        Ok(true)
    })
    .map(drop)
}

fn wait_for_level(lab: &Lab, node: usize) -> Result<()> {
    wait_until(&format!("n{node} is at the current level"), WAIT, || {
        let level = lab
            .node(node)
            .shoal()
            .ok(&["upgrade", "--format", "{{.Level}}"])?;
        Ok(level.trim() == shoal_protocol::Level::CURRENT.to_string())
    })
    .map(drop)
}
