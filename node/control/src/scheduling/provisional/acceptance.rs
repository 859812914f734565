//! Decides which of the provisional tasks that nodes report count here. One that counts gets traffic and secrets, and
//! may be adopted, so a node's report alone is not enough.
//!
//! A node may always replace a task of its own, which gives it no new access. It may cover for another node only if the
//! scheduler could have chosen it, and if this node has itself observed the loss of both the quorum and the task.

use std::time::Duration;

use shoal_protocol::spec::Availability;
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{TaskId, TaskState};

use super::eligibility::Original;
use super::{RESTART_AFTER, Situation};
use crate::membership::view::Health;
use crate::scheduler::{Node, Request};
use crate::state::store::{ProvisionalEntry, ProvisionalSlots};

/// Time after the return of the quorum, or after this daemon's start, during which it still accepts tasks that it had
/// not seen. A manager that was itself the lost node learns of them only then.
const LATE_ACCEPTANCE: Duration = Duration::from_secs(60);

/// Returns the provisional tasks that count.
pub fn counted(situation: Situation<'_>) -> ProvisionalSlots {
    let mut counted = ProvisionalSlots::new();
    for provisional in situation.store.reported_provisional_tasks() {
        if counts(situation, &provisional) {
            counted
                .entry(provisional.task.place())
                .or_default()
                .push(provisional);
        }
    }
    counted
}

/// Returns whether this node accepts a reported provisional task into its slot.
fn counts(situation: Situation<'_>, provisional: &ProvisionalEntry) -> bool {
    let store = situation.store;
    let (service, name) = provisional.task.place();
    let Some(slot) = store.written_slot(service, name) else {
        return false;
    };
    // The task has been adopted, or the one that it replaces is no longer in the slot.
    if has_task(slot, provisional.id) || !has_task(slot, provisional.task.replaces) {
        return false;
    }

    // For this node's own tasks, `withdrawal` decides when they stop.
    if provisional.node == situation.me {
        return true;
    }
    if situation.is_satisfied(slot) {
        return false;
    }
    // A task that counts already is not checked again: the evidence below expires after the quorum has returned.
    if store.is_provisional(service, name, provisional.id) {
        return true;
    }

    let original = Original::find(store, service, name, provisional.task.replaces);
    match original.filter(Original::is_current) {
        None => false,
        Some(original) if original.node == provisional.node => !original.spec.mode.is_job(),
        Some(original) => {
            is_missed(situation, &original) && may_cover(situation, provisional, &original)
        }
    }
}

fn has_task(slot: &Slot, id: TaskId) -> bool {
    slot.tasks.iter().any(|task| task.id == id)
}

/// Returns whether this node has itself observed that a slot lost its task while there was no quorum.
fn is_missed(situation: Situation<'_>, original: &Original<'_>) -> bool {
    let presence = situation.presence;
    let mut tasks = original
        .slot
        .current()
        .filter(|task| task.desired == TaskState::Running);

    // Only with a quorum are nodes declared failed. Without one, weaker evidence has to do.
    match presence.with_quorum_for() {
        Some(time) => time < LATE_ACCEPTANCE && tasks.all(|task| is_gone(situation, task)),
        None => {
            presence.without_quorum_for() >= RESTART_AFTER
                && tasks.all(|task| seems_down(situation, task))
        }
    }
}

/// Returns whether a task has ended, or its node has failed or left.
fn is_gone(situation: Situation<'_>, task: &SlotTask) -> bool {
    node_health(situation, task).is_gone()
        || situation.state(task).is_some_and(TaskState::is_terminal)
}

/// Returns whether a task is reported in another state than running, or its node is not known to be alive.
fn seems_down(situation: Situation<'_>, task: &SlotTask) -> bool {
    node_health(situation, task) != Health::Alive
        || situation
            .state(task)
            .is_some_and(|state| state != TaskState::Running)
}

fn node_health(situation: Situation<'_>, task: &SlotTask) -> Health {
    task.node
        .map_or(Health::Left, |node| situation.presence.health(node))
}

/// Returns whether the node that reports a provisional task is allowed to cover for the original.
fn may_cover(
    situation: Situation<'_>,
    provisional: &ProvisionalEntry,
    original: &Original<'_>,
) -> bool {
    let store = situation.store;
    let Some(spec) = store.node_spec(provisional.node) else {
        return false;
    };

    let node = Node::new(spec, store.node_status(provisional.node));
    let request = Request::new(original.service, &original.template, &[]);
    original.grace_period().is_ok()
        && node.availability == Availability::Active
        && request.matches_node(provisional.node, &node)
        && store.covers_lost_nodes()
}
