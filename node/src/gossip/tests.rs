//! Tests with several gossips in one process, whose messages go through channels instead of links.

use super::*;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::timeout;

const DEADLINE: Duration = Duration::from_secs(20);

/// Carries frames between the connected gossips.
#[derive(Clone, Default)]
struct Net(Arc<Mutex<BTreeMap<NodeId, Gossip>>>);

impl Net {
    async fn node(&self) -> TestGossip {
        self.start(NodeKey::generate(), 1, 2377).await
    }

    async fn start(&self, key: NodeKey, incarnation: u64, port: u16) -> TestGossip {
        let id = key.node_id();
        let (outbound, mut frames) = mpsc::channel(64);
        let (sender, known) = watch::channel(Advertised::new());
        let config = GossipConfig {
            key,
            incarnation,
            advertise: ([127, 0, 0, 1], port).into(),
            cluster: ClusterId(1),
        };
        let gossip = Gossip::spawn(config, outbound, sender).await.unwrap();
        self.0.lock().insert(id, gossip.clone());
        let net = self.clone();
        tokio::spawn(async move {
            while let Some((to, bytes)) = frames.recv().await {
                net.0.lock()[&to].receive(id, bytes);
            }
        });
        TestGossip { id, gossip, known }
    }
}

struct TestGossip {
    id: NodeId,
    gossip: Gossip,
    known: watch::Receiver<Advertised>,
}

impl TestGossip {
    async fn hears(&mut self, node: NodeId, fits: impl Fn(&Advertisement) -> bool) {
        timeout(
            DEADLINE,
            self.known
                .wait_for(|known| known.get(&node).is_some_and(&fits)),
        )
        .await
        .unwrap()
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_spread_at_second_hand_between_nodes_with_one_address() {
    let net = Net::default();
    let author = net.node().await;
    let mut between = net.node().await;
    let mut reader = net.node().await;
    for report in ["first", "second"] {
        author.gossip.publish(report.to_owned());
        author.gossip.gossip_with(between.id);
        between
            .hears(author.id, |said| said.report.as_deref() == Some(report))
            .await;
        reader.gossip.gossip_with(between.id);
        reader
            .hears(author.id, |said| said.report.as_deref() == Some(report))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_new_address_of_a_restarted_node_spreads() {
    let net = Net::default();
    let key = NodeKey::generate();
    let mut first = net.node().await;
    for (incarnation, port) in [(1, 7013), (2, 7012)] {
        net.start(key.clone(), incarnation, port)
            .await
            .gossip
            .gossip_with(first.id);
        first
            .hears(key.node_id(), |said| said.address.port() == port)
            .await;
    }
    // The third node meets only the first, which has both addresses.
    let mut third = net.node().await;
    third.gossip.gossip_with(first.id);
    third
        .hears(key.node_id(), |said| said.address.port() == 7012)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_does_not_stop_gossip() {
    let net = Net::default();
    let mut first = net.node().await;
    let second = net.node().await;
    for bytes in [vec![], vec![0xff; 10], vec![0; 70_000], vec![1; 60_000]] {
        first.gossip.receive(second.id, bytes);
    }
    second.gossip.gossip_with(first.id);
    first.hears(second.id, |_| true).await;
}
