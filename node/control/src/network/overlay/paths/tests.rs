//! Two nodes on a simulated network.

use std::net::IpAddr;

use PathKind::{Vxlan, WireGuard};

use super::*;

const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];
const STEP_MS: u64 = 50;
const PORT: u16 = 2378;

struct Pair {
    nodes: [Paths; 2],
    now: Time,
    /// The largest probe that passes.
    mtu: u16,
    /// Each probe with this number is lost.
    loses_every: usize,
    /// The addresses that the links show, of which only the last one is reached.
    candidates: Vec<Candidate>,
    are_linked: bool,
    has_connections: bool,
    probes: usize,
    keys: u8,
}

fn candidate(last: u8, mtu: u16) -> Candidate {
    Candidate {
        address: IpAddr::from([192, 0, 2, last]),
        mtu,
    }
}

fn listener(key: u8) -> Listener {
    Listener {
        port: PORT,
        key: PathKey([key; 32]),
    }
}

fn plan(peers: &[NodeId]) -> PathPlan {
    let peers = peers
        .iter()
        .map(|node| {
            (
                *node,
                PlannedPeer {
                    mtu: 1420,
                    has_plain_network: true,
                    has_ipv6: false,
                },
            )
        })
        .collect();
    PathPlan {
        peers,
        is_on_demand: false,
        key_generation: Some(0),
        vxlan_port: PORT,
    }
}

fn start(side: usize, is_on_demand: bool, now: Time) -> Paths {
    let mut paths = Paths::new(NODES[side], now);
    paths.handle_event(
        Event::Plan(PathPlan {
            is_on_demand,
            ..plan(&[NODES[1 - side]])
        }),
        now,
    );
    for kind in PathKind::ALL {
        paths.handle_event(Event::Device(kind, Some(Ok(listener(side as u8)))), now);
    }
    paths
}

impl Pair {
    fn new(is_on_demand: bool) -> Self {
        Self {
            nodes: [0, 1].map(|side| start(side, is_on_demand, Time(0))),
            now: Time(0),
            mtu: u16::MAX,
            loses_every: usize::MAX,
            candidates: vec![candidate(1, 1500)],
            are_linked: true,
            has_connections: true,
            probes: 0,
            keys: 1,
        }
    }

    fn connected() -> Self {
        let mut pair = Self::new(false);
        assert_eq!(pair.run(2), [Some(WireGuard); 2]);
        pair
    }

    fn tell(&mut self, side: usize, event: Event) {
        self.nodes[side].handle_event(event, self.now);
    }

    /// Returns each node's path for encrypted networks after some time.
    fn run(&mut self, seconds: u64) -> [Option<PathKind>; 2] {
        for _ in 0..seconds * 1000 / STEP_MS {
            self.now.0 += STEP_MS;
            for side in 0..2 {
                if self.nodes[side].poll_timeout() <= self.now {
                    self.tell(side, Event::Tick);
                }
                while let Some(action) = self.nodes[side].poll_action() {
                    self.perform(side, action);
                }
            }
        }
        [0, 1].map(|side| {
            self.nodes[side]
                .best(NODES[1 - side], true)
                .map(|config| config.kind)
        })
    }

    fn perform(&mut self, side: usize, action: Action) {
        match action {
            Action::Send(to, signal) if self.are_linked && to == NODES[1 - side] => {
                self.tell(
                    1 - side,
                    Event::Signal(NODES[side], signal, self.candidates.clone()),
                );
            }
            Action::Send(..) => {}
            Action::Probe(address, bytes) => {
                self.probes += 1;
                let own = self.nodes[side]
                    .configs()
                    .into_iter()
                    .find(|own| own.router_address() == address)
                    .unwrap();
                let offer = self.nodes[1 - side].offer_to(NODES[side]);
                let has_key = offer
                    .listeners
                    .get(&own.kind)
                    .is_some_and(|theirs| theirs.key == own.key);
                let arrives = bytes <= self.mtu
                    && own.endpoint.ip() == self.candidates.last().unwrap().address;
                if has_key && arrives && !self.probes.is_multiple_of(self.loses_every) {
                    self.tell(side, Event::Reply(address, bytes));
                }
            }
            Action::ListConnections => {
                self.tell(
                    side,
                    Event::Connections(
                        NODES.into_iter().filter(|_| self.has_connections).collect(),
                    ),
                );
            }
            Action::ReplaceKey => {
                self.keys += 1;
                self.tell(
                    side,
                    Event::Device(WireGuard, Some(Ok(listener(self.keys)))),
                );
            }
        }
    }

