//! Makes each plan with both reconcilers, and prints how they differ. Only the simulator and unit tests use this.
#![allow(clippy::print_stderr)]

use std::collections::BTreeMap;

use shoal_protocol::TaskId;
use shoal_protocol::record::SlotName;
use shoal_protocol::value::Slot;

use super::{Desired, Input, Observations, Plan, Reconciler, is_lost, legacy, reported_state};
use crate::scheduler::Cluster;

/// Returns the plan of the new reconciler.
pub(super) fn both<'a>(
    input: Input<'a>,
    desired: &'a Desired,
    cluster: &mut Cluster,
    observations: &mut Observations,
    ids: &mut dyn FnMut() -> TaskId,
) -> Plan {
    let (mut old_cluster, mut old_observations) = (cluster.clone(), observations.clone());
    let mut drawn = Vec::new();
    let mut record = || {
        drawn.push(ids());
        drawn[drawn.len() - 1]
    };
    let new = Reconciler::new(input, desired, cluster, observations, &mut record).run();

    let mut drawn = drawn.into_iter();
    let mut replay = || drawn.next().unwrap_or(TaskId(0));
    let old = legacy::Reconciler::new(
        input,
        desired,
        &mut old_cluster,
        &mut old_observations,
        &mut replay,
    )
    .run();
    if old.is_empty() && new.is_empty() {
        return new;
    }

    let (before, after) = (result(&old, &input), result(&new, &input));
    if before == after && old.progress == new.progress {
        eprintln!("SAME");
        return new;
    }

    let mut text = format!("DIFFERENT {}", desired.spec.name);
    for (name, slot) in &after {
        if before.get(name) != Some(slot) {
            for slot in [input.slots.get(name), before.get(name), Some(slot)] {
                text += &format!("\t{}", describe(slot, &input, desired, cluster));
            }
        }
    }
    if old.progress != new.progress {
        text += &format!("\tPROGRESS {:?} {:?}", old.progress, new.progress);
    }
    eprintln!("{text}");
    new
}

/// Returns the slots after a plan, without the reasons, which are new, and without values that nothing reads.
fn result(plan: &Plan, input: &Input<'_>) -> BTreeMap<SlotName, Slot> {
    let mut slots = input.slots.clone();
    for (name, slot) in &plan.slots {
        slots.insert(*name, slot.clone().unwrap_or_default());
    }

    for slot in slots.values_mut() {
        slot.reasons.clear();
        for task in &mut slot.tasks {
            task.last_seen.take_if(|state| !state.is_terminal());
        }
    }
    slots
}

fn describe(
    slot: Option<&Slot>,
    input: &Input<'_>,
    desired: &Desired,
    cluster: &Cluster,
) -> String {
    let tasks = slot.into_iter().flat_map(|slot| &slot.tasks).map(|task| {
        format!(
            "{}|{:?}|{:?}|{:?}|{}|{}|{:?}|{}",
            task.id,
            task.node,
            task.desired,
            reported_state(task, input),
            is_lost(task, cluster),
            desired.matches(task),
            task.last_seen,
            task.note
        )
    });
    Vec::from_iter(tasks).join("##")
}
