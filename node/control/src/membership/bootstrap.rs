//! Decides whether a peer that is not in a cluster bootstraps one. `docs/design/peers.md` has the reasons.
//!
//! Each peer polls all of its seeds, and tells the peers that poll it which nodes it found there. A cluster is created
//! only if *every* seed responds that it is in none and has found the same nodes, and no member of an existing cluster
//! is dialling this node. Of the seeds with `bootstrap-expect`, the one with the lowest ID, the *founder*, creates it.
//! The others then find a member among their seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use shoal_protocol::{NodeId, Time};

/// The lowest value of `bootstrap-expect`. A single seed that was wiped could not learn that it had bootstrapped a
/// cluster before.
pub const FOUNDERS_MIN: usize = 2;

/// Time for which an address stays a seed after its name has last resolved to it. The node there may be bootstrapping
/// a cluster based on this node's response.
const SEED_MEMORY: Duration = Duration::from_secs(60);

/// Time for which the founder listens before it creates a cluster. It is longer than the longest backoff with which
/// members [dial](crate::membership::dialer) a missing member.
const LISTEN_PERIOD: Duration = Duration::from_secs(6);

/// Time for which a contact with a member of an existing cluster prevents the creation of another.
const MEMBER_MEMORY: Duration = Duration::from_secs(30);

/// Upper bound on the members that are remembered. One is enough to prevent a cluster, so more are ignored.
const MEMBERS_MAX: usize = 8;

/// What was found at the address of a seed, unless it is a member of a cluster with the same secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// This node itself.
    Me,
    /// A node that has proved the secret, and is not in a cluster.
    Waiting {
        /// The node.
        node: NodeId,
        /// What [`Bootstrap::found`] returns there.
        found: BTreeSet<NodeId>,
        /// True if the node has `bootstrap-expect`.
        may_found: bool,
    },
    /// No reliable response, with the reason. There may be a cluster.
    Unknown(String),
}

/// The reason why a peer does not create a cluster now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    /// A member of a cluster has dialled this node, or has responded to it.
    #[error(
        "not creating a cluster, because the node at {address} is a member of an existing one; to join that cluster, \
         use its cluster secret, and run 'shoal recover' there if it has lost its quorum; to start a new cluster, run \
         'shoal leave --force' there or stop its daemon, and restart this one"
    )]
    Member {
        /// Its address.
        address: SocketAddr,
    },
    /// A seed may be in a cluster.
    #[error("waiting for the seed {address}: {reason}")]
    Seed {
        /// Its address.
        address: SocketAddr,
        /// What happened there.
        reason: String,
    },
    /// There are too few seeds.
    #[error(
        "waiting for {expected} seeds (bootstrap-expect), but the addresses in 'join' reach only {found}; check \
         'join', and that advertise-addr is not the address of another seed"
    )]
    Founders {
        /// Number of nodes at the addresses of the seeds.
        found: usize,
        /// The value of `bootstrap-expect`.
        expected: usize,
    },
    /// A seed is itself waiting.
    #[error(
        "waiting for the seed {address}, which is waiting too; run 'shoal node ls' there to see why"
    )]
    Blocked {
        /// Its address.
        address: SocketAddr,
    },
    /// A seed has found other nodes.
    #[error(
        "waiting for the seed {address}, which has found other seeds; give all nodes the same 'join', and run \
         'shoal node ls' there"
    )]
    Agreement {
        /// Its address.
        address: SocketAddr,
    },
    /// No seed may create a cluster.
    #[error(
        "no seed is in a cluster, and none has bootstrap-expect; set it in the seeds' shoald.toml and restart them"
    )]
    NoFounder,
    /// Another node is the founder.
    #[error(
        "waiting for the seed {address} to create the cluster; if that takes more than ten seconds, run \
         'shoal node ls' there to see why"
    )]
    Founder {
        /// Its address.
        address: SocketAddr,
    },
    /// This node is the founder, but its name no longer resolves to it.
    #[error("waiting for the names in 'join' to resolve to this node again")]
    NotASeed,
    /// This node is the founder, and has only just started.
    #[error("all seeds are up; listening for members of an existing cluster before creating one")]
    Listening,
}

/// A peer's search for its cluster.
#[derive(Debug)]
pub struct Bootstrap {
    me: NodeId,
    /// The value of `bootstrap-expect`; `None` if this node only joins.
    expected: Option<usize>,
    started: Time,
    /// The addresses of the seeds, each with the time at which it was last resolved.
    seeds: BTreeMap<SocketAddr, Time>,
    resolved_at: Time,
    /// The addresses of members of existing clusters, each with the time of the last contact.
    members: BTreeMap<SocketAddr, Time>,
    found: BTreeSet<NodeId>,
}

