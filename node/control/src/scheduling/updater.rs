//! Rolling updates: decides which slots of a service are replaced next, and when the update is done.
//!
//! Each step is decided from a snapshot of the service's slots. The slots show what was done so far, so a new holder
//! continues where the last one stopped; only the times at which tasks were first seen running are its own
//! observations. Policies and messages are Swarm's. Source: SwarmKit, `orchestrator/update`.
//!
//! Unlike in Swarm, the first batch is a canary: it has to run for the monitor period before other slots are replaced.
//! Later batches do not wait for that period. So a version that fails early costs one batch, and a good one is rolled
//! out sooner. A version that fails later costs the replicas that were replaced by then. Replicas that fit on no node
//! do not keep an update from completing, unless the new version runs nowhere.

use std::time::Duration;

use shoal_protocol::docker_api::{CompletedRollback, UpdateMessage};
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::{FailureAction, UpdateConfig};
use shoal_protocol::value::{Progress, UpdateState};
use shoal_protocol::{Now, TaskId, Time};

/// The message of a rollback that a user asked for.
const MANUAL_ROLLBACK: &str = "manually requested rollback";

/// The state of a slot relative to the service's current spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The slot's task belongs to an older version of the spec.
    Dirty {
        /// True if the task runs. Slots whose task does not run are replaced first.
        running: bool,
        /// False if the task is kept because another slot is unplaced and this slot's successor would not fit either.
        successor_fits: bool,
        /// True if a node could not prepare the new task before. The slot is tried again, but the update does not wait
        /// for it.
        was_refused: bool,
    },
    /// The slot is between two tasks: the old one is stopping, or the new one is starting or has yet to pass its check.
    Replacing,
    /// The update has replaced the slot's task, but no node accepts the new one.
    Unplaced,
    /// The slot waits for a node through no fault of the update: it had none before either, or its node is away.
    Pending,
    /// The slot's task runs the current spec.
    Running {
        /// Time at which this holder first saw the task running.
        since: Time,
        /// True if the task was made for the current index, so that an early end counts as a failure of the update.
        updated: bool,
    },
    /// The update need not wait for the slot: its task is waiting for a restart, or has done its work.
    Settled,
}

/// The part of a service that its last write has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The tasks did not change.
    Other,
    /// Long-running tasks changed.
    Tasks,
    /// Tasks that run to completion changed.
    OneOffTasks,
}

/// The snapshot from which the next step is decided.
#[derive(Debug, Clone, Copy)]
pub struct Input<'a> {
    /// Policy in force with its defaults filled in: the service's rollback policy during a rollback, else its update
    /// policy.
    pub policy: &'a UpdateConfig,
    /// True if the service's spec is its previous one, restored by a rollback.
    pub rolls_back: bool,
    /// Index of the change of the service that began the update.
    pub index: u64,
    /// What that write changed. It only matters until the update has a progress record.
    pub change: Change,
    /// Stored progress of the last update, if any.
    pub progress: Option<&'a Progress>,
    /// All slots in use with their phases.
    pub slots: &'a [(SlotName, Phase)],
    /// True while a guard watches a new task. That delays only the end of the update.
    pub is_watched: bool,
    /// Number of this update's tasks that have failed it.
    pub failures: usize,
    /// The last of those failed tasks, with its error.
    pub failed: Option<(TaskId, &'a str)>,
    /// The reason why the new task of a slot cannot start; `None` if there is no such slot.
    pub refusal: Option<&'a str>,
    /// Current time on both clocks.
    pub now: Now,
}

/// The next step of an update.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Step {
    /// Slots whose task should be replaced now.
    pub start: Vec<SlotName>,
    /// Progress to store: `None` leaves the record as it is, `Some(None)` removes that of an update which the current
    /// spec has superseded.
    pub progress: Option<Option<Progress>>,
    /// Time at which to decide again even if nothing happens until then.
    pub wake: Option<Time>,
}

impl Step {
    /// Returns a step that only stores `progress`.
    fn storing(progress: Progress) -> Self {
        Self {
            progress: Some(Some(progress)),
            ..Self::default()
        }
    }
}

/// A slot to update. The order of the fields is the sort order, which puts slots without a running task first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Dirty {
    running: bool,
    name: SlotName,
    successor_fits: bool,
    was_refused: bool,
}

/// Decides the next step of an update. Does nothing if no slot is dirty and no update is in progress.
pub fn step(input: &Input<'_>) -> Step {
    let dirty = dirty_slots(input.slots);
    let Some(progress) = input
        .progress
        .filter(|progress| progress.index == input.index)
    else {
        return first_step(input, &dirty);
    };

    match progress.state {
        UpdateState::Paused | UpdateState::RollbackPaused => Step::default(),
        UpdateState::Completed | UpdateState::RollbackCompleted if dirty.is_empty() => {
            Step::default()
        }
        // Slots whose new task a node could not prepare are tried again without reopening the completed update.
        UpdateState::Completed | UpdateState::RollbackCompleted
            if dirty.iter().all(|slot| slot.was_refused) =>
        {
            next_batch(input, &dirty)
        }
        UpdateState::Completed | UpdateState::RollbackCompleted => start_update(input, &dirty),
        // The previous spec has not been restored yet.
        UpdateState::RollbackStarted if !input.rolls_back => Step::default(),
        UpdateState::Updating | UpdateState::RollbackStarted => {
            continue_update(input, progress, &dirty)
        }
    }
}

