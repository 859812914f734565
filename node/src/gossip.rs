//! Gossip with chitchat: spreads the addresses of nodes, including those to which this node has no link. The caller
//! transports the messages.
//!
//! Any member could write any node's keys here, so gossip only suggests addresses to dial. Only admitted nodes can send
//! messages. Each message lists all nodes, so gossip is paused in a cluster that is too large for a mesh. There,
//! managers are linked to all nodes and distribute their addresses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion};
use shoal_protocol::{ClusterId, NodeId};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

mod shim;

use shim::Shim;

/// Interval at which each node gossips with three others. It can be long, because nodes also gossip whenever they
/// connect, and pings detect failures.
const INTERVAL: Duration = Duration::from_secs(30);

/// Number of heartbeat intervals that the failure detector keeps for each node.
const PHI_WINDOW: usize = 100;

/// Time for which a dead node or a removed key is remembered.
const GRACE: Duration = Duration::from_secs(600);

/// Capacity of the queues for received messages and for addresses to gossip with. Overflow is dropped, as gossip
/// repeats itself.
const INBOUND_MAX: usize = 64;

/// Settings of [`Gossip`].
#[derive(Debug, Clone)]
pub struct GossipConfig {
    pub node: NodeId,
    /// Number that grows with every start of the process, so that peers can tell its present state from an earlier one.
    pub incarnation: u64,
    /// Address at which other nodes reach this one.
    pub advertise: SocketAddr,
    /// The cluster. Messages of other clusters are ignored.
    pub cluster: ClusterId,
    /// Last known addresses of other members.
    pub seeds: Vec<SocketAddr>,
}

/// Gossip could not start.
#[derive(Debug, thiserror::Error)]
#[error("failed to start gossip: {reason}")]
pub struct GossipError {
    /// The error with its causes, the outermost first.
    pub reason: String,
}

/// The addresses that the other nodes advertise, each in its newest incarnation.
pub type Advertised = BTreeMap<NodeId, SocketAddr>;

/// Spreads the addresses of nodes. Dropping the last handle stops it.
#[derive(Debug, Clone)]
pub struct Gossip {
    targets: mpsc::Sender<SocketAddr>,
    inbound: mpsc::Sender<(SocketAddr, Vec<u8>)>,
    is_paused: Arc<AtomicBool>,
    _stop: Arc<DropGuard>,
}

impl Gossip {
    /// Starts gossiping. Messages to send go to `outbound`, with the advertised address of the receiver. They are
    /// dropped while that channel is full. `known` gets the addresses whenever they change.
    pub async fn spawn(
        config: GossipConfig,
        outbound: mpsc::Sender<(SocketAddr, Vec<u8>)>,
        known: watch::Sender<Advertised>,
    ) -> Result<Self, GossipError> {
        let (inbound, receiver) = mpsc::channel(INBOUND_MAX);
        let (targets, target_queue) = mpsc::channel(INBOUND_MAX);
        let is_paused = Arc::new(AtomicBool::new(false));
        let processed = Arc::new(Notify::new());
        let shim = Shim::new(config.advertise, (receiver, outbound), is_paused.clone(), processed.clone());
        let me = config.node;
        let chitchat = chitchat::spawn_chitchat(chitchat_config(config), Vec::new(), &shim)
            .await
            .map_err(|error| GossipError { reason: format!("{error:#}") })?;
        let stop = CancellationToken::new();
        tokio::spawn(run(me, chitchat, target_queue, processed, known, stop.clone()));
        Ok(Self { targets, inbound, is_paused, _stop: Arc::new(stop.drop_guard()) })
    }

    /// Pauses or resumes gossip. While paused, it neither sends nor receives.
    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Relaxed);
    }

    /// Processes a message from the node that advertises `from`. Drops it if too many are waiting.
    pub fn receive(&self, from: SocketAddr, bytes: Vec<u8>) {
        if !self.is_paused.load(Ordering::Relaxed) {
            let _ = self.inbound.try_send((from, bytes));
        }
    }

    /// Gossips with an address at once, for example after a node was linked.
    pub fn gossip_with(&self, address: SocketAddr) {
        let _ = self.targets.try_send(address);
    }
}

fn chitchat_config(config: GossipConfig) -> ChitchatConfig {
    let GossipConfig { node, incarnation, advertise, cluster, seeds } = config;
    ChitchatConfig {
        chitchat_id: ChitchatId::new(node.to_string(), incarnation, advertise),
        cluster_id: cluster.to_string(),
        gossip_interval: INTERVAL,
        listen_addr: advertise,
        seed_nodes: seeds.iter().map(SocketAddr::to_string).collect(),
        failure_detector_config: FailureDetectorConfig {
            sampling_window_size: PHI_WINDOW,
            initial_interval: INTERVAL * 2,
            max_interval: INTERVAL * 10,
            dead_node_grace_period: GRACE,
            ..FailureDetectorConfig::default()
        },
        marked_for_deletion_grace_period: GRACE,
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V1,
    }
}

/// Starts requested gossip rounds and publishes address changes until it is stopped.
async fn run(
    me: NodeId,
    chitchat: ChitchatHandle,
    mut targets: mpsc::Receiver<SocketAddr>,
    processed: Arc<Notify>,
    known: watch::Sender<Advertised>,
    stop: CancellationToken,
) {
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            address = targets.recv() => {
                if address.is_none_or(|address| chitchat.gossip(address).is_err()) {
                    break;
                }
            }
            () = processed.notified() => {
                let now = chitchat.with_chitchat(|chitchat| advertised(me, chitchat.node_states().keys())).await;
                if *known.borrow() != now {
                    known.send_replace(now);
                }
            }
        }
    }
    let _ = chitchat.initiate_shutdown();
}

/// Returns the addresses in the identifiers of all incarnations that chitchat knows.
fn advertised<'a>(me: NodeId, ids: impl Iterator<Item = &'a ChitchatId>) -> Advertised {
    let mut ids: Vec<_> = ids.collect();
    ids.sort_by_key(|id| id.generation_id);
    let nodes = ids.into_iter().filter_map(|id| Some((id.node_id.parse().ok()?, id.gossip_advertise_addr)));
    nodes.filter(|(node, _)| *node != me).collect()
}

#[cfg(test)]
mod tests;
