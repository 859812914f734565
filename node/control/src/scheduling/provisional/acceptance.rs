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
use crate::scheduling::scheduler::{Node, Request};
use crate::state::store::{StandIn, StandIns};

/// Time after the return of the quorum, or after this daemon's start, during which it still accepts tasks that it had
/// not seen. A manager that was itself the lost node learns of them only then.
const LATE_ACCEPTANCE: Duration = Duration::from_secs(60);

/// Returns the provisional tasks that count.
pub fn counted(situation: Situation<'_>) -> StandIns {
    let mut counted = StandIns::new();
    for stand_in in situation.store.reported_stand_ins() {
        if counts(situation, &stand_in) {
            counted
                .entry(stand_in.task.place())
                .or_default()
                .push(stand_in);
        }
    }
    counted
}

/// Returns whether this node accepts a reported provisional task into its slot.
fn counts(situation: Situation<'_>, stand_in: &StandIn) -> bool {
    let store = situation.store;
    let (service, name) = stand_in.task.place();
    let Some(slot) = store.written_slot(service, name) else {
        return false;
    };
    // The task has been adopted, or the one that it replaces is no longer in the slot.
    if has_task(slot, stand_in.id) || !has_task(slot, stand_in.task.replaces) {
        return false;
    }

    // For this node's own tasks, `withdrawal` decides when they stop.
    if stand_in.node == situation.me {
        return true;
    }
    if situation.is_satisfied(slot) {
        return false;
    }
    // A task that counts already is not checked again: the evidence below expires after the quorum has returned.
    if store.is_provisional(service, name, stand_in.id) {
        return true;
    }

    let original = Original::find(store, service, name, stand_in.task.replaces);
    match original.filter(Original::is_current) {
        None => false,
        Some(original) if original.node == stand_in.node => !original.spec.mode.is_job(),
        Some(original) => {
            is_missed(situation, &original) && may_cover(situation, stand_in, &original)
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
fn may_cover(situation: Situation<'_>, stand_in: &StandIn, original: &Original<'_>) -> bool {
    let store = situation.store;
    let Some(spec) = store.node_spec(stand_in.node) else {
        return false;
    };

    let node = Node::new(spec, store.node_status(stand_in.node));
    let request = Request::new(original.service, &original.template, &[]);
    original.grace_period().is_ok()
        && node.availability == Availability::Active
        && request.matches_node(stand_in.node, &node)
        && store.covers_lost_nodes()
}
