//! Decides whether a task and its successor may run concurrently, and when to warn that data gets a second writer.
//!
//! The node enforces the rule when it starts a container: see [`crate::task::writers`]. The planner applies the same
//! rule here, so that it stops the task that the node would wait for.

use std::collections::BTreeMap;

use shoal_protocol::TaskState;
use shoal_protocol::labels::table;
use shoal_protocol::spec::data::{DataMount, Storage, replaced};
use shoal_protocol::spec::data_class::{DataClass, Event, Observed, Outcome};
use shoal_protocol::spec::node_loss::{ON_NODE_LOSS, WAIT};
use shoal_protocol::spec::volume_sharing::{SHARED, VOLUMES};
use shoal_protocol::spec::{ServiceSpec, UpdateOrder, validate};

use super::{Service, image_volumes, keeps_data};
use crate::scheduler::{Node, Request};
use crate::state::store::Store;

/// Returns true if a service's labels declare that its host paths are on storage that several nodes mount.
pub fn has_shared_storage(labels: &BTreeMap<String, String>) -> bool {
    labels
        .get(ON_NODE_LOSS)
        .is_some_and(|policy| policy == WAIT)
}

/// Returns true if a mount is known to hold data. A host path may instead be a configuration file.
pub fn holds_data(mount: &DataMount, labels: &BTreeMap<String, String>, keeps_data: bool) -> bool {
    match mount.storage {
        Storage::Volume(_) => true,
        Storage::HostPath(_) => keeps_data || has_shared_storage(labels),
    }
}

/// Returns true if a task has to exit before the next task of its slot starts, regardless of the update order.
pub fn needs_stop_first(spec: &ServiceSpec, observed: Observed) -> bool {
    let class = DataClass::of(&spec.task_template.container_spec, observed);
    if class.on(Event::Update) == Outcome::Overlap {
        return false;
    }

    // The user may have allowed several writers.
    let sharing = spec.sharing();
    let has_exclusive_mount = spec.data_mounts().any(|mount| {
        holds_data(&mount, &spec.labels, observed.keeps_data)
            && !sharing.allows(mount.storage.is_template())
    });
    // An image's volumes belong to one slot, so permission to share common storage does not cover them.
    has_exclusive_mount || observed.has_image_volumes && !sharing.allows(true)
}

/// Returns a warning for each storage to which a spec adds writers. `before` is the service's current spec, under its
/// former name if it is being renamed.
pub fn added_writers(
    store: &Store,
    before: Option<Service<'_>>,
    after: Service<'_>,
) -> Vec<String> {
    let mut warnings = match before {
        Some(before) => more_replicas(store, before, after),
        None => Vec::new(),
    };
    warnings.extend(second_service(store, after));
    warnings
}

/// Returns a warning if a service requests start-first updates but is updated stop-first.
pub fn overridden_order(store: &Store, service: Service<'_>) -> Option<String> {
    let (id, spec) = service;
    if spec.mode.is_job() || spec.update_policy().order != UpdateOrder::StartFirst {
        return None;
    }
    // The warning is not repeated for an update that replaces no task.
    if let Some(before) = store.service_spec(id)
        && before.update_policy().order == UpdateOrder::StartFirst
        && spec.as_shown().has_same_tasks(&before.as_shown())
    {
        return None;
    }

    let observed = Observed {
        keeps_data: keeps_data(store, id),
        has_image_volumes: !image_volumes(store, service).is_empty(),
        ..Observed::default()
    };
    if !needs_stop_first(spec, observed) {
        return None;
    }

    let name = &spec.name;
    if spec.has_default_guard() {
        return Some(format!(
            "{name} is updated stop-first and without a guard, because it keeps a volume of its image; if that volume \
             holds no data, set the label {}=discard",
            table::IMAGE_VOLUMES.name
        ));
    }
    Some(format!(
        "{name} is updated stop-first, not start-first, because two tasks would write to its data at once; mount the \
         data read-only, or set the label {VOLUMES}={SHARED} if the application allows several writers"
    ))
}

