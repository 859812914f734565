//! The migrations that run when a release begins. Nothing may replace or remove them halfway.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{ServiceState, TaskSummary};

use crate::plan::Plan;
use crate::slots::Services;

/// The identifiers of their tasks. Later tasks do not count, or a migration that keeps failing could never be replaced.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Migrations(BTreeSet<String>);

impl Migrations {
    pub(crate) fn find(plan: &Plan, services: &Services<'_>) -> Self {
        let mut tasks = BTreeSet::new();
        for (name, service) in services {
            // A migration that Docker's client has deployed has no label.
            let is_planned = plan.step(name).is_some_and(|step| step.is_migration);
            if service.spec.is_migration() || is_planned && !service.is_scheduled {
                tasks.extend(active_tasks(service).map(|task| task.id.clone()));
            }
        }
        Self(tasks)
    }

    /// Returns true if a service is one of these migrations, and has not ended.
    pub(crate) fn is_running(&self, service: &ServiceState) -> bool {
        active_tasks(service).any(|task| self.0.contains(&task.id))
    }
}

/// Returns the tasks whose process runs, or may start at any moment.
fn active_tasks(service: &ServiceState) -> impl Iterator<Item = &TaskSummary> {
    let tasks = service.tasks.iter();
    tasks.filter(|task| {
        task.is_wanted() && (TaskState::Assigned..=TaskState::Running).contains(&task.state)
    })
}
