//! Gathers what nodes have reported about the storage of a task, from which its [`DataClass`] follows.

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::data_class::{DataClass, Observed};
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::spec::{ContainerSpec, ServiceSpec, validate};
use shoal_protocol::value::{SlotTask, TaskReport};
use shoal_protocol::{ServiceId, TaskState};

use crate::scheduler::Node;
use crate::state::store::Store;

/// A task with what its node reports.
pub(crate) struct Subject<'a> {
    pub(crate) task: &'a SlotTask,
    pub(crate) container: &'a ContainerSpec,
    pub(crate) report: Option<&'a TaskReport>,
    pub(crate) node: Option<&'a Node>,
    /// Set if the task's slot keeps the volumes of its image.
    pub(crate) owner: Option<&'a Owner>,
}

impl Subject<'_> {
    /// Returns the class of the task in a service with this spec.
    pub(crate) fn class(&self, spec: &ServiceSpec) -> DataClass {
        let has_ended = self.report.is_some_and(|report| report.state.is_terminal());
        let mut observed = Observed {
            keeps_data: self.report.is_some_and(|report| report.keeps_data),
            is_stopped: has_ended || self.task.desired < TaskState::Running,
            ..Observed::default()
        };

        if let Some(node) = self.node {
            observed.has_only_sent_files = has_only_sent_files(self.container, node);
            if let Some(owner) = self.owner {
                let mut kept = image_volumes(self.report, owner, node).peekable();
                observed.has_image_volumes = kept.peek().is_some();
                observed.has_image_data =
                    kept.any(|name| node.nonempty_image_volumes.contains(name));
            }
        }
        DataClass::of(self.container, spec.sharing(), observed)
    }
}

/// Returns the class of a task in the replicated state.
pub fn of_task(store: &Store, service: ServiceId, slot: SlotName, task: &SlotTask) -> DataClass {
    let Some(spec) = store.service_spec(service) else {
        return DataClass::default();
    };
    let template = store
        .template(service, task)
        .and_then(|json| validate::read_template(json).ok());
    let node = task
        .node
        .and_then(|id| Some(Node::new(store.node_spec(id)?, store.node_status(id))));
    let owner = Owner::of_slot(service, &spec.name, &spec.labels, slot);

    let subject = Subject {
        task,
        container: &template.unwrap_or_default().container_spec,
        report: task.node.and_then(|node| store.report(node, task.id)),
        node: node.as_ref(),
        owner: owner.as_ref(),
    };
    subject.class(spec)
}

/// Returns the volumes that a node keeps for the image of a task. The node may also have volumes of an earlier image,
/// which only the task's report tells apart.
pub(crate) fn image_volumes<'a>(
    report: Option<&'a TaskReport>,
    owner: &'a Owner,
    node: &'a Node,
) -> impl Iterator<Item = &'a String> {
    let names = match report.and_then(|report| report.unnamed_volumes.as_ref()) {
        Some(mounted) => Vec::from_iter(mounted.values()),
        None => Vec::from_iter(node.volumes.keys()),
    };
    names.into_iter().filter(|name| owner.has(name))
}

/// See [`Observed::has_only_sent_files`].
fn has_only_sent_files(container: &ContainerSpec, node: &Node) -> bool {
    let mut mounts = container.data_mounts().peekable();
    mounts.peek().is_some()
        && mounts.all(|mount| node.unwritten_volumes.contains(mount.storage.name()))
}
