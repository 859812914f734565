//! Decides which provisional tasks a node without a quorum starts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::GenericResources;
use shoal_protocol::value::{
    PROVISIONAL_PER_SLOT_MAX, PROVISIONAL_TASKS_MAX, ProvisionalTask, Slot, SlotTask,
};
use shoal_protocol::{NodeId, ServiceId, TaskId, TaskState, Time};

use super::eligibility::Original;
use super::placement::Survivors;
use super::{COVER_AFTER, Situation};
use crate::membership::fitness;
use crate::membership::partition::is_at_least_half;
use crate::membership::view::Health;
use crate::scheduler::Cluster;
use crate::scheduling::orchestrator::restart_policy::{self, Attempts};

/// Time that the chosen node has to start a task before the next best one does. The chosen node may have another view
/// of the cluster.
const TURN: Duration = Duration::from_secs(20);

/// Time after which a node retries a task that it had to reject.
const REJECTED_DELAY: Duration = Duration::from_secs(30);

/// Upper bound on the restarts that are remembered for each slot.
const RESTARTS_MAX: usize = 1_000;

type Place = (ServiceId, SlotName);

/// What a node remembers during one loss of the quorum.
#[derive(Debug, Default)]
pub struct Starter {
    /// The time at which each of this node's tasks was first seen to have ended.
    ended: BTreeMap<TaskId, Time>,
    /// The times at which this node restarted the task of each slot.
    restarts: BTreeMap<Place, Vec<Time>>,
    /// The time since which each slot has waited for a survivor.
    uncovered: BTreeMap<Place, Time>,
}

