//! Events that show the steps of releases, what they wait for, and their results.

use std::collections::BTreeMap;

use shoal_control::state::store::Store;
use shoal_protocol::WallTime;
use shoal_protocol::docker_api::ReleaseStatus;
use shoal_protocol::stack::{Entry, ReleaseProgress};

use super::message::RELEASE;
use super::{Event, Scope};

/// What has been reported about each stored release.
#[derive(Debug)]
pub struct ReleaseEvents {
    /// Time at which this node began to watch. It is only catching up on steps before that.
    started: WallTime,
    reported: BTreeMap<u64, ReleaseProgress>,
}

impl ReleaseEvents {
    /// Starts from the current state, without events for it.
    pub fn new(store: &Store, now: WallTime) -> Self {
        let mut events = Self {
            started: now,
            reported: BTreeMap::new(),
        };
        events.update(store);
        events
    }

    /// Returns an event for each release whose progress has changed.
    pub fn update(&mut self, store: &Store) -> Vec<Event> {
        let before = std::mem::take(&mut self.reported);
        let mut events = Vec::new();
        for record in store.stacks() {
            for entry in record.releases() {
                if before.get(&entry.request.id) != Some(&entry.progress)
                    && entry.updated >= self.started
                {
                    events.push(event(&record.name, entry));
                }
                self.reported
                    .insert(entry.request.id, entry.progress.clone());
            }
        }
        events
    }
}

fn event(stack: &str, entry: &Entry) -> Event {
    let release = ReleaseStatus::new(stack, entry, true);
    let attributes = [
        ("name", release.stack),
        ("revision", release.revision.to_string()),
        ("step", format!("{}/{}", release.step, release.steps)),
        ("wait", release.wait),
        ("cause", release.cause),
    ];
    let given = attributes
        .into_iter()
        .filter(|(_, value)| !value.is_empty());

    Event {
        kind: RELEASE,
        action: entry.progress.state.name(),
        id: release.id,
        attributes: given
            .map(|(name, value)| (name.to_owned(), value))
            .collect(),
        scope: Scope::Swarm,
        time: entry.updated,
    }
}
