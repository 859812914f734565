//! Derives events by comparing the earlier and the current state of an object. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_protocol::WallTime;

use super::message::{Event, Scope};

/// The kinds of cluster objects that have events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// A member of the cluster.
    Node,
    /// A service that users defined.
    Service,
    /// A secret, config or network.
    Object(shoal_protocol::Kind),
}

impl Kind {
    /// Returns the name that Docker uses for the kind.
    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Service => "service",
            Self::Object(kind) => kind.name(),
        }
    }
}

/// The properties of an object whose changes are reported to users.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObjectState {
    /// The object's name, for the event's attributes.
    pub name: String,
    /// The version of the object, which changes with each write.
    pub index: u64,
    /// Time at which the object was created.
    pub created: WallTime,
    /// Time at which the object was last written.
    pub updated: WallTime,
    /// Values whose changes appear in the event's attributes, by Docker's names for them.
    pub tracked: BTreeMap<&'static str, String>,
}

/// Returns the event for the change of an object, if it changed.
///
/// Writes from before `started`, when this node began to watch, yield no event: the node is only catching up on them.
pub fn object_event(
    kind: Kind,
    id: &str,
    before: Option<&ObjectState>,
    after: Option<&ObjectState>,
    started: WallTime,
    now: WallTime,
) -> Option<Event> {
    let (action, state, mut attributes, time) = match (before, after) {
        (None, None) => return None,
        (None, Some(after)) if after.created < started => return None,
        (None, Some(after)) => ("create", after, BTreeMap::new(), after.created),
        (Some(before), None) => ("remove", before, BTreeMap::new(), now),
        (Some(before), Some(after)) => {
            let changes = changes(before, after);
            let was_written = before.index != after.index && after.updated >= started;
            if !was_written && changes.is_empty() {
                return None;
            }
            let time = if was_written { after.updated } else { now };
            ("update", after, changes, time)
        }
    };

    attributes.insert("name".to_owned(), state.name.clone());
    Some(Event {
        kind: kind.name(),
        action,
        id: id.to_owned(),
        attributes,
        scope: Scope::Swarm,
        time,
    })
}

/// Returns `<name>.new` and `<name>.old` of the values that changed. Values that disappeared are not reported, as
/// nothing replaced them.
fn changes(before: &ObjectState, after: &ObjectState) -> BTreeMap<String, String> {
    let mut changes = BTreeMap::new();
    for (name, new) in &after.tracked {
        let old = before.tracked.get(name);
        if old == Some(new) {
            continue;
        }
        changes.insert(format!("{name}.new"), new.clone());
        if let Some(old) = old {
            changes.insert(format!("{name}.old"), old.clone());
        }
    }
    changes
}

/// The stages of a container's lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The container exists and has not started.
    Created,
    /// The container's process is running.
    Running,
    /// The container has stopped, with this exit code if its process ever ran.
    Ended(Option<i32>),
}

/// A container of one of this node's tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    /// The identifier that the driver gave the container.
    pub id: String,
    /// The container's labels, image and name, for the event's attributes.
    pub attributes: Arc<BTreeMap<String, String>>,
    /// The current stage of the container.
    pub phase: Phase,
    /// Time at which the container reached this stage.
    pub since: WallTime,
}

impl Container {
    fn event(&self, action: &'static str, time: WallTime, exit_code: Option<i32>) -> Event {
        let mut attributes = BTreeMap::clone(&self.attributes);
        if let Some(code) = exit_code {
            attributes.insert("exitCode".to_owned(), code.to_string());
        }

        Event {
            kind: "container",
            action,
            id: self.id.clone(),
            attributes,
            scope: Scope::Local,
            time,
        }
    }
}

