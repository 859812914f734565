//! `/shoal/join/N` and `/shoal/renew/1`: how a node gets its first certificate and later ones.
//!
//! The contacted node first presents the cluster's root and its own certificate. The joining node sends its secret only
//! if the token names that root, the root signed the certificate for the key at the other end of the connection, and
//! the certificate is a manager's.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use libp2p::PeerId;
use libp2p::swarm::ConnectionId;
use shoal_identity::Root;
use shoal_protocol::credentials::token::{JoinToken, Role};
use shoal_protocol::spec::Availability;
use shoal_protocol::{Level, NodeId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::command::Command;
use super::multiaddr::public_key;
use super::protocols;
use super::state::{self, SharedState};
use super::stream::PeerStream;
use super::wire::{self, HELLO_TIMEOUT, JoinResponse, JoinStep, RenewResponse};
use super::{
    JoinRefusal, JoinReply, JoinRequest, PORT_DEFAULT, Renewed, TransportEvent, TransportHandle,
    request_decision,
};

/// Time that the managers have to decide on a joining node, which requires a quorum write.
pub const DECISION_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for connecting to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for resolving a seed's name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of addresses that are asked in one attempt to join: seeds, and managers that workers name.
const ADDRESSES_MAX: usize = 32;

/// Maximum number of managers that a worker names.
const MANAGERS_MAX: usize = 16;

/// The node failed to join. Nothing was stored, and joining may be retried.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No address of a cluster's node was given.
    #[error("no address of a node in the cluster was given")]
    NoSeeds,
    /// The name has no address.
    #[error("failed to resolve {seed}")]
    Unresolvable {
        /// The seed as the user gave it.
        seed: String,
        source: io::Error,
    },
    /// No node responds at the address.
    #[error("failed to reach {address}")]
    Unreachable {
        address: SocketAddr,
        source: io::Error,
    },
    /// The responding node belongs to a different cluster than the token. The secret was not sent.
    #[error(
        "remote CA does not match fingerprint: the node at {address} belongs to another cluster than the join token"
    )]
    WrongCluster { address: SocketAddr },
    /// The responding node failed to prove that it is a member of the token's cluster. The secret was not sent.
    #[error("the node at {address} is not trusted: {reason}")]
    Untrusted { address: SocketAddr, reason: String },
    /// The responding node supports no level of this version. The secret was not sent.
    #[error(
        "the node at {address} runs a version that this one cannot talk to; install the cluster's version on this machine"
    )]
    Incompatible { address: SocketAddr },
    /// The cluster refused the node.
    #[error("{reason}")]
    Refused {
        /// The address of the node that refused.
        address: SocketAddr,
        reason: JoinRefusal,
    },
}

/// A certificate was not renewed. The current one stays in use.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    /// The manager cannot be reached.
    #[error("failed to ask a manager for a new certificate")]
    Unreachable(#[from] io::Error),
    /// The manager refused the renewal.
    #[error("the manager refused to renew the certificate: {0}")]
    Refused(String),
}

impl TransportHandle {
    /// Joins the cluster of a token through the first of `seeds` (`host[:port]`) that admits this node.
    ///
    /// The reply is verified: its certificate is valid for this node's key under the root that the token names. The
    /// caller has to store the membership and call [`TransportHandle::set_membership`].
    pub async fn join(
        &self,
        seeds: &[String],
        token: &JoinToken,
        availability: Availability,
    ) -> Result<JoinReply, JoinError> {
        let mut last_error = JoinError::NoSeeds;
        let mut queue = VecDeque::new();
        for seed in seeds {
            match resolve(seed).await {
                Ok(addresses) => queue.extend(addresses),
                Err(source) => {
                    last_error = JoinError::Unresolvable {
                        seed: seed.clone(),
                        source,
                    }
                }
            }
        }

        let mut tried = BTreeSet::new();
        while let Some(address) = queue.pop_front() {
            if tried.len() >= ADDRESSES_MAX || !tried.insert(address) {
                continue;
            }

            match self.request_admission(address, token, availability).await {
                Ok(JoinOutcome::Admitted(reply)) => return Ok(reply),
                Ok(JoinOutcome::Redirected(managers)) => {
                    if managers.is_empty() {
                        last_error = JoinError::Refused {
                            address,
                            reason: JoinRefusal::NoManager,
                        };
                    }
                    queue.extend(managers);
                }
                Err(error) if error.is_final() => return Err(error),
                Err(error) => {
                    tracing::debug!(%address, %error, "failed to join through this address");
                    last_error = error;
                }
            }
        }
        Err(last_error)
    }

