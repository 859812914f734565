//! The state of a guarded update that the orchestrator, the endpoints and releases need: whether the guard applies,
//! whether an update is in progress, and the verdicts of the ingress nodes on its tasks.

use std::collections::BTreeMap;

use shoal_protocol::http::labels;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::data_class::Observed;
use shoal_protocol::spec::guard::Guard;
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::spec::{ServiceSpec, UpdateOrder};
use shoal_protocol::stack::ReleaseState;
use shoal_protocol::value::{TaskReport, UpdateState, Verdict};
use shoal_protocol::{ServiceId, TaskId};

use crate::network::http::declared::{ingress_nodes, routes_of};
use crate::state::store::Store;
use crate::storage::data::{FIRST_SLOT, writers};

/// The verdict on each task that has one.
pub type Verdicts = BTreeMap<TaskId, Verdict>;

/// What the tasks of a service have shown about it, beyond its spec.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traits {
    pub(crate) storage: Observed,
    /// True if it has no route, and its tasks are known to listen on no port.
    pub(crate) is_worker: bool,
}

impl Traits {
    /// Gathers the traits from the `reports` of a service's tasks, the newest of each slot first. `volumes` are those
    /// of all nodes.
    pub(crate) fn gather<'a>(
        (service, spec): (ServiceId, &ServiceSpec),
        reports: impl Iterator<Item = (SlotName, &'a TaskReport)>,
        mut volumes: impl Iterator<Item = &'a String>,
    ) -> Self {
        let mut traits = Self::default();
        let mut mounted = None;
        let mut listens = None;
        for (slot, report) in reports {
            traits.storage.keeps_data |= report.keeps_data;
            if slot == FIRST_SLOT {
                mounted = mounted.or(report.unnamed_volumes.as_ref());
            }
            if let Some(startup) = &report.startup {
                listens = listens.max(Some(!startup.ports.is_empty()));
            }
        }

        // Nodes may also have volumes of an earlier image, which only the report of the last task tells apart.
        if let Some(owner) = Owner::of_slot(service, &spec.name, &spec.labels, FIRST_SLOT) {
            traits.storage.has_image_volumes = match mounted {
                Some(mounted) => mounted.values().any(|volume| owner.has(volume)),
                None => volumes.any(|volume| owner.has(volume)),
            };
        }
        traits.is_worker =
            listens == Some(false) && labels::of_routes(&spec.labels).next().is_none();
        traits
    }

    /// Gathers the traits of a service in the replicated state.
    pub(crate) fn stored(service: ServiceId, spec: &ServiceSpec, store: &Store) -> Self {
        let reports = store.slots(service).flat_map(|(name, slot)| {
            let tasks = slot.tasks.iter();
            tasks.filter_map(move |task| Some((name, store.report(task.node?, task.id)?)))
        });
        let statuses = store.listed().filter_map(|node| store.node_status(node));
        let volumes = statuses.flat_map(|status| status.volumes.keys());
        Self::gather((service, spec), reports, volumes)
    }

    /// Returns true if the data of the service allows only one task of each slot at a time.
    pub(crate) fn has_one_writer(&self, spec: &ServiceSpec) -> bool {
        writers::needs_stop_first(spec, self.storage)
    }

    /// Returns true if the service has a guard that nobody asked for, and that does not suit it. Such a guard must
    /// neither stop a process that is slow to migrate its data, nor run a worker twice.
    pub(crate) fn has_lapsed(&self, spec: &ServiceSpec) -> bool {
        let starts_first = spec.update_policy().order == UpdateOrder::StartFirst;
        spec.has_default_guard() && (self.is_worker || starts_first && self.has_one_writer(spec))
    }

    /// Returns the guard that applies to the updates of the service.
    pub(crate) fn guard(&self, spec: &ServiceSpec) -> Option<Guard> {
        spec.guard().filter(|_| !self.has_lapsed(spec))
    }
}

/// Returns the verdicts on the new tasks of a service, or `None` unless they are being judged by their responses.
pub fn verdicts(service: ServiceId, store: &Store) -> Option<Verdicts> {
    if !is_judging(service, store) {
        return None;
    }

    let ingress_nodes = ingress_nodes(store);
    if ingress_nodes.is_empty() {
        return None;
    }

    let mut verdicts = Verdicts::new();
    let statuses = ingress_nodes
        .into_iter()
        .filter_map(|node| store.node_status(node));
    for (task, verdict) in statuses.flat_map(|status| &status.verdicts) {
        // Verdicts are ordered `Waiting`, `Passed`, `Failed`, so a failure that any ingress node reports wins.
        if verdicts.get(task).is_none_or(|known| known < verdict) {
            verdicts.insert(*task, verdict.clone());
        }
    }
    Some(verdicts)
}

/// Returns whether a service has an update in progress that is judged by its responses.
pub(crate) fn is_judging(service: ServiceId, store: &Store) -> bool {
    is_guarding(service, store)
        && store
            .service_spec(service)
            .is_some_and(|spec| !routes_of(spec).is_empty())
}

/// Returns whether a service has a guarded update in progress.
pub(crate) fn is_guarding(service: ServiceId, store: &Store) -> bool {
    let (Some(object), Some(spec)) = (store.service(service), store.service_spec(service)) else {
        return false;
    };
    let progress = object.progress_of_update(store.progress(service));
    let is_undecided = progress.is_some_and(|progress| {
        matches!(
            progress.state,
            UpdateState::Updating | UpdateState::RollbackStarted
        )
    });

    // A rollback is not guarded, as there is nothing further to go back to.
    is_undecided
        && !object.rolled_back
        && !object.skips_checks
        && Traits::stored(service, spec, store).guard(spec).is_some()
}

/// Returns whether the running release of a service's stack sees a route fail that worked before.
pub(crate) fn has_failing_route(service: ServiceId, store: &Store) -> bool {
    let stack = store.service_spec(service).and_then(ServiceSpec::stack);
    let release = stack.and_then(|name| store.stack(name)?.running());
    release.is_some_and(|entry| {
        entry.progress.state == ReleaseState::Running && entry.progress.has_failed_route
    })
}

/// Returns the template that a guarded service returns to, while it is rolled back from a version that never completed
/// its update.
pub(crate) fn restored_template(service: ServiceId, store: &Store) -> Option<String> {
    let (object, spec) = (store.service(service)?, store.service_spec(service)?);
    let progress = object.progress_of_update(store.progress(service));
    let is_under_way =
        progress.is_none_or(|progress| progress.state == UpdateState::RollbackStarted);

    // A version that had completed would have become the previous spec.
    let is_rejected = object.rolled_back && object.previous_spec.is_none();
    (is_rejected && is_under_way && spec.is_guarded()).then(|| spec.template().to_json())
}

/// Returns whether a guarded update has been written, and its holder has yet to begin it.
pub(crate) fn is_pending(service: ServiceId, store: &Store) -> bool {
    let (Some(object), Some(spec)) = (store.service(service), store.service_spec(service)) else {
        return false;
    };
    if !spec.is_guarded()
        || object.rolled_back
        || object.progress_of_update(store.progress(service)).is_some()
    {
        return false;
    }

    let mut tasks = store.slots(service).flat_map(|(_, slot)| slot.current());
    tasks.any(|task| task.index < object.update_index())
        && object
            .previous_spec
            .as_deref()
            .is_some_and(|json| ServiceSpec::read(json).is_ok_and(|old| !old.has_same_tasks(spec)))
}
