//! Publishes the event stream (`docker events`) by comparing changed objects with their last known state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_api::EventBus;
use shoal_api::events::difference::{
    Container, Kind, ObjectState, Phase, container_events, object_event,
};
use shoal_api::events::releases::ReleaseEvents;
use shoal_api::events::tasks::TaskEvents;
use shoal_api::snapshot::NodeState;
use shoal_control::core::{ChangeFeed, Control};
use shoal_control::task::plan::container_plan;
use shoal_control::task::{Assignment, NodeIdentity, ServiceAnnotations};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::object::ObjectHead;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::spec::{Availability, ModeKind, TaskTemplate};
use shoal_protocol::stack::STACK_TAG;
use shoal_protocol::value::TaskReport;
use shoal_protocol::{Key, NodeId, ObjectId, ServiceId, TaskId, TaskState, WallTime};

use crate::runtime::node_state::node_state;

/// Upper bound on the events of tasks from one change. More would overflow the queues of all readers.
const TASK_EVENTS_MAX: usize = 100;

/// The last known state of all objects, from which events are derived.
pub(in crate::runtime) struct EventPublisher {
    hub: Arc<EventBus>,
    /// Time at which this node began to watch.
    started: WallTime,
    /// True if this node reports the events of its containers; false if a Docker Engine does.
    publishes_containers: bool,
    objects: BTreeMap<Object, ObjectState>,
    containers: BTreeMap<TaskId, Container>,
    tasks: TaskEvents,
    releases: ReleaseEvents,
}

/// An object whose changes are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Object {
    Node(NodeId),
    Service(ServiceId),
    Other(shoal_protocol::Kind, ObjectId),
}

impl Object {
    /// Returns the object that a key of the replicated state belongs to. A new kind of object has to be added here.
    fn from_key(key: &Key) -> Option<Self> {
        match *key {
            Key::Node(node) | Key::NodeStatus(node) => Some(Self::Node(node)),
            Key::Service(service) | Key::Progress(service) => Some(Self::Service(service)),
            Key::Object(kind, id) => Some(Self::Other(kind, id)),
            Key::Cluster
            | Key::Voters
            | Key::Claim(_)
            | Key::Slot(..)
            | Key::TaskStatus(..)
            | Key::Requests(_)
            | Key::Lineage
            | Key::Shares(_)
            | Key::Demand(_)
            | Key::Other { .. } => None,
        }
    }

    fn kind(self) -> Kind {
        match self {
            Self::Node(_) => Kind::Node,
            Self::Service(_) => Kind::Service,
            Self::Other(kind, _) => Kind::Object(kind),
        }
    }

    fn id(self) -> String {
        match self {
            Self::Node(node) => node.to_string(),
            Self::Service(service) => service.to_string(),
            Self::Other(_, id) => id.to_string(),
        }
    }

    fn facts(self, control: &Control) -> Option<ObjectState> {
        match self {
            Self::Node(node) => node_facts(control, node),
            Self::Service(service) => service_facts(control, service),
            Self::Other(kind, id) => control.store().object(kind, id).map(object_facts),
        }
    }
}

impl EventPublisher {
    /// Starts from the current state, without publishing events for it.
    pub(in crate::runtime) fn new(
        hub: Arc<EventBus>,
        control: &Control,
        publishes_containers: bool,
        now: WallTime,
    ) -> Self {
        let objects = objects(control)
            .into_iter()
            .filter_map(|object| Some((object, object.facts(control)?)))
            .collect();
        Self {
            hub,
            started: now,
            publishes_containers,
            objects,
            containers: BTreeMap::new(),
            tasks: TaskEvents::new(control.store()),
            releases: ReleaseEvents::new(control.store(), now),
        }
    }

