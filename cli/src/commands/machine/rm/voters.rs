//! Refuses a removal after which the cluster would survive fewer losses than its machines allow. Pure.

use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::{Node, NodeState};
use shoal_protocol::peer::lease::voter_count;

/// The removal would leave fewer voters, although enough machines remain.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "without it the voters would go from {before} to {after}, and the cluster would survive fewer losses; first \
     {remedy}. To accept that, run 'shoal node demote {name}' first"
)]
pub(super) struct FewerVoters {
    name: String,
    before: usize,
    after: usize,
    remedy: String,
}

/// Fails if removing `leaving` costs voters that another of `nodes` could make up for. A cluster may still shrink.
pub(super) fn check(nodes: &[Node], leaving: &Node) -> Result<(), FewerVoters> {
    let others = Vec::from_iter(nodes.iter().filter(|node| node.id != leaving.id));
    let managers = others.iter().filter(|node| can_vote(node)).count();
    let before = voter_count(managers + usize::from(can_vote(leaving)));
    let after = voter_count(managers);

    let substitutes = others.iter().filter(|node| !can_vote(node));
    let substitute = substitutes.max_by_key(|node| is_ready(node));
    let Some(substitute) = substitute.filter(|_| after < before) else {
        return Ok(());
    };

    let name = &substitute.description.hostname;
    let remedy = if is_ready(substitute) {
        format!("run 'shoal node promote {name}'")
    } else {
        format!("bring {name} back, or add a machine")
    };
    Err(FewerVoters {
        name: leaving.description.hostname.clone(),
        before,
        after,
        remedy,
    })
}

fn can_vote(node: &Node) -> bool {
    node.spec.role == Role::Manager && is_ready(node)
}

fn is_ready(node: &Node) -> bool {
    node.status.state == NodeState::Ready
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a node for each letter: a manager or a worker, in lower case if it is down.
    fn nodes(letters: &str) -> Vec<Node> {
        let node = |(index, letter): (usize, char)| {
            let mut node = Node {
                id: format!("n{}", index + 1),
                ..Node::default()
            };
            node.description.hostname.clone_from(&node.id);
            node.spec.role = if "Mm".contains(letter) {
                Role::Manager
            } else {
                Role::Worker
            };
            node.status.state = if letter.is_uppercase() {
                NodeState::Ready
            } else {
                NodeState::Down
            };
            node
        };
        letters.chars().enumerate().map(node).collect()
    }

    #[test]
    fn the_first_node_leaves_unless_another_could_keep_the_voters() {
        for (cluster, want) in [
            ("MMMM", ""),
            ("MMM", ""),
            ("MMW", ""),
            ("WMMM", ""),
            ("mMMM", ""),
            (
                "MMMWw",
                "from 3 to 1, and the cluster would survive fewer losses; first run 'shoal node promote n4'",
            ),
            ("MMMm", "first bring n4 back"),
            ("MMMMMW", "from 5 to 3"),
        ] {
            let nodes = nodes(cluster);
            let refusal = check(&nodes, &nodes[0])
                .err()
                .map(|error| error.to_string());
            assert_eq!(refusal.is_none(), want.is_empty(), "{cluster}");
            assert!(refusal.unwrap_or_default().contains(want), "{cluster}");
        }
    }
}
