//! The faults of a machine, and what `shoal status` has to say about each. Pure.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fault {
    /// Kill all processes of the node
    Death,
    /// Suspend each daemon for 4 s, 8 s apart
    Stalls,
    /// Kill the daemon alone, and start it after 3 s
    DaemonCrash,
    /// Shut the node down as systemd does, and boot it after 20 s
    Reboot,
    /// Block all writes to the node's disk
    DiskHang,
    /// Shut the node's file system down, so that reads and writes fail
    DiskFailure,
    /// Fill the node's disk
    DiskFull,
    /// Delay writes to the node's disk by up to 2 s
    SlowDisk,
    /// Limit the daemon to 2% of a CPU
    CpuStarvation,
    /// Drop 30% of the packets to and from the node
    PacketLoss,
}

/// How a fault ends, and when the site has to serve again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Course {
    /// It ends by itself.
    Transient,
    /// It lasts until it is healed, and the site has to serve before that.
    Permanent,
    /// It lasts until it is healed, and requests may fail meanwhile, as the node still works.
    Degraded,
}

impl Fault {
    pub(super) fn course(self) -> Course {
        match self {
            Self::Stalls | Self::DaemonCrash | Self::Reboot => Course::Transient,
            Self::Death | Self::DiskHang | Self::DiskFailure | Self::DiskFull => Course::Permanent,
            Self::SlowDisk | Self::CpuStarvation | Self::PacketLoss => Course::Degraded,
        }
    }

    /// Returns whether the problems in `status` name this fault at node `victim`. Returns `None` if there
    /// are none and the fault needs none.
    pub(super) fn is_named(self, victim: usize, problems: &[String]) -> Option<bool> {
        let cause = match self {
            Self::Death | Self::Reboot => Some("down"),
            Self::DiskHang | Self::DiskFailure | Self::DiskFull => Some("disk"),
            Self::PacketLoss => Some("lossy"),
            Self::Stalls | Self::DaemonCrash | Self::SlowDisk | Self::CpuStarvation => None,
        };
        if cause.is_none() && problems.is_empty() {
            return None;
        }

        // Stalls hit every node.
        let hit = if self == Self::Stalls {
            1..=3
        } else {
            victim..=victim
        };
        let names = |problem: &String| {
            let problem = problem.to_lowercase();
            let has = |word: &str| {
                problem
                    .split(|c: char| !c.is_alphanumeric())
                    .any(|found| found == word)
            };
            hit.clone().any(|node| has(&format!("n{node}"))) && cause.is_none_or(has)
        };
        Some(problems.iter().any(names))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("no variant is skipped");
        f.write_str(value.get_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_problem_has_to_name_both_the_node_and_the_cause() {
        for (fault, problems, want) in [
            (
                Fault::DiskHang,
                &["the disk of node n2 hangs"][..],
                Some(true),
            ),
            (
                Fault::DiskHang,
                &["the disk of node n21 hangs"],
                Some(false),
            ),
            (
                Fault::DiskHang,
                &["n2 is late", "n1: disk full"],
                Some(false),
            ),
            (Fault::DiskHang, &[], Some(false)),
            (Fault::Reboot, &["node n2 is shutting down"], Some(true)),
            (Fault::SlowDisk, &["n2 is late"], Some(true)),
            (Fault::SlowDisk, &[], None),
            (Fault::Stalls, &["n3 is late"], Some(true)),
        ] {
            let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
            assert_eq!(fault.is_named(2, &problems), want, "{fault}: {problems:?}");
        }
    }
}
