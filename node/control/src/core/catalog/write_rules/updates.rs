//! Decides whether a write of a service continues its rolling update, and which version a rollback restores.
//!
//! Tasks are replaced only if their spec changes. A write that changes something else, such as the number of replicas,
//! must neither end the monitoring of a new version nor make it the rollback target. That target is always a known good
//! version, never one whose update did not complete.

use shoal_protocol::docker_api::TaskBlocker;
use shoal_protocol::object::Sealed;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::stack::ReleaseState;
use shoal_protocol::value::{ServiceObject, UpdateState};
use shoal_protocol::{ServiceId, TaskState};

use crate::state::store::Store;

/// The fields of a service's record that describe its last update and its rollback target.
pub(super) struct History {
    /// Same as [`ServiceObject::previous_spec`].
    pub(super) previous_spec: Option<String>,
    /// Same as [`ServiceObject::previous_credentials`].
    pub(super) previous_credentials: Option<Sealed>,
    /// Same as [`ServiceObject::rolled_back`].
    pub(super) rolled_back: bool,
    /// Same as [`ServiceObject::update`].
    pub(super) update: Option<u64>,
}

/// Returns the history of a service after a write of `spec`. `rollback` is true if the write restores the previous
/// spec.
pub(super) fn history(
    id: ServiceId,
    current: &ServiceObject,
    spec: &ServiceSpec,
    rollback: bool,
    store: &Store,
) -> History {
    if !rollback && let Some(unfinished) = unfinished(id, current, spec, store) {
        return History {
            previous_spec: unfinished.previous,
            previous_credentials: current.previous_credentials.clone(),
            rolled_back: current.rolled_back,
            update: Some(current.update_index()),
        };
    }

    let credentials = current.credentials.clone();
    let is_known_good =
        is_known_good(id, current, store) && !(rollback && is_release_undone(spec, store));
    let (previous_spec, previous_credentials) = match (is_known_good, rollback) {
        (_, false) if has_never_run(id, current, spec, store) => (None, credentials),
        (true, _) => (Some(current.spec.clone()), credentials),
        // The tasks that the rollback replaces may still need their credentials.
        (false, true) => (None, credentials),
        // The current version is not known to be good, so an earlier rollback target stays in place.
        (false, false) => match &current.previous_spec {
            Some(previous) => (Some(previous.clone()), current.previous_credentials.clone()),
            None => (Some(current.spec.clone()), credentials),
        },
    };

    History {
        previous_spec,
        previous_credentials,
        rolled_back: rollback,
        update: None,
    }
}

/// Returns whether a service's current version is a valid rollback target: its update completed or replaced no tasks. A
/// rollback only restores such a version, so it counts as soon as it starts.
fn is_known_good(id: ServiceId, current: &ServiceObject, store: &Store) -> bool {
    let Some(spec) = store.service_spec(id).filter(|spec| !spec.mode.is_job()) else {
        return true;
    };

    match update_state(id, current, store) {
        Some(UpdateState::Completed | UpdateState::RollbackCompleted) => true,
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => false,
        Some(UpdateState::Updating | UpdateState::RollbackStarted) => current.rolled_back,
        // Without recorded progress, the update either has yet to start or has no tasks to replace.
        None => {
            let previous = current
                .previous_spec
                .as_deref()
                .and_then(|previous| ServiceSpec::read(previous).ok());
            let replaces_tasks = previous.is_some_and(|previous| !spec.has_same_tasks(&previous));
            current.rolled_back || !replaces_tasks || !has_older_tasks(id, current, store)
        }
    }
}

/// Returns whether the release of a service's stack has failed, and is being undone. The version that the service then leaves
/// is no rollback target, even if the service itself has not failed.
fn is_release_undone(spec: &ServiceSpec, store: &Store) -> bool {
    let running = spec.stack().and_then(|stack| store.stack(stack)?.running());
    running.is_some_and(|entry| entry.progress.state == ReleaseState::Undoing)
}

/// Returns whether a service of a stack has only had versions that failed to run, and `next` is another one. A rollback
/// would only hide the new version's failure behind the old one's. Other services keep Swarm's behaviour.
fn has_never_run(
    id: ServiceId,
    current: &ServiceObject,
    next: &ServiceSpec,
    store: &Store,
) -> bool {
    let is_new_version = store
        .service_spec(id)
        .is_some_and(|spec| !next.has_same_tasks(spec));
    if !next.checks_readiness()
        || !is_new_version
        || current.previous_spec.is_some()
        || current.rolled_back
    {
        return false;
    }

    let mut has_failed = false;
    for task in store.slots(id).flat_map(|(_, slot)| &slot.tasks) {
        let Some(report) = task.node.and_then(|node| store.report(node, task.id)) else {
            continue;
        };
        match report.state {
            TaskState::Running | TaskState::Complete => return false,
            TaskState::Failed | TaskState::Rejected => has_failed = true,
            TaskState::Starting => {
                has_failed |= TaskBlocker::parse(&report.error) == Some(TaskBlocker::NotListening);
            }
            _ if task.last_seen == Some(TaskState::Running) => return false,
            _ => {}
        }
    }
    has_failed
}

/// An update that a write of its service leaves unfinished: it continues, or stays paused.
struct Unfinished {
    /// Spec that a rollback restores: the tasks from before the update, with the other settings of the write. `None` if
    /// the update is itself a rollback from an unhealthy version.
    previous: Option<String>,
}

/// Returns the unfinished update of a service if `spec`, which is about to be written, describes the same tasks. A
/// write that arrives before the record of the update's completion is treated as part of the update.
fn unfinished(
    id: ServiceId,
    current: &ServiceObject,
    spec: &ServiceSpec,
    store: &Store,
) -> Option<Unfinished> {
    if spec.mode.is_job() || !spec.has_same_tasks(store.service_spec(id)?) {
        return None;
    }

    let previous = match &current.previous_spec {
        Some(json) => {
            let previous = ServiceSpec::read(json).ok()?;
            // The last write did not change the tasks, so there is no update to continue.
            if spec.has_same_tasks(&previous) {
                return None;
            }
            Some(previous)
        }
        None if current.rolled_back => None,
        None => return None, // the service was never changed
    };

    match update_state(id, current, store) {
        Some(UpdateState::Completed | UpdateState::RollbackCompleted) => return None,
        Some(
            UpdateState::Updating
            | UpdateState::RollbackStarted
            | UpdateState::Paused
            | UpdateState::RollbackPaused,
        ) => {}
        // The update has just been written, unless there was no task to replace.
        None if has_older_tasks(id, current, store) => {}
        None => return None,
    }

    Some(Unfinished {
        previous: previous.map(|previous| spec.clone().with_tasks_of(previous).to_json()),
    })
}

/// Returns the state of a service's last update, or `None` if no progress is recorded for it.
fn update_state(id: ServiceId, current: &ServiceObject, store: &Store) -> Option<UpdateState> {
    let progress = current.progress_of_update(store.progress(id))?;
    Some(progress.state)
}

/// Returns whether a task from before a service's last update is meant to run.
fn has_older_tasks(id: ServiceId, current: &ServiceObject, store: &Store) -> bool {
    store
        .slots(id)
        .flat_map(|(_, slot)| slot.current())
        .any(|task| task.index < current.update_index())
}

#[cfg(test)]
mod tests;
