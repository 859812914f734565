//! Tests of the table of node 1.

use super::*;

const ME: NodeId = NodeId(1);

fn address(last: u8) -> SocketAddr {
    ([192, 0, 2, last], 2377).into()
}

fn link(round_trip_ms: u64) -> LinkSample {
    let round_trip = Some(Duration::from_millis(round_trip_ms));
    LinkSample {
        serial: 1,
        relay: None,
        address: None,
        is_outbound: false,
        round_trip,
        segments: Segments::default(),
    }
}

fn direct(node: u128, round_trip_ms: f64) -> PeerLink {
    PeerLink {
        id: NodeId(node),
        path: LinkPath::Direct,
        round_trip_ms: Some(round_trip_ms),
        ..PeerLink::default()
    }
}

/// A cluster whose manager is node 2, and in which node 1 has good links to all.
struct Cluster {
    links: Links,
    samples: BTreeMap<NodeId, PeerSample>,
    topology: Topology,
    now: Time,
}

impl Cluster {
    fn new(size: u128) -> Self {
        let sample = |node| {
            (
                NodeId(node),
                PeerSample {
                    is_alive: true,
                    is_manager: node == 2,
                    link: Some(link(1)),
                },
            )
        };
        let topology = Topology::new((1..=size).map(NodeId).collect(), 32, |node| node.0 == 2);
        let samples = (2..=size).map(sample).collect();
        let mut cluster = Self {
            links: Links::new(ME, 7),
            samples,
            topology,
            now: Time(0),
        };
        cluster.run(20);
        cluster
    }

    fn set(&mut self, node: u128, link: Option<LinkSample>) {
        let sample = self.samples.get_mut(&NodeId(node)).unwrap();
        sample.link = link;
        sample.is_alive = link.is_some();
        self.links.mark_changed();
    }

    fn run(&mut self, seconds: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        for _ in 0..seconds {
            self.now = self.now + Duration::from_secs(1);
            if self.links.is_due(self.now) {
                actions.extend(
                    self.links
                        .update(self.samples.clone(), &self.topology, self.now),
                );
            }
        }
        actions
    }

    /// Returns the problems and notes without their remedies.
    fn status(&self) -> Vec<String> {
        let findings = self.links.findings(|node| format!("n{}", node.0), self.now);
        let problems = findings
            .problems
            .into_iter()
            .map(|problem| format!("WARNING: {}", problem.message));
        problems
            .chain(findings.notes)
            .map(|line| line.split(';').next().unwrap().to_owned())
            .collect()
    }
}

#[test]
fn relays_are_ranked_by_delay_and_loss_of_both_hops() {
    let mut cluster = Cluster::new(7);
    cluster.set(7, None);
    cluster.set(2, Some(link(90)));
    cluster.set(
        6,
        Some(LinkSample {
            relay: Some(NodeId(2)),
            ..link(1)
        }),
    );
    for (relay, link) in [
        (2, direct(7, 1.0)),
        (
            3,
            PeerLink {
                loss: Some(0.03),
                ..direct(7, 1.0)
            },
        ),
        (4, direct(7, 30.0)),
        (
            5,
            PeerLink {
                path: LinkPath::Relayed,
                ..direct(7, 1.0)
            },
        ),
        (6, direct(7, 1.0)),
    ] {
        cluster.links.on_report(NodeId(relay), vec![link]);
    }
    let ranked = [(NodeId(7), [4, 2, 3].map(NodeId).to_vec())].into();
    assert!(cluster.run(1).contains(&Action::SetRelays(Relays {
        ranked,
        managers: vec![NodeId(2)]
    })));
}

#[test]
fn an_observed_address_stays_until_there_is_a_newer_one() {
    let mut cluster = Cluster::new(3);
    cluster.set(3, None);
    let loopback = ([127, 0, 0, 1], 22).into();
    for (seen, want) in [
        (Some(address(3)), 3),
        (None, 3),
        (Some(loopback), 3),
        (Some(address(4)), 4),
    ] {
        cluster.links.on_report(
            NodeId(2),
            vec![PeerLink {
                address: seen,
                ..direct(3, 1.0)
            }],
        );
        cluster.run(1);
        assert_eq!(cluster.links.observed_addresses(NodeId(3)), [address(want)]);
    }
}

