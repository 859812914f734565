//! Does what had to wait until a batch was on disk.

use shoal_protocol::Now;
use shoal_protocol::message::{AppendError, Appended, PeerMessage};

use super::Control;
use super::outbox::Promise;
use crate::lease;

impl Control {
    /// Handles the report that a batch is on disk.
    pub(super) fn handle_persisted(&mut self, token: u64, now: Now) {
        let Some(promise) = self.outbox.persisted(token) else { return };
        match promise {
            Promise::Leases(token) => self.leadership.tell_leases(lease::Event::Persisted(token), now.time),
            Promise::Append { to, voters, ballot } => {
                self.answer_append(to, Appended { voters, ballot, result: Ok(()) });
            }
            Promise::Vote { version } => {
                self.leadership.tell_leases(lease::Event::CaughtUp { version }, now.time);
            }
            Promise::Tombstones { to, held } => self.outbox.send(to, PeerMessage::TombstonesHeld { held }),
            Promise::Number(number) => self.number_saved(number),
            Promise::Background | Promise::Slots => {}
        }
    }

    /// Handles the report that the disk refused a batch.
    pub(super) fn handle_persist_failed(&mut self, token: u64, error: String, now: Now) {
        let Some((promise, keys)) = self.outbox.persist_failed(token, &error, now.time) else { return };
        // Everything that waited for the batch has failed, but its records still have to reach the disk.
        self.replica.save_again(keys, &mut self.outbox);
        match promise {
            Promise::Append { to, voters, ballot } => {
                let result = Err(AppendError::Storage(error));
                self.answer_append(to, Appended { voters, ballot, result });
            }
            Promise::Leases(token) => self.leadership.tell_leases(lease::Event::PersistFailed(token), now.time),
            Promise::Number(_) => self.past.number_refused(),
            Promise::Background => self.outbox.persist_slots(),
            // The lease module asks again for what this node lacks to vote.
            Promise::Vote { .. } | Promise::Tombstones { .. } | Promise::Slots => {}
        }
    }
}
