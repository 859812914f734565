//! The runs of a scheduled job. They are a part of its service's record, so no node sees the job without them.

use serde::{Deserialize, Serialize};

use crate::id::TaskId;
use crate::time::WallTime;

/// What a scheduled job has done, and when it is due.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Runs {
    /// Scheduled times up to this one no longer start a run. `None` until the voters have agreed on the time for a new
    /// schedule.
    pub handled_until: Option<WallTime>,
    /// The next time of the schedule.
    pub next: Option<WallTime>,
    /// The run that was started last.
    pub last: Option<Run>,
    /// The time of the last run that succeeded.
    pub last_success: Option<WallTime>,
    /// The last failure, even if a later run succeeded.
    pub last_failure: Option<RunFailure>,
    /// True from a failure until a run succeeds.
    pub is_failing: bool,
    /// Number of runs that were skipped because another was in progress.
    pub skipped: u64,
    /// The last time that `handled_until` was far in the future and was reset.
    pub rewind: Option<Rewind>,
}

/// One run of a scheduled job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Index of the write that started the run. Its tasks have this index.
    pub index: u64,
    /// The time for which the run was scheduled, or at which a user asked for it.
    pub time: WallTime,
    /// The time from which the time limit counts; `None` until the voters have agreed on it.
    pub started: Option<WallTime>,
    /// False once the run has succeeded or failed.
    pub is_active: bool,
    /// True if a later run was skipped because of this one.
    pub has_overrun: bool,
}

/// A run that failed, or could not be started in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunFailure {
    /// Same as [`Run::time`].
    pub time: WallTime,
    /// Human-readable description of the cause.
    pub reason: String,
    /// The task that caused the failure. It stays in its slot's history, so its node keeps its log.
    pub task: Option<TaskId>,
}

/// A backward jump of the voters' clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    /// The time up to which the schedule had been handled.
    pub from: WallTime,
    /// The time from which the schedule continued.
    pub to: WallTime,
}

impl Run {
    /// Returns a new, active run.
    pub fn new(index: u64, time: WallTime) -> Self {
        Self {
            index,
            time,
            started: None,
            is_active: true,
            has_overrun: false,
        }
    }
}

impl Runs {
    /// Returns the run that is in progress.
    pub fn active(&self) -> Option<Run> {
        self.last.filter(|run| run.is_active)
    }
}

impl super::ServiceObject {
    /// Returns the index that the tasks of a job's last run have; 0 for a scheduled job that has not run yet.
    pub fn run_index(&self) -> u64 {
        match &self.runs {
            Some(runs) => runs.last.map_or(0, |run| run.index),
            None => self.index,
        }
    }

    /// Returns true if this record is not older than a task with that index.
    pub fn covers(&self, index: u64) -> bool {
        index <= self.index.max(self.run_index())
    }

    /// Returns true for a scheduled job between two runs.
    pub fn is_idle(&self) -> bool {
        self.runs
            .as_ref()
            .is_some_and(|runs| runs.active().is_none())
    }
}
