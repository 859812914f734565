//! Finds services whose tasks fail repeatedly. Such a service may have all of its tasks at every observation.

use std::time::Duration;

use shoal_protocol::http::labels;
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{TaskState, WallTime};

use crate::state::store::Store;
use crate::status::findings::{Problem, one_line};

/// Number of consecutive failures within [`WINDOW`] that make a crash loop.
const FAILURES_MIN: usize = 3;
const WINDOW: Duration = Duration::from_mins(15);

/// Returns a problem for each service that has a slot in a crash loop.
pub fn problems(store: &Store, now: WallTime) -> impl Iterator<Item = Problem> {
    store.services().filter_map(move |(id, _, spec)| {
        // A worker may be meant to exit and to start again. A site is down meanwhile.
        let is_site = labels::of_routes(&spec.labels).next().is_some();
        let failed = store
            .slots(id)
            .find_map(|(_, slot)| last_crash(slot, is_site, now))?;
        let message = match failed.last_seen {
            Some(TaskState::Complete) => {
                format!("tasks of {} keep exiting with status 0", spec.name)
            }
            Some(_) | None => format!(
                "tasks of {} keep failing: {}",
                spec.name,
                one_line(&failed.note)
            ),
        };
        Some(Problem::new(format!("{}{id}", Problem::SERVICE), message).about(&spec.name))
    })
}

/// Returns the last failed task of a crash loop. The loop is over once a task outlives the two before it together.
fn last_crash(slot: &Slot, counts_exits: bool, now: WallTime) -> Option<&SlotTask> {
    let (current, past) = slot.tasks.get(..=FAILURES_MIN)?.split_first()?;
    let has_failed = |task: &SlotTask| {
        task.last_seen == Some(TaskState::Failed)
            || counts_exits && task.last_seen == Some(TaskState::Complete)
    };
    let have_all_failed = past
        .iter()
        .all(|task| has_failed(task) && task.template == current.template);
    if current.desired > TaskState::Running || !have_all_failed {
        return None;
    }

    // `span` is the combined lifetime of the two tasks before the current one. The age is compared in both directions,
    // so that a creation time far in the future, from a wrong clock, does not count as recent.
    let span = current.created.since(past[FAILURES_MIN - 2].created);
    let is_recent =
        span < WINDOW && now.since(current.created).max(current.created.since(now)) <= span;
    is_recent.then_some(&past[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exits_with_0_are_a_loop_only_for_a_site() {
        let exited = SlotTask {
            desired: TaskState::Shutdown,
            last_seen: Some(TaskState::Complete),
            ..SlotTask::default()
        };
        let mut tasks = vec![exited; FAILURES_MIN + 1];
        tasks[0].desired = TaskState::Running;

        let slot = Slot::new(tasks);
        assert!(last_crash(&slot, true, WallTime(0)).is_some());
        assert!(last_crash(&slot, false, WallTime(0)).is_none());
    }

    #[test]
    fn a_crash_loop_lasts_until_a_task_outlives_those_before_it() {
        let at = |minute: u64| WallTime(minute * 60_000_000_000);
        let cases: [(&str, &[u64], u64, bool); 4] = [
            ("every two minutes", &[6, 4, 2, 0], 8, true),
            ("recovered", &[6, 4, 2, 0], 11, false),
            ("two failures", &[4, 2, 0], 4, false),
            ("once an hour", &[180, 120, 60, 0], 180, false),
        ];
        for (name, created, now, want) in cases {
            let failed = SlotTask {
                desired: TaskState::Shutdown,
                last_seen: Some(TaskState::Failed),
                ..SlotTask::default()
            };
            let mut tasks: Vec<_> = created
                .iter()
                .map(|minute| SlotTask {
                    created: at(*minute),
                    ..failed.clone()
                })
                .collect();
            tasks[0] = SlotTask {
                created: tasks[0].created,
                desired: TaskState::Running,
                ..SlotTask::default()
            };
            assert_eq!(
                last_crash(&Slot::new(tasks), false, at(now)).is_some(),
                want,
                "{name}"
            );
        }
    }
}
