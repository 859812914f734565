//! Chooses the node of a slot's next task, and counts the resources that it shares with its predecessor.
//!
//! In stop-first order a successor is *staged*: it is created with the desired state `ready`. Its node pulls the
//! image, checks what the container needs and creates it. Only then is the predecessor shut down, and the successor
//! starts once it has ended. The successor takes over the memory, ports and named resources of its predecessor.
//!
//! If the successor cannot be prepared, the predecessor keeps running, and the update fails or other nodes are tried
//! with backoff. Two steps can still fail later: Docker Engine checks the user at the start, and a container with named
//! volumes is created after the old task has ended.

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::Reservations;
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{NodeId, TaskState};

use super::{Reconciler, replicas};
use crate::scheduler::{self, Placed, Placer, Refusals, Request, TaskResources};
use crate::scheduling::orchestrator::slot::{is_staged, should_run};
use crate::scheduling::orchestrator::usage::resources_of;
use crate::scheduling::orchestrator::wait::Wait;
use crate::scheduling::orchestrator::{occupies, template_of};

/// A task whose resources pass to its staged successor.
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
    /// Returns whether a running task has to stop before its successor starts.
    pub(super) fn stops_first(&self, slot: &Slot) -> bool {
        // A move or backup of a volume waits for the task to stop, so it overrides start-first.
        !self.starts_first
            || slot.current().any(|task| {
                self.keeps_running(task) && self.data().volume_copy_target(task).is_some()
            })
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

    /// Returns the other task of a staged task's slot on the same node. The two share their resources.
    fn colocated_task<'s>(&self, slot: &'s Slot, staged: &SlotTask) -> Option<&'s SlotTask> {
        slot.tasks.iter().find(|task| {
            task.id != staged.id && task.node == staged.node && occupies(task, self.report(task))
        })
    }

    /// Releases the resources of a task that is about to stop, if its node has not reported the task yet.
    pub(super) fn release_resources(&mut self, slot: &Slot, task: &SlotTask) {
        let Some(node) = task.node else {
            return;
        };
        if !should_run(task) || self.state(task).is_some() {
            return;
        }

        let reservations = reservations_of(task);
        let resources = resources_of(task, &reservations);
        if is_staged(task)
            && let Some(other) = self.colocated_task(slot, task)
        {
            // The two were counted as one, and the other task still needs its part.
            let other_reservations = reservations_of(other);
            let kept = resources_of(other, &other_reservations);
            self.cluster.vacate_extra(node, resources, kept);
        } else {
            self.cluster.vacate(node, self.input.service, resources);
        }

        // The placer has ranked the nodes by the former counts.
        self.placer = None;
        self.needs_another_round = true;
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
    ) -> Result<(Placed, bool), Wait> {
        let refusal = match self.place(name, slot, stops_first) {
            Ok(placed) => return Ok((placed, stops_first)),
            Err(refusal) => refusal,
        };
        // Only extra tasks start several at once.
        if stops_first || !self.may_stop_first() || (self.surges && self.is_another_starting()) {
            return Err(refusal);
        }

        let placed = self.place(name, slot, true)?;
        tracing::info!(slot = %name, %refusal, "stopping a task first, as its successor does not fit beside it");
        Ok((placed, true))
    }

    /// Chooses the node for the next task of a slot, or returns the reason why the task has to wait. In stop-first
    /// order the next task may reuse the resources of the running one.
    fn place(&mut self, name: SlotName, slot: &Slot, stops_first: bool) -> Result<Placed, Wait> {
        let placed = self.choose(name, slot, stops_first)?;

        // If an old task of the slot is still stopping on that node, the next task is staged until it has ended.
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

    fn choose(&mut self, name: SlotName, slot: &Slot, stops_first: bool) -> Result<Placed, Wait> {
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
            (Err(refusals), None) => Err(Wait::NoSuitableNode(refusals)),
        }
    }

    /// Returns the node on which the next task of a slot has to start, or `None` if the scheduler is free to choose.
    /// Returns an error with the reason if the task has to wait.
    fn required_node(&self, name: SlotName, slot: &Slot) -> Result<Option<NodeId>, Wait> {
        if let Some(target) = self.rebalance_target(slot) {
            return target.map(Some);
        }

        let chosen = match name {
            SlotName::Replica(_) => self.data().replica_node(name, slot)?,
            SlotName::Node(id) => match self.request.refusal(id, self.cluster) {
                Some(filter) => return Err(Wait::NoSuitableNode(Refusals::from(filter))),
                None => Some(id),
            },
        };
        self.data().wait_for_backup(name, chosen)?;
        Ok(chosen)
    }

    /// Returns the node to which a rebalancing moves the running task of a slot, or why that node refuses it.
    fn rebalance_target(&self, slot: &Slot) -> Option<Result<NodeId, Wait>> {
        let moving = self.desired.moving?;
        let is_moving = slot
            .current()
            .any(|task| task.id == moving.task && self.keeps_running(task));
        if !is_moving {
            return None;
        }

        match self.request.refusal(moving.to, self.cluster) {
            Some(filter) => Some(Err(Wait::NoSuitableNode(Refusals::from(filter)))),
            None => Some(Ok(moving.to)),
        }
    }

    /// Returns the task of a slot that keeps running until its successor is ready, and then leaves it its resources.
    fn predecessor(&self, slot: &Slot) -> Option<Predecessor> {
        let task = slot
            .current()
            .find(|task| !is_staged(task) && self.keeps_running(task))?;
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

/// Returns what a task reserves; nothing if its template cannot be read.
fn reservations_of(task: &SlotTask) -> Reservations {
    match template_of(task) {
        Some(template) => Reservations::clone(&template.resources.reservations),
        None => Reservations::default(),
    }
}
