//! Keeps the test clusters of one machine apart, so that several tests can run at once: each gets a network of its own,
//! with names of namespaces of its own.

use std::cell::Cell;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// Where `ip netns` keeps its names.
const NETNS_DIR: &str = "/run/netns";

/// The network that this process was started in.
static HOST_NETWORK: OnceLock<File> = OnceLock::new();

thread_local! {
    static IS_ISOLATED: Cell<bool> = const { Cell::new(false) };
}

/// Moves this thread into a network without a way out. Threads and processes that it starts from now on are in there,
/// too.
pub fn isolate_network() -> Result<()> {
    if IS_ISOLATED.replace(true) {
        return Ok(());
    }

    let host = File::open("/proc/thread-self/ns/net").context("look at the network")?;
    HOST_NETWORK.get_or_init(|| host);
    // SAFETY: file descriptor tables stay shared: only mounts and networks are separated.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::NEWNET) }
        .context("make namespaces for a test")?;

    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )
    .context("detach mounts")?;
    fs::create_dir_all(NETNS_DIR)?;
    mount("tmpfs", NETNS_DIR, "tmpfs", MountFlags::empty(), None)
        .with_context(|| format!("mount {NETNS_DIR}"))?;

    let status = Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status()
        .context("run ip")?;
    ensure!(
        status.success(),
        "failed to switch the loopback interface on"
    );
    Ok(())
}

/// Returns a command that runs in the network of the machine, from where packages can be downloaded.
pub fn in_host_network(program: &Path) -> Command {
    let Some(network) = HOST_NETWORK.get() else {
        return Command::new(program);
    };
    let mut command = Command::new("nsenter");
    command
        .arg(format!(
            "--net=/proc/{}/fd/{}",
            std::process::id(),
            network.as_raw_fd()
        ))
        .arg("--")
        .arg(program);
    command
}