    /// Resolves the names of seeds and dials the addresses, except those of this node and of linked nodes.
    pub async fn dial_seeds(&self, seeds: &[String]) {
        let mut addresses = BTreeSet::new();
        for seed in seeds.iter().take(ADDRESSES_MAX) {
            match resolve(seed).await {
                Ok(found) => addresses.extend(found),
                Err(error) => tracing::debug!(%seed, %error, "failed to resolve a seed"),
            }
        }

        let linked: BTreeSet<_> = self.peers().into_iter().map(|peer| peer.address).collect();
        let own = [self.advertise_address(), self.listen_address()];
        addresses.retain(|address| !linked.contains(address) && !own.contains(address));
        for address in addresses.into_iter().take(ADDRESSES_MAX) {
            self.dial(address);
        }
    }

    /// Asks a linked manager for a new certificate, and verifies that it is valid for this node's key.
    pub async fn renew(&self, manager: NodeId) -> Result<Renewed, RenewError> {
        let mut stream = self.open(manager, protocols::RENEW).await?;
        let exchange = async {
            wire::write(&mut stream, &()).await?;
            wire::read::<RenewResponse>(&mut stream).await
        };
        let response = with_timeout(DECISION_TIMEOUT + HELLO_TIMEOUT, exchange).await?;

        let renewed = match response {
            RenewResponse::Renewed(renewed) => renewed,
            RenewResponse::Refused(reason) => return Err(RenewError::Refused(reason)),
        };
        self.shared
            .admit(&renewed.certificate, &self.shared.public_key)
            .map_err(|refusal| RenewError::Refused(refusal.to_string()))?;
        Ok(renewed)
    }

    async fn request_admission(
        &self,
        address: SocketAddr,
        token: &JoinToken,
        availability: Availability,
    ) -> Result<JoinOutcome, JoinError> {
        let (peer, connection) = self
            .connect(address)
            .await
            .map_err(|source| JoinError::Unreachable { address, source })?;

        let outcome = self
            .join_over(peer, connection, address, token, availability)
            .await;
        let _ = self.commands.send(Command::Close { connection }).await;
        outcome
    }

    pub(super) async fn connect(&self, address: SocketAddr) -> io::Result<(PeerId, ConnectionId)> {
        let (reply, connected) = oneshot::channel();
        self.commands
            .send(Command::Connect { address, reply })
            .await
            .map_err(|_| io::ErrorKind::NotConnected)?;
        timeout(CONNECT_TIMEOUT, connected)
            .await?
            .map_err(|_| io::ErrorKind::NotConnected)?
    }

    async fn join_over(
        &self,
        peer: PeerId,
        connection: ConnectionId,
        address: SocketAddr,
        token: &JoinToken,
        availability: Availability,
    ) -> Result<JoinOutcome, JoinError> {
        let public_key =
            public_key(&peer).ok_or_else(|| untrusted(address, "its key is not Ed25519"))?;
        let protocols = protocols::names(&protocols::JOIN, Level::OLDEST).collect();
        let (stream, protocol) =
            with_timeout(HELLO_TIMEOUT, self.open_on(peer, connection, protocols))
                .await
                .map_err(|source| JoinError::Unreachable { address, source })?;
        if protocols::level_of(&protocol, &protocols::JOIN) < Some(Level::OLDEST) {
            return Err(JoinError::Incompatible { address });
        }
        let mut stream = PeerStream::new(stream);

        let response = exchange(&mut stream, address, &JoinStep::Root, HELLO_TIMEOUT).await?;
        let (root_pem, certificate, managers) = match response {
            JoinResponse::Root {
                root_pem,
                certificate,
                managers,
            } => (root_pem, certificate, managers),
            JoinResponse::Refused(reason) => return Err(JoinError::Refused { address, reason }),
            JoinResponse::Admitted(_) => {
                return Err(untrusted(address, "it violated the protocol"));
            }
        };

        let root = Root::from_pem(&root_pem).map_err(|error| untrusted(address, error))?;
        if !token.is_for_root(root.der()) {
            return Err(JoinError::WrongCluster { address });
        }

        // Expiry is not checked, as the clocks may differ. That is safe because a manager that was demoted or removed
        // has no certificate from the root that the token names.
        let seed = root
            .verify(&certificate, &public_key)
            .map_err(|error| untrusted(address, error))?;
        if seed.granted.role != Role::Manager {
            let managers = managers.into_iter().take(MANAGERS_MAX).collect();
            return Ok(JoinOutcome::Redirected(managers));
        }

        let request = JoinStep::Admit {
            secret: token.secret.clone(),
            advertise: self.shared.advertise,
            availability,
        };
        let limit = DECISION_TIMEOUT + HELLO_TIMEOUT;
        let reply = match exchange(&mut stream, address, &request, limit).await? {
            JoinResponse::Admitted(reply) => reply,
            JoinResponse::Refused(reason) => return Err(JoinError::Refused { address, reason }),
            JoinResponse::Root { .. } => {
                return Err(untrusted(address, "it violated the protocol"));
            }
        };

        let own = root
            .verify(&reply.membership.certificate, &self.shared.public_key)
            .map_err(|error| untrusted(address, error))?;
        if reply.membership.root_pem != root_pem || reply.membership.granted != own.granted {
            return Err(untrusted(address, "its response is inconsistent"));
        }
        Ok(JoinOutcome::Admitted(reply))
    }
}