impl Bootstrap {
    /// Begins the search of the node `me`.
    pub fn new(me: NodeId, expected: Option<usize>, now: Time) -> Self {
        Self {
            me,
            expected,
            started: now,
            seeds: BTreeMap::new(),
            resolved_at: now,
            members: BTreeMap::new(),
            found: BTreeSet::new(),
        }
    }

    /// Records a contact with a node that claims to be a member of a cluster. The claim is not verified: the member
    /// may be behind NAT, or its cluster may have a newer secret.
    pub fn on_member(&mut self, address: SocketAddr, now: Time) {
        if self.members.len() < MEMBERS_MAX || self.members.contains_key(&address) {
            self.members.insert(address, now);
        }
        // Other seeds then see that this node has found nothing, and do not create a cluster either.
        self.found.clear();
    }

    /// Records the addresses to which the seeds resolve now. Returns the addresses to poll: the seeds, and the members
    /// that have dialled this node.
    pub fn begin_round(
        &mut self,
        resolved: impl IntoIterator<Item = SocketAddr>,
        now: Time,
    ) -> BTreeSet<SocketAddr> {
        self.resolved_at = now;
        self.seeds
            .extend(resolved.into_iter().map(|address| (address, now)));
        self.seeds
            .retain(|_, resolved| now.since(*resolved) < SEED_MEMORY);
        self.members
            .retain(|_, contact| now.since(*contact) < MEMBER_MEMORY);

        self.seeds
            .keys()
            .chain(self.members.keys())
            .copied()
            .collect()
    }

    /// Evaluates the response from each of those addresses. Succeeds if this node has to create the cluster, which it
    /// must do before it responds to any other node.
    pub fn end_round(
        &mut self,
        responses: &BTreeMap<SocketAddr, Answer>,
        now: Time,
    ) -> Result<(), Wait> {
        // Cleared first, so that it is empty if there may be a cluster.
        self.found.clear();
        self.found = self.nodes_at_seeds(responses)?;

        let expected = self.expected.unwrap_or(0).max(FOUNDERS_MIN);
        if self.expected.is_some() && self.found.len() < expected {
            let found = self.found.len();
            return Err(Wait::Founders { found, expected });
        }

        let (founder, address) = self.founder(responses).ok_or(Wait::NoFounder)?;
        self.check_agreement(responses)?;
        if founder != self.me {
            return Err(Wait::Founder { address });
        }
        if !self.is_seed_now(responses) {
            return Err(Wait::NotASeed);
        }
        if now.since(self.started) < LISTEN_PERIOD {
            return Err(Wait::Listening);
        }
        Ok(())
    }

    /// Returns the nodes at all seeds, as of the last round; empty if there may be a cluster.
    pub fn found(&self) -> &BTreeSet<NodeId> {
        &self.found
    }

    /// Returns the nodes at all seeds, unless there may be a cluster.
    fn nodes_at_seeds(
        &self,
        responses: &BTreeMap<SocketAddr, Answer>,
    ) -> Result<BTreeSet<NodeId>, Wait> {
        let mut found = BTreeSet::new();
        for &address in self.seeds.keys() {
            let node = match responses.get(&address) {
                Some(Answer::Me) => self.me,
                Some(Answer::Waiting { node, .. }) => *node,
                Some(Answer::Unknown(reason)) => {
                    let reason = reason.clone();
                    return Err(Wait::Seed { address, reason });
                }
                None => {
                    let reason = "it was not asked".to_owned();
                    return Err(Wait::Seed { address, reason });
                }
            };
            found.insert(node);
        }

        match self.members.keys().next() {
            Some(&address) => Err(Wait::Member { address }),
            None => Ok(found),
        }
    }

    /// Returns the seed with the lowest ID among those that may create a cluster.
    fn founder(&self, responses: &BTreeMap<SocketAddr, Answer>) -> Option<(NodeId, SocketAddr)> {
        let candidates = responses
            .iter()
            .filter_map(|(address, response)| match response {
                Answer::Me => self.expected.is_some().then_some((self.me, *address)),
                Answer::Waiting {
                    node, may_found, ..
                } => may_found.then_some((*node, *address)),
                Answer::Unknown(_) => None,
            });
        candidates.min()
    }

