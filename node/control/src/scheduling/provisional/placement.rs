//! Chooses the survivors that cover for the tasks of lost nodes. Nodes with the same replicated state and the same view
//! compute the same result, so they need no agreement protocol.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::network::address::Share;
use shoal_protocol::{NodeId, ObjectId};

use super::eligibility::Original;
use crate::scheduler::{self, Cluster, Placed, Refusals, Request};
use crate::state::store::Store;

/// The survivors, and their remaining capacity.
#[derive(Debug)]
pub struct Survivors<'a> {
    store: &'a Store,
    /// All nodes, of which only the survivors are ready.
    pub cluster: Cluster,
    /// The number of addresses that the tasks placed so far use on each node, in each network.
    taken: BTreeMap<(NodeId, ObjectId), u64>,
}

/// The node for a provisional task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cover {
    /// The node, and the task's generic resources there.
    pub placed: Placed,
    /// False if the node has no spare address in one of the task's networks. Only a lease holder can give it one.
    pub has_addresses: bool,
}

impl<'a> Survivors<'a> {
    /// Returns a placement in which only the nodes of `group` get tasks.
    pub fn new(store: &'a Store, mut cluster: Cluster, group: &BTreeSet<NodeId>) -> Self {
        for (id, node) in &mut cluster.nodes {
            node.ready = group.contains(id) && store.node_status(*id).is_some();
            node.suspect = false;
        }
        Self {
            store,
            cluster,
            taken: BTreeMap::new(),
        }
    }

    /// Chooses the node that covers for a task, and counts the task there. The nodes in `avoid` are a last resort, and
    /// so are the `skip` best ones, which have already had their turn.
    pub fn place(
        &mut self,
        original: &Original<'_>,
        avoid: BTreeSet<NodeId>,
        skip: usize,
    ) -> Result<Cover, Refusals> {
        let attachments = original.template.networks.iter();
        let networks: Vec<ObjectId> = attachments
            .filter_map(|network| network.target.parse().ok())
            .collect();
        let ready = self
            .cluster
            .nodes
            .iter()
            .filter(|(_, node)| node.ready)
            .map(|(id, _)| *id);
        let (with_addresses, without): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
            ready.partition(|node| {
                networks
                    .iter()
                    .all(|network| self.has_address(*node, *network))
            });

        let mut request = Request::new(original.service, &original.template, &original.task.ports);
        // Only the tasks on survivors count for the placement preferences.
        request.staying = self.cluster.tasks_of(original.service).clone();
        request
            .staying
            .retain(|node, _| with_addresses.contains(node) || without.contains(node));
        // Without a quorum, a node that has no spare address cannot get one, so it is a last resort too.
        request.avoid = &avoid | &without;
        for _ in 0..skip {
            let skipped = scheduler::place(&request, &self.cluster)?;
            request.avoid.insert(skipped);
        }

        let node = scheduler::place(&request, &self.cluster)?;
        for network in networks {
            *self.taken.entry((node, network)).or_default() += 1;
        }
        Ok(Cover {
            placed: scheduler::assign(&request, node, &mut self.cluster),
            has_addresses: with_addresses.contains(&node),
        })
    }

    /// Returns whether a node has a spare address in a network, beyond its own demand and the tasks placed so far.
    fn has_address(&self, node: NodeId, network: ObjectId) -> bool {
        let shares = self
            .store
            .shares(network)
            .map_or(&[][..], |shares| shares.of_node(node));

        let demand = self
            .store
            .demand(node)
            .and_then(|demand| demand.networks.get(&network));
        let used = demand.map_or(0, |demand| u64::from(demand.addresses));
        let taken = self.taken.get(&(node, network)).copied().unwrap_or(0);

        let assigned: u64 = shares.iter().copied().map(Share::count).sum();
        assigned > used + taken
    }
}
