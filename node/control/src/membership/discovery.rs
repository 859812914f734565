//! Peer discovery after addresses have changed: decides when to announce this node by multicast, when to resolve the
//! DNS names that it joined by, and which announcing nodes to dial.
//!
//! Known addresses are dialled by the transport itself. Announcements are not trusted: they only trigger a dial, and
//! the handshake proves which node responds. An attacker on the link can therefore only cause dials, and these are
//! limited for each member and in total. Time and randomness are arguments.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::{NodeId, Time};

/// Interval of announcements and name lookups while members are missing. Including [`JITTER`] it is at most a second.
const FAST_INTERVAL: Duration = Duration::from_millis(700);

/// Time for which the fast interval applies after another member went missing. A node without any connection never
/// slows down.
const FAST_PERIOD: Duration = Duration::from_secs(30);

/// Interval of announcements once the same members have been missing for long. A member that returns announces itself.
const SLOW_INTERVAL: Duration = Duration::from_secs(10);

/// Interval of announcements while no member is missing.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Upper bound on the jitter that is added to each interval, so that nodes that start together do not announce
/// themselves together.
const JITTER: Duration = Duration::from_millis(300);

/// Delay of an announcement for each member without a permanent link; jitter may double it. Every node reads every
/// announcement, and all workers of a star detect a lost manager at the same time. With this delay they send at most
/// five a second in total. Managers are linked to all members and have no delay, so their workers still find them
/// within a second.
const DELAY_PER_MEMBER: Duration = Duration::from_millis(200);

/// Time in which an announcing node is dialled at most once. Its other announcements are dropped.
const DIAL_EVERY: Duration = Duration::from_millis(700);

/// Upper bound on the announcing nodes that are dialled within [`DIAL_EVERY`]. The others are ignored until they
/// announce themselves again.
const DIALS_MAX: usize = 16;

/// Upper bound on the queued actions. More are dropped; announcing nodes will announce themselves again.
const ACTIONS_MAX: usize = 64;

/// An input of [`Discovery`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Time has passed; due at [`Discovery::poll_timeout`].
    Tick,
    /// The list of members changed.
    Members {
        /// The members to which this node keeps links. It may be among them itself.
        near: BTreeSet<NodeId>,
        /// The other members.
        far: BTreeSet<NodeId>,
    },
    /// A connection to this node is open.
    Up(NodeId),
    /// The last connection to this node has ended.
    Down(NodeId),
    /// An announcement arrived from the local link. Its content is not authenticated.
    Announced {
        /// Node that the announcement names.
        node: NodeId,
        /// Address at which the node claims to listen.
        address: SocketAddr,
    },
}

/// An action for the daemon to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Announce the address of this node on the local link.
    Announce,
    /// Resolve the names that the node joined by, and dial the resulting addresses.
    ResolveNames,
    /// Dial an address, regardless of which node responds.
    Dial(SocketAddr),
}

/// The number of members without a connection to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Missing {
    None,
    Some,
    All,
}

/// The state machine that decides how to find missing members.
#[derive(Debug)]
pub struct Discovery {
    me: NodeId,
    random: StdRng,
    near: BTreeSet<NodeId>,
    far: BTreeSet<NodeId>,
    linked: BTreeSet<NodeId>,
    /// Time at which another member last went missing.
    missing_since: Time,
    announce_at: Time,
    resolve_at: Time,
    /// Earliest time for the next dial to each known member that announces itself.
    dialled: BTreeMap<NodeId, Time>,
    /// Earliest time for the next dial to any unknown node that announces itself.
    dial_unknown_at: Time,
    /// Times at which the most recent dials stop counting towards [`DIALS_MAX`].
    recent: VecDeque<Time>,
    actions: VecDeque<Action>,
}

impl Discovery {
    /// Returns the state of a node that knows no members yet.
    pub fn new(me: NodeId, seed: u64, now: Time) -> Self {
        Self {
            me,
            random: StdRng::seed_from_u64(seed),
            near: BTreeSet::new(),
            far: BTreeSet::new(),
            linked: BTreeSet::new(),
            missing_since: now,
            announce_at: now,
            resolve_at: now,
            dialled: BTreeMap::new(),
            dial_unknown_at: now,
            recent: VecDeque::new(),
            actions: VecDeque::new(),
        }
    }

