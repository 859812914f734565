//! Services with the update order `stop-first`: two of their tasks never run at the same time, whatever is changed. Two
//! databases on one directory would destroy its data.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, IMAGE, Lab, Node};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::{CREATE, WAIT, check, cluster};

#[test]
#[ignore = "needs root"]
fn a_service_that_stops_first_never_runs_twice() -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |config| config.managers = Some(1))?;
    cluster.form()?;
    cluster.load_image()?;
    check(&cluster, moved(&cluster))
}

fn moved(lab: &Lab) -> Result<()> {
    let shared = lab.config.dir.join("shared");
    fs::create_dir(&shared)?;
    let overlaps = shared.join("db.overlaps");
    let shoal = lab.node(1).shoal();
    for node in lab.nodes() {
        shoal.ok(&["node", "update", "--label-add", "disk=shared", &node.id()?])?;
    }
    let mount = format!("type=bind,source={},target=/shared", shared.display());
    // The container ignores the signal, so each task runs until the grace period ends.
    let stops = ["--stop-signal", "SIGWINCH", "--stop-grace-period", "2s"];
    let place = [
        "--constraint",
        "node.labels.disk==shared",
        "--on-node-loss",
        "wait",
        "--mount",
        &mount,
        "--env",
        "LOCK_FILE=/shared/db",
    ];
    shoal.ok(&[&CREATE[..], &["--name", "db"], &stops, &place[..], &[IMAGE]].concat())?;

    let check = |what: &str, change: &dyn Fn(Node<'_>) -> Result<()>| -> Result<()> {
        let (before, node) = running(lab)?;
        change(node).context(what.to_owned())?;
        wait_until(&format!("another task runs after {what}"), WAIT, || {
            Ok(running(lab).is_ok_and(|(task, _)| task != before)
                && lab.nodes().map(|node| node.tasks().len()).sum::<usize>() == 1)
        })?;
        ensure!(
            !overlaps.exists(),
            "{what}: two tasks ran at a time: {}",
            read(&overlaps)
        );
        Ok(())
    };
    check("a drain", &|node| {
        shoal.ok(&["node", "update", "--availability", "drain", &node.id()?])?;
        Ok(())
    })?;
    for node in lab.nodes() {
        shoal.ok(&["node", "update", "--availability", "active", &node.id()?])?;
    }
    check("a change of labels", &|node| {
        shoal.ok(&["node", "update", "--label-rm", "disk", &node.id()?])?;
        Ok(())
    })?;
    for (what, args) in [
        (
            "an update",
            &["service", "update", "--env-add", "A=b", "db"][..],
        ),
        ("a rollback", &["service", "rollback", "db"]),
    ] {
        check(what, &|_| shoal.ok(args).map(drop))?;
    }
    check("scaling down and up", &|_| {
        shoal.ok(&["service", "scale", "--detach", "db=0"])?;
        shoal
            .ok(&["service", "scale", "--detach", "db=1"])
            .map(drop)
    })?;
    for node in lab.nodes() {
        shoal.ok(&["node", "update", "--label-add", "disk=shared", &node.id()?])?;
    }
    check("a changed constraint", &|_| {
        shoal
            .ok(&[
                "service",
                "update",
                "--constraint-add",
                "node.role==worker",
                "db",
            ])
            .map(drop)
    })?;
    check("its node leaving the cluster", &|node| {
        node.shoal().ok(&["leave"]).map(drop)
    })?;

    // With `start-first` and shared data two tasks do overlap. This proves that the test would notice it.
    shoal.ok(&[
        "service",
        "update",
        "--label-add",
        "shoal.volumes=shared",
        "--update-order",
        "start-first",
        "--force",
        "db",
    ])?;
    ensure!(overlaps.exists(), "the check above shows nothing");
    Ok(())
}

/// Returns the only task that should run, and its node. Fails if it does not run yet.
fn running(lab: &Lab) -> Result<(String, Node<'_>)> {
    let rows = lab.node(1).shoal().json(&[
        "service",
        "ps",
        "--no-trunc",
        "--filter",
        "desired-state=running",
        "db",
    ])?;
    let [row] = &rows[..] else {
        anyhow::bail!("{rows:?}")
    };
    ensure!(text(row, "CurrentState").starts_with("Running"), "{row}");
    let node = lab
        .nodes()
        .find(|node| format!("n{}", node.index) == text(row, "Node"));
    Ok((
        text(row, "ID").to_owned(),
        node.context("its node is unknown")?,
    ))
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}
