//! Tests with several gossips in one process, whose messages go through channels instead of links.

use super::*;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::timeout;

const DEADLINE: Duration = INTERVAL.saturating_mul(3);

/// Carries frames between the connected gossips.
#[derive(Clone, Default)]
struct Net(Arc<Mutex<BTreeMap<SocketAddr, Gossip>>>);

impl Net {
    async fn node(&self, node: u128, incarnation: u64, port: u16, seeds: &[u16]) -> TestGossip {
        let address = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let (outbound, mut frames) = mpsc::channel::<(SocketAddr, Vec<u8>)>(64);
        let (sender, known) = watch::channel(Advertised::new());
        let config = GossipConfig {
            node: NodeId(node),
            incarnation,
            advertise: address(port),
            cluster: ClusterId(1),
            seeds: seeds.iter().copied().map(address).collect(),
        };
        let gossip = Gossip::spawn(config, outbound, sender).await.unwrap();
        self.0.lock().insert(address(port), gossip.clone());
        let net = self.clone();
        tokio::spawn(async move {
            while let Some((to, bytes)) = frames.recv().await {
                if let Some(receiver) = net.0.lock().get(&to) {
                    receiver.receive(address(port), bytes);
                }
            }
        });
        seeds.iter().for_each(|seed| gossip.gossip_with(address(*seed)));
        TestGossip { gossip, known }
    }

    fn unplug(&self, port: u16) {
        self.0.lock().remove(&([127, 0, 0, 1], port).into());
    }
}

struct TestGossip {
    gossip: Gossip,
    known: watch::Receiver<Advertised>,
}

impl TestGossip {
    async fn wait(&mut self, what: &str, fits: impl Fn(&Advertised) -> bool) {
        timeout(DEADLINE, self.known.wait_for(fits)).await.unwrap_or_else(|_| panic!("not in time: {what}")).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn addresses_spread_to_all_nodes() {
    let net = Net::default();
    let mut first = net.node(1, 1, 7001, &[]).await;
    let mut others = Vec::new();
    for node in 2..=5 {
        others.push(net.node(node, 1, 7000 + node as u16, &[7001]).await);
    }
    first.wait("all four", |known| known.len() == 4).await;
    for other in &mut others {
        other.wait("all four", |known| known.len() == 4).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_new_address_of_a_restarted_node_spreads() {
    let net = Net::default();
    let mut first = net.node(1, 1, 7011, &[]).await;
    let second = net.node(2, 1, 7013, &[7011]).await;
    first.wait("the second node", |known| known.contains_key(&NodeId(2))).await;
    net.unplug(7013);
    drop(second);
    let _again = net.node(2, 2, 7012, &[7011]).await;
    let is_new = |known: &Advertised| known.get(&NodeId(2)).is_some_and(|address| address.port() == 7012);
    first.wait("its new address", is_new).await;
    // The third node meets only the first, which has both addresses.
    net.node(3, 1, 7014, &[7011]).await.wait("the new address at second hand", is_new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_does_not_stop_gossip() {
    let net = Net::default();
    let mut first = net.node(1, 1, 7031, &[]).await;
    for bytes in [vec![], vec![0xff; 10], vec![0; 70_000], vec![1; 60_000]] {
        first.gossip.receive(([127, 0, 0, 1], 7032).into(), bytes);
    }
    // There is no seed, so they find each other only because of `meet`.
    let second = net.node(2, 1, 7032, &[]).await;
    second.gossip.gossip_with(([127, 0, 0, 1], 7031).into());
    first.wait("the second node", |known| known.contains_key(&NodeId(2))).await;
}
