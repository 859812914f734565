//! Decides which logs of removed tasks a node evicts from its archive.
//!
//! Evicting the oldest first would not do: a crash loop would push out the log of its own cause, and then the logs of
//! all other services. So logs are evicted from the service that uses the most space, the repetitions of a loop first.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use shoal_protocol::{ServiceId, TaskId, WallTime};

/// Upper bound on the logs of one service.
const SERVICE_LOGS_MAX: usize = 500;
/// What a log costs besides its bytes: a directory and the last blocks of two files.
const OVERHEAD_BYTES: u64 = 12 << 10;
/// Tasks of a slot form a series as long as each exits within this time of the previous one.
const SERIES_GAP: Duration = Duration::from_mins(10);
/// Number of tasks at the start of a series that are not repetitions. A deployment or two may precede the first crash.
const SERIES_HEAD: u32 = 5;
/// Number of logs of the largest size that fill the archive.
const LARGEST_LOGS: u64 = 32;
/// Upper bound on one log regardless of the policy, as it passes through memory.
const LOG_BYTES_MAX: u64 = 32 << 20;

/// The limits of a node's archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// Time after its last line at which a log is removed; `None` for no limit.
    pub age_max: Option<Duration>,
    /// Upper bound on all logs together; 0 keeps none.
    pub bytes_max: u64,
}

/// The log of a task whose container was removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchivedLog {
    /// Identifier of the task's service.
    pub service: ServiceId,
    /// The task's slot, as its name shows it.
    pub slot: String,
    /// Identifier of the task.
    pub task: TaskId,
    /// Time of the last line.
    pub ended: WallTime,
    /// Number of tasks before this one in its series.
    pub position: u32,
    /// Size of its files.
    pub bytes: u64,
}

impl ArchivedLog {
    /// Returns the position that this log gets in an archive with these others.
    pub fn position_after<'a>(&self, others: impl IntoIterator<Item = &'a Self>) -> u32 {
        let last = others
            .into_iter()
            .filter(|other| self.continues_series_of(other))
            .max_by_key(|other| other.ended);
        last.map_or(0, |last| last.position.saturating_add(1))
    }

    /// Reports whether `other` is a log of the same slot that ended at most [`SERIES_GAP`] before this one.
    fn continues_series_of(&self, other: &Self) -> bool {
        other.service == self.service
            && other.slot == self.slot
            && other.ended < self.ended
            && self.ended.since(other.ended) <= SERIES_GAP
    }
}

/// The logs of one service, in eviction order.
struct Share<'a> {
    logs: VecDeque<&'a ArchivedLog>,
    bytes: u64,
}

impl Policy {
    /// Returns how much of the end of one task's output is kept.
    pub fn log_bytes_max(self) -> u64 {
        (self.bytes_max / LARGEST_LOGS).min(LOG_BYTES_MAX)
    }

    /// Returns the tasks whose logs have to be evicted so that the rest is within the limits.
    pub fn excess<'a>(
        self,
        logs: impl IntoIterator<Item = &'a ArchivedLog>,
        now: WallTime,
    ) -> Vec<TaskId> {
        let mut excess = Vec::new();
        let mut by_service: BTreeMap<ServiceId, Vec<&ArchivedLog>> = BTreeMap::new();
        for log in logs {
            if self.age_max.is_some_and(|age| now.since(log.ended) > age) {
                excess.push(log.task);
            } else {
                by_service.entry(log.service).or_default().push(log);
            }
        }

        let mut shares: Vec<Share<'_>> = by_service.into_values().map(Share::new).collect();
        for share in &mut shares {
            while share.logs.len() > SERVICE_LOGS_MAX {
                excess.extend(share.evict());
            }
        }

        while shares.iter().map(|share| share.bytes).sum::<u64>() > self.bytes_max {
            let largest = shares.iter_mut().max_by_key(|share| share.bytes);
            excess.extend(largest.and_then(Share::evict));
        }
        excess
    }
}

impl<'a> Share<'a> {
    fn new(mut logs: Vec<&'a ArchivedLog>) -> Self {
        // The newest log of a slot is evicted late, because the next one continues its series from it.
        logs.sort_by_key(|log| log.ended);
        let newest: BTreeMap<&str, TaskId> =
            logs.iter().map(|log| (&*log.slot, log.task)).collect();
        // `false` sorts first and the sort is stable: repetitions are evicted first, and in each group the oldest.
        logs.sort_by_key(|log| log.position < SERIES_HEAD || newest[&*log.slot] == log.task);

        Self {
            bytes: logs.iter().map(|log| log.bytes + OVERHEAD_BYTES).sum(),
            logs: logs.into(),
        }
    }

    fn evict(&mut self) -> Option<TaskId> {
        let log = self.logs.pop_front()?;
        self.bytes -= log.bytes + OVERHEAD_BYTES;
        Some(log.task)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;
    const POLICY: Policy = Policy {
        age_max: Some(Duration::from_secs(14 * DAY)),
        bytes_max: 20 * OVERHEAD_BYTES,
    };

    /// Archives a log for each service and second, and returns the seconds of those that are left.
    fn left(policy: Policy, ends: impl IntoIterator<Item = (u128, u64)>) -> Vec<u128> {
        let mut logs = Vec::new();
        for (service, second) in ends {
            let ended = WallTime(second * 1_000_000_000);
            let mut log = ArchivedLog {
                service: ServiceId(service),
                slot: "1".to_owned(),
                task: TaskId(second.into()),
                ended,
                position: 0,
                bytes: 0,
            };
            log.position = log.position_after(&logs);
            logs.push(log);
            let excess = policy.excess(&logs, ended);
            logs.retain(|log| !excess.contains(&log.task));
        }
        logs.iter().map(|log| log.task.0).collect()
    }

    #[test]
    fn a_day_of_crashes_spares_the_first_one_and_all_earlier_logs() {
        let crashes = (7 * DAY..=8 * DAY).step_by(30).map(|second| (1, second));
        let left = left(POLICY, [(2, 1), (1, 2)].into_iter().chain(crashes));
        assert_eq!(left.len(), 20);
        assert_eq!(left[..3], [1, 2, (7 * DAY).into()]);
        assert_eq!(left[19], (8 * DAY).into());
    }

    #[test]
    fn a_loop_in_a_full_archive_keeps_its_first_crash() {
        let deployments = (1..=30).map(|hour| (1, hour * 3600));
        let crashes = (7 * DAY..8 * DAY).step_by(30).map(|second| (1, second));
        let left = left(POLICY, deployments.chain(crashes));
        assert!(
            left.contains(&(7 * DAY).into()) && left.contains(&(30 * 3600)),
            "{left:?}"
        );
        assert!(!left.contains(&3600), "{left:?}");
    }

    #[test]
    fn age_and_number_are_limited_too() {
        assert_eq!(left(POLICY, [(1, 1), (2, 15 * DAY)]), [(15 * DAY).into()]);
        let roomy = Policy {
            bytes_max: u64::MAX,
            ..POLICY
        };
        assert_eq!(
            left(roomy, (0..600).map(|second| (1, second))).len(),
            SERVICE_LOGS_MAX
        );
    }
}
