//! Finds the data of services: the storage that their tasks have mounted writable, and the nodes that have it.
//!
//! [`shoal_protocol::spec::data`] defines which mounts of a spec hold data. This module adds what only nodes know: the
//! volumes that an image declares, the volumes behind a template, and whether a host path is a directory. It depends
//! only on the replicated state, so pruning, moves, standbys, forecasts and plans all get the same result.
//!
//! | module | decides |
//! | --- | --- |
//! | [`usage`] | which services mount a volume, and which volumes are left over |
//! | [`changes`] | which data a service would no longer see with another spec |
//! | [`writers`] | whether a task and its successor may run concurrently, and which writes add a second writer |

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::data::{DataMount, Storage};
use shoal_protocol::spec::image_volumes::{Owner, are_kept};
use shoal_protocol::spec::mount::clean_path;
use shoal_protocol::spec::templates::{TaskContext, expand_source};
use shoal_protocol::spec::{Mount, ServiceSpec};
use shoal_protocol::value::UnnamedVolumes;
use shoal_protocol::{NodeId, ServiceId, TaskState};

use crate::state::store::Store;

pub mod changes;
pub mod class;
#[cfg(test)]
mod tests;
pub mod usage;
pub mod writers;

/// The only slot that keeps the volumes of its image.
pub const FIRST_SLOT: SlotName = SlotName::Replica(1);

/// A service with its current or proposed spec.
pub type Service<'a> = (ServiceId, &'a ServiceSpec);

/// Data that a service has on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredData {
    /// The storage, with its templates expanded. For an image's volume, the target is empty until a task reports it.
    pub mount: DataMount,
    /// The slot that mounts it.
    pub slot: SlotName,
    /// `None` for storage on a server, and for a host path of a service without tasks.
    pub node: Option<NodeId>,
    /// True if only the image declares it.
    pub is_of_image: bool,
}

/// Returns the existing data of a service.
pub fn of_service(store: &Store, service: Service<'_>) -> Vec<StoredData> {
    let (_, spec) = service;
    let mut stored = Vec::new();
    for mount in &spec.task_template.container_spec.mounts {
        let Some(data) = mount.data() else {
            continue;
        };
        match &data.storage {
            Storage::HostPath(_) => stored.extend(in_host_path(store, service, mount)),
            Storage::Volume(_) if !mount.is_local_volume() => {
                stored.push(StoredData::anywhere(data))
            }
            storage if storage.is_template() => {
                stored.extend(in_slot_volumes(store, service, mount))
            }
            Storage::Volume(_) => stored.extend(in_volume(store, service, &data, false)),
        }
    }

    for (name, target) in image_volumes(store, service) {
        let data = DataMount::of_volume(name, target);
        stored.extend(in_volume(store, service, &data, true));
    }
    stored
}

/// Returns the volumes that a service keeps for its image, each with its path in the container. If no task has reported
/// them, returns every volume that was ever created for the service, with an empty path.
pub fn image_volumes<'a>(store: &'a Store, service: Service<'_>) -> BTreeMap<&'a str, &'a str> {
    let (id, spec) = service;
    let mut found: BTreeMap<&str, &str> = BTreeMap::new();
    if !are_kept(&spec.labels, FIRST_SLOT) {
        return found;
    }

    if let Some(mounted) = unnamed_volumes(store, id) {
        for (target, name) in mounted {
            found.insert(name, target);
        }
    } else {
        let statuses = store.listed().filter_map(|node| store.node_status(node));
        let reported = statuses.flat_map(|status| status.volumes.keys());
        for name in reported.chain(store.volumes().map(|record| &record.name)) {
            found.insert(name, "");
        }
    }

    let owner = Owner::of(id, &spec.name, &spec.labels);
    found.retain(|name, target| {
        owner.has(name) && covering_mount(spec, &owner, name, target).is_none()
    });
    found
}

/// Returns the names of the [`image_volumes`] of each service that has any.
pub fn all_image_volumes(store: &Store) -> BTreeMap<ServiceId, BTreeSet<String>> {
    let mut all: BTreeMap<ServiceId, BTreeSet<String>> = BTreeMap::new();
    for (id, _, spec) in store.services() {
        for name in image_volumes(store, (id, spec)).into_keys() {
            all.entry(id).or_default().insert(name.to_owned());
        }
    }
    all
}

