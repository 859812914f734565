//! Reconciles one service: compares its spec with its slots, the reports of their tasks and the state of the nodes, and
//! plans the slots to write.
//!
//! The planner is level-triggered: it recomputes everything from the snapshot, and a plan that was applied leaves
//! nothing to do. A new holder starts with an empty [`Observations`], so delays count from its own observations and it
//! never restarts many tasks at once. Differences from Swarm:
//!
//! - Tasks of a failed or drained node are replaced at once, without the restart delay.
//! - A task whose node failed stays wanted until its replacement has a node, and a stateless one until its replacement
//!   runs. So it keeps running if its node returns before that.
//! - Scaling down removes slots that do not run first, then those on the nodes with the most tasks of the service, then
//!   the highest numbers. The nodes do not count if replicas have separate volumes without a label that asks for them.
//!   New slots take the lowest free numbers.
//!
//! The planner relies on each node to stop and remove every task that is no longer in any slot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::schedule::{
    DNS_NAME_VARIABLE, DNS_VALUE_VARIABLE, INGRESS_NODES_VARIABLE, TIME_VARIABLE,
};
use shoal_protocol::spec::templates::TaskContext;
use shoal_protocol::spec::{
    ModeKind, PortConfig, RestartCondition, ServiceSpec, SpecError, TaskTemplate, validate,
};
use shoal_protocol::value::{
    Progress, Rebalance, Run, ServiceObject, Slot, SlotTask, TaskMove, TaskReport, UpdateState,
};
use shoal_protocol::write::handover::Hold;
use shoal_protocol::{NodeId, Now, ServiceId, TaskId, TaskState, Time, WallTime};

use crate::network::allocator;
use crate::network::guard::Verdicts;
use crate::scheduler::{Cluster, Node, Request};

mod data_placement;
mod fate;
mod invariants;
mod observations;
mod reconcile;
pub mod restart_policy;
pub(super) mod slot;
mod stored;
mod task_state;
mod usage;
mod volume_sharers;
mod wait;

pub use fate::{Eviction, Reason};
pub use observations::Observations;
pub use stored::Stored;
pub use task_state::{TaskView, effective, is_complete, occupies};
pub use usage::occupy;
pub use volume_sharers::VolumeSharers;

use reconcile::Reconciler;

/// Upper bound on the slots that one plan creates. The rest follow with the next plan, which is due at once.
pub const SLOTS_CREATED_MAX: usize = 5_000;

/// Time for which a node has to be back before its reports count. Until then they may be from before a reboot.
pub(crate) const REPORTS_TRUSTED_AFTER: Duration = Duration::from_secs(2);

/// The desired state of a service, parsed from its object.
#[derive(Debug, Clone, PartialEq)]
pub struct Desired {
    /// Index of the service's last change. While an update is paused, an index from before that update.
    pub index: u64,
    /// Index of the change that started the last update. Later changes did not affect the tasks.
    pub update: u64,
    /// Time of the service's last change.
    pub updated: WallTime,
    /// Spec with its task template in normal form.
    pub spec: ServiceSpec,
    /// True if the spec is the service's previous one, restored by a rollback.
    pub rolled_back: bool,
    /// True if the service has a spec to roll back to.
    pub has_previous: bool,
    /// True if the last update changed the tasks and has no progress record yet.
    pub has_new_tasks: bool,
    /// JSON of the task template.
    pub template: String,
    /// Published ports, including the numbers that the cluster chose.
    pub ports: Vec<PortConfig>,
    /// True for a scheduled job between two runs, which should have no task.
    pub is_idle: bool,
    /// A past task that stays in its slot's history for its log.
    pub kept_task: Option<TaskId>,
    /// The task that a rebalancing moves.
    pub moving: Option<TaskMove>,
    /// True if the last update skips its checks and its watch.
    pub skips_checks: bool,
    /// Set while a deployment holds the service.
    pub hold: Option<Hold>,
}

