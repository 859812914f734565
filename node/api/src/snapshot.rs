//! Snapshots: the parts of the replicated state that a request needs, copied in one pass on the event loop and rendered
//! outside it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::Serialize;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::VirtualIp;
use shoal_protocol::object::network::INGRESS;
use shoal_protocol::object::{Kind, ObjectHead};
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::validate::read_template;
use shoal_protocol::spec::{NodeSpec, ServiceSpec};
use shoal_protocol::status::{Problem, UnderReplicatedService};
use shoal_protocol::value::{
    ClusterObject, NodeObject, NodeStatus, Progress, Restarts, Runs, ServiceObject, SlotTask,
    TaskReport,
};
use shoal_protocol::{Level, NodeId, ObjectId, ServiceId, TaskState, WallTime};

pub mod source;
pub mod status;

/// Selects the objects of one kind that a request needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Selector {
    /// Selects no object.
    #[default]
    None,
    /// Selects all objects.
    All,
    /// Selects the objects that match these names: full identifiers, full names or prefixes of identifiers.
    Named(Vec<String>),
}

/// Selects the tasks that a request needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TaskSelector {
    /// Selects no task.
    #[default]
    None,
    /// Selects the tasks of these services on these nodes; an empty list allows all.
    Filtered {
        /// Names as in [`Selector::Named`].
        services: Vec<String>,
        /// Names as in [`Selector::Named`].
        nodes: Vec<String>,
    },
    /// Selects the tasks that match a task ID or its prefix, `SERVICE.SLOT`, `SERVICE` or a container ID.
    Named(String),
    /// Selects at most this many tasks, by importance: first those that should run but do not, then running ones, then
    /// failed ones.
    Top(usize),
}

/// The data that a request needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotQuery {
    /// The nodes to copy.
    pub nodes: Selector,
    /// The services to copy. Those of the selected tasks are always included.
    pub services: Selector,
    /// True to count the tasks of the services.
    pub counts: bool,
    /// The tasks to copy.
    pub tasks: TaskSelector,
    /// True to count all tasks by state, and the running ones by node.
    pub states: bool,
    /// The current time, to find under-replicated services; `None` skips them.
    pub under_replicated_at: Option<WallTime>,
    /// The secrets, configs or networks to copy; `None` for no objects.
    pub objects: Option<(Kind, Selector)>,
}

/// The data that was requested with a [`SnapshotQuery`].
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The ID of this node.
    pub me: NodeId,
    /// The current role of this node.
    pub role: Role,
    /// The cluster object with its settings; `None` until it has arrived on this node.
    pub cluster: Option<ClusterObject>,
    /// The cluster's level: what all members can read.
    pub level: Level,
    /// True while the cluster's root is being replaced: until every member has a certificate of the new root.
    pub rotating: bool,
    /// The requested nodes, by identifier.
    pub nodes: Vec<NodeView>,
    /// The requested services, by identifier.
    pub services: Vec<ServiceView>,
    /// The requested tasks, by service and slot, newest first. Those of [`TaskSelector::Top`] are first sorted by
    /// importance.
    pub tasks: Vec<TaskView>,
    /// Number of tasks that [`TaskSelector::Top`] left out because of its limit.
    pub tasks_omitted: usize,
    /// Number of tasks in each state; empty unless requested.
    pub states: BTreeMap<TaskState, u64>,
    /// Number of running tasks on each node; empty unless requested.
    pub running: BTreeMap<NodeId, u64>,
    /// The health of each service, for metrics; requested together with `states`.
    pub service_health: Vec<ServiceHealth>,
    /// The under-replicated services; empty unless requested.
    pub under_replicated: Vec<UnderReplicatedService>,
    /// The services whose tasks keep failing; requested together with `under_replicated`.
    pub crash_loops: Vec<Problem>,
    /// Notes about volumes that need the user's attention; requested together with `under_replicated`.
    pub notes: Vec<String>,
    /// The requested secrets, configs or networks, by identifier.
    pub objects: Vec<ObjectView>,
}

/// The state of a node in this node's membership view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node responds.
    Ready,
    /// The node does not respond, and no other node has confirmed its failure yet.
    Suspect,
    /// The node has failed.
    Down,
    /// This node has received nothing about it since the daemon started.
    Unknown,
    /// The node responds, but its version is incompatible with this node's.
    Incompatible,
}

impl NodeState {
    /// All states, in the order of their declaration.
    pub const ALL: [NodeState; 5] = [
        Self::Ready,
        Self::Suspect,
        Self::Down,
        Self::Unknown,
        Self::Incompatible,
    ];

    /// Returns the name that shoal's own responses use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Unknown => "unknown",
            Self::Incompatible => "incompatible",
        }
    }
}

/// A member of the cluster, as a request sees it.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// Identifies the node in the cluster.
    pub id: NodeId,
    /// The node's object in the catalog.
    pub object: NodeObject,
    /// The node's spec, parsed from the object.
    pub spec: NodeSpec,
    /// The node's own status; `None` until it has arrived.
    pub status: Option<NodeStatus>,
    /// The node's state in this node's membership view.
    pub state: NodeState,
    /// True if the node holds the catalog lease.
    pub leader: bool,
}

