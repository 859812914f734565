//! Leadership: the leases that this node holds, and whether it has caught up enough to write under them.
//!
//! [`crate::lease`] acquires and loses leases without knowing the replicated state or the health of nodes. This part
//! tells it which managers are fit to hold leases, who should vote, and which holders the replicated state names.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::{LeaseId, SetVersion, VoterSet};
use shoal_protocol::write::Write;
use shoal_protocol::{NodeId, Stamp, Time};

use super::boot::Boot;
use super::membership::nodes::Nodes;
use super::membership::roles::Roles;
use crate::lease::{self, Leases, Renewals};
use crate::membership::fitness;
use crate::membership::view::Health;
use crate::state::store::Store;
use crate::storage::volumes::fence;
use terms::Terms;

mod terms;
#[cfg(test)]
mod tests;

/// Time for which a manager has to be alive before leases are handed over to it. Handing leases to a node that keeps
/// failing would interrupt their work twice.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// This node's state as a voter, candidate and holder of leases.
#[derive(Debug)]
pub(super) struct Leadership {
    me: NodeId,
    leases: Leases,
    terms: Terms,
    /// Time after which a voter that is down loses its vote to another manager.
    voter_timeout: Duration,
    /// True if this node is about to stop, so that it acquires no more leases.
    is_leaving: bool,
    /// Leases for which the replicated state may name a new holder.
    changed_claims: BTreeSet<LeaseId>,
    /// True if the replicated state may name new voters.
    are_voters_stale: bool,
    /// True if the set of managers that are fit to hold leases may have changed.
    are_candidates_stale: bool,
}

impl Leadership {
    /// Resumes from the lease state that is on disk.
    pub(super) fn new(boot: &Boot, now: Time) -> Self {
        let durable = boot.leases.clone().unwrap_or_default();
        Self {
            me: boot.me,
            leases: Leases::with_faults(boot.me, durable, boot.restarted, boot.faults, now),
            terms: Terms::default(),
            voter_timeout: boot.voter_timeout,
            is_leaving: false,
            changed_claims: LeaseId::all().collect(),
            are_voters_stale: true,
            are_candidates_stale: true,
        }
    }

    pub(super) fn leases(&self) -> &Leases {
        &self.leases
    }

    pub(super) fn voters(&self) -> &VoterSet {
        self.leases.voters()
    }

    /// Passes an event to the lease module.
    pub(super) fn handle_lease_event(&mut self, event: lease::Event, now: Time) {
        self.leases.handle_event(event, now);
    }

    /// Returns the next action of the lease module. `session_id` is the ID of the next anti-entropy session; earlier
    /// sessions do not count for a new holder's catch-up.
    pub(super) fn poll_action(&mut self, session_id: u64) -> Option<lease::Action> {
        let action = self.leases.poll_action()?;
        match action {
            lease::Action::Acquired { lease, epoch } => self.terms.begin(lease, epoch, session_id),
            lease::Action::Lost { lease, .. } => self.terms.end(lease),
            // Claims of the lineage that the new voters belong to may have been ignored until now.
            lease::Action::VotersChanged(_) => self.mark_all_claims(),
            lease::Action::Send { .. }
            | lease::Action::Persist { .. }
            | lease::Action::CatchUp { .. } => {}
        }
        Some(action)
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.leases.poll_timeout()
    }

    pub(super) fn take_renewals(&mut self) -> Renewals {
        self.leases.take_renewals()
    }

    /// Records that the replicated state may name a new holder of a lease.
    pub(super) fn mark_claim(&mut self, lease: LeaseId) {
        self.changed_claims.insert(lease);
    }

    /// Records that the replicated state may name new holders of all leases.
    pub(super) fn mark_all_claims(&mut self) {
        self.changed_claims.extend(LeaseId::all());
    }

    /// Records that the replicated state may name new voters.
    pub(super) fn mark_voters(&mut self) {
        self.are_voters_stale = true;
    }

    /// Records that the managers, their health or their certificates may have changed.
    pub(super) fn mark_candidates(&mut self) {
        self.are_candidates_stale = true;
    }

    /// Tells the lease module which managers are fit to hold leases, if that may have changed. Returns whether it was
    /// told.
    pub(super) fn update_candidates(&mut self, store: &Store, nodes: &Nodes, now: Time) -> bool {
        if !std::mem::take(&mut self.are_candidates_stale) {
            return false;
        }

        let known: BTreeSet<NodeId> = nodes.managers().chain([self.me]).collect();
        let eligible: Vec<NodeId> = known
            .into_iter()
            .filter(|node| self.is_eligible(*node, store, nodes))
            .collect();
        let eligible = self.without_unfit(eligible, store, nodes);
        let settled = eligible
            .iter()
            .copied()
            .filter(|node| now.since(nodes.alive_since(*node).unwrap_or(now)) >= STABLE_AFTER)
            .collect();

        self.leases
            .handle_event(lease::Event::Candidates { eligible, settled }, now);
        true
    }

