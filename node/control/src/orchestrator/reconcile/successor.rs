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
use crate::orchestrator::slot::{is_held, should_run};
use crate::orchestrator::{is_lost, occupies, template_of};
use crate::scheduler::{self, Placed, Placer, TaskResources};

/// A task whose resources pass to its held-back successor.
struct Leaver {
    node: NodeId,
    reservations: Reservations,
    task: SlotTask,
}

impl Leaver {
    fn new(task: &SlotTask) -> Option<Self> {
        let reservations = Reservations::clone(&template_of(task)?.resources.reservations);
        Some(Self { node: task.node?, reservations, task: task.clone() })
    }

    fn resources(&self) -> TaskResources<'_> {
        TaskResources { reservations: &self.reservations, ports: &self.task.ports, generic: &self.task.generic }
    }
}

impl Reconciler<'_, '_> {
    /// Returns whether a task that will be replaced keeps running for now: until its successor runs or, in stop-first
    /// order, until the successor is ready.
    pub(super) fn goes_on(&self, task: &SlotTask) -> bool {
        if self.state(task) != Some(TaskState::Running) || self.is_given_up(task) {
            return false;
        }
        match self.volume_copied_for(task) {
            Some(to) if task.node == Some(to) => false, // its successor has to wait for the backup
            Some(_) => self.prepares,
            None => self.starts_first || self.prepares,
        }
    }

    /// Returns whether a running task has to end before its successor starts.
    pub(super) fn ends_first(&self, slot: &Slot) -> bool {
        let is_moved = |task: &SlotTask| self.goes_on(task) && self.volume_copied_for(task).is_some();
        !self.starts_first || slot.current().any(is_moved)
    }

    /// Returns whether a task of a slot, other than the one at `position`, may run on a live node.
    pub(super) fn is_accompanied(&self, slot: &Slot, position: usize) -> bool {
        slot.tasks.iter().enumerate().any(|(at, task)| at != position && !self.runs_nowhere(task))
    }

    /// Returns the desired state for the task at `position` when it is created or assigned to a node.
    pub(super) fn first_desired(&self, slot: &Slot, position: usize, ends_first: bool) -> TaskState {
        if self.prepares && ends_first && self.is_accompanied(slot, position) {
            TaskState::Ready
        } else {
            TaskState::Running
        }
    }

    /// Returns the other task of a held-back task's slot on the same node. The two share their resources.
    pub(super) fn neighbour(&self, held: &SlotTask) -> Option<&SlotTask> {
        let slot = self.input.slots.values().find(|slot| slot.tasks.iter().any(|task| task.id == held.id))?;
        let report = |task: &SlotTask| (self.input.report)(task.node?, task.id);
        slot.tasks.iter().find(|task| task.id != held.id && task.node == held.node && occupies(task, report(task)))
    }

    /// Stops the predecessors of a held-back task once it is ready, and starts it once they have ended.
    pub(super) fn reconcile_held(&mut self, slot: &mut Slot, position: usize) {
        let task = &slot.tasks[position];
        let state = self.state(task);
        let is_needless =
            slot.tasks[position + 1..].iter().any(|other| self.serves(other) && self.desired.matches(other));
        let leaves = if is_lost(task, self.cluster) { Some("its node failed") } else { self.must_leave(task) };
        if is_needless || leaves.is_some() {
            self.shut_down(&mut slot.tasks[position], state, leaves.unwrap_or_default());
            self.needs_another_round = true;
            return;
        }
        if state >= Some(TaskState::Ready) {
            self.retire(slot, position, |_, _| true);
        }
        if !self.is_accompanied(slot, position) {
            slot.tasks[position].desired = TaskState::Running;
        }
    }

    /// Sets a note on the tasks that should leave their node but keep running because their successor cannot start.
    pub(super) fn explain_stay(&self, slot: &mut Slot, position: usize, why: &str) {
        for task in slot.tasks[position + 1..].iter_mut().filter(|task| should_run(task)) {
            if let Some(reason) = self.must_leave(task).filter(|_| self.goes_on(task)) {
                let note = format!("{reason}, but its successor cannot start: {why}");
                if task.note != note {
                    task.note = note;
                }
            }
        }
    }

