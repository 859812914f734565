//! Peer discovery: finds members whose addresses have changed, by multicast and DNS. Performs what
//! [`shoal_control::membership::discovery`] decides.

use std::net::SocketAddr;
use std::sync::Arc;

use shoal_control::membership::discovery::{Action, Discovery, Event};
use shoal_protocol::peer::discovery::Announcement;
use shoal_protocol::{ClusterId, NodeId, Time};
use tokio::sync::{Semaphore, mpsc};

use crate::config::Config;
use crate::discovery::{self, Beacon, BeaconConfig};
use crate::transport::TransportHandle;

/// The discovery state machine with its I/O.
pub(in crate::runtime) struct PeerDiscovery {
    state: Discovery,
    beacon: Option<Beacon>,
    announcements: mpsc::Receiver<(NodeId, SocketAddr)>,
    /// Keeps the channel open if there is no beacon.
    _sender: mpsc::Sender<(NodeId, SocketAddr)>,
    transport: TransportHandle,
    /// The host names and addresses by which this node joined.
    seeds: Arc<[String]>,
    /// Allows one name lookup at a time.
    lookup: Arc<Semaphore>,
}

impl PeerDiscovery {
    pub(in crate::runtime) fn start(
        config: &Config,
        me: NodeId,
        cluster: ClusterId,
        transport: TransportHandle,
        seeds: Vec<String>,
        seed: u64,
        now: Time,
    ) -> Self {
        let (sender, announcements) = mpsc::channel(discovery::RECEIVED_MAX);
        let advertised = transport.advertise_address();

        // The beacon announces an IPv4 address, so the node has to listen on one.
        let uses_multicast = config.multicast && transport.listen_address().is_ipv4();
        let beacon = uses_multicast.then(|| {
            let config = BeaconConfig {
                cluster,
                announcement: Announcement {
                    node: me,
                    port: transport.listen_address().port(),
                },
                links: vec![transport.listen_address().ip(), advertised.ip()],
                port: discovery::PORT,
            };
            Beacon::spawn(config, sender.clone())
        });

        Self {
            state: Discovery::new(me, seed, now),
            beacon,
            announcements,
            _sender: sender,
            transport,
            seeds: seeds.into(),
            lookup: Arc::new(Semaphore::new(1)),
        }
    }

    pub(in crate::runtime) fn timeout(&self) -> Time {
        self.state.poll_timeout()
    }

    /// Waits for an announcement on the local link. Cancel safe.
    pub(in crate::runtime) async fn next(&mut self) -> (NodeId, SocketAddr) {
        match self.announcements.recv().await {
            Some(announcement) => announcement,
            None => std::future::pending().await,
        }
    }

    /// Passes an event to the state machine and performs the resulting actions.
    pub(in crate::runtime) fn handle(&mut self, event: Event, now: Time) {
        self.state.handle_event(event, now);
        while let Some(action) = self.state.poll_action() {
            match action {
                Action::Announce => {
                    if let Some(beacon) = &self.beacon {
                        beacon.announce();
                    }
                }
                Action::ResolveNames => self.resolve_seeds(),
                Action::Dial(address) => {
                    tracing::debug!(%address, "dialling a member that announced itself on the local link");
                    self.transport.dial(address);
                }
            }
        }
    }

    fn resolve_seeds(&self) {
        let Ok(permit) = self.lookup.clone().try_acquire_owned() else {
            return;
        };
        let transport = self.transport.clone();
        let seeds = self.seeds.clone();
        tokio::spawn(async move {
            transport.dial_seeds(&seeds).await;
            drop(permit);
        });
    }
}
