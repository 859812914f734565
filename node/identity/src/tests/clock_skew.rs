//! A small cluster whose clocks are wrong, with real certificates: who admits whom, and who gets which certificate.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_control::core;
use shoal_control::membership::renewal::{Renewal, Source, Validity, may_replace};
use shoal_protocol::value::ClusterObject;
use shoal_protocol::{NodeId, Now, Time};

use super::*;

const SEEDS: u64 = 30;
const SECOND: u64 = 1_000_000_000;
const HOUR: i64 = 3600 * SECOND as i64;

/// Time within which the cluster has to recover once all clocks are right.
const RECOVERY_SECS: u64 = 30;

struct Node {
    key: NodeKey,
    role: Role,
    membership: Membership,
    /// The node's copy of the replicated state.
    cluster: ClusterObject,
    renewal: Renewal,
    /// Nanoseconds by which the clock is ahead.
    ahead: i64,
    is_cut_off: bool,
}

struct World {
    random: StdRng,
    nodes: Vec<Node>,
    listed: BTreeMap<NodeId, Role>,
    secs: u64,
    /// Pairs of nodes that admit each other.
    links: BTreeSet<(usize, usize)>,
}

impl Node {
    fn now(&self, secs: u64) -> Now {
        let right = NOW.0 + secs * SECOND;
        Now {
            time: Time(secs * 1000),
            wall: WallTime(right.saturating_add_signed(self.ahead)),
        }
    }

    fn expires(&self) -> WallTime {
        self.membership
            .verify(&self.key.public_key())
            .unwrap()
            .expires
    }

    fn begin(&mut self, secs: u64) {
        let valid = Validity {
            expires: self.expires(),
            lifetime: CERTIFICATE_DEFAULT,
        };
        self.renewal = Renewal::new(valid, secs, self.now(secs));
    }

    /// Returns the managers' key of the generation that the node knows.
    fn managers_key(&self) -> Option<ManagerKey> {
        let is_present = self.membership.granted.key_generation == self.cluster.key_generation;
        let own = self.membership.manager_key.clone().filter(|_| is_present);
        own.or_else(|| ManagerKey::sealed_to(&self.key, &self.cluster)?.ok())
    }

    /// Issues the next membership of a node by this one's clock.
    fn issue(&self, to: &NodeKey, role: Role, now: WallTime) -> Option<Membership> {
        let key = self.managers_key()?;
        let secrets = ClusterSecrets::open(&self.cluster.sealed, &key, self.cluster.id).unwrap();
        let root = Root::from_pem(&self.cluster.root_pem).unwrap();
        let granted = RoleGrant {
            role,
            index: 1,
            key_generation: root.key_generation(),
        };
        let certificate = secrets
            .issue(&root, &to.public_key(), granted, (now, CERTIFICATE_DEFAULT))
            .unwrap();
        let manager_key = (role == Role::Manager).then_some(key);
        Some(Membership {
            root_pem: root.pem().to_owned(),
            certificate,
            granted,
            manager_key,
            lock: None,
        })
    }

    fn trust(&self, listed: &BTreeMap<NodeId, Role>) -> Trust {
        let document = core::Trust {
            level: Default::default(),
            key_generation: self.cluster.key_generation,
            root_pem: self.cluster.root_pem.clone(),
            former_roots: self.cluster.former_roots.clone(),
            listed: listed.clone(),
        };
        Trust::from_state(&self.membership, &document).unwrap()
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let first = NodeKey::generate();
        let (membership, cluster) = create_cluster(&first, &Default::default(), NOW).unwrap();
        let managers = random.random_range(1..=3);
        let mut nodes: Vec<Node> = Vec::new();
        for at in 0..managers + 2 {
            let role = if at < managers {
                Role::Manager
            } else {
                Role::Worker
            };
            let key = if at == 0 {
                first.clone()
            } else {
                NodeKey::generate()
            };
            let issued = nodes
                .first()
                .map(|first| first.issue(&key, role, NOW).unwrap());
            let renewal = Renewal::new(
                Validity {
                    expires: NOW,
                    lifetime: CERTIFICATE_DEFAULT,
                },
                seed,
                Now::default(),
            );
            let membership = issued.unwrap_or_else(|| membership.clone());
            let cluster = cluster.clone();
            let mut node = Node {
                key,
                role,
                membership,
                cluster,
                renewal,
                ahead: 0,
                is_cut_off: false,
            };
            node.begin(0);
            nodes.push(node);
        }
        let listed = nodes
            .iter()
            .map(|node| (node.key.node_id(), node.role))
            .collect();
        let mut world = Self {
            random,
            nodes,
            listed,
            secs: 0,
            links: BTreeSet::new(),
        };
        world.update_links();
        world
    }

    /// Finds out who admits whom.
    fn update_links(&mut self) {
        let pairs = (0..self.nodes.len()).flat_map(|a| (0..a).map(move |b| (b, a)));
        let nodes = &self.nodes;
        let trusts: Vec<Trust> = nodes.iter().map(|node| node.trust(&self.listed)).collect();
        let admits = |by: usize, other: &Node| {
            let now = nodes[by].now(self.secs).wall;
            trusts[by]
                .verify(&other.membership.certificate, &other.key.public_key(), now)
                .is_ok()
        };
        let admit = |&(a, b): &(usize, usize)| {
            !nodes[a].is_cut_off
                && !nodes[b].is_cut_off
                && admits(a, &nodes[b])
                && admits(b, &nodes[a])
        };
        self.links = pairs.filter(admit).collect();
    }

    fn linked_managers(&self, at: usize) -> impl Iterator<Item = usize> {
        let others = self.links.iter().filter_map(move |&(a, b)| match at {
            _ if at == a => Some(b),
            _ if at == b => Some(a),
            _ => None,
        });
        others.filter(|other| self.nodes[*other].role == Role::Manager)
    }

