//! Resolves a task's template for the driver: fills in identity, environment and labels.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use shoal_protocol::spec::device_request::{self, MissingDevice};
use shoal_protocol::spec::templates::{self, TaskContext};
use shoal_protocol::spec::{
    ContainerSpec, FileReference, Limits, Mount, NodeNetwork, PortConfig, PublishMode,
    STOP_GRACE_NANOS_DEFAULT, SpecError, TaskTemplate, Transport, validate,
};
use shoal_protocol::{Kind, ObjectId, TaskId};

use super::{Assignment, ContainerPlan, NodeIdentity, PlannedFile, PreStop, ServiceAnnotations};
use crate::network::overlay::Attachment;

/// Upper bound on the time that a task's connections get to close before its stop signal is sent.
pub const DRAIN_MAX: Duration = Duration::from_secs(5);

/// Time for which a task in a network keeps running after it was told to stop. Its node does not forward the
/// connections of its clients, and it takes some milliseconds until all nodes have updated their packet rules.
pub const PRE_STOP_DELAY: Duration = Duration::from_millis(100);

/// Label with the ID of the cluster.
pub const LABEL_CLUSTER: &str = "shoal.cluster.id";
/// Label of an engine's bridge, with the ID of the network that the bridge carries.
pub const LABEL_NETWORK: &str = "shoal.network.id";
/// Label with the ID of the node. It is also set as a driver option where a standalone container is attached to a
/// network.
pub const LABEL_NODE: &str = "shoal.node.id";
/// Label with the task's slot: the number of a replica or the ID of a node.
pub const LABEL_SLOT: &str = "shoal.task.slot";
/// Label with the task's networks and its addresses in them, as in `ID=10.0.1.2,ID=10.0.2.2`; missing if there are
/// none.
pub const LABEL_NETWORKS: &str = "shoal.task.networks";
/// Label with the ID of the service, as Docker sets it.
pub const LABEL_SERVICE: &str = "com.docker.swarm.service.id";
/// Label with the ID of the task, as Docker sets it.
pub const LABEL_TASK: &str = "com.docker.swarm.task.id";

/// Why a task cannot be resolved for the driver.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The template is invalid, is not supported by this version, or cannot be filled in on this node.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// A reference to a secret or config lacks a valid ID or target.
    #[error("malformed {} reference", .kind.name())]
    MalformedReference {
        /// What it refers to.
        kind: Kind,
    },
    /// The node no longer has a device that the task asks for.
    #[error(transparent)]
    Device(#[from] MissingDevice),
    /// The assignment has no template.
    #[error("failed to read the task's template")]
    NoTemplate,
    /// The assignment lacks the service's name and labels, for this reason.
    #[error("{0}")]
    NoService(String),
    /// The assignment lacks the task's network addresses, for this reason.
    #[error("{0}")]
    NoAddresses(String),
}

/// Parses the value of [`LABEL_NETWORKS`].
pub fn networks(label: &str) -> BTreeMap<ObjectId, Ipv4Addr> {
    let pairs = label.split(',').filter_map(|pair| pair.split_once('='));
    pairs
        .filter_map(|(network, address)| Some((network.parse().ok()?, address.parse().ok()?)))
        .collect()
}

/// Grace period that is assumed for a container whose template is unknown, because its task is no longer in any slot.
pub const STOP_GRACE_UNKNOWN: Duration = Duration::from_secs(300);

/// Returns the grace period of a template: the time between the stop signal and SIGKILL.
pub fn stop_grace(template: &TaskTemplate) -> Duration {
    Duration::from_nanos(
        template
            .container_spec
            .stop_grace_period
            .unwrap_or(STOP_GRACE_NANOS_DEFAULT),
    )
}

/// Returns the steps before the stop signal of a task while other tasks of its service serve. Open connections get time
/// to finish, since many servers drop requests when they get the signal. That time is bounded, so that long-lived
/// connections cannot delay an update. `in_network` is a process of the container if that is in a network.
pub fn pre_stop(ports: &[PortConfig], in_network: Option<u32>, grace: Duration) -> PreStop {
    let has_connections = in_network.is_some()
        || ports.iter().any(|port| {
            port.publish_mode == PublishMode::Ingress && port.protocol == Transport::Tcp
        });
    let drain = if has_connections {
        grace.min(DRAIN_MAX)
    } else {
        Duration::ZERO
    };
    let delay = if in_network.is_some() {
        PRE_STOP_DELAY
    } else {
        Duration::ZERO
    };

    PreStop {
        delay,
        drain,
        pid: in_network,
    }
}

