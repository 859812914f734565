//! An event in the format of Docker's API. Source: Docker Engine API v1.50, `EventMessage`.

use std::collections::BTreeMap;

use serde_json::json;
use shoal_protocol::WallTime;

use crate::server::filters::Filters;

/// The type of the events of tasks.
pub(super) const TASK: &str = "task";
/// The type of the events of releases.
pub(super) const RELEASE: &str = "release";

/// The part of the cluster that an event concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The whole cluster; every node reports the event.
    Swarm,
    /// This node only; no other node reports the event.
    Local,
}

impl Scope {
    /// Returns the name that Docker uses for the scope.
    pub fn name(self) -> &'static str {
        match self {
            Self::Swarm => "swarm",
            Self::Local => "local",
        }
    }
}

/// A change of an object or container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The kind of object that changed, such as `service`.
    pub kind: &'static str,
    /// The change, such as `update`.
    pub action: &'static str,
    /// The identifier of the object.
    pub id: String,
    /// The object's name, and details of the change.
    pub attributes: BTreeMap<String, String>,
    /// The part of the cluster that the event concerns.
    pub scope: Scope,
    /// Time at which the change happened.
    pub time: WallTime,
}

impl Event {
    /// Returns the event as one line of JSON.
    pub(crate) fn to_json_line(&self) -> String {
        let mut event = json!({
            "Type": self.kind,
            "Action": self.action,
            "Actor": {"ID": self.id, "Attributes": self.attributes},
            "scope": self.scope.name(),
            "time": self.time.0 / 1_000_000_000,
            "timeNano": self.time.0,
        });

        if matches!(self.kind, "container" | "image") {
            // Clients of old API versions read these fields.
            event["status"] = json!(self.action);
            event["id"] = json!(self.id);
        }
        if self.kind == "container" {
            event["from"] = json!(self.attributes.get("image"));
        }

        format!("{event}\n")
    }

    /// Returns the approximate size of the event in memory, in bytes.
    pub fn bytes(&self) -> usize {
        let attributes = self
            .attributes
            .iter()
            .map(|(key, value)| key.len() + value.len());
        size_of::<Self>() + self.id.len() + attributes.sum::<usize>()
    }

    /// Returns true if the event matches the filters. Source: Docker Engine, `daemon/events/filter.go`.
    pub(crate) fn matches(&self, filters: &Filters) -> bool {
        filters.any("type", |kind| kind == self.kind)
            && filters.any("event", |action| {
                action == self.action || self.action.split(':').next() == Some(action)
            })
            && filters.any("scope", |scope| scope == self.scope.name())
            && OBJECTS.iter().all(|kind| {
                filters.any(kind, |wanted| {
                    self.matches_object(kind, wanted)
                        || (names_a_type(filters) && self.is_task_of(kind, wanted))
                })
            })
            && filters.any("image", |wanted| self.matches_image(wanted))
            && filters.labels("label", &self.attributes)
    }

    /// Returns true for an event of an object of this kind whose ID or name starts with `prefix`.
    fn matches_object(&self, kind: &str, prefix: &str) -> bool {
        let name = self.attributes.get("name").map_or("", String::as_str);
        kind == self.kind && (self.id.starts_with(prefix) || name.starts_with(prefix))
    }

    /// Returns true for an event of a task whose service or node, depending on `kind`, has this name.
    fn is_task_of(&self, kind: &str, name: &str) -> bool {
        self.kind == TASK && self.attributes.get(kind).is_some_and(|owner| owner == name)
    }

    /// Returns true for an event of this image, or of a container of it. A name without a tag means all tags.
    fn matches_image(&self, wanted: &str) -> bool {
        let key = if self.kind == "image" {
            "name"
        } else {
            "image"
        };
        [self.attributes.get(key), Some(&self.id)]
            .into_iter()
            .flatten()
            .any(|candidate| candidate == wanted || repository_name(candidate) == wanted)
    }
}

/// Returns true if the filters select events by their type.
pub(super) fn names_a_type(filters: &Filters) -> bool {
    !filters.values("type").is_empty()
}

/// Returns a reference to an image without its tag and digest.
pub fn repository_name(reference: &str) -> &str {
    let name = reference
        .split_once('@')
        .map_or(reference, |(name, _)| name);
    match name.rsplit_once(':') {
        // A colon before a slash belongs to the registry's port.
        Some((repository, tag)) if !tag.contains('/') => repository,
        Some(_) | None => name,
    }
}

/// Filter keys that select objects of this kind by name or ID.
const OBJECTS: [&str; 9] = [
    "config",
    "container",
    "daemon",
    "network",
    "node",
    "plugin",
    "secret",
    "service",
    "volume",
];

/// All supported filter keys.
pub const FILTERS: [&str; 14] = [
    "config",
    "container",
    "daemon",
    "event",
    "image",
    "label",
    "network",
    "node",
    "plugin",
    "scope",
    "secret",
    "service",
    "type",
    "volume",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filter_of_an_image_finds_its_containers() {
        for (kind, key) in [("container", "image"), ("image", "name")] {
            let attributes = [(key.to_owned(), "r:5000/web:1".to_owned())].into();
            let event = Event {
                kind,
                action: "x",
                id: "abc".to_owned(),
                attributes,
                scope: Scope::Local,
                time: WallTime(0),
            };
            for (image, want) in [
                ("r:5000/web:1", true),
                ("r:5000/web", true),
                ("r:5000/web:2", false),
                ("r", false),
            ] {
                let filters =
                    Filters::parse(Some(&json!({"image": [image]}).to_string()), &FILTERS).unwrap();
                assert_eq!(event.matches(&filters), want, "{kind} {image}");
            }
        }
    }

    #[test]
    fn filters_match_as_in_docker() {
        let event = Event {
            kind: "service",
            action: "update",
            id: "abc".to_owned(),
            attributes: [
                ("name".to_owned(), "web".to_owned()),
                ("replicas.new".to_owned(), "3".to_owned()),
            ]
            .into(),
            scope: Scope::Swarm,
            time: WallTime(1_500_000_000),
        };
        for (text, want) in [
            ("{}", true),
            (r#"{"type":["service","node"]}"#, true),
            (r#"{"type":["node"]}"#, false),
            (r#"{"event":["update"],"scope":["swarm"]}"#, true),
            (r#"{"scope":["local"]}"#, false),
            (r#"{"service":["we"]}"#, true),
            (r#"{"service":["ab"]}"#, true),
            (r#"{"service":["other"]}"#, false),
            (r#"{"container":["web"]}"#, false),
            (r#"{"service":["web"],"node":["n1"]}"#, false),
            (r#"{"label":["replicas.new=3"]}"#, true),
            (r#"{"label":["replicas.new=4"]}"#, false),
        ] {
            assert_eq!(
                event.matches(&Filters::parse(Some(text), &FILTERS).unwrap()),
                want,
                "{text}"
            );
        }
        let want = r#"{"Action":"update","Actor":{"Attributes":{"name":"web","replicas.new":"3"},"ID":"abc"},"Type":"service","scope":"swarm","time":1,"timeNano":1500000000}"#;
        assert_eq!(event.to_json_line(), format!("{want}\n"));
    }
}
