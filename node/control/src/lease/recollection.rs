//! Suspends and restores a voter's vote after a disk rollback, as `stale_state/disk_trust.rs` describes.

use shoal_protocol::Time;
use shoal_protocol::lease::Ballot;

use super::Leases;
pub use crate::stale_state::disk_trust::Recollection;

/// Added to the incarnation after a rollback. It exceeds the number of starts that any machine can have forgotten.
const FORGOTTEN_STARTS: u64 = 1 << 20;

impl Leases {
    /// Returns how far this node can rely on its durable state.
    pub fn recollection(&self) -> Recollection {
        self.recollection
    }

    /// Adopts how far this node can rely on its durable state.
    pub(super) fn remember(&mut self, trust: Recollection, now: Time) {
        self.recollection = trust;
        match trust {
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

    /// Starts a ballot for a new voter set with the same members, if this node is a voter whose disk was rolled back.
    pub(super) fn renew_voters(&mut self, now: Time) {
        if self.recollection == Recollection::Partial && self.voters().contains(self.me) {
            let value = self.voters().successor(self.voters().members.iter().copied());
            self.start_ballot(value, true, now, now);
        }
    }
}
