//! Peer-to-peer layer sharing: chooses the nodes to ask for an image's layers before the registry.
//!
//! Nodes that need the same image at the same time form a tree, and only its root pulls from the registry. No messages
//! are needed to agree on the tree: each node asks only nodes with a lower ID. So there is no deadlock, even if nodes
//! know of different tasks, or pull different images with a common base.

use std::collections::BTreeSet;

use shoal_protocol::image::Reference;
use shoal_protocol::{NodeId, TaskState};

use crate::membership::view::Health;
use crate::state::store::Store;

/// Number of children of each node in the tree.
const FANOUT: usize = 3;

/// Returns the nodes that `me` asks for the layers of an image, the best one first.
pub fn peers_for(
    store: &Store,
    me: NodeId,
    image: &str,
    health: impl Fn(NodeId) -> Health,
) -> Vec<NodeId> {
    let mut holders = BTreeSet::new();
    let mut pulling = BTreeSet::new();
    for (service, _, spec) in store.services() {
        let named = spec.task_template.container_spec.image_to_pull();
        let is_same_image = Reference::parse(named)
            .is_some_and(|reference| reference.with_default_tag().to_string() == image);
        if !is_same_image {
            continue;
        }

        // Templates are searched as JSON text. The quotes keep `app:1` from matching `app:10`.
        let quoted = format!("\"{named}\"");
        for task in store.slots(service).flat_map(|(_, slot)| &slot.tasks) {
            let Some(node) = task.node else { continue };
            if node == me || health(node) != Health::Alive {
                continue;
            }
            // During an update, tasks have the image of an earlier spec.
            let template = store.template(service, task);
            if !template.is_some_and(|template| template.contains(&quoted)) {
                continue;
            }

            let report = store.report(node, task.id);
            // A node that has created the container must have the image.
            if report.is_some_and(|report| !report.container_id.is_empty()) {
                holders.insert(node);
            } else if task.desired <= TaskState::Running
                && report.is_none_or(|report| report.state <= TaskState::Preparing)
            {
                pulling.insert(node);
            }
        }
    }

    choose(me, &holders, &(&pulling - &holders))
}

/// Returns the parent of `me` in the tree, and then its root. Nodes that have the image come before those that pull it.
fn choose(me: NodeId, holders: &BTreeSet<NodeId>, pulling: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let mut order: Vec<NodeId> = holders.iter().copied().collect();
    // Each node sorts these differently, which spreads the load.
    order.sort_by_key(|node| node.0 ^ me.0);

    // Only pulling nodes with a lower ID are asked, so that no two nodes wait for each other.
    let before: Vec<NodeId> = pulling.range(..me).copied().collect();
    // The position of `me` among the children in the tree. If no node has the image, the first pulling node is the
    // root, which is not a child.
    let position = before.len().saturating_sub(usize::from(order.is_empty()));
    order.extend(before);

    let parent = order.get(position / FANOUT);
    let root = order.first();
    let mut chosen: Vec<NodeId> = [parent, root].into_iter().flatten().copied().collect();
    chosen.dedup();
    chosen
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn parents(holders: u128, pulling: u128) -> BTreeMap<NodeId, Option<NodeId>> {
        let holders = (1..=holders).map(NodeId).collect();
        let pulling = (100..100 + pulling).map(NodeId).collect::<BTreeSet<_>>();
        let parent = |me: &NodeId| {
            (
                *me,
                choose(*me, &holders, &(&pulling - &[*me].into()))
                    .first()
                    .copied(),
            )
        };
        pulling.iter().map(parent).collect()
    }

    #[test]
    fn peers_form_a_tree_with_one_root_and_fanout_three() {
        for (holders, pulling, want_roots) in
            [(0, 1, 1), (0, 2, 1), (0, 40, 1), (1, 1, 0), (1, 40, 0)]
        {
            let parents = parents(holders, pulling);
            assert_eq!(
                parents.values().filter(|parent| parent.is_none()).count(),
                want_roots,
                "{holders} {pulling}"
            );
            for (node, parent) in &parents {
                assert!(
                    parent.is_none()
                        || parents.values().filter(|other| *other == parent).count() <= FANOUT
                );
                let way = std::iter::successors(Some(*node), |node| *parents.get(node)?);
                assert!(
                    way.take(10).count() <= 5,
                    "{holders} {pulling}: a circle, or a long way"
                );
            }
        }
    }
}
