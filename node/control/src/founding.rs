//! Decides whether a peer that is in no cluster founds one. `docs/design/peers.md` has the reasons.
//!
//! Each peer asks all of its seeds again and again, and tells those that ask which nodes it found there. A cluster is
//! founded only if *every* seed answers that it is in none, and has found the same nodes. The one with the lowest ID
//! does it, and the others then find a member among their seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use shoal_protocol::{NodeId, Time};

/// The lowest number of founders. A single one that was wiped could not learn that it had founded a cluster before.
pub const FOUNDERS_MIN: usize = 2;

/// Time for which an address stays a seed after its name has last resolved to it. The node there may be founding a
/// cluster on the strength of this one's answer.
const SEED_MEMORY: Duration = Duration::from_secs(60);

/// What was found at the address of a seed, if it is no member of a cluster with the same secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// This node itself.
    Me,
    /// A node that has proved the secret, and is in no cluster.
    Waiting {
        /// The node.
        node: NodeId,
        /// What [`Founding::found`] returns there.
        found: BTreeSet<NodeId>,
    },
    /// Nothing that can be relied on, and why. There may be a cluster.
    Unknown(String),
}

/// The reason why a peer does not found a cluster now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    /// A seed may be in a cluster.
    #[error("waiting for the seed {address}: {reason}")]
    Seed {
        /// Its address.
        address: SocketAddr,
        /// What happened there.
        reason: String,
    },
    /// The seeds are too few.
    #[error("waiting for {expected} founders, of which the seeds lead to {found}")]
    Founders {
        /// Number of nodes at the addresses of the seeds.
        found: usize,
        /// Number of founders that was asked for.
        expected: usize,
    },
    /// A seed has not found the same nodes.
    #[error("waiting for the seed {address} to find the same founders; all need the same seeds")]
    Agreement {
        /// Its address.
        address: SocketAddr,
    },
    /// Another node is the founder.
    #[error("waiting for a seed with bootstrap-expect to found the cluster")]
    Founder,
}

/// A peer's search for its cluster.
#[derive(Debug)]
pub struct Founding {
    me: NodeId,
    /// The number of founders; `None` if this node only joins.
    expected: Option<usize>,
    /// The addresses of the seeds, each with the time at which it was last resolved.
    seeds: BTreeMap<SocketAddr, Time>,
    resolved_at: Time,
    found: BTreeSet<NodeId>,
}

impl Founding {
    /// Begins the search of the node `me`.
    pub fn new(me: NodeId, expected: Option<usize>) -> Self {
        Self {
            me,
            expected,
            seeds: BTreeMap::new(),
            resolved_at: Time(0),
            found: BTreeSet::new(),
        }
    }

    /// Takes the addresses to which all seeds resolve now, and returns those to ask.
    pub fn begin_round(
        &mut self,
        resolved: impl IntoIterator<Item = SocketAddr>,
        now: Time,
    ) -> Vec<SocketAddr> {
        self.resolved_at = now;
        self.seeds
            .extend(resolved.into_iter().map(|address| (address, now)));
        self.seeds
            .retain(|_, resolved| now.since(*resolved) < SEED_MEMORY);
        self.seeds.keys().copied().collect()
    }

