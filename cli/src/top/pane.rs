//! The panes of `shoal top`, and the scope of the task list.

use shoal_protocol::docker_api::Task;

/// One of the lists on the screen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pane {
    Nodes,
    Services,
    Tasks,
    Leases,
    Ports,
    Events,
    Routes,
}

impl Pane {
    /// All panes, in the order of their numbers.
    pub(crate) const ALL: [Self; 7] = [
        Self::Nodes,
        Self::Services,
        Self::Tasks,
        Self::Leases,
        Self::Ports,
        Self::Events,
        Self::Routes,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Nodes => "Nodes",
            Self::Services => "Services",
            Self::Tasks => "Tasks",
            Self::Leases => "Leases",
            Self::Ports => "Ports",
            Self::Events => "Events",
            Self::Routes => "Routes",
        }
    }

    pub(crate) fn index(self) -> usize {
        Self::ALL.iter().position(|pane| *pane == self).unwrap_or(0)
    }

    pub(crate) fn step(self, steps: usize) -> Self {
        Self::ALL[(self.index() + steps) % Self::ALL.len()]
    }
}

/// The service or node whose tasks are shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The tasks of this service.
    Service(String),
    /// The tasks on this node.
    Node(String),
}

impl Scope {
    /// Returns true if the task belongs to the service or node.
    pub(crate) fn contains(&self, task: &Task) -> bool {
        match self {
            Self::Service(id) => task.service_id == *id,
            Self::Node(id) => task.node_id == *id,
        }
    }
}