    /// Publishes events for everything that changed.
    pub(in crate::runtime) fn publish(
        &mut self,
        control: &Control,
        changes: &ChangeFeed,
        now: WallTime,
    ) {
        let mut changed: BTreeSet<Object> =
            changes.keys.iter().filter_map(Object::from_key).collect();
        let mut tasks: BTreeSet<TaskId> = changes.keys.iter().filter_map(task).collect();
        if changes.missed {
            // It is not known what changed, so everything is compared.
            changed.extend(objects(control));
            changed.extend(self.objects.keys());
            let reports = control.store().reports_of(control.me());
            tasks.extend(reports.map(|(task, _)| task));
            tasks.extend(self.containers.keys());
        } else if changes.keys.contains(&Key::Claim(LeaseId::CATALOG)) {
            // The holder of this lease is shown as the leader, which is an attribute of the nodes.
            changed.extend(control.store().nodes().map(|(node, ..)| Object::Node(node)));
        }

        for object in changed {
            self.publish_object(control, object, now);
        }
        self.publish_tasks(control, changes, now);
        self.publish_releases(control, changes);
        if self.publishes_containers {
            for task in tasks {
                self.publish_container(control, task, now);
            }
        }
    }

    fn publish_object(&mut self, control: &Control, object: Object, now: WallTime) {
        let before = self.objects.get(&object);
        let after = object.facts(control);
        let (kind, id) = (object.kind(), object.id());
        if let Some(event) = object_event(kind, &id, before, after.as_ref(), self.started, now) {
            self.hub.publish(event);
        }

        match after {
            Some(after) => self.objects.insert(object, after),
            None => self.objects.remove(&object),
        };
    }

    fn publish_tasks(&mut self, control: &Control, changes: &ChangeFeed, now: WallTime) {
        let mut events = Vec::new();
        for &(service, slot) in &changes.slots {
            events.extend(self.tasks.update(service, slot, control.store(), now));
        }

        for event in events.into_iter().take(TASK_EVENTS_MAX) {
            self.hub.publish(event);
        }
        if changes.missed {
            self.tasks = TaskEvents::new(control.store());
        }
    }

    fn publish_releases(&mut self, control: &Control, changes: &ChangeFeed) {
        let is_stack = |key: &Key| matches!(key, Key::Other { tag: STACK_TAG, .. });
        if changes.missed || changes.keys.iter().any(is_stack) {
            for event in self.releases.update(control.store()) {
                self.hub.publish(event);
            }
        }
    }

    fn publish_container(&mut self, control: &Control, task: TaskId, now: WallTime) {
        let before = self.containers.get(&task);
        let report = control.store().report(control.me(), task);
        let after = report.and_then(|report| container(control, task, report, before));
        for event in container_events(before, after.as_ref(), now) {
            self.hub.publish(event);
        }

        match after {
            Some(after) => self.containers.insert(task, after),
            None => self.containers.remove(&task),
        };
    }
}

fn objects(control: &Control) -> BTreeSet<Object> {
    let store = control.store();
    let mut objects = BTreeSet::new();
    objects.extend(store.nodes().map(|(node, ..)| Object::Node(node)));
    objects.extend(
        store
            .services()
            .map(|(service, ..)| Object::Service(service)),
    );
    for kind in shoal_protocol::Kind::ALL {
        objects.extend(store.objects(kind).map(|(id, ..)| Object::Other(kind, id)));
    }
    objects
}

fn task(key: &Key) -> Option<TaskId> {
    if let Key::TaskStatus(_, task) = key {
        Some(*task)
    } else {
        None
    }
}

fn node_facts(control: &Control, node: NodeId) -> Option<ObjectState> {
    let object = control.store().node(node)?;
    let spec = control.store().node_spec(node)?;
    let hostname = control.store().hostname(node).unwrap_or_default();
    let (state, reachability) = match node_state(control, node) {
        NodeState::Ready | NodeState::Suspect => ("ready", "reachable"),
        NodeState::Down => ("down", "unreachable"),
        NodeState::Unknown => ("unknown", "unknown"),
        NodeState::Incompatible => ("unknown", "unreachable"),
    };

    let mut tracked = BTreeMap::from([
        ("availability", availability(spec.availability).to_owned()),
        ("role", spec.role.to_string()),
        ("state", state.to_owned()),
    ]);
    if spec.role == Role::Manager {
        let is_leader = control
            .leases()
            .holder(LeaseId::CATALOG)
            .is_some_and(|(holder, _)| holder == node);
        tracked.extend([
            ("leader", is_leader.to_string()),
            ("reachability", reachability.to_owned()),
        ]);
    }

    Some(ObjectState {
        name: hostname.to_owned(),
        index: object.index,
        created: object.created,
        updated: object.updated,
        tracked,
    })
}

