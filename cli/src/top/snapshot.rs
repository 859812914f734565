//! Snapshots of the cluster for `shoal top`, and the events between them.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_protocol::docker_api::{Node, Service, Task};
use shoal_protocol::spec::LABEL_STACK;
use shoal_protocol::status::StatusReport;
use shoal_protocol::text::natural_sort::sort_by_name;

use crate::commands::tasks::sort_key;
use crate::top::traffic::Traffic;

/// The state of the cluster at one point in time.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    /// Time of the snapshot in nanoseconds since 1970.
    pub(crate) at: i128,
    /// Problems, leases and voters.
    pub(crate) status: StatusReport,
    /// Nodes, sorted by host name.
    pub(crate) nodes: Vec<Node>,
    /// Services, sorted by stack and name.
    pub(crate) services: Vec<Service>,
    /// Tasks, sorted by service and slot, the newest first.
    pub(crate) tasks: Vec<Task>,
    /// Counters of the published ports on the node that the client is connected to.
    pub(crate) traffic: Traffic,
}

impl Snapshot {
    /// Sorts the daemon's responses for the screen.
    pub(crate) fn sorted(mut self) -> Self {
        sort_by_name(&mut self.nodes, |node| &node.description.hostname);
        sort_by_name(&mut self.services, |service| &service.spec.name);
        self.services.sort_by(|one, other| {
            one.spec
                .labels
                .get(LABEL_STACK)
                .cmp(&other.spec.labels.get(LABEL_STACK))
        });

        let names: BTreeMap<&str, &str> = self
            .services
            .iter()
            .map(|service| (service.id.as_str(), service.spec.name.as_str()))
            .collect();
        self.tasks
            .sort_by(|a, b| task_order(&names, a).cmp(&task_order(&names, b)));
        self
    }

    /// Returns the host name of a node, or its identifier if it has none.
    pub(crate) fn hostname<'a>(&'a self, id: &'a str) -> &'a str {
        let node = self.nodes.iter().find(|node| node.id == id);
        node.map(|node| node.description.hostname.as_str())
            .filter(|name| !name.is_empty())
            .unwrap_or(id)
    }

    /// Returns the name of a service, or its identifier if it is unknown.
    pub(crate) fn service_name<'a>(&'a self, id: &'a str) -> &'a str {
        self.services
            .iter()
            .find(|service| service.id == id)
            .map_or(id, |service| &service.spec.name)
    }
}

/// Returns the sort key of a task. `names` has the name of each service by its identifier.
fn task_order<'a>(names: &BTreeMap<&str, &'a str>, task: &'a Task) -> impl Ord + use<'a> {
    let service = names.get(task.service_id.as_str()).copied();
    sort_key(service.unwrap_or_default(), task)
}

/// An event of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClusterEvent {
    /// Sequence number that distinguishes otherwise equal events.
    pub(crate) number: u64,
    /// Time of the event in nanoseconds since 1970.
    pub(crate) nanos: u64,
    /// Kind of the object, such as `service`.
    pub(crate) kind: String,
    /// Action, such as `update`.
    pub(crate) action: String,
    /// Identifier of the object.
    pub(crate) id: String,
    /// Name of the object and details of the change.
    pub(crate) attributes: BTreeMap<String, String>,
}

impl ClusterEvent {
    /// Parses a line of the daemon's response; `None` if it is not an event.
    pub(crate) fn parse(line: &[u8]) -> Option<Self> {
        let event: Value = serde_json::from_slice(line).ok()?;
        let attributes = event["Actor"]["Attributes"]
            .as_object()
            .into_iter()
            .flatten();

        Some(Self {
            number: 0,
            nanos: event["timeNano"].as_u64()?,
            kind: string_of(&event["Type"]),
            action: string_of(&event["Action"]),
            id: string_of(&event["Actor"]["ID"]),
            attributes: attributes
                .map(|(key, value)| (key.clone(), string_of(value)))
                .collect(),
        })
    }

    /// Returns true for the last event that the daemon sends to a reader that is too slow.
    pub(crate) fn is_overflow(&self) -> bool {
        self.kind == "daemon" && self.action == "overflow"
    }

    /// Returns the name of the object, or its identifier if it has none.
    pub(crate) fn name(&self) -> &str {
        self.attributes
            .get("name")
            .filter(|name| !name.is_empty())
            .unwrap_or(&self.id)
    }

    /// Returns a short description of the change.
    pub(crate) fn change(&self) -> String {
        let mut changes = Vec::new();
        for (key, new) in &self.attributes {
            let Some(key) = key.strip_suffix(".new") else {
                continue;
            };
            match self.attributes.get(&format!("{key}.old")) {
                Some(old) => changes.push(format!("{key} {old} → {new}")),
                None => changes.push(format!("{key} {new}")),
            }
        }

        if let Some(code) = self.attributes.get("exitCode") {
            changes.push(format!("exit code {code}"));
        }
        changes.join(", ")
    }
}

/// Returns the content of a JSON string; an empty string for any other value.
fn string_of(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_parsed_and_summarised() {
        let line = br#"{"Type":"node","Action":"update","Actor":{"ID":"abc","Attributes":{"name":"n1","state.new":"down","state.old":"ready","x.new":"1"}},"scope":"swarm","timeNano":7}"#;
        let event = ClusterEvent::parse(line).unwrap();
        assert_eq!(
            (event.nanos, event.name(), event.change().as_str()),
            (7, "n1", "state ready → down, x 1")
        );
        assert!(!event.is_overflow());
        assert_eq!(ClusterEvent::parse(b"{}"), None);
        assert_eq!(ClusterEvent::parse(b"nonsense"), None);
        let last =
            ClusterEvent::parse(br#"{"Type":"daemon","Action":"overflow","timeNano":0}"#).unwrap();
        assert!(last.is_overflow());
    }
}
