//! The entries of a stack's history, their numbers and their order, and the revisions that are kept.

use shoal_protocol::stack::{Command, Entry, Part, ReleaseProgress, ReleaseState, Request};

use shoal_protocol::write::stack::Submit;

use super::Edit;
use crate::state::stacks;

/// Upper bound on the entries with a number. The oldest are dropped, except those that a rollback can return to.
const NUMBERED_MAX: usize = 50;
/// The same for those without one, which are only kept for the clients that watch them.
const UNNUMBERED_MAX: usize = 10;
/// Upper bounds on the stored revisions of one stack, and on their bytes together. The oldest are dropped.
const REVISIONS_MAX: usize = 10;
const REVISIONS_BYTES_MAX: usize = 1 << 20;

impl Edit<'_> {
    /// Adds a command to the history, unless it is there. Returns its position.
    pub(super) fn begin(&mut self, request: &Request) -> usize {
        if let Some(position) = self.position(request.id) {
            return position;
        }

        self.record.history.push(Entry {
            request: request.clone(),
            revision: self.next_revision(),
            began: self.at.index,
            closed: 0,
            started: self.at.wall,
            updated: self.at.wall,
            progress: ReleaseProgress {
                state: ReleaseState::Begun,
                wait:
                    "its client has not submitted it; that client is still at work, or was killed"
                        .to_owned(),
                ..ReleaseProgress::default()
            },
        });
        self.record.history.len() - 1
    }

    /// Notes that a command will not be submitted. Only a deployment stays listed, as a rollback has to know of it.
    pub(super) fn abandon(&mut self, id: u64, cause: &str) {
        let entry = self
            .position(id)
            .map(|position| &mut self.record.history[position]);
        let Some(entry) = entry.filter(|entry| entry.progress.state == ReleaseState::Begun) else {
            return;
        };

        entry.closed = self.at.index;
        entry.updated = self.at.wall;
        entry.progress = ReleaseProgress {
            state: ReleaseState::Abandoned,
            cause: cause.to_owned(),
            ..ReleaseProgress::default()
        };
        if entry.request.command != Command::Deploy {
            entry.revision = 0;
        }
    }

    pub(super) fn note_submission(&mut self, position: usize, submit: &Submit) {
        let next = self.next_revision();
        let entry = &mut self.record.history[position];
        entry.revision = match entry.revision {
            _ if submit.request.changes.is_empty() => 0,
            0 => next,
            revision => revision,
        };
        entry.request.clone_from(&submit.request);
        entry.closed = self.at.index;
        entry.updated = self.at.wall;
        entry.progress.clone_from(&submit.progress);
    }

    /// Stores the specs of a revision, and drops the oldest ones beyond the limits.
    pub(super) fn save_revision(&mut self, number: u64, specs: &[u8]) {
        let mut bytes = specs.len();
        for (count, (part, size)) in (2..).zip(self.stored_revisions().into_iter().rev()) {
            bytes += size;
            if count > REVISIONS_MAX || bytes > REVISIONS_BYTES_MAX {
                self.set_part(part, None);
            }
        }
        self.set_part(Part::Revision(number), Some(specs));
    }

    pub(super) fn trim_history(&mut self) {
        let stored = self.stored_revisions();
        let numbered = self
            .record
            .history
            .iter()
            .filter(|entry| entry.revision > 0)
            .count();
        let unnumbered = self.record.history.len() - numbered;
        let mut excess = [
            numbered.saturating_sub(NUMBERED_MAX),
            unnumbered.saturating_sub(UNNUMBERED_MAX),
        ];

        let last = self.record.last_release().map(|entry| entry.request.id);
        self.record.history.retain(|entry| {
            let has_specs = stored
                .iter()
                .any(|(part, _)| *part == Part::Revision(entry.revision));
            let excess = &mut excess[usize::from(entry.revision == 0)];
            let is_dropped = *excess > 0 && !has_specs && last != Some(entry.request.id);
            *excess -= usize::from(is_dropped);
            !is_dropped
        });
    }

    /// Drops what a stack of the same name must not find.
    pub(super) fn forget_past(&mut self) {
        for part in stacks::parts(&self.record) {
            self.set_part(part, None);
        }
        stacks::forget_past(&mut self.record);
    }

    fn position(&self, id: u64) -> Option<usize> {
        self.record
            .history
            .iter()
            .position(|entry| entry.request.id == id)
    }

    fn next_revision(&self) -> u64 {
        let numbers = self.record.history.iter().map(|entry| entry.revision);
        numbers.max().unwrap_or(0).saturating_add(1)
    }

    /// Returns the revisions that had specs before this write, the oldest first, each with its size in bytes.
    fn stored_revisions(&self) -> Vec<(Part, usize)> {
        let revisions = stacks::parts(&self.record)
            .into_iter()
            .filter(|part| matches!(part, Part::Revision(_)));
        let stored = revisions
            .filter_map(|part| Some((part, self.store.stack_part(&self.record.name, part)?.len())));
        stored.collect()
    }
}