    fn obstacle(&self) -> Option<Obstacle> {
        self.nodes[0]
            .obstacles()
            .into_keys()
            .find(|(kind, _)| *kind == WireGuard)
            .map(|(_, obstacle)| obstacle)
    }
}

#[test]
fn only_networks_without_encryption_take_vxlan() {
    let mut pair = Pair::connected();
    pair.tell(
        0,
        Event::Device(WireGuard, Some(Err(Obstacle::Unsupported))),
    );
    assert_eq!(
        (pair.run(1), pair.obstacle()),
        ([None; 2], Some(Obstacle::Unsupported))
    );
    assert_eq!(pair.nodes[0].best(NODES[1], false).unwrap().kind, Vxlan);
    assert_eq!(
        pair.nodes[1].obstacles(),
        Obstacles::new(),
        "only the node that can fix it reports it"
    );
}

#[test]
fn a_path_is_left_within_seconds_and_taken_again() {
    for (mtu, seconds, obstacle) in [
        (0, 4, Obstacle::Blocked(PORT)),
        (1280, 8, Obstacle::TooLarge(1420)),
    ] {
        let mut pair = Pair::connected();
        pair.mtu = mtu;
        assert_eq!(
            (pair.run(seconds), pair.obstacle()),
            ([None; 2], None),
            "{mtu}"
        );
        for _ in 0..10 {
            assert_eq!((pair.run(8), pair.obstacle()), ([None; 2], Some(obstacle)));
        }
        pair.mtu = u16::MAX;
        assert_eq!(
            (pair.run(3), pair.obstacle()),
            ([Some(WireGuard); 2], None),
            "{mtu}"
        );
    }
}

#[test]
fn neither_lost_probes_nor_a_pause_change_the_path() {
    let mut pair = Pair::connected();
    pair.loses_every = 3;
    for _ in 0..100 {
        pair.now.0 += 60_000;
        assert_eq!(pair.run(1), [Some(WireGuard); 2]);
    }
}

#[test]
fn a_path_comes_up_on_a_congested_link_but_not_on_a_broken_one() {
    // Each pattern repeats, with a plus for a probe that is answered.
    for (pattern, is_up) in [
        ("++-", true),
        ("++--", true),
        ("++-+-+-+-", true),
        ("++------", false),
        ("+-", false),
    ] {
        let config = PathConfig {
            is_up: false,
            ..Pair::connected().nodes[0].configs()[0]
        };
        let mut path = Path::new(config, Time(0));
        for outcome in pattern.chars().cycle().take(40) {
            let now = path.probe_due();
            let bytes = path.probe(now);
            if outcome == '+' {
                path.handle_reply(bytes, now);
            }
        }
        assert_eq!(path.config.is_up, is_up, "{pattern}");
    }
}

#[test]
fn a_dead_node_is_no_obstacle() {
    let mut pair = Pair::connected();
    (pair.mtu, pair.are_linked) = (0, false);
    assert_eq!((pair.run(100), pair.obstacle()), ([None; 2], None));
}

#[test]
fn a_restarted_daemon_changes_nothing_in_the_kernel() {
    let mut pair = Pair::connected();
    let before = pair.nodes[0].configs();
    pair.nodes[0] = start(0, false, pair.now);
    before
        .iter()
        .for_each(|config| pair.tell(0, Event::Found(*config)));
    for second in 0..60 {
        pair.are_linked = second > 20;
        assert_eq!(
            (pair.run(1), &pair.nodes[0].configs()),
            ([Some(WireGuard); 2], &before)
        );
    }
}

