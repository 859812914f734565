//! A short run of each search of `scripts/lab`, with a fixed seed.

use std::path::Path;

use anyhow::Result;
use shoal_tests::isolation::isolate_network;
use shoal_tests::lab::bin_dir;

use crate::scripts::{command, run};
use crate::{check, formed, seed};

const CALLS: [&str; 4] = ["calls", "--for=20s", "--services=10", "--rate=100"];

/// Runs a search in the test cluster whose directory is `dir`.
fn search(dir: &Path, arguments: &[&str]) -> Result<()> {
    run(command(bin_dir()?.join("lab"))?
        .arg("--dir")
        .arg(dir)
        .args(arguments)
        .arg(format!("--seed={}", seed()?)))
}

#[test]
#[ignore = "needs root"]
fn a_site_survives_stalled_daemons_and_a_hung_or_failed_disk() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let arguments = [
        "chaos",
        "site",
        "--fault=stalls",
        "--fault=disk-hang",
        "--fault=disk-failure",
    ];
    search(&dir.path().join("lab"), &arguments)
}

#[test]
#[ignore = "needs root"]
fn calls_succeed_again_within_seconds_of_a_fault() -> Result<()> {
    let cluster = formed(5)?;
    check(&cluster, search(&cluster.config.dir, &CALLS))
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn malformed_requests_harm_no_daemon() -> Result<()> {
        isolate_network()?;
        let dir = tempfile::tempdir()?;
        search(&dir.path().join("lab"), &["fuzz", "--for=30s"])
    }

    #[test]
    #[ignore = "needs root"]
    fn services_and_their_calls_outlast_each_kind_of_fault() -> Result<()> {
        let cluster = formed(5)?;
        check(&cluster, run_each_fault(&cluster.config.dir))
    }

    fn run_each_fault(dir: &Path) -> Result<()> {
        for fault in ["kill", "cut", "pause", "churn"] {
            search(dir, &["chaos", fault, "--for=10s"])?;
        }
        search(dir, &[&CALLS[..], &["--untimed"]].concat())
    }
}
