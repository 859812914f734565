//! A model of overloaded nodes: each has a CPU budget, and a handshake costs some of it at both ends.
//!
//! A node works through its queue in order. So replies are late if the queue is long, and work is done even after its
//! request has timed out.

use std::collections::{BTreeSet, VecDeque};

use super::*;

/// CPU time of a handshake at each end, and of dropping a connection that the other end has closed.
const HANDSHAKE: Duration = Duration::from_micros(1200);
const DROP: Duration = Duration::from_micros(50);

/// CPU time that a node needs each [`BEAT`] beside handshakes.
const IDLE: Duration = Duration::from_micros(1200);
const BEAT: Duration = Duration::from_millis(100);

const STEP: Duration = Duration::from_millis(5);
const NODES: u128 = 40;

/// A policy that decides when to dial.
trait Rules {
    /// Time after which an attempt is given up.
    const TIMEOUT: Duration;
    /// Whether connections that the other end has closed are noticed before the handshake.
    const NOTICES_CLOSED: bool;
    fn new(me: NodeId, peers: BTreeMap<NodeId, Vec<SocketAddr>>) -> Self;
    fn take_due(
        &mut self,
        now: Time,
        is_coming: impl Fn(NodeId) -> bool,
    ) -> Vec<(NodeId, SocketAddr)>;
    fn ended(&mut self, node: NodeId, address: SocketAddr, outcome: Outcome, now: Time);
    fn linked(&mut self, node: NodeId);
    fn unlinked(&mut self, node: NodeId, now: Time);
}

impl Rules for Dialer {
    const TIMEOUT: Duration = HANDSHAKE_TIMEOUT;
    const NOTICES_CLOSED: bool = true;
    fn new(me: NodeId, peers: BTreeMap<NodeId, Vec<SocketAddr>>) -> Self {
        let mut dialer = Self::new(me, me.0 as u64);
        dialer.set_members(peers, |_| false, Time(0));
        dialer
    }
    fn take_due(
        &mut self,
        now: Time,
        is_coming: impl Fn(NodeId) -> bool,
    ) -> Vec<(NodeId, SocketAddr)> {
        self.take_due(now, is_coming)
    }
    fn ended(&mut self, node: NodeId, address: SocketAddr, outcome: Outcome, now: Time) {
        self.on_attempt_ended(node, address, outcome, now);
    }
    fn linked(&mut self, node: NodeId) {
        self.linked(node);
    }
    fn unlinked(&mut self, node: NodeId, now: Time) {
        self.unlinked(node, now);
    }
}

/// A policy that ignores cost: each missing member is dialled and probed at a fixed interval, whatever the last
/// attempts did. It shows that the model can tell a good policy from a bad one.
struct NaiveDialer(BTreeMap<NodeId, (SocketAddr, Time, bool)>);

impl Rules for NaiveDialer {
    const TIMEOUT: Duration = Duration::from_secs(3);
    const NOTICES_CLOSED: bool = false;
    fn new(me: NodeId, peers: BTreeMap<NodeId, Vec<SocketAddr>>) -> Self {
        let start = |node: NodeId| Time(((me.0 * 31 + node.0 * 17) % 430) as u64);
        Self(
            peers
                .into_iter()
                .map(|(node, addresses)| (node, (addresses[0], start(node), false)))
                .collect(),
        )
    }
    fn take_due(&mut self, now: Time, _: impl Fn(NodeId) -> bool) -> Vec<(NodeId, SocketAddr)> {
        let due = self
            .0
            .iter_mut()
            .filter(|(_, (_, due, is_linked))| !is_linked && *due <= now);
        due.map(|(node, (address, due, _))| {
            *due = now + Duration::from_millis(430);
            (*node, *address)
        })
        .collect()
    }
    fn ended(&mut self, _: NodeId, _: SocketAddr, _: Outcome, _: Time) {}
    fn linked(&mut self, node: NodeId) {
        self.0.get_mut(&node).unwrap().2 = true;
    }
    fn unlinked(&mut self, node: NodeId, _: Time) {
        self.0.get_mut(&node).unwrap().2 = false;
    }
}

enum Work {
    /// A node's periodic background work.
    Beat,
    /// A handshake with a node that has dialled.
    Accept(usize),
    /// The answer to an attempt of this node.
    Answer(usize),
}

struct Attempt {
    from: NodeId,
    to: NodeId,
    address: SocketAddr,
    begun: Time,
    is_over: bool,
}

struct Machine<R> {
    rules: R,
    work: VecDeque<Work>,
    /// CPU time that was used in excess of the node's budget.
    debt: Duration,
    beat_at: Time,
    links: BTreeSet<NodeId>,
    /// The attempts of this node that are under way.
    open: BTreeSet<usize>,
    /// Nodes that have proved who they are on a connection to this one, with their attempts.
    coming: BTreeMap<NodeId, usize>,
}

struct Cluster<R> {
    now: Time,
    machines: BTreeMap<NodeId, Machine<R>>,
    attempts: Vec<Attempt>,
}

impl<R: Rules> Cluster<R> {
    fn new() -> Self {
        let everybody: BTreeMap<NodeId, Vec<SocketAddr>> = (1..=NODES)
            .map(|node| (NodeId(node), vec![address(node as u16)]))
            .collect();
        let machine = |me: NodeId| {
            let mut peers = everybody.clone();
            peers.remove(&me);
            Machine {
                rules: R::new(me, peers),
                work: VecDeque::new(),
                debt: Duration::ZERO,
                beat_at: Time(me.0 as u64),
                links: BTreeSet::new(),
                open: BTreeSet::new(),
                coming: BTreeMap::new(),
            }
        };
        let machines = everybody.keys().map(|&me| (me, machine(me))).collect();
        Self {
            now: Time(0),
            machines,
            attempts: Vec::new(),
        }
    }