    /// Lets time pass, in which nodes tell each other of new keys and renew their certificates.
    fn pass(&mut self, secs: u64) {
        self.secs += secs;
        let mut has_changed = secs > 1;
        for at in 0..self.nodes.len() {
            let managers: Vec<usize> = self.linked_managers(at).collect();
            let newest = managers
                .iter()
                .map(|manager| &self.nodes[*manager].cluster)
                .max_by_key(|it| it.key_generation);
            let newest = newest
                .filter(|it| it.key_generation > self.nodes[at].cluster.key_generation)
                .cloned();
            if let Some(newest) = newest {
                self.nodes[at].cluster = newest;
                has_changed = true;
            }
            has_changed |= self.renew(at, &managers);
        }
        if has_changed {
            self.update_links();
        }
    }

    fn renew(&mut self, at: usize, managers: &[usize]) -> bool {
        let now = self.nodes[at].now(self.secs);
        let ids = managers
            .iter()
            .map(|manager| self.nodes[*manager].key.node_id())
            .collect();
        let node = &mut self.nodes[at];
        let is_outdated = node.membership.granted.key_generation < node.cluster.key_generation;
        node.renewal.observe(is_outdated, CERTIFICATE_DEFAULT, now);
        let signs = node.role == Role::Manager && node.managers_key().is_some();
        let Some(source) = node.renewal.poll(&ids, signs, now) else {
            return false;
        };
        let issuer = match source {
            Source::Local => at,
            Source::Manager(id) => self
                .nodes
                .iter()
                .position(|node| node.key.node_id() == id)
                .unwrap(),
        };
        let issuer = &self.nodes[issuer];
        let issued = issuer.issue(
            &self.nodes[at].key,
            self.nodes[at].role,
            issuer.now(self.secs).wall,
        );
        let node = &mut self.nodes[at];
        let expires =
            |membership: &Membership| membership.verify(&node.key.public_key()).unwrap().expires;
        let useful = issued.filter(|issued| {
            issued.granted.key_generation == node.cluster.key_generation
                && may_replace(expires(issued), node.expires(), now.wall)
        });
        match useful {
            Some(membership) => {
                node.membership = membership;
                node.renewal.renewed(node.expires(), now);
                true
            }
            None => {
                node.renewal.failed(now.time);
                false
            }
        }
    }

    /// Replaces all keys by the clock of a manager, which encrypts them for itself and for the managers that it
    /// reaches.
    fn replace_keys(&mut self, by: usize) {
        let Some(key) = self.nodes[by].managers_key() else {
            return;
        };
        let reached: Vec<usize> = self.linked_managers(by).chain([by]).collect();
        let managers = self
            .nodes
            .iter()
            .enumerate()
            .filter(|(_, node)| node.role == Role::Manager);
        let owner = |(at, node): (usize, &Node)| {
            (
                node.key.node_id(),
                reached.contains(&at).then(|| node.key.public_key()),
            )
        };
        let owners = managers.map(owner).collect();
        let node = &mut self.nodes[by];
        node.cluster =
            rotate_keys(&node.cluster, Some(&key), &owners, node.now(self.secs).wall).unwrap();
    }

    /// Draws a wrong clock: an hour to 30 years ahead or behind.
    fn random_skew(&mut self) -> i64 {
        let hours = 2f64.powf(self.random.random_range(0.0..18.0)) as i64;
        if self.random.random() {
            hours * HOUR
        } else {
            -hours * HOUR
        }
    }

    /// Breaks clocks, restarts nodes, replaces keys and lets up to three months pass.
    fn break_something(&mut self) {
        let at = self.random.random_range(0..self.nodes.len());
        match self.random.random_range(0..7) {
            0 => self.nodes[at].ahead = self.random_skew(),
            1 => {
                let ahead = self.random_skew();
                self.nodes.iter_mut().for_each(|node| node.ahead = ahead);
            }
            2 => self.nodes[at].ahead = 0,
            3 => self.nodes[at].begin(self.secs),
            4 => self.nodes[at].is_cut_off = !self.nodes[at].is_cut_off,
            5 => self.replace_keys(0),
            _ => self.secs += self.random.random_range(0..90 * 86_400),
        }
        self.update_links();
        let secs = self.random.random_range(1..40);
        (0..secs).for_each(|_| self.pass(1));
    }
}

#[test]
fn a_cluster_recovers_once_its_clocks_are_corrected() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        (0..8).for_each(|_| world.break_something());
        for node in &mut world.nodes {
            (node.ahead, node.is_cut_off) = (0, false);
        }
        world.update_links();
        (0..RECOVERY_SECS).for_each(|_| world.pass(1));
        let count = world.nodes.len();
        assert_eq!(
            world.links.len(),
            count * (count - 1) / 2,
            "seed {seed}: some nodes are locked out"
        );
        let generation = world.nodes[0].cluster.key_generation;
        let is_behind = |node: &Node| node.membership.granted.key_generation < generation;
        assert!(
            !world.nodes.iter().any(is_behind),
            "seed {seed}: a node has a certificate of a former root"
        );

        // Certificates that have expired or last too long are replaced after a backoff.
        (0..40).for_each(|_| world.pass(300));
        let now = WallTime(NOW.0 + world.secs * SECOND);
        let is_due = |node: &Node| {
            Validity {
                expires: node.expires(),
                lifetime: CERTIFICATE_DEFAULT,
            }
            .is_renewal_due(now)
        };
        assert!(
            !world.nodes.iter().any(is_due),
            "seed {seed}: a node has a certificate by a wrong clock"
        );
    }
}
