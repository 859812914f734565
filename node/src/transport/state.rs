//! The transport's shared state: the table of links, the admission policy, and pending changes for the event loop.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use shoal_control::core::Trust as ReplicatedTrust;
use shoal_control::membership::dialer::Relays;
use shoal_control::membership::links::LinkSample;
use shoal_identity::{Certificate, CertificateError, Membership, Trust};
use shoal_protocol::{Level, NodeId, WallTime};
use shoal_semaphore::FairSemaphore;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::link::{Link, STREAMS};
use super::socket::{SocketInfo, Sockets};
use super::wire::Introduction;
use super::{PeerInfo, Refusal, TransportError};

/// Maximum number of addresses that wait to be dialled once. Further ones replace others.
pub(super) const DIALS_MAX: usize = 64;

/// The shared state. No lock is held across an `await`.
#[derive(Debug)]
pub(super) struct SharedState {
    pub(super) node: NodeId,
    pub(super) public_key: [u8; 32],
    pub(super) listen: SocketAddr,
    pub(super) advertise: SocketAddr,
    pub(super) incarnation: u64,
    pub(super) clock: fn() -> WallTime,
    pub(super) closing: CancellationToken,
    pub(super) changed: Notify,
    /// The streams that this node has opened to others.
    pub(super) opened: FairSemaphore<NodeId>,
    /// The streams that others have opened to this node.
    pub(super) accepted: FairSemaphore<NodeId>,
    pub(super) sockets: Sockets,
    /// The size of the largest IP packet to each node behind a path MTU black hole.
    pub(super) packet_limits: Mutex<BTreeMap<NodeId, u16>>,
    /// The last member of another cluster that has dialled this node, and when.
    pub(super) foreign_caller: Mutex<Option<(IpAddr, Instant)>>,
    links: RwLock<BTreeMap<NodeId, Arc<Link>>>,
    admission: RwLock<Admission>,
    pending: Mutex<PendingChanges>,
}

/// The data that decides which nodes are admitted.
#[derive(Debug, Default)]
pub(super) struct Admission {
    /// This node's membership in its cluster.
    membership: Option<Membership>,
    /// The roots and members in the replicated state.
    replicated: ReplicatedTrust,
    /// The result of combining both.
    trust: Option<Trust>,
    pub(super) banned: BTreeSet<NodeId>,
}

/// Changes that the owner has requested from the event loop. A newer request replaces an older one, so nothing queues
/// up.
#[derive(Debug, Default)]
pub(super) struct PendingChanges {
    pub(super) peers: Option<BTreeMap<NodeId, Vec<SocketAddr>>>,
    pub(super) far: Option<BTreeSet<NodeId>>,
    pub(super) relays: Option<Relays>,
    /// The linked nodes to which a bypass is to be dialled.
    pub(super) bypasses: BTreeSet<NodeId>,
    pub(super) dials: BTreeSet<SocketAddr>,
    pub(super) recheck_admission: bool,
    /// True if nodes that refused this one, or were refused, may be admitted now.
    pub(super) retry: bool,
    /// True if the current certificate has to be presented on all links.
    pub(super) refresh_certificate: bool,
}

impl Admission {
    pub(super) fn new(membership: Option<Membership>) -> Result<Self, TransportError> {
        let mut admission = Self::default();
        admission.set_membership(membership)?;
        Ok(admission)
    }

    /// Replaces this node's membership.
    pub(super) fn set_membership(
        &mut self,
        membership: Option<Membership>,
    ) -> Result<(), TransportError> {
        self.trust = membership
            .as_ref()
            .map(|own| Trust::from_state(own, &self.replicated))
            .transpose()?;
        self.membership = membership;
        Ok(())
    }

    /// Replaces the roots and members of the replicated state.
    pub(super) fn set_replicated(
        &mut self,
        replicated: ReplicatedTrust,
    ) -> Result<(), TransportError> {
        self.trust = self
            .membership
            .as_ref()
            .map(|own| Trust::from_state(own, &replicated))
            .transpose()?;
        self.replicated = replicated;
        Ok(())
    }

    /// Returns the lowest level that a linked node has to support.
    pub(super) fn level(&self) -> Level {
        self.replicated.level
    }

    /// Returns this node's membership and its trust in others; `None` outside of a cluster.
    pub(super) fn credentials(&self) -> Option<(&Membership, &Trust)> {
        self.membership.as_ref().zip(self.trust.as_ref())
    }
}

