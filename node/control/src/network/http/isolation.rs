//! Decides whether a node is cut off from the rest of its cluster, for the health endpoint that load balancers check.

use std::collections::BTreeSet;

use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::data_class::DataClass;
use shoal_protocol::{NodeId, ServiceId};

use crate::membership::partition::is_at_least_half;
use crate::membership::view::Health;
use crate::state::store::Store;

/// How much of its cluster a node reaches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Isolation {
    /// It reaches a quorum, so anything that it cannot serve is down everywhere.
    #[default]
    None,
    /// It has no quorum, but reaches at least half of the members. The others may well be dead.
    Half,
    /// It reaches less than half of the members, so the fault is probably on its own side.
    Minority,
}

impl Isolation {
    /// Returns the isolation of a node with this view.
    pub fn find(store: &Store, hears_majority: bool, health: impl Fn(NodeId) -> Health) -> Self {
        if hears_majority {
            return Self::None;
        }

        let members = store.listed().filter(|node| !health(*node).is_gone());
        let reached = store.listed().filter(|node| !is_lost(health(*node)));
        if is_at_least_half(reached.count(), members.count()) {
            Self::Half
        } else {
            Self::Minority
        }
    }
}

/// Returns true if a node is gone or suspect. Suspects count because an isolated node has no peer to confirm them.
pub(super) fn is_lost(health: Health) -> bool {
    health == Health::Suspect || health.is_gone()
}

/// Returns the names of the services that share a network with a stateful service whose tasks are all on lost nodes.
pub(super) fn without_database(
    store: &Store,
    health: &impl Fn(NodeId) -> Health,
) -> BTreeSet<String> {
    let mut networks = BTreeSet::new();
    for (id, _, spec) in store.services() {
        if is_lost_database(store, id, spec, health) {
            networks.extend(networks_of(spec));
        }
    }

    store
        .services()
        .filter(|(_, _, spec)| networks_of(spec).any(|network| networks.contains(network)))
        .map(|(_, _, spec)| spec.name.clone())
        .collect()
}

/// Returns true if a service keeps data, is not a job, and has placed tasks that are all on lost nodes.
fn is_lost_database(
    store: &Store,
    id: ServiceId,
    spec: &ServiceSpec,
    health: &impl Fn(NodeId) -> Health,
) -> bool {
    // A slot gets a home once its task reports that it keeps data, which the spec alone may not show.
    let has_home = store.slots(id).any(|(_, slot)| slot.home.is_some());
    if spec.mode.is_job() || !has_home && spec.declared_class() == DataClass::Stateless {
        return false;
    }

    let tasks = store.slots(id).flat_map(|(_, slot)| slot.current());
    let nodes: Vec<NodeId> = tasks.filter_map(|task| task.node).collect();
    !nodes.is_empty() && nodes.into_iter().all(|node| is_lost(health(node)))
}

fn networks_of(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    let networks = spec.task_template.networks.iter();
    networks.map(|network| &network.target)
}