fn service_facts(control: &Control, service: ServiceId) -> Option<ObjectState> {
    let object = control.store().service(service)?;
    let spec = control.store().service_spec(service)?;

    let mut tracked = BTreeMap::new();
    if let ModeKind::Replicated { replicas } = spec.mode.kind() {
        tracked.insert("replicas", replicas.to_string());
    }
    // The state of an earlier spec's update does not apply to the current spec.
    let progress = object.progress_of_update(control.store().progress(service));
    tracked.extend(progress.map(|progress| ("updatestate", progress.state.name().to_owned())));

    Some(ObjectState {
        name: spec.name.clone(),
        index: object.index,
        created: object.created,
        updated: object.updated,
        tracked,
    })
}

fn object_facts(object: &ObjectHead) -> ObjectState {
    ObjectState {
        name: object.name.clone(),
        index: object.index,
        created: object.created,
        updated: object.updated,
        tracked: BTreeMap::new(),
    }
}

fn availability(availability: Availability) -> &'static str {
    match availability {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    }
}

/// Describes the container of one of this node's tasks. Attributes that cannot change are taken from `before`.
fn container(
    control: &Control,
    task: TaskId,
    report: &TaskReport,
    before: Option<&Container>,
) -> Option<Container> {
    if report.container_id.is_empty() {
        return None;
    }

    let phase = match report.state {
        state if state < TaskState::Running => Phase::Created,
        TaskState::Running => Phase::Running,
        _ => Phase::Ended(report.exit_code),
    };
    let attributes = match before.filter(|before| before.id == report.container_id) {
        Some(before) => before.attributes.clone(),
        None => Arc::new(attributes(control, task, report)),
    };

    Some(Container {
        id: report.container_id.clone(),
        attributes,
        phase,
        since: report.since,
    })
}

/// Returns a container's labels, image and name, as they were passed to the driver.
fn attributes(control: &Control, task: TaskId, report: &TaskReport) -> BTreeMap<String, String> {
    let store = control.store();
    let (Some(template), Some(spec), Some(cluster)) = (
        task_template(control, task, report),
        store.service_spec(report.service),
        store.cluster().map(|cluster| cluster.id),
    ) else {
        return BTreeMap::new(); // the service is being removed, and its labels are gone
    };

    // The plan is rebuilt only for its labels, image and name, so the other inputs are placeholders.
    let wanted = Assignment {
        service: report.service,
        slot: report.slot,
        desired: TaskState::Running,
        template: Ok(Arc::new(template.clone())),
        annotations: Ok(ServiceAnnotations {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            routed_ports: Default::default(),
            expected_ports: Default::default(),
            sharing: Default::default(),
            stable_hostname: String::new(),
        }),
        attachments: Ok(Vec::new()),
        ports: Vec::new(),
        generic: Default::default(),
        fenced: false,
    };
    let node = NodeIdentity::new(control.me(), cluster, control.local_status());
    let Ok(plan) = container_plan(task, &wanted, &template, &node) else {
        return BTreeMap::new(); // the service has changed and no longer yields a valid plan
    };

    let mut attributes = plan.spec.labels;
    attributes.extend([
        ("image".to_owned(), plan.spec.image),
        ("name".to_owned(), plan.name),
    ]);
    attributes
}

fn task_template(control: &Control, task: TaskId, report: &TaskReport) -> Option<TaskTemplate> {
    let store = control.store();
    let slot = store.slot(report.service, report.slot)?;
    let entry = slot.tasks.iter().find(|entry| entry.id == task)?;
    serde_json::from_str(store.template(report.service, entry)?).ok()
}