impl Desired {
    /// Parses the object of a service; `progress` is that of its last update. While the update is paused, the version
    /// from before it is desired: new tasks get that version, and tasks of the newer one are kept as long as they run.
    pub fn parse(object: &ServiceObject, progress: Option<&Progress>) -> Result<Self, SpecError> {
        let mut spec = ServiceSpec::read(&object.spec)?;
        let mut index = object.index;
        let mut ports = object.ports.clone();

        let state = object
            .progress_of_update(progress)
            .map(|progress| progress.state);
        let is_paused = matches!(
            state,
            Some(UpdateState::Paused | UpdateState::RollbackPaused)
        );
        if is_paused
            && let Some(Ok(before)) = object.previous_spec.as_deref().map(ServiceSpec::read)
        {
            // Ports that had no number of their own keep the one that the cluster chose.
            let wanted = &before.endpoint_spec.ports;
            ports = allocator::allocate(wanted, &ports, &BTreeMap::new())
                .unwrap_or_else(|_| wanted.clone());
            spec = spec.with_tasks_of(before);
            // With an index below that of the update, `is_updated` is false for all tasks of the paused version.
            index = object.update_index() - 1;
        }

        let has_new_tasks = state.is_none()
            && object.previous_spec.as_deref().is_some_and(|json| {
                ServiceSpec::read(json).is_ok_and(|old| !old.has_same_tasks(&spec))
            });

        spec.task_template = spec.template();
        let desired = Self {
            index,
            update: object.update_index(),
            updated: object.updated,
            rolled_back: object.rolled_back,
            has_previous: object.previous_spec.is_some(),
            has_new_tasks,
            template: spec.task_template.to_json(),
            spec,
            ports,
            is_idle: object.is_idle(),
            kept_task: object
                .runs
                .as_ref()
                .and_then(|runs| runs.last_failure.as_ref()?.task),
            moving: object.rebalance.as_ref().and_then(Rebalance::moving),
            skips_checks: object.skips_checks,
            hold: object.hold,
        };

        Ok(match &object.runs {
            Some(runs) => desired.of_run(runs.last, object),
            None => desired,
        })
    }

    /// Returns the desired state of a scheduled job, whose tasks belong to its last run and not to its last change.
    fn of_run(mut self, run: Option<Run>, job: &ServiceObject) -> Self {
        let template = &mut self.spec.task_template;
        if let Some(challenge) = &job.dns_challenge {
            template.container_spec.env.extend([
                format!("{DNS_NAME_VARIABLE}={}", challenge.name),
                format!("{DNS_VALUE_VARIABLE}={}", challenge.value),
            ]);
        }
        if !job.ingress_nodes.is_empty() {
            let addresses: Vec<String> =
                job.ingress_nodes.iter().map(ToString::to_string).collect();
            let variable = format!("{INGRESS_NODES_VARIABLE}={}", addresses.join(" "));
            template.container_spec.env.push(variable);
        }
        if let Some(run) = run {
            // The first 19 characters are the date and the time without fractions of a second.
            let variable = format!("{TIME_VARIABLE}={:.19}Z", run.time.to_string());
            template.container_spec.env.push(variable);
        }

        // Swarm's default would repeat a failing task every few seconds until the run's time limit.
        if template.restart_policy.max_attempts == 0 {
            template.restart_policy.condition = RestartCondition::None;
        }

        let index = run.map_or(0, |run| run.index);
        // With the latest possible `updated`, every node takes part in the run of a global job, whenever it joined.
        Self {
            index,
            update: index,
            updated: WallTime(u64::MAX),
            template: template.to_json(),
            ..self
        }
    }

    /// Returns whether a task was created by the last update, or since.
    pub fn is_updated(&self, task: &SlotTask) -> bool {
        (self.update..=self.index).contains(&task.index)
    }

    /// Returns whether a task already runs the desired version. Templates are compared after parsing, so a client that
    /// writes back the same spec in another notation restarts nothing. Jobs run again with each change.
    pub fn matches(&self, task: &SlotTask) -> bool {
        if self.is_updated(task) {
            return true;
        }
        if self.spec.mode.is_job() {
            return false;
        }

        let same_template = task.template.matches(&self.template)
            || template_of(task).is_some_and(|template| template == self.spec.task_template);
        same_template && sorted(&task.ports) == sorted(&self.ports)
    }
}

fn sorted(ports: &[PortConfig]) -> Vec<PortConfig> {
    let mut ports = ports.to_vec();
    ports.sort();
    ports
}

fn template_of(task: &SlotTask) -> Option<TaskTemplate> {
    validate::read_template(task.template.json()?).ok()
}

/// The snapshot from which a plan is made.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// ID of the service.
    pub service: ServiceId,
    /// Desired state of the service; `None` if it was removed.
    pub desired: Option<&'a Desired>,
    /// All slots of the service. Their tasks have their templates as JSON.
    pub slots: &'a BTreeMap<SlotName, Slot>,
    /// Returns the report of a node on one of its tasks, if there is one.
    pub report: &'a dyn Fn(NodeId, TaskId) -> Option<&'a TaskReport>,
    /// Progress of the service's last update.
    pub progress: Option<&'a Progress>,
    /// Number of past tasks that a slot keeps as history.
    pub history: u64,
    /// True if stateful tasks on a lost node wait for it by default.
    pub waits_for_data: bool,
    /// True if all nodes can read [`Slot::keeps_running`].
    pub implies_restarts: bool,
    /// The verdicts of ingress nodes; `None` unless new tasks are being judged by their responses.
    pub verdicts: Option<&'a Verdicts>,
    /// True while a route of the service's stack fails the checks of its running release.
    pub has_failing_route: bool,
    /// The other services that mount volumes of this one.
    pub sharers: &'a VolumeSharers,
    /// Current time on both clocks.
    pub now: Now,
}