/// Returns [`shoal_protocol::value::TaskReport::unnamed_volumes`] of the last container of a service's first slot.
fn unnamed_volumes(store: &Store, service: ServiceId) -> Option<&UnnamedVolumes> {
    let tasks = &store.slot(service, FIRST_SLOT)?.tasks;
    tasks
        .iter()
        .find_map(|task| store.report(task.node?, task.id)?.unnamed_volumes.as_ref())
}

/// Returns the mount in `spec` that overrides an image's volume.
fn covering_mount<'a>(
    spec: &'a ServiceSpec,
    owner: &Owner,
    volume: &str,
    target: &str,
) -> Option<&'a Mount> {
    if !target.is_empty() {
        return mount_at(spec, target);
    }
    // The path is unknown, but the volume's name was derived from it. So the name is derived for each mount instead.
    let mut mounts = spec.task_template.container_spec.mounts.iter();
    mounts.find(|mount| owner.volume(&clean_path(&mount.target)) == volume)
}

/// Returns the mount that provides a path of the container.
fn mount_at<'a>(spec: &'a ServiceSpec, path: &str) -> Option<&'a Mount> {
    let mounts = spec.task_template.container_spec.mounts.iter();
    // Mounts can be nested, and the innermost one hides the others.
    mounts
        .filter(|mount| Path::new(path).starts_with(clean_path(&mount.target)))
        .max_by_key(|mount| clean_path(&mount.target).len())
}

impl StoredData {
    /// Describes data that is not tied to a known node.
    fn anywhere(mount: DataMount) -> Self {
        Self {
            mount,
            slot: FIRST_SLOT,
            node: None,
            is_of_image: false,
        }
    }
}

/// Returns the nodes on which the slots of a service ran last.
fn last_nodes(store: &Store, service: ServiceId) -> Vec<(SlotName, NodeId)> {
    let mut nodes = Vec::new();
    for (name, slot) in store.slots(service) {
        // `home` takes precedence: the newest task may have been placed on a node that does not have the data.
        let placed = slot.tasks.iter().find_map(|task| task.node);
        if let Some(node) = slot.home.or(placed) {
            nodes.push((name, node));
        }
    }
    nodes
}

/// Returns the members that have a volume of this name.
pub(crate) fn holders<'a>(store: &'a Store, name: &'a str) -> impl Iterator<Item = NodeId> + 'a {
    store.listed().filter(move |node| {
        store
            .node_status(*node)
            .is_some_and(|status| status.volumes.contains_key(name))
    })
}

/// Returns true if a node has a volume, and reports that it holds nothing that a task has written.
pub fn is_unwritten(store: &Store, node: NodeId, name: &str) -> bool {
    let status = store.node_status(node);
    status.is_some_and(|status| status.volumes.contains_key(name) && status.is_unwritten(name))
}

/// Returns true if a node has files in a volume that it keeps for an image.
pub(crate) fn has_image_data(store: &Store, node: NodeId) -> bool {
    let status = store.node_status(node);
    status.is_some_and(|status| !status.nonempty_image_volumes.is_empty())
}

/// Returns true if any node has a volume of this name that may hold what a task has written.
pub(crate) fn is_written(store: &Store, name: &str) -> bool {
    holders(store, name).any(|node| !is_unwritten(store, node, name))
}

/// Locates a volume whose name is the same for all slots: by its record, else by the service's tasks, else by its name.
fn in_volume(
    store: &Store,
    (id, spec): Service<'_>,
    data: &DataMount,
    is_of_image: bool,
) -> Vec<StoredData> {
    let name = data.storage.name();
    let mut places: BTreeMap<NodeId, SlotName> = BTreeMap::new();
    if let Some(record) = store.volume(name)
        && spec.shares_volumes()
        && record.services.contains(&spec.name)
    {
        places.insert(record.primary, FIRST_SLOT);
    } else {
        let holders: BTreeSet<NodeId> = holders(store, name).collect();
        for (slot, node) in last_nodes(store, id) {
            if holders.contains(&node) {
                places.entry(node).or_insert(slot);
            }
        }
        if places.is_empty() {
            places.extend(holders.into_iter().map(|node| (node, FIRST_SLOT)));
        }
    }

    // An image's volume counts even while it seems empty, as the report of its first file may be on its way.
    places.retain(|node, _| is_of_image || !is_unwritten(store, *node, name));

    let mut stored = Vec::new();
    for (node, slot) in places {
        stored.push(StoredData {
            mount: data.clone(),
            slot,
            node: Some(node),
            is_of_image,
        });
    }
    stored.sort_by_key(|stored| stored.slot);
    stored
}

