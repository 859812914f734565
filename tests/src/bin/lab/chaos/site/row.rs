//! The result of one fault, and the behaviours that it must show. Pure.

use serde::Serialize;

use super::super::report::{Promise, Report};
use super::fault::{Course, Fault};

/// Time for which the lists of problems may differ. A new holder of the catalog lease observes a problem anew.
const DIFFERENCE_SECONDS_MAX: f64 = 30.0;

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
    /// The longest time for which `status`, the page and the alerts showed different problems.
    pub(super) lists_differed_seconds: f64,
    /// The time from the repair until none of them showed a problem any longer.
    pub(super) problems_ended_seconds: f64,
    /// True if one is left for an operator, such as the files of a container that a failed disk has damaged.
    pub(super) has_problem_left: bool,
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
    /// Records the promises that apply to this fault, and whether the cluster has kept them.
    pub(super) fn check(&self, report: &mut Report) {
        let fault = self.fault;
        let stayed_down = self.pages.is_lower_bound || self.writes.is_lower_bound;
        let is_false_alarm = matches!(fault, Fault::Stalls | Fault::DaemonCrash);
        let is_disk_fault = matches!(
            fault,
            Fault::DiskHang | Fault::DiskFailure | Fault::DiskFull
        );

        let mut check = |promise, is_broken: bool, violation: &str| {
            report.check(
                promise,
                is_broken.then(|| format!("{fault} at n{}: {violation}", self.node)),
            );
        };
        check(
            Promise::SiteRecovers,
            !self.serves_afterwards,
            "the site does not serve, even after the fault has ended",
        );
        if self.serves_afterwards && fault.course() == Course::Permanent {
            check(
                Promise::SiteRecovers,
                stayed_down,
                "the site did not serve again until the node was repaired",
            );
        }
        if is_false_alarm {
            check(
                Promise::NoNeedlessStop,
                self.healthy_stopped > 0,
                "a healthy container was stopped before its replacement served",
            );
        }
        if fault == Fault::SlowDisk {
            check(
                Promise::NoNeedlessPromotion,
                self.is_promoted,
                "the database was promoted",
            );
        }
        if is_disk_fault {
            check(
                Promise::DiskIsNamed,
                self.is_named != Some(true),
                "status did not name the disk",
            );
        }

        let seconds = self.lists_differed_seconds;
        check(
            Promise::ListsAgree,
            seconds > DIFFERENCE_SECONDS_MAX,
            &format!("they differed for {seconds:.0} s"),
        );
    }
}
