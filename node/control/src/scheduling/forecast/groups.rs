//! Finds the nodes that stay connected after a loss. Nodes that used the lost node as their relay may be cut off.

use std::collections::BTreeSet;

use shoal_protocol::NodeId;

/// Returns the group of connected nodes that has the most voters, or else the most nodes. All pairs have a direct link
/// unless they are in `indirect`.
pub(super) fn largest(
    nodes: &BTreeSet<NodeId>,
    indirect: &BTreeSet<[NodeId; 2]>,
    voters: &[NodeId],
) -> BTreeSet<NodeId> {
    let mut remaining = nodes.clone();
    let mut groups: Vec<BTreeSet<NodeId>> = Vec::new();
    while let Some(first) = remaining.pop_first() {
        let mut group = BTreeSet::new();
        let mut frontier = vec![first];
        while let Some(node) = frontier.pop() {
            group.insert(node);
            frontier.extend(remaining.extract_if(.., |other| {
                !indirect.contains(&[node.min(*other), node.max(*other)])
            }));
        }
        groups.push(group);
    }

    let best = groups.into_iter().max_by_key(|group| {
        let votes = voters.iter().filter(|voter| group.contains(voter)).count();
        (votes, group.len())
    });
    best.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_stay_together_only_if_a_relay_is_left() {
        let indirect = [[NodeId(2), NodeId(3)]].into();
        let group = |nodes: &[u128]| {
            let nodes = nodes.iter().copied().map(NodeId).collect();
            let found = largest(&nodes, &indirect, &[NodeId(1), NodeId(2)]);
            Vec::from_iter(found.into_iter().map(|node| node.0))
        };
        assert_eq!(group(&[2, 3]), [2]);
        assert_eq!(group(&[2, 3, 4]), [2, 3, 4]);
        assert!(group(&[]).is_empty());
    }
}
