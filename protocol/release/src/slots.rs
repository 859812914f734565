//! Summarises the tasks of a service by slot. Verdicts and progress displays count from the same summary.

use std::collections::BTreeMap;

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Blocker, ServiceState, TaskSummary};
use shoal_protocol::spec::{ModeKind, RestartCondition};

use crate::intent::Intent;

/// The observed services by name.
pub(crate) type Services<'a> = BTreeMap<&'a str, &'a ServiceState>;

/// Identifies a slot: by its number, or for a global service by its node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlotKey {
    /// The number of a replica or of a job's part.
    Number(u32),
    /// The ID of a node.
    Node(String),
}

impl SlotKey {
    /// Returns the slot of a task.
    pub fn of(task: &TaskSummary) -> Self {
        match task.slot {
            Some(number) => Self::Number(number),
            None => Self::Node(task.node_id.clone()),
        }
    }
}

/// The slots of a service.
#[derive(Debug)]
pub struct Slots<'a> {
    /// The task that represents each slot. A slot that is between two tasks has none.
    pub tasks: BTreeMap<SlotKey, &'a TaskSummary>,
    /// Number of slots that have to run or to complete.
    pub total: u64,
}

impl<'a> Slots<'a> {
    /// Summarises the tasks that count for a change with this intent.
    pub fn of(service: &'a ServiceState, intent: Intent) -> Self {
        let counted = service
            .tasks
            .iter()
            .filter(|task| task.is_up_to_date || intent == Intent::WhilePaused);

        // A task that should run goes before a past one, and of two such the more advanced one.
        let mut tasks: BTreeMap<SlotKey, &TaskSummary> = BTreeMap::new();
        for task in counted {
            let best = tasks.entry(SlotKey::of(task)).or_insert(task);
            if rank(service, task) > rank(service, best) {
                *best = task;
            }
        }
        tasks.retain(|_, task| task.is_wanted() || is_last(service, task));

        let total = match service.spec.mode.kind() {
            ModeKind::Replicated { replicas } => replicas,
            ModeKind::ReplicatedJob { completions, .. } => completions,
            ModeKind::Global | ModeKind::GlobalJob => global_total(service, &mut tasks),
        };
        Self { tasks, total }
    }

    /// Returns the number of slots whose task meets a condition.
    pub fn count(&self, condition: impl Fn(&TaskSummary) -> bool) -> u64 {
        self.tasks.values().filter(|task| condition(task)).count() as u64
    }

    /// Returns true if the task of each slot meets a condition.
    pub fn all(&self, condition: impl Fn(&TaskSummary) -> bool) -> bool {
        self.count(condition) >= self.total
    }
}

fn rank(service: &ServiceState, task: &TaskSummary) -> (bool, bool, Option<TaskState>) {
    // The work of a job's slot counts whichever task has done it.
    let has_done_job = service.spec.mode.is_job() && task.state == TaskState::Complete;
    let is_active = task.is_wanted() && task.state <= TaskState::Running;
    (
        has_done_job,
        task.is_wanted(),
        is_active.then_some(task.state),
    )
}

/// Returns the number of slots of a global service. Those of lost nodes are left out, since no other node replaces
/// their tasks. A job still has to run there.
fn global_total(service: &ServiceState, tasks: &mut BTreeMap<SlotKey, &TaskSummary>) -> u64 {
    let counts = |task: &TaskSummary| {
        service.spec.mode.is_job()
            || service.spec.is_migration()
            || task.state != TaskState::Orphaned
    };
    tasks.retain(|_, task| counts(task));

    let mut keys = Vec::from_iter(tasks.keys().cloned());
    let wanted = service
        .tasks
        .iter()
        .filter(|task| task.is_wanted() && counts(task));
    keys.extend(wanted.map(SlotKey::of));
    keys.sort();
    keys.dedup();
    keys.len() as u64
}

/// Returns true if a past task has ended on its own, and its restart policy does not guarantee a successor.
fn is_last(service: &ServiceState, task: &TaskSummary) -> bool {
    let policy = &service.spec.task_template.restart_policy;
    let is_job = service.spec.mode.is_job();
    let has_limit = is_job || policy.condition == RestartCondition::None || policy.max_attempts > 0;

    task.desired == TaskState::Shutdown
        && match task.state {
            TaskState::Complete => has_limit || service.spec.may_complete(),
            TaskState::Failed => has_limit,
            _ => false,
        }
}

/// Returns true if a task is known to run and to be healthy now.
pub fn is_running(task: &TaskSummary) -> bool {
    task.is_wanted()
        && task.state == TaskState::Running
        && task.blocker != Some(Blocker::StaleReport)
}

/// Returns true if a task has exited with 0, and is not restarted.
pub fn is_done(task: &TaskSummary) -> bool {
    !task.is_wanted() && task.state == TaskState::Complete
}

/// Returns true if a task has failed, and is not restarted.
pub fn is_given_up(task: &TaskSummary) -> bool {
    !task.is_wanted() && task.state == TaskState::Failed
}
