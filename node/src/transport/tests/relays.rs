//! Tests of links through a relay, and of probes of the path MTU.

use shoal_control::membership::links::MtuOutcome;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;

use super::stalls::tunnel;
use super::*;

/// Two workers that are linked to a manager. `a` knows `b` only at an address that refuses.
struct Triangle {
    cluster: TestCluster,
    a: TestNode,
    relay: TestNode,
    b: TestNode,
    closed: TcpSocket,
}

impl Triangle {
    async fn new() -> Self {
        let cluster = TestCluster::new();
        let mut a = cluster.node(Role::Worker).await;
        let mut relay = cluster.node(Role::Manager).await;
        let mut b = cluster.node(Role::Worker).await;
        link(&mut a, &mut relay).await;
        link(&mut b, &mut relay).await;
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        a.handle.set_relays(Relays {
            managers: vec![relay.id],
            ..Relays::default()
        });
        Self {
            cluster,
            a,
            relay,
            b,
            closed,
        }
    }

    fn introduce(&self) {
        self.a
            .handle
            .set_peers([(self.b.id, vec![self.closed.local_addr().unwrap()])].into());
    }

    async fn relayed() -> Self {
        let mut nodes = Self::new().await;
        nodes.introduce();
        nodes.a.expect_up(nodes.b.id).await;
        nodes.b.expect_up(nodes.a.id).await;
        nodes
    }
}

async fn circuit(from: &TestNode, relay: NodeId, target: NodeId) -> io::Result<PeerStream> {
    let mut stream = from.handle.open(relay, protocols::RELAY_HOP).await?;
    wire::write(&mut stream, &target).await?;
    tokio::time::timeout(DEADLINE, wire::read::<()>(&mut stream))
        .await
        .unwrap()?;
    Ok(stream)
}

async fn assert_carries(near: &mut PeerStream, far: &mut PeerStream) {
    let sent: Vec<u8> = (0..600_000u32).map(|place| (place % 251) as u8).collect();
    let mut got = vec![0; sent.len()];
    let both = async { tokio::try_join!(near.write_all(&sent), far.read_exact(&mut got)) };
    tokio::time::timeout(DEADLINE, both).await.unwrap().unwrap();
    assert!(got == sent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relayed_link_goes_direct_and_keeps_its_tunnels() {
    let Triangle { a, relay, b, .. } = &mut Triangle::relayed().await;
    assert_eq!(b.handle.peer(a.id).unwrap().relay, Some(relay.id));
    assert_eq!(
        b.handle.public_key(a.id),
        Some(a.key.public_key()),
        "Noise runs from end to end"
    );
    let (mut near, mut far) = tunnel(a, b).await;
    a.knows(&[b]);
    a.expect("a direct link", |event| {
        assert!(!matches!(event, TransportEvent::Down { .. }));
        matches!(event, TransportEvent::PathMeasured { node, sample } if node == b.id && !sample.is_relayed)
            .then_some(())
    })
    .await;
    assert_carries(&mut near, &mut far).await;
    relay.handle.shutdown().await;
    assert!(a.handle.send(b.id, &gossip(7), Priority::High));
    assert_eq!(number(&b.expect_message(a.id).await), 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_relay_takes_over_from_one_that_stops() {
    let Triangle {
        cluster,
        a,
        relay,
        b,
        ..
    } = &mut Triangle::relayed().await;
    let mut second = cluster.node(Role::Manager).await;
    link(&mut second, a).await;
    link(&mut second, b).await;
    a.handle.set_relays(Relays {
        managers: vec![relay.id, second.id],
        ..Relays::default()
    });
    relay.handle.shutdown().await;
    a.expect_up(b.id).await;
    assert_eq!(a.handle.peer(b.id).unwrap().relay, Some(second.id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_far_member_is_relayed_for_its_first_stream() {
    let mut nodes = Triangle::new().await;
    nodes.a.handle.set_far([nodes.b.id].into());
    nodes.introduce();
    // A round trip through the event loop, which takes the changes meanwhile.
    nodes
        .a
        .handle
        .probe(nodes.relay.id, nodes.relay.address(), DEADLINE)
        .await;
    let (mut near, mut far) = tunnel(&nodes.a, &mut nodes.b).await;
    assert_carries(&mut far, &mut near).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_circuit_joins_two_direct_links_and_nothing_else() {
    let Triangle { a, relay, b, .. } = &Triangle::relayed().await;
    for (name, from, via, target, works) in [
        ("a member", a, relay.id, b.id, true),
        ("a stranger", a, relay.id, NodeId(7), false),
        ("the source itself", a, relay.id, a.id, false),
        ("a relayed first hop", a, b.id, relay.id, false),
        ("a relayed second hop", relay, a.id, b.id, false),
    ] {
        assert_eq!(circuit(from, via, target).await.is_ok(), works, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_all_its_circuits_leaves_room_for_another() {
    let Triangle { a, relay, b, .. } = &Triangle::new().await;
    let began = Instant::now();
    let mut held = Vec::new();
    for count in 0..event_loop::relay::CIRCUITS.per_source {
        let mut stream = a.handle.open(relay.id, protocols::RELAY_HOP).await.unwrap();
        stream.write_u8(0).await.and(stream.flush().await).unwrap();
        held.push(stream);
        while relay.handle.shared.accepted.used() <= count {
            assert!(began.elapsed() < DEADLINE);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    assert!(circuit(a, relay.id, b.id).await.is_err());
    assert!(circuit(b, relay.id, a.id).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_on_packets_splits_the_data_of_a_link() {
    let Triangle { a, relay, .. } = &mut Triangle::new().await;
    assert_eq!(a.handle.probe_mtu(relay.id).await, MtuOutcome::Clear);
    a.handle.limit_packets(relay.id, Some(0));
    let (mut near, mut far) = tunnel(a, relay).await;
    assert_carries(&mut near, &mut far).await;
    assert!(
        a.handle.sample_links()[&relay.id].segments.sent
            > 600_000 / u32::from(socket::PACKET_BYTES_MIN)
    );
}