/// Returns the events for the change of a container, in order. A container that is already running when it is first
/// seen yields none.
pub fn container_events(
    before: Option<&Container>,
    after: Option<&Container>,
    now: WallTime,
) -> Vec<Event> {
    match (before, after) {
        (None, None) => Vec::new(),
        (None, Some(after)) if after.phase > Phase::Created => Vec::new(),
        (None, Some(after)) => vec![after.event("create", after.since, None)],
        // The node no longer reports this container. It was removed at an unknown earlier time, so there is no event
        // for that.
        (Some(before), None) if before.phase == Phase::Running => {
            vec![before.event("die", now, None)]
        }
        (Some(_), None) => Vec::new(),
        (Some(before), Some(after)) => match (before.phase, after.phase) {
            (Phase::Created, Phase::Running) => vec![after.event("start", after.since, None)],
            (Phase::Created, Phase::Ended(Some(code))) => {
                vec![
                    after.event("start", after.since, None),
                    after.event("die", after.since, Some(code)),
                ]
            }
            (Phase::Running, Phase::Ended(code)) => vec![after.event("die", after.since, code)],
            (Phase::Created, Phase::Created | Phase::Ended(None))
            | (Phase::Running | Phase::Ended(_), Phase::Created | Phase::Running)
            | (Phase::Ended(_), Phase::Ended(_)) => Vec::new(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(index: u64, tracked: &[(&'static str, &str)]) -> ObjectState {
        ObjectState {
            name: "web".to_owned(),
            index,
            created: WallTime(100),
            updated: WallTime(100 + index),
            tracked: tracked
                .iter()
                .map(|(name, value)| (*name, (*value).to_owned()))
                .collect(),
        }
    }

    fn shown(event: &Event) -> String {
        let attributes: Vec<_> = event
            .attributes
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        format!(
            "{} {} {} ({})",
            event.time.0,
            event.kind,
            event.action,
            attributes.join(", ")
        )
    }

    #[test]
    fn events_follow_from_the_difference_of_two_states() {
        let one = facts(1, &[("replicas", "1")]);
        let scaled = facts(2, &[("replicas", "3")]);
        let updating = facts(2, &[("replicas", "3"), ("updatestate", "updating")]);
        let completed = facts(2, &[("replicas", "3"), ("updatestate", "completed")]);
        let relabelled = facts(3, &[("replicas", "3")]);
        for (name, before, after, started, want) in [
            ("nothing", None, None, 0, None),
            (
                "made",
                None,
                Some(&one),
                0,
                Some("100 service create (name=web)"),
            ),
            ("made before this node looked", None, Some(&one), 101, None),
            ("nothing new", Some(&one), Some(&one), 0, None),
            (
                "scaled",
                Some(&one),
                Some(&scaled),
                0,
                Some("102 service update (name=web, replicas.new=3, replicas.old=1)"),
            ),
            (
                "scaled before this node looked",
                Some(&one),
                Some(&scaled),
                900,
                Some("999 service update (name=web, replicas.new=3, replicas.old=1)"),
            ),
            (
                "written",
                Some(&scaled),
                Some(&relabelled),
                0,
                Some("103 service update (name=web)"),
            ),
            (
                "written before this node looked",
                Some(&scaled),
                Some(&relabelled),
                900,
                None,
            ),
            (
                "an update begins",
                Some(&scaled),
                Some(&updating),
                0,
                Some("999 service update (name=web, updatestate.new=updating)"),
            ),
            (
                "an update ends",
                Some(&updating),
                Some(&completed),
                0,
                Some(
                    "999 service update (name=web, updatestate.new=completed, updatestate.old=updating)",
                ),
            ),
            (
                "the state of an update is gone",
                Some(&completed),
                Some(&scaled),
                0,
                None,
            ),
            (
                "removed",
                Some(&one),
                None,
                900,
                Some("999 service remove (name=web)"),
            ),
        ] {
            let event = object_event(
                Kind::Service,
                "id",
                before,
                after,
                WallTime(started),
                WallTime(999),
            );
            assert_eq!(event.as_ref().map(shown).as_deref(), want, "{name}");
        }
    }

    #[test]
    fn container_phases_yield_create_start_and_die() {
        let container = |phase| Container {
            id: "c1".to_owned(),
            attributes: Arc::new([("name".to_owned(), "web.1.x".to_owned())].into()),
            phase,
            since: WallTime(5),
        };
        let [created, running] = [Phase::Created, Phase::Running].map(container);
        let [failed, ended] = [Phase::Ended(None), Phase::Ended(Some(3))].map(container);
        let create = "5 container create (name=web.1.x)";
        let start = "5 container start (name=web.1.x)";
        let die = "5 container die (exitCode=3, name=web.1.x)";
        for (name, before, after, want) in [
            ("made", None, Some(&created), &[create][..]),
            ("found", None, Some(&running), &[]),
            ("found ended", None, Some(&ended), &[]),
            ("started", Some(&created), Some(&running), &[start]),
            ("ended at once", Some(&created), Some(&ended), &[start, die]),
            ("never started", Some(&created), Some(&failed), &[]),
            ("ended", Some(&running), Some(&ended), &[die]),
            ("still there", Some(&ended), Some(&ended), &[]),
            ("gone", Some(&ended), None, &[]),
            (
                "gone while it ran",
                Some(&running),
                None,
                &["9 container die (name=web.1.x)"],
            ),
        ] {
            let events = container_events(before, after, WallTime(9));
            assert_eq!(events.iter().map(shown).collect::<Vec<_>>(), want, "{name}");
        }
    }
}
