//! The result of one fault, and the behaviours that it must show. Pure.

use serde::Serialize;

use super::fault::{Course, Fault};

/// The result of one fault, and a line of `--format json`.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) fault: Fault,
    pub(super) node: usize,
    pub(super) pages: Outage,
    pub(super) writes: Outage,
    /// Acknowledged rows that the database lacks; `None` if it cannot be asked.
    pub(super) rows_lost: Option<usize>,
    /// Stateless containers that shoal stopped while they served and no replacement did.
    pub(super) healthy_stopped: usize,
    pub(super) is_promoted: bool,
    /// Whether `status` named the cause; `None` if it reported nothing and did not have to.
    pub(super) is_named: Option<bool>,
    /// Whether the site served, and the cluster was healthy too, after the fault was healed.
    pub(super) serves_afterwards: bool,
    pub(super) is_healthy_afterwards: bool,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Outage {
    pub(super) seconds: f64,
    /// True if requests still failed when a time limit was reached.
    pub(super) is_lower_bound: bool,
}

impl Row {
    /// Returns the required behaviours that the cluster did not show.
    pub(super) fn violations(&self) -> Vec<String> {
        let fault = self.fault;
        let stayed_down = self.pages.is_lower_bound || self.writes.is_lower_bound;
        let is_false_alarm = matches!(fault, Fault::Stalls | Fault::DaemonCrash);
        let is_disk_fault = matches!(
            fault,
            Fault::DiskHang | Fault::DiskFailure | Fault::DiskFull
        );

        let mut violations = Vec::new();
        if !self.serves_afterwards {
            violations.push("the site does not serve, even after the fault has ended");
        } else if stayed_down && fault.course() == Course::Permanent {
            violations.push("the site did not serve again until the node was repaired");
        }
        if is_false_alarm && self.healthy_stopped > 0 {
            violations.push("a healthy container was stopped before its replacement served");
        }
        if fault == Fault::SlowDisk && self.is_promoted {
            violations.push("the database was promoted");
        }
        if is_disk_fault && self.is_named != Some(true) {
            violations.push("status did not name the disk");
        }

        let describe = |violation| format!("{fault} at n{}: {violation}", self.node);
        violations.into_iter().map(describe).collect()
    }
}
