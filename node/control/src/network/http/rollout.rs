//! Tells the proxy the version and role of each task of a service that is being updated, and which tasks to judge.

use std::collections::{BTreeMap, BTreeSet};

use shoal_balancer::{Rollout, Scrutiny};
use shoal_protocol::http::HttpRoute;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;
use shoal_protocol::{NodeId, ServiceId, TaskId};

use super::declared::{ingress_nodes, routes_of};
use crate::membership::view::Health;
use crate::network::endpoints::Endpoint;
use crate::network::guard;
use crate::state::store::Store;

/// Describes the reachable `endpoints` of a service for the proxy of node `me`. Empty if no update is in progress.
pub(super) fn of_service(
    service: ServiceId,
    endpoints: &[Endpoint<'_>],
    store: &Store,
    me: NodeId,
    health: &impl Fn(NodeId) -> Health,
) -> BTreeMap<TaskId, Rollout> {
    let is_over = store.progress(service).is_none_or(|progress| {
        matches!(
            progress.state,
            UpdateState::Completed | UpdateState::RollbackCompleted
        )
    });
    if is_over {
        return BTreeMap::new();
    }

    let mut judges = ingress_nodes(store);
    judges.retain(|node| health(*node) == Health::Alive);

    // Tasks with the same template get the same version number.
    let mut versions = BTreeMap::new();
    let mut rollouts = BTreeMap::new();
    for endpoint in endpoints.iter().filter(|endpoint| endpoint.is_reachable()) {
        let next = versions.len();
        let version = *versions.entry(&endpoint.task.template).or_insert(next);
        let scrutiny = if !endpoint.is_judged {
            Scrutiny::None
        } else if prober(endpoint.node, &judges) == Some(me) {
            Scrutiny::Probed
        } else {
            Scrutiny::Delegated
        };
        rollouts.insert(
            endpoint.task.id,
            Rollout {
                version,
                role: endpoint.role,
                scrutiny,
            },
        );
    }
    rollouts
}

/// Returns the routes that guarded updates in progress replace by others. The old tasks serve them until they stop, as
/// the update may yet be rolled back.
pub(super) fn former_routes(store: &Store) -> Vec<(ServiceId, HttpRoute)> {
    let mut former = Vec::new();
    for (id, object, spec) in store
        .services()
        .filter(|(id, ..)| guard::is_pending(*id, store) || guard::is_guarding(*id, store))
    {
        let Some(Ok(previous)) = object.previous_spec.as_deref().map(ServiceSpec::read) else {
            continue;
        };

        let current = routes_of(spec);
        for route in routes_of(&previous) {
            if !current
                .iter()
                .any(|new| new.host == route.host && new.path == route.path)
            {
                former.push((id, route));
            }
        }
    }
    former
}

/// Returns the one ingress node that probes the tasks of `node`: itself if possible, where no link distorts the result.
fn prober(node: NodeId, judges: &BTreeSet<NodeId>) -> Option<NodeId> {
    judges.get(&node).or(judges.first()).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_ingress_node_probes_each_new_task() {
        let judges = [NodeId(1), NodeId(2)].into();
        for (node, want) in [(1, 1), (2, 2), (9, 1)] {
            assert_eq!(prober(NodeId(node), &judges), Some(NodeId(want)));
        }
    }
}