#[test]
fn endpoints_are_tried_in_turn_and_follow_a_changed_address() {
    let mut pair = Pair::new(false);
    pair.candidates = vec![candidate(1, 1500), candidate(2, 1500)];
    assert_eq!(pair.run(12), [Some(WireGuard); 2]);
    pair.candidates = vec![candidate(3, 1500)];
    assert_eq!(pair.run(7), [Some(WireGuard); 2]);
    assert_eq!(
        pair.nodes[0].configs()[0].endpoint.ip(),
        pair.candidates[0].address
    );
}

#[test]
fn the_mtu_fits_the_machines_route() {
    for (route, has_ipv6, want) in [
        (9000, false, [1420, 1420]),
        (1450, false, [1400, 1390]),
        (1280, false, [1230, 1220]),
        (1280, true, [1280, 1280]),
    ] {
        let mut pair = Pair::new(false);
        let mut plan = plan(&[NODES[1]]);
        plan.peers.get_mut(&NODES[1]).unwrap().has_ipv6 = has_ipv6;
        pair.tell(0, Event::Plan(plan));
        pair.candidates = vec![candidate(1, route)];
        pair.run(2);
        assert_eq!(
            pair.nodes[0]
                .configs()
                .iter()
                .map(|config| config.mtu)
                .collect::<Vec<_>>(),
            want,
            "{route}"
        );
    }
}

#[test]
fn the_key_is_replaced_with_the_clusters_keys_and_daily() {
    let mut pair = Pair::connected();
    let key = |pair: &Pair| pair.nodes[1].best(NODES[0], true).unwrap().key;
    pair.tell(
        0,
        Event::Plan(PathPlan {
            key_generation: Some(1),
            ..plan(&[NODES[1]])
        }),
    );
    assert_eq!(
        (pair.run(2), key(&pair)),
        ([Some(WireGuard); 2], listener(2).key)
    );
    pair.now = pair.now + KEY_LIFETIME;
    assert_eq!(
        (pair.run(2), key(&pair)),
        ([Some(WireGuard); 2], listener(3).key)
    );
}

#[test]
fn a_removed_node_has_no_path_and_gets_none() {
    let mut pair = Pair::connected();
    let before = pair.nodes[0].configs();
    pair.tell(0, Event::Plan(plan(&[])));
    assert_eq!(pair.nodes[0].configs(), []);
    pair.tell(0, Event::Found(before[0]));
    assert_eq!(
        (pair.run(100), pair.nodes[0].configs()),
        ([None; 2], vec![])
    );
}

#[test]
fn a_node_cannot_take_the_key_of_another() {
    let mut pair = Pair::connected();
    let before = pair.nodes[0].configs();
    pair.tell(0, Event::Plan(plan(&[NODES[1], NodeId(3)])));
    let mut offer = pair.nodes[1].offer_to(NODES[0]);
    for padding in [0, 1] {
        offer.listeners.get_mut(&Vxlan).unwrap().key.0[31] = padding;
        pair.tell(
            0,
            Event::Signal(
                NodeId(3),
                Signal::Offer(offer.clone()),
                vec![candidate(3, 1500)],
            ),
        );
        assert_eq!(pair.nodes[0].configs(), before);
    }
}

#[test]
fn a_large_cluster_has_paths_only_where_there_is_traffic() {
    let mut pair = Pair::new(true);
    assert_eq!((pair.run(100), pair.probes), ([None; 2], 0));
    pair.tell(0, Event::Traffic(NODES[1]));
    assert_eq!([pair.run(2), pair.run(200)], [[Some(WireGuard); 2]; 2]);
    pair.has_connections = false;
    pair.run(61);
    assert!(pair.nodes.iter().all(|paths| paths.peers.is_empty()));
}
