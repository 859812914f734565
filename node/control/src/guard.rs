//! The state of a guarded update that both the orchestrator and the routing table need: whether one is in progress,
//! and the verdicts of the ingress nodes on its tasks.

use std::collections::BTreeMap;

use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::{UpdateState, Verdict};
use shoal_protocol::{Level, ServiceId, TaskId};

use crate::http::declared::{front_doors, routes_of};
use crate::store::Store;

/// The verdict on each task that has one.
pub type Verdicts = BTreeMap<TaskId, Verdict>;

/// Returns the verdicts on the new tasks of a service, or `None` unless they are being judged by their responses.
pub fn verdicts(service: ServiceId, store: &Store) -> Option<Verdicts> {
    let object = store.service(service)?;
    let state = object.progress_of_update(store.progress(service))?.state;
    let is_undecided = matches!(state, UpdateState::Updating | UpdateState::RollbackStarted);
    // A rollback is not guarded, as there is nothing further to go back to.
    if !is_undecided || object.rolled_back || !is_judged(store.service_spec(service)?, store) {
        return None;
    }

    let ingress_nodes = front_doors(store);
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

/// Returns whether the updates of a service are judged by its responses.
fn is_judged(spec: &ServiceSpec, store: &Store) -> bool {
    store.level() >= Level::GUARDED_UPDATES
        && spec.guard().is_some()
        && !routes_of(spec, store).is_empty()
}