    /// Fails unless every other seed has found the same nodes as this one.
    fn check_agreement(&self, responses: &BTreeMap<SocketAddr, Answer>) -> Result<(), Wait> {
        for (&address, response) in responses {
            let Answer::Waiting { found, .. } = response else {
                continue;
            };
            // A seed reports no nodes while it cannot rule out that a cluster exists.
            if found.is_empty() {
                return Err(Wait::Blocked { address });
            }
            if *found != self.found {
                return Err(Wait::Agreement { address });
            }
        }
        Ok(())
    }

    /// Returns true if a seed has resolved to this node in this round, and not only in an earlier one.
    fn is_seed_now(&self, responses: &BTreeMap<SocketAddr, Answer>) -> bool {
        self.seeds.iter().any(|(address, resolved)| {
            *resolved == self.resolved_at && responses.get(address) == Some(&Answer::Me)
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn address(machine: usize) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, machine as u8], 2377))
    }

    enum Machine {
        Off(Option<usize>),
        /// In a round, with the addresses that it has yet to ask.
        Seeking(
            Box<Bootstrap>,
            Vec<SocketAddr>,
            BTreeMap<SocketAddr, Answer>,
        ),
        Member(usize),
    }

    /// Machines with one configuration, whose questions interleave at random.
    struct World {
        machines: Vec<Machine>,
        seeds: Vec<usize>,
        expected: usize,
        clusters: usize,
        now: Time,
        random: StdRng,
    }

    impl World {
        fn new(seed: u64) -> Self {
            let mut random = StdRng::seed_from_u64(seed);
            let expected = random.random_range(2..=3);
            let seeds = (0..random.random_range(expected..=5)).collect();
            let machines = (0..8).map(|_| Machine::Off(None)).collect();
            Self {
                machines,
                seeds,
                expected,
                clusters: 0,
                now: Time(0),
                random,
            }
        }

        fn step(&mut self, loses_answers: bool) {
            self.now = self.now + Duration::from_millis(20);
            let at = self.random.random_range(0..self.machines.len());
            self.machines[at] = match std::mem::replace(&mut self.machines[at], Machine::Off(None))
            {
                Machine::Off(Some(cluster)) | Machine::Member(cluster) => Machine::Member(cluster),
                Machine::Off(None) => {
                    // The first machine always has `bootstrap-expect`.
                    let may_found = at == 0 || self.random.random_bool(0.7);
                    let expected = may_found.then_some(self.expected);
                    let bootstrap =
                        Bootstrap::new(NodeId(self.random.random()), expected, self.now);
                    self.begin_round(Box::new(bootstrap))
                }
                Machine::Seeking(mut bootstrap, mut left, mut answers) => match left.pop() {
                    None if bootstrap.end_round(&answers, self.now).is_ok() => {
                        self.clusters += 1;
                        Machine::Member(self.clusters)
                    }
                    None => self.begin_round(bootstrap),
                    Some(asked) => {
                        let other = (0..8).find(|other| address(*other) == asked).unwrap();
                        let answer = match &self.machines[other] {
                            _ if other == at => Answer::Me,
                            _ if loses_answers && self.random.random_ratio(1, 20) => {
                                Answer::Unknown("lost".into())
                            }
                            Machine::Off(_) => Answer::Unknown("off".into()),
                            Machine::Seeking(other, ..) => Answer::Waiting {
                                node: other.me,
                                found: other.found().clone(),
                                may_found: other.expected.is_some(),
                            },
                            Machine::Member(cluster) => {
                                return self.machines[at] = Machine::Member(*cluster);
                            }
                        };
                        answers.insert(asked, answer);
                        Machine::Seeking(bootstrap, left, answers)
                    }
                },
            };
        }

        fn begin_round(&self, mut bootstrap: Box<Bootstrap>) -> Machine {
            let left = bootstrap.begin_round(self.seeds.iter().copied().map(address), self.now);
            Machine::Seeking(bootstrap, Vec::from_iter(left), BTreeMap::new())
        }

        fn cluster_of(&self, at: usize) -> Option<usize> {
            match self.machines[at] {
                Machine::Member(cluster) | Machine::Off(Some(cluster)) => Some(cluster),
                Machine::Off(None) | Machine::Seeking(..) => None,
            }
        }

        /// Switches a machine off, wipes one, or gives the name of the seeds one more address.
        fn disturb(&mut self) {
            let at = self.random.random_range(0..8);
            let others_remember = self
                .seeds
                .iter()
                .any(|seed| *seed != at && self.cluster_of(*seed).is_some());
            match self.random.random_range(0..3) {
                0 => self.machines[at] = Machine::Off(self.cluster_of(at)),
                1 if others_remember => self.machines[at] = Machine::Off(None),
                2 if !self.seeds.contains(&at) => self.seeds.push(at),
                _ => {}
            }
        }
    }

    #[test]
    fn peers_form_one_cluster_whatever_is_restarted_wiped_or_added() {
        for seed in 0..500 {
            let mut world = World::new(seed);
            for _ in 0..2_000 {
                world.step(true);
                if world.random.random_ratio(1, 100) {
                    world.disturb();
                }
            }
            (0..2_000).for_each(|_| world.step(false));

            assert_eq!(world.clusters, 1, "seed {seed}");
            assert!(
                (0..8).all(|at| world.cluster_of(at) == Some(1)),
                "seed {seed}"
            );
        }
    }

    const LATER: Time = Time(10_000);

    fn waiting(node: u128, found: &[u128], may_found: bool) -> Answer {
        Answer::Waiting {
            node: NodeId(node),
            found: found.iter().copied().map(NodeId).collect(),
            may_found,
        }
    }

    /// Runs a round of a node at the first of two seeds.
    fn round(bootstrap: &mut Bootstrap, other: Answer, now: Time) -> Result<(), Wait> {
        bootstrap.begin_round([address(1), address(2)], now);
        let answers = BTreeMap::from([(address(1), Answer::Me), (address(2), other)]);
        bootstrap.end_round(&answers, now)
    }

    #[test]
    fn a_peer_says_what_it_waits_for() {
        let address = address(2);
        let too_few = |found, expected| Err(Wait::Founders { found, expected });
        let reason = "off".to_owned();
        for (expected, answer, want) in [
            (Some(2), waiting(6, &[5, 6], true), Ok(())),
            (Some(2), waiting(4, &[4, 5], false), Ok(())),
            (
                Some(2),
                waiting(4, &[4, 5], true),
                Err(Wait::Founder { address }),
            ),
            (
                None,
                waiting(6, &[5, 6], true),
                Err(Wait::Founder { address }),
            ),
            (None, waiting(6, &[5, 6], false), Err(Wait::NoFounder)),
            (Some(3), waiting(6, &[5, 6], true), too_few(2, 3)),
            (Some(1), Answer::Me, too_few(1, 2)),
            (
                Some(2),
                waiting(6, &[], true),
                Err(Wait::Blocked { address }),
            ),
            (
                Some(2),
                waiting(6, &[6, 7], true),
                Err(Wait::Agreement { address }),
            ),
            (
                Some(2),
                Answer::Unknown(reason.clone()),
                Err(Wait::Seed { address, reason }),
            ),
        ] {
            let mut bootstrap = Bootstrap::new(NodeId(5), expected, Time(0));
            assert_eq!(
                round(&mut bootstrap, answer.clone(), LATER),
                want,
                "{answer:?}"
            );
        }
    }

    #[test]
    fn no_cluster_is_created_while_a_member_of_another_calls() {
        let other = || waiting(6, &[5, 6], true);
        let mut bootstrap = Bootstrap::new(NodeId(5), Some(2), Time(0));
        assert_eq!(
            round(&mut bootstrap, other(), Time(5_300)),
            Err(Wait::Listening)
        );

        bootstrap.on_member(address(4), Time(5_400));
        assert!(
            bootstrap.found().is_empty(),
            "the other seeds have to wait too"
        );
        assert!(bootstrap.begin_round([], LATER).contains(&address(4)));
        let called = Err(Wait::Member {
            address: address(4),
        });
        assert_eq!(round(&mut bootstrap, other(), Time(35_000)), called);
        assert!(bootstrap.found().is_empty());

        assert_eq!(round(&mut bootstrap, other(), Time(36_000)), Ok(()));
    }

    #[test]
    fn an_address_that_leaves_the_seeds_is_asked_for_another_minute() {
        let mut bootstrap = Bootstrap::new(NodeId(1), Some(2), Time(0));
        bootstrap.begin_round([address(1), address(2)], Time(0));
        assert_eq!(bootstrap.begin_round([address(1)], Time(59_000)).len(), 2);
        assert_eq!(
            bootstrap.begin_round([address(1)], Time(60_000)),
            BTreeSet::from([address(1)])
        );
    }
}