    /// Returns whether a node may be a candidate for leases.
    fn is_eligible(&self, node: NodeId, store: &Store, nodes: &Nodes) -> bool {
        let roles = Roles::new(store, nodes, self.leases.voters());
        // A demoted manager acts as one while its vote is needed, but is not wanted as one and gets no leases.
        store.node_spec(node).is_some()
            && roles.is_manager(node)
            && roles.is_wanted_as_manager(node)
            && nodes.health(node) == Health::Alive
            && !nodes.topology().is_spoke(node)
            && !(node == self.me && self.is_leaving)
    }

    /// Removes the unfit candidates, if another one could acquire their leases. That requires a majority of voters that
    /// can store a grant.
    fn without_unfit(&self, candidates: Vec<NodeId>, store: &Store, nodes: &Nodes) -> Vec<NodeId> {
        let lacks_granters = fitness::disks_prevent_quorum(store, self.leases.voters(), |voter| {
            nodes.is_alive(voter)
        });

        let mut fit = candidates.clone();
        fit.retain(|node| fitness::unfitness(store, *node).is_none());
        if fit.is_empty() || lacks_granters {
            return candidates;
        }
        fit
    }

    /// Tells the lease module the voters in the replicated state, if they may have changed. Returns whether it was
    /// told.
    pub(super) fn update_voters(&mut self, store: &Store, now: Time) -> bool {
        if !std::mem::take(&mut self.are_voters_stale) {
            return false;
        }
        let Some(voters) = store.voters() else {
            return false;
        };

        self.leases
            .handle_event(lease::Event::VotersSeen(voters.clone()), now);
        true
    }

