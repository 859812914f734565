//! The output of tasks that are no longer listed, read from another node.

use std::fs;

use anyhow::{Context, Result, ensure};
use shoal_tests::always;
use shoal_tests::lab::{Driver, Lab, Node};
use shoal_tests::wait::wait_until;

use crate::{START_WAIT, WAIT, check, cluster, load_busybox};

const ARCHIVE_BYTES: u64 = 128 << 10;

/// Each run writes more than its share of the archive, and then its number.
const CRASH: &str =
    "echo >>/data/runs; busybox seq 2000; echo crash $(busybox wc -l </data/runs).; exit 1";

#[test]
#[ignore = "needs root"]
fn a_crash_loop_keeps_its_first_log_and_stays_within_the_limit() -> Result<()> {
    let cluster = cluster(2, Driver::Embedded, |config| {
        config.managers = Some(1);
        config.flags = vec![format!("--log-archive-size={ARCHIVE_BYTES}")];
    })?;
    cluster.form()?;
    check(&cluster, crash_loop(&cluster))
}

fn crash_loop(lab: &Lab) -> Result<()> {
    let image = load_busybox(lab)?;
    let shoal = lab.node(1).shoal();
    let worker = lab.node(2);
    let create = "service create -d --name db --no-resolve-image --restart-delay 100ms \
                  --constraint node.role==worker --mount source=db,target=/data";
    let mut create: Vec<&str> = create.split(' ').collect();
    create.extend([&image, "sh", "-c", CRASH]);
    shoal.ok(&create)?;

    // The logs of 50 runs are larger than the archive, even after each was cut to its share.
    wait_until("the task has crashed 50 times", 4 * WAIT, || {
        let bytes = archived_bytes(worker)?;
        always!(bytes <= ARCHIVE_BYTES, "the archive has {bytes} bytes");
        let latest = shoal.ok(&["logs", "--raw", "--tail", "1", "db"])?;
        let runs = latest
            .split([' ', '.'])
            .filter_map(|word| word.parse::<u32>().ok());
        Ok(runs.max() >= Some(50))
    })?;
    shoal.ok(&["service", "scale", "-d", "db=0"])?;
    worker.stop()?;
    worker.start_and_wait(START_WAIT)?;

    let read = || shoal.ok(&["logs", "--timestamps", "--no-task-ids", "db"]);
    wait_until("the first crash is found", WAIT, || {
        Ok(read()?.contains("db.1@n2    | crash 1."))
    })?;
    let all = read()?;
    ensure!(!all.contains("crash 20."), "no repetition was given up");

    let second = all.lines().find(|line| line.ends_with("crash 2."));
    let (time, _) = second
        .and_then(|line| line.split_once(' '))
        .context("the second crash is gone")?;
    let window = shoal.ok(&["logs", "--raw", "--since", time, "--until", time, "db"])?;
    let crashes: Vec<&str> = window
        .lines()
        .filter(|line| line.starts_with("crash"))
        .collect();
    ensure!(crashes == ["crash 2."], "{crashes:?}");

    shoal.ok(&["service", "rm", "db"])?;
    wait_until("the logs go with their service", 2 * WAIT, || {
        Ok(archived_bytes(worker)? == 0)
    })
    .map(drop)
}

fn archived_bytes(node: Node<'_>) -> Result<u64> {
    let mut bytes = 0;
    for log in fs::read_dir(node.data_dir().join("logs"))? {
        for file in fs::read_dir(log?.path())? {
            bytes += file?.metadata()?.len();
        }
    }
    Ok(bytes)
}
