//! Reads the stored releases of stacks: who may change a stack now, and what users are told about its releases.
//!
//! The package `shoal-release` decides the steps of a release, and `core/catalog/write_rules/stacks.rs` stores them.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::docker_api::{ReleaseStatus, StackReleases};
use shoal_protocol::labels::table::{LOCK_PHASE, LOCKED_BY};
use shoal_protocol::object::{FileSpec, ObjectHead};
use shoal_protocol::stack::{
    PHASE_BUILDING, PHASE_WRITING, ReleaseEntry, ReleaseState, StackRecord,
};
use shoal_protocol::write::Write;
use shoal_protocol::write::stack::StackChange;
use shoal_protocol::{Kind, ObjectId, WallTime};
use shoal_release::Successor;

use crate::state::store::Store;
use crate::status::findings::{EVENT, Problem};

/// Time for which a failed release is shown and reported.
const FAILURE_SHOWN: Duration = Duration::from_hours(24);
/// Time for which the record of a removed stack is kept, so that those who watch its last release learn the result.
const REMOVED_KEPT: Duration = Duration::from_mins(10);

/// The config with which a client locks a stack.
#[derive(Debug)]
pub(crate) struct Lock {
    /// The command that holds it.
    pub(crate) holder: String,
    pub(crate) phase: Phase,
    pub(crate) labels: BTreeMap<String, String>,
}

/// What the holder of a lock does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It has not read the stack yet, so a running release continues.
    Building,
    /// It plans from what it has read, so a running release pauses.
    Planning,
    /// It changes services by itself, as `stack rm` does.
    Writing,
}

impl Lock {
    /// Returns `None` for a config that is no lock.
    pub(crate) fn read(config: &ObjectHead) -> Option<Self> {
        let labels = FileSpec::read(&config.spec).ok()?.labels;
        Some(Self {
            holder: labels.get(LOCKED_BY.name)?.clone(),
            phase: match labels.get(LOCK_PHASE.name).map(String::as_str) {
                Some(PHASE_BUILDING) => Phase::Building,
                Some(PHASE_WRITING) => Phase::Writing,
                Some(_) | None => Phase::Planning,
            },
            labels,
        })
    }
}

/// Returns the lock of a stack, with its config.
pub(crate) fn lock<'a>(
    record: &StackRecord,
    store: &'a Store,
) -> Option<(ObjectId, &'a ObjectHead, Lock)> {
    let mut configs = store.objects(Kind::Config);
    let (id, head, _) = configs.find(|(_, head, _)| head.name == record.lock)?;
    Some((id, head, Lock::read(head)?))
}

/// Returns the lock for which the running release of a stack has to pause.
pub(crate) fn successor(record: &StackRecord, store: &Store) -> Option<Successor> {
    let (id, head, lock) = lock(record, store)?;
    (lock.phase != Phase::Building).then_some(Successor {
        id,
        index: head.index,
        holder: lock.holder,
    })
}

/// Returns true if a running release has the holds with this token. It ends them itself, so they do not expire.
pub(crate) fn owns_holds(store: &Store, token: u64) -> bool {
    store
        .stacks()
        .any(|record| record.is_active() && record.current.id == token)
}

/// Returns the releases of a stack, as a node shows them that has a quorum or not.
pub fn of_stack(store: &Store, name: &str, has_quorum: bool) -> StackReleases {
    let mut shown = StackReleases {
        has_quorum,
        ..StackReleases::default()
    };
    if let Some(record) = store.stack(name) {
        shown.is_paused = record.is_active() && successor(record, store).is_some();
        let entries = record.releases();
        shown.releases = entries
            .map(|entry| ReleaseStatus::new(name, entry, has_quorum))
            .collect();
        shown.report = serde_json::from_str(&record.snapshot.report).unwrap_or_default();
    }
    shown
}

/// Returns the releases that are running, and the last one of each stack if that has failed recently.
pub fn notable(store: &Store, has_quorum: bool, now: WallTime) -> Vec<ReleaseStatus> {
    let mut releases = Vec::new();
    for record in store.stacks() {
        if record.is_active()
            || has_failed_recently(&record.current, now) && has_services(record, store)
        {
            releases.push(ReleaseStatus::new(
                &record.name,
                &record.current,
                has_quorum,
            ));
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
            let result = if entry.progress.state == ReleaseState::Undone {
                "was undone"
            } else {
                "has failed"
            };
            events.push(Problem {
                key: format!("{EVENT}release/{}", release.id),
                message: format!(
                    "{} by {} {result}: {}",
                    release.title(),
                    release.author,
                    release.cause
                ),
            });
        }
    }
    events
}

/// Returns the writes that remove the records of stacks which no longer exist.
pub(crate) fn obsolete_records(store: &Store, now: WallTime) -> impl Iterator<Item = Write> {
    let ended = store.stacks().filter(move |record| {
        !record.is_active() && now.since(record.current.updated) >= REMOVED_KEPT
    });
    ended
        .filter(|record| !has_services(record, store))
        .map(|record| Write::Stack {
            name: record.name.clone(),
            change: Box::new(StackChange::Forget {
                version: record.version,
            }),
        })
}

fn has_failed_recently(entry: &ReleaseEntry, now: WallTime) -> bool {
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
