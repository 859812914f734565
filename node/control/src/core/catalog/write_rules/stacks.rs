//! Plans the writes of [`shoal_protocol::write::stack`], the only ones that change the record of a stack.
//!
//! A stack has one running release. A submission replaces that release if the record still has the version from which its
//! plan was made. Nothing that a client writes before its submission changes that version.

use shoal_protocol::stack::{Command, Copies, Entry, Part, ReleaseState, StackRecord};
use shoal_protocol::value::{ServiceObject, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::write::stack::{StackChange, Submit};
use shoal_protocol::{Key, Level};

use super::{PlannedWrite, SERVICES_MAX, WriteVersion};
use crate::state::stacks::{self, migration};
use crate::state::store::Store;

mod history;
mod steps;
#[cfg(test)]
mod tests;

/// Upper bound on the bytes of the parts that one step of a migration writes.
const MIGRATED_BYTES_MAX: usize = 512 << 10;

/// A record while a write is applied to it.
struct Edit<'a> {
    record: StackRecord,
    /// What changes besides the record.
    changes: Vec<(Key, Option<Value>)>,
    store: &'a Store,
    at: WriteVersion,
}

pub(super) fn plan(
    name: &str,
    change: &StackChange,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let level = store
        .level()
        .require(Level::STACK_RECORDS, "changing a stack with 'shoal stack'");
    level.map_err(|error| WriteError::Precondition(error.to_string()))?;

    let stored = store.stack(name);
    if stored.is_none() || *change == StackChange::Migrate {
        let replaced = migration::replaced_keys(store, name);
        if !replaced.is_empty() {
            return Ok(migrate(name, replaced, store, at));
        }
    }
    if stored.is_none() && store.stacks().count() >= SERVICES_MAX {
        return Err(WriteError::Precondition(format!(
            "the cluster has {SERVICES_MAX} stacks, which is the limit"
        )));
    }

    let mut edit = Edit::new(name, store, at);
    match change {
        StackChange::Begin(request) => drop(edit.begin(request)),
        StackChange::Abandon { id, cause } => edit.abandon(*id, cause),
        StackChange::Submit(submit) => edit.submit(submit)?,
        StackChange::Advance(advance) => edit.advance(advance)?,
        StackChange::ReportCopies { id, copies } => edit.report_copies(*id, copies)?,
        StackChange::Migrate => {}
        StackChange::Forget => return edit.forget(),
    }
    Ok(edit.finish())
}

/// Plans the next step of a migration: as many parts as fit into one write, and in the end the record.
fn migrate(name: &str, replaced: Vec<Key>, store: &Store, at: WriteVersion) -> PlannedWrite {
    let mut planned = PlannedWrite {
        is_first_step: true,
        ..PlannedWrite::unchanged(at.index)
    };
    if store.stack(name).is_none() {
        let stack = migration::convert(store, name);
        let mut bytes = 0;
        for (part, data) in stack.parts {
            if store.stack_part(name, part).is_some() {
                continue;
            }
            bytes += data.len();
            if bytes > MIGRATED_BYTES_MAX && !planned.changes.is_empty() {
                return planned;
            }
            planned.changes.push((
                Key::stack_part(name, part),
                Some(Value::StackPart(data.into())),
            ));
        }

        let mut edit = Edit {
            record: stack.record,
            changes: planned.changes,
            store,
            at,
        };
        edit.end_running(ReleaseState::Failed, "the upgrade to 0.8 ended it");
        edit.set_part(Part::Plan, None);
        edit.changes
            .push((Key::stack(name), Some(Value::Stack(edit.record))));
        planned.changes = edit.changes;
    }

    planned
        .changes
        .extend(replaced.into_iter().map(|key| (key, None)));
    planned
}

impl<'a> Edit<'a> {
    fn new(name: &str, store: &'a Store, at: WriteVersion) -> Self {
        let stored = store.stack(name);
        let record = stored.cloned().unwrap_or_else(|| StackRecord {
            name: name.to_owned(),
            ..StackRecord::default()
        });

        let mut edit = Self {
            record,
            changes: Vec::new(),
            store,
            at,
        };
        if stored.is_some_and(|record| stacks::is_gone(store, record)) {
            edit.forget_past();
        }
        edit
    }

