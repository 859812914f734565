//! Gathers what nodes have reported about the storage of a task, from which its [`DataClass`] follows.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::data_class::{DataClass, Observed};
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::spec::validate;
use shoal_protocol::value::{SlotTask, TaskReport};
use shoal_protocol::{NodeId, ServiceId};

use crate::state::store::Store;

/// Returns what a node has reported about a task. `owner` is set if the task's slot keeps the volumes of its image;
/// `volumes` and `nonempty` are from the node's status.
pub(crate) fn observe(
    report: Option<&TaskReport>,
    owner: Option<&Owner>,
    volumes: &BTreeMap<String, Option<NodeId>>,
    nonempty: &BTreeSet<String>,
) -> Observed {
    let mut observed = Observed {
        keeps_data: report.is_some_and(|report| report.keeps_data),
        ..Observed::default()
    };
    let Some(owner) = owner else {
        return observed;
    };

    // The node may also have volumes of an earlier image, which only the task's report tells apart.
    let mut kept = match report.and_then(|report| report.unnamed_volumes.as_ref()) {
        Some(mounted) => Vec::from_iter(mounted.values()),
        None => Vec::from_iter(volumes.keys()),
    };
    kept.retain(|name| owner.has(name));

    observed.has_image_volumes = !kept.is_empty();
    observed.has_image_data = kept.iter().any(|name| nonempty.contains(*name));
    observed
}

/// Returns the class of a task in the replicated state.
pub fn of_task(store: &Store, service: ServiceId, slot: SlotName, task: &SlotTask) -> DataClass {
    let mut observed = Observed::default();
    if let Some(node) = task.node
        && let Some(status) = store.node_status(node)
    {
        let spec = store.service_spec(service);
        let owner = spec.and_then(|spec| Owner::of_slot(service, &spec.name, &spec.labels, slot));
        observed = observe(
            store.report(node, task.id),
            owner.as_ref(),
            &status.volumes,
            &status.nonempty_image_volumes,
        );
    }

    let template = store
        .template(service, task)
        .and_then(|json| validate::read_template(json).ok());
    DataClass::of(&template.unwrap_or_default().container_spec, observed)
}
