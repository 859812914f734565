//! Placement preferences: spreads a service's tasks over groups of nodes.
//!
//! The nodes form a tree: each preference divides the nodes of a branch by their values of one label, and nodes without
//! the label are a branch of their own. From the outermost preference inwards, a task goes to the branch with the
//! fewest tasks of the service. Branches in which no node may get the task are ignored. Only tasks that stay are
//! counted; the orchestrator decides which those are. Source of the model: SwarmKit, `scheduler/decision_tree.go`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use shoal_protocol::spec::{PREFERENCES_MAX, SpreadKey};

use super::rank::Rank;
use super::{Cluster, Node, Request};

/// The rank of a node, or of the best node of a branch, with spreading taken into account; the lowest is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SpreadRank {
    /// Suspect and avoided: nodes that are chosen only if no other fits. This takes precedence over the spread.
    last_resort: (bool, bool),
    /// Number of the service's tasks in the node's branch, for each preference.
    tasks: [u64; PREFERENCES_MAX],
    pub(super) rank: Rank,
}

/// The number of staying tasks of a service in each branch.
pub(super) struct Branches<'a> {
    tasks: BTreeMap<Vec<&'a str>, u64>,
}

impl<'a> Branches<'a> {
    pub(super) fn new(request: &Request<'_>, cluster: &'a Cluster) -> Self {
        let mut tasks = BTreeMap::new();
        if request.spread.is_empty() {
            return Self { tasks };
        }

        for (id, count) in &request.staying {
            let Some(node) = cluster.nodes.get(id) else {
                continue;
            };
            let path = path(&request.spread, node);
            for depth in 1..=path.len() {
                *tasks.entry(path[..depth].to_vec()).or_default() += count;
            }
        }
        Self { tasks }
    }

    /// Returns the spread rank of a node that may get the task.
    pub(super) fn spread_rank(&self, request: &Request<'_>, node: &Node, rank: Rank) -> SpreadRank {
        let mut spread_rank = SpreadRank::from_rank(rank);
        let path = path(&request.spread, node);
        for depth in 1..=path.len().min(PREFERENCES_MAX) {
            spread_rank.tasks[depth - 1] = self.tasks_in(&path[..depth]);
        }
        spread_rank
    }

    fn tasks_in(&self, path: &[&str]) -> u64 {
        self.tasks.get(path).copied().unwrap_or(0)
    }
}

impl SpreadRank {
    fn from_rank(rank: Rank) -> Self {
        Self {
            last_resort: (rank.suspect, rank.avoided),
            tasks: [0; PREFERENCES_MAX],
            rank,
        }
    }
}

/// Returns the node's values of the labels in `spread`, outermost first; empty for a label that it lacks.
pub(super) fn path<'a>(spread: &[SpreadKey], node: &'a Node) -> Vec<&'a str> {
    spread.iter().map(|key| label_value(key, node)).collect()
}

fn label_value<'a>(key: &SpreadKey, node: &'a Node) -> &'a str {
    let value = match key {
        SpreadKey::NodeLabel(name) => node.labels.get(name),
        SpreadKey::EngineLabel(name) => node.engine_labels.get(name),
    };
    value.map_or("", String::as_str)
}

/// The nodes that may get a task, as a tree in which every branch knows its best node. Placing a task changes only one
/// path of the tree.
#[derive(Debug, Clone)]
pub(super) enum Tree {
    Nodes(BinaryHeap<Reverse<Rank>>),
    Branches {
        best: BinaryHeap<Reverse<(SpreadRank, usize)>>,
        branches: Vec<Branch>,
    },
}

#[derive(Debug, Clone)]
pub(super) struct Branch {
    /// Number of the service's tasks that stay in the branch, including those on nodes that accept no more.
    tasks: u64,
    tree: Tree,
}

impl Tree {
    pub(super) fn new(request: &Request<'_>, cluster: &Cluster, fitting: Vec<Rank>) -> Self {
        if request.spread.is_empty() {
            return Self::leaf(fitting);
        }

        let branches = Branches::new(request, cluster);
        let mut members = Vec::new();
        for rank in fitting {
            if let Some(node) = cluster.nodes.get(&rank.id) {
                members.push((path(&request.spread, node), rank));
            }
        }
        Self::build(&branches, 0, members)
    }

    fn leaf(fitting: Vec<Rank>) -> Self {
        Self::Nodes(fitting.into_iter().map(Reverse).collect::<Vec<_>>().into())
    }

    /// Builds the subtree of nodes whose first `level` labels are equal.
    fn build(counts: &Branches<'_>, level: usize, members: Vec<(Vec<&str>, Rank)>) -> Self {
        let mut by_value: BTreeMap<&str, Vec<(Vec<&str>, Rank)>> = BTreeMap::new();
        let mut fitting = Vec::new();
        for (path, rank) in members {
            match path.get(level) {
                Some(&value) => by_value.entry(value).or_default().push((path, rank)),
                None => fitting.push(rank),
            }
        }
        if by_value.is_empty() {
            return Self::leaf(fitting);
        }

        let branches: Vec<Branch> = by_value
            .into_values()
            .map(|members| Branch::new(counts, level, members))
            .collect();
        let best = branches
            .iter()
            .enumerate()
            .filter_map(|(index, branch)| Some(Reverse((branch.spread_rank(level)?, index))))
            .collect();
        Self::Branches { best, branches }
    }

    /// Gives a task to the best node. `assign` counts the task there and returns the node's new rank, or `None` if the
    /// node may not get another one.
    pub(super) fn place(
        &mut self,
        level: usize,
        assign: &mut dyn FnMut(Rank) -> Option<Rank>,
    ) -> Option<()> {
        match self {
            Self::Nodes(heap) => {
                let Reverse(rank) = heap.pop()?;
                if let Some(rank) = assign(rank) {
                    heap.push(Reverse(rank));
                }
            }
            Self::Branches { best, branches } => {
                let Reverse((_, index)) = best.pop()?;
                let branch = branches.get_mut(index)?;
                branch.tree.place(level + 1, assign)?;
                branch.tasks += 1;

                if let Some(spread_rank) = branch.spread_rank(level) {
                    best.push(Reverse((spread_rank, index)));
                }
            }
        }
        Some(())
    }

    pub(super) fn best(&self) -> Option<SpreadRank> {
        match self {
            Self::Nodes(heap) => heap
                .peek()
                .map(|Reverse(rank)| SpreadRank::from_rank(*rank)),
            Self::Branches { best, .. } => {
                best.peek().map(|Reverse((spread_rank, _))| *spread_rank)
            }
        }
    }
}

impl Branch {
    /// Builds the branch of nodes whose labels are equal up to and including the one at `level`.
    fn new(counts: &Branches<'_>, level: usize, members: Vec<(Vec<&str>, Rank)>) -> Self {
        Self {
            tasks: members
                .first()
                .map_or(0, |(path, _)| counts.tasks_in(&path[..=level])),
            tree: Tree::build(counts, level + 1, members),
        }
    }

    /// Returns the spread rank of the branch's best node, as seen by the tree at `level` that contains the branch.
    fn spread_rank(&self, level: usize) -> Option<SpreadRank> {
        let mut spread_rank = self.tree.best()?;
        spread_rank.tasks[level] = self.tasks;
        Some(spread_rank)
    }
}