fn untrusted(address: SocketAddr, reason: impl ToString) -> JoinError {
    JoinError::Untrusted {
        address,
        reason: reason.to_string(),
    }
}

impl JoinError {
    /// Returns true if neither asking another node nor trying again can help.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::Refused { reason, .. } => match reason {
                JoinRefusal::InvalidToken | JoinRefusal::Banned | JoinRefusal::Full => true,
                JoinRefusal::NotInCluster
                | JoinRefusal::NoManager
                | JoinRefusal::Busy
                | JoinRefusal::Unavailable(_) => false,
            },
            Self::NoSeeds
            | Self::Unresolvable { .. }
            | Self::Unreachable { .. }
            | Self::WrongCluster { .. }
            | Self::Incompatible { .. }
            | Self::Untrusted { .. } => false,
        }
    }
}

/// The outcome of a request to join that was not refused.
enum JoinOutcome {
    Admitted(JoinReply),
    /// The contacted node is a worker. These are the managers to ask instead.
    Redirected(Vec<SocketAddr>),
}

/// Serves a joining node. Returns true if it was admitted.
pub(super) async fn serve(
    shared: &SharedState,
    public_key: [u8; 32],
    source: SocketAddr,
    level: Level,
    events: &mpsc::Sender<TransportEvent>,
    stream: &mut PeerStream,
) -> io::Result<bool> {
    let JoinStep::Root = with_timeout(HELLO_TIMEOUT, wire::read(stream)).await? else {
        return Err(wire::invalid(
            "the secret was sent before the root was requested",
        ));
    };
    let (response, role) = root_response(shared);
    with_timeout(HELLO_TIMEOUT, wire::write(stream, &response)).await?;
    if role != Some(Role::Manager) {
        return Ok(false);
    }

    let JoinStep::Admit {
        secret,
        advertise,
        availability,
    } = with_timeout(HELLO_TIMEOUT, wire::read(stream)).await?
    else {
        return Err(wire::invalid("the root was requested twice"));
    };

    let node = NodeId::from_public_key(&public_key);
    let address = dial_address(advertise, source);
    let request = JoinRequest {
        node,
        public_key,
        address,
        source: source.ip(),
        secret,
        availability,
        level,
    };
    let is_banned = shared.admission().banned.contains(&node);
    let decision = if is_banned {
        Err(JoinRefusal::Banned)
    } else {
        decide_join(events, request).await
    };

    let admitted = decision.is_ok();
    let response = match decision {
        Ok(reply) => JoinResponse::Admitted(reply),
        Err(refusal) => {
            tracing::debug!(%node, %source, %refusal, "refused a joining node");
            JoinResponse::Refused(refusal)
        }
    };
    with_timeout(HELLO_TIMEOUT, wire::write(stream, &response)).await?;
    Ok(admitted)
}