#[test]
fn the_number_of_messages_does_not_grow_with_the_cluster() {
    let messages = |actions: Vec<Action>| {
        actions
            .iter()
            .filter(|action| matches!(action, Action::Gossip(_) | Action::SendReport(_)))
            .count()
    };
    for (size, idle, news) in [(5, 6, 6), (32, 6, 6), (33, 0, 1), (1000, 0, 1)] {
        let mut cluster = Cluster::new(size);
        cluster.set(3, Some(link(9))); // jitter is no news
        assert_eq!(messages(cluster.run(60)), idle, "{size} nodes");
        cluster.set(3, Some(link(300)));
        assert_eq!(messages(cluster.run(5)), news, "{size} nodes");
    }
}

#[test]
fn status_names_each_troubled_pair_once() {
    let good = direct(3, 1.0);
    for (link, want) in [
        (good.clone(), None),
        (direct(3, 120.0), Some("slow links: n2 and n3 (120 ms)")),
        (
            PeerLink {
                loss: Some(0.03),
                ..good.clone()
            },
            Some("lossy links: n2 and n3 (3.0%)"),
        ),
        (
            PeerLink {
                path: LinkPath::Relayed,
                relay: Some(ME),
                ..good.clone()
            },
            Some("relayed links: n2 and n3 (via n1)"),
        ),
        (
            PeerLink {
                path: LinkPath::None,
                ..good.clone()
            },
            Some("WARNING: no path between n2 and n3, neither direct nor relayed"),
        ),
        (
            PeerLink {
                packet_bytes_max: Some(1280),
                ..good
            },
            Some("WARNING: packets above 1280 bytes are dropped between n2 and n3"),
        ),
    ] {
        let mut cluster = Cluster::new(3);
        cluster.links.on_report(
            NodeId(3),
            vec![PeerLink {
                id: NodeId(2),
                ..link.clone()
            }],
        );
        cluster.links.on_report(NodeId(2), vec![link]);
        assert_eq!(cluster.status(), Vec::from_iter(want));
    }
}

#[test]
fn a_node_that_is_down_or_just_back_needs_no_path() {
    let mut cluster = Cluster::new(3);
    cluster.links.on_report(
        NodeId(2),
        vec![PeerLink {
            id: NodeId(3),
            ..PeerLink::default()
        }],
    );
    for (link, seconds, problems) in [(None, 60, 0), (Some(link(1)), 5, 0), (Some(link(1)), 10, 1)]
    {
        cluster.set(3, link);
        cluster.run(seconds);
        assert_eq!(cluster.status().len(), problems);
    }
}

#[test]
fn loss_needs_several_segments_and_is_forgotten() {
    let mut cluster = Cluster::new(2);
    for (sent, lost, seconds, is_named) in
        [(10, 1, 1, false), (200, 6, 1, true), (200, 6, 300, false)]
    {
        cluster.set(
            2,
            Some(LinkSample {
                segments: Segments { sent, lost },
                ..link(1)
            }),
        );
        cluster.run(seconds);
        assert_eq!(
            cluster.status(),
            Vec::from_iter(is_named.then_some("lossy links: n1 and n2 (3.0%)"))
        );
    }
}

#[test]
fn a_black_hole_limits_packets_at_both_ends_until_it_is_gone() {
    let node = NodeId(2);
    let mut cluster = Cluster::new(2);
    cluster.set(
        2,
        Some(LinkSample {
            serial: 2,
            is_outbound: true,
            ..link(1)
        }),
    );
    for (outcome, limit) in [
        (MtuOutcome::BlackHole(1280), Some(1280)),
        (MtuOutcome::Clear, None),
    ] {
        assert_eq!(
            cluster
                .run(90)
                .iter()
                .filter(|action| **action == Action::ProbeMtu(node))
                .count(),
            1
        );
        cluster.links.on_mtu_probed(node, outcome, cluster.now);
        assert_eq!(
            cluster.run(1)[..2],
            [Action::LimitPackets(node, limit), Action::SendReport(node)]
        );
    }
    cluster.links.on_report(
        node,
        vec![PeerLink {
            packet_bytes_max: Some(1400),
            ..direct(1, 1.0)
        }],
    );
    assert!(
        cluster
            .run(1)
            .contains(&Action::LimitPackets(node, Some(1400)))
    );
}
