//! Observes PostgreSQL for tests and benchmarks: the rows that it acknowledged, the longest time without one, and
//! whether two servers used the same directory at the same time.
//!
//! The server and its client run the scripts in `tests/stacks/database`. The client inserts numbered rows one by one
//! and writes the numbers of the acknowledged ones to a file.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use crate::wait::wait_until;

/// The image of the services, made of Debian packages.
pub const IMAGE: &str = "shoal/databases:latest";

/// Arguments of `scripts/debian-image`: name of the image, then its Debian packages.
pub const PACKAGES: [&str; 5] = [
    "databases",
    "postgresql-15",
    "postgresql-client-15",
    "redis-server",
    "redis-tools",
];

/// Environment variable with the directories of PostgreSQL's programs in the image.
pub const PATHS: &str = "PATH=/usr/lib/postgresql/15/bin:/usr/bin:/bin";

/// Command that prints the numbers of all rows. It has to run in the client's container.
pub const PRINT_ROWS: [&str; 3] = ["psql", "-Atc", "SELECT number FROM numbers"];

/// Interval in which the processes and the client's file are checked.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// Number of rows that have to be acknowledged after an action before the next action.
const ROWS_AFTER: usize = 100;

/// Observations of a database during an action.
#[derive(Debug, Clone, Copy)]
pub struct Seen {
    /// The longest time without an acknowledged row.
    pub longest_silence: Duration,
    /// True if two servers used one directory at the same time.
    pub ran_twice: bool,
}

/// Returns the flags of `service create` for the client, which writes to the directory `out` of its node.
pub fn client_flags(out: &Path) -> Vec<String> {
    let mut flags = [
        "--name",
        "client",
        "--network",
        "app",
        "--config",
        "source=client,target=/client",
    ]
    .map(str::to_owned)
    .to_vec();
    flags.extend([
        "--mount".to_owned(),
        format!("type=bind,source={},target=/out", out.display()),
    ]);
    for variable in [
        PATHS,
        "PGHOST=db",
        "PGUSER=app",
        "PGDATABASE=postgres",
        "PGCONNECT_TIMEOUT=2",
    ] {
        flags.extend(["--env".to_owned(), variable.to_owned()]);
    }
    flags
}

/// Returns the numbers of the acknowledged rows, from the file that the client writes to `out`.
pub fn acknowledged(out: &Path) -> Result<BTreeSet<u32>> {
    let text = fs::read_to_string(out.join("acknowledged"))?;
    // The last line may be half written.
    let (whole, _) = text.rsplit_once('\n').context("no row is acknowledged")?;
    numbers(whole)
}

/// Fails if the database lacks a row that it has acknowledged. `stored` is what [`PRINT_ROWS`] printed after
/// `acknowledged` was read.
pub fn check_rows(acknowledged: &BTreeSet<u32>, stored: &str) -> Result<()> {
    let stored = numbers(stored)?;
    let lost: Vec<&u32> = acknowledged.difference(&stored).collect();
    ensure!(
        lost.is_empty(),
        "{} acknowledged rows are lost, the first is {}",
        lost.len(),
        lost[0]
    );
    Ok(())
}

fn numbers(text: &str) -> Result<BTreeSet<u32>> {
    text.lines()
        .map(|line| {
            line.parse()
                .with_context(|| format!("{line:?} is not the number of a row"))
        })
        .collect()
}

/// Runs `action` and waits until the database acknowledges rows again, for at most `limit` after the action.
pub fn watch(out: &Path, limit: Duration, action: impl FnOnce() -> Result<()>) -> Result<Seen> {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let silence = scope.spawn(|| longest_silence(&out.join("acknowledged"), &is_over));
        let processes = scope.spawn(|| run_twice(&is_over));
        let done = action().and_then(|()| {
            let before = acknowledged(out)?.len();
            wait_until("rows are acknowledged again", limit, || {
                let rows = acknowledged(out)?.len() - before;
                ensure!(rows >= ROWS_AFTER, "only {rows} of {ROWS_AFTER} rows");
                Ok(true)
            })
        });
        is_over.store(true, Ordering::Relaxed);
        let longest_silence = silence
            .join()
            .map_err(|_| anyhow!("the client's file was not watched to the end"))?;
        let ran_twice = processes
            .join()
            .map_err(|_| anyhow!("the processes were not watched to the end"))?;
        done.map(|_| Seen {
            longest_silence,
            ran_twice,
        })
    })
}

/// Returns the longest time in which a file did not grow, until `is_over` is set.
fn longest_silence(acknowledged: &Path, is_over: &AtomicBool) -> Duration {
    let length = || fs::metadata(acknowledged).map_or(0, |status| status.len());
    let mut known = length();
    let mut since = Instant::now();
    let mut longest = Duration::ZERO;
    while !is_over.load(Ordering::Relaxed) {
        std::thread::sleep(LOOK_INTERVAL);
        longest = longest.max(since.elapsed());
        let now = length();
        if now != known {
            (known, since) = (now, Instant::now());
        }
    }
    longest
}

/// Checks the machine's processes until `is_over` is set. Returns true if two servers ever used the same directory.
fn run_twice(is_over: &AtomicBool) -> bool {
    while !is_over.load(Ordering::Relaxed) {
        let mut directories = BTreeSet::new();
        if servers()
            .into_iter()
            .any(|directory| !directories.insert(directory))
        {
            return true;
        }
        std::thread::sleep(LOOK_INTERVAL);
    }
    false
}

/// Returns the directory of each PostgreSQL server on this machine, as device and inode number. That is the server's
/// working directory. Its child processes are skipped.
fn servers() -> Vec<(u64, u64)> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let server = |process: PathBuf| {
        let is_server = |process: &Path| {
            fs::read_to_string(process.join("comm")).is_ok_and(|name| name == "postgres\n")
        };
        let status = fs::read_to_string(process.join("status"))
            .ok()
            .filter(|_| is_server(&process))?;
        let parent = status
            .lines()
            .find_map(|line| line.strip_prefix("PPid:\t"))?;
        let directory = fs::metadata(process.join("cwd")).ok()?;
        (!is_server(&Path::new("/proc").join(parent))).then_some((directory.dev(), directory.ino()))
    };
    processes.filter_map(|entry| server(entry.path())).collect()
}
