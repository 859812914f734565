//! The Paxos acceptor: a voter stores the proposals of the catalog lease's holder.

use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::peer::message::{Append, AppendError, Appended};
use tracing::debug;

use crate::core::outbox::{AfterPersist, Outbox};
use crate::core::replication::replica::Replica;
use crate::core::replication::sync_sessions::SyncSessions;
use crate::lease::Leases;

/// Stores a proposal from the node `from`, which has `role` and may be this node. Returns the reply if the proposal is
/// refused. Otherwise the reply is sent once the proposal is on disk.
pub(crate) fn append(
    from: NodeId,
    role: Role,
    append: Append,
    leases: &Leases,
    replica: &mut Replica,
    sessions: &mut SyncSessions,
    outbox: &mut Outbox,
) -> Option<Appended> {
    let Append { voters, proposal } = append;
    let ballot = proposal.ballot;

    let may_store =
        role == Role::Manager && leases.may_append(voters, LeaseId::CATALOG, ballot.epoch);
    let stored = if may_store {
        replica.append(proposal, outbox)
    } else {
        Err(AppendError::Fenced)
    };

    match stored {
        Ok(space) => {
            let reply = AfterPersist::Append {
                to: from,
                voters,
                ballot,
            };
            outbox.persist_now(reply, space);
            None
        }
        Err(error) => {
            debug!(%from, epoch = ballot.epoch, ?error, "refusing a proposal");
            // The proposer has the decided writes that this voter lacks.
            if error == AppendError::Behind {
                sessions.request(from);
            }
            Some(Appended {
                voters,
                ballot,
                result: Err(error),
            })
        }
    }
}
