//! `/shoal/secret/2`: gives a node the secrets and registry credentials for its own tasks, which only managers can
//! open.
//!
//! There is one request and one answer on a stream of an admitted link, so the identity of the asking node is proved.
//! The transport's owner decides what may be handed out.

use std::io;

use serde::{Deserialize, Serialize};
use shoal_control::core::Withheld;
use shoal_network::room::Room;
use shoal_protocol::codec::FRAME_BYTES_MAX;
use shoal_protocol::token::Role;
use shoal_protocol::{NodeId, ObjectId, TaskId};
use tokio::sync::mpsc;
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::protocols;
use super::state::Shared;
use super::stream::PeerStream;
use super::wire::{self, HELLO_TIMEOUT, SecretAnswer, SecretAsk};
use super::{TransportEvent, TransportHandle, decide};

/// Identifies data that only managers can decrypt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hidden {
    /// The data of a user's secret.
    Secret(ObjectId),
    /// The registry credentials of the task's service. The answer is empty if it has none.
    Credentials,
}

/// A manager did not hand out a secret.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The manager cannot be reached, or its version does not hand out secrets.
    #[error("failed to ask the manager")]
    Unreachable(#[from] io::Error),
    /// The manager withheld the secret.
    #[error(transparent)]
    Withheld(#[from] Withheld),
}

impl TransportHandle {
    /// Asks a linked manager for a secret or credentials that a task of this node needs.
    pub async fn secret(&self, manager: NodeId, task: TaskId, what: Hidden) -> Result<Zeroizing<Vec<u8>>, SecretError> {
        let mut stream = self.open(manager, protocols::SECRET).await?;
        let exchange = async {
            wire::write(&mut stream, &SecretAsk { task, what }).await?;
            wire::read_at_most::<SecretAnswer>(FRAME_BYTES_MAX, &mut stream).await
        };
        match timeout(HELLO_TIMEOUT * 2, exchange).await.map_err(io::Error::from)?? {
            SecretAnswer::Secret(bytes) => Ok(Zeroizing::new(bytes)),
            SecretAnswer::NotYet(reason) => Err(Withheld::NotYet(reason).into()),
            SecretAnswer::Refused(reason) => Err(Withheld::Refused(reason).into()),
        }
    }
}

/// Serves a member that wants a secret.
pub(super) async fn serve(
    shared: &Shared,
    from: NodeId,
    events: &mpsc::Sender<TransportEvent>,
    room: &Room<NodeId>,
    stream: &mut PeerStream,
) -> io::Result<()> {
    let SecretAsk { task, what } = timeout(HELLO_TIMEOUT, wire::read(stream)).await??;
    let not_yet = |reason: &str| Err(Withheld::NotYet(reason.to_owned()));
    // Held until the answer is sent, which bounds the number of opened secrets in memory.
    let place = timeout(HELLO_TIMEOUT, room.acquire(from)).await;
    let decision = match place {
        _ if !is_manager(shared) => not_yet("the asked node is no manager"),
        Ok(_) => {
            match decide(events, HELLO_TIMEOUT, |reply| TransportEvent::Secret { from, task, what, reply }).await {
                Some(decision) => decision,
                None => not_yet("the manager did not decide in time"),
            }
        }
        Err(_) => not_yet("the manager is serving too many secret requests; try again"),
    };
    let answer = match decision {
        Ok(mut bytes) => SecretAnswer::Secret(std::mem::take(&mut *bytes)),
        Err(Withheld::NotYet(reason)) => SecretAnswer::NotYet(reason),
        Err(Withheld::Refused(reason)) => SecretAnswer::Refused(reason),
    };
    let written = timeout(HELLO_TIMEOUT, wire::write(stream, &answer)).await;
    if let SecretAnswer::Secret(bytes) = answer {
        drop(Zeroizing::new(bytes));
    }
    written?
}

fn is_manager(shared: &Shared) -> bool {
    let admission = shared.admission();
    admission.credentials().is_some_and(|(membership, _)| membership.role() == Role::Manager)
}
