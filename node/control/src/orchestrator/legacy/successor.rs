//! Prepares a task's successor while the task still runs: decides where the successor is placed, and when the
//! predecessor stops.
//!
//! In stop-first order a successor is *held back*: it is created with the desired state `ready`. Its node pulls the
//! image, checks what the container needs and creates it. Only then is the predecessor shut down, and the successor
//! starts once it has ended. The successor takes over the memory, ports and named resources of its predecessor.
//!
//! If the successor cannot be prepared, the predecessor keeps running, and the update fails or other nodes are tried
//! with backoff. Two steps can still fail later: Docker Engine checks the user at the start, and a container with named
//! volumes is created after the old task has ended. Nodes of version 0.1 cannot hold a task back, so at that level the
//! old task stops first.

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::Reservations;
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{NodeId, TaskState};

use super::{Reconciler, replicas};
use crate::orchestrator::slot::{is_held_back, should_run};
use crate::orchestrator::usage::resources_of;
use crate::orchestrator::{is_lost, occupies, template_of};
use crate::scheduler::{self, Placed, Placer, Request, TaskResources};

/// A task whose resources pass to its held-back successor.
struct Predecessor {
    node: NodeId,
    reservations: Reservations,
    task: SlotTask,
}

impl Predecessor {
    fn new(task: &SlotTask) -> Option<Self> {
        let reservations = Reservations::clone(&template_of(task)?.resources.reservations);
        Some(Self {
            node: task.node?,
            reservations,
            task: task.clone(),
        })
    }

    fn resources(&self) -> TaskResources<'_> {
        resources_of(&self.task, &self.reservations)
    }
}

impl Reconciler<'_, '_> {
    /// Returns whether a task that will be replaced keeps running for now: until its successor runs or, in stop-first
    /// order, until the successor is ready.
    pub(super) fn keeps_running(&self, task: &SlotTask) -> bool {
        if self.state(task) != Some(TaskState::Running)
            || self.is_abandoned(task)
            || self.is_superseded(task)
        {
            return false;
        }

        match self.volume_copy_target(task) {
            Some(to) if task.node == Some(to) => false, // its successor has to wait for the backup
            Some(_) => self.prepares,
            None => self.starts_first || self.prepares,
        }
    }

    /// Returns whether a running task has to stop before its successor starts.
    pub(super) fn stops_first(&self, slot: &Slot) -> bool {
        // A move or backup of a volume waits for the task to stop, so it overrides start-first.
        !self.starts_first
            || slot
                .current()
                .any(|task| self.keeps_running(task) && self.volume_copy_target(task).is_some())
    }

    /// Returns whether a task of a slot, other than the one at `position`, may run on a live node.
    pub(super) fn has_other_live_task(&self, slot: &Slot, position: usize) -> bool {
        slot.tasks
            .iter()
            .enumerate()
            .any(|(at, task)| at != position && !self.runs_nowhere(task))
    }

    /// Returns the desired state for the task at `position` when it is created or assigned to a node.
    pub(super) fn initial_desired_state(
        &self,
        slot: &Slot,
        position: usize,
        stops_first: bool,
    ) -> TaskState {
        if self.prepares && stops_first && self.has_other_live_task(slot, position) {
            TaskState::Ready
        } else {
            TaskState::Running
        }
    }

