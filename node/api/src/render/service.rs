//! Services in the format of Docker's API.

use shoal_control::schedule::is_suspended;
use shoal_protocol::WallTime;
use shoal_protocol::docker_api::{
    Endpoint, JobStatus, ScheduleStatus, Service, ServiceStatus, UpdateStatus, Version,
};
use shoal_protocol::spec::{EndpointSpec, ModeKind, ServiceSpec};
use shoal_protocol::value::{Progress, UpdateState};

use super::iteration;
use crate::snapshot::ServiceView;

/// Optional parts of a rendered service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Extras {
    /// `status=true`: adds the numbers of tasks.
    pub status: bool,
    /// `insertDefaults=true`: adds the settings that the user left out, with their defaults.
    pub defaults: bool,
    /// `resolvedImages=true`: adds the images that tags were resolved to.
    pub(crate) resolved_images: bool,
}

/// Renders a service with the requested extras.
pub(crate) fn service(view: &ServiceView, extras: Extras) -> Service {
    let object = &view.object;
    let is_job = view.spec.mode.is_job();
    let previous = object
        .previous_spec
        .as_deref()
        .and_then(|spec| ServiceSpec::read(spec).ok());
    // The state of an earlier spec's update does not apply to the current spec.
    let progress = object.progress_of_update(view.progress.as_ref());
    let show = |spec: &ServiceSpec| {
        let mut shown = spec.as_shown();
        if extras.resolved_images {
            shown
                .task_template
                .container_spec
                .resolved_images
                .clone_from(&spec.task_template.container_spec.resolved_images);
        }
        shown
    };
    Service {
        id: view.id.to_string(),
        version: Version {
            index: object.index,
        },
        created_at: object.created.to_string(),
        updated_at: object.updated.to_string(),
        spec: if extras.defaults {
            view.spec.with_defaults()
        } else {
            show(&view.spec)
        },
        previous_spec: previous.as_ref().map(show),
        endpoint: endpoint(view),
        update_status: view
            .unreadable
            .as_deref()
            .map(unreadable)
            .or_else(|| progress.map(update_status)),
        service_status: extras.status.then_some(ServiceStatus {
            running_tasks: view.counts.running,
            // For a job, this is the number of tasks that may run at once, regardless of the remaining work.
            desired_tasks: match view.spec.mode.kind() {
                ModeKind::ReplicatedJob { .. } if object.is_idle() => 0,
                ModeKind::ReplicatedJob {
                    completions,
                    concurrent,
                } => concurrent.min(completions),
                ModeKind::Replicated { .. } | ModeKind::Global | ModeKind::GlobalJob => {
                    view.counts.desired
                }
            },
            completed_tasks: view.counts.completed,
        }),
        job_status: is_job.then(|| job_status(view)),
    }
}

/// Returns the last run of a job. Unless it has a schedule, that began with its last change.
fn job_status(ServiceView { object, spec, .. }: &ServiceView) -> JobStatus {
    let last_run = object
        .runs
        .as_ref()
        .and_then(|runs| runs.last)
        .map(|run| run.time);
    let show = |time: Option<WallTime>| time.map_or_else(String::new, |time| time.to_string());
    let schedule = object.runs.as_ref().map(|runs| {
        let failure = runs.last_failure.as_ref();
        ScheduleStatus {
            running: runs.active().is_some(),
            failing: runs.is_failing,
            last_run: show(last_run),
            next_run: show(runs.next.filter(|_| !is_suspended(spec.mode.kind()))),
            last_success: show(runs.last_success),
            last_failure: show(failure.map(|failure| failure.time)),
            error: failure.map_or_else(String::new, |failure| failure.reason.clone()),
            failed_task: failure
                .and_then(|failure| failure.task)
                .map_or_else(String::new, |task| task.to_string()),
            skipped: runs.skipped,
        }
    });
    JobStatus {
        job_iteration: Version {
            index: iteration(object.run_index()),
        },
        last_execution: last_run.unwrap_or(object.updated).to_string(),
        schedule,
    }
}

fn endpoint(view: &ServiceView) -> Endpoint {
    let has_endpoint = !view.object.ports.is_empty() || !view.spec.networks().is_empty();
    let spec = has_endpoint.then(|| EndpointSpec::clone(&view.spec.endpoint_spec));
    Endpoint {
        spec,
        ports: view.object.ports.clone(),
        virtual_ips: view.addresses.clone(),
    }
}

fn update_status(progress: &Progress) -> UpdateStatus {
    UpdateStatus {
        state: progress.state,
        started_at: progress.started.to_string(),
        completed_at: progress.completed.map(|moment| moment.to_string()),
        message: progress.message.clone(),
    }
}

/// Reports an unreadable record as a paused update, because users look at the update status first.
fn unreadable(reason: &str) -> UpdateStatus {
    UpdateStatus {
        state: UpdateState::Paused,
        started_at: WallTime(0).to_string(),
        completed_at: None,
        message: format!(
            "this node cannot read the service's record: {reason}; its tasks keep running unchanged: update shoald, or remove the service"
        ),
    }
}