    /// Processes an event.
    pub fn handle_event(&mut self, event: Event, now: Time) {
        match event {
            Event::Tick => {}
            Event::Members { near, far } => self.set_members(near, far, now),
            Event::Up(node) => {
                self.linked.insert(node);
            }
            Event::Down(node) => {
                if self.linked.remove(&node) && self.near.contains(&node) {
                    self.on_member_missing(now);
                }
            }
            Event::Announced { node, address } => self.on_announcement(node, address, now),
        }
        self.tick(now);
    }

    /// Returns the next action, if there is one.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns when the next [`Event::Tick`] is due.
    pub fn poll_timeout(&self) -> Time {
        match self.missing() {
            Missing::None => self.announce_at,
            Missing::Some | Missing::All => self.announce_at.min(self.resolve_at),
        }
    }

    fn set_members(&mut self, mut near: BTreeSet<NodeId>, far: BTreeSet<NodeId>, now: Time) {
        near.remove(&self.me);
        self.far = far;

        let mut added = near.difference(&self.near);
        if added.any(|node| !self.linked.contains(node)) {
            self.on_member_missing(now);
        }

        self.dialled.retain(|node, _| near.contains(node));
        self.near = near;
    }

    fn missing(&self) -> Missing {
        match (self.near.is_subset(&self.linked), self.linked.is_empty()) {
            (true, _) => Missing::None,
            (false, false) => Missing::Some,
            (false, true) => Missing::All,
        }
    }

    /// Schedules an announcement and a name lookup soon, because another member went missing.
    fn on_member_missing(&mut self, now: Time) {
        self.missing_since = now;
        let soon = now + self.jitter();
        self.announce_at = self.announce_at.min(soon + self.delay());
        self.resolve_at = self.resolve_at.min(soon);
    }

    fn tick(&mut self, now: Time) {
        let missing = self.missing();
        let interval = match missing {
            Missing::None => IDLE_INTERVAL,
            Missing::Some if now.since(self.missing_since) > FAST_PERIOD => SLOW_INTERVAL,
            Missing::Some | Missing::All => FAST_INTERVAL,
        };

        if self.announce_at <= now {
            self.announce_at = now + interval + self.jitter() + self.delay();
            self.push_action(Action::Announce);
        }
        if self.resolve_at <= now && missing != Missing::None {
            self.resolve_at = now + interval + self.jitter();
            self.push_action(Action::ResolveNames);
        }
    }

    fn on_announcement(&mut self, node: NodeId, address: SocketAddr, now: Time) {
        // A far member is not missing: this node keeps no permanent link to it.
        if node == self.me
            || self.linked.contains(&node)
            || self.far.contains(&node)
            || !is_dialable(address)
        {
            return;
        }

        // An unknown node may have joined while this node was away, and may be the only one that is left. It is not
        // needed while no member is missing.
        let is_known = self.near.contains(&node);
        if !is_known && self.missing() == Missing::None {
            return;
        }

        // Anyone can invent IDs, so all unknown nodes share one rate limit.
        let due = if is_known {
            self.dialled.get(&node).copied().unwrap_or(now)
        } else {
            self.dial_unknown_at
        };
        while self.recent.front().is_some_and(|until| *until <= now) {
            self.recent.pop_front();
        }
        if due > now || self.recent.len() >= DIALS_MAX {
            return;
        }

        let next_dial = now + DIAL_EVERY;
        self.recent.push_back(next_dial);
        if is_known {
            self.dialled.insert(node, next_dial);
        } else {
            self.dial_unknown_at = next_dial;
        }
        self.push_action(Action::Dial(address));
    }

    fn push_action(&mut self, action: Action) {
        if self.actions.len() < ACTIONS_MAX {
            self.actions.push_back(action);
        }
    }

    fn jitter(&mut self) -> Duration {
        JITTER.mul_f64(self.random.random())
    }