    /// Chooses the node for the next task of a slot, or returns the reason why the task has to wait. In stop-first
    /// order the next task may reuse the resources of the running one.
    pub(super) fn place(&mut self, name: SlotName, slot: &Slot, ends_first: bool) -> Result<Placed, String> {
        let placed = self.choose(name, slot, ends_first)?;
        // The next task is held back until this one has ended. The two count as one, as they will in the next plan.
        if let Some(ending) = self.ending_on(placed.node, slot).filter(|_| ends_first && self.prepares) {
            let reservations = &self.request.reservations;
            let ports = self.request.ports;
            let next = TaskResources { reservations, ports, generic: &placed.generic };
            self.cluster.vacate(placed.node, self.input.service, ending.resources());
            self.cluster.occupy_beyond(placed.node, ending.resources(), next);
            self.placer = None;
        }
        Ok(placed)
    }

    fn choose(&mut self, name: SlotName, slot: &Slot, ends_first: bool) -> Result<Placed, String> {
        let leaver = if ends_first { self.leaver(slot) } else { None };
        if let Some(leaver) = &leaver {
            self.cluster.vacate(leaver.node, self.input.service, leaver.resources());
        }
        let chosen = self.chosen_node(name, slot);
        let takes = |node: &NodeId| self.request.refusal(*node, self.cluster).is_none();
        let same = leaver.as_ref().map(|leaver| leaver.node).filter(takes);
        if let Some(leaver) = &leaver {
            self.cluster.occupy(leaver.node, self.input.service, leaver.resources());
        }
        if let Some(node) = chosen? {
            self.placer = None; // its counts do not include this task
            return Ok(self.assign(node, leaver));
        }
        if self.placer.is_none() {
            (self.request.staying, self.request.leaving) = replicas::staying_and_leaving(self, slot);
        }
        let request = &self.request;
        let cluster = &mut *self.cluster;
        let placer = self.placer.get_or_insert_with(|| Placer::new(request, cluster));
        match same {
            // The predecessor's node has the image, or at least some of its layers.
            Some(node) if placer.is_even_on(request, node, cluster) => Ok(self.assign(node, leaver)),
            same => match (placer.place(request, cluster), same) {
                (Ok(placed), _) => Ok(placed),
                (Err(_), Some(node)) => Ok(self.assign(node, leaver)),
                (Err(refusals), None) => Err(refusals.to_string()),
            },
        }
    }

    fn leaver(&self, slot: &Slot) -> Option<Leaver> {
        Leaver::new(slot.current().find(|task| !is_held(task) && self.goes_on(task))?)
    }

    /// Returns the newest task of a slot that takes resources on a node; `None` if a task of the slot keeps running
    /// there.
    fn ending_on(&self, node: NodeId, slot: &Slot) -> Option<Leaver> {
        let is_there = |task: &&SlotTask| task.node == Some(node) && occupies(task, (self.input.report)(node, task.id));
        if slot.current().filter(is_there).any(|task| self.goes_on(task)) {
            return None;
        }
        Leaver::new(slot.tasks.iter().find(is_there)?)
    }

    /// Assigns the next task to a node. If the predecessor runs there, the task takes over its resources.
    fn assign(&mut self, node: NodeId, leaver: Option<Leaver>) -> Placed {
        let Some(leaver) = leaver.filter(|leaver| leaver.node == node) else {
            return scheduler::assign(&self.request, node, self.cluster);
        };
        self.cluster.vacate(node, self.input.service, leaver.resources());
        let placed = scheduler::assign(&self.request, node, self.cluster);
        let reservations = &self.request.reservations;
        let ports = self.request.ports;
        let next = TaskResources { reservations, ports, generic: &placed.generic };
        self.cluster.occupy_beyond(node, leaver.resources(), next);
        // The two count as one task, which stays.
        if let Some(leaving) = self.request.leaving.get_mut(&node) {
            *leaving = leaving.saturating_sub(1);
        }
        if let Some(placer) = &mut self.placer {
            placer.recount(&self.request, node, self.cluster);
        }
        placed
    }
}