/// Locates the volumes behind a template, including those of slots that do not currently exist.
fn in_slot_volumes(store: &Store, service: Service<'_>, mount: &Mount) -> Vec<StoredData> {
    let mut stored = Vec::new();
    for node in store.listed() {
        let Some(status) = store.node_status(node) else {
            continue;
        };
        for name in status.volumes.keys() {
            if let Some(slot) = slot_of_volume(store, service, mount, node, name) {
                stored.extend(stored_by_slot(store, service, mount, slot, node));
            }
        }
    }

    stored.sort_by_key(|stored| stored.slot);
    stored
}

/// Returns the slot for which a template expands to `volume` on `node`. Tries each number in the name as a replica.
fn slot_of_volume(
    store: &Store,
    service: Service<'_>,
    mount: &Mount,
    node: NodeId,
    volume: &str,
) -> Option<SlotName> {
    let (prefix, _) = mount.source.split_once("{{")?;
    let rest = volume.strip_prefix(prefix)?;

    let numbers = rest.split(|char: char| !char.is_ascii_digit());
    let replicas = numbers.filter_map(|number| Some(SlotName::Replica(number.parse().ok()?)));
    let mut slots = [FIRST_SLOT, SlotName::Node(node)]
        .into_iter()
        .chain(replicas);
    slots.find(|slot| {
        let context = context(store, service, *slot, Some(node));
        expand_source(mount, &context).is_some_and(|mount| mount.source == volume)
    })
}

/// Locates a host path. Returns nothing until a task has run with it, as the path may be a mistake.
fn in_host_path(store: &Store, service: Service<'_>, mount: &Mount) -> Vec<StoredData> {
    let (id, spec) = service;
    // Without tasks, no report tells whether the path holds data or on which node, so it is assumed to hold some.
    if spec.tasks_at_once() == Some(0) {
        return Vec::from_iter(mount.data().map(StoredData::anywhere));
    }

    if !keeps_data(store, id) && !has_run(store, id) {
        return Vec::new();
    }

    let mut stored: Vec<StoredData> = Vec::new();
    for (slot, node) in last_nodes(store, id) {
        if let Some(next) = stored_by_slot(store, service, mount, slot, node)
            && !stored
                .iter()
                .any(|other| other.node == next.node && other.mount == next.mount)
        {
            stored.push(next);
        }
    }
    stored
}

/// Returns true if a task of a service has written to a directory of its node.
fn keeps_data(store: &Store, service: ServiceId) -> bool {
    store.slots(service).any(|(_, slot)| {
        let mut reports = slot
            .tasks
            .iter()
            .filter_map(|task| store.report(task.node?, task.id));
        slot.home.is_some() || reports.any(|report| report.keeps_data)
    })
}

/// Returns true if a task of a service runs, or has run to its end.
fn has_run(store: &Store, service: ServiceId) -> bool {
    let tasks = store.slots(service).flat_map(|(_, slot)| &slot.tasks);
    tasks
        .filter_map(|task| store.report(task.node?, task.id))
        .any(|report| matches!(report.state, TaskState::Running | TaskState::Complete))
}

/// Returns the data that a mount holds for one slot on one node, with its template expanded.
fn stored_by_slot(
    store: &Store,
    service: Service<'_>,
    mount: &Mount,
    slot: SlotName,
    node: NodeId,
) -> Option<StoredData> {
    let context = context(store, service, slot, Some(node));
    Some(StoredData {
        mount: expand_source(mount, &context)?.data()?,
        slot,
        node: Some(node),
        is_of_image: false,
    })
}

/// Returns the values for the placeholders in the mounts of a slot.
fn context(
    store: &Store,
    (id, spec): Service<'_>,
    slot: SlotName,
    node: Option<NodeId>,
) -> TaskContext {
    let mut context = TaskContext {
        service_id: id.to_string(),
        service_name: spec.name.clone(),
        service_labels: spec.labels.clone(),
        slot: slot.to_string(),
        ..TaskContext::default()
    };

    if let Some(node) = node {
        context.node_id = node.to_string();
    }
    if let Some(status) = node.and_then(|node| store.node_status(node)) {
        context.hostname.clone_from(&status.hostname);
        context.architecture.clone_from(&status.architecture);
        context.os.clone_from(&status.os);
    }
    context
}
