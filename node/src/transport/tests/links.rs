//! Tests of links: the order of events, how they end, and how they are dialled again.

use super::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_arrive_in_order_both_ways() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Worker).await;
    a.knows(&[&b]);
    assert_eq!(a.expect_up(b.id).await, (Role::Worker, b.address()));
    assert_eq!(b.expect_up(a.id).await, (Role::Manager, a.address()));
    for count in 0..500 {
        assert!(a.handle.send(b.id, &gossip(count), Priority::High));
        assert!(b.handle.send(a.id, &gossip(count), Priority::Bulk));
    }
    for count in 0..500 {
        assert_eq!(number(&b.expect_message(a.id).await), count);
        assert_eq!(number(&a.expect_message(b.id).await), count);
    }
    assert_eq!(a.handle.sample_links()[&b.id].address, Some(b.address()));
    assert!(
        !a.handle.send(NodeId(1), &gossip(0), Priority::High),
        "nobody there"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_reports_its_remote_address_and_round_trip_time() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Worker).await;
    link(&mut a, &mut b).await;
    let from_a = a.handle.peers()[0];
    let from_b = b.handle.peers()[0];
    assert_eq!((from_a.remote, from_a.round_trip), (b.address(), None));
    assert_eq!(from_b.remote.ip(), a.address().ip());
    assert_ne!(from_b.remote, a.address(), "the port from which it dialled");
    a.handle.record_round_trip(b.id, Duration::from_micros(400));
    assert_eq!(
        a.handle.peers()[0].round_trip,
        Some(Duration::from_micros(400))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_peer_costs_bounded_memory_and_never_blocks() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Manager).await;
    link(&mut a, &mut b).await;
    // The test does not read b's events. So b's reader stops, then the stream's window fills, then a's queue.
    let big = PeerMessage::Gossip(vec![0; 500_000]);
    let begun = Instant::now();
    let queued = (0..2000)
        .filter(|_| a.handle.send(b.id, &big, Priority::Bulk))
        .count();
    assert!(queued < 2000, "everything was queued");
    assert!(begun.elapsed() < DEADLINE);
    assert!(
        a.handle.send(b.id, &gossip(1), Priority::High),
        "own messages have room left"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_dial_each_other_at_once_end_up_with_one_link() {
    for _ in 0..10 {
        let cluster = TestCluster::new();
        let mut a = cluster.node(Role::Manager).await;
        let mut b = cluster.node(Role::Manager).await;
        // Seeds are dialled without a head start for either side, so both dial at the same moment.
        a.handle.dial(b.address());
        b.handle.dial(a.address());
        a.knows(&[&b]);
        b.knows(&[&a]);
        a.expect_up(b.id).await;
        b.expect_up(a.id).await;
        // Messages may be lost while the second connection is closed, but soon all arrive.
        let exchange = async {
            loop {
                a.handle.send(b.id, &gossip(1), Priority::High);
                b.handle.send(a.id, &gossip(1), Priority::High);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let arrive = async {
            let mut ups = 0;
            for (to, from) in [(&mut a.events, b.id), (&mut b.events, a.id)] {
                loop {
                    match to.recv().await.unwrap() {
                        TransportEvent::Message { from: sender, .. } if sender == from => break,
                        TransportEvent::Down { .. } | TransportEvent::Up { .. } => ups += 1,
                        _ => {}
                    }
                }
            }
            ups
        };
        let changes = tokio::select! {
            () = exchange => 0,
            changes = tokio::time::timeout(DEADLINE, arrive) => changes.unwrap(),
        };
        assert_eq!(changes, 0, "giving up the second connection is silent");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_goes_away_is_down_at_once_and_found_again() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Manager).await;
    link(&mut a, &mut b).await;
    let key = b.key.clone();
    let port = b.address().port();
    let membership = cluster.membership_at(&key, Role::Manager, NOW);
    let begun = Instant::now();
    b.handle.shutdown().await;
    a.expect_down(b.id).await;
    assert!(
        begun.elapsed() < Duration::from_secs(2),
        "took {:?}",
        begun.elapsed()
    );

    let mut again = TestNode::start(key.clone(), Some(membership.clone()), port).await;
    a.expect_up(again.id).await;
    again.expect_up(a.id).await;

    // The node comes back on another port, which a is told.
    again.handle.shutdown().await;
    a.expect_down(again.id).await;
    let mut elsewhere = TestNode::start(key, Some(membership), 0).await;
    a.knows(&[&elsewhere]);
    assert_eq!(a.expect_up(elsewhere.id).await.1, elsewhere.address());
    elsewhere.expect_up(a.id).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_for_one_run_of_a_daemon_does_not_reach_the_next() {
    let incarnation = |event| {
        if let TransportEvent::Up { incarnation, .. } = event {
            Some(incarnation)
        } else {
            None
        }
    };
    let cluster = TestCluster::new();
    let key = NodeKey::generate();
    let start = || {
        TestNode::start(
            key.clone(),
            Some(cluster.membership_at(&key, Role::Worker, NOW)),
            0,
        )
    };
    let mut a = cluster.node(Role::Manager).await;
    let b = start().await;
    b.knows(&[&a]);
    let first = a.expect("the first run", incarnation).await;
    drop(b);
    let mut b = start().await;
    b.knows(&[&a]);
    let second = a.expect("the second run", incarnation).await;
    assert!(
        !a.handle
            .send_to_incarnation(b.id, first, &gossip(1), Priority::High)
    );
    assert!(
        a.handle
            .send_to_incarnation(b.id, second, &gossip(2), Priority::High)
    );
    assert_eq!(number(&b.expect_message(a.id).await), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_peer_is_down_soon_once_it_has_failed() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Manager).await;
    let (proxy, cut) = Proxy::start(b.address()).await;
    a.handle.set_peers([(b.id, vec![proxy])].into());
    a.expect_up(b.id).await;
    b.expect_up(a.id).await;
    // An idle link stays open.
    let idle = tokio::time::timeout(
        silence::SILENCE_MAX + Duration::from_secs(2),
        a.expect_down(b.id),
    )
    .await;
    assert!(idle.is_err(), "an idle link was closed");
    cut.cancel();
    // The proxy's kernel still acknowledges, so the peers count as busy until they are declared failed.
    let failed = GracePeriod {
        is_gone: true,
        ..GracePeriod::default()
    };
    a.handle.set_grace_period(b.id, failed);
    b.handle.set_grace_period(a.id, failed);
    a.expect_down(b.id).await;
    b.expect_down(a.id).await;
}

/// Forwards bytes until it is cut. Then it keeps its connections open but forwards nothing, like a daemon that hangs.
struct Proxy;

impl Proxy {
    async fn start(to: SocketAddr) -> (SocketAddr, tokio_util::sync::CancellationToken) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let cut = tokio_util::sync::CancellationToken::new();
        let token = cut.clone();
        tokio::spawn(async move {
            let mut kept = Vec::new();
            while let Ok((mut near, _)) = listener.accept().await {
                if token.is_cancelled() {
                    kept.push(near);
                    continue;
                }
                let token = token.clone();
                tokio::spawn(async move {
                    let mut far = tokio::net::TcpStream::connect(to).await.unwrap();
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                        () = token.cancelled() => std::future::pending().await,
                    }
                });
            }
        });
        (address, cut)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_use_fresh_connections_and_disturb_nothing() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Worker).await;
    link(&mut a, &mut b).await;
    for _ in 0..20 {
        assert_eq!(
            a.handle.probe(b.id, b.address(), DEADLINE).await,
            ProbeOutcome::Answered
        );
    }
    assert_eq!(
        b.handle.probe(a.id, a.address(), DEADLINE).await,
        ProbeOutcome::Answered
    );
    assert_eq!(
        a.handle.probe(NodeId(7), b.address(), DEADLINE).await,
        ProbeOutcome::Refused,
        "somebody else is there"
    );
    let address = b.address();
    b.handle.shutdown().await;
    // The listener may still accept a connection while it closes.
    let refused =
        async { while a.handle.probe(b.id, address, DEADLINE).await != ProbeOutcome::Refused {} };
    tokio::time::timeout(DEADLINE, refused)
        .await
        .expect("nobody is there");
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let limit = Duration::from_millis(300);
    assert_eq!(
        a.handle
            .probe(b.id, silent.local_addr().unwrap(), limit)
            .await,
        ProbeOutcome::Silent,
        "nobody answers"
    );
    a.expect(
        "the end of the one link, and nothing before it",
        |event| match event {
            TransportEvent::Down { .. } => Some(()),
            TransportEvent::PathMeasured { .. } | TransportEvent::DataReceived { .. } => None,
            event => panic!("unexpected {event:?}"),
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tunnels_carry_bytes_and_half_closes() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Worker).await;
    link(&mut a, &mut b).await;
    // A burst of tunnels, opened by either side of the connection.
    let mut opened = Vec::new();
    for count in 0..200u32 {
        let (near, far) = if count % 2 == 0 { (&a, &b) } else { (&b, &a) };
        let mut stream = match count % 3 {
            0 => near.handle.open_api(far.id).await.unwrap(),
            1 => near.handle.open_datagrams(far.id).await.unwrap(),
            _ => near.handle.open_tunnel(far.id).await.unwrap(),
        };
        stream.write_u32(count).await.unwrap();
        stream.shutdown().await.unwrap();
        opened.push(stream);
    }
    for node in [&mut a, &mut b] {
        for _ in 0..100 {
            let mut stream = node
                .expect("stream", |event| match event {
                    TransportEvent::Tunnel { stream, .. }
                    | TransportEvent::Datagrams { stream, .. }
                    | TransportEvent::Api { stream, .. } => Some(stream),
                    _ => None,
                })
                .await;
            tokio::spawn(async move {
                let mut bytes = Vec::new();
                stream.read_to_end(&mut bytes).await.unwrap();
                stream.write_all(&bytes).await.unwrap();
                stream.shutdown().await.unwrap();
            });
        }
    }
    for (count, mut stream) in opened.into_iter().enumerate() {
        let mut bytes = Vec::new();
        tokio::time::timeout(DEADLINE, stream.read_to_end(&mut bytes))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(bytes, (count as u32).to_be_bytes());
    }
    assert!(a.handle.open_tunnel(NodeId(9)).await.is_err());
}

#[tokio::test]
async fn a_taken_port_is_an_error_that_names_it() {
    let cluster = TestCluster::new();
    let node = cluster.node(Role::Manager).await;
    let key = NodeKey::generate();
    let listen = node.address();
    let config = TransportConfig {
        key,
        listen,
        advertise: listen,
        membership: None,
        clock: now,
    };
    let error = spawn(config, mpsc::channel(1).0).await.unwrap_err();
    assert_eq!(error.to_string(), format!("failed to listen on {listen}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_continues_with_a_new_certificate() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Worker).await;
    let mut b = cluster.node(Role::Manager).await;
    link(&mut a, &mut b).await;
    for role in [Role::Manager, Role::Worker] {
        a.handle
            .set_membership(Some(cluster.membership_at(&a.key, role, NOW)))
            .unwrap();
        let shown = b.expect("a new certificate", |event| match event {
            TransportEvent::Refreshed { node, granted } => Some((node, granted.role)),
            TransportEvent::Down { .. } => panic!("the link was closed"),
            _ => None,
        });
        assert_eq!(shown.await, (a.id, role));
        assert_eq!(
            b.handle.peers().first().map(|peer| peer.granted.role),
            Some(role)
        );
        assert!(a.handle.send(b.id, &gossip(1), Priority::High));
        b.expect_message(a.id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_far_member_is_dialled_for_its_first_stream() {
    let cluster = TestCluster::new();
    let a = cluster.node(Role::Worker).await;
    let mut b = cluster.node(Role::Worker).await;
    let gone = cluster.node(Role::Worker).await;
    gone.handle.shutdown().await;
    a.handle.set_far([b.id, gone.id].into());
    a.knows(&[&b, &gone]);
    let opened = async {
        // The event loop may not have read the list of members yet.
        loop {
            if let Ok(stream) = a.handle.open_tunnel(b.id).await {
                return stream;
            }
        }
    };
    let mut stream = tokio::time::timeout(DEADLINE, opened)
        .await
        .expect("a link comes about");
    stream.write_all(b"x").await.unwrap();
    stream.flush().await.unwrap();
    let is_tunnel =
        |event| matches!(event, TransportEvent::Tunnel { from, .. } if from == a.id).then_some(());
    b.expect("the tunnel", is_tunnel).await;
    let error = a
        .handle
        .open_tunnel(gone.id)
        .await
        .err()
        .map(|error| error.kind());
    assert_eq!(
        error,
        Some(io::ErrorKind::NotConnected),
        "the caller does not wait for its timeout"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs IPv6 on loopback"]
async fn the_default_listen_address_covers_an_advertised_ipv6_address() {
    let cluster = TestCluster::new();
    let key = NodeKey::generate();
    let node = key.node_id();
    let membership = Some(cluster.membership_at(&key, Role::Manager, NOW));
    let listen = "0.0.0.0:0".parse().unwrap();
    let advertise = "[::1]:0".parse().unwrap();
    let (sender, _events) = mpsc::channel(64);
    let handle = spawn(
        TransportConfig {
            key,
            listen,
            advertise,
            membership,
            clock: now,
        },
        sender,
    )
    .await
    .unwrap();
    let advertised = handle.advertise_address();
    for address in [advertised, ([127, 0, 0, 1], advertised.port()).into()] {
        let other = cluster.node(Role::Worker).await;
        assert_eq!(
            other.handle.probe(node, address, DEADLINE).await,
            ProbeOutcome::Answered,
            "{address}"
        );
    }
}
