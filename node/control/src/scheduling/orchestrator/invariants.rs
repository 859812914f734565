//! What every plan keeps true. Builds with debug assertions check it, so each simulation and cluster test does.
//!
//! The rules compare a slot with what it was before the plan. A record from a peer therefore cannot break one.

use std::collections::BTreeSet;

use shoal_protocol::value::{Slot, SlotTask};

use super::slot::{is_staged, should_run};

/// Upper bound on the tasks that a slot keeps beside its newest one. Overlapping events would otherwise accumulate
/// tasks.
pub(super) const PREDECESSORS_MAX: usize = 2;

/// Panics if a plan has changed a slot in a way that no rule allows.
pub(super) fn assert_valid_change(before: Option<&Slot>, after: &Slot) {
    let earlier: &[SlotTask] = before.map_or(&[], |slot| &slot.tasks);
    for task in &after.tasks {
        if let Some(old) = earlier.iter().find(|old| old.id == task.id) {
            assert_valid_task(old, task);
        }
    }

    let ids = BTreeSet::from_iter(after.tasks.iter().map(|task| task.id));
    assert_eq!(ids.len(), after.tasks.len(), "a slot lists a task once");

    let wanted = earlier.iter().filter(|task| should_run(task)).count();
    assert!(
        after.current().count() <= wanted.max(PREDECESSORS_MAX + 1),
        "a slot does not accumulate tasks: {after:?}"
    );
}

fn assert_valid_task(old: &SlotTask, new: &SlotTask) {
    assert!(
        should_run(old) || !should_run(new),
        "a stop is final: {new:?}"
    );
    if old.node.is_none() {
        return;
    }

    assert_eq!(old.node, new.node, "a task keeps its node");
    assert_eq!(old.index, new.index, "a placed task keeps its version");
    assert!(
        is_staged(old) || !is_staged(new),
        "a task that may have started is not staged again: {new:?}"
    );
}
