//! Evaluates a restart policy, for lease holders and for nodes without a quorum alike.

use std::time::Duration;

use shoal_protocol::spec::{
    RESTART_DELAY_NANOS_DEFAULT, RestartCondition, RestartPolicy, ServiceSpec,
};
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{TaskState, Time};

use super::slot::has_ended_by_itself;

/// The earlier restarts of one version in one slot.
#[derive(Debug, Clone, Copy, Default)]
pub struct Attempts<'a> {
    /// The times of the restarts that this daemon has made.
    pub seen: &'a [Time],
    /// The total number of known restarts. It has no times, so it counts only if the policy has no window.
    pub recorded: usize,
}

/// Returns the number of restarts of the version `index` that a slot's past tasks show.
pub fn recorded_attempts(past: &[SlotTask], index: u64) -> usize {
    past.iter()
        .filter(|task| task.index == index && has_ended_by_itself(task))
        .count()
}

/// Returns the policy that applies in a slot of a service whose tasks have the policy `written`.
pub fn of_slot(written: &RestartPolicy, spec: &ServiceSpec, slot: &Slot) -> RestartPolicy {
    let mut policy = written.clone();
    if spec.has_implied_restart() {
        policy.condition = if slot.keeps_running {
            RestartCondition::Any
        } else {
            RestartCondition::OnFailure
        };
    }
    policy
}

/// Returns the time between the end of a task and the start of the next.
pub fn delay(policy: &RestartPolicy) -> Duration {
    Duration::from_nanos(policy.delay.unwrap_or(RESTART_DELAY_NANOS_DEFAULT))
}

/// Returns whether a task that has ended in `state` is restarted.
pub fn allows(policy: &RestartPolicy, state: TaskState, attempts: Attempts<'_>, now: Time) -> bool {
    let is_condition_met = match policy.condition {
        RestartCondition::None => false,
        RestartCondition::OnFailure => state != TaskState::Complete,
        RestartCondition::Any => true,
    };

    let restarts = match policy.window.unwrap_or(0) {
        // No window. The two counts overlap, and either may be incomplete, so the larger one is used.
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

    // A `max_attempts` of 0 means no limit.
    is_condition_met && (policy.max_attempts == 0 || (restarts as u64) < policy.max_attempts)
}
