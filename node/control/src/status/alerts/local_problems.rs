//! Collects the problems that only the affected node knows of, such as its full disk, by polling the nodes round-robin.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::NodeId;
use shoal_protocol::value::Alerts;

use crate::status::findings::{LOCAL, Problem, keys_of_node, one_line};

/// Number of nodes that are polled round-robin in one round. Up to as many nodes with problems are polled in addition.
const NODES_PER_ROUND: usize = 8;

/// Upper bounds on the problems that are accepted from one node, and on the bytes of their keys.
const PROBLEMS_MAX: usize = 16;
const KEY_BYTES_MAX: usize = 64;

/// The last response of each node.
#[derive(Debug, Default)]
pub struct LocalProblems {
    responses: BTreeMap<NodeId, Vec<Problem>>,
    turn: usize,
}

impl LocalProblems {
    /// Returns the nodes to poll in this round, and forgets the responses of those that are not `ready`.
    pub fn next_round(&mut self, ready: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        self.responses.retain(|node, _| ready.contains(node));
        self.turn = (self.turn + NODES_PER_ROUND) % ready.len().max(1);

        let troubled = self
            .responses
            .iter()
            .filter(|(_, problems)| !problems.is_empty())
            .map(|(node, _)| node);
        let in_turn = ready.iter().cycle().skip(self.turn).take(NODES_PER_ROUND);
        in_turn
            .chain(troubled.take(NODES_PER_ROUND))
            .copied()
            .collect()
    }

    /// Records the problems in a node's own `status`.
    pub fn record(&mut self, node: NodeId, hostname: &str, problems: &[Problem]) {
        self.responses
            .insert(node, of_other_node(node, hostname, problems));
    }

    /// Returns the problems of all nodes. The alerts of a member that has not responded stay unchanged.
    pub fn all(&self, alerts: &Alerts, is_member: impl Fn(NodeId) -> bool) -> Vec<Problem> {
        let mut problems: Vec<Problem> = self.responses.values().flatten().cloned().collect();

        for (key, message) in &alerts.firing {
            if let Some(node) = node_of(key)
                && is_member(node)
                && !self.responses.contains_key(&node)
            {
                problems.push(Problem::new(key, message));
            }
        }
        problems
    }
}

/// Returns the local problems among those that a node has found, each with that node in its key and its message.
pub fn of_other_node(node: NodeId, hostname: &str, problems: &[Problem]) -> Vec<Problem> {
    let local = problems
        .iter()
        .filter(|problem| problem.key.len() <= KEY_BYTES_MAX)
        .filter_map(|problem| {
            let key = format!("{LOCAL}{node}/{}", problem.key.strip_prefix(LOCAL)?);
            let message = one_line(&format!("on {hostname}: {}", problem.message));
            Some(Problem::new(key, message).caused_by(keys_of_node(node)))
        });
    local.take(PROBLEMS_MAX).collect()
}

/// Returns the node in the key of a local problem.
fn node_of(key: &str) -> Option<NodeId> {
    let (node, _) = key.strip_prefix(LOCAL)?.split_once('/')?;
    node.parse().ok()
}

/// Replaces "this node" in a problem by the node's host name, for readers who do not know which node was polled.
pub fn naming_node(problem: &Problem, hostname: &str) -> Problem {
    Problem {
        message: problem
            .message
            .replace("this node", &format!("node {hostname}")),
        ..problem.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_has_its_turn() {
        let ready: BTreeSet<NodeId> = (0..20).map(NodeId).collect();
        let mut local = LocalProblems::default();
        assert_eq!(
            (0..3)
                .flat_map(|_| local.next_round(&ready))
                .collect::<BTreeSet<_>>(),
            ready
        );
    }

    #[test]
    fn only_an_answer_or_the_removal_of_a_node_resolves_its_problems() {
        let problem = |key: &str| Problem::new(key, "full");
        let mut local = LocalProblems::default();
        local.record(NodeId(2), "n2", &[problem("local/disk"), problem("quorum")]);
        let found = local.all(&Alerts::default(), |_| true);
        let want = Problem::new(format!("local/{}/disk", NodeId(2)), "on n2: full");
        assert_eq!(found, [want.clone().caused_by(keys_of_node(NodeId(2)))]);
        let alerts = Alerts {
            firing: [(found[0].key.clone(), found[0].message.clone())].into(),
            ..Alerts::default()
        };
        let mut successor = LocalProblems::default();
        assert_eq!(successor.all(&alerts, |_| true), [want]);
        assert_eq!(successor.all(&alerts, |_| false), []);
        successor.record(NodeId(2), "n2", &[]);
        assert_eq!(successor.all(&alerts, |_| true), []);
    }
}
