//! Collects the problems that only the affected node knows of, such as its full disk, by asking the nodes in turn.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::NodeId;
use shoal_protocol::value::Alerts;

use crate::findings::{LOCAL, Problem, one_line};

/// Number of nodes whose turn it is in one round. As many nodes with problems are asked besides.
const NODES_PER_ROUND: usize = 8;

/// Upper bounds on the problems that are taken from one node, and on the bytes of their keys.
const PROBLEMS_MAX: usize = 16;
const KEY_BYTES_MAX: usize = 64;

/// The last answers of the nodes.
#[derive(Debug, Default)]
pub struct LocalProblems {
    answers: BTreeMap<NodeId, Vec<Problem>>,
    turn: usize,
}

impl LocalProblems {
    /// Returns the nodes to ask in this round, and forgets the answers of those that are not `ready`.
    pub fn next_round(&mut self, ready: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        self.answers.retain(|node, _| ready.contains(node));
        self.turn = (self.turn + NODES_PER_ROUND) % ready.len().max(1);
        let troubled = self
            .answers
            .iter()
            .filter(|(_, problems)| !problems.is_empty())
            .map(|(node, _)| node);
        let in_turn = ready.iter().cycle().skip(self.turn).take(NODES_PER_ROUND);
        in_turn
            .chain(troubled.take(NODES_PER_ROUND))
            .copied()
            .collect()
    }

    /// Takes the problems of a node's own `status`.
    pub fn record(&mut self, node: NodeId, hostname: &str, problems: &[Problem]) {
        let local = problems
            .iter()
            .filter(|problem| problem.key.len() <= KEY_BYTES_MAX)
            .filter_map(|problem| {
                let key = format!("{LOCAL}{node}/{}", problem.key.strip_prefix(LOCAL)?);
                Some(Problem {
                    key,
                    message: one_line(&format!("on {hostname}: {}", problem.message)),
                })
            });
        self.answers
            .insert(node, local.take(PROBLEMS_MAX).collect());
    }

    /// Returns the problems of all nodes. The alerts of a member that has not answered stay as they are.
    pub fn all(&self, alerts: &Alerts, is_member: impl Fn(NodeId) -> bool) -> Vec<Problem> {
        let node_of = |key: &str| key.strip_prefix(LOCAL)?.split_once('/')?.0.parse().ok();
        let is_silent = |node: NodeId| is_member(node) && !self.answers.contains_key(&node);
        let unknown = alerts
            .firing
            .iter()
            .filter(|(key, _)| node_of(key).is_some_and(is_silent));
        let unknown = unknown.map(|(key, message)| Problem {
            key: key.clone(),
            message: message.clone(),
        });
        self.answers
            .values()
            .flatten()
            .cloned()
            .chain(unknown)
            .collect()
    }
}

/// Returns a problem of a node's `status` for readers who do not know which node was asked.
pub fn naming_node(problem: &Problem, hostname: &str) -> Problem {
    Problem {
        key: problem.key.clone(),
        message: problem
            .message
            .replace("this node", &format!("node {hostname}")),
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
        let problem = |key: &str| Problem {
            key: key.to_owned(),
            message: "full".to_owned(),
        };
        let mut local = LocalProblems::default();
        local.record(NodeId(2), "n2", &[problem("local/disk"), problem("quorum")]);
        let found = local.all(&Alerts::default(), |_| true);
        assert_eq!(
            found,
            [Problem {
                key: format!("local/{}/disk", NodeId(2)),
                message: "on n2: full".to_owned()
            }]
        );
        let alerts = Alerts {
            firing: [(found[0].key.clone(), found[0].message.clone())].into(),
            ..Alerts::default()
        };
        let mut successor = LocalProblems::default();
        assert_eq!(successor.all(&alerts, |_| true), found);
        assert_eq!(successor.all(&alerts, |_| false), []);
        successor.record(NodeId(2), "n2", &[]);
        assert_eq!(successor.all(&alerts, |_| true), []);
    }
}
