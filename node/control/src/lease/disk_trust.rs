//! Suspends and restores a voter's vote after a disk rollback, as `stale_state/disk_trust.rs` describes.

use shoal_protocol::Time;
use shoal_protocol::peer::lease::Ballot;

use super::Leases;
pub use crate::state::stale_state::disk_trust::DiskTrust;

/// Added to the incarnation after a rollback. It exceeds the number of starts that any machine could have forgotten.
const FORGOTTEN_STARTS: u64 = 1 << 20;

impl Leases {
    /// Returns how far this node can rely on its durable state.
    pub fn disk_trust(&self) -> DiskTrust {
        self.disk_trust
    }

    /// Sets how far this node can rely on its durable state.
    pub(super) fn set_disk_trust(&mut self, trust: DiskTrust, now: Time) {
        self.disk_trust = trust;
        match trust {
            DiskTrust::Trusted => self.candidate.next_round = now,
            DiskTrust::Unverified => {}
            DiskTrust::RolledBack | DiskTrust::Cloned => {
                self.drop_claims(now);

                let state = &mut self.journal.state;
                // This node has to catch up like a new voter before it votes again.
                state.ready = 0;
                state.promised = Ballot::default();
                state.accepted = None;
                state.incarnation = state.incarnation.saturating_add(FORGOTTEN_STARTS);
                self.journal.mark_dirty();

                self.change.abandon();
            }
        }
    }

    /// Starts a ballot for a new voter set with the same members, if this node is a voter whose disk was rolled back.
    pub(super) fn renew_voters(&mut self, now: Time) {
        if self.disk_trust == DiskTrust::RolledBack && self.voters().contains(self.me) {
            let value = self
                .voters()
                .successor(self.voters().members.iter().copied());
            self.start_ballot(value, true, now, now);
        }
    }
}
