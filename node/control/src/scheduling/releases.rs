//! What users are told about the releases of stacks, and the upkeep of their records.
//!
//! The package `shoal-release` decides the steps of a release, and `core/catalog/write_rules/stacks.rs` stores them.

use std::time::Duration;

use shoal_protocol::docker_api::{ReleaseStatus, StackReleases};
use shoal_protocol::stack::{Entry, ReleaseState, StackRecord};
use shoal_protocol::write::Write;
use shoal_protocol::write::stack::StackChange;
use shoal_protocol::{Kind, WallTime};

use crate::state::stacks::{self, migration};
use crate::state::store::Store;
use crate::status::findings::{EVENT, Problem};

/// Number of releases that the API lists beside the history.
const RELEASES_SHOWN: usize = 10;
/// Time for which a failed release is shown and reported.
const FAILURE_SHOWN: Duration = Duration::from_hours(24);
/// Time for which the record of a removed stack is kept, so that those who watch its last release learn the result.
const REMOVED_KEPT: Duration = Duration::from_mins(10);
/// The same while a command has begun, which may be the first deployment with a long build.
const BEGUN_KEPT: Duration = Duration::from_hours(24);

/// Returns true if a running release has the holds with this token. It ends them itself, so they do not expire.
pub(crate) fn owns_holds(store: &Store, token: u64) -> bool {
    let mut running = store.stacks().filter_map(StackRecord::running);
    running.any(|entry| entry.request.id == token)
}

/// Returns the history and the releases of a stack, as a node shows them that has a quorum or not.
pub fn of_stack(store: &Store, name: &str, has_quorum: bool) -> StackReleases {
    let record = stacks::record(store, name);
    let show = |entry| ReleaseStatus::new(name, entry, has_quorum);

    let mut releases = Vec::from_iter(record.releases());
    releases.sort_by_key(|entry| entry.closed);
    releases.drain(..releases.len().saturating_sub(RELEASES_SHOWN));

    let latest = record.history.iter().max_by_key(|entry| entry.last_index());
    StackReleases {
        has_quorum,
        releases: releases.into_iter().map(show).collect(),
        history: record.history.iter().map(show).collect(),
        latest: latest
            .map(|entry| ReleaseStatus::format_id(entry.request.id))
            .unwrap_or_default(),
        report: serde_json::from_str(&record.snapshot.report).unwrap_or_default(),
    }
}

/// Returns the releases that are running, and the last one of each stack if that has failed recently.
pub fn notable(store: &Store, has_quorum: bool, now: WallTime) -> Vec<ReleaseStatus> {
    let mut releases = Vec::new();
    for record in store.stacks() {
        if let Some(last) = record.last_release()
            && (last.progress.state.is_active()
                || has_failed_recently(last, now) && has_services(record, store))
        {
            releases.push(ReleaseStatus::new(&record.name, last, has_quorum));
        }
    }
    releases.sort_by(|one, other| one.stack.cmp(&other.stack));
    releases
}

/// Returns the releases that have failed recently, as events for the webhook.
pub fn recent_failures(store: &Store, now: WallTime) -> Vec<Problem> {
    let mut events = Vec::new();
    for record in store.stacks() {
        for entry in record
            .releases()
            .filter(|entry| has_failed_recently(entry, now))
        {
            let release = ReleaseStatus::new(&record.name, entry, true);
            let result = if release.state == ReleaseState::Undone {
                "was undone"
            } else {
                "has failed"
            };
            events.push(Problem::new(
                format!("{EVENT}release/{}", release.id),
                format!(
                    "{} by {} {result}: {}",
                    release.title(),
                    release.author,
                    release.cause
                ),
            ));
        }
    }
    events
}

/// Returns the writes that migrate what earlier versions have stored, and those that remove the records of stacks which no
/// longer exist.
pub(crate) fn upkeep(store: &Store, now: WallTime) -> impl Iterator<Item = Write> {
    let write = |name, change| Write::Stack {
        name,
        change: Box::new(change),
    };
    let migrations = migration::names(store)
        .into_iter()
        .map(move |name| write(name, StackChange::Migrate));
    let locks = migration::locks(store).map(|id| Write::RemoveObject {
        kind: Kind::Config,
        id,
    });

    let obsolete = store
        .stacks()
        .filter(move |record| is_idle(record, now) && !stacks::exists(store, &record.name));
    migrations
        .chain(locks)
        .chain(obsolete.map(move |record| write(record.name.clone(), StackChange::Forget)))
}

/// Returns true if nobody waits for a command of a stack.
fn is_idle(record: &StackRecord, now: WallTime) -> bool {
    record.history.iter().all(|entry| {
        let state = entry.progress.state;
        let kept = if state == ReleaseState::Begun {
            BEGUN_KEPT
        } else {
            REMOVED_KEPT
        };
        !state.is_active() && now.since(entry.updated) >= kept
    })
}

fn has_failed_recently(entry: &Entry, now: WallTime) -> bool {
    matches!(
        entry.progress.state,
        ReleaseState::Undone | ReleaseState::Failed
    ) && now.since(entry.updated) < FAILURE_SHOWN
}

fn has_services(record: &StackRecord, store: &Store) -> bool {
    store
        .services()
        .any(|(_, _, spec)| spec.stack() == Some(&record.name))
}
