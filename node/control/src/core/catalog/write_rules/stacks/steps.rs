//! Stores a step of the running release together with its effect.

use shoal_protocol::spec::ServiceSpec;
use std::collections::BTreeSet;

use shoal_protocol::stack::{Command, Entry, Part, ReleaseState};
use shoal_protocol::value::Value;
use shoal_protocol::write::WriteError;
use shoal_protocol::write::stack::{Advance, Effect, End, RecordFate};
use shoal_protocol::{Key, Kind, ObjectId};

use super::Edit;
use crate::core::catalog::write_rules::{objects, plan_write};
use crate::state::stacks;
use crate::storage::history::files_of_services;

/// Upper bound on the objects that a failed removal names.
const LEFTOVERS_SHOWN: usize = 5;

impl Edit<'_> {
    pub(super) fn advance(&mut self, advance: &Advance) -> Result<(), WriteError> {
        let running = self
            .record
            .running()
            .filter(|_| self.record.last_step == advance.last_step);
        let mut entry = running.ok_or(WriteError::OutOfSequence)?.clone();
        entry.updated = self.at.wall;
        entry.progress.clone_from(&advance.progress);

        match &advance.effect {
            Effect::None | Effect::Services(_) | Effect::Rollback { .. } | Effect::Hold(..) => {
                if let Some(write) = advance.effect.to_write(entry.request.id) {
                    self.changes
                        .extend(plan_write(&write, self.store, |_| false, self.at)?.changes);
                }
            }
            Effect::Remove(ids) => {
                let existing = ids.iter().filter(|id| self.store.service(**id).is_some());
                self.changes
                    .extend(existing.map(|id| (Key::Service(*id), None)));
            }
            Effect::RemoveObjects(objects) => self.remove_objects(objects, entry.request.command),
            Effect::End(end) => self.end(&mut entry, end),
        }
        self.note_pruned();

        if let Some(plan) = advance
            .plan
            .as_ref()
            .filter(|_| entry.progress.state.is_active())
        {
            self.end_holds();
            self.set_part(Part::Plan, Some(plan));
        }
        // A verdict alone changes nothing that a client has planned from.
        if advance.effect != Effect::None || advance.plan.is_some() {
            self.record.version = self.at.index;
        }
        self.record.last_step = self.at.index;
        self.record.snapshot.clone_from(&advance.snapshot);
        if !entry.progress.state.is_active() {
            self.record.snapshot.checkpoint.clear();
        }

        let mut specs = self.store.services().map(|(_, _, spec)| spec);
        let is_removed = entry.request.command == Command::Remove
            && !entry.progress.state.is_active()
            && specs.all(|spec| spec.stack() != Some(&self.record.name));
        *self.running_mut().expect("it was found above") = entry;
        if is_removed {
            self.forget_past();
        }
        Ok(())
    }

    /// Removes those of these objects that nothing needs.
    fn remove_objects(&mut self, objects: &[(Kind, ObjectId)], command: Command) {
        // The catalog itself only protects the files of current specs, and not those to which a service can roll back.
        let needed = match command {
            Command::Deploy | Command::Rollback => files_of_services(self.store),
            Command::Remove => BTreeSet::new(),
        };

        for &(kind, id) in objects.iter().filter(|(_, id)| !needed.contains(id)) {
            if let Ok(removal) = objects::remove(kind, id, self.store) {
                self.changes.extend(removal.changes);
            }
        }
    }

    /// Keeps the names of the services that this write removes, and drops those that it writes.
    fn note_pruned(&mut self) {
        for (key, value) in &self.changes {
            match (key, value) {
                (Key::Service(id), None) => {
                    self.record
                        .pruned
                        .extend(self.store.service_spec(*id).map(|spec| spec.name.clone()));
                }
                (Key::Service(_), Some(Value::Service(service)))
                    if !self.record.pruned.is_empty() =>
                {
                    if let Ok(spec) = ServiceSpec::read(&service.spec) {
                        self.record.pruned.remove(&spec.name);
                    }
                }
                _ => {}
            }
        }
    }

    fn end(&mut self, entry: &mut Entry, end: &End) {
        self.end_holds();
        self.set_part(Part::Plan, None);

        if let Some(rollback) = &end.rollback {
            self.set_part(Part::Rollback, Some(rollback));
        }
        if end.fate == RecordFate::Remove {
            self.set_part(Part::Rollback, None);
        }
        self.record.is_unproven &= end.fate == RecordFate::Keep;

        if entry.request.command == Command::Remove {
            self.check_removal(entry);
        } else if let Some(specs) = end.revision.as_ref().filter(|_| stacks::has_served(entry)) {
            self.save_revision(entry.revision, specs);
        }
    }

    /// Lets a removal fail if others still use objects of its stack.
    fn check_removal(&self, entry: &mut Entry) {
        let refusals =
            stacks::objects(self.store, &self.record.name).filter_map(|(kind, id, name)| {
                let error = objects::remove(kind, id, self.store).err()?;
                Some(format!("failed to remove {} {name}: {error}", kind.name()))
            });

        let refusals = Vec::from_iter(refusals.take(LEFTOVERS_SHOWN));
        if entry.progress.state == ReleaseState::Succeeded && !refusals.is_empty() {
            entry.progress.state = ReleaseState::Failed;
            entry.progress.cause = refusals.join("; ");
        }
    }
}