/// What a slot needs from this node.
enum Need<'a> {
    /// Nothing: a task runs or starts, or another node is responsible for it.
    Nothing,
    /// This task of this node does not run.
    Restart(&'a SlotTask),
    /// No node that could run this task is left.
    Cover(&'a SlotTask),
}

impl Starter {
    /// Adds the tasks that are due to this node's provisional `tasks`.
    ///
    /// `fenced` are its tasks that wait for confirmation from the managers before they start. `is_after_boot` is true
    /// if it has had none since the daemon started. `cluster` is called only if a task has to be placed.
    pub fn start_due(
        &mut self,
        situation: Situation<'_>,
        tasks: &mut Vec<ProvisionalTask>,
        fenced: &BTreeSet<TaskId>,
        is_after_boot: bool,
        cluster: impl FnOnce() -> Cluster,
        random: &mut StdRng,
    ) {
        let store = situation.store;
        self.observe_ended_tasks(situation);

        let group = Group::find(situation);
        let mut missing = Vec::new();
        // The services that have a task on a node that is not lost.
        let mut reached = BTreeSet::new();
        for (service, name, slot) in store.all_slots() {
            let need = need(situation, slot, fenced);
            if !matches!(need, Need::Cover(_)) && slot.current().any(|task| task.node.is_some()) {
                reached.insert(service);
            }

            match need {
                Need::Nothing => {}
                Need::Restart(task) => {
                    let Some(original) = original_of(situation, (service, name), task) else {
                        continue;
                    };
                    if !self.is_restart_due(situation, &original, task, is_after_boot)
                        || (is_after_boot && !group.may_start_after_boot(&original))
                    {
                        continue;
                    }

                    // A task that was rejected or never started uses up none of the restart policy's attempts.
                    let has_run = situation
                        .state(task)
                        .is_some_and(|state| state.is_terminal() && state != TaskState::Rejected);
                    let is_added = add(situation, tasks, &original, task.generic.clone(), random);
                    if is_added && has_run {
                        self.note_restart((service, name), situation.now.time);
                    }
                }
                Need::Cover(task) => missing.extend(original_of(situation, (service, name), task)),
            }
        }

        missing.retain(|original| is_cover_due(situation, original));
        if group.is_minority {
            // A minority starts only one replica of each service that it cannot reach at all.
            missing.retain(|original| !original.is_singleton() && reached.insert(original.service));
        }
        let is_due = situation.presence.without_quorum_for() >= COVER_AFTER;
        if missing.is_empty() || !is_due || !store.covers_lost_nodes() {
            return self.uncovered.clear();
        }

        let survivors = Survivors::new(store, cluster(), &group.nodes);
        self.cover(situation, tasks, missing, &group, survivors, random);
    }

    /// Records when each of this node's tasks was first seen to have ended, and forgets all others.
    fn observe_ended_tasks(&mut self, situation: Situation<'_>) {
        let before = std::mem::take(&mut self.ended);
        for (_, _, task) in situation.store.slots_on(situation.me) {
            if situation.state(task).is_some_and(TaskState::is_terminal) {
                let since = before.get(&task.id).copied().unwrap_or(situation.now.time);
                self.ended.insert(task.id, since);
            }
        }
    }

    /// Places the `missing` tasks on the survivors, and adds those that this node gets to its provisional `tasks`.
    fn cover(
        &mut self,
        situation: Situation<'_>,
        tasks: &mut Vec<ProvisionalTask>,
        missing: Vec<Original<'_>>,
        group: &Group,
        mut survivors: Survivors<'_>,
        random: &mut StdRng,
    ) {
        let now = situation.now.time;
        let before = std::mem::take(&mut self.uncovered);
        for original in missing {
            let place = (original.service, original.name);
            let since = before.get(&place).copied().unwrap_or(now);
            self.uncovered.insert(place, since);

            let rejected = rejections(situation, place);
            let avoid = rejected.keys().copied().collect();
            // While the slot stays uncovered, each turn passes it to the next best node, and finally back to the best.
            let turns = (now.since(since).as_secs() / TURN.as_secs()) as usize;
            let Ok(cover) = survivors.place(&original, avoid, turns % group.nodes.len()) else {
                continue;
            };

            let may_try = rejected
                .get(&situation.me)
                .is_none_or(|task| self.has_ended_for(*task, REJECTED_DELAY, now));
            if cover.placed.node == situation.me && may_try {
                add(situation, tasks, &original, cover.placed.generic, random);
            }
        }
    }

    /// Returns whether a task of this node that does not run has to be replaced now.
    fn is_restart_due(
        &self,
        situation: Situation<'_>,
        original: &Original<'_>,
        task: &SlotTask,
        is_after_boot: bool,
    ) -> bool {
        let now = situation.now.time;
        let waits_for_voters =
            is_after_boot && situation.presence.without_quorum_for() < COVER_AFTER;
        if waits_for_voters || !original.is_current() || !original.may_restart(is_after_boot) {
            return false;
        }

        match situation.state(task).filter(|state| state.is_terminal()) {
            // The task is fenced or staged. It has not ended, so the restart policy does not apply.
            None => true,
            Some(TaskState::Rejected) => self.has_ended_for(task.id, REJECTED_DELAY, now),
            Some(state) => {
                let policy = &original.restart_policy();
                let seen = self
                    .restarts
                    .get(&(original.service, original.name))
                    .map_or(&[][..], Vec::as_slice);
                let recorded =
                    restart_policy::recorded_attempts(&original.slot.tasks, original.task.index)
                        + seen.len();
                restart_policy::allows(policy, state, Attempts { seen, recorded }, now)
                    && self.has_ended_for(task.id, restart_policy::delay(policy), now)
            }
        }
    }

    fn has_ended_for(&self, task: TaskId, time: Duration, now: Time) -> bool {
        self.ended
            .get(&task)
            .is_some_and(|ended| now.since(*ended) >= time)
    }

    fn note_restart(&mut self, place: Place, now: Time) {
        let restarts = self.restarts.entry(place).or_default();
        restarts.push(now);
        if restarts.len() > RESTARTS_MAX {
            restarts.remove(0);
        }
    }
}

/// Finds what a slot needs. `slot` includes the provisional tasks that count.
fn need<'a>(situation: Situation<'_>, slot: &'a Slot, fenced: &BTreeSet<TaskId>) -> Need<'a> {
    let is_served = slot
        .tasks
        .iter()
        .any(|task| has_live_node(situation, task) && is_under_way(situation, task, fenced));
    if is_served {
        return Need::Nothing;
    }

    if let Some(task) = wanted_tasks(slot).find(|task| task.node == Some(situation.me)) {
        return Need::Restart(task);
    }
    // Restarting a task is up to its own node, as long as that is not lost.
    if wanted_tasks(slot).any(|task| has_live_node(situation, task)) {
        return Need::Nothing;
    }

    // A successor that was staged will never be told to start. Its node starts it once the predecessor there has
    // ended; otherwise it counts as lost.
    if let Some(held) = stranded_successor(situation, slot) {
        return Need::Restart(held);
    }

    let placed = wanted_tasks(slot)
        .find(|task| task.node.is_some())
        .or_else(|| slot.current().find(|task| task.node.is_some()));
    match placed {
        Some(task) => Need::Cover(task),
        None => Need::Nothing,
    }
}

/// Returns the tasks of a slot that should run and are not staged.
fn wanted_tasks(slot: &Slot) -> impl Iterator<Item = &SlotTask> {
    slot.current()
        .filter(|task| task.desired == TaskState::Running)
}

/// Returns whether a task has a node that does not count as lost.
fn has_live_node(situation: Situation<'_>, task: &SlotTask) -> bool {
    task.node
        .is_some_and(|node| !situation.presence.is_lost(node))
}

/// Returns whether a task runs, is starting, or will start without any further decision.
fn is_under_way(situation: Situation<'_>, task: &SlotTask, fenced: &BTreeSet<TaskId>) -> bool {
    if task.desired == TaskState::Ready || is_written_off(situation, task) {
        return false;
    }
    match situation.state(task) {
        Some(state) if state >= TaskState::Starting => !state.is_terminal(),
        Some(_) | None => task.desired == TaskState::Running && !fenced.contains(&task.id),
    }
}

/// Returns whether a task was told to stop on another node that may be unable to stop it. It gets no traffic.
fn is_written_off(situation: Situation<'_>, task: &SlotTask) -> bool {
    task.desired > TaskState::Running
        && task.node.is_some_and(|node| {
            node != situation.me && fitness::fault(situation.store, node).is_some()
        })
}

/// Returns the staged task of this node whose predecessor ran here too, and has ended.
fn stranded_successor<'a>(situation: Situation<'_>, slot: &'a Slot) -> Option<&'a SlotTask> {
    let [held, predecessor, ..] = &slot.tasks[..] else {
        return None;
    };

    let are_here = [held, predecessor]
        .iter()
        .all(|task| task.node == Some(situation.me));
    let has_ended = situation
        .state(predecessor)
        .is_some_and(TaskState::is_terminal);
    (held.desired == TaskState::Ready && are_here && has_ended).then_some(held)
}

/// Returns a task itself if a lease holder wrote it, or else the one that it replaces.
fn original_of<'a>(
    situation: Situation<'a>,
    (service, name): Place,
    task: &SlotTask,
) -> Option<Original<'a>> {
    let provisional = situation
        .store
        .provisional_in_slot(service, name)
        .iter()
        .find(|provisional| provisional.id == task.id);
    let id = provisional.map_or(task.id, |provisional| provisional.task.replaces);
    Original::find(situation.store, service, name, id)
}

