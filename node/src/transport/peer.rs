//! `/shoal/peer/1`: how a node that has the cluster secret finds out what is at the address of a seed.
//!
//! The node proves that it knows the secret, and the seed does the same. A manager then gives it the managers' join
//! token, with which it joins like any other node. A seed that is not in a cluster reports which nodes it has found: see
//! [`shoal_control::membership::bootstrap`].

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::{fmt, io};

use libp2p::PeerId;
use libp2p::swarm::ConnectionId;
use serde::{Deserialize, Serialize};
use shoal_identity::{PeerProof, PeerSecret};
use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::Role;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::command::{Command, OWN_ADDRESS};
use super::multiaddr::public_key;
use super::state::SharedState;
use super::stream::PeerStream;
use super::wire::{self, HELLO_TIMEOUT, JoinResponse};
use super::{TransportEvent, TransportHandle, join, protocols, request_decision};

/// Length to which the reason for a seed's refusal is truncated.
const REASON_CHARS_MAX: usize = 200;

/// What a seed tells a node that has proved the secret. Its `Debug` form hides the token.
#[derive(Serialize, Deserialize)]
pub enum Standing {
    /// It is not in a cluster, and has found these nodes at its own seeds. It may create a cluster.
    Waiting(BTreeSet<NodeId>),
    /// It is a manager, and this is the managers' join token.
    Member(String),
    /// As `Waiting`, but it has no `bootstrap-expect`, and leaves the creation of the cluster to another seed.
    JoinsOnly(BTreeSet<NodeId>),
}

impl fmt::Debug for Standing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting(found) => f.debug_tuple("Waiting").field(found).finish(),
            Self::Member(_) => f.write_str("Member(…)"),
            Self::JoinsOnly(found) => f.debug_tuple("JoinsOnly").field(found).finish(),
        }
    }
}

/// The response of a seed.
#[derive(Debug, Serialize, Deserialize)]
pub enum PeerResponse {
    /// It has the same secret.
    Proved(PeerProof, Standing),
    /// It is a worker, which cannot check the secret. These are managers.
    Managers(Vec<SocketAddr>),
    /// It rejects the proof, for this reason.
    Refused(String),
}

/// A node's proof of the secret, with the two public keys that it is bound to.
#[derive(Debug)]
pub struct PeerRequest {
    proof: PeerProof,
    from: [u8; 32],
    to: [u8; 32],
}

impl PeerRequest {
    /// Returns the response of a node that has this `secret`.
    pub fn answer(&self, secret: &PeerSecret, standing: Standing) -> PeerResponse {
        if secret.verify(&self.proof, &self.from, &self.to) {
            PeerResponse::Proved(secret.prove(&self.to, &self.from), standing)
        } else {
            let reason = "it has another cluster secret; copy the same secret file to all nodes, or print the current \
                          one with 'shoal cluster-secret' on a member";
            PeerResponse::Refused(reason.to_owned())
        }
    }
}

/// What was found at an address.
pub enum Seed {
    /// This node itself.
    Me,
    /// A node that has the same secret.
    Peer(NodeId, Standing),
    /// A worker, which names these managers.
    Worker(Vec<SocketAddr>),
}

/// The reason why querying a seed failed.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    /// Connecting failed.
    #[error("no daemon responds there ({})", .0.kind())]
    Unreachable(io::Error),
    /// The node refused the query, or its response was invalid.
    #[error(transparent)]
    Exchange(io::Error),
}

impl TransportHandle {
    /// Queries the node at an address.
    pub async fn ask_seed(
        &self,
        address: SocketAddr,
        secret: &PeerSecret,
    ) -> Result<Seed, SeedError> {
        let (peer, connection) = match self.connect(address).await {
            Err(error) if error.kind() == OWN_ADDRESS => return Ok(Seed::Me),
            Err(error) => return Err(SeedError::Unreachable(error)),
            Ok(connected) => connected,
        };

        let exchange = self.exchange_proofs(peer, connection, secret);
        let result = timeout(HELLO_TIMEOUT * 2, exchange).await;
        let _ = self.commands.send(Command::Close { connection }).await;

        match result {
            Ok(result) => result.map_err(SeedError::Exchange),
            Err(elapsed) => Err(SeedError::Exchange(elapsed.into())),
        }
    }

    /// Sends this node's proof of the secret to a seed, and verifies the seed's response.
    async fn exchange_proofs(
        &self,
        peer: PeerId,
        connection: ConnectionId,
        secret: &PeerSecret,
    ) -> io::Result<Seed> {
        let own = self.shared.public_key;
        let theirs = public_key(&peer).ok_or_else(|| wire::invalid("its key is not Ed25519"))?;
        let (stream, _) = self
            .open_on(peer, connection, vec![protocols::PEER])
            .await?;
        let mut stream = PeerStream::new(stream);

        wire::write(&mut stream, &secret.prove(&own, &theirs)).await?;
        match wire::read(&mut stream).await? {
            PeerResponse::Proved(proof, standing) if secret.verify(&proof, &theirs, &own) => {
                Ok(Seed::Peer(NodeId::from_public_key(&theirs), standing))
            }
            PeerResponse::Proved(..) => Err(wire::invalid("it failed to prove the cluster secret")),
            PeerResponse::Managers(managers) => Ok(Seed::Worker(managers)),
            PeerResponse::Refused(reason) => Err(wire::invalid(sanitize(&reason))),
        }
    }
}

/// Makes a text from an unauthenticated node safe to print.
fn sanitize(text: &str) -> String {
    text.chars()
        .filter(|character| !character.is_control())
        .take(REASON_CHARS_MAX)
        .collect()
}

/// Serves a node's query. Returns true if it has proved that it knows the secret.
pub(super) async fn serve(
    shared: &SharedState,
    from: [u8; 32],
    events: &mpsc::Sender<TransportEvent>,
    stream: &mut PeerStream,
) -> io::Result<bool> {
    let proof = timeout(HELLO_TIMEOUT, wire::read(stream)).await??;

    let response = match join::root_response(shared) {
        (JoinResponse::Root { managers, .. }, Some(Role::Worker)) => {
            PeerResponse::Managers(managers)
        }
        _ => {
            let request = PeerRequest {
                proof,
                from,
                to: shared.public_key,
            };
            let decision = request_decision(events, HELLO_TIMEOUT, |reply| TransportEvent::Peer {
                request,
                reply,
            });
            decision.await.unwrap_or_else(|| {
                PeerResponse::Refused("it is busy, or is joining a cluster".to_owned())
            })
        }
    };

    timeout(HELLO_TIMEOUT, wire::write(stream, &response)).await??;
    Ok(matches!(response, PeerResponse::Proved(..)))
}

/// Tells a node that too many others are querying this one.
pub(super) async fn refuse_busy(stream: &mut PeerStream) -> io::Result<()> {
    timeout(HELLO_TIMEOUT, wire::read::<PeerProof>(stream)).await??;
    let response =
        PeerResponse::Refused("it is serving too many requests from other nodes".to_owned());
    timeout(HELLO_TIMEOUT, wire::write(stream, &response)).await?
}
