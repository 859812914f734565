//! The earlier revisions of stacks, which clients store as configs, and which of them to drop when the cluster's space
//! for secrets and configs runs out.
//!
//! History yields to the present, oldest first. What a service uses, and what a plain rollback restores, always stays.
//! So does a secret that a user has declared, since the cluster may have the only copy.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use shoal_protocol::labels::table::{HISTORY, REVISION, ROLLBACK, SOURCE, VERSION_OF};
use shoal_protocol::object::FileSpec;
use shoal_protocol::spec::{LABEL_STACK, ServiceSpec};
use shoal_protocol::{Kind, ObjectId, json};

use crate::state::store::Store;

#[cfg(test)]
mod tests;

/// The size of the smallest object for which revisions are dropped. It also bounds the removals of one write.
const DROPPED_BYTES_MIN: usize = 4096;

/// A secret or config of a stack.
#[derive(Debug, Clone)]
pub(crate) struct StackFile {
    pub(crate) kind: Kind,
    pub(crate) id: ObjectId,
    pub(crate) stack: String,
    /// The index of its last write, which orders objects by age.
    index: u64,
    bytes: usize,
    pub(crate) spec: FileSpec,
}

/// The data of a revision or a rollback record.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Record {
    services: Vec<RecordedService>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RecordedService {
    spec: Option<ServiceSpec>,
}

impl StackFile {
    /// Returns the number of the revision that this config stores.
    pub(crate) fn revision(&self) -> Option<&String> {
        self.spec.labels.get(REVISION.name)
    }

    pub(crate) fn is_rollback_record(&self) -> bool {
        self.has_label(ROLLBACK.name)
    }

    /// Returns the data of a config.
    pub(crate) fn data(&self, store: &Store) -> Vec<u8> {
        let config = store.object_with_data(Kind::Config, self.id);
        config.map(|config| config.data).unwrap_or_default()
    }

    fn has_label(&self, label: &str) -> bool {
        self.spec.labels.contains_key(label)
    }

    fn first_name(&self) -> &str {
        self.spec
            .labels
            .get(VERSION_OF.name)
            .unwrap_or(&self.spec.name)
    }
}

/// Returns the secrets or configs that belong to a stack.
pub(crate) fn stack_files(store: &Store, kind: Kind) -> impl Iterator<Item = StackFile> {
    store.objects(kind).filter_map(move |(id, head, bytes)| {
        let spec = FileSpec::read(&head.spec).ok()?;
        Some(StackFile {
            kind,
            id,
            stack: spec.labels.get(LABEL_STACK)?.clone(),
            index: head.index,
            bytes,
            spec,
        })
    })
}

/// Returns the specs in the data of a revision or a rollback record. No client can return to an unreadable one.
pub(crate) fn specs_in(data: &[u8]) -> Vec<ServiceSpec> {
    let record: Record = json::read(&String::from_utf8_lossy(data)).unwrap_or_default();
    record
        .services
        .into_iter()
        .filter_map(|service| service.spec)
        .collect()
}

/// Returns the objects to remove so that `bytes` are freed; `None` if history does not hold that much. A revision is
/// removed with the first of its files.
pub(crate) fn make_room(store: &Store, bytes: usize) -> Option<Vec<StackFile>> {
    // The files of such a service are unknown.
    if store.unreadable_services().next().is_some() {
        return None;
    }

    let files =
        Vec::from_iter(stack_files(store, Kind::Secret).chain(stack_files(store, Kind::Config)));
    let mut revisions_of: BTreeMap<ObjectId, Vec<&StackFile>> = BTreeMap::new();
    for revision in files.iter().filter(|file| file.revision().is_some()) {
        for id in specs_in(&revision.data(store)).iter().flat_map(file_ids) {
            revisions_of.entry(id).or_default().push(revision);
        }
    }

    // Files that no revision uses come first. Revisions without large files free little, so they come last.
    let mut candidates = droppable(store, &files);
    candidates.sort_by_cached_key(|file| {
        let users = revisions_of.get(&file.id).into_iter().flatten();
        let last_use = users.map(|revision| revision.index).max();
        (
            file.revision().map(|_| file.index),
            last_use,
            Reverse(file.bytes),
        )
    });

    let mut dropped = BTreeMap::new();
    for file in candidates {
        let revisions = revisions_of.remove(&file.id).unwrap_or_default();
        dropped.extend(
            revisions
                .into_iter()
                .chain([file])
                .map(|file| (file.id, file)),
        );
        if dropped.values().map(|file| file.bytes).sum::<usize>() >= bytes {
            return Some(dropped.into_values().cloned().collect());
        }
    }
    None
}

/// Returns the revisions, sent files and superseded configs that nothing but history needs.
fn droppable<'a>(store: &Store, files: &'a [StackFile]) -> Vec<&'a StackFile> {
    let needed = needed_files(store, files);

    let mut needed_configs = BTreeSet::new();
    let mut last_entries: BTreeMap<&str, u64> = BTreeMap::new();
    for file in files {
        if file.kind == Kind::Config && needed.contains(&file.id) {
            needed_configs.insert(file.first_name());
        }
        if file.has_label(HISTORY.name) {
            let index = last_entries.entry(&file.stack).or_default();
            *index = file.index.max(*index);
        }
    }

    let mut droppable = Vec::new();
    for file in files {
        let is_superseded = file.kind == Kind::Config && needed_configs.contains(file.first_name());
        let is_history = is_superseded || file.has_label(SOURCE.name) || file.revision().is_some();
        // A deployment adds its entry to the history, then its files, and only then the services that use them.
        let is_settled = last_entries
            .get(&*file.stack)
            .is_some_and(|index| file.index < *index);

        if is_history && is_settled && file.bytes >= DROPPED_BYTES_MIN && !needed.contains(&file.id)
        {
            droppable.push(file);
        }
    }
    droppable
}

/// Returns the secrets and configs that services use, or would use after a plain rollback.
fn needed_files(store: &Store, files: &[StackFile]) -> BTreeSet<ObjectId> {
    let mut needed = files_of_services(store);
    for record in files.iter().filter(|file| file.is_rollback_record()) {
        needed.extend(specs_in(&record.data(store)).iter().flat_map(file_ids));
    }
    needed
}

/// Returns the secrets and configs in the current and the previous spec of each service.
pub(crate) fn files_of_services(store: &Store) -> BTreeSet<ObjectId> {
    let mut needed = BTreeSet::new();
    for (_, service, spec) in store.services() {
        let previous = service
            .previous_spec
            .as_ref()
            .and_then(|json| ServiceSpec::read(json).ok());
        needed.extend(previous.iter().chain([spec]).flat_map(file_ids));
    }
    needed
}

fn file_ids(spec: &ServiceSpec) -> impl Iterator<Item = ObjectId> {
    let files = spec.task_template.container_spec.files();
    files.filter_map(|file| file.id.parse().ok())
}