/// Returns the dirty slots in the order in which they are replaced: those whose task does not run come first.
fn dirty_slots(slots: &[(SlotName, Phase)]) -> Vec<Dirty> {
    let mut dirty = Vec::new();
    for &(name, phase) in slots {
        if let Phase::Dirty {
            running,
            successor_fits,
            was_refused,
        } = phase
        {
            dirty.push(Dirty {
                running,
                name,
                successor_fits,
                was_refused,
            });
        }
    }

    dirty.sort_unstable();
    dirty
}

/// Decides the step for a change of the service that has no progress record yet.
fn first_step(input: &Input<'_>, dirty: &[Dirty]) -> Step {
    // A requested rollback gets a result even if there is no task to change.
    if !dirty.is_empty() || input.rolls_back {
        return start_update(input, dirty);
    }
    if is_implicit_update(input) {
        return start_implicit(input);
    }

    // There is nothing to update, so the record of an earlier update is removed.
    match input.progress {
        Some(_) => Step {
            progress: Some(None),
            ..Step::default()
        },
        None => Step::default(),
    }
}

/// Returns whether an update to the current spec has failed and its policy asks for a rollback to the previous one.
pub fn wants_rollback(progress: &Progress, index: u64, rolls_back: bool) -> bool {
    progress.state == UpdateState::RollbackStarted && progress.index == index && !rolls_back
}

/// Returns whether slots wait for a node while the current spec neither runs nor starts in any other.
pub fn has_placed_nothing(slots: &[(SlotName, Phase)]) -> bool {
    let mut is_waiting = false;
    for (_, phase) in slots {
        match phase {
            Phase::Running { .. } | Phase::Replacing => return false,
            Phase::Unplaced | Phase::Pending => is_waiting = true,
            Phase::Dirty { .. } | Phase::Settled => {}
        }
    }
    is_waiting
}

/// Returns whether there is an update although no slot is dirty, because all slots were between two tasks and got the
/// new version anyway.
fn is_implicit_update(input: &Input<'_>) -> bool {
    // An update of one-off tasks completes as it begins, so it begins only when one of them has a node.
    if input.change == Change::OneOffTasks && has_placed_nothing(input.slots) {
        return false;
    }

    let was_under_way = input
        .progress
        .is_some_and(|progress| progress.state == UpdateState::Updating);
    !input.slots.is_empty() && (was_under_way || input.change != Change::Other)
}

/// Creates the progress record of such an update. Tasks that run to completion are not monitored, since a rollback
/// would make the earlier version do its work again.
fn start_implicit(input: &Input<'_>) -> Step {
    let progress = Progress {
        index: input.index,
        state: UpdateState::Updating,
        started: input.now.wall,
        completed: None,
        message: progress_message(input),
    };

    let slots = if input.change == Change::OneOffTasks {
        &[]
    } else {
        input.slots
    };
    let next = continue_update(&Input { slots, ..*input }, &progress, &[]);
    Step {
        progress: next.progress.or(Some(Some(progress))),
        ..next
    }
}

fn start_update(input: &Input<'_>, dirty: &[Dirty]) -> Step {
    let (state, message) = match input.progress {
        _ if !input.rolls_back => (UpdateState::Updating, progress_message(input)),
        // Other objects may have been written since, so the index of the rollback cannot be relied on.
        Some(failed) if failed.state == UpdateState::RollbackStarted => {
            (UpdateState::RollbackStarted, failed.message.clone())
        }
        Some(_) | None => (UpdateState::RollbackStarted, MANUAL_ROLLBACK.to_owned()),
    };

    let progress = Progress {
        index: input.index,
        state,
        started: input.now.wall,
        completed: None,
        message,
    };
    Step {
        progress: Some(Some(progress)),
        ..next_batch(input, dirty)
    }
}

