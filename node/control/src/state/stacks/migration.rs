//! Converts what versions before 0.8 have stored about a stack into its record.
//!
//! Their clients kept the history, the specs for a rollback, each revision and a lock in configs. Version 0.7 added a record
//! with the results of the last ten releases. Whatever cannot be read was of no use to those clients either.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use shoal_protocol::object::{FileSpec, ObjectHead};
use shoal_protocol::spec::{LABEL_STACK, ServiceSpec};
use shoal_protocol::stack::{
    Command, Entry, PART_BYTES_MAX, Part, ReleaseProgress, ReleaseState, Request, RouteStatuses,
    StackRecord, StoredStack, previous,
};
use shoal_protocol::value::UpdateState;
use shoal_protocol::{Key, Kind, ObjectId, WallTime, json};
use shoal_release::{Member, OnFailure, SavedService, new_service_id, part};

use crate::state::store::Store;

#[cfg(test)]
mod tests;

/// The labels of those configs. The first three have a number as their value.
const HISTORY: &str = "shoal.stack.history";
const ROLLBACK: &str = "shoal.stack.rollback";
const REVISION: &str = "shoal.stack.revision";
/// On the history: the result of its last entry.
const RESULT: &str = "shoal.stack.result";
/// On the specs for a rollback: their deployment has not succeeded.
const UNFINISHED: &str = "shoal.stack.unfinished";
/// On the same: a later deployment has failed before it changed anything.
const REFUSED: &str = "shoal.stack.refused";

/// What a release of 0.7 waits for, as no node with this version continues it.
const STALLED: &str = "only shoal 0.7 continues it, and 'shoal upgrade finish' ends it";

