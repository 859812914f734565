//! Reads the record of a stack together with its parts.

use std::collections::BTreeSet;

use shoal_protocol::object::FileSpec;
use shoal_protocol::object::network::NetworkSpec;
use shoal_protocol::spec::LABEL_STACK;
use shoal_protocol::stack::{Entry, Part, ReleaseState, StackRecord, StoredStack};
use shoal_protocol::{Kind, ObjectId};

use crate::state::store::Store;

pub(crate) mod migration;

/// Returns the record of a stack as users see it. A stack without one has an empty record.
pub fn record(store: &Store, name: &str) -> StackRecord {
    let Some(stored) = store.stack(name) else {
        return migration::convert(store, name).record;
    };

    let mut record = stored.clone();
    if is_gone(store, stored) {
        forget_past(&mut record);
    }
    record
}

/// Returns the same with all parts.
pub fn read(store: &Store, name: &str) -> StoredStack {
    match store.stack(name) {
        None => migration::convert(store, name),
        Some(stored) if is_gone(store, stored) => StoredStack {
            record: record(store, name),
            ..StoredStack::default()
        },
        Some(stored) => with_parts(store, stored, parts(stored)),
    }
}

/// Returns all stacks that have a record, or that earlier versions have stored something about.
pub(crate) fn all(store: &Store) -> impl Iterator<Item = StoredStack> {
    let mut names = migration::names(store);
    names.extend(store.stacks().map(|record| record.name.clone()));
    names.into_iter().map(|name| read(store, &name))
}

/// Returns a record with those of these parts that exist.
pub(crate) fn with_parts(
    store: &Store,
    record: &StackRecord,
    parts: impl IntoIterator<Item = Part>,
) -> StoredStack {
    let parts = parts
        .into_iter()
        .filter_map(|part| Some((part, store.stack_part(&record.name, part)?.to_vec())));
    StoredStack {
        record: record.clone(),
        parts: parts.collect(),
    }
}

/// Returns the parts that a record may have.
pub(crate) fn parts(record: &StackRecord) -> BTreeSet<Part> {
    let revisions = record.history.iter().filter(|entry| has_served(entry));
    let revisions = revisions.map(|entry| Part::Revision(entry.revision));
    revisions.chain([Part::Plan, Part::Rollback]).collect()
}

/// Returns true for a revision that has succeeded.
pub(crate) fn has_served(entry: &Entry) -> bool {
    entry.revision > 0 && entry.progress.state == ReleaseState::Succeeded
}

/// Returns true if a stack that was deployed has nothing left, as after `docker stack rm`. Its history goes with it.
pub(crate) fn is_gone(store: &Store, record: &StackRecord) -> bool {
    record.running().is_none()
        && record.releases().any(|entry| entry.revision > 0)
        && !exists(store, &record.name)
}

/// Returns true if a stack has a service, a secret, a config or a network.
pub(crate) fn exists(store: &Store, stack: &str) -> bool {
    store
        .services()
        .any(|(_, _, spec)| spec.stack() == Some(stack))
        || objects(store, stack).next().is_some()
}

/// Returns the secrets, configs and networks of a stack, each with its name.
pub(crate) fn objects<'a>(
    store: &'a Store,
    stack: &'a str,
) -> impl Iterator<Item = (Kind, ObjectId, &'a str)> {
    let all = Kind::ALL.into_iter().flat_map(|kind| {
        store
            .objects(kind)
            .map(move |(id, head, _)| (kind, id, head))
    });
    all.filter_map(move |(kind, id, head)| {
        let labels = match kind {
            Kind::Secret | Kind::Config => FileSpec::read(&head.spec).ok()?.labels,
            Kind::Network => NetworkSpec::parse(&head.spec).ok()?.labels,
        };
        (labels.get(LABEL_STACK)? == stack).then_some((kind, id, head.name.as_str()))
    })
}

/// Lets the history of a removed stack begin again. The entries lose their numbers, and stay for those who watch them.
pub(crate) fn forget_past(record: &mut StackRecord) {
    for entry in &mut record.history {
        entry.revision = 0;
    }
    record.is_unproven = false;
    record.pruned.clear();
    record.routes.clear();
}
