//! Gossip with chitchat: spreads each node's address and link report, including to nodes that have no link to it. The
//! caller chooses the partners and transports the messages.
//!
//! Any member could write any node's chitchat keys, so reports are signed, and an address is only a hint where to dial.
//! Each message lists all nodes, so gossip is paused in a cluster that is too large for a mesh.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion,
};
use shoal_identity::NodeKey;
use shoal_protocol::{ClusterId, NodeId};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

mod shim;
mod signature;

use shim::Shim;

/// Interval at which chitchat looks for nodes to forget.
const INTERVAL: Duration = Duration::from_secs(30);

/// Number of heartbeat intervals that the failure detector keeps for each node.
const PHI_WINDOW: usize = 100;

/// How long a dead node or a removed key is remembered.
const GRACE: Duration = Duration::from_secs(600);

/// The key of a node's signed report.
const REPORT_KEY: &str = "links";

/// Capacity of the queues for received messages and for nodes to gossip with. Overflow is dropped, as later exchanges
/// repeat the data.
const INBOUND_MAX: usize = 64;

/// Settings of [`Gossip`].
#[derive(Debug, Clone)]
pub struct GossipConfig {
    pub key: NodeKey,
    /// Increases with every start of the process, so that peers can distinguish its current state from an earlier one.
    pub incarnation: u64,
    /// Address at which other nodes reach this one.
    pub advertise: SocketAddr,
    /// The cluster. Messages of other clusters are ignored.
    pub cluster: ClusterId,
}

/// Gossip failed to start.
#[derive(Debug, thiserror::Error)]
#[error("failed to start gossip: {reason}")]
pub struct GossipError {
    /// The error with its causes, the outermost first.
    pub reason: String,
}

/// The address and report that a node advertises.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advertisement {
    pub address: SocketAddr,
    /// The node's report; `None` if there is none with a valid signature.
    pub report: Option<Arc<str>>,
    /// The node's incarnation and the version of its keys.
    version: (u64, u64),
}

/// The advertisements of the other nodes, each from its newest incarnation.
pub type Advertised = BTreeMap<NodeId, Advertisement>;

/// Spreads the addresses and reports of nodes. Dropping the last handle stops it.
#[derive(Debug, Clone)]
pub struct Gossip {
    targets: mpsc::Sender<NodeId>,
    report: watch::Sender<String>,
    inbound: mpsc::Sender<(NodeId, Vec<u8>)>,
    is_paused: Arc<AtomicBool>,
    _stop: Arc<DropGuard>,
}

impl Gossip {
    /// Starts gossiping. Outgoing messages are sent to `outbound` with their recipient, and dropped while that channel
    /// is full. `known` is updated whenever the other nodes' advertisements change.
    pub async fn spawn(
        config: GossipConfig,
        outbound: mpsc::Sender<(NodeId, Vec<u8>)>,
        known: watch::Sender<Advertised>,
    ) -> Result<Self, GossipError> {
        let (inbound, receiver) = mpsc::channel(INBOUND_MAX);
        let (targets, target_queue) = mpsc::channel(INBOUND_MAX);
        let (report, reports) = watch::channel(String::new());
        let is_paused = Arc::new(AtomicBool::new(false));
        let processed = Arc::new(Notify::new());

        let shim = Shim::new(
            config.advertise,
            (receiver, outbound),
            is_paused.clone(),
            processed.clone(),
        );
        let chitchat = chitchat::spawn_chitchat(chitchat_config(&config), Vec::new(), &shim)
            .await
            .map_err(|error| GossipError {
                reason: format!("{error:#}"),
            })?;

        let stop = CancellationToken::new();
        tokio::spawn(run(
            config,
            chitchat,
            target_queue,
            reports,
            processed,
            known,
            stop.clone(),
        ));

        Ok(Self {
            targets,
            report,
            inbound,
            is_paused,
            _stop: Arc::new(stop.drop_guard()),
        })
    }

    /// Pauses or resumes gossip. While paused, it neither sends nor receives.
    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Relaxed);
    }

    /// Replaces this node's report.
    pub fn publish(&self, report: String) {
        self.report.send_replace(report);
    }

    /// Processes a message from a node. Drops it if the queue is full.
    pub fn receive(&self, from: NodeId, bytes: Vec<u8>) {
        if !self.is_paused.load(Ordering::Relaxed) {
            let _ = self.inbound.try_send((from, bytes));
        }
    }

    /// Exchanges gossip with a linked node.
    pub fn gossip_with(&self, node: NodeId) {
        let _ = self.targets.try_send(node);
    }
}

fn chitchat_config(config: &GossipConfig) -> ChitchatConfig {
    let GossipConfig {
        ref key,
        incarnation,
        advertise,
        cluster,
    } = *config;

    ChitchatConfig {
        chitchat_id: ChitchatId::new(key.node_id().to_string(), incarnation, advertise),
        cluster_id: cluster.to_string(),
        gossip_interval: INTERVAL,
        listen_addr: advertise,
        seed_nodes: Vec::new(),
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

/// Starts requested exchanges and passes reports in both directions until it is stopped.
async fn run(
    config: GossipConfig,
    chitchat: ChitchatHandle,
    mut targets: mpsc::Receiver<NodeId>,
    mut reports: watch::Receiver<String>,
    processed: Arc<Notify>,
    known: watch::Sender<Advertised>,
    stop: CancellationToken,
) {
    let me = config.key.node_id();
    loop {
        tokio::select! {
            biased; // Store a new report before starting the exchanges that should spread it.
            () = stop.cancelled() => break,
            Ok(()) = reports.changed() => {
                let signed = signature::sign(&config.key, config.incarnation, &reports.borrow_and_update());
                chitchat.with_chitchat(|chitchat| chitchat.self_node_state().set(REPORT_KEY, &signed)).await;
            }
            node = targets.recv() => {
                let Some(node) = node else { break };
                if chitchat.gossip(shim::address_of(node)).is_err() {
                    break;
                }
            }
            () = processed.notified() => {
                let latest = chitchat.with_chitchat(|chitchat| advertised(me, chitchat, &known.borrow())).await;
                if *known.borrow() != latest {
                    known.send_replace(latest);
                }
            }
        }
    }

    let _ = chitchat.initiate_shutdown();
}

/// Returns what chitchat knows of the other nodes. Verifies only the reports that have changed since `before`.
fn advertised(me: NodeId, chitchat: &Chitchat, before: &Advertised) -> Advertised {
    // Sorted by incarnation, so that each node's newest state is the one that remains in the map.
    let mut states: Vec<_> = chitchat.node_states().iter().collect();
    states.sort_by_key(|(id, _)| id.generation_id);
    let newest: BTreeMap<NodeId, _> = states
        .into_iter()
        .filter_map(|(id, state)| Some((id.node_id.parse().ok()?, (id, state))))
        .collect();

    let mut advertised = Advertised::new();
    for (node, (id, state)) in newest {
        if node == me {
            continue;
        }

        let version = (id.generation_id, state.max_version());
        let report = match before.get(&node) {
            Some(before) if before.version == version => before.report.clone(),
            Some(_) | None => state
                .get(REPORT_KEY)
                .and_then(|text| signature::verify(node, id.generation_id, text))
                .map(Arc::from),
        };
        let advertisement = Advertisement {
            address: id.gossip_advertise_addr,
            report,
            version,
        };
        advertised.insert(node, advertisement);
    }
    advertised
}

#[cfg(test)]
mod tests;
