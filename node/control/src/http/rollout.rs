//! Decides the role of each task behind a route while its service is updated.

use std::collections::{BTreeMap, BTreeSet};

use shoal_balancer::{Role, Rollout, Scrutiny};
use shoal_protocol::value::{SlotTask, UpdateState, Verdict};
use shoal_protocol::{NodeId, ServiceId, TaskId};

use super::declared::front_doors;
use crate::guard::{self, Verdicts};
use crate::store::Store;
use crate::view::Health;

/// Returns the roles of the tasks that `is_backend` accepts, as seen by node `me`. Empty if no update is in progress.
pub(super) fn of_service(
    service: ServiceId,
    store: &Store,
    me: NodeId,
    health: &impl Fn(NodeId) -> Health,
    is_backend: impl Fn(TaskId) -> bool,
) -> BTreeMap<TaskId, Rollout> {
    let Some(object) = store.service(service) else {
        return BTreeMap::new();
    };
    let is_over = store.progress(service).is_none_or(|progress| {
        matches!(
            progress.state,
            UpdateState::Completed | UpdateState::RollbackCompleted
        )
    });
    if is_over {
        return BTreeMap::new();
    }

    let mut slots: Vec<Vec<&SlotTask>> = Vec::new();
    for (_, slot) in store.slots(service) {
        slots.push(slot.current().filter(|task| is_backend(task.id)).collect());
    }
    let mut rollouts = number_versions(&slots);

    if let Some(verdicts) = guard::verdicts(service, store) {
        let mut live_doors = front_doors(store);
        live_doors.retain(|node| health(*node) == Health::Alive);
        let update = Update {
            index: object.update_index(),
            verdicts,
            live_doors,
            me,
        };
        update.assign(&slots, &mut rollouts);
    }
    rollouts
}

/// Assigns a version number to each task. Tasks with the same template get the same number.
fn number_versions(slots: &[Vec<&SlotTask>]) -> BTreeMap<TaskId, Rollout> {
    let mut versions = BTreeMap::new();
    let mut rollouts = BTreeMap::new();
    for task in slots.iter().flatten() {
        let next = versions.len();
        let rollout = Rollout {
            version: *versions.entry(&task.template).or_insert(next),
            ..Rollout::default()
        };
        rollouts.insert(task.id, rollout);
    }
    rollouts
}

/// A guarded update in progress.
struct Update {
    /// Tasks with this index or a higher one are new.
    index: u64,
    verdicts: Verdicts,
    live_doors: BTreeSet<NodeId>,
    me: NodeId,
}

impl Update {
    /// Sets the role and the scrutiny of each task. The tasks of a slot are ordered newest first.
    fn assign(&self, slots: &[Vec<&SlotTask>], rollouts: &mut BTreeMap<TaskId, Rollout>) {
        let has_old_tasks = slots.iter().flatten().any(|task| task.index < self.index);
        for tasks in slots {
            let mut has_passed = false;
            for task in tasks {
                let rollout = rollouts.entry(task.id).or_default();
                if task.index < self.index {
                    rollout.role = if has_passed {
                        Role::Reserve
                    } else {
                        Role::Serving
                    };
                    continue;
                }

                rollout.scrutiny = self.scrutiny(task);
                match self.verdicts.get(&task.id) {
                    Some(Verdict::Passed) => has_passed = true,
                    // No old task could serve in its place, and its verdict may have been lost with an ingress node.
                    None if !has_old_tasks => {}
                    Some(_) | None => rollout.role = Role::Held,
                }
            }
        }

        // A doubtful response is better than none.
        if rollouts.values().all(|rollout| rollout.role == Role::Held) {
            for rollout in rollouts.values_mut() {
                rollout.role = Role::Serving;
            }
        }
    }

    /// Exactly one ingress node probes a task: the task's own node if possible, where no link can distort the result.
    fn scrutiny(&self, task: &SlotTask) -> Scrutiny {
        let own_node = task.node.filter(|node| self.live_doors.contains(node));
        if own_node.or(self.live_doors.first().copied()) == Some(self.me) {
            Scrutiny::Probed
        } else {
            Scrutiny::Watched
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::spec::GenericResources;
    use shoal_protocol::{TaskState, WallTime};

    use super::*;

    fn task(id: u128, node: u128, index: u64) -> SlotTask {
        SlotTask {
            id: TaskId(id),
            node: Some(NodeId(node)),
            desired: TaskState::Running,
            created: WallTime(0),
            index,
            template: format!("{{{index}}}").into(),
            ports: Vec::new(),
            note: String::new(),
            last_seen: None,
            generic: GenericResources::default(),
        }
    }

    /// Returns the parts of the tasks in the order of their IDs, as node 1 sees them. Task 1 has the verdict.
    fn parts(slots: &[Vec<&SlotTask>], verdict: Option<Verdict>) -> Vec<Rollout> {
        let update = Update {
            index: 2,
            verdicts: verdict.map(|it| (TaskId(1), it)).into_iter().collect(),
            live_doors: [NodeId(1), NodeId(2)].into(),
            me: NodeId(1),
        };
        let mut rollouts = number_versions(slots);
        update.assign(slots, &mut rollouts);
        rollouts.into_values().collect()
    }

    #[test]
    fn a_new_task_takes_the_visitors_of_its_predecessor_only_while_it_has_passed() {
        use Role::{Held, Reserve, Serving};
        let (new, old, other) = (task(1, 1, 2), task(2, 2, 1), task(3, 2, 1));
        let slots = [vec![&new, &old], vec![&other]];

        for (verdict, want) in [
            (None, [Held, Serving, Serving]),
            (
                Some(Verdict::Waiting("500".into())),
                [Held, Serving, Serving],
            ),
            (Some(Verdict::Passed), [Serving, Reserve, Serving]),
            (
                Some(Verdict::Failed("500".into())),
                [Held, Serving, Serving],
            ),
        ] {
            let parts = parts(&slots, verdict);
            assert_eq!(Vec::from_iter(parts.iter().map(|it| it.role)), want);
            assert_eq!(Vec::from_iter(parts.iter().map(|it| it.version)), [0, 1, 1]);
        }
    }

    #[test]
    fn a_new_replica_is_held_too() {
        let (new, old) = (task(1, 1, 2), task(2, 2, 1));
        assert_eq!(parts(&[vec![&new], vec![&old]], None)[0].role, Role::Held);
    }

    #[test]
    fn the_only_task_is_never_held() {
        let new = task(1, 1, 2);
        let parts = parts(&[vec![&new]], Some(Verdict::Waiting("503".into())));
        assert_eq!(parts[0].role, Role::Serving);
    }

    #[test]
    fn one_front_door_probes_each_new_task() {
        let tasks = [task(1, 1, 2), task(2, 2, 2), task(3, 9, 2), task(4, 1, 1)];
        let slots: Vec<_> = tasks.iter().map(|task| vec![task]).collect();
        let found: Vec<_> = parts(&slots, None).iter().map(|it| it.scrutiny).collect();

        use Scrutiny::{Probed, Watched};
        assert_eq!(found, [Probed, Watched, Probed, Scrutiny::None]);
    }
}
