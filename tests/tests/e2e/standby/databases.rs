//! Kills the nodes of three busy databases at random moments, promotes the copies, and checks them.
//!
//! `SHOAL_ROUNDS` is the number of times that each of the two nodes is killed first.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rustix::fs::FallocateFlags;
use shoal_protocol::WallTime;
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::standby::{copies, create, exec, prepare, wait_for_copies};
use shoal_tests::wait::{wait_for, wait_until};

use super::{shoal, three_nodes};
use crate::{START_WAIT, WAIT, check, seeded};

const KINDS: [&str; 3] = ["postgres", "mariadb", "sqlite"];

#[test]
#[ignore = "needs root"]
fn promoted_databases_are_whole_whichever_node_died() -> Result<()> {
    let cluster = three_nodes(Driver::Embedded)?;
    check(&cluster, kill_and_promote(&cluster))
}

#[test]
#[ignore = "needs root"]
fn a_switchover_from_a_full_disk_loses_no_row() -> Result<()> {
    let cluster = three_nodes(Driver::Embedded)?;
    check(&cluster, fill_and_promote(&cluster, "wait"))
}

#[test]
#[ignore = "needs root"]
fn an_automatic_switchover_loses_no_row_either() -> Result<()> {
    let cluster = three_nodes(Driver::Embedded)?;
    check(&cluster, fill_and_promote(&cluster, "promote"))
}

fn fill_and_promote(lab: &Lab, on_node_loss: &str) -> Result<()> {
    let rounds: usize = std::env::var("SHOAL_ROUNDS").map_or(Ok(2), |rounds| rounds.parse())?;
    for node in [lab.node(2), lab.node(3)] {
        super::volumes::limit_disk(node, "1g")?;
    }
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;

    let out = lab.config.dir.join("out");
    fs::create_dir(&out)?;
    prepare(lab)?;
    create(
        lab,
        "postgres",
        "write",
        &[&format!(
            "--mount=type=bind,source={},target=/out",
            out.display()
        )],
    )?;
    wait_until("it writes", WAIT * 3, || Ok(out.join("postgres").exists()))?;
    shoal(
        lab,
        &format!("service update -d --standby 1h --on-node-loss {on_node_loss} postgres"),
    )?;

    for round in 0..rounds {
        wait_for_copies(lab, 2, WAIT * 3)?;
        for aside in shoal(lab, "volume ls -q -f label=shoal.set-aside")?.lines() {
            shoal(lab, &format!("volume rm {aside}"))?;
        }

        let path = lab.node(2 + round % 2).data_dir().join("volumes/ballast");
        // The database may take some of the space in the meantime.
        wait_until("the disk is filled", WAIT, || {
            let ballast = fs::File::create(&path)?;
            let space = rustix::fs::fstatvfs(&ballast)?;
            let bytes = space.f_bavail * space.f_frsize - 500_000;
            Ok(rustix::fs::fallocate(ballast, FallocateFlags::empty(), 0, bytes).is_ok())
        })?;
        if on_node_loss == "wait" {
            super::wait_for_text(lab, "status", "run 'shoal volume promote postgres")?;
            shoal(lab, "volume promote -dy postgres")?;
        } else {
            wait_until("it runs on the standby", WAIT * 4, || {
                Ok(!lab.node(3 - round % 2).tasks().is_empty())
            })?;
        }

        let written = fs::read_to_string(out.join("postgres"))?;
        let rows = written
            .lines()
            .filter_map(|line| Some(line.split_once(' ')?.0.to_owned()));
        check_database(lab, "postgres", &rows.collect())
            .with_context(|| format!("round {round}"))?;
        fs::remove_file(path)?;
    }
    Ok(())
}

