//! Gathers the facts by which a release judges a service. Each comes from the function that the reconciler or the
//! endpoints use, so a client has nothing to guess.

use std::collections::BTreeSet;

use shoal_balancer::Role;
use shoal_protocol::docker_api::{Blocker, ServiceState, TaskSummary};
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::SlotTask;
use shoal_protocol::{NodeId, ServiceId, TaskId, TaskState};

use super::orchestrator::{Desired, effective};
use crate::membership::view::Health;
use crate::network::endpoints::{self, Readiness};
use crate::network::guard::{self, Traits};
use crate::state::store::Store;

/// One node's view of the cluster.
pub(crate) struct View<'a> {
    pub(crate) store: &'a Store,
    pub(crate) health: &'a dyn Fn(NodeId) -> Health,
    /// Returns true if the reports of a node show what its tasks do now.
    pub(crate) is_current: &'a dyn Fn(NodeId) -> bool,
}

impl View<'_> {
    /// Returns the state of a service; `None` if it does not exist, or its record cannot be read.
    pub(crate) fn service(&self, id: ServiceId) -> Option<ServiceState> {
        let store = self.store;
        let (object, spec) = (store.service(id)?, store.service_spec(id)?);
        // Without the progress, this is the written version even while its update is paused.
        let desired = Desired::parse(object, None).ok()?;

        let serving: BTreeSet<TaskId> = endpoints::of_service(id, store, &self.health)
            .iter()
            .filter(|endpoint| {
                endpoint.role == Role::Serving && endpoint.readiness == Readiness::Healthy
            })
            .map(|endpoint| endpoint.task.id)
            .collect();

        let mut tasks = Vec::new();
        for (name, slot) in store.slots(id) {
            for task in &slot.tasks {
                let is_up_to_date = if spec.mode.is_job() {
                    task.index == desired.index
                } else {
                    desired.is_updated(task) || desired.matches(&store.with_template(id, task))
                };
                tasks.push(TaskSummary {
                    is_up_to_date,
                    is_serving: serving.contains(&task.id),
                    ..self.task(name, task)
                });
            }
        }

        let progress = object.shown_progress(store.progress(id));
        let previous = object.previous_spec.as_deref();
        let traits = Traits::stored(id, spec, store);
        Some(ServiceState {
            id: id.to_string(),
            index: object.index,
            spec: spec.as_shown(),
            resolved_images: spec.task_template.container_spec.resolved_images.clone(),
            previous_spec: previous.and_then(|json| ServiceSpec::read(json).ok()),
            update: progress.map(|progress| progress.state),
            message: progress.map_or_else(String::new, |progress| progress.message.clone()),
            is_guarded: guard::is_guarding(id, store),
            has_data: !spec.suits_default_guard() || traits.storage.has_image_volumes,
            is_worker: traits.is_worker,
            is_scheduled: object.runs.is_some(),
            tasks,
        })
    }

    fn task(&self, slot: SlotName, task: &SlotTask) -> TaskSummary {
        let report = task.node.and_then(|node| self.store.report(node, task.id));
        let is_lost = task
            .node
            .is_some_and(|node| !self.store.is_listed(node) || (self.health)(node).is_gone());
        let view = effective(task, report, is_lost);

        let mut summary = TaskSummary {
            id: task.id.to_string(),
            slot: match slot {
                SlotName::Replica(number) => Some(number),
                SlotName::Node(_) => None,
            },
            node_id: task.node.map(|node| node.to_string()).unwrap_or_default(),
            state: view.state,
            desired: task.desired,
            is_interrupted: report.is_some_and(|report| report.is_interrupted),
            ports: report
                .and_then(|report| Some(report.startup.as_ref()?.ports.clone()))
                .unwrap_or_default(),
            ..TaskSummary::default()
        };
        summary.set_status(&view.message, &view.error);

        let is_stale = task.node.is_some_and(|node| !(self.is_current)(node));
        if is_stale && view.state <= TaskState::Running {
            summary.blocker = Some(Blocker::StaleReport);
        }
        summary
    }
}
