//! The state of a guarded update that both the orchestrator and the endpoints need: whether one is in progress,
//! and the verdicts of the ingress nodes on its tasks.

use std::collections::BTreeMap;

use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::{UpdateState, Verdict};
use shoal_protocol::{Level, ServiceId, TaskId};

use crate::network::http::declared::{ingress_nodes, routes_of};
use crate::state::store::Store;

/// The verdict on each task that has one.
pub type Verdicts = BTreeMap<TaskId, Verdict>;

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
            .is_some_and(|spec| !routes_of(spec, store).is_empty())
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
        && store.level() >= Level::GUARDED_UPDATES
        && spec.guard().is_some()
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
