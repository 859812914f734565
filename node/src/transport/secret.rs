//! `/shoal/secret/2`: gives a node the secrets and registry credentials for its own tasks, which only managers can
//! decrypt.
//!
//! There is one request and one response on a stream of an admitted link, so the requesting node is authenticated. The
//! transport's owner decides what may be handed out.

use std::io;

use serde::{Deserialize, Serialize};
use shoal_control::core::AccessError;
use shoal_protocol::codec::FRAME_BYTES_MAX;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::{Key, NodeId, ObjectId, TaskId};
use shoal_semaphore::FairSemaphore;
use tokio::sync::mpsc;
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::protocols;
use super::state::SharedState;
use super::stream::PeerStream;
use super::wire::{self, HELLO_TIMEOUT, SecretRequest, SecretResponse};
use super::{TransportEvent, TransportHandle, request_decision};

/// Identifies data that only managers can decrypt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecretKind {
    /// The data of a user's secret.
    Secret(ObjectId),
    /// The registry credentials of the task's service. The response is empty if it has none.
    Credentials,
    /// The chain and private key of a site's certificate with this ID. An ingress node gets them without a task.
    SiteKey(Key, u128),
    /// The data of a secret that a route names as its users. An ingress node gets it without a task.
    RouteUsers(ObjectId),
}

/// A manager did not hand out a secret.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The manager cannot be reached.
    #[error("failed to request the secret from a manager")]
    Unreachable(#[from] io::Error),
    /// The manager withheld the secret.
    #[error(transparent)]
    Withheld(#[from] AccessError),
}

impl TransportHandle {
    /// Asks a linked manager for a secret or credentials that a task of this node needs.
    pub async fn secret(
        &self,
        manager: NodeId,
        task: TaskId,
        what: SecretKind,
    ) -> Result<Zeroizing<Vec<u8>>, SecretError> {
        let mut stream = self.open(manager, protocols::SECRET).await?;
        let exchange = async {
            wire::write(&mut stream, &SecretRequest { task, what }).await?;
            wire::read_at_most::<SecretResponse>(FRAME_BYTES_MAX, &mut stream).await
        };
        let response = timeout(HELLO_TIMEOUT * 2, exchange)
            .await
            .map_err(io::Error::from)??;

        match response {
            SecretResponse::Secret(bytes) => Ok(Zeroizing::new(bytes)),
            SecretResponse::NotYet(reason) => Err(AccessError::NotYet(reason).into()),
            SecretResponse::Refused(reason) => Err(AccessError::Refused(reason).into()),
        }
    }
}

/// Serves a member that wants a secret.
pub(super) async fn serve(
    shared: &SharedState,
    from: NodeId,
    events: &mpsc::Sender<TransportEvent>,
    limit: &FairSemaphore<NodeId>,
    stream: &mut PeerStream,
) -> io::Result<()> {
    let SecretRequest { task, what } = timeout(HELLO_TIMEOUT, wire::read(stream)).await??;

    // Held until the response is sent, which bounds the number of decrypted secrets in memory.
    let permit = timeout(HELLO_TIMEOUT, limit.acquire(from)).await;
    let decision = if !is_manager(shared) {
        Err(not_yet("the contacted node is not a manager"))
    } else if permit.is_err() {
        Err(not_yet(
            "the manager is serving too many secret requests; try again",
        ))
    } else {
        request_decision(events, HELLO_TIMEOUT, |reply| TransportEvent::Secret {
            from,
            task,
            what,
            reply,
        })
        .await
        .unwrap_or_else(|| Err(not_yet("the manager did not decide in time")))
    };

    let response = match decision {
        Ok(mut bytes) => SecretResponse::Secret(std::mem::take(&mut *bytes)),
        Err(AccessError::NotYet(reason)) => SecretResponse::NotYet(reason),
        Err(AccessError::Refused(reason)) => SecretResponse::Refused(reason),
    };
    let written = timeout(HELLO_TIMEOUT, wire::write(stream, &response)).await;

    // Erase the secret from memory, even if writing failed.
    if let SecretResponse::Secret(bytes) = response {
        drop(Zeroizing::new(bytes));
    }
    written?
}

fn not_yet(reason: &str) -> AccessError {
    AccessError::NotYet(reason.to_owned())
}

fn is_manager(shared: &SharedState) -> bool {
    let admission = shared.admission();
    admission
        .credentials()
        .is_some_and(|(membership, _)| membership.role() == Role::Manager)
}