    /// Runs for at most `time`, in which all nodes share a fraction of one CPU. If asked to wait for all links, returns
    /// the time at which they were up.
    fn run(&mut self, time: Duration, share: f64, until_linked: bool) -> Option<Duration> {
        let begun = self.now;
        while self.now.since(begun) < time {
            self.now = self.now + STEP;
            for node in (1..=NODES).map(NodeId) {
                self.spend_cpu(node, STEP.mul_f64(share / NODES as f64));
            }
            let is_whole = |machine: &Machine<R>| machine.links.len() as u128 == NODES - 1;
            if until_linked && self.machines.values().all(is_whole) {
                return Some(self.now.since(begun));
            }
        }
        None
    }

    /// Lets a node work for some CPU time.
    fn spend_cpu(&mut self, node: NodeId, time: Duration) {
        let machine = self.machines.get_mut(&node).unwrap();
        if machine.beat_at <= self.now {
            machine.beat_at = Time(u64::MAX);
            machine.work.push_back(Work::Beat);
        }
        let mut left = time.saturating_sub(machine.debt);
        machine.debt = machine.debt.saturating_sub(time);
        while !left.is_zero() {
            let Some(work) = self.machines.get_mut(&node).unwrap().work.pop_front() else {
                return;
            };
            let cost = self.perform(node, &work);
            self.machines.get_mut(&node).unwrap().debt += cost.saturating_sub(left);
            left = left.saturating_sub(cost);
        }
    }

    fn perform(&mut self, node: NodeId, work: &Work) -> Duration {
        match *work {
            Work::Beat => {
                self.beat(node);
                IDLE
            }
            Work::Accept(id) | Work::Answer(id)
                if self.attempts[id].is_over && R::NOTICES_CLOSED =>
            {
                DROP
            }
            Work::Accept(id) => {
                let from = self.attempts[id].from;
                self.machines
                    .get_mut(&node)
                    .unwrap()
                    .coming
                    .insert(from, id);
                self.machines
                    .get_mut(&from)
                    .unwrap()
                    .work
                    .push_back(Work::Answer(id));
                HANDSHAKE
            }
            Work::Answer(id) => {
                let Attempt {
                    to,
                    address,
                    is_over,
                    ..
                } = self.attempts[id];
                if !std::mem::replace(&mut self.attempts[id].is_over, true) && !is_over {
                    self.machines.get_mut(&node).unwrap().rules.ended(
                        to,
                        address,
                        Outcome::Admitted,
                        self.now,
                    );
                    self.link(node, to);
                }
                HANDSHAKE
            }
        }
    }

    fn beat(&mut self, node: NodeId) {
        let now = self.now;
        let machine = self.machines.get_mut(&node).unwrap();
        machine.open.retain(|id| !self.attempts[*id].is_over);
        let is_late = |id: &usize| now.since(self.attempts[*id].begun) > R::TIMEOUT;
        let given_up: Vec<usize> = machine.open.iter().copied().filter(is_late).collect();
        machine.beat_at = now + BEAT;
        for id in given_up {
            let attempt = &mut self.attempts[id];
            attempt.is_over = true;
            machine
                .rules
                .ended(attempt.to, attempt.address, Outcome::Failed, now);
        }
        let attempts = &self.attempts;
        machine.coming.retain(|_, id| !attempts[*id].is_over);
        let coming: BTreeSet<NodeId> = machine.coming.keys().copied().collect();
        for (to, address) in machine.rules.take_due(now, |node| coming.contains(&node)) {
            self.attempts.push(Attempt {
                from: node,
                to,
                address,
                begun: now,
                is_over: false,
            });
            let id = self.attempts.len() - 1;
            self.machines.get_mut(&node).unwrap().open.insert(id);
            self.machines
                .get_mut(&to)
                .unwrap()
                .work
                .push_back(Work::Accept(id));
        }
    }

    fn link(&mut self, a: NodeId, b: NodeId) {
        for (node, other) in [(a, b), (b, a)] {
            let machine = self.machines.get_mut(&node).unwrap();
            machine.links.insert(other);
            machine.rules.linked(other);
        }
    }

    /// Ends all links.
    fn unlink(&mut self) {
        for machine in self.machines.values_mut() {
            for other in std::mem::take(&mut machine.links) {
                machine.rules.unlinked(other, self.now);
            }
        }
    }
}

/// Returns the time until all nodes are linked: after the start, and after they lost all links and then had a tenth of
/// the CPU for a minute.
fn time_to_link<R: Rules>() -> [Option<Duration>; 2] {
    let mut cluster = Cluster::<R>::new();
    let first = cluster.run(SECOND * 60, 1.0, true);
    cluster.unlink();
    cluster.run(SECOND * 60, 0.1, false);
    [first, cluster.run(SECOND * 30, 1.0, true)]
}

#[test]
fn links_recover_after_a_cpu_overload() {
    let [first, again] = time_to_link::<Dialer>();
    assert!(first.is_some_and(|took| took < SECOND * 5), "{first:?}");
    assert!(again.is_some_and(|took| took < SECOND * 10), "{again:?}");
}

#[test]
fn a_naive_dialer_does_not_recover_from_overload() {
    let [_, again] = time_to_link::<NaiveDialer>();
    assert_eq!(again, None);
}
