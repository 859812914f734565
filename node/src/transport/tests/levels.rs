//! Tests with peers of other versions.

use std::assert_matches;

use super::hostile::{Intruder, hello};
use super::*;
use crate::transport::protocols::{CONTROL, HELLO, INCOMPATIBLE};
use crate::transport::wire::{self, HelloReply};
use libp2p::StreamProtocol;
use shoal_protocol::{Key, Level, Record, codec, value};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A message that only this version can read.
fn later() -> PeerMessage {
    PeerMessage::Delta(vec![Record {
        key: Key::LEVEL,
        stamp: Default::default(),
        author: NodeId(1),
        schema: value::SCHEMA,
        body: Some(codec::encode(&Level::CURRENT).unwrap()),
    }])
}

/// Says hello as a member with this key, and returns the connection with the answer.
async fn introduced(cluster: &TestCluster, key: &NodeKey, to: &TestNode) -> (Intruder, HelloReply) {
    let certificate = cluster.membership_at(key, Role::Worker, NOW).certificate;
    let mut peer = Intruder::connect(key, to.address()).await;
    let reply = peer
        .on_stream(HELLO, async |mut stream| {
            wire::write(&mut stream, &hello(certificate)).await.unwrap();
            wire::read::<HelloReply>(&mut stream).await.unwrap()
        })
        .await;
    (peer, reply)
}

fn control(level: Level) -> StreamProtocol {
    CONTROL
        .iter()
        .find(|(_, of)| *of == level)
        .unwrap()
        .0
        .clone()
}

async fn expect_incompatible(node: &mut TestNode, other: NodeId) {
    let is_told = |event| {
        matches!(event, TransportEvent::Incompatible { node } if node == other).then_some(())
    };
    node.expect("incompatible", is_told).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_of_this_version_negotiate_its_level() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let mut b = cluster.node(Role::Manager).await;
    link(&mut a, &mut b).await;
    assert!(a.handle.send(b.id, &later(), Priority::High));
    assert_eq!(b.expect_message(a.id).await, later());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_version_before_is_linked_until_the_upgrade_is_finished() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let key = NodeKey::generate();
    let (mut old, reply) = introduced(&cluster, &key, &a).await;
    assert_matches!(reply, HelloReply::Welcome(_), "{reply:?}");
    let finished = shoal_control::core::Trust {
        level: Level::CURRENT,
        ..Default::default()
    };
    old.on_stream(control(Level::OLDEST), async |mut stream| {
        stream.write_all(&[0; 4]).await.unwrap();
        stream.flush().await.unwrap();
        a.expect_up(key.node_id()).await;
        assert!(
            !a.handle.send(key.node_id(), &later(), Priority::High),
            "it could not read that"
        );
        assert!(a.handle.send(key.node_id(), &gossip(1), Priority::High));
        a.handle.set_trust(finished).unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
        a.expect_down(key.node_id()).await;
    })
    .await;
    old.expect_end().await;
    // The next attempt shows that it still runs the old version. After that it is told why it is refused.
    let (mut old, reply) = introduced(&cluster, &key, &a).await;
    assert_matches!(reply, HelloReply::Welcome(_), "{reply:?}");
    old.on_stream(control(INCOMPATIBLE), async |mut stream| {
        let _ = stream.write_all(&[0; 4]).await;
        let _ = stream.flush().await;
        let _ = stream.read_to_end(&mut Vec::new()).await;
    })
    .await;
    expect_incompatible(&mut a, key.node_id()).await;
    let (_, reply) = introduced(&cluster, &key, &a).await;
    let HelloReply::Refused(reason, _) = reply else {
        panic!("admitted")
    };
    assert!(
        reason.to_string().ends_with("install shoal 0.8 or later"),
        "{reason}"
    );
    expect_incompatible(&mut a, key.node_id()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_common_protocol_is_incompatible_and_never_linked() {
    let cluster = TestCluster::new();
    let mut a = cluster.node(Role::Manager).await;
    let key = NodeKey::generate();
    let (mut old, _) = introduced(&cluster, &key, &a).await;
    old.on_stream(control(INCOMPATIBLE), async |mut stream| {
        let _ = stream.write_all(&[0; 4]).await;
        let _ = stream.flush().await;
        let _ = stream.read_to_end(&mut Vec::new()).await;
    })
    .await;
    old.expect_end().await;
    let event = a.expect("an event", Some).await;
    assert_matches!(event, TransportEvent::Incompatible { node } if node == key.node_id(),
        "{event:?}"
    );
}