impl SharedState {
    pub(super) fn new(
        public_key: [u8; 32],
        listen: SocketAddr,
        advertise: SocketAddr,
        incarnation: u64,
        clock: fn() -> WallTime,
        admission: Admission,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: NodeId::from_public_key(&public_key),
            public_key,
            listen,
            advertise,
            incarnation,
            clock,
            closing: CancellationToken::new(),
            changed: Notify::new(),
            opened: FairSemaphore::new(STREAMS),
            accepted: FairSemaphore::new(STREAMS),
            sockets: Sockets::default(),
            packet_limits: Mutex::default(),
            foreign_caller: Mutex::default(),
            links: RwLock::default(),
            admission: RwLock::new(admission),
            pending: Mutex::default(),
        })
    }

    /// Verifies a peer's certificate and that the peer is not banned.
    pub(super) fn admit(
        &self,
        certificate: &[u8],
        public_key: &[u8; 32],
    ) -> Result<Certificate, Refusal> {
        let admission = self.admission();
        let (_, trust) = admission.credentials().ok_or(Refusal::NotInCluster)?;

        // Checked first, so that a banned node is told the reason even if its certificate has expired.
        let node = NodeId::from_public_key(public_key);
        if admission.banned.contains(&node) {
            return Err(Refusal::Banned);
        }

        trust
            .verify(certificate, public_key, (self.clock)())
            .map_err(|error| Refusal::Certificate(error.to_string()))
    }

    /// Returns true if a certificate names another cluster than this node's.
    pub(super) fn is_foreign(&self, certificate: &[u8], public_key: &[u8; 32]) -> bool {
        self.admission().credentials().is_some_and(|(_, trust)| {
            let verified = trust.verify(certificate, public_key, (self.clock)());
            matches!(verified, Err(CertificateError::WrongCluster))
        })
    }

    /// Returns this node's part of a handshake; `None` outside of a cluster.
    pub(super) fn introduction(&self) -> Option<Introduction> {
        let admission = self.admission();
        let certificate = admission.credentials()?.0.certificate.clone();
        Some(Introduction {
            certificate,
            incarnation: self.incarnation,
            advertise: self.advertise,
        })
    }

    pub(super) fn link(&self, node: NodeId) -> Option<Arc<Link>> {
        self.links.read().get(&node).cloned()
    }

    pub(super) fn links(&self) -> Vec<Arc<Link>> {
        self.links.read().values().cloned().collect()
    }

    /// Describes the socket of a link; `None` if the link is relayed.
    pub(super) fn socket_of(&self, link: &Link) -> Option<SocketInfo> {
        link.socket(&self.sockets)
    }

    pub(super) fn sample(&self, link: &Link) -> LinkSample {
        let socket = self.socket_of(link);
        // Both overestimate: a ping waits for busy daemons, and the kernel for delayed acknowledgements.
        let estimates = [link.round_trip(), socket.map(|socket| socket.round_trip)];

        LinkSample {
            serial: link.serial,
            relay: link.relay,
            address: link.observed_address(),
            is_outbound: link.peer.dialled,
            round_trip: estimates.into_iter().flatten().min(),
            segments: socket.map(|socket| socket.segments).unwrap_or_default(),
        }
    }

    pub(super) fn apply_packet_limit(&self, link: &Link) {
        if link.relay.is_none() {
            self.sockets.limit_packets(
                link.remote,
                link.started,
                self.packet_limits.lock().get(&link.node()).copied(),
            );
        }
    }

    pub(super) fn insert_link(&self, link: Arc<Link>) {
        let node = link.peer.certificate.node;
        self.links.write().insert(node, link);
    }

    /// Removes a link unless another one has replaced it. Returns true if it was removed.
    pub(super) fn remove_link(&self, link: &Link) -> bool {
        let mut links = self.links.write();
        let node = link.peer.certificate.node;
        let is_current = links
            .get(&node)
            .is_some_and(|current| current.connection == link.connection);
        if is_current {
            links.remove(&node);
        }
        is_current
    }

    pub(super) fn admission(&self) -> RwLockReadGuard<'_, Admission> {
        self.admission.read()
    }

    pub(super) fn admission_mut(&self) -> RwLockWriteGuard<'_, Admission> {
        self.admission.write()
    }

    /// Requests changes and wakes the event loop.
    pub(super) fn change(&self, change: impl FnOnce(&mut PendingChanges)) {
        change(&mut self.pending.lock());
        self.changed.notify_one();
    }

    /// Takes the requested changes.
    pub(super) fn take_changes(&self) -> PendingChanges {
        std::mem::take(&mut *self.pending.lock())
    }
}

/// Returns the public information about a link's peer.
pub(super) fn peer_info(link: &Link) -> PeerInfo {
    let certificate = link.certificate();
    PeerInfo {
        node: certificate.node,
        granted: certificate.granted,
        address: link.peer.advertise,
        remote: link.remote,
        relay: link.relay,
        round_trip: link.round_trip(),
    }
}
