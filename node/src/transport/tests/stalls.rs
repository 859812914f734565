//! Tests of what the failure detector needs of links: measurements, signs of life, and a way out of a stall.

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_probe_measures_the_path_at_both_ends() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Worker).await;
    link(&mut a, &mut b).await;
    b.handle.probe(a.id, a.address(), DEADLINE).await;
    for (node, is_outbound) in [(&mut a, false), (&mut b, true)] {
        let measured = node.expect("a measurement", |event| match event {
            TransportEvent::PathMeasured { sample, .. } if sample.is_outbound == is_outbound => {
                Some(sample.round_trip)
            }
            _ => None,
        });
        assert!((1..5000).contains(&measured.await.as_micros()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_in_a_tunnel_is_a_sign_of_life() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Worker).await;
    link(&mut a, &mut b).await;
    let (mut near, mut far) = tunnel(&a, &mut b).await;
    futures::try_join!(near.read_u8(), far.write_u8(1)).unwrap();
    a.expect("a sign of life", |event| {
        matches!(event, TransportEvent::DataReceived { .. }).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_is_refused_as_a_duplicate_is_a_sign_of_life() {
    let cluster = TestCluster::new();
    let mut nodes = [
        cluster.node(Role::Manager).await,
        cluster.node(Role::Manager).await,
    ];
    nodes.sort_by_key(|node| node.id);
    let [mut lower, mut higher] = nodes;
    link(&mut lower, &mut higher).await;
    let first = lower.handle.shared.link(higher.id).unwrap().connection;

    // As if it had lost the link's address, which the other end cannot know.
    higher
        .handle
        .shared
        .link(lower.id)
        .unwrap()
        .set_obsolete(true);
    let outcome = higher
        .handle
        .probe(lower.id, lower.address(), DEADLINE)
        .await;

    assert_eq!(outcome, ProbeOutcome::Answered);
    assert_eq!(
        lower.handle.shared.link(higher.id).unwrap().connection,
        first
    );
    lower
        .expect("a sign of life", |event| {
            matches!(event, TransportEvent::DataReceived { .. }).then_some(())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_link_is_replaced_and_keeps_its_tunnels() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Worker).await;
    let (stall, stalled) = watch::channel(false);
    a.handle
        .set_peers([(b.id, vec![proxy(b.address(), stalled).await])].into());
    a.expect_up(b.id).await;
    b.expect_up(a.id).await;
    a.handle.set_grace_period(
        b.id,
        GracePeriod {
            timeout: DEADLINE * 2,
            is_gone: false,
        },
    );
    b.handle.set_grace_period(
        a.id,
        GracePeriod {
            timeout: DEADLINE * 2,
            is_gone: false,
        },
    );
    let (mut near, mut far) = tunnel(&a, &mut b).await;
    let mut packets = a.handle.open_packets(b.id).await.unwrap();
    let first = a.handle.shared.link(b.id).unwrap().connection;
    stall.send_replace(true);
    let shared = a.handle.shared.clone();
    a.expect("a new link", |event| {
        assert!(!matches!(event, TransportEvent::Down { .. }));
        shared.link(b.id).filter(|link| link.connection != first)
    })
    .await;
    assert!(a.handle.send(b.id, &gossip(7), Priority::High));
    assert_eq!(number(&b.expect_message(a.id).await), 7);
    assert!(
        packets.write_u8(0).await.is_err(),
        "packets have to take the new link"
    );
    stall.send_replace(false);
    near.write_u8(8).await.unwrap();
    assert_eq!(
        tokio::time::timeout(DEADLINE, far.read_u8())
            .await
            .unwrap()
            .unwrap(),
        8
    );
}

pub(super) async fn tunnel(from: &TestNode, to: &mut TestNode) -> (PeerStream, PeerStream) {
    let mut near = from.handle.open_tunnel(to.id).await.unwrap();
    near.write_u8(0).await.unwrap();
    near.flush().await.unwrap();
    let stream = |event| {
        if let TransportEvent::Tunnel { stream, .. } = event {
            Some(stream)
        } else {
            None
        }
    };
    let mut far = to.expect("the tunnel", stream).await;
    far.read_u8().await.unwrap();
    (near, far)
}

/// Forwards connections. Those that are open when a stall begins carry nothing until it ends.
async fn proxy(to: SocketAddr, stalled: watch::Receiver<bool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut stalled = stalled.clone();
            stalled.mark_unchanged();
            tokio::spawn(async move {
                let mut far = TcpStream::connect(to).await.unwrap();
                let mut copying = std::pin::pin!(copy_bidirectional(&mut near, &mut far));
                tokio::select! {
                    _ = &mut copying => return,
                    _ = stalled.changed() => {}
                }
                drop(stalled.wait_for(|is_stalled| !is_stalled).await);
                drop(copying.await);
            });
        }
    });
    address
}
