//! What a report needs of this machine, and what it says about it.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use regex::Regex;
use sha2::{Digest, Sha256};
use shoal_tests::lab::{debian_image, repository};
use shoal_tests::shoal;
use shoal_tests::wait::wait_until;

use super::render::Facts;
use crate::throughput::busy_seconds;

/// The programs that the plan runs, each with its Debian package.
const TOOLS: &[(&str, &str)] = &[
    ("busybox", "busybox-static"),
    ("caddy", "caddy"),
    ("docker", "docker.io"),
    ("docker-init", "docker.io"),
    ("docker-registry", "docker-registry"),
    ("dockerd", "docker.io"),
    ("h2load", "nghttp2-client"),
    ("haproxy", "haproxy"),
    ("ip", "iproute2"),
    ("mkfs.ext4", "e2fsprogs"),
    ("mkfs.xfs", "xfsprogs"),
    ("nft", "nftables"),
    ("nginx", "nginx"),
    ("nomad", "none, but conda-forge has one"),
    ("nsenter", "util-linux"),
    ("setpriv", "util-linux"),
    ("traefik", "none, see traefik.io"),
    ("wg", "wireguard-tools"),
    ("wireguard-go", "wireguard-go"),
    ("wrk", "wrk"),
];

/// The programs that shoal is compared with, each with the argument that prints its version.
const PEERS: [(&str, &str); 7] = [
    ("caddy", "version"),
    ("dockerd", "--version"),
    ("haproxy", "-v"),
    ("nginx", "-v"),
    ("nomad", "version"),
    ("traefik", "version"),
    ("wireguard-go", "--version"),
];

/// A machine is quiet if all its programs together use at most this many cores for one window.
const QUIET_CORES_MAX: f64 = 0.15;
const QUIET_WINDOW: Duration = Duration::from_secs(2);

/// Timeout for the machine to become quiet, and for a program to print its version.
const WAIT: Duration = Duration::from_secs(60);

/// Fails with the names of all missing tools.
pub(super) fn check_tools() -> Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut missing = Vec::new();
    for (tool, package) in TOOLS {
        if !std::env::split_paths(&path).any(|dir| dir.join(tool).is_file()) {
            missing.push(format!("{tool} (Debian's package: {package})"));
        }
    }

    ensure!(
        missing.is_empty(),
        "tools are missing in PATH: install {}",
        missing.join(", ")
    );
    Ok(())
}

/// Checks what would otherwise fail late in a run, and builds the image that it needs.
pub(super) fn prepare() -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "the benchmarks need root"
    );
    let image = repository().join("target/demo/whoami.tar");
    ensure!(image.is_file(), "there is no demo image: run scripts/build");

    debian_image("rounds", &[]).context("failed to build the image of 'rounds'")?;
    wait_quiet()
}

/// Waits until earlier writes are on disk and the CPUs are idle.
pub(super) fn wait_quiet() -> Result<()> {
    rustix::fs::sync();
    wait_until("the machine is quiet", WAIT, || {
        let before = busy_seconds()?;
        std::thread::sleep(QUIET_WINDOW);
        let cores = (busy_seconds()? - before) / QUIET_WINDOW.as_secs_f64();
        ensure!(
            cores <= QUIET_CORES_MAX,
            "other programs use {cores:.2} cores: let them finish first"
        );
        Ok(true)
    })?;
    Ok(())
}

/// Returns what has to be the same for all figures of a report.
pub(super) fn facts(current: &Path) -> Result<Facts> {
    let mut facts = Facts::from([
        ("version", shoal_version(current)?),
        ("digest", digest(current)?),
        ("processor", processor()?),
        ("cores", std::thread::available_parallelism()?.to_string()),
        ("kernel", sysctl("kernel/osrelease")?),
        ("congestion", sysctl("net/ipv4/tcp_congestion_control")?),
    ]);

    let number = Regex::new(r"[0-9]+\.[0-9]+\.[0-9]+")?;
    for (peer, argument) in PEERS {
        let printed = output(Path::new(peer), &[argument])?;
        let version = number
            .find(&printed)
            .with_context(|| format!("{peer} printed no version: {printed}"))?;
        facts.insert(peer, version.as_str().to_owned());
    }
    Ok(facts)
}

/// Returns the commit of the checkout, with `-dirty` if it has changes.
pub(super) fn commit() -> Result<String> {
    let root = repository().display().to_string();
    output(
        Path::new("git"),
        &[
            "-C",
            &root,
            "describe",
            "--always",
            "--dirty",
            "--exclude=*",
        ],
    )
}

fn shoal_version(programs: &Path) -> Result<String> {
    let printed = output(&programs.join("shoald"), &["--version"])?;
    let version = printed.split_whitespace().nth(1);
    Ok(version.context("shoald printed no version")?.to_owned())
}

fn digest(programs: &Path) -> Result<String> {
    let mut digest = Sha256::new();
    for name in ["shoal", "shoald"] {
        let path = programs.join(name);
        digest.update(fs::read(&path).with_context(|| path.display().to_string())?);
    }
    Ok(hex::encode(digest.finalize()))
}

fn processor() -> Result<String> {
    let text = fs::read_to_string("/proc/cpuinfo")?;
    let line = text.lines().find(|line| line.starts_with("model name"));
    match line.and_then(|line| line.split_once(':')) {
        Some((_, name)) => Ok(name.trim().to_owned()),
        None => Ok(std::env::consts::ARCH.to_owned()), // arm64 shows no name
    }
}

fn sysctl(name: &str) -> Result<String> {
    let text = fs::read_to_string(Path::new("/proc/sys").join(name))?;
    Ok(text.trim().to_owned())
}

/// Returns both streams of a command, since nginx prints its version to standard error.
fn output(program: &Path, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(program);
    command.args(arguments);
    let output = shoal::run(command, WAIT)?;
    ensure!(
        output.code == 0,
        "{} failed: {}",
        program.display(),
        output.stderr
    );
    Ok(format!("{}{}", output.stdout, output.stderr))
}
