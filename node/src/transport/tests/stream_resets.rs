//! Tests that dropping one end of a stream resets the other end and leaks nothing.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::*;

/// The state of a stream when one end is dropped.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Stage {
    BeforeItsFirstByte,
    HalfClosed,
    /// It has asked and half-closed, and the other end has filled the window with its answer.
    InMidAnswer,
    /// It has sent a part of its own answer.
    InItsOwnAnswer,
}

const STAGES: [Stage; 4] = [
    Stage::BeforeItsFirstByte,
    Stage::HalfClosed,
    Stage::InMidAnswer,
    Stage::InItsOwnAnswer,
];

/// Returns both ends of a new stream: the opener's, and the other one.
async fn open(a: &TestNode, b: &mut TestNode, protocol: libp2p::StreamProtocol) -> [PeerStream; 2] {
    let mut near = a.handle.open(b.id, protocol).await.unwrap();
    near.write_u8(1).await.unwrap();
    near.flush().await.unwrap();
    let stream = |event| match event {
        TransportEvent::Tunnel { stream, .. }
        | TransportEvent::Datagrams { stream, .. }
        | TransportEvent::Packets { stream, .. }
        | TransportEvent::Api { stream, .. } => Some(stream),
        _ => None,
    };
    let mut far = b.expect("a stream", stream).await;
    far.read_u8().await.unwrap();
    [near, far]
}

/// Brings a stream to a stage, lets `leave` take one end away, and returns when the other end has noticed.
async fn notice(
    stage: Stage,
    [mut leaving, mut staying]: [PeerStream; 2],
    leave: impl AsyncFnOnce(PeerStream),
) {
    let mut got = Vec::new();
    match stage {
        Stage::BeforeItsFirstByte | Stage::InItsOwnAnswer => {
            if stage == Stage::InItsOwnAnswer {
                leaving.write_all(b"a part").await.unwrap();
                staying.read_exact(&mut [0; 6]).await.unwrap();
            }
            leave(leaving).await;
            staying
                .read_to_end(&mut got)
                .await
                .expect_err("a stream that broke off looks whole");
        }
        Stage::HalfClosed => {
            leaving.shutdown().await.unwrap();
            staying.read_to_end(&mut got).await.unwrap();
            staying.write_u8(2).await.unwrap();
            assert_eq!(
                leaving.read_u8().await.unwrap(),
                2,
                "the other direction continues"
            );
            assert!(!staying.gone().is_cancelled());
            leave(leaving).await;
            staying.gone().cancelled().await;
        }
        Stage::InMidAnswer => {
            leaving.shutdown().await.unwrap();
            let answer =
                tokio::spawn(
                    async move { while staying.write_all(&[3; 1 << 16]).await.is_ok() {} },
                );
            leaving.read_u8().await.unwrap();
            leave(leaving).await;
            answer.await.unwrap();
        }
    }
}

fn kinds() -> [libp2p::StreamProtocol; 4] {
    [
        protocols::TUNNEL,
        protocols::DATAGRAMS,
        protocols::PACKETS,
        protocols::API,
    ]
}

fn streams_of(node: &TestNode) -> usize {
    node.handle.shared.opened.used() + node.handle.shared.accepted.used()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_end_learns_that_the_other_one_has_dropped_a_stream() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Manager).await;
    link(&mut a, &mut b).await;
    for kind in kinds() {
        for (stage, opener_leaves) in STAGES
            .into_iter()
            .flat_map(|stage| [(stage, true), (stage, false)])
        {
            let [near, far] = open(&a, &mut b, kind.clone()).await;
            let ends = if opener_leaves {
                [near, far]
            } else {
                [far, near]
            };
            let noticed = timeout(DEADLINE, notice(stage, ends, async |stream| drop(stream))).await;
            assert!(
                noticed.is_ok(),
                "{kind}, {stage:?}, the opener leaves: {opener_leaves}"
            );
            assert_eq!(
                (streams_of(&a), streams_of(&b)),
                (0, 0),
                "{kind}, {stage:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_end_learns_that_the_other_node_has_ended() {
    let cluster = TestCluster::new();
    for kind in kinds() {
        for (stage, opener_leaves) in STAGES
            .into_iter()
            .flat_map(|stage| [(stage, true), (stage, false)])
        {
            let mut a = cluster.node(Role::Manager).await;
            let mut b = cluster.node(Role::Manager).await;
            link(&mut a, &mut b).await;
            let [near, far] = open(&a, &mut b, kind.clone()).await;
            let (ends, leaving, staying) = if opener_leaves {
                ([near, far], &a, &b)
            } else {
                ([far, near], &b, &a)
            };
            let noticed = timeout(
                DEADLINE,
                notice(stage, ends, async |_kept| leaving.handle.shutdown().await),
            )
            .await;
            assert!(
                noticed.is_ok(),
                "{kind}, {stage:?}, the opener leaves: {opener_leaves}"
            );
            assert_eq!(streams_of(staying), 0, "{kind}, {stage:?}");
        }
    }
}