/// A config with one of those labels.
struct Config<'a> {
    id: ObjectId,
    head: &'a ObjectHead,
    labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct OldEntry {
    revision: u64,
    /// As in `2027-01-05 21:28:18 +0000 UTC`. The last entry has the time of its config instead.
    created_at: String,
    author: String,
    command: String,
    result: String,
    changes: String,
    commit: String,
    /// The state of its release and the cause, as in `undone: CAUSE`.
    detail: String,
    expected: Vec<OldChange>,
    routes: RouteStatuses,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct OldChange {
    name: String,
    /// The index of the service before the change.
    index: u64,
    is_rollback: bool,
    /// True if the services alone show no success.
    needs_client: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct OldSpecs {
    services: Vec<OldService>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct OldService {
    name: String,
    spec: Option<ServiceSpec>,
    runs_once: bool,
}

/// Returns the names of the stacks that have something to migrate.
pub(crate) fn names(store: &Store) -> BTreeSet<String> {
    let of_configs = configs(store).filter_map(|mut config| config.labels.remove(LABEL_STACK));
    of_configs
        .chain(store.previous_stacks().map(|record| record.name.clone()))
        .collect()
}

/// Returns the keys of all that the record of a stack replaces.
pub(crate) fn replaced_keys(store: &Store, stack: &str) -> Vec<Key> {
    let own = configs(store).filter(|config| {
        config
            .labels
            .get(LABEL_STACK)
            .is_some_and(|name| name == stack)
    });
    let mut keys = Vec::from_iter(own.map(|config| Key::Object(Kind::Config, config.id)));
    if store.previous_stacks().any(|record| record.name == stack) {
        keys.push(previous::key(stack));
    }
    keys
}

/// Returns the locks that killed clients have left.
pub(crate) fn locks(store: &Store) -> impl Iterator<Item = ObjectId> {
    let locks = configs(store).filter(|config| config.labels.contains_key(previous::LOCK_LABEL));
    locks.map(|config| config.id)
}

/// Returns the record of a stack; an empty one if nothing is stored about it.
pub(crate) fn convert(store: &Store, name: &str) -> StoredStack {
    let own = configs(store).filter(|config| {
        config
            .labels
            .get(LABEL_STACK)
            .is_some_and(|stack| stack == name)
    });
    let configs = Vec::from_iter(own);
    let mut stack = StoredStack {
        record: StackRecord {
            name: name.to_owned(),
            ..StackRecord::default()
        },
        ..StoredStack::default()
    };

    if let Some((_, history)) = numbered(&configs, HISTORY).pop_last() {
        add_history(&mut stack.record, history, store);
    }
    let last = stack.record.history.last();
    let current = last
        .filter(|entry| super::has_served(entry))
        .map(|entry| entry.revision);

    for (number, config) in numbered(&configs, REVISION) {
        let services = config.read::<OldSpecs>(store).services.into_iter();
        let saved = services.filter_map(|old| {
            Some(SavedService {
                id: String::new(),
                spec: old.spec?,
                runs_once: old.runs_once,
            })
        });
        let saved = Vec::from_iter(saved);
        if !saved.is_empty() && super::parts(&stack.record).contains(&Part::Revision(number)) {
            stack
                .parts
                .insert(Part::Revision(number), part::encode(&saved));
        }
    }
    // A revision was saved only by the command after it.
    if let Some(number) = current {
        let bytes = part::encode(&save_services(store, name));
        if bytes.len() <= PART_BYTES_MAX {
            stack.parts.entry(Part::Revision(number)).or_insert(bytes);
        }
    }

    if let Some((_, rollback)) = numbered(&configs, ROLLBACK).pop_last() {
        stack.record.is_unproven = rollback.labels.contains_key(UNFINISHED) && current.is_none();
        add_rollback(&mut stack, rollback, store);
    }
    stack
}

fn configs(store: &Store) -> impl Iterator<Item = Config<'_>> {
    store.objects(Kind::Config).filter_map(|(id, head, _)| {
        let labels = FileSpec::read(&head.spec).ok()?.labels;
        let mut marks = [HISTORY, ROLLBACK, REVISION, previous::LOCK_LABEL].into_iter();
        marks
            .any(|label| labels.contains_key(label))
            .then_some(Config { id, head, labels })
    })
}

/// Returns the configs with a label by its number. An interrupted client may have left more than one history.
fn numbered<'a>(configs: &'a [Config<'a>], label: &str) -> BTreeMap<u64, &'a Config<'a>> {
    let configs = configs.iter();
    configs
        .filter_map(|config| Some((config.labels.get(label)?.parse().ok()?, config)))
        .collect()
}

impl Config<'_> {
    fn read<T: DeserializeOwned + Default>(&self, store: &Store) -> T {
        let config = store.object_with_data(Kind::Config, self.id);
        let data = config.map(|config| config.data).unwrap_or_default();
        json::read(&String::from_utf8_lossy(&data)).unwrap_or_default()
    }
}

fn add_history(record: &mut StackRecord, config: &Config<'_>, store: &Store) {
    let mut entries: Vec<OldEntry> = config.read(store);
    if let Some(last) = entries.last_mut() {
        last.result = last_result(last, config, store).to_owned();
        record.routes = std::mem::take(&mut last.routes);
    }

    let stored = store
        .previous_stacks()
        .find(|stored| stored.name == record.name);
    let releases = Vec::from_iter(
        stored
            .iter()
            .flat_map(|stored| stored.earlier.iter().chain([&stored.current])),
    );
    for (position, old) in (1..).zip(entries) {
        let created = old.created_at.replace(" +0000 UTC", "Z").replace(' ', "T");
        let started = WallTime::parse(&created).unwrap_or(config.head.created);
        let mut entry = convert_entry(old, &record.name, position, started);

        // An older release with this number belongs to a removed stack of the same name.
        let mut own = releases.iter().rev();
        if let Some(release) =
            own.find(|release| release.revision == entry.revision && release.started >= started)
        {
            entry.request.id = release.id;
            entry.request.is_detached = release.is_detached;
            entry.updated = release.updated;
            entry.progress = release.progress.clone();
        }
        record.history.push(entry);
    }

    if let Some(last) = record.history.last_mut() {
        last.began = last.began.max(config.head.index);
        if last.progress.state.is_active() {
            STALLED.clone_into(&mut last.progress.wait);
        }
    }
}

/// Returns the result of the last entry. A client before 0.7 stored none if it did not wait, so the services tell.
fn last_result<'a>(entry: &OldEntry, config: &'a Config<'_>, store: &Store) -> &'a str {
    let reported = config.labels.get(RESULT).map_or("", String::as_str);
    let is_open = reported == "detached"
        || reported == "unfinished" && entry.expected.iter().all(|change| !change.needs_client);

    let mut result = reported;
    for change in entry.expected.iter().filter(|_| is_open) {
        let Some((id, service, _)) = store
            .services()
            .find(|(_, _, spec)| spec.name == change.name)
        else {
            return reported;
        };
        result = match service
            .progress_of_update(store.progress(id))
            .map(|progress| progress.state)
        {
            _ if service.index <= change.index => return reported,
            None | Some(UpdateState::Completed) => "succeeded",
            Some(UpdateState::RollbackCompleted) if change.is_rollback => "succeeded",
            Some(UpdateState::Updating | UpdateState::RollbackStarted) => return reported,
            Some(
                UpdateState::Paused | UpdateState::RollbackPaused | UpdateState::RollbackCompleted,
            ) => return "failed",
        };
    }
    result
}

/// Converts the entry at a position of the history. The positions stand in for the indices of its writes.
fn convert_entry(old: OldEntry, stack: &str, position: u64, started: WallTime) -> Entry {
    let (word, cause) = old.detail.split_once(": ").unwrap_or_default();
    let state = match old.result.as_str() {
        "succeeded" => ReleaseState::Succeeded,
        "failed" | "rejected" | "unhealthy" if word == ReleaseState::Undone.name() => {
            ReleaseState::Undone
        }
        "failed" | "rejected" | "unhealthy" => ReleaseState::Failed,
        _ => ReleaseState::Superseded,
    };

    Entry {
        request: Request {
            id: derived_id(stack, position),
            command: if old.command == Command::Rollback.name() {
                Command::Rollback
            } else {
                Command::Deploy
            },
            author: old.author,
            commit: old.commit,
            changes: old.changes,
            ..Request::default()
        },
        revision: old.revision,
        began: position,
        closed: position,
        started,
        updated: started,
        progress: ReleaseProgress {
            state,
            cause: cause.to_owned(),
            has_failed_route: old.result == "unhealthy",
            ..ReleaseProgress::default()
        },
    }
}

/// Returns an identifier for a command that had none. Each node derives the same one.
fn derived_id(stack: &str, position: u64) -> u64 {
    new_service_id(position, stack).0 as u64
}

fn save_services(store: &Store, stack: &str) -> Vec<SavedService> {
    let own = store
        .services()
        .filter(|(_, _, spec)| spec.stack() == Some(stack));
    let saved = own.map(|(id, service, spec)| {
        SavedService::new(id.to_string(), spec.clone(), service.runs.is_some())
    });
    saved.collect()
}

fn add_rollback(stack: &mut StoredStack, config: &Config<'_>, store: &Store) {
    let record = &mut stack.record;
    let mut members = Vec::new();
    for old in config.read::<OldSpecs>(store).services {
        let current = store
            .services()
            .map(|(_, _, spec)| spec)
            .find(|spec| spec.name == old.name);
        if current.is_none() {
            record.pruned.insert(old.name.clone());
        }

        let on_failure = match current.or(old.spec.as_ref()) {
            Some(spec) if !old.runs_once => OnFailure::by_default(spec),
            Some(_) | None => OnFailure::RanOnce,
        };
        members.push(Member {
            name: old.name,
            previous: old.spec,
            on_failure,
        });
    }
    stack.parts.insert(Part::Rollback, part::encode(&members));

    if config.labels.contains_key(REFUSED) {
        record.history.push(Entry {
            request: Request {
                id: derived_id(&record.name, 0),
                ..Request::default()
            },
            began: config.head.index,
            started: config.head.updated,
            updated: config.head.updated,
            progress: ReleaseProgress {
                state: ReleaseState::Abandoned,
                ..ReleaseProgress::default()
            },
            ..Entry::default()
        });
    }
}
