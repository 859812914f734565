//! Suspends and restores a voter's vote after a disk rollback, as `stale_state/disk_trust.rs` describes.

use shoal_protocol::Time;
use shoal_protocol::lease::Ballot;

use super::Leases;
pub use crate::stale_state::disk_trust::Recollection;

/// Added to the number of a start after which this node has forgotten some: more than any machine ever has.
const FORGOTTEN_STARTS: u64 = 1 << 20;

impl Leases {
    /// Returns how far this node can rely on its durable state.
    pub fn recollection(&self) -> Recollection {
        self.recollection
    }

    /// Adopts how far this node can rely on its durable state.
    pub(super) fn remember(&mut self, recollection: Recollection, now: Time) {
        self.recollection = recollection;
        match recollection {
            Recollection::Whole => self.candidate.next_round = now,
            Recollection::Unproven => {}
            Recollection::Partial | Recollection::Shared => {
                self.drop_claims(now);
                let state = &mut self.journal.state;
                (state.ready, state.promised, state.accepted) = (0, Ballot::default(), None);
                state.incarnation = state.incarnation.saturating_add(FORGOTTEN_STARTS);
                self.journal.touch();
                self.change.abandon();
            }
        }
    }

    /// Has the present members chosen again, if this node is one and has forgotten what it granted.
    pub(super) fn renew_voters(&mut self, now: Time) {
        if self.recollection == Recollection::Partial && self.voters().contains(self.me) {
            let value = self.voters().successor(self.voters().members.iter().copied());
            self.start_ballot(value, true, now, now);
        }
    }
}
