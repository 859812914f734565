//! Decides whether a task and its successor may run concurrently, and which writes give data a second writer.
//!
//! The node enforces the rule when it starts a container: see [`crate::task::writers`]. The planner applies the same
//! rule here, so that it stops the task that the node would wait for.

use shoal_protocol::TaskState;
use shoal_protocol::spec::data::{DataMount, replaced};
use shoal_protocol::spec::data_class::{DataClass, Event, Observed, Outcome};
use shoal_protocol::spec::image_volumes::IMAGE_VOLUMES;
use shoal_protocol::spec::volume_sharing::{PER_REPLICA, SHARED, VOLUMES, label_value};
use shoal_protocol::spec::{ServiceSpec, UpdateOrder, validate};

use super::{Service, holders, image_volumes, is_written, keeps_data};
use crate::state::store::Store;

/// Returns true if a task has to exit before the next task of its slot starts, regardless of the update order.
pub fn needs_stop_first(spec: &ServiceSpec, observed: Observed) -> bool {
    let sharing = spec.sharing();
    let class = DataClass::of(&spec.task_template.container_spec, sharing, observed);
    if class.on(Event::Update) == Outcome::Overlap {
        return false;
    }

    // The user may have allowed several writers.
    let has_exclusive_mount = spec
        .data_mounts()
        .any(|mount| !sharing.allows(mount.storage.is_template()));
    // An image's volumes belong to one slot, so permission to share common storage does not cover them.
    has_exclusive_mount || observed.has_image_volumes && !sharing.allows(true)
}

/// Describes each storage to which a spec adds writers, unless the user `has_chosen` how replicas share it. `before` is
/// the service's current spec, under its former name if it is being renamed.
pub fn added_writers(
    store: &Store,
    before: Option<Service<'_>>,
    after: Service<'_>,
    has_chosen: bool,
) -> Vec<String> {
    let mut added = match before {
        Some((_, before)) if !has_chosen => more_replicas(store, before, after),
        Some(_) | None => Vec::new(),
    };
    added.extend(unshared_image_volumes(store, after));
    added.extend(second_service(store, after));
    added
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
             holds no data, set the label {IMAGE_VOLUMES}=discard"
        ));
    }
    Some(format!(
        "{name} is updated stop-first, not start-first, because two tasks would write to its data at once; mount the \
         data read-only, or set the label {VOLUMES}={SHARED} if the application allows several writers"
    ))
}

/// Describes a single replica with data in its image's volumes that is scaled up, as new replicas do not see that data.
fn unshared_image_volumes(store: &Store, (id, after): Service<'_>) -> Option<String> {
    let replicas = after.tasks_at_once().filter(|tasks| *tasks > 1)?;
    let before = store.service_spec(id)?;
    let mut volumes = image_volumes(store, (id, after));
    volumes.retain(|name, _| is_written(store, name));

    let is_intended = label_value(&after.labels) == Some(PER_REPLICA);
    if before.tasks_at_once() != Some(1) || volumes.is_empty() || is_intended {
        return None;
    }
    Some(format!(
        "{}: only the first of its {replicas} replicas would have the data in volume {}; migrate it to a \
         named volume first, or set the label {VOLUMES}={PER_REPLICA} if each task of the others may start empty, or {IMAGE_VOLUMES}=discard if it is no data",
        after.name,
        Vec::from_iter(volumes.into_keys()).join(", ")
    ))
}

/// Describes a service that goes from one replica to several that mount the same storage.
fn more_replicas(store: &Store, before: &ServiceSpec, after: Service<'_>) -> Vec<String> {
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
        if mount.storage.is_template()
            || !holds_data(store, &mount)
            || !is_only_writer(store, before, &mount)
        {
            continue;
        }

        warnings.push(format!(
            "{} had one writer of {}, and gets {replicas} replicas. Two database servers on one directory corrupt it; \
             keep one replica, or set the label {VOLUMES}={SHARED} if all may write to the same files, or \
             {VOLUMES}={PER_REPLICA} if each node may have files of its own",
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

/// Returns false for a volume of which nodes report that it holds only the files that were sent.
fn holds_data(store: &Store, mount: &DataMount) -> bool {
    let name = mount.storage.name();
    holders(store, name).next().is_none() || is_written(store, name)
}

/// Describes a service that starts writing to storage that a running service has used exclusively.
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
        let is_written = holds_data(store, &mount) && writes_now(store, (other, theirs), &mount);
        if is_exclusive && !is_ordered && is_written {
            warnings.push(format!(
                "{} becomes a second writer of {}, beside {}. Two database servers on one directory corrupt it; mount \
                 it read-only, or give it the label {VOLUMES}={SHARED} if both may write to the same files",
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
        let is_writing = report.is_some_and(|report| report.state == TaskState::Running);
        match store.template(id, task).map(validate::read_template) {
            Some(Ok(template)) if is_writing => {
                let mut mounts = template.container_spec.data_mounts();
                mounts.any(|own| own.overlaps(mount))
            }
            Some(_) | None => is_writing,
        }
    })
}
