//! The inputs of the agent: the identity of its node, and the tasks that are assigned to the node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::data::Sharing;
use shoal_protocol::spec::{GenericResources, PortConfig, TaskTemplate};
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{ClusterId, NodeId, ServiceId, TaskState};

use super::admission::Capacity;
use crate::network::overlay::Attachment;

/// The identity and the capacity of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIdentity {
    /// ID of the node.
    pub id: NodeId,
    /// Host name of the node.
    pub hostname: String,
    /// Operating system, such as `linux`.
    pub os: String,
    /// CPU architecture, such as `x86_64`.
    pub architecture: String,
    /// ID of the node's cluster.
    pub cluster: ClusterId,
    /// Resources that the node offers to tasks.
    pub capacity: Capacity,
    /// The CDI devices that the node offers.
    pub devices: BTreeSet<String>,
}

impl NodeIdentity {
    /// Returns the identity of a node from its status.
    pub fn new(id: NodeId, cluster: ClusterId, status: &NodeStatus) -> Self {
        let NodeStatus {
            hostname,
            os,
            architecture,
            devices,
            ..
        } = status.clone();
        Self {
            id,
            hostname,
            os,
            architecture,
            cluster,
            capacity: Capacity::from_status(status),
            devices,
        }
    }
}

/// The parts of a service's record that its tasks need. Source: SwarmKit, `Task.ServiceAnnotations`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceAnnotations {
    /// Name of the service.
    pub name: String,
    /// Labels of the service, which templates may use.
    pub labels: BTreeMap<String, String>,
    /// The ports of the task that routes forward to.
    pub routed_ports: BTreeSet<u16>,
    /// The ports on which a task without routes is expected to listen.
    pub expected_ports: super::readiness::ExpectedPorts,
    /// The storage that several tasks of the service may write to concurrently.
    pub sharing: Sharing,
    /// The host name of the task if it keeps data.
    pub stable_hostname: String,
}

/// A task that a slot places on this node.
#[derive(Debug, Clone, PartialEq)]
pub struct Assignment {
    /// ID of the task's service.
    pub service: ServiceId,
    /// Slot that the task belongs to.
    pub slot: SlotName,
    /// Desired state: ready, running, shutdown or remove.
    pub desired: TaskState,
    /// Template that the task runs, or the reason why it cannot be read.
    pub template: Result<Arc<TaskTemplate>, String>,
    /// Name and labels of the service, or the reason why they are unknown: the service's record may arrive after the
    /// slot.
    pub annotations: Result<ServiceAnnotations, String>,
    /// Attachments to networks of the cluster, or the reason why the task has to wait for them.
    pub attachments: Result<Vec<Attachment>, String>,
    /// Published ports of the service.
    pub ports: Vec<PortConfig>,
    /// Generic resources of this node that the task was given.
    pub generic: GenericResources,
    /// True if the slot was written under an older epoch than the highest known one, if this node has not reached a
    /// manager since it started, or if the task's template has not arrived yet. No task is started because of such a
    /// slot. Running tasks are kept, and tasks that should stop do so, since no later writer reverts that.
    pub fenced: bool,
}