    fn delay(&mut self) -> Duration {
        DELAY_PER_MEMBER.mul_f64(self.far.len() as f64 * self.random.random_range(1.0..2.0))
    }
}

/// Returns whether an address can belong to a node at all.
pub(crate) fn is_dialable(address: SocketAddr) -> bool {
    let is_broadcast = matches!(address.ip(), IpAddr::V4(ip) if ip.is_broadcast());
    address.port() != 0
        && !address.ip().is_unspecified()
        && !address.ip().is_multicast()
        && !is_broadcast
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);
    const SECOND: Duration = Duration::from_secs(1);

    fn nodes(ids: &[u128]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn address(last: u8) -> SocketAddr {
        ([10, 0, 0, last], 2377).into()
    }

    fn actions(discovery: &mut Discovery) -> Vec<Action> {
        std::iter::from_fn(|| discovery.poll_action()).collect()
    }

    /// Lets time pass until `end`, and returns the actions with their times.
    fn run(discovery: &mut Discovery, end: Time) -> Vec<(Time, Action)> {
        let mut done = Vec::new();
        while discovery.poll_timeout() <= end {
            let now = discovery.poll_timeout();
            discovery.handle_event(Event::Tick, now);
            done.extend(actions(discovery).into_iter().map(|action| (now, action)));
        }
        done
    }

    fn count(done: &[(Time, Action)], wanted: Action) -> usize {
        done.iter().filter(|(_, action)| *action == wanted).count()
    }

    fn discovery(known: &[u128], linked: &[u128]) -> Discovery {
        let mut discovery = Discovery::new(ME, 7, Time(0));
        for node in linked {
            discovery.handle_event(Event::Up(NodeId(*node)), Time(0));
        }
        discovery.handle_event(
            Event::Members {
                near: nodes(known),
                far: BTreeSet::new(),
            },
            Time(0),
        );
        actions(&mut discovery);
        discovery
    }

    #[test]
    fn an_isolated_node_keeps_the_fast_interval() {
        let mut discovery = discovery(&[1, 2, 3], &[]);
        let hour = Time(0) + SECOND * 3600;
        let done = run(&mut discovery, hour);
        for wanted in [Action::Announce, Action::ResolveNames] {
            let times: Vec<Time> = done
                .iter()
                .filter(|(_, action)| *action == wanted)
                .map(|(at, _)| *at)
                .collect();
            assert!(
                times
                    .windows(2)
                    .all(|pair| pair[1].since(pair[0]) <= SECOND),
                "{wanted:?}"
            );
            assert!(
                times[0] <= Time(1000) && hour.since(times[times.len() - 1]) <= SECOND,
                "{wanted:?}"
            );
        }
    }

    #[test]
    fn discovery_slows_down_when_fewer_nodes_are_missing() {
        let mut some = discovery(&[2, 3], &[2]);
        let early = run(&mut some, Time(0) + FAST_PERIOD);
        assert!(
            count(&early, Action::Announce) >= 30 && count(&early, Action::ResolveNames) >= 30,
            "{early:?}"
        );
        let late = run(&mut some, Time(0) + FAST_PERIOD + SECOND * 100);
        assert!(
            (8..=14).contains(&count(&late, Action::Announce)),
            "{late:?}"
        );
        some.handle_event(Event::Down(NodeId(2)), Time(200_000));
        assert!(
            some.poll_timeout() <= Time(200_000) + SECOND,
            "another one is missed: eager again"
        );

        let mut nobody = discovery(&[2], &[2]);
        let done = run(&mut nobody, Time(0) + SECOND * 3600);
        assert!(
            (50..=60).contains(&count(&done, Action::Announce)),
            "{done:?}"
        );
        assert_eq!(count(&done, Action::ResolveNames), 0);
        let mut single = discovery(&[], &[]);
        assert_eq!(
            count(
                &run(&mut single, Time(0) + SECOND * 600),
                Action::ResolveNames
            ),
            0
        );
    }

    /// Returns a worker of a star with `size` nodes. It keeps links to the nodes 2 to 10, and has none yet.
    fn spoke(size: u128, seed: u64) -> Discovery {
        let mut discovery = Discovery::new(ME, seed, Time(0));
        let near = (2..=10).map(NodeId).collect();
        let far = (11..=size).map(NodeId).collect();
        discovery.handle_event(Event::Members { near, far }, Time(0));
        assert!(
            actions(&mut discovery).contains(&Action::Announce),
            "a node that starts announces itself at once"
        );
        discovery
    }

    #[test]
    fn the_announcements_of_a_star_do_not_grow_with_it() {
        const SECONDS: u32 = 600;
        for size in [33, 100, 1000] {
            let mut announcements = 0;
            for seed in 4..=size {
                let mut worker = spoke(size.into(), seed);
                // An overloaded manager loses its links again and again.
                for now in (10..=SECONDS)
                    .step_by(10)
                    .map(|second| Time(0) + SECOND * second)
                {
                    announcements += count(&run(&mut worker, now), Action::Announce);
                    worker.handle_event(Event::Up(NodeId(2)), now);
                    worker.handle_event(Event::Down(NodeId(2)), now);
                }
            }
            let rate = announcements as f64 / f64::from(SECONDS);
            assert!((1.0..=5.0).contains(&rate), "{size} nodes: {rate} a second");
        }
    }

    #[test]
    fn a_worker_of_a_star_dials_near_members_at_once_and_far_ones_never() {
        let mut worker = spoke(1000, 7);
        for node in [200, 2] {
            worker.handle_event(
                Event::Announced {
                    node: NodeId(node.into()),
                    address: address(node),
                },
                Time(0),
            );
        }
        assert_eq!(actions(&mut worker), [Action::Dial(address(2))]);
    }

    #[test]
    fn only_missing_members_are_dialled_on_announcement() {
        for (name, node, address, want) in [
            ("a member that is missed", 3, address(3), true),
            ("the node itself", 1, address(1), false),
            ("a member that is connected", 2, address(2), false),
            ("one that joined meanwhile", 9, address(9), true),
            ("no port", 3, SocketAddr::from(([10, 0, 0, 3], 0)), false),
            (
                "no address",
                3,
                SocketAddr::from(([0, 0, 0, 0], 2377)),
                false,
            ),
            (
                "a group",
                3,
                SocketAddr::from(([239, 0, 0, 1], 2377)),
                false,
            ),
        ] {
            let mut discovery = discovery(&[2, 3], &[2]);
            discovery.handle_event(
                Event::Announced {
                    node: NodeId(node),
                    address,
                },
                Time(0),
            );
            assert_eq!(
                actions(&mut discovery) == [Action::Dial(address)],
                want,
                "{name}"
            );
        }
        let mut content = discovery(&[2], &[2]);
        content.handle_event(
            Event::Announced {
                node: NodeId(9),
                address: address(9),
            },
            Time(0),
        );
        assert_eq!(
            actions(&mut content),
            [],
            "who misses nobody follows no stranger"
        );
    }

    #[test]
    fn dials_to_unknown_nodes_are_rate_limited() {
        let known: Vec<u128> = (2..=40).collect();
        let mut discovery = discovery(&known, &[]);
        let heard = |node: u128, last: u8| Event::Announced {
            node: NodeId(node),
            address: address(last),
        };
        let mut dials = 0;
        // One second of false announcements: a member at many addresses, and many unknown nodes.
        for moment in 0..1000u64 {
            for lie in [
                heard(2, (moment % 250) as u8),
                heard(1000 + u128::from(moment), 7),
            ] {
                discovery.handle_event(lie, Time(moment));
            }
            dials += actions(&mut discovery)
                .iter()
                .filter(|action| matches!(action, Action::Dial(_)))
                .count();
        }
        assert_eq!(dials, 4, "two for the one, two for all unknown ones");
        let mut dials = 0;
        for node in known {
            discovery.handle_event(heard(node, 3), Time(10_000));
            dials += actions(&mut discovery)
                .iter()
                .filter(|action| matches!(action, Action::Dial(_)))
                .count();
        }
        assert_eq!(dials, DIALS_MAX);
        assert!(discovery.dialled.len() <= 39 && discovery.recent.len() <= DIALS_MAX);
    }
}
