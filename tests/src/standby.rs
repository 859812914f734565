//! Databases with a standby copy, for tests and benchmarks. They run `tests/stacks/database/standby.sh`.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use shoal_protocol::WallTime;
use shoal_protocol::docker_api::StandbyStatus;

use crate::lab::{Lab, Node, repository};
use crate::wait::wait_for;

const PACKAGES: [&str; 5] = [
    "postgresql-15",
    "postgresql-client-15",
    "mariadb-server-core",
    "mariadb-client-core",
    "sqlite3",
];

/// Loads the image and the script of the databases.
pub fn prepare(lab: &Lab) -> Result<()> {
    lab.load_packages("standby", &PACKAGES)?;
    let script = repository().join("tests/stacks/database/standby.sh");
    lab.node(1)
        .shoal()
        .ok(&["config", "create", "db", &script.to_string_lossy()])
        .map(drop)
}

/// Creates the service `kind` on n2, with the volumes `kind` and `kind-log`. It never runs on n1.
pub fn create(lab: &Lab, kind: &str, mode: &str, flags: &[&str]) -> Result<()> {
    let common = format!(
        "service create -d --name {kind} --config source=db,target=/db --label shoal.node=n2 --stop-signal SIGKILL \
         --constraint node.hostname!=n1 --mount source={kind},target=/data --mount source={kind}-log,target=/log"
    );
    let common: Vec<&str> = common.split(' ').collect();
    lab.node(1)
        .shoal()
        .ok(&[
            &common,
            flags,
            &["shoal/standby:latest", "sh", "/db", kind, mode],
        ]
        .concat())
        .map(drop)
}

/// Runs the script in the task of a database.
pub fn exec(lab: &Lab, kind: &str, arguments: &[&str], limit: Duration) -> Result<String> {
    lab.node(1)
        .shoal()
        .run_within(
            &[&["exec", kind, "sh", "/db", kind], arguments].concat(),
            limit,
        )?
        .success()
}

/// Returns the standby copies as `shoal status` shows them on n1.
pub fn copies(lab: &Lab) -> Result<Vec<StandbyStatus>> {
    serde_json::from_value(lab.node(1).shoal().status()?["Standbys"].take())
        .context("no volume has a standby")
}

/// Waits until `count` volumes have a copy of all that was written so far, and returns these.
pub fn wait_for_copies(lab: &Lab, count: usize, limit: Duration) -> Result<Vec<StandbyStatus>> {
    let now = WallTime(UNIX_EPOCH.elapsed()?.as_nanos().try_into()?);
    let found = wait_for("all volumes have a new copy", limit, || {
        std::thread::sleep(Duration::from_millis(200)); // asking more often would take the CPU from the rounds
        let copies = copies(lab)?;
        let is_new = |copy: &&StandbyStatus| WallTime::parse(&copy.copied_at) > Some(now);
        ensure!(copies.iter().filter(is_new).count() == count, "{copies:#?}");
        Ok(Some(copies))
    });
    Ok(found?.0)
}

/// Returns the bytes that a node's daemon has read so far, from the page cache too.
pub fn read_bytes(node: Node<'_>) -> Result<u64> {
    daemon_counter(node, "io", "rchar")
}

/// Returns a number from a file that the kernel has for a node's daemon. Source: proc(5).
pub fn daemon_counter(node: Node<'_>, file: &str, name: &str) -> Result<u64> {
    let daemon = node.daemon().context("the daemon does not run")?;
    let text = std::fs::read_to_string(format!("/proc/{daemon}/{file}"))?;
    let mut words = text
        .split_whitespace()
        .skip_while(|word| word.strip_suffix(':') != Some(name));
    Ok(words
        .nth(1)
        .with_context(|| format!("{file} has no {name}"))?
        .parse()?)
}