fn kill_and_promote(lab: &Lab) -> Result<()> {
    let rounds: usize = std::env::var("SHOAL_ROUNDS").map_or(Ok(2), |rounds| rounds.parse())?;
    let mut random = seeded()?;
    let out = lab.config.dir.join("out");
    fs::create_dir(&out)?;
    prepare(lab)?;
    let mount = format!("--mount=type=bind,source={},target=/out", out.display());
    KINDS
        .iter()
        .try_for_each(|kind| create(lab, kind, "write", &["--env=BUFFERS=256kB", &mount]))?;
    let all_write = || Ok(KINDS.iter().all(|kind| out.join(kind).exists()));
    wait_until("all databases are initialised", WAIT * 3, all_write)?;
    KINDS.iter().try_for_each(|kind| {
        shoal(lab, &format!("service update -d --standby 1s {kind}")).map(drop)
    })?;
    let mut promised: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for round in 0..2 * rounds {
        let primary = lab.node(2 + round % 2);
        let standby = lab.node(3 - round % 2);
        wait_until("all databases write", WAIT, all_write)?;
        wait_for_copies(lab, 2 * KINDS.len(), WAIT)?;
        for aside in shoal(lab, "volume ls -q -f label=shoal.set-aside")?.lines() {
            shoal(lab, &format!("volume rm {aside}"))?;
        }
        let victim = if round < rounds { standby } else { primary };
        let receiving = KINDS[round % KINDS.len()];
        wait_for_round(lab, receiving)?;
        std::thread::sleep(Duration::from_millis(random.random_range(0..400))); // the moment of the fault
        victim.crash()?;
        if victim.index == standby.index {
            // No further round may repair what the crash left.
            primary.crash()?;
            standby.start_and_wait(START_WAIT)?;
        }
        for kind in KINDS {
            let dry_run = format!("volume promote --dry-run {kind}");
            wait_until("the copy can be promoted", WAIT, || {
                shoal(lab, &dry_run).map(|_| true)
            })?;
            promised
                .entry(kind)
                .or_default()
                .extend(take_rows_before_copy(lab, kind, &out)?);
            shoal(lab, &format!("volume promote -dy {kind}"))?;
        }
        for (kind, promised) in &promised {
            check_database(lab, kind, promised)
                .with_context(|| format!("{kind} in round {round}"))?;
        }
        println!(
            "round {round}: {:?} rows",
            Vec::from_iter(promised.values().map(BTreeSet::len))
        );
        primary.start_and_wait(START_WAIT)?;
    }
    Ok(())
}

/// Waits until the standby of a volume is receiving a round.
fn wait_for_round(lab: &Lab, volume: &str) -> Result<()> {
    let files = super::files_of(lab, &format!("{volume}@standby"))?;
    wait_until("a round begins", WAIT, || {
        Ok(files.with_file_name("incoming").exists())
    })
    .map(drop)
}

/// Returns the rows that were acknowledged before the time that `status` shows for the copy, and removes their list.
fn take_rows_before_copy(lab: &Lab, kind: &str, out: &Path) -> Result<Vec<String>> {
    let copy = copies(lab)?
        .into_iter()
        .find(|copy| copy.volume == kind)
        .context("no copy is shown")?;
    let copied = Duration::from_nanos(
        WallTime::parse(&copy.copied_at)
            .context("the copy has no time")?
            .0,
    );
    let uptime: f64 = fs::read_to_string("/proc/uptime")?
        .split(' ')
        .next()
        .unwrap_or_default()
        .parse()?;
    // Uptimes are rounded down to a hundredth of a second.
    let limit = uptime - (UNIX_EPOCH.elapsed()? - copied).as_secs_f64() - 0.01;
    let text = fs::read_to_string(out.join(kind))?;
    fs::remove_file(out.join(kind))?;
    let rows = text.lines().filter_map(|line| line.split_once(' '));
    Ok(rows
        .filter(|(_, at)| at.parse::<f64>().is_ok_and(|at| at < limit))
        .map(|(id, _)| id.to_owned())
        .collect())
}

fn check_database(lab: &Lab, kind: &str, promised: &BTreeSet<String>) -> Result<()> {
    let rows = || exec(lab, kind, &["sql", "SELECT id FROM numbers;"], WAIT).map(Some);
    let log = || shoal(lab, &format!("service ps --no-trunc {kind}")).unwrap_or_default();
    let (stored, _) = wait_for("the database answers", WAIT, rows).with_context(log)?;
    let stored: BTreeSet<String> = stored.lines().map(str::to_owned).collect();
    let lost: Vec<&String> = promised.difference(&stored).collect();
    ensure!(
        lost.is_empty() && !promised.is_empty(),
        "of {} rows these are lost: {lost:?}",
        promised.len()
    );
    exec(lab, kind, &["check"], WAIT).map(drop)
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn promoted_databases_are_whole_with_engines() -> Result<()> {
        let cluster = three_nodes(Driver::Docker)?;
        check(&cluster, kill_and_promote(&cluster))
    }
}