    /// Returns the other task of a held-back task's slot on the same node. The two share their resources.
    pub(super) fn colocated_task<'s>(
        &self,
        slot: &'s Slot,
        held: &SlotTask,
    ) -> Option<&'s SlotTask> {
        slot.tasks.iter().find(|task| {
            task.id != held.id && task.node == held.node && occupies(task, self.report(task))
        })
    }

    /// Stops the predecessors of a held-back task once it is ready, and starts it once they have ended.
    pub(super) fn reconcile_held_back(&mut self, slot: &mut Slot, position: usize) {
        let task = &slot.tasks[position];
        let state = self.state(task);
        // The successor is no longer needed if an older task may stay after all, as after a rollback.
        let is_redundant = slot.tasks[position + 1..]
            .iter()
            .any(|other| self.serves(other) && self.desired.matches(other));
        let eviction = if is_lost(task, self.cluster) {
            Some("its node failed")
        } else {
            self.eviction_reason(task)
        };
        if is_redundant || eviction.is_some() {
            self.shut_down(slot, position, state, eviction.unwrap_or_default());
            self.needs_another_round = true;
            return;
        }

        if state >= Some(TaskState::Ready) {
            self.stop_predecessors(slot, position, |_, _| true);
        }
        if !self.has_other_live_task(slot, position) {
            slot.tasks[position].desired = TaskState::Running;
            self.needs_another_round = true;
        }
    }

    /// Sets a note on the tasks that should leave their node but keep running because their successor cannot start.
    pub(super) fn note_blocked_eviction(&self, slot: &mut Slot, position: usize, why: &str) {
        for task in &mut slot.tasks[position + 1..] {
            if should_run(task)
                && let Some(reason) = self.eviction_reason(task)
                && self.keeps_running(task)
            {
                let note = format!("{reason}, but its successor cannot start: {why}");
                if task.note != note {
                    task.note = note;
                }
            }
        }
    }

    /// Returns whether a task stops first if its successor fits nowhere beside it.
    pub(super) fn may_stop_first(&self) -> bool {
        self.prepares && self.guard.is_some_and(|guard| guard.may_stop_first)
    }

    /// Places the next task of a slot, in stop-first order if only that fits and is allowed. Returns whether its
    /// predecessor has to stop first.
    pub(super) fn place_in_order(
        &mut self,
        name: SlotName,
        slot: &Slot,
        stops_first: bool,
    ) -> Result<(Placed, bool), String> {
        let refusal = match self.place(name, slot, stops_first) {
            Ok(placed) => return Ok((placed, stops_first)),
            Err(refusal) => refusal,
        };
        if stops_first || !self.may_stop_first() {
            return Err(refusal);
        }

        let placed = self.place(name, slot, true)?;
        tracing::info!(slot = %name, refusal, "stopping a task first, as its successor does not fit beside it");
        Ok((placed, true))
    }

    /// Chooses the node for the next task of a slot, or returns the reason why the task has to wait. In stop-first
    /// order the next task may reuse the resources of the running one.
    fn place(&mut self, name: SlotName, slot: &Slot, stops_first: bool) -> Result<Placed, String> {
        let placed = self.choose(name, slot, stops_first)?;

        // If an old task of the slot is still stopping on that node, the next task is held back until it has ended.
        // The two never run together, so they count as one, as they will in the next plan.
        if stops_first
            && self.prepares
            && let Some(ending) = self.stopping_on(placed.node, slot)
        {
            let next = placed_resources(&self.request, &placed);
            self.cluster
                .vacate(placed.node, self.input.service, ending.resources());
            self.cluster
                .occupy_extra(placed.node, ending.resources(), next);
            self.placer = None;
        }
        Ok(placed)
    }

    fn choose(&mut self, name: SlotName, slot: &Slot, stops_first: bool) -> Result<Placed, String> {
        let predecessor = if stops_first {
            self.predecessor(slot)
        } else {
            None
        };

        // The next task can take over its predecessor's resources, so these two checks treat them as free.
        if let Some(predecessor) = &predecessor {
            self.cluster.vacate(
                predecessor.node,
                self.input.service,
                predecessor.resources(),
            );
        }
        let required = self.required_node(name, slot);
        let same_node = predecessor
            .as_ref()
            .map(|predecessor| predecessor.node)
            .filter(|&node| self.accepts_task(node));
        if let Some(predecessor) = &predecessor {
            self.cluster.occupy(
                predecessor.node,
                self.input.service,
                predecessor.resources(),
            );
        }

        // An error may only be returned here, after the predecessor is counted again.
        if let Some(node) = required? {
            self.placer = None; // its counts do not include this task
            return Ok(self.assign(node, predecessor));
        }

        if self.placer.is_none() {
            (self.request.staying, self.request.leaving) =
                replicas::staying_and_leaving(self, slot);
        }
        let request = &self.request;
        let cluster = &mut *self.cluster;
        let placer = self
            .placer
            .get_or_insert_with(|| Placer::new(request, cluster));

        // The predecessor's node is preferred, as it has the image, or at least some of its layers.
        if let Some(node) = same_node
            && placer.is_even_on(request, node, cluster)
        {
            return Ok(self.assign(node, predecessor));
        }

        match (placer.place(request, cluster), same_node) {
            (Ok(placed), _) => Ok(placed),
            // An uneven spread is better than a task without a node.
            (Err(_), Some(node)) => Ok(self.assign(node, predecessor)),
            (Err(refusals), None) => Err(refusals.to_string()),
        }
    }

    /// Returns the task of a slot that keeps running until its successor is ready, and then leaves it its resources.
    fn predecessor(&self, slot: &Slot) -> Option<Predecessor> {
        let task = slot
            .current()
            .find(|task| !is_held_back(task) && self.keeps_running(task))?;
        Predecessor::new(task)
    }

    /// Returns the newest task of a slot that uses resources on a node; `None` if a task of the slot keeps running
    /// there.
    fn stopping_on(&self, node: NodeId, slot: &Slot) -> Option<Predecessor> {
        let has_running_task = slot
            .current()
            .any(|task| self.occupies_node(task, node) && self.keeps_running(task));
        if has_running_task {
            return None;
        }

        let task = slot
            .tasks
            .iter()
            .find(|task| self.occupies_node(task, node))?;
        Predecessor::new(task)
    }

    fn occupies_node(&self, task: &SlotTask, node: NodeId) -> bool {
        task.node == Some(node) && occupies(task, self.report(task))
    }

    /// Assigns the next task to a node. If the predecessor runs there, the task takes over its resources.
    fn assign(&mut self, node: NodeId, predecessor: Option<Predecessor>) -> Placed {
        let Some(predecessor) = predecessor.filter(|predecessor| predecessor.node == node) else {
            return scheduler::assign(&self.request, node, self.cluster);
        };

        self.cluster
            .vacate(node, self.input.service, predecessor.resources());
        let placed = scheduler::assign(&self.request, node, self.cluster);
        let next = placed_resources(&self.request, &placed);
        self.cluster
            .occupy_extra(node, predecessor.resources(), next);

        // The two count as one task, which stays.
        if let Some(leaving) = self.request.leaving.get_mut(&node) {
            *leaving = leaving.saturating_sub(1);
        }
        if let Some(placer) = &mut self.placer {
            placer.rerank(&self.request, node, self.cluster);
        }
        placed
    }
}

/// Returns the resources of a task that was just placed for `request`.
fn placed_resources<'r>(request: &'r Request<'_>, placed: &'r Placed) -> TaskResources<'r> {
    TaskResources {
        reservations: &request.reservations,
        ports: request.ports,
        generic: &placed.generic,
    }
}