impl NodeView {
    /// Returns the host name; empty until the node's status has arrived.
    pub fn hostname(&self) -> &str {
        self.status.as_ref().map_or("", |status| &status.hostname)
    }
}

/// A service, as a request sees it.
#[derive(Debug, Clone)]
pub struct ServiceView {
    /// Identifies the service in the cluster.
    pub id: ServiceId,
    /// The service's object in the catalog.
    pub object: ServiceObject,
    /// The service's spec, parsed from the object.
    pub spec: ServiceSpec,
    /// The reason if this node cannot read the service's record; the other fields are then derived from its tasks.
    pub unreadable: Option<String>,
    /// The service's virtual address in each network, with its prefix length.
    pub addresses: Vec<VirtualIp>,
    /// The progress of the latest update; `None` if there was none.
    pub progress: Option<Progress>,
    /// The service's task counts; zero unless requested.
    pub counts: TaskCounts,
    /// The restarts of all its slots; `None` if there was none.
    pub restarts: Option<Restarts>,
}

/// A secret, config or network, as a request sees it.
#[derive(Debug, Clone)]
pub struct ObjectView {
    /// Identifies the object in the cluster.
    pub id: ObjectId,
    /// The object without its data.
    pub head: ObjectHead,
    /// The object's data; always empty for secrets.
    pub data: Vec<u8>,
}

impl ObjectView {
    /// Returns true for the ingress network, which carries published ports.
    pub fn is_ingress(&self) -> bool {
        // Users cannot create an object with this name.
        self.head.name == INGRESS && self.head.spec.is_empty()
    }
}

/// The task counts of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TaskCounts {
    /// Number of desired tasks that are running.
    pub running: u64,
    /// Number of desired tasks.
    pub desired: u64,
    /// For a job, the completed parts of its current run; for other services, the tasks that exited without an error.
    pub completed: u64,
}

/// The health of a service, for metrics.
#[derive(Debug, Clone, Default)]
pub struct ServiceHealth {
    /// The service's name.
    pub name: String,
    /// Number of tasks that should run and do not.
    pub missing_tasks: u64,
    /// The runs of a scheduled job.
    pub runs: Option<Runs>,
}

/// A task, as a request sees it.
#[derive(Debug, Clone)]
pub struct TaskView {
    /// True if its node started it without a quorum, and no manager has adopted it yet.
    pub is_provisional: bool,
    /// The service that the task belongs to.
    pub service: ServiceId,
    /// The slot that the task belongs to.
    pub slot: SlotName,
    /// The task's record, as the holder of its shard wrote it, with its template's JSON.
    pub task: SlotTask,
    /// Why the task waits, is being replaced or was replaced; empty if there is nothing to explain.
    pub reason: String,
    /// The task's status, as its node reported it; `None` if there is no report.
    pub report: Option<TaskReport>,
    /// Host name of the task's node, even after the node was removed; empty if it is unknown or there is no node.
    pub hostname: String,
    /// True if the task's node has failed.
    pub node_down: bool,
    /// True if the task's node is no longer a member.
    pub node_removed: bool,
    /// True if the task's service is a job.
    pub is_job: bool,
    /// The task's networks, with its address in each.
    pub networks: Vec<(ObjectView, Ipv4Addr)>,
}

impl TaskView {
    /// Returns the task's state, combined from all that this node knows.
    pub fn state(&self) -> TaskState {
        effective_state(&self.task, self.report.as_ref(), self.node_down)
    }

    /// Returns false if the task is known to have no secrets.
    pub fn may_have_secrets(&self) -> bool {
        let json = self.task.template.json();
        let template = json.and_then(|json| read_template(json).ok());
        template.is_none_or(|template| template.container_spec.has_secrets())
    }

    /// Returns the desired state. For the tasks of jobs it is `Complete`, by which Docker's clients recognise them.
    pub fn desired(&self) -> TaskState {
        let is_done = self.task.last_seen == Some(TaskState::Complete);
        if self.is_job && (self.task.desired == TaskState::Running || is_done) {
            return TaskState::Complete;
        }
        self.task.desired
    }

    /// Returns when the task reached its current state.
    pub fn since(&self) -> WallTime {
        self.report
            .as_ref()
            .map_or(self.task.created, |report| report.since)
    }
}

/// Combines the desired state, the node's report and the node's failure into the task's state.
pub fn effective_state(task: &SlotTask, report: Option<&TaskReport>, node_down: bool) -> TaskState {
    let reported = report.map(|report| report.state).or(task.last_seen);
    match (task.node, reported) {
        (None, _) if task.desired > TaskState::Running => TaskState::Shutdown,
        (None, _) => TaskState::Pending,
        (Some(_), Some(state)) if state.is_terminal() => state,
        (Some(_), _) if node_down => TaskState::Orphaned,
        (Some(_), Some(state)) if report.is_some() => state,
        // The node no longer reports the task, so its container is gone.
        (Some(_), _) if task.desired > TaskState::Running => TaskState::Shutdown,
        (Some(_), _) => TaskState::Assigned,
    }
}

