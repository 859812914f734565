//! What a node remembers of its own grants: all, or less because its disk is an earlier copy.
//!
//! Any majority of the voters has to know every grant and every write. A voter that has forgotten some would break
//! that, so it votes no more under the present set. It has the same members chosen again: under a set that was chosen
//! since, it has granted nothing, and it learns from the others what was granted before.

use shoal_protocol::Time;
use shoal_protocol::lease::Ballot;

use super::Leases;

/// Added to the number of a start after which this node has forgotten some: more than any machine ever has.
const FORGOTTEN_STARTS: u64 = 1 << 20;

/// How far a node can rely on the state on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Recollection {
    /// It has everything that this node ever granted and promised.
    #[default]
    Whole,
    /// It may be an earlier copy. The node promises and takes nothing until it knows.
    Unproven,
    /// It is an earlier copy, so the node may have promised more than it knows. It votes again under the next voters,
    /// who learn from the others what was granted. It has them chosen itself, with the same members.
    Partial,
    /// Another daemon has a copy of it and votes as well. This one does not vote any more.
    Shared,
}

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
