//! Plans the writes of [`shoal_protocol::write::stack`].
//!
//! A stack has one writer at a time: its running release, or the client that has its lock. The release pauses while a client
//! plans the next one. It ends in the write by which a client begins to change services by itself.

use shoal_protocol::labels::table::LOCK_SUPERSEDED;
use shoal_protocol::stack::{
    Copies, RELEASES_MAX, ReleaseEntry, ReleaseState, Snapshot, StackRecord,
};
use shoal_protocol::value::{ServiceObject, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::write::stack::{Advance, Effect, StackChange};
use shoal_protocol::{Key, Kind, ObjectId};

use super::{PlannedWrite, WriteVersion, plan_write};
use crate::scheduling::releases::{self, Lock, Phase};
use crate::state::store::Store;

mod cleanup;
#[cfg(test)]
mod tests;

type Changes = Vec<(Key, Option<Value>)>;

pub(super) fn plan(
    name: &str,
    change: &StackChange,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let record = store.stack(name);
    let changes = match (change, record) {
        (
            StackChange::Submit {
                lock,
                entry,
                snapshot,
                plan,
            },
            _,
        ) => {
            let mut changes = submit(name, *lock, entry, snapshot, store, at)?;
            changes.push(plan_change(name, plan));
            changes
        }
        (StackChange::Advance(advance), Some(record)) => {
            return self::advance(record, advance, store, at);
        }
        (StackChange::ReportCopies { id, copies }, Some(record))
            if record.current.id == *id
                && record.current.progress.state == ReleaseState::Running =>
        {
            report_copies(record, copies)
        }
        (StackChange::Forget { version }, Some(record))
            if record.version == *version && !record.is_active() =>
        {
            vec![(Key::stack(name), None)]
        }
        (
            StackChange::Advance(_) | StackChange::ReportCopies { .. } | StackChange::Forget { .. },
            _,
        ) => {
            return Err(WriteError::OutOfSequence);
        }
    };
    Ok(PlannedWrite {
        changes,
        ..PlannedWrite::unchanged(at.index)
    })
}

/// Adds the end of a running release to a write by which the holder of its stack's lock takes over.
pub(super) fn with_supersession(
    mut planned: PlannedWrite,
    store: &Store,
    at: WriteVersion,
) -> PlannedWrite {
    for record in store.stacks().filter(|record| record.is_active()) {
        let mut changes = planned.changes.iter();
        let Some(lock) = changes.find_map(|change| takeover(record, change)) else {
            continue;
        };

        let record = superseded(record, &lock.holder, at);
        planned.changes.extend(end(&record, store));
        planned.changes.push(record_change(record));
    }
    planned
}

/// Returns the lock whose holder takes a stack over with this change.
fn takeover(record: &StackRecord, change: &(Key, Option<Value>)) -> Option<Lock> {
    let (Key::Object(Kind::Config, _), Some(Value::Object(config))) = change else {
        return None;
    };
    if config.head.name != record.lock {
        return None;
    }
    Lock::read(&config.head).filter(|lock| lock.phase == Phase::Writing)
}

fn submit(
    name: &str,
    lock: ObjectId,
    entry: &ReleaseEntry,
    snapshot: &Snapshot,
    store: &Store,
    at: WriteVersion,
) -> Result<Changes, WriteError> {
    let head = store.object(Kind::Config, lock);
    let held = head.and_then(Lock::read);
    let (Some(head), Some(held)) = (
        head,
        held.filter(|held| !held.labels.contains_key(LOCK_SUPERSEDED.name)),
    ) else {
        return Err(WriteError::Precondition(format!(
            "this command has lost the lock of stack {name}, and has changed no service; run it again if it is still wanted"
        )));
    };

    let mut changes = vec![(Key::Object(Kind::Config, lock), None)];
    let mut earlier = Vec::new();
    if let Some(before) = store.stack(name) {
        let before = superseded(before, &held.holder, at);
        changes.extend(ended_holds(&before, store));
        earlier.extend(before.releases().cloned());
    }
    earlier.drain(..earlier.len().saturating_sub(RELEASES_MAX - 1));

    changes.push(record_change(StackRecord {
        name: name.to_owned(),
        lock: head.name.clone(),
        version: at.index,
        current: ReleaseEntry {
            started: at.wall,
            updated: at.wall,
            ..entry.clone()
        },
        earlier,
        snapshot: snapshot.clone(),
        copies: Copies::default(),
    }));
    Ok(changes)
}

fn advance(
    record: &StackRecord,
    advance: &Advance,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let is_paused = advance.effect != Effect::None && releases::successor(record, store).is_some();
    if record.version != advance.version || !record.is_active() || is_paused {
        return Err(WriteError::OutOfSequence);
    }

    let mut changes = match (&advance.effect, advance.effect.to_write(record.current.id)) {
        (_, Some(write)) => plan_write(&write, store, |_| false, at)?.changes,
        (Effect::Remove(ids), None) => {
            let existing = ids.iter().filter(|id| store.service(**id).is_some());
            existing.map(|id| (Key::Service(*id), None)).collect()
        }
        (Effect::CleanUp(cleanup), None) => cleanup::changes(record, cleanup, store, at),
        (_, None) => Changes::new(),
    };

    let mut next = record.clone();
    next.version = at.index;
    next.current.updated = at.wall;
    next.current.progress.clone_from(&advance.progress);
    next.snapshot.clone_from(&advance.snapshot);
    if !next.is_active() {
        next.snapshot.checkpoint.clear();
        changes.extend(end(record, store));
    } else if let Some(plan) = &advance.plan {
        changes.extend(ended_holds(record, store));
        changes.push(plan_change(&record.name, plan));
    }

    changes.push(record_change(next));
    Ok(PlannedWrite {
        changes,
        ..PlannedWrite::unchanged(at.index)
    })
}

/// The version of the record stays, so that the report conflicts with no step.
fn report_copies(record: &StackRecord, copies: &Copies) -> Changes {
    if copies.sequence <= record.copies.sequence {
        return Changes::new();
    }
    vec![record_change(StackRecord {
        copies: copies.clone(),
        ..record.clone()
    })]
}

/// Returns a record whose last release has a result. If it has none yet, the command `holder` supersedes it.
fn superseded(record: &StackRecord, holder: &str, at: WriteVersion) -> StackRecord {
    let mut record = record.clone();
    if !record.is_active() {
        return record;
    }
    tracing::info!(stack = record.name, holder, "a release is superseded");

    let progress = &mut record.current.progress;
    progress.cause = match progress.state {
        ReleaseState::Undoing => format!("{holder} took over during its undo; {}", progress.cause),
        _ => format!("{holder} took over"),
    };
    progress.state = ReleaseState::Superseded;
    progress.wait.clear();

    record.version = at.index;
    record.current.updated = at.wall;
    record.snapshot.checkpoint.clear();
    record
}

/// Returns the changes that free what the last release of a stack has kept.
fn end(record: &StackRecord, store: &Store) -> Changes {
    let mut changes = ended_holds(record, store);
    changes.push((Key::release_plan(&record.name), None));
    changes
}

fn ended_holds(record: &StackRecord, store: &Store) -> Changes {
    let mut changes = Changes::new();
    for (id, service, _) in store.services() {
        if service
            .hold
            .is_some_and(|hold| hold.token == record.current.id)
        {
            let service = ServiceObject {
                hold: None,
                ..service.clone()
            };
            changes.push((Key::Service(id), Some(Value::Service(service))));
        }
    }
    changes
}

fn record_change(record: StackRecord) -> (Key, Option<Value>) {
    (Key::stack(&record.name), Some(Value::Stack(record)))
}

fn plan_change(stack: &str, plan: &[u8]) -> (Key, Option<Value>) {
    (
        Key::release_plan(stack),
        Some(Value::ReleasePlan(plan.to_vec().into())),
    )
}