    /// Takes the answer of each of those addresses. Succeeds if this node has to found the cluster, before it answers
    /// anybody else.
    pub fn end_round(&mut self, answers: &BTreeMap<SocketAddr, Answer>) -> Result<(), Wait> {
        self.found.clear();
        let mut found = BTreeSet::new();
        for &address in self.seeds.keys() {
            let unknown = |reason: &str| Wait::Seed {
                address,
                reason: reason.to_owned(),
            };
            found.insert(match answers.get(&address) {
                Some(Answer::Me) => self.me,
                Some(Answer::Waiting { node, .. }) => *node,
                Some(Answer::Unknown(reason)) => return Err(unknown(reason)),
                None => return Err(unknown("it was not asked")),
            });
        }
        self.found = found;

        let expected = self.expected.ok_or(Wait::Founder)?.max(FOUNDERS_MIN);
        if self.found.len() < expected {
            return Err(Wait::Founders {
                found: self.found.len(),
                expected,
            });
        }
        let differs = |answer: &Answer| matches!(answer, Answer::Waiting { found, .. } if *found != self.found);
        if let Some((&address, _)) = answers.iter().find(|(_, answer)| differs(answer)) {
            return Err(Wait::Agreement { address });
        }

        let mut present = self
            .seeds
            .iter()
            .filter(|(_, resolved)| **resolved == self.resolved_at);
        let is_seed = present.any(|(address, _)| answers.get(address) == Some(&Answer::Me));
        let is_founder = is_seed && self.found.first() == Some(&self.me);
        if is_founder {
            Ok(())
        } else {
            Err(Wait::Founder)
        }
    }

    /// Returns the nodes at all seeds, as of the last round; empty if any seed was in doubt.
    pub fn found(&self) -> &BTreeSet<NodeId> {
        &self.found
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
        Seeking(Box<Founding>, Vec<SocketAddr>, BTreeMap<SocketAddr, Answer>),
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
                    let founding = Founding::new(NodeId(self.random.random()), Some(self.expected));
                    self.begin_round(Box::new(founding))
                }
                Machine::Seeking(mut founding, mut left, mut answers) => match left.pop() {
                    None if founding.end_round(&answers).is_ok() => {
                        self.clusters += 1;
                        Machine::Member(self.clusters)
                    }
                    None => self.begin_round(founding),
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
                            },
                            Machine::Member(cluster) => {
                                return self.machines[at] = Machine::Member(*cluster);
                            }
                        };
                        answers.insert(asked, answer);
                        Machine::Seeking(founding, left, answers)
                    }
                },
            };
        }

        fn begin_round(&self, mut founding: Box<Founding>) -> Machine {
            let left = founding.begin_round(self.seeds.iter().copied().map(address), self.now);
            Machine::Seeking(founding, left, BTreeMap::new())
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

    #[test]
    fn a_peer_says_what_it_waits_for() {
        let all = BTreeSet::from([NodeId(1), NodeId(2)]);
        let waiting = |found: &BTreeSet<NodeId>| Answer::Waiting {
            node: NodeId(2),
            found: found.clone(),
        };
        for (expected, answer, want) in [
            (Some(2), waiting(&all), Ok(())),
            (None, waiting(&all), Err(Wait::Founder)),
            (
                Some(3),
                waiting(&all),
                Err(Wait::Founders {
                    found: 2,
                    expected: 3,
                }),
            ),
            (
                Some(1),
                Answer::Me,
                Err(Wait::Founders {
                    found: 1,
                    expected: 2,
                }),
            ),
            (
                Some(2),
                waiting(&BTreeSet::new()),
                Err(Wait::Agreement {
                    address: address(2),
                }),
            ),
            (
                Some(2),
                Answer::Unknown("off".into()),
                Err(Wait::Seed {
                    address: address(2),
                    reason: "off".into(),
                }),
            ),
        ] {
            let mut founding = Founding::new(NodeId(1), expected);
            founding.begin_round([address(1), address(2)], Time(0));
            let answers = BTreeMap::from([(address(1), Answer::Me), (address(2), answer)]);
            assert_eq!(founding.end_round(&answers), want);
        }
    }

    #[test]
    fn an_address_that_leaves_the_seeds_is_asked_for_another_minute() {
        let mut founding = Founding::new(NodeId(1), Some(2));
        founding.begin_round([address(1), address(2)], Time(0));
        assert_eq!(founding.begin_round([address(1)], Time(59_000)).len(), 2);
        assert_eq!(
            founding.begin_round([address(1)], Time(60_000)),
            [address(1)]
        );
    }
}
