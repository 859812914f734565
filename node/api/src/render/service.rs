//! Services in the format of Docker's API.

use shoal_protocol::WallTime;
use shoal_protocol::docker_api::{
    Endpoint, JobStatus, Restarts, ScheduleStatus, Service, ServiceStatus, UpdateStatus, Version,
};
use shoal_protocol::spec::{EndpointSpec, ModeKind, ServiceSpec};
use shoal_protocol::value::{Progress, Runs, UpdateState};

use super::{iteration, string_or_empty};
use crate::snapshot::ServiceView;

/// Optional parts of a rendered service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Extras {
    /// `status=true`: adds the task counts.
    pub status: bool,
    /// `insertDefaults=true`: adds the settings that the user left out, with their defaults.
    pub defaults: bool,
    /// `resolvedImages=true`: adds the images that tags were resolved to.
    pub(crate) resolved_images: bool,
}

/// Renders a service with the requested extras.
pub(crate) fn service(view: &ServiceView, extras: Extras) -> Service {
    let object = &view.object;
    let spec = if extras.defaults {
        view.spec.with_defaults()
    } else {
        shown_spec(&view.spec, extras)
    };
    let previous = object
        .previous_spec
        .as_deref()
        .and_then(|spec| ServiceSpec::read(spec).ok());

    let update_status = match &view.unreadable {
        Some(reason) => Some(unreadable(reason)),
        None => object
            .shown_progress(view.progress.as_ref())
            .map(update_status),
    };

    Service {
        id: view.id.to_string(),
        version: Version {
            index: object.index,
        },
        created_at: object.created.to_string(),
        updated_at: object.updated.to_string(),
        spec,
        previous_spec: previous.map(|spec| shown_spec(&spec, extras)),
        endpoint: endpoint(view),
        update_status,
        service_status: extras.status.then(|| service_status(view)),
        job_status: view.spec.mode.is_job().then(|| job_status(view)),
        restarts: view.restarts.as_ref().map(|restarts| Restarts {
            count: restarts.count,
            last_at: restarts.last.to_string(),
            last_cause: restarts.cause.clone(),
        }),
    }
}

/// Returns a spec as clients see it, with its resolved images if they were requested.
fn shown_spec(spec: &ServiceSpec, extras: Extras) -> ServiceSpec {
    let mut shown = spec.as_shown();
    if extras.resolved_images {
        shown
            .task_template
            .container_spec
            .resolved_images
            .clone_from(&spec.task_template.container_spec.resolved_images);
    }
    shown
}

fn service_status(view: &ServiceView) -> ServiceStatus {
    // For a job, this is the number of tasks that may run at once, regardless of the remaining work.
    let desired_tasks = match view.spec.mode.kind() {
        ModeKind::ReplicatedJob { .. } if view.object.is_idle() => 0,
        ModeKind::ReplicatedJob {
            completions,
            concurrent,
        } => concurrent.min(completions),
        ModeKind::Replicated { .. } | ModeKind::Global | ModeKind::GlobalJob => view.counts.desired,
    };

    ServiceStatus {
        running_tasks: view.counts.running,
        desired_tasks,
        completed_tasks: view.counts.completed,
    }
}

/// Renders the last run of a job. For a job without a schedule, that run started with its last change.
fn job_status(ServiceView { object, spec, .. }: &ServiceView) -> JobStatus {
    let runs = object.runs.as_ref();
    let last_run = runs.and_then(|runs| runs.last).map(|run| run.time);

    JobStatus {
        job_iteration: Version {
            index: iteration(object.run_index()),
        },
        last_execution: last_run.unwrap_or(object.updated).to_string(),
        schedule: runs.map(|runs| schedule_status(runs, spec)),
    }
}

fn schedule_status(runs: &Runs, spec: &ServiceSpec) -> ScheduleStatus {
    let next_run = if spec.mode.kind().is_suspended() {
        None
    } else {
        runs.next
    };
    let failure = runs.last_failure.as_ref();

    ScheduleStatus {
        running: runs.active().is_some(),
        failing: runs.is_failing,
        last_run: string_or_empty(runs.last.map(|run| run.time)),
        next_run: string_or_empty(next_run),
        last_success: string_or_empty(runs.last_success),
        last_failure: string_or_empty(failure.map(|failure| failure.time)),
        error: string_or_empty(failure.map(|failure| &failure.reason)),
        failed_task: string_or_empty(failure.and_then(|failure| failure.task)),
        skipped: runs.skipped,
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
            "this node cannot read the service's record: {reason}; its tasks keep running unchanged; upgrade shoald \
             or remove the service"
        ),
    }
}