/// Resolves a task for the driver. Returns an error if a template cannot be filled in on this node, or if the service
/// or the task's network addresses are not known.
pub fn container_plan(
    task: TaskId,
    wanted: &Assignment,
    template: &TaskTemplate,
    node: &NodeIdentity,
) -> Result<ContainerPlan, PlanError> {
    let service = wanted
        .annotations
        .as_ref()
        .map_err(|reason| PlanError::NoService(reason.clone()))?;
    let attachments = wanted.attachments.clone().map_err(PlanError::NoAddresses)?;

    let context = context(task, wanted, service, node);
    let name = context.task_name.clone();
    let spec = templates::expand(&template.container_spec, &context)?;

    let mut env = spec.env.clone();
    env.extend(wanted.generic.variables());
    env.extend(identity_variables(task, wanted, service, node));

    let mut labels = spec.labels.clone();
    if !attachments.is_empty() {
        labels.insert(LABEL_NETWORKS.to_owned(), networks_label(&attachments));
    }
    for (key, value) in identity_labels(task, &name, wanted, service, node) {
        labels.insert(key.to_owned(), value);
    }

    Ok(ContainerPlan {
        task,
        service: wanted.service,
        service_name: service.name.clone(),
        slot: wanted.slot,
        node: node.id,
        name,
        stop_grace: stop_grace(template),
        stable_hostname: may_be_named_by_slot(template).then(|| service.stable_hostname.clone()),
        cdi_devices: device_request::resolve(
            &spec.device_requests,
            &node.devices,
            &wanted.generic,
        )?,
        // Invalid references were already refused by [`read`].
        files: spec
            .files()
            .filter_map(|reference| file(reference).ok())
            .collect(),
        spec: ContainerSpec {
            env,
            labels,
            mounts: spec.mounts.iter().map(Mount::cleaned).collect(),
            ..spec
        },
        network: template.node_network(),
        log_driver: template.log_driver.clone(),
        limits: Limits::clone(&template.resources.limits),
        host_ports: wanted
            .ports
            .iter()
            .filter(|port| port.publish_mode == PublishMode::Host)
            .cloned()
            .collect(),
        context,
        is_isolated: !attachments.is_empty()
            && attachments.iter().all(|attachment| attachment.is_internal)
            && wanted.ports.is_empty(),
        attachments,
    })
}

/// Returns false if a task has a host name of its own or its machine's, or may look its container up by that name.
fn may_be_named_by_slot(template: &TaskTemplate) -> bool {
    let container = &template.container_spec;
    let mut sources = container.mounts.iter().map(|mount| &mount.source);
    let mounts_api =
        sources.any(|source| source.ends_with("/docker.sock") || source.ends_with("/shoal.sock"));
    container.hostname.is_empty() && template.node_network() != NodeNetwork::Host && !mounts_api
}

/// Returns the environment variables that identify a task, its service and its node.
fn identity_variables(
    task: TaskId,
    wanted: &Assignment,
    service: &ServiceAnnotations,
    node: &NodeIdentity,
) -> [String; 5] {
    [
        format!("SHOAL_NODE_ID={}", node.id),
        format!("SHOAL_NODE_HOSTNAME={}", node.hostname),
        format!("SHOAL_SERVICE_NAME={}", service.name),
        format!("SHOAL_TASK_ID={task}"),
        format!("SHOAL_TASK_SLOT={}", wanted.slot),
    ]
}

/// Returns the container labels that identify a task called `name`, its service, its node and its cluster.
fn identity_labels(
    task: TaskId,
    name: &str,
    wanted: &Assignment,
    service: &ServiceAnnotations,
    node: &NodeIdentity,
) -> [(&'static str, String); 9] {
    [
        (LABEL_CLUSTER, node.cluster.to_string()),
        (LABEL_NODE, node.id.to_string()),
        (LABEL_SLOT, wanted.slot.to_string()),
        ("com.docker.swarm.node.id", node.id.to_string()),
        (LABEL_SERVICE, wanted.service.to_string()),
        ("com.docker.swarm.service.name", service.name.clone()),
        ("com.docker.swarm.task", String::new()),
        (LABEL_TASK, task.to_string()),
        ("com.docker.swarm.task.name", name.to_owned()),
    ]
}

/// Returns the value of [`LABEL_NETWORKS`].
fn networks_label(attachments: &[Attachment]) -> String {
    let networks: Vec<String> = attachments
        .iter()
        .map(|attachment| format!("{}={}", attachment.network, attachment.address))
        .collect();
    networks.join(",")
}

/// Returns the values for the placeholders in a task's templates.
pub fn context(
    task: TaskId,
    wanted: &Assignment,
    service: &ServiceAnnotations,
    node: &NodeIdentity,
) -> TaskContext {
    TaskContext {
        service_id: wanted.service.to_string(),
        service_name: service.name.clone(),
        service_labels: service.labels.clone(),
        node_id: node.id.to_string(),
        hostname: node.hostname.clone(),
        architecture: node.architecture.clone(),
        os: node.os.clone(),
        task_id: task.to_string(),
        task_name: format!("{}.{}.{task}", service.name, wanted.slot),
        slot: wanted.slot.to_string(),
    }
}

/// Parses a stored template. The error names what this version does not support.
pub fn read(json: &str) -> Result<TaskTemplate, PlanError> {
    let template = validate::read_template(json)?;
    for reference in template.container_spec.files() {
        file(reference)?;
    }
    Ok(template)
}

/// Resolves the reference to a secret or config.
fn file(reference: FileReference<'_>) -> Result<PlannedFile, PlanError> {
    let FileReference {
        kind,
        id,
        name,
        file,
    } = reference;

    let file = file.ok_or(PlanError::MalformedReference { kind })?;
    let (uid, gid, mode) = file.owner_and_mode()?;
    let (Ok(id), Some(path)) = (id.parse(), reference.path()) else {
        return Err(PlanError::MalformedReference { kind });
    };

    Ok(PlannedFile {
        kind,
        id,
        name: name.to_owned(),
        target: file.name.clone(),
        path,
        uid,
        gid,
        mode,
    })
}
