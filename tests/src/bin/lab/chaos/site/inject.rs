//! Causes a fault at a node, and heals it.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use rustix::process::Signal;
use shoal_tests::lab::{Link, Node, process};
use shoal_tests::shoal;
use shoal_tests::wait::wait_until;

use super::cluster::{Cluster, NODES};
use super::containers;
use super::disk::Disk;
use super::fault::Fault;

const STALL: Duration = Duration::from_secs(4);
const BETWEEN_STALLS: Duration = Duration::from_secs(8);
const DAEMON_RESTART: Duration = Duration::from_secs(3);
const BOOT: Duration = Duration::from_secs(20);

/// A slow disk is frozen and thawed in turns, for these times.
const FROZEN: Duration = Duration::from_secs(2);
const THAWED: Duration = Duration::from_millis(200);

/// The CPU time of a starved daemon, in microseconds of the default period of 100 ms.
const CPU_QUOTA: &str = "2000";

const LOSS_PERCENT: f64 = 30.0;

/// Timeout until a daemon or its containers have stopped: the default of systemd.
const STOP_WAIT: Duration = Duration::from_secs(90);

/// The means to cause one fault.
pub(super) struct Injector<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) node: Node<'a>,
    /// Its sender is dropped when the fault has to end.
    pub(super) release: Receiver<()>,
    /// Gets the processes of containers before the fault ends them.
    pub(super) killed: &'a Mutex<Vec<i32>>,
}

impl Injector<'_> {
    /// Causes the fault, and returns when it is healed. A daemon that it has started may not respond yet.
    pub(super) fn run(&self, fault: Fault) -> Result<()> {
        let disk = Disk::of(self.node);
        match fault {
            Fault::Death => {
                self.power_off()?;
                self.hold();
                self.node.start()
            }
            Fault::Stalls => self.stall_each_daemon(),
            Fault::DaemonCrash => {
                self.node.kill_daemon()?;
                self.hold_for(DAEMON_RESTART);
                self.node.start()
            }
            Fault::Reboot => {
                self.shut_down()?;
                self.hold_for(BOOT);
                self.node.start()
            }
            Fault::DiskHang => {
                disk.freeze()?;
                self.hold();
                disk.thaw()
            }
            Fault::DiskFailure => {
                disk.abort()?;
                self.hold();
                self.power_off()?;
                disk.mount_again()?;
                // Only now can the lab read the node's ID, which it needs to remove the node's files in `/run`.
                self.node.crash()?;
                self.node.start()
            }
            Fault::DiskFull => {
                disk.fill()?;
                self.hold();
                disk.free()
            }
            Fault::SlowDisk => {
                while self.hold_for(THAWED) {
                    disk.freeze()?;
                    thread::sleep(FROZEN);
                    disk.thaw()?;
                }
                Ok(())
            }
            Fault::CpuStarvation => self.starve_daemon(),
            Fault::PacketLoss => {
                self.node.set_link(Link {
                    loss_percent: LOSS_PERCENT,
                    ..Link::default()
                })?;
                self.hold();
                self.node.set_link(Link::default())
            }
        }
    }

    /// Waits until the fault is released. The trial limits that time.
    fn hold(&self) {
        let _ = self.release.recv();
    }

    /// Waits for `duration`, or returns false as soon as the fault is released.
    fn hold_for(&self, duration: Duration) -> bool {
        self.release.recv_timeout(duration) == Err(RecvTimeoutError::Timeout)
    }

    fn node_id(&self) -> &str {
        &self.cluster.node_ids[self.node.index - 1]
    }

    /// Records that the fault is about to end the node's containers, and returns their processes.
    fn claim_containers(&self) -> Vec<i32> {
        let pids = containers::processes(self.node_id());
        self.killed.lock().extend(&pids);
        pids
    }

    fn power_off(&self) -> Result<()> {
        self.claim_containers();
        self.node.crash()?;

        // The lab does not find the containers of a node whose disk has failed.
        process::signal(&process::open_pidfds(self.claim_containers()), Signal::KILL);
        process::thaw(self.node_id());
        Ok(())
    }

    /// Stops `shoald.service` and then `shoal-containers.service`, while `systemctl` reports a shutdown.
    fn shut_down(&self) -> Result<()> {
        let marker = self.node.dir().join("shutting-down");
        fs::write(&marker, "")?;
        let daemon = process::open_pidfds(self.node.daemon());
        process::signal(&daemon, Signal::TERM);
        wait_until("the daemon has stopped", STOP_WAIT, || {
            Ok(process::have_ended(&daemon))
        })?;

        self.claim_containers();
        let mut command = Command::new(self.node.lab.config.bin_dir.join("shoald"));
        command
            .args(["end-containers", "--config=/dev/null", "--data-dir"])
            .arg(self.node.data_dir());
        shoal::run(command, STOP_WAIT)?.success()?;

        self.power_off()?;
        Ok(fs::remove_file(marker)?)
    }

    /// Suspends the daemons in turn, and moves the visitor away from each before that.
    fn stall_each_daemon(&self) -> Result<()> {
        let mut index = self.node.index;
        for _ in 0..NODES {
            let node = self.node.lab.node(index);
            node.pause()?;
            self.hold_for(STALL);
            node.resume()?;

            self.hold_for(BETWEEN_STALLS / 2);
            index = index % NODES + 1;
            self.cluster.visitor.move_to(index % NODES + 1);
            self.hold_for(BETWEEN_STALLS / 2);
        }
        Ok(())
    }

    /// Holds the daemon, without its containers, in a cgroup with a CPU quota.
    fn starve_daemon(&self) -> Result<()> {
        let daemon = self.node.daemon().context("the daemon does not run")?;
        let mut root = Path::new("/sys/fs/cgroup");
        let mut quota_file = "cpu.max";
        if root.join("cgroup.controllers").exists() {
            fs::write(root.join("cgroup.subtree_control"), "+cpu")?;
        } else {
            (root, quota_file) = (Path::new("/sys/fs/cgroup/cpu"), "cpu.cfs_quota_us");
        }

        let group = root.join(format!("shoal-chaos-{}", std::process::id()));
        let members = group.join("cgroup.procs");
        fs::create_dir(&group)?;
        let limited = fs::write(group.join(quota_file), CPU_QUOTA)
            .and_then(|()| fs::write(&members, daemon.to_string()));
        if limited.is_ok() {
            self.hold();
        }

        wait_until("the cgroup is removed", STOP_WAIT, || {
            for pid in fs::read_to_string(&members)?.lines() {
                fs::write(root.join("cgroup.procs"), pid)?;
            }
            fs::remove_dir(&group)?;
            Ok(true)
        })?;
        limited.context("failed to limit the daemon's CPU time")
    }
}
