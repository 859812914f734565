//! Reads the facts by which services are judged.
//!
//! A daemon before 0.7 does not state them. They are then taken from Docker's objects, as far as those show them.

use std::cell::Cell;
use std::cmp::Reverse;

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{
    KnownVolume, Service, ServiceState, ServiceStates, Task, TaskSummary, UpdateMessage,
};
use shoal_protocol::spec::LABEL_STACK;
use shoal_protocol::spec::image_volumes::keeper;
use shoal_protocol::value::UpdateState;

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::filter::{Filter, query};

/// The services to observe.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// Those of the stack with this name.
    Stack(&'a str),
    /// The one with this ID.
    Service(&'a str),
}

/// Reads the state of some services, as often as needed.
pub(crate) struct Observer<'a> {
    client: &'a Client,
    scope: Scope<'a>,
    is_daemon_older: Cell<bool>,
}

impl<'a> Observer<'a> {
    pub(crate) fn new(client: &'a Client, scope: Scope<'a>) -> Self {
        Self {
            client,
            scope,
            is_daemon_older: Cell::new(false),
        }
    }

    /// Returns true if a read has shown that the daemon does not state the facts.
    pub(crate) fn is_daemon_older(&self) -> bool {
        self.is_daemon_older.get()
    }

    pub(crate) async fn read(&self) -> Result<ServiceStates, CliError> {
        if !self.is_daemon_older() {
            let parameter = match self.scope {
                Scope::Stack(name) => format!("stack={}", escape(name)),
                Scope::Service(id) => format!("service={}", escape(id)),
            };
            match self
                .client
                .get(&format!("/shoal/release/state?{parameter}"))
                .await
            {
                Err(error) if error.is_unknown_route() => self.is_daemon_older.set(true),
                response => return response,
            }
        }
        self.read_docker_objects().await
    }

    async fn read_docker_objects(&self) -> Result<ServiceStates, CliError> {
        let (of_services, of_tasks) = match self.scope {
            Scope::Stack(name) => {
                let label = Filter::new("label", &format!("{LABEL_STACK}={name}"));
                (label.clone(), label)
            }
            Scope::Service(id) => (Filter::new("id", id), Filter::new("service", id)),
        };
        let services: Vec<Service> = self
            .client
            .get(&format!(
                "/services?resolvedImages=true&{}",
                query(&[of_services])
            ))
            .await?;

        let mut tasks: Vec<(bool, Task)> = Vec::new();
        for is_up_to_date in [true, false] {
            let filters = [
                of_tasks.clone(),
                Filter::new("_up-to-date", &is_up_to_date.to_string()),
            ];
            let mut found: Vec<Task> = self
                .client
                .get(&format!("/tasks?{}", query(&filters)))
                .await?;
            // The service may have been written between the two requests.
            found.retain(|task| tasks.iter().all(|(_, known)| known.id != task.id));
            tasks.extend(found.into_iter().map(|task| (is_up_to_date, task)));
        }
        tasks.sort_by_key(|(_, task)| (task.slot, Reverse(task.created_at.clone())));

        let volumes: Vec<KnownVolume> = match self.client.get("/shoal/data").await {
            Err(error) if error.is_unknown_route() => Vec::new(),
            response => response?,
        };
        let services = services
            .into_iter()
            .map(|service| state(service, &tasks, &volumes));
        Ok(ServiceStates {
            has_quorum: true,
            services: services.collect(),
        })
    }
}

/// Returns the state of a service. `tasks` are those of all services, each with whether it is up to date.
fn state(service: Service, tasks: &[(bool, Task)], volumes: &[KnownVolume]) -> ServiceState {
    let run = service.job_status.as_ref().map(|job| job.job_iteration);
    let mut summaries = Vec::new();
    for (is_up_to_date, task) in tasks
        .iter()
        .filter(|(_, task)| task.service_id == service.id)
    {
        summaries.push(summary(
            task,
            if run.is_some() {
                task.job_iteration == run
            } else {
                *is_up_to_date
            },
        ));
    }

    let update = service.update_state();
    let is_scheduled = service.schedule().is_some();
    let message = service
        .update_status
        .map(|update| update.message)
        .unwrap_or_default();
    let is_watched = matches!(
        UpdateMessage::parse(&message),
        Some(UpdateMessage::InProgress { reason }) if reason.starts_with(UpdateMessage::WATCHING)
    );

    // The label does not show whether a guard has lapsed. One that has not keeps an old task beside the new ones.
    let has_reserve = summaries
        .iter()
        .any(|task| !task.is_up_to_date && task.is_serving);
    let is_guarded = service.spec.guard().is_some()
        && update == Some(UpdateState::Updating)
        && (has_reserve || is_watched);
    for task in summaries.iter_mut().filter(|task| task.is_up_to_date) {
        task.is_serving &= !is_guarded || is_watched;
    }

    let name = &service.spec.name;
    let has_image_volume = volumes
        .iter()
        .any(|volume| volume.mounted_by.contains(name) && keeper(&volume.name).is_some());
    ServiceState {
        id: service.id,
        index: service.version.index,
        update,
        message,
        is_guarded,
        has_data: has_image_volume || !service.spec.suits_default_guard(),
        is_worker: false,
        is_scheduled,
        tasks: summaries,
        spec: service.spec.as_shown(),
        resolved_images: service.spec.task_template.container_spec.resolved_images,
        previous_spec: service.previous_spec,
    }
}

/// Returns what a user who waits for a task wants to know: its error, or the progress of its image pull.
pub(crate) fn remark(task: &Task) -> String {
    summary(task, true).remark
}

/// Returns the state of a task from Docker's object.
fn summary(task: &Task, is_up_to_date: bool) -> TaskSummary {
    let state = task.status.state;
    let desired = match (task.desired_state, state) {
        // Docker shows the tasks of a job with this desired state, whether they have done their work or not.
        (TaskState::Complete, TaskState::Complete) => TaskState::Shutdown,
        (TaskState::Complete, _) => TaskState::Running,
        (desired, _) => desired,
    };

    let mut summary = TaskSummary {
        id: task.id.clone(),
        slot: task.slot,
        node_id: task.node_id.clone(),
        state,
        desired,
        is_up_to_date,
        is_serving: desired == TaskState::Running && state == TaskState::Running,
        ..TaskSummary::default()
    };
    summary.set_status(&task.status.message, &task.status.err);
    summary
}