/// Asks the transport's owner whether a node may join.
async fn decide_join(
    events: &mpsc::Sender<TransportEvent>,
    request: JoinRequest,
) -> Result<JoinReply, JoinRefusal> {
    let decision = request_decision(events, DECISION_TIMEOUT, |reply| TransportEvent::Join {
        request,
        reply,
    })
    .await;
    decision
        .ok_or_else(|| JoinRefusal::Unavailable("the managers did not decide in time".into()))?
}

/// Tells a joining node that too many others are trying to join.
pub(super) async fn refuse_busy(stream: &mut PeerStream) -> io::Result<()> {
    // Closing a stream with unread data resets it, which would discard the response.
    with_timeout(HELLO_TIMEOUT, wire::read::<JoinStep>(stream)).await?;
    let response = JoinResponse::Refused(JoinRefusal::Busy);
    with_timeout(HELLO_TIMEOUT, wire::write(stream, &response)).await
}

/// Serves a member that wants a new certificate.
pub(super) async fn serve_renewal(
    shared: &SharedState,
    public_key: [u8; 32],
    events: &mpsc::Sender<TransportEvent>,
    stream: &mut PeerStream,
) -> io::Result<()> {
    let () = with_timeout(HELLO_TIMEOUT, wire::read(stream)).await?;

    let (_, role) = root_response(shared);
    let from = NodeId::from_public_key(&public_key);
    let decision = if role == Some(Role::Manager) {
        request_decision(events, DECISION_TIMEOUT, |reply| TransportEvent::Renew {
            from,
            public_key,
            reply,
        })
        .await
    } else {
        Some(Err("this node is not a manager".to_owned()))
    };

    let response = match decision {
        Some(Ok(renewed)) => RenewResponse::Renewed(renewed),
        Some(Err(reason)) => RenewResponse::Refused(reason),
        None => RenewResponse::Refused("the managers did not decide in time".into()),
    };
    with_timeout(HELLO_TIMEOUT, wire::write(stream, &response)).await
}

/// Returns this node's first response to a joining node, and its own role.
pub(super) fn root_response(shared: &SharedState) -> (JoinResponse, Option<Role>) {
    let links = shared.links();
    let admission = shared.admission();
    let Some((membership, trust)) = admission.credentials() else {
        return (JoinResponse::Refused(JoinRefusal::NotInCluster), None);
    };

    let managers = match membership.role() {
        Role::Manager => Vec::new(),
        Role::Worker => links
            .iter()
            .map(|link| state::peer_info(link))
            .filter(|peer| peer.granted.role == Role::Manager)
            .map(|peer| peer.address)
            .take(MANAGERS_MAX)
            .collect(),
    };

    let response = JoinResponse::Root {
        root_pem: trust.newest().pem().to_owned(),
        certificate: membership.certificate.clone(),
        managers,
    };
    (response, Some(membership.role()))
}

/// Returns the address at which to dial a joining node. If it does not know its own IP address, the source address is
/// used.
fn dial_address(advertise: SocketAddr, source: SocketAddr) -> SocketAddr {
    if advertise.ip().is_unspecified() {
        SocketAddr::new(source.ip(), advertise.port())
    } else {
        advertise
    }
}

/// Sends a request to the node at `address`, and reads its response within `limit`.
async fn exchange(
    stream: &mut PeerStream,
    address: SocketAddr,
    request: &JoinStep,
    limit: Duration,
) -> Result<JoinResponse, JoinError> {
    let round_trip = async {
        wire::write(stream, request).await?;
        wire::read(stream).await
    };
    with_timeout(limit, round_trip)
        .await
        .map_err(|source| JoinError::Unreachable { address, source })
}

async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, work).await?
}

/// Resolves `host[:port]`; the port defaults to [`PORT_DEFAULT`].
pub async fn resolve(seed: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = seed.parse::<SocketAddr>() {
        return Ok(vec![address]);
    }
    if let Ok(ip) = seed.parse() {
        return Ok(vec![SocketAddr::new(ip, PORT_DEFAULT)]);
    }

    let with_port = match seed.rsplit_once(':') {
        Some((_, port)) if port.parse::<u16>().is_ok() => seed.to_owned(),
        _ => format!("{seed}:{PORT_DEFAULT}"),
    };
    let addresses: Vec<_> = timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(with_port))
        .await??
        .collect();
    if addresses.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "no address is known for this name",
        ));
    }
    Ok(addresses)
}