/// The changes that a plan makes to the replicated state.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// Slots to write; `None` removes a slot.
    pub slots: Vec<(SlotName, Option<Slot>)>,
    /// Update progress to write: `None` leaves the record as it is, `Some(None)` removes it.
    pub progress: Option<Option<Progress>>,
    /// Time at which to plan again even if nothing happens until then.
    pub wake: Option<Time>,
    /// The tasks that the plan stops, for the log.
    pub stopped: Vec<Stopped>,
}

/// A task that a plan stops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stopped {
    /// ID of the task.
    pub task: TaskId,
    /// Its node, if it had one.
    pub node: Option<NodeId>,
    /// Why it stops.
    pub reason: Reason,
}

impl Plan {
    /// Returns whether the plan writes nothing.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.progress.is_none()
    }
}

/// Plans the slots of one service. Placed tasks are counted in `cluster`; `ids` returns a new ID with each call.
pub fn reconcile(
    input: Input<'_>,
    cluster: &mut Cluster,
    observations: &mut Observations,
    ids: &mut dyn FnMut() -> TaskId,
) -> Plan {
    match input.desired {
        Some(desired) => Reconciler::new(input, desired, cluster, observations, ids).run(),
        None => remove(input, cluster),
    }
}

/// Returns the number of tasks that a service should have, including the completed ones of a job.
pub fn desired_tasks(spec: &ServiceSpec, cluster: &Cluster) -> u64 {
    match spec.mode.kind() {
        ModeKind::Replicated { replicas } => replicas,
        ModeKind::ReplicatedJob { completions, .. } => completions,
        ModeKind::Global | ModeKind::GlobalJob => {
            let request = Request::new(ServiceId(0), &spec.task_template, &[]);
            let eligible = cluster.nodes.iter().filter(|(id, node)| {
                !node.failed && !node.is_drained() && request.covers(**id, node)
            });
            eligible.count() as u64
        }
    }
}

/// Returns the values for placeholders in the names of a task's volumes on the node `id`. The task's own ID is missing:
/// a volume named after it cannot exist before the task does.
pub fn task_context(
    service: ServiceId,
    spec: &ServiceSpec,
    slot: SlotName,
    id: NodeId,
    node: &Node,
) -> TaskContext {
    TaskContext {
        service_id: service.to_string(),
        service_name: spec.name.clone(),
        service_labels: spec.labels.clone(),
        node_id: id.to_string(),
        hostname: node.hostname.clone(),
        architecture: node.architecture.clone(),
        os: node.os.clone(),
        slot: slot.to_string(),
        ..TaskContext::default()
    }
}

/// Plans the removal of a service: its tasks are told to stop, and each slot is removed once its tasks are gone.
fn remove(input: Input<'_>, cluster: &Cluster) -> Plan {
    let mut plan = Plan {
        progress: input.progress.map(|_| None),
        ..Plan::default()
    };

    for (&name, slot) in input.slots {
        let mut next = slot.clone();
        for position in slot::current_positions(slot, 0) {
            plan.stopped
                .push(slot::stop(&mut next, position, None, Reason::Surplus));
        }
        slot::discard(&mut next, |task| runs_nowhere(task, &input, cluster));
        slot::trim_decisions(&mut next);

        if next.tasks.is_empty() {
            plan.slots.push((name, None));
        } else if next != *slot {
            plan.slots.push((name, Some(next)));
        }
    }
    plan
}

/// Returns the report of a task's node on the task, if any.
fn report_of<'a>(task: &SlotTask, input: &Input<'a>) -> Option<&'a TaskReport> {
    (input.report)(task.node?, task.id)
}

/// Returns the state that a task's node reports, if any.
fn reported_state(task: &SlotTask, input: &Input<'_>) -> Option<TaskState> {
    Some(report_of(task, input)?.state)
}

/// Returns whether the node of a task was found dead, left the cluster or was removed.
pub(crate) fn is_lost(task: &SlotTask, cluster: &Cluster) -> bool {
    task.node
        .is_some_and(|node| cluster.nodes.get(&node).is_none_or(|node| node.failed))
}

/// Returns whether a task has no container on any live node. A task without a report may just have been started, so it
/// does not count as gone.
fn runs_nowhere(task: &SlotTask, input: &Input<'_>, cluster: &Cluster) -> bool {
    task.node.is_none() || is_lost(task, cluster) || has_ended(task, input)
}

/// Returns whether a task is known to have ended.
fn has_ended(task: &SlotTask, input: &Input<'_>) -> bool {
    reported_state(task, input).is_some_and(TaskState::is_terminal)
        || task.last_seen.is_some_and(TaskState::is_terminal)
}

fn names_in_use(slots: &BTreeMap<SlotName, Slot>) -> BTreeSet<SlotName> {
    slots
        .iter()
        .filter(|(_, slot)| slot::is_live(slot))
        .map(|(&name, _)| name)
        .collect()
}

#[cfg(test)]
mod tests;
