//! Scales replicated services: decides which slots are added and which are removed.

use std::collections::BTreeMap;

use shoal_protocol::record::SlotName;
use shoal_protocol::value::Slot;
use shoal_protocol::{NodeId, TaskState};

use super::Reconciler;
use crate::scheduler::Node;
use crate::scheduling::orchestrator::{
    Reason, SLOTS_CREATED_MAX, is_lost, names_in_use, occupies, reported_state, slot,
};

/// A slot whose task runs, with the spread groups and the ID of its node.
type RunningSlot<'a> = (SlotName, Vec<&'a str>, NodeId);

/// Adds or removes slots until there are `replicas` live ones. Slots that belong to another service mode are removed.
pub(super) fn scale(reconciler: &mut Reconciler<'_, '_>, replicas: u64) {
    let wanted = usize::try_from(replicas).unwrap_or(usize::MAX);
    let (numbered, others): (Vec<SlotName>, Vec<SlotName>) = names_in_use(&reconciler.slots)
        .into_iter()
        .partition(|name| matches!(name, SlotName::Replica(_)));
    for name in others {
        discard(reconciler, name);
    }

    if numbered.len() > wanted {
        for name in surplus(reconciler, &numbered, numbered.len() - wanted) {
            discard(reconciler, name);
        }
        return;
    }

    let missing = wanted - numbered.len();
    let free = (1..=u32::MAX)
        .map(SlotName::Replica)
        .filter(|name| numbered.binary_search(name).is_err());
    for name in free.take(missing.min(SLOTS_CREATED_MAX)) {
        reconciler.slots.entry(name).or_default();
        reconciler.fillable.insert(name);
    }
    if missing > SLOTS_CREATED_MAX {
        reconciler.wake_at(reconciler.input.now.time);
    }
}

/// Tells all tasks of a slot to stop, so that the slot can be removed.
pub(super) fn discard(reconciler: &mut Reconciler<'_, '_>, name: SlotName) {
    let Some(mut slot) = reconciler.slots.remove(&name) else {
        return;
    };

    for position in slot::current_positions(&slot, 0) {
        reconciler.stop(&mut slot, position, Reason::Surplus);
    }
    slot::discard(&mut slot, |task| reconciler.runs_nowhere(task));
    reconciler.slots.insert(name, slot);
}

/// Returns the number of tasks on each node that stay, and of those that leave: tasks that an update will replace,
/// tasks whose node is lost, drained or no longer suitable, and those of the slot `filled`, which is about to get
/// another one. The scheduler spreads their successors as if the leaving tasks were not there.
pub(super) fn staying_and_leaving(
    reconciler: &Reconciler<'_, '_>,
    filled: &Slot,
) -> (BTreeMap<NodeId, u64>, BTreeMap<NodeId, u64>) {
    let mut staying = BTreeMap::new();
    let mut leaving = BTreeMap::new();

    let others = reconciler
        .slots
        .values()
        .map(|slot| (slot, slot::head(slot)));
    for (slot, head) in others.chain([(filled, None)]) {
        // A staged task and its predecessor on the same node count as one.
        let staged = head
            .map(|position| &slot.tasks[position])
            .filter(|task| slot::is_staged(task));

        for (position, task) in slot.tasks.iter().enumerate() {
            let Some(node) = task.node else {
                continue;
            };
            if !occupies(task, (reconciler.input.report)(node, task.id)) {
                continue;
            }
            if staged.is_some_and(|next| next.node == Some(node) && next.id != task.id) {
                continue;
            }

            let stays = head == Some(position)
                && !reconciler.is_abandoned(task)
                && reconciler.eviction(task).is_none()
                && reconciler.desired.matches(task);
            let counts = if stays { &mut staying } else { &mut leaving };
            *counts.entry(node).or_default() += 1;
        }
    }
    (staying, leaving)
}

/// Chooses `count` slots to remove: first those that do not run, then those in the groups, and within them on the
/// nodes, that have the most tasks, so that the remaining ones are spread. Where replicas have separate volumes without
/// having asked for that, the newest go instead, as the first ones have the data.
fn surplus(reconciler: &Reconciler<'_, '_>, names: &[SlotName], count: usize) -> Vec<SlotName> {
    let mut running: Vec<RunningSlot<'_>> = Vec::new();
    let mut idle = Vec::new();
    for &name in names {
        match running_node(reconciler, name) {
            Some((id, node)) => running.push((name, reconciler.request.groups_of(node), id)),
            None => idle.push(name),
        }
    }

    if reconciler.desired.spec.split_volumes().is_empty() {
        // Nodes are interleaved first and the outermost groups last, because the last pass takes precedence.
        interleave(&mut running, |(_, groups, node)| (groups.clone(), *node));
        for depth in (1..=reconciler.request.spread.len()).rev() {
            interleave(&mut running, |(_, groups, _)| groups[..depth].to_vec());
        }
    }

    let running = running.into_iter().rev().map(|(name, _, _)| name);
    idle.into_iter().rev().chain(running).take(count).collect()
}

/// Returns the live node on which a task of a slot runs, if any.
fn running_node<'r>(
    reconciler: &'r Reconciler<'_, '_>,
    name: SlotName,
) -> Option<(NodeId, &'r Node)> {
    let task = reconciler.slots.get(&name)?.tasks.iter().find(|task| {
        slot::should_run(task)
            && reported_state(task, &reconciler.input) == Some(TaskState::Running)
            && !is_lost(task, reconciler.cluster)
    })?;
    let id = task.node?;
    Some((id, reconciler.cluster.nodes.get(&id)?))
}

/// Orders tasks by their position within their group: the first task of each group, then the second of each, and so on.
/// Within a group they keep their order. Removing tasks from the end then leaves the groups even.
fn interleave<'a, K: Ord>(tasks: &mut Vec<RunningSlot<'a>>, group: impl Fn(&RunningSlot<'a>) -> K) {
    let mut counts: BTreeMap<K, u64> = BTreeMap::new();
    let mut numbered = Vec::with_capacity(tasks.len());
    for task in tasks.drain(..) {
        let count = counts.entry(group(&task)).or_default();
        *count += 1;
        numbered.push((*count, task));
    }

    numbered.sort_by_key(|(count, (name, ..))| (*count, *name));
    tasks.extend(numbered.into_iter().map(|(_, task)| task));
}
