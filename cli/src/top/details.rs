//! The details window of `shoal top`: all fields of a task or an event.

use shoal_protocol::WallTime;
use shoal_protocol::docker_api::Task;

use super::snapshot::{ClusterEvent, Snapshot};
use crate::top::rows::clean;

pub(crate) fn event_fields(event: &ClusterEvent) -> Vec<(String, String)> {
    let mut pairs = vec![
        ("When", WallTime(event.nanos).to_string()),
        ("Type", event.kind.clone()),
        ("Action", event.action.clone()),
        ("ID", event.id.clone()),
    ];
    pairs.extend(
        event
            .attributes
            .iter()
            .map(|(key, value)| (key.as_str(), value.clone())),
    );
    displayable(pairs)
}

pub(crate) fn task_fields(snapshot: &Snapshot, task: &Task) -> Vec<(String, String)> {
    displayable(vec![
        ("Task", task.id.clone()),
        (
            "Service",
            snapshot.service_name(&task.service_id).to_owned(),
        ),
        ("Node", task.node_name().to_owned()),
        ("Image", task.spec.container_spec.image.clone()),
        ("State", task.status.state.name().to_owned()),
        ("Desired", task.desired_state.name().to_owned()),
        ("Since", task.status.timestamp.clone()),
        ("Created", task.created_at.clone()),
        ("Message", task.status.message.clone()),
        ("Error", task.status.err.clone()),
    ])
}

/// Drops the empty fields and cleans the others for the screen.
fn displayable(pairs: Vec<(&str, String)>) -> Vec<(String, String)> {
    pairs
        .into_iter()
        .filter(|(_, text)| !text.is_empty())
        .map(|(name, text)| (clean(name), clean(&text)))
        .collect()
}
