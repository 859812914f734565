//! Evaluates a restart policy, for lease holders and for nodes without a quorum alike.

use std::time::Duration;

use shoal_protocol::spec::{RESTART_DELAY_NANOS_DEFAULT, RestartCondition, RestartPolicy};
use shoal_protocol::value::SlotTask;
use shoal_protocol::{TaskState, Time};

use super::slot::has_ended_by_itself;

/// The earlier restarts of one version in one slot.
#[derive(Debug, Clone, Copy, Default)]
pub struct Attempts<'a> {
    /// The times of those that this daemon has made.
    pub seen: &'a [Time],
    /// The number of all, as far as it is known. It counts only without a window, as it has no times.
    pub recorded: usize,
}

/// Returns the number of restarts of the version `index` that a slot's past tasks show.
pub fn recorded_attempts(past: &[SlotTask], index: u64) -> usize {
    past.iter()
        .filter(|task| task.index == index && has_ended_by_itself(task))
        .count()
}

/// Returns the time between the end of a task and the start of the next.
pub fn delay(policy: &RestartPolicy) -> Duration {
    Duration::from_nanos(policy.delay.unwrap_or(RESTART_DELAY_NANOS_DEFAULT))
}

/// Returns whether a task that has ended in `state` is restarted.
pub fn allows(policy: &RestartPolicy, state: TaskState, attempts: Attempts<'_>, now: Time) -> bool {
    let by_condition = match policy.condition {
        RestartCondition::None => false,
        RestartCondition::OnFailure => state != TaskState::Complete,
        RestartCondition::Any => true,
    };
    let made = match policy.window.unwrap_or(0) {
        0 => attempts.seen.len().max(attempts.recorded),
        window => {
            let window = Duration::from_nanos(window);
            attempts
                .seen
                .iter()
                .filter(|time| now.since(**time) < window)
                .count()
        }
    };
    by_condition && (policy.max_attempts == 0 || (made as u64) < policy.max_attempts)
}