/// Warns when a service goes from one replica to several that mount the same storage.
fn more_replicas(store: &Store, (former, before): Service<'_>, after: Service<'_>) -> Vec<String> {
    let (_, spec) = after;
    let Some(replicas @ 2..) = spec.tasks_at_once() else {
        return Vec::new();
    };
    let placement = &spec.task_template.placement;
    // With at most one replica on each node, no two tasks write to the same local directory.
    if before.mode.is_job() || placement.max_replicas == 1 {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    for mount in spec.data_mounts() {
        let is_common = !mount.storage.is_template()
            && holds_data(&mount, &spec.labels, keeps_data(store, former));
        if !is_common || !is_only_writer(store, before, &mount) {
            continue;
        }

        let is_colocated = spec.shares_volumes() && matches!(mount.storage, Storage::Volume(_));
        let outcome = if is_colocated || count_nodes(store, after) <= 1 {
            "all of them write to it at once"
        } else {
            "those on the same node write to it at once, and those on other nodes do not see its data"
        };
        warnings.push(format!(
            "{} had one writer of {}, and gets {replicas} replicas: {outcome}. Two database servers on one directory \
             corrupt it; keep one replica unless the application allows several writers",
            spec.name, mount.storage
        ));
    }
    warnings
}

/// Returns true if a service has one task that writes to a mount, or had one before it was scaled to 0.
fn is_only_writer(store: &Store, spec: &ServiceSpec, mount: &DataMount) -> bool {
    let was_single = store
        .volume(mount.storage.name())
        .is_some_and(|record| record.services.contains(&spec.name));
    match spec.tasks_at_once() {
        Some(0) => was_single && spec.writes_to(mount),
        Some(1) => spec.writes_to(mount),
        Some(_) | None => false,
    }
}

/// Returns the number of nodes that match a service's placement, whatever their health or free resources.
fn count_nodes(store: &Store, (id, spec): Service<'_>) -> usize {
    let request = Request::new(id, &spec.task_template, &[]);
    let nodes = store.nodes().filter(|(node, _, settings)| {
        request.matches_node(*node, &Node::new(settings, store.node_status(*node)))
    });
    nodes.count()
}

/// Warns when a service starts writing to storage that a running service has used exclusively.
fn second_service(store: &Store, (id, spec): Service<'_>) -> Vec<String> {
    if spec.tasks_at_once() == Some(0) {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    for mount in spec.new_data(store.service_spec(id)) {
        let mut others = store
            .services()
            .filter(|(other, _, theirs)| *other != id && theirs.writes_to(&mount));
        // Storage that already has several writers is not exclusive, so only a single other writer is of interest.
        let (Some((other, _, theirs)), None) = (others.next(), others.next()) else {
            continue;
        };

        // A service that replaces the other one waits for it to stop, so the two never write at once.
        let is_ordered = replaced(&spec.labels).contains(&theirs.name);
        let is_exclusive = !mount.storage.is_template() && !spec.may_share_with(theirs);
        if is_exclusive && !is_ordered && writes_now(store, (other, theirs), &mount) {
            warnings.push(format!(
                "{} becomes a second writer of {}, beside {}. Two database servers on one directory corrupt it; mount \
                 it read-only unless the applications allow several writers",
                spec.name, mount.storage, theirs.name
            ));
        }
    }
    warnings
}

/// Returns true if a running task of a service writes to a mount. Its spec may be newer than that task.
fn writes_now(store: &Store, (id, spec): Service<'_>, mount: &DataMount) -> bool {
    if spec.tasks_at_once() == Some(0) {
        return false;
    }

    let mut tasks = store.slots(id).flat_map(|(_, slot)| slot.current());
    tasks.any(|task| {
        let report = task.node.and_then(|node| store.report(node, task.id));
        let is_writing =
            report.is_some_and(|report| report.state == TaskState::Running && report.keeps_data);
        match store.template(id, task).map(validate::read_template) {
            Some(Ok(template)) if is_writing => {
                let mut mounts = template.container_spec.data_mounts();
                mounts.any(|own| own.overlaps(mount))
            }
            Some(_) | None => is_writing,
        }
    })
}
