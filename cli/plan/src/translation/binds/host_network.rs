//! Finds the services that have to share a node because they call each other in the host's network. Pure.

use std::collections::BTreeSet;

use shoal_compose::Stack;
use shoal_protocol::spec::{NodeNetwork, ServiceSpec};

use super::placement::PINNED_LABEL;
use crate::cluster::Cluster;
use crate::translation::remarks::Remarks;

/// Returns the services with `network_mode: host` and one task. Replicas need a node each for their ports.
pub(super) fn users(stack: &Stack) -> Vec<&ServiceSpec> {
    let services = stack.services.iter();
    services
        .filter(|service| service.has_host_network)
        .map(|service| &service.spec)
        .filter(|spec| spec.tasks_at_once().is_some_and(|tasks| tasks <= 1))
        .collect()
}

/// Returns the names of the services to pin to one node.
pub(super) fn sharers(stack: &Stack, cluster: &Cluster, remarks: &mut Remarks) -> BTreeSet<String> {
    let users = users(stack);
    let eligible = Vec::from_iter(users.iter().map(|spec| cluster.eligible_nodes(spec)));

    // Mutually exclusive constraints are the user's own decision.
    let has_common_node = cluster
        .nodes
        .iter()
        .filter(|node| cluster.paths.contains_key(&node.id))
        .any(|node| eligible.iter().all(|nodes| nodes.contains(&node)));
    if users.len() < 2 || !has_common_node {
        return BTreeSet::new();
    }

    // Services that were deployed to separate nodes may have data there, so they are not moved.
    let pins: Vec<Option<&String>> = users
        .iter()
        .filter_map(|spec| cluster.spec(&spec.name))
        .filter(|running| running.task_template.node_network() == NodeNetwork::Host)
        .map(|running| running.labels.get(PINNED_LABEL))
        .collect();
    let names = users.iter().map(|spec| spec.name.clone());
    if pins.len() < 2 || pins.iter().all(|pin| pin.is_some() && *pin == pins[0]) {
        return names.collect();
    }

    if eligible.iter().any(|nodes| nodes.len() > 1) {
        remarks.warnings.push(format!(
            "{} use the host's network, but were deployed to run on any node; if they call each other, give them the \
             same constraint, such as node.hostname==NAME",
            Vec::from_iter(names).join(", ")
        ));
    }
    BTreeSet::new()
}

/// Returns a note that names the node of these pinned services, if that node is new to one of them.
pub(super) fn note(stack: &Stack, sharers: &BTreeSet<String>, cluster: &Cluster) -> Option<String> {
    let moved = users(stack).into_iter().find(|spec| {
        let old = cluster
            .spec(&spec.name)
            .and_then(|old| old.labels.get(PINNED_LABEL));
        sharers.contains(&spec.name) && old != spec.labels.get(PINNED_LABEL)
    })?;
    let id = moved.labels.get(PINNED_LABEL)?;
    let node = cluster.nodes.iter().find(|node| node.id == *id)?;

    Some(format!(
        "{} stay on node {}, as they share the host's network; if it is lost, deploy again to move them",
        Vec::from_iter(sharers.iter().map(String::as_str)).join(", "),
        node.description.hostname
    ))
}
