//! `shoald end-containers`, which the unit `shoal-containers` runs when it stops.

use std::process::Command;

use anyhow::{Result, ensure};
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::shoal::run;
use shoal_tests::wait::wait_until;

use crate::{CREATE, WAIT, check, cluster, load_busybox};

#[test]
#[ignore = "needs root and Docker Engine"]
fn the_tasks_in_an_engine_are_stopped_and_restart_afterwards() -> Result<()> {
    let cluster = cluster(1, Driver::Docker, |_| {})?;
    check(&cluster, stop_and_start(&cluster))
}

fn stop_and_start(lab: &Lab) -> Result<()> {
    lab.form()?;
    let (node, image) = (lab.node(1), load_busybox(lab)?);
    // Its clean exit must not pass for the completion of its work.
    let program = "trap 'exit 0' TERM; sleep 999 & wait";
    let service = [
        "--name=db",
        "--restart-condition=on-failure",
        &image,
        "sh",
        "-c",
        program,
    ];
    node.shoal().ok(&[&CREATE[..], &service].concat())?;
    ensure!(node.tasks().len() == 1);

    node.stop()?;
    let mut unit = Command::new(lab.config.bin_dir.join("shoald"));
    unit.args(["end-containers", "--config=/dev/null", "--data-dir"])
        .arg(node.data_dir());
    let ended = run(unit, WAIT)?;
    ensure!(
        ended.code == 0 && ended.stderr.contains("containers ended: 1"),
        "{ended:?}"
    );

    node.start_and_wait(WAIT)?;
    wait_until("another task has replaced it", WAIT, || {
        let tasks = node.shoal().ok(&["service", "ps", "--no-trunc", "db"])?;
        Ok(tasks.contains("the machine was shut down") && node.tasks().len() == 1)
    })
    .map(drop)
}