fn continue_update(input: &Input<'_>, progress: &Progress, dirty: &[Dirty]) -> Step {
    if let Some((task, error)) = input.failed
        && input
            .policy
            .is_exceeded_by(input.failures, input.slots.len())
    {
        return Step::storing(failed_progress(input, progress, task, error));
    }

    // A slot without a node does not keep the update from completing, unless the new version runs nowhere at all.
    let is_replacing = input
        .slots
        .iter()
        .any(|(_, phase)| *phase == Phase::Replacing);
    let is_in_progress = is_replacing || input.is_watched || has_placed_nothing(input.slots);
    let watched_until = pending_deadlines(input, Duration::from_nanos(input.policy.monitor)).max();
    if dirty.is_empty() && !is_in_progress && watched_until.is_none() {
        return Step::storing(completed_progress(input, progress));
    }

    let mut next = match dirty {
        [] => Step {
            wake: watched_until,
            ..Step::default()
        },
        dirty => next_batch(input, dirty),
    };

    // The message of a rollback stays, since it explains why there is one.
    if !input.rolls_back {
        let message = progress_message(input);
        if message != progress.message {
            next.progress = Some(Some(Progress {
                message,
                ..progress.clone()
            }));
        }
    }
    next
}

/// Returns the progress of an update that has too many failures, the last of them being `task` with `error`.
fn failed_progress(input: &Input<'_>, progress: &Progress, task: TaskId, error: &str) -> Progress {
    let (state, consequence) = match (input.rolls_back, input.policy.failure_action) {
        (true, _) => (UpdateState::RollbackPaused, "rollback paused"),
        (false, FailureAction::Rollback) => (UpdateState::RollbackStarted, "update rolled back"),
        (false, FailureAction::Pause | FailureAction::Continue) => {
            (UpdateState::Paused, "update paused")
        }
    };
    let message = UpdateMessage::Failed {
        consequence,
        task: &task.to_string(),
        cause: error,
    };

    Progress {
        state,
        message: message.to_string(),
        ..progress.clone()
    }
}

/// Returns the progress of an update or a rollback that has just completed.
fn completed_progress(input: &Input<'_>, progress: &Progress) -> Progress {
    let (state, message) = match (input.rolls_back, progress.message.as_str()) {
        (false, _) => (UpdateState::Completed, "update completed".to_owned()),
        (true, MANUAL_ROLLBACK) => (
            UpdateState::RollbackCompleted,
            CompletedRollback::Unexplained.to_string(),
        ),
        // Keep the reason for the rollback, since the user may not have seen it yet.
        (true, why) => (
            UpdateState::RollbackCompleted,
            CompletedRollback::AfterFailure(why).to_string(),
        ),
    };

    Progress {
        state,
        completed: Some(input.now.wall),
        message,
        ..progress.clone()
    }
}

/// Returns the message of an update in progress, with what it waits for.
fn progress_message(input: &Input<'_>) -> String {
    let reason = input.refusal.unwrap_or_default();
    UpdateMessage::InProgress { reason }.to_string()
}

/// Returns the future times at which updated tasks will have run for `period`.
fn pending_deadlines(input: &Input<'_>, period: Duration) -> impl Iterator<Item = Time> {
    let now = input.now.time;
    input
        .slots
        .iter()
        .filter_map(move |(_, phase)| match *phase {
            Phase::Running {
                since,
                updated: true,
            } => Some(since + period).filter(|end| *end > now),
            Phase::Running { updated: false, .. }
            | Phase::Dirty { .. }
            | Phase::Replacing
            | Phase::Unplaced
            | Phase::Pending
            | Phase::Settled => None,
        })
}

/// Starts as many dirty slots as the policy's parallelism allows. Slots between two tasks, and slots whose delay is not
/// over, count against it. Until a full batch of the new version has run for the monitor period, all updated slots
/// count as well, so a version that fails costs one batch.
fn next_batch(input: &Input<'_>, dirty: &[Dirty]) -> Step {
    let delay = Duration::from_nanos(input.policy.delay);
    let monitor = Duration::from_nanos(input.policy.monitor);
    let allowed = match usize::try_from(input.policy.parallelism) {
        // A parallelism of 0 means no limit.
        Ok(0) | Err(_) => usize::MAX,
        Ok(parallelism) => parallelism,
    };

    let replacing = input
        .slots
        .iter()
        .filter(|(_, phase)| *phase == Phase::Replacing)
        .count();
    let updated = input
        .slots
        .iter()
        .filter(|(_, phase)| matches!(phase, Phase::Running { updated: true, .. }))
        .count();
    let watched = pending_deadlines(input, monitor).count();

    // The new version is proven once a full batch of its tasks has run for the whole monitor period.
    let is_proven = updated - watched >= allowed.min(input.slots.len());
    let (wait, waiting) = if is_proven {
        (delay, pending_deadlines(input, delay).count())
    } else {
        (delay.max(monitor), updated)
    };

    let free = allowed.saturating_sub(replacing + waiting);
    let start: Vec<SlotName> = dirty
        .iter()
        .filter(|slot| slot.successor_fits)
        .take(free)
        .map(|slot| slot.name)
        .collect();

    let wake = if start.len() < dirty.len() {
        pending_deadlines(input, wait).min()
    } else {
        None
    };
    Step {
        start,
        progress: None,
        wake,
    }
}

#[cfg(test)]
mod tests;
