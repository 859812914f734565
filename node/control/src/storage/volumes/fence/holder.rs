//! Requests the leases of the volumes of which this node is the primary, and counts the grants.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::peer::fence::{Claim, Predecessor};
use shoal_protocol::peer::lease::{SetVersion, VoterSet};
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{NodeId, Time};

use super::{Lease, VolumeLeases};
use crate::state::store::Store;

/// Interval between two requests. An outage stops the writers once it has lasted for the term minus this interval.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// The leases of one node.
#[derive(Debug)]
pub(crate) struct Holder {
    me: NodeId,
    tenures: BTreeMap<String, Tenure>,
    /// The volumes with a fence whose primary is another node.
    foreign: BTreeSet<String>,
    next_request: Time,
}

/// The state of this node's lease on one volume, for as long as its claim (identity and terms) stays the same.
#[derive(Debug)]
struct Tenure {
    claim: Claim,
    since: Time,
    /// The primary before this node, while it may still write.
    predecessor: Option<NodeId>,
    /// The latest grant of each node.
    grants: BTreeMap<NodeId, Grant>,
    /// The time of the latest request that enough nodes have granted.
    renewed: Option<Time>,
}

/// One node's response to a claim.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grant {
    pub(crate) requested: Time,
    pub(crate) voters: SetVersion,
    pub(crate) predecessor: Predecessor,
}

impl Holder {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            tenures: BTreeMap::new(),
            foreign: BTreeSet::new(),
            next_request: Time(0),
        }
    }

    /// Updates the claims from the records. `own` is this node's status.
    pub(crate) fn update(&mut self, store: &Store, own: &NodeStatus, now: Time) {
        let mut before = std::mem::take(&mut self.tenures);
        self.foreign.clear();

        for record in store.volumes() {
            let Some(fence) = record.fence else { continue };
            let name = &record.name;
            if record.primary != self.me {
                self.foreign.insert(name.clone());
                continue;
            }

            let claim = Claim {
                volume: name.clone(),
                identity: record.identity,
                fence,
            };
            let mut tenure = match before.remove(name) {
                Some(tenure) if tenure.claim == claim => tenure,
                Some(_) | None => {
                    // Earlier grants do not count for another identity or other terms, so new ones are requested now.
                    self.next_request = now;
                    Tenure {
                        claim,
                        since: now,
                        predecessor: record.promoted_from,
                        grants: BTreeMap::new(),
                        renewed: None,
                    }
                }
            };

            // The volume only gets this identity after the wait for its predecessor.
            let identity = own.standby.get(name).and_then(|report| report.identity);
            if identity == Some(record.identity) {
                tenure.predecessor = None;
            }
            self.tenures.insert(name.clone(), tenure);
        }
    }

    /// Returns the time of the next requests.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        (!self.tenures.is_empty()).then_some(self.next_request)
    }

    /// Returns the requests that are due, by recipient. This node is among the recipients.
    pub(crate) fn take_requests(
        &mut self,
        voters: &VoterSet,
        now: Time,
    ) -> BTreeMap<NodeId, Vec<Claim>> {
        let mut requests: BTreeMap<NodeId, Vec<Claim>> = BTreeMap::new();
        if now < self.next_request {
            return requests;
        }
        self.next_request = now + RENEW_INTERVAL;

        for tenure in self.tenures.values() {
            // The witness or a majority of the voters renews the lease. This node and the former primary are asked
            // too, as their responses show when the former primary can no longer write.
            let mut grantors = BTreeSet::from([self.me, tenure.claim.fence.witness]);
            grantors.extend(&voters.members);
            grantors.extend(tenure.predecessor);
            for node in grantors {
                requests.entry(node).or_default().push(tenure.claim.clone());
            }
        }
        requests
    }

    /// Records the grant of the node `from`, and renews the lease if enough nodes have granted it.
    pub(crate) fn handle_grant(
        &mut self,
        from: NodeId,
        claim: &Claim,
        grant: Grant,
        voters: &VoterSet,
    ) {
        let tenure = self.tenures.get_mut(&claim.volume);
        // A late grant for an earlier claim says nothing about the current identity and terms.
        let Some(tenure) = tenure.filter(|tenure| tenure.claim == *claim) else {
            return;
        };
        tenure.grants.insert(from, grant);

        // After a promotion, no grant counts while the former primary may still write, or there could be two writers.
        if let Some(former) = tenure.predecessor {
            if !tenure.has_stopped(former, self.me, voters) {
                return;
            }
            tracing::info!(volume = claim.volume, %former, "the former primary can no longer write");
            tenure.predecessor = None;
        }
        // A grant that arrives out of order, or a change of the voters, must not shorten the lease.
        tenure.renewed = tenure.renewed.max(tenure.latest_renewal(voters));
    }

    /// Returns the volumes to which their former primary may still write.
    pub(crate) fn contested(&self) -> BTreeSet<String> {
        let waiting = self
            .tenures
            .iter()
            .filter(|(_, tenure)| tenure.predecessor.is_some());
        waiting.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the leases for the watchdog.
    pub(crate) fn leases(&self, is_complete: bool) -> VolumeLeases {
        let own = self
            .tenures
            .iter()
            .map(|(name, tenure)| (name.clone(), tenure.lease()));
        let foreign = self
            .foreign
            .iter()
            .map(|name| (name.clone(), Lease::Foreign));
        VolumeLeases {
            volumes: own.chain(foreign).collect(),
            is_complete,
        }
    }
}

impl Tenure {
    /// Returns the grants of the nodes that vote under this set.
    fn votes<'a>(&'a self, voters: &'a VoterSet) -> impl Iterator<Item = &'a Grant> {
        let grants = voters
            .members
            .iter()
            .filter_map(|voter| self.grants.get(voter));
        grants.filter(|grant| grant.voters == voters.version)
    }

    /// Returns true if the former primary can no longer write: it has confirmed that itself, or its grants have expired
    /// on this node and on a majority of the voters.
    fn has_stopped(&self, former: NodeId, me: NodeId, voters: &VoterSet) -> bool {
        if self.reported_by(former) == Some(Predecessor::Stopped) {
            return true;
        }

        let expired = self
            .votes(voters)
            .filter(|grant| grant.predecessor == Predecessor::Expired);
        self.reported_by(me) == Some(Predecessor::Expired) && expired.count() >= voters.majority()
    }

    /// Returns the state of the former primary according to a node's latest grant.
    fn reported_by(&self, node: NodeId) -> Option<Predecessor> {
        self.grants.get(&node).map(|grant| grant.predecessor)
    }

    /// Returns the time of the latest request that the witness or a majority of the voters has granted. The lease
    /// counts from the request rather than the response, so that it ends before the grants do.
    fn latest_renewal(&self, voters: &VoterSet) -> Option<Time> {
        let mut times: Vec<Time> = self.votes(voters).map(|grant| grant.requested).collect();
        times.sort();
        // Counting from the newest, this is the time that a majority of the grants has reached.
        let by_majority = times.into_iter().nth_back(voters.majority() - 1);

        let by_witness = self.grants.get(&self.claim.fence.witness);
        by_majority.max(by_witness.map(|grant| grant.requested))
    }

    fn lease(&self) -> Lease {
        let fence = self.claim.fence;
        match self.renewed {
            Some(renewed) => Lease::Granted {
                until_ms: (renewed + fence.term).0,
                fence,
            },
            None => Lease::Requested {
                until_ms: (self.since + fence.term).0,
            },
        }
    }
}