    fn finish(mut self) -> PlannedWrite {
        self.trim_history();
        let name = &self.record.name;
        let is_changed = match self.store.stack(name) {
            Some(stored) => *stored != self.record,
            None => !self.record.history.is_empty(),
        };
        if is_changed {
            self.changes
                .push((Key::stack(name), Some(Value::Stack(self.record))));
        }
        PlannedWrite {
            changes: self.changes,
            ..PlannedWrite::unchanged(self.at.index)
        }
    }

    fn submit(&mut self, submit: &Submit) -> Result<(), WriteError> {
        let position = self.begin(&submit.request);
        match self.record.history[position].progress.state {
            ReleaseState::Begun => {}
            // A request that was sent again has no second effect, and one that was delayed has none.
            ReleaseState::Abandoned => {
                return Err(WriteError::Precondition(
                    "this command has ended".to_owned(),
                ));
            }
            _ => return Ok(()),
        }
        let request = &submit.request;
        let order = request.check_order(&self.record.history, !request.changes.is_empty());
        order.map_err(|error| WriteError::Precondition(error.to_string()))?;
        if self.record.version != submit.version {
            return Err(WriteError::OutOfSequence);
        }

        let is_fresh = !self.record.is_unproven && self.record.running().is_none();
        if is_fresh && submit.is_unproven && submit.request.command == Command::Deploy {
            self.record.pruned.clear();
        }
        if let Some(rollback) = &submit.rollback {
            self.set_part(Part::Rollback, Some(rollback));
            self.record.routes.clone_from(&submit.routes);
        }
        self.record.is_unproven |= submit.is_unproven;

        self.end_running(
            ReleaseState::Superseded,
            &format!("{} took over", submit.request.title()),
        );
        self.note_submission(position, submit);
        self.set_part(Part::Plan, Some(&submit.plan));
        self.record.version = self.at.index;
        self.record.last_step = self.at.index;
        self.record.snapshot.clone_from(&submit.snapshot);
        self.record.copies = Copies::default();
        Ok(())
    }

    /// The last step stays, so that the report conflicts with no step.
    fn report_copies(&mut self, id: u64, copies: &Copies) -> Result<(), WriteError> {
        let running = self.record.running();
        if !running.is_some_and(|entry| {
            entry.request.id == id && entry.progress.state == ReleaseState::Running
        }) {
            return Err(WriteError::OutOfSequence);
        }

        if copies.sequence > self.record.copies.sequence {
            self.record.copies.clone_from(copies);
        }
        Ok(())
    }

    fn forget(mut self) -> Result<PlannedWrite, WriteError> {
        if self.record.running().is_some() || stacks::exists(self.store, &self.record.name) {
            return Err(WriteError::OutOfSequence);
        }

        self.forget_past();
        self.changes.push((Key::stack(&self.record.name), None));
        Ok(PlannedWrite {
            changes: self.changes,
            ..PlannedWrite::unchanged(self.at.index)
        })
    }

    /// Gives a running release a result that it has not reached by itself.
    fn end_running(&mut self, state: ReleaseState, cause: &str) {
        self.end_holds();
        let updated = self.at.wall;
        let Some(entry) = self.running_mut() else {
            return;
        };

        tracing::info!(
            revision = entry.revision,
            cause,
            "a release ends before its result"
        );
        let progress = &mut entry.progress;
        progress.cause = match progress.state {
            ReleaseState::Undoing => format!("{cause} during its undo; {}", progress.cause),
            _ => cause.to_owned(),
        };
        progress.state = state;
        progress.wait.clear();
        entry.updated = updated;
    }

    /// Ends the holds of the running release.
    fn end_holds(&mut self) {
        let Some(token) = self.record.running().map(|entry| entry.request.id) else {
            return;
        };

        for (id, service, _) in self.store.services() {
            if service.hold.is_some_and(|hold| hold.token == token) {
                let service = ServiceObject {
                    hold: None,
                    ..service.clone()
                };
                self.changes
                    .push((Key::Service(id), Some(Value::Service(service))));
            }
        }
    }

    fn running_mut(&mut self) -> Option<&mut Entry> {
        let mut entries = self.record.history.iter_mut();
        entries.find(|entry| entry.progress.state.is_active())
    }

    /// Writes or removes a part. That replaces an earlier change of it in this write.
    fn set_part(&mut self, part: Part, bytes: Option<&[u8]>) {
        let key = Key::stack_part(&self.record.name, part);
        self.changes.retain(|(changed, _)| *changed != key);
        if self.store.stack_part(&self.record.name, part) != bytes {
            self.changes.push((
                key,
                bytes.map(|bytes| Value::StackPart(bytes.to_vec().into())),
            ));
        }
    }
}