/// Finds the objects that match a name: by full identifier, else by full name, else by a prefix of the identifier.
///
/// Returns all matches of the first kind that has any, so that the caller can tell a missing object from an ambiguous
/// name.
pub fn find<I>(wanted: &str, all: &[(I, &str)], parsed: Option<I>) -> Vec<I>
where
    I: Copy + PartialEq + std::fmt::Display,
{
    if let Some(id) = parsed.filter(|id| all.iter().any(|(other, _)| other == id)) {
        return vec![id];
    }

    let named: Vec<I> = all
        .iter()
        .filter(|(_, name)| *name == wanted)
        .map(|(id, _)| *id)
        .collect();
    let could_be_id_prefix = !wanted.is_empty()
        && wanted
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase());
    if !named.is_empty() || !could_be_id_prefix {
        return named;
    }

    all.iter()
        .filter(|(id, _)| id.to_string().starts_with(wanted))
        .map(|(id, _)| *id)
        .collect()
}

/// Finds all objects that match any of the names.
pub fn find_all<I>(wanted: &[String], all: &[(I, &str)]) -> BTreeSet<I>
where
    I: Copy + Ord + std::fmt::Display + std::str::FromStr,
{
    wanted
        .iter()
        .flat_map(|name| find(name, all, name.parse().ok()))
        .collect()
}

#[cfg(test)]
mod tests {
    use shoal_protocol::TaskId;

    use super::*;
    use TaskState::{Assigned, Complete, Failed, Orphaned, Pending, Running, Shutdown};

    fn task(node: Option<u128>, desired: TaskState, last_seen: Option<TaskState>) -> SlotTask {
        SlotTask {
            id: TaskId(1),
            node: node.map(NodeId),
            desired,
            created: WallTime(1),
            index: 1,
            template: Default::default(),
            ports: Vec::new(),
            note: String::new(),
            last_seen,
            ..SlotTask::default()
        }
    }

    fn report(state: TaskState) -> TaskReport {
        TaskReport {
            service: ServiceId(1),
            slot: SlotName::Replica(1),
            state,
            since: WallTime(2),
            message: String::new(),
            error: String::new(),
            container_id: String::new(),
            pid: 0,
            exit_code: None,
            address: None,
            networks: BTreeMap::new(),
            keeps_data: false,
            unnamed_volumes: None,
            startup: None,
            is_interrupted: false,
        }
    }

    #[test]
    fn the_effective_state_combines_desired_reported_and_node_state() {
        for (name, node, desired, last_seen, reported, down, want) in [
            ("no node fits", None, Running, None, None, false, Pending),
            (
                "given up without a node",
                None,
                Shutdown,
                None,
                None,
                false,
                Shutdown,
            ),
            (
                "not heard of yet",
                Some(1),
                Running,
                None,
                None,
                false,
                Assigned,
            ),
            (
                "runs",
                Some(1),
                Running,
                None,
                Some(Running),
                false,
                Running,
            ),
            (
                "its node is gone",
                Some(1),
                Running,
                None,
                Some(Running),
                true,
                Orphaned,
            ),
            (
                "ended before its node was gone",
                Some(1),
                Running,
                None,
                Some(Failed),
                true,
                Failed,
            ),
            (
                "moved away from a lost node",
                Some(1),
                Shutdown,
                Some(Running),
                None,
                true,
                Orphaned,
            ),
            (
                "being stopped",
                Some(1),
                Shutdown,
                None,
                Some(Running),
                false,
                Running,
            ),
            (
                "cleaned up",
                Some(1),
                Shutdown,
                Some(Running),
                None,
                false,
                Shutdown,
            ),
            (
                "cleaned up after its end",
                Some(1),
                Shutdown,
                Some(Complete),
                None,
                false,
                Complete,
            ),
        ] {
            let report = reported.map(report);
            assert_eq!(
                effective_state(&task(node, desired, last_seen), report.as_ref(), down),
                want,
                "{name}"
            );
        }
    }

    #[test]
    fn names_take_precedence_over_id_prefixes() {
        let all = [
            (ServiceId(1), "web"),
            (ServiceId(2), "00"),
            (ServiceId(3), "web"),
        ];
        let parse = |text: &str| text.parse().ok();
        assert_eq!(find("00", &all, parse("00")), [ServiceId(2)]);
        assert_eq!(find("000", &all, parse("000")).len(), 3);
        assert_eq!(find("web", &all, parse("web")).len(), 2);
        assert_eq!(find("we", &all, parse("we")), []);
        let whole = ServiceId(3).to_string();
        assert_eq!(find(&whole, &all, parse(&whole)), [ServiceId(3)]);
        assert_eq!(find("", &all, parse("")), []);
    }
}
