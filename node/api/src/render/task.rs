//! Tasks in the format of Docker's API.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{
    ContainerStatus, Driver, PortStatus, Task, TaskNetwork, TaskNetworkAttachment, TaskNetworkSpec,
    TaskStatus, Version,
};
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::{Maybe, PortConfig, PublishMode, TaskTemplate, validate};
use shoal_protocol::value::{SlotTask, TaskReport};

use super::{iteration, string_or_empty};
use crate::render;
use crate::snapshot::{ObjectView, TaskView};

/// Renders a task with its networks and status.
pub(crate) fn task(view: &TaskView) -> Task {
    with_template(view, template(view.task.template.json()))
}

/// Renders tasks as [`task`] does. The tasks of a service share a template, so each template is parsed once.
pub(crate) fn tasks<'a>(views: impl Iterator<Item = &'a TaskView>) -> Vec<Task> {
    let mut templates = BTreeMap::new();
    views
        .map(|view| {
            let json = view.task.template.json();
            let spec = templates.entry(json).or_insert_with(|| template(json));
            with_template(view, spec.clone())
        })
        .collect()
}

/// Returns the template as a task displays it. It was valid when it was accepted, but it is empty here if it has not
/// arrived yet, or if a newer version accepted it and this one cannot read it.
fn template(json: Option<&str>) -> TaskTemplate {
    let mut template = json
        .and_then(|json| validate::read_template(json).ok())
        .unwrap_or_default();
    template.container_spec.resolved_images.clear();
    TaskTemplate {
        runtime: Maybe::from(*template.runtime),
        ..template
    }
}

fn with_template(view: &TaskView, spec: TaskTemplate) -> Task {
    let state = view.state();
    let task = &view.task;
    let report = view.report.as_ref();
    let since = view.since().max(task.created).to_string();
    let (message, error) = message_and_error(view, state);
    let ports = if state == TaskState::Running {
        host_ports(task)
    } else {
        Vec::new()
    };

    Task {
        id: task.id.to_string(),
        version: Version { index: task.index },
        created_at: task.created.to_string(),
        updated_at: since.clone(),
        labels: BTreeMap::new(),
        spec,
        service_id: view.service.to_string(),
        slot: match view.slot {
            SlotName::Replica(number) => Some(number),
            SlotName::Node(_) => None,
        },
        node_id: string_or_empty(task.node),
        node_hostname: view.hostname.clone(),
        status: TaskStatus {
            timestamp: since,
            state,
            message,
            err: error,
            container_status: report.and_then(container_status),
            port_status: PortStatus { ports },
        },
        desired_state: view.desired(),
        provisional: view.is_provisional,
        reason: view.reason.clone(),
        job_iteration: view.is_job.then(|| Version {
            index: iteration(task.index),
        }),
        networks_attachments: view
            .networks
            .iter()
            .map(|(network, address)| network_attachment(network, *address))
            .collect(),
        generic_resources: task.generic.list(),
        assigned_generic_resources: task.generic.list(),
    }
}

fn host_ports(task: &SlotTask) -> Vec<PortConfig> {
    task.ports
        .iter()
        .filter(|port| port.publish_mode == PublishMode::Host)
        .cloned()
        .collect()
}

fn network_attachment(view: &ObjectView, address: Ipv4Addr) -> TaskNetworkAttachment {
    let network = render::network(view);
    let mut addresses = vec![render::with_prefix(address, &network)];
    addresses.extend(render::ipv6_with_prefix(address, &network));
    let driver_configuration = Driver {
        name: network.driver,
    };

    TaskNetworkAttachment {
        network: TaskNetwork {
            id: network.id,
            version: Version {
                index: view.head.index,
            },
            created_at: network.created,
            updated_at: view.head.updated.to_string(),
            spec: TaskNetworkSpec {
                name: network.name,
                labels: network.labels,
                driver_configuration,
                scope: network.scope,
            },
        },
        addresses,
    }
}

/// Returns the container status. From `starting` on it is present even without a container, because clients do not
/// check for null. Source: SwarmKit, `exec.Do`.
fn container_status(report: &TaskReport) -> Option<ContainerStatus> {
    if report.container_id.is_empty() && report.state < TaskState::Starting {
        return None;
    }
    Some(ContainerStatus {
        container_id: report.container_id.clone(),
        pid: report.pid,
        exit_code: report.exit_code.unwrap_or(0),
    })
}

/// Returns a task's message and error as its node reported them, falling back to the scheduler's note.
pub(crate) fn message_and_error(view: &TaskView, state: TaskState) -> (String, String) {
    let note = &view.task.note;
    match (&view.report, state) {
        (_, TaskState::Orphaned) => {
            let error = if note.is_empty() {
                "the node is down".to_owned()
            } else {
                note.clone()
            };
            ("node is gone".to_owned(), error)
        }
        // A node that rejoins knows only that the container is gone. The manager knows why the task was replaced.
        (Some(report), _)
            if state.is_terminal()
                && view.task.desired > TaskState::Running
                && !note.is_empty() =>
        {
            (report.message.clone(), note.clone())
        }
        (Some(report), _) if !report.error.is_empty() => {
            (report.message.clone(), report.error.clone())
        }
        // For a task that is being stopped, the note gives the reason. It is shown only once the task has terminated.
        (Some(report), _) if state.is_terminal() || view.task.desired <= TaskState::Running => {
            (report.message.clone(), note.clone())
        }
        (Some(report), _) => (report.message.clone(), String::new()),
        (None, TaskState::Pending) => ("pending task scheduling".to_owned(), note.clone()),
        (None, _) => (String::new(), note.clone()),
    }
}
