//! Disks that hang or fill up, and the checks by which nodes find that out.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_control::core::Event;
use shoal_control::membership::fitness::CHECK_INTERVAL;
use shoal_control::task::DriverCall;
use shoal_protocol::value::{Unfitness, UnfitnessKind};
use shoal_protocol::{TaskId, Time};

use super::{HostEvent, Sim};

/// The disks that do not respond, and the time of the next checks.
#[derive(Debug, Default)]
pub(super) struct Disks {
    hung: BTreeMap<usize, Backlog>,
    next_check: Time,
}

/// What waits for a hung disk.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    pub(super) writes: Vec<HostEvent>,
    /// Calls to the driver, each with the life of the daemon that made it.
    pub(super) calls: Vec<(u64, TaskId, DriverCall)>,
}

impl Disks {
    /// Returns the backlog of a host if its disk hangs.
    pub(super) fn backlog(&mut self, index: usize) -> Option<&mut Backlog> {
        self.hung.get_mut(&index)
    }

    pub(super) fn is_hung(&self, index: usize) -> bool {
        self.hung.contains_key(&index)
    }
}

impl Sim {
    /// Lets a host's disk hang. Its containers keep running, but none starts or stops, and no volume is copied.
    pub fn hang_disk(&mut self, index: usize) {
        self.disks.hung.entry(index).or_default();
    }

    /// Lets a host's disk respond again, and carries out what has waited for it.
    pub fn repair_disk(&mut self, index: usize) {
        let Some(backlog) = self.disks.hung.remove(&index) else {
            return;
        };
        for write in backlog.writes {
            self.queue(Duration::ZERO, index, write);
        }
        for (life, task, call) in backlog.calls {
            if life == self.hosts[index].life {
                self.drive(index, task, call);
            }
        }
    }

    /// Tells each daemon the result of its checks, if they are due. Without calls of this, every node counts as fit.
    pub fn step_checks(&mut self) {
        if self.now < self.disks.next_check {
            return;
        }
        self.disks.next_check = self.now + CHECK_INTERVAL;

        for index in 0..self.len() {
            if !self.hosts[index].paused {
                let failure = self.disk_failure(index);
                if failure.is_some() {
                    self.history.unfit.insert(self.hosts[index].id);
                }
                self.send_event(index, Event::Checked(failure));
            }
        }
    }

    /// Tells a daemon that its machine shuts down.
    pub fn announce_shutdown(&mut self, index: usize) {
        self.send_event(index, Event::ShuttingDown);
    }

    /// Lets a daemon announce a restart and exit, with its containers if `all` is true.
    pub fn stop_daemon(&mut self, index: usize, all: bool) {
        self.send_event(index, Event::Leave { restarting: true });
        self.run_for(Duration::from_millis(100));
        self.crash(index, all);
    }

    fn disk_failure(&self, index: usize) -> Option<Unfitness> {
        let (kind, detail) = if self.disks.is_hung(index) {
            (UnfitnessKind::DiskFailed, "its disk does not respond")
        } else if self.full_disks.contains(&index) {
            (UnfitnessKind::DiskFull, "its disk is full")
        } else {
            return None;
        };
        Some(Unfitness {
            kind,
            affects_volumes: true,
            blocks_store: kind == UnfitnessKind::DiskFailed,
            since: self.hosts[index].clock(self.now()).wall,
            detail: detail.to_owned(),
        })
    }
}