/// Returns whether the service of a task that runs nowhere wants another node to run it by now.
fn is_cover_due(situation: Situation<'_>, original: &Original<'_>) -> bool {
    let is_grace_over = original
        .grace_period()
        .is_ok_and(|grace| situation.presence.silent_for(original.node) >= grace);
    original.is_current() && is_grace_over && !is_finished(situation, original)
}

/// Returns whether a task has exited, and its restart policy does not restart it.
fn is_finished(situation: Situation<'_>, original: &Original<'_>) -> bool {
    let Some(state @ (TaskState::Complete | TaskState::Failed)) = situation.state(original.task)
    else {
        return false;
    };

    let attempts = Attempts {
        seen: &[],
        recorded: restart_policy::recorded_attempts(&original.slot.tasks, original.task.index),
    };
    let policy = &original.restart_policy();
    !restart_policy::allows(policy, state, attempts, situation.now.time)
}

/// The nodes that cover for the lost ones: this one, and those that it reaches and that have no quorum either.
struct Group {
    nodes: BTreeSet<NodeId>,
    /// True if they are less than half of the members that the last quorum saw alive.
    is_minority: bool,
}

impl Group {
    fn find(situation: Situation<'_>) -> Self {
        let Situation {
            store,
            me,
            presence,
            ..
        } = situation;

        let mut nodes = BTreeSet::from([me]);
        let mut members = 0;
        for node in store.listed() {
            let health = presence.health(node);
            let report = store.provisional_tasks(node);
            if health == Health::Alive && report.is_some_and(|report| report.lacks_quorum) {
                nodes.insert(node);
            }
            // Only a node that reaches a majority declares a failure.
            if !health.is_gone() {
                members += 1;
            }
        }

        let is_minority = !is_at_least_half(nodes.len(), members);
        Self { nodes, is_minority }
    }

    /// Returns false for a singleton that a majority has probably started elsewhere while this machine was off. A
    /// stateful task cannot have moved.
    fn may_start_after_boot(&self, original: &Original<'_>) -> bool {
        !self.is_minority || !original.is_singleton() || original.writes_data()
    }
}

/// Returns the nodes that have rejected a provisional task of a slot, each with its last one.
fn rejections(situation: Situation<'_>, (service, name): Place) -> BTreeMap<NodeId, TaskId> {
    let store = situation.store;
    store
        .provisional_in_slot(service, name)
        .iter()
        .map(|provisional| (provisional.node, provisional.id))
        .filter(|(node, task)| {
            store
                .report(*node, *task)
                .is_some_and(|report| report.state == TaskState::Rejected)
        })
        .collect()
}

/// Adds a provisional task, unless this node has too many, and returns whether it did. Of the node's earlier ones in
/// the slot, the last is kept for its log.
fn add(
    situation: Situation<'_>,
    tasks: &mut Vec<ProvisionalTask>,
    original: &Original<'_>,
    generic: GenericResources,
    random: &mut StdRng,
) -> bool {
    let place = (original.service, original.name);
    let in_slot = tasks.iter().filter(|task| task.place() == place).count();
    if tasks.len() >= PROVISIONAL_TASKS_MAX || in_slot >= PROVISIONAL_PER_SLOT_MAX {
        return false;
    }

    let newest_first = tasks.iter_mut().filter(|task| task.place() == place).rev();
    for (age, earlier) in newest_first.enumerate() {
        let next = if age == 0 {
            TaskState::Shutdown
        } else {
            TaskState::Remove
        };
        earlier.desired = earlier.desired.max(next);
    }

    let task = ProvisionalTask {
        service: original.service,
        slot: original.name,
        replaces: original.task.id,
        nonce: random.random(),
        desired: TaskState::Running,
        created: situation.now.wall,
        generic,
    };
    tracing::info!(
        service = original.spec.name,
        slot = %original.name,
        task = %task.id(situation.me).short(),
        replaces = %original.task.id.short(),
        "starting a provisional task, as there is no quorum"
    );
    tasks.push(task);
    true
}