    /// Tells the lease module the holders in the replicated state that may have changed. Returns whether there were
    /// any.
    pub(super) fn update_holders(&mut self, store: &Store, now: Time) -> bool {
        let lineage = self.leases.voters().lineage();
        let mut has_changed = false;
        for lease in std::mem::take(&mut self.changed_claims) {
            // A claim of another lineage says nothing about whom the current voters have granted the lease to.
            if let Some((stamp, claim)) = store.claim(lease)
                && stamp.lineage == lineage
            {
                let event = lease::Event::ClaimSeen {
                    lease,
                    holder: claim.holder,
                    epoch: stamp.epoch,
                };
                self.leases.handle_event(event, now);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Proposes a new voter set if this node holds the catalog lease and the managers or their health have changed. If
    /// `is_alone` is true, this node has to become the only voter.
    pub(super) fn propose_voters(
        &mut self,
        store: &Store,
        nodes: &Nodes,
        is_alone: bool,
        now: Time,
    ) {
        if self.writable_epoch(LeaseId::CATALOG, store, now).is_none() {
            return;
        }
        if is_alone {
            self.leases
                .handle_event(lease::Event::ProposeVoters(vec![self.me]), now);
            return;
        }

        let managers = store
            .nodes()
            .filter(|(_, _, spec)| spec.role == Role::Manager)
            .map(|(node, ..)| node);
        let listed: BTreeSet<NodeId> = managers
            .filter(|node| nodes.health(*node) != Health::Left)
            .collect();
        let roles = Roles::new(store, nodes, self.leases.voters());
        let alive = listed
            .iter()
            .copied()
            .filter(|node| roles.is_manager(*node) && nodes.is_alive(*node))
            .collect();

        let lost: BTreeSet<NodeId> = listed
            .iter()
            .copied()
            .filter(|node| self.has_timed_out(*node, nodes, now))
            .collect();
        if lost
            .iter()
            .any(|node| is_failing_over(*node, store, nodes, now))
        {
            return;
        }

        let desired = lease::desired_voters(self.leases.voters(), &alive, &listed, &lost);
        if desired != self.leases.voters().members {
            self.leases
                .handle_event(lease::Event::ProposeVoters(desired), now);
        }
    }

    /// Returns whether a node has been down for so long that it loses its vote.
    fn has_timed_out(&self, node: NodeId, nodes: &Nodes, now: Time) -> bool {
        nodes
            .gone_since(node)
            .is_some_and(|since| now.since(since) >= self.voter_timeout)
    }

    /// Returns whether a write has to wait because it removes a demoted manager that still votes, or may do so again
    /// while the voters change.
    pub(super) fn delays(&self, write: &Write, store: &Store, nodes: &Nodes) -> bool {
        let Write::RemoveNode { id, .. } = write else {
            return false;
        };

        let is_worker = store
            .node_spec(*id)
            .is_some_and(|spec| spec.role == Role::Worker);
        let roles = Roles::new(store, nodes, self.leases.voters());
        is_worker && (roles.is_voter(*id) || self.leases.is_changing_voters())
    }

    /// Records that this node has everything that another node had when the session with this ID began.
    pub(super) fn handle_synced(&mut self, node: NodeId, session_id: u64) {
        self.terms.merged(node, session_id);
    }

    /// Returns the nodes whose state this node has to merge before it can use all of its leases.
    pub(super) fn waiting_for(&self) -> BTreeSet<NodeId> {
        self.terms
            .waiting_for(self.me, self.leases.voters().majority(), |lease| {
                self.leases.granters(lease)
            })
    }

    /// Returns the shard leases that this node may use from now on, with their epochs, because it has just caught up.
    pub(super) fn become_ready(&mut self) -> Vec<(LeaseId, u64)> {
        let majority = self.leases.voters().majority();
        self.terms
            .become_ready(self.me, majority, |lease| self.leases.granters(lease))
    }

    /// Returns whether this node holds a lease that it may not use yet.
    pub(super) fn is_catching_up(&self) -> bool {
        self.terms.has_unready()
    }

    /// Returns whether this node may make proposals for the catalog: it holds the lease and has caught up. It accepts
    /// requests only after its first write is decided: see [`Leadership::set_catalog_ready`].
    pub(super) fn may_propose(&self, store: &Store, now: Time) -> bool {
        let majority = self.leases.voters().majority();
        let epoch = self
            .terms
            .catalog(self.me, majority, &self.leases.granters(LeaseId::CATALOG));
        epoch.is_some()
            && self.leases.held(LeaseId::CATALOG, now) == epoch
            && self.is_same_lineage(store)
    }

    /// Records that the first write of this node's term was decided, so that it may use the catalog lease.
    pub(super) fn set_catalog_ready(&mut self) {
        self.terms.catalog_ready();
    }

    /// Returns the epoch of a lease that this node holds and for which it has caught up. The lease may have expired
    /// since: see [`Leadership::writable_epoch`].
    pub(super) fn ready_epoch(&self, lease: LeaseId) -> Option<u64> {
        self.terms.ready(lease)
    }

    /// Returns the epoch of a lease if this node holds it and has caught up, so that it may write under the lease.
    pub(super) fn writable_epoch(&self, lease: LeaseId, store: &Store, now: Time) -> Option<u64> {
        let epoch = self.terms.ready(lease)?;
        let is_writable =
            self.is_same_lineage(store) && self.leases.held(lease, now) == Some(epoch);
        is_writable.then_some(epoch)
    }

    /// Returns whether this node is the only voter and orders writes, so that it has every decided write.
    pub(super) fn decides_alone(&self, store: &Store, now: Time) -> bool {
        self.voters().members == [self.me]
            && self.leases.is_ready()
            && self.writable_epoch(LeaseId::CATALOG, store, now).is_some()
    }

    /// Returns whether the voters that this node knows have the same lineage as its state. If not, it may not write.
    fn is_same_lineage(&self, store: &Store) -> bool {
        self.leases.voters().lineage() == store.lineage_id()
    }

    /// Returns the stamp for the next record under a shard lease.
    pub(super) fn next_stamp(&mut self, lease: LeaseId, epoch: u64, store: &Store) -> Stamp {
        Stamp {
            lineage: store.lineage_id(),
            epoch,
            seq: self.terms.next_seq(lease),
        }
    }

    /// Returns the voter set under which this node is ready to vote; 0 if there is none.
    pub(super) fn ready_voter_set(&self) -> SetVersion {
        if self.leases.has_caught_up() {
            self.leases.voters().version
        } else {
            0
        }
    }

    /// Releases all leases and acquires no more, because this node is about to stop.
    pub(super) fn leave(&mut self, now: Time) {
        self.is_leaving = true;
        self.mark_candidates();
        self.leases.handle_event(lease::Event::Leave, now);
    }
}

/// Returns whether a change of voters would delay the failover of a lost node's volumes.
fn is_failing_over(node: NodeId, store: &Store, nodes: &Nodes, now: Time) -> bool {
    let since = nodes.away_since(node).unwrap_or(now);
    fence::needs_same_voters(store, node, now.since(since))
}
