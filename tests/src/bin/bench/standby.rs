//! PostgreSQL under `pgbench` with a standby copy every minute, against the same server without one.
//!
//! `SHOAL_STANDBY_MB` is the size of the database (2000), `SHOAL_STANDBY_SECONDS` the length of each run (180), and
//! `SHOAL_STANDBY_FS` lists the file systems (`ext4,xfs`), which need their `mkfs`. Each node gets one in a file,
//! except with `host`, which is the machine's own.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use shoal_protocol::docker_api::StandbyStatus;
use shoal_tests::lab::{Driver, Guard, Lab, LabConfig, Node};
use shoal_tests::standby::{copies, create, exec, prepare, wait_for_copies};
use shoal_tests::wait::wait_until;

pub(crate) use self::rounds::rounds;
use crate::{LabArgs, Printer};

mod rounds;

const DB: &str = "postgres";
const WAIT: Duration = Duration::from_secs(900);

/// Megabytes for each unit of `pgbench --scale`.
const MB_PER_SCALE: u64 = 15;

/// The bytes that the server has written to its log and to its tables.
const WRITTEN: &str = "SELECT pg_current_wal_lsn() - '0/0' + 8192 * (buffers_checkpoint + buffers_clean + \
                       buffers_backend) FROM pg_stat_bgwriter";

pub(crate) fn standby(printer: &Printer, args: &LabArgs) -> Result<()> {
    let megabytes: u64 = setting("SHOAL_STANDBY_MB", "2000")
        .parse()
        .context("SHOAL_STANDBY_MB")?;
    let seconds = setting("SHOAL_STANDBY_SECONDS", "180");
    for kind in setting("SHOAL_STANDBY_FS", "ext4,xfs").split(',') {
        let lab = cluster_on(args, kind, megabytes)?;
        prepare(&lab)?;
        create(&lab, DB, "serve", &[])?;
        wait_for_answer(&lab)?;
        exec(
            &lab,
            DB,
            &[
                "pgbench",
                "-iq",
                "-s",
                &megabytes.div_ceil(MB_PER_SCALE).to_string(),
            ],
            WAIT,
        )?;
        measure(printer, &lab, kind, &seconds).inspect_err(|_| lab.print_logs())?;
    }
    Ok(())
}

fn setting(name: &str, default: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| default.to_owned())
}

/// Forms a cluster of a manager, and of two workers with room for a volume of this size on a kind of file system.
fn cluster_on(args: &LabArgs, kind: &str, megabytes: u64) -> Result<Guard> {
    let lab = Guard(Lab::create(LabConfig {
        managers: Some(1),
        ..LabConfig::new(&args.dir, 3, Driver::Embedded)?
    })?);
    for node in lab.nodes().skip(1).filter(|_| kind != "host") {
        mount_disk(node, kind, megabytes * 4 + 16_000)?;
    }
    lab.form()?;
    Ok(lab)
}

/// Puts a node's data directory on a new file system. Taking the cluster down unmounts it.
fn mount_disk(node: Node<'_>, kind: &str, megabytes: u64) -> Result<()> {
    let disk = node.dir().join("disk");
    File::create(&disk)?.set_len(megabytes << 20)?;
    let made = Command::new(format!("mkfs.{kind}"))
        .arg("-q")
        .arg(&disk)
        .status();
    ensure!(
        made.with_context(|| format!("run mkfs.{kind}"))?.success(),
        "mkfs.{kind} failed"
    );
    let mounted = Command::new("mount")
        .args(["-o", "loop"])
        .arg(&disk)
        .arg(node.data_dir())
        .status()?;
    ensure!(mounted.success(), "failed to mount {}", disk.display());
    Ok(fs::remove_file(disk)?)
}

fn wait_for_answer(lab: &Lab) -> Result<Duration> {
    wait_until("the database answers", WAIT, || {
        exec(lab, DB, &["sql", "SELECT 1"], WAIT).map(|_| true)
    })
}

/// Returns the transactions a second of one run, which begins after a checkpoint.
fn load(lab: &Lab, seconds: &str) -> Result<f64> {
    let output = exec(lab, DB, &["pgbench", "-n", "-c", "4", "-T", seconds], WAIT)?;
    let rate = output
        .lines()
        .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
    Ok(rate
        .with_context(|| format!("pgbench printed {output}"))?
        .parse()?)
}

fn measure(printer: &Printer, lab: &Lab, kind: &str, seconds: &str) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let sql = |query: &str| exec(lab, DB, &["sql", query], WAIT);
    let written = || anyhow::Ok(sql(WRITTEN)?.trim().parse::<f64>()?);
    sql("CHECKPOINT")?;
    let without = load(lab, seconds)?;
    sql("CHECKPOINT")?;
    shoal.ok(&["service", "update", "-d", "--standby", "1m", DB])?;
    let first = wait_for_copies(lab, 2, WAIT)?;
    let before = written()?;
    // By their time, the rounds under load, each with the bytes that were written when it was seen.
    let mut rounds: BTreeMap<String, (Vec<StandbyStatus>, f64)> = BTreeMap::new();
    let mut failure = String::new();
    let with = std::thread::scope(|scope| {
        let load = scope.spawn(|| load(lab, seconds));
        while !load.is_finished() {
            std::thread::sleep(Duration::from_secs(1)); // the interval of samples
            let copies = copies(lab)?;
            if copies[0].error != failure {
                failure.clone_from(&copies[0].error);
                eprintln!(
                    "{kind}: {}",
                    if failure.is_empty() {
                        "rounds work again"
                    } else {
                        &failure
                    }
                );
            }
            if copies[0].copied_at != first[0].copied_at
                && !rounds.contains_key(&copies[0].copied_at)
            {
                rounds.insert(copies[0].copied_at.clone(), (copies, written()? - before));
            }
        }
        load.join().map_err(|_| anyhow!("the load failed"))?
    })?;
    let name = |figure: &str| format!("standby-{kind}-{figure}");
    printer.against(
        "no standby",
        &name("transactions"),
        with,
        "1/s",
        1,
        Some(without),
    );
    printer.figure(&name("transactions-without"), without, "1/s", 1, None);
    let (_, written) = rounds
        .values()
        .last()
        .context("no round succeeded under load")?;
    let all = || rounds.values().flat_map(|(copies, _)| copies);
    let pause = all().map(|copy| copy.pause_ms).max().unwrap_or(0);
    printer.figure(
        &name("pause-max"),
        pause as f64 / 1e3,
        "s",
        rounds.len(),
        None,
    );
    let sent = all().map(|copy| copy.sent_bytes).sum::<u64>() as f64;
    printer.against(
        "the bytes written",
        &name("sent"),
        sent / 1e6,
        "MB",
        rounds.len(),
        Some(written / 1e6),
    );

    lab.node(2).crash()?;
    wait_until("n2 is down", WAIT, || {
        shoal
            .ok(&["volume", "promote", "--dry-run", DB])
            .map(|_| true)
    })?;
    let began = Instant::now();
    shoal.ok(&["volume", "promote", "-dy", DB])?;
    wait_until("the task runs", WAIT, || {
        Ok(!lab.node(3).tasks().is_empty())
    })?;
    printer.figure(
        &name("promote-to-task"),
        began.elapsed().as_secs_f64(),
        "s",
        1,
        None,
    );
    wait_for_answer(lab)?;
    printer.figure(
        &name("promote-to-answer"),
        began.elapsed().as_secs_f64(),
        "s",
        1,
        None,
    );
    exec(lab, DB, &["check"], WAIT)
        .map(drop)
        .context("the promoted database fails its check")
}
