//! The terms of the leases that this node holds: whether it has caught up far enough to write under each of them.
//!
//! A new holder first merges the state of a majority of the voters that granted the lease. Any record that the last
//! holder made durable is on at least one of them, and none of them accepts a write of a lower epoch any more.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::NodeId;
use shoal_protocol::peer::lease::LeaseId;

/// The current terms, by lease.
#[derive(Debug, Default)]
pub(super) struct Terms {
    terms: BTreeMap<LeaseId, Term>,
}

/// The period from acquiring a lease to losing it.
#[derive(Debug)]
struct Term {
    epoch: u64,
    /// Sessions with this ID or a higher one began after the lease was acquired.
    session_id: u64,
    /// The nodes whose state this node has merged since then.
    merged: BTreeSet<NodeId>,
    /// True once this node may write under the lease.
    is_ready: bool,
    /// The sequence number of the last record that was written under the lease.
    seq: u64,
}

impl Term {
    fn has_caught_up(&self, me: NodeId, majority: usize, granters: &[NodeId]) -> bool {
        let merged = granters
            .iter()
            .filter(|node| **node == me || self.merged.contains(node));
        merged.count() >= majority
    }
}

impl Terms {
    /// Begins the term of a lease that was just acquired. `session_id` is the ID of the next session.
    pub(super) fn begin(&mut self, lease: LeaseId, epoch: u64, session_id: u64) {
        let term = Term {
            epoch,
            session_id,
            merged: BTreeSet::new(),
            is_ready: false,
            seq: 0,
        };
        self.terms.insert(lease, term);
    }

    /// Ends the term of a lease that this node no longer holds.
    pub(super) fn end(&mut self, lease: LeaseId) {
        self.terms.remove(&lease);
    }

    /// Records that this node has everything that `node` had when the session with this ID began.
    pub(super) fn merged(&mut self, node: NodeId, session_id: u64) {
        for term in self.terms.values_mut() {
            if term.session_id <= session_id {
                term.merged.insert(node);
            }
        }
    }

    /// Returns the nodes whose state still has to be merged before all leases can be used. The catalog lease needs
    /// another merge when different voters grant it.
    pub(super) fn waiting_for(
        &self,
        me: NodeId,
        majority: usize,
        granters: impl Fn(LeaseId) -> Vec<NodeId>,
    ) -> BTreeSet<NodeId> {
        let mut waiting_for = BTreeSet::new();
        for (&lease, term) in &self.terms {
            let needs_merge = !term.is_ready
                || (lease == LeaseId::CATALOG
                    && !term.has_caught_up(me, majority, &granters(lease)));
            if !needs_merge {
                continue;
            }

            for node in granters(lease) {
                if node != me && !term.merged.contains(&node) {
                    waiting_for.insert(node);
                }
            }
        }
        waiting_for
    }

    /// Marks shard leases as ready once this node has the state of `majority` voters that granted them. Returns those
    /// leases with their epochs.
    pub(super) fn become_ready(
        &mut self,
        me: NodeId,
        majority: usize,
        granters: impl Fn(LeaseId) -> Vec<NodeId>,
    ) -> Vec<(LeaseId, u64)> {
        let mut ready = Vec::new();
        let shards = self
            .terms
            .iter_mut()
            .filter(|(lease, term)| **lease != LeaseId::CATALOG && !term.is_ready);
        for (&lease, term) in shards {
            if term.has_caught_up(me, majority, &granters(lease)) {
                term.is_ready = true;
                ready.push((lease, term.epoch));
            }
        }
        ready
    }

    /// Returns the epoch of the catalog lease once this node has the state of `majority` voters that granted it. The
    /// term is ready only after [`Terms::catalog_ready`].
    pub(super) fn catalog(&self, me: NodeId, majority: usize, granters: &[NodeId]) -> Option<u64> {
        let term = self.terms.get(&LeaseId::CATALOG)?;
        term.has_caught_up(me, majority, granters)
            .then_some(term.epoch)
    }

    /// Marks the catalog lease as ready, because the first write of the term was decided.
    pub(super) fn catalog_ready(&mut self) {
        if let Some(term) = self.terms.get_mut(&LeaseId::CATALOG) {
            term.is_ready = true;
        }
    }

    /// Returns whether this node holds a lease that is not ready.
    pub(super) fn has_unready(&self) -> bool {
        self.terms.values().any(|term| !term.is_ready)
    }

    /// Returns the epoch of a lease that this node holds and that is ready.
    pub(super) fn ready(&self, lease: LeaseId) -> Option<u64> {
        self.terms
            .get(&lease)
            .filter(|term| term.is_ready)
            .map(|term| term.epoch)
    }

    /// Returns the next sequence number for a record under a lease, from 1; 0 if this node does not hold the lease.
    pub(super) fn next_seq(&mut self, lease: LeaseId) -> u64 {
        let Some(term) = self.terms.get_mut(&lease) else {
            return 0;
        };
        term.seq += 1;
        term.seq
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: LeaseId = LeaseId(1);
    const ME: NodeId = NodeId(1);

    #[test]
    fn a_lease_is_ready_after_a_majority_of_its_granters() {
        let granters = |_| vec![NodeId(1), NodeId(2), NodeId(3)];
        let mut terms = Terms::default();
        terms.begin(LEASE, 4, 10);
        assert!(terms.become_ready(ME, 2, granters).is_empty());
        assert_eq!(
            terms.waiting_for(ME, 2, granters),
            BTreeSet::from([NodeId(2), NodeId(3)])
        );
        terms.merged(NodeId(2), 9);
        assert!(
            terms.become_ready(ME, 2, granters).is_empty(),
            "that comparison began before the grant"
        );
        terms.merged(NodeId(9), 10);
        assert!(
            terms.become_ready(ME, 2, granters).is_empty(),
            "that node granted nothing"
        );
        terms.merged(NodeId(3), 10);
        assert_eq!(terms.become_ready(ME, 2, granters), [(LEASE, 4)]);
        assert_eq!(terms.ready(LEASE), Some(4));
        terms.end(LEASE);
        assert_eq!(terms.ready(LEASE), None);
    }

    #[test]
    fn the_holder_of_the_catalog_catches_up_with_new_voters() {
        let mut terms = Terms::default();
        let three = |_| vec![ME, NodeId(2), NodeId(3)];
        terms.begin(LeaseId::CATALOG, 1, 1);
        terms.catalog_ready();
        assert!(terms.waiting_for(ME, 1, |_| vec![ME]).is_empty());
        assert_eq!(terms.catalog(ME, 2, &three(LeaseId::CATALOG)), None);
        assert_eq!(
            terms.waiting_for(ME, 2, three).len(),
            2,
            "or no write would ever be proposed"
        );
        terms.merged(NodeId(2), 5);
        assert!(terms.waiting_for(ME, 2, three).is_empty());
    }

    #[test]
    fn a_single_voter_is_ready_at_once() {
        let mut terms = Terms::default();
        terms.begin(LEASE, 1, 1);
        assert_eq!(terms.become_ready(ME, 1, |_| vec![ME]), [(LEASE, 1)]);
        assert_eq!((terms.next_seq(LEASE), terms.next_seq(LEASE)), (1, 2));
    }
}
