//! Looks up a service, node, task, secret, config or network by name or ID, with Docker's errors.

use shoal_protocol::Kind;
use shoal_protocol::record::SlotName;

use crate::snapshot::{
    NodeView, ObjectView, Selector, ServiceView, SnapshotQuery, TaskSelector, TaskView,
};
use crate::{Api, ApiError, Snapshot};

/// Upper bound on the matches that the error for an ambiguous name lists.
const MATCHES_LISTED_MAX: usize = 20;

impl Api {
    /// Returns the one service that matches `name`, and the snapshot that contained it. `counts` adds its task counts.
    pub(crate) async fn service(
        &self,
        name: &str,
        counts: bool,
    ) -> Result<(Snapshot, ServiceView), ApiError> {
        let selection = SnapshotQuery {
            services: Selector::Named(vec![name.to_owned()]),
            counts,
            ..SnapshotQuery::default()
        };
        let mut snapshot = self.backend.snapshot(selection).await?;
        let found = std::mem::take(&mut snapshot.services);
        exactly_one("service", name, found).map(|service| (snapshot, service))
    }

    /// Returns the one node that matches `name`, and the snapshot that contained it.
    pub(crate) async fn node(&self, name: &str) -> Result<(Snapshot, NodeView), ApiError> {
        let selection = SnapshotQuery {
            nodes: Selector::Named(vec![name.to_owned()]),
            ..SnapshotQuery::default()
        };
        let mut snapshot = self.backend.snapshot(selection).await?;
        let found = std::mem::take(&mut snapshot.nodes);

        // A machine that was reinstalled has the name of its former node.
        if found.len() > 1 && found.iter().all(|node| node.hostname() == name) {
            return Err(ambiguous_node(name, &found));
        }
        exactly_one("node", name, found).map(|node| (snapshot, node))
    }

    /// Returns the one object of a kind that matches `name`.
    pub(crate) async fn object(&self, kind: Kind, name: &str) -> Result<ObjectView, ApiError> {
        let selection = SnapshotQuery {
            objects: Some((kind, Selector::Named(vec![name.to_owned()]))),
            ..SnapshotQuery::default()
        };
        let found = self.backend.snapshot(selection).await?.objects;
        exactly_one(kind.name(), name, found)
    }

    /// Returns the one task that matches `name`, and the snapshot that contains its service.
    pub(crate) async fn task(&self, name: &str) -> Result<(Snapshot, TaskView), ApiError> {
        let selection = SnapshotQuery {
            tasks: TaskSelector::Named(name.to_owned()),
            ..SnapshotQuery::default()
        };
        let mut snapshot = self.backend.snapshot(selection).await?;
        let found = std::mem::take(&mut snapshot.tasks);

        if found.len() > 1 {
            return Err(ambiguous_task(name, &snapshot, &found));
        }
        exactly_one("task", name, found).map(|task| (snapshot, task))
    }
}

impl Snapshot {
    /// Returns the short name of a task: `db.1`, or `agent.HOSTNAME` for a global service. Its service has to be in
    /// this snapshot.
    pub(crate) fn task_name(&self, task: &TaskView) -> String {
        let service = self
            .services
            .iter()
            .find(|service| service.id == task.service);
        let service = match service {
            Some(service) => service.spec.name.clone(),
            None => task.service.to_string(),
        };

        match task.slot {
            SlotName::Node(_) if !task.hostname.is_empty() => {
                format!("{service}.{}", task.hostname)
            }
            slot => format!("{service}.{slot}"),
        }
    }
}

/// Returns the error for a host name that several nodes have, which lists their IDs.
fn ambiguous_node(name: &str, found: &[NodeView]) -> ApiError {
    let nodes: Vec<String> = found
        .iter()
        .take(MATCHES_LISTED_MAX)
        .map(|node| format!("{} ({})", node.id, node.state.name()))
        .collect();

    let ApiError {
        status, message, ..
    } = ApiError::ambiguous("node", name, found.len());
    ApiError::new(
        status,
        format!("{message}: use one of {}", nodes.join(", ")),
    )
}

/// Returns the error for a name that matches several tasks, which lists them.
fn ambiguous_task(name: &str, snapshot: &Snapshot, found: &[TaskView]) -> ApiError {
    let mut names: Vec<String> = found
        .iter()
        .take(MATCHES_LISTED_MAX)
        .map(|task| snapshot.task_name(task))
        .collect();
    if found.len() > names.len() {
        names.push("…".to_owned());
    }

    let ApiError {
        status, message, ..
    } = ApiError::ambiguous("task", name, found.len());
    ApiError::new(status, format!("{message}: {}", names.join(", ")))
}

fn exactly_one<T>(kind: &str, name: &str, mut found: Vec<T>) -> Result<T, ApiError> {
    match (found.len(), found.pop()) {
        (1, Some(object)) => Ok(object),
        (0, _) | (_, None) => Err(ApiError::not_found(kind, name)),
        (count, _) => Err(ApiError::ambiguous(kind, name, count)),
    }
}
