//! Leaves a cluster: drains the node, stops its containers, then deletes the cluster's data. This may take minutes, and
//! the API is served meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_containers::driver::files;
use shoal_protocol::token::Role;
use tokio::task::JoinHandle;

use crate::runtime::command::{MembershipError, Reply};
use crate::runtime::{Daemon, shells};

/// Time that a leaving node waits for its tasks to move. It is shorter than the timeout of the API's clients.
const QUIT_WAIT: Duration = Duration::from_secs(30);

/// Upper bound on the time to stop all containers, including one that is still being created.
pub(in crate::runtime) const PARTING_MAX: Duration = Duration::from_secs(8 * 60);

/// A membership whose containers are ending.
pub(in crate::runtime) struct Parting {
    containers: JoinHandle<()>,
    /// The user who waits for the end.
    reply: Option<Reply>,
}

/// Waits until the containers of a former membership have ended. Cancel safe.
pub(in crate::runtime) async fn ended(parting: &mut Option<Parting>) {
    match parting {
        // An error is a panic, which is logged; the rest has to be done all the same.
        Some(parting) => drop((&mut parting.containers).await),
        None => std::future::pending().await,
    }
}

impl Daemon {
    /// Fails unless this node may begin a membership.
    pub(in crate::runtime) fn may_begin(&self) -> Result<(), MembershipError> {
        if self.parting.is_some() {
            let text = "this node has just left a cluster, and its containers are ending: try again in a moment";
            return Err(MembershipError::Failed(text.to_owned()));
        }
        let is_member = self.member.is_some() || self.joining.is_some() || self.locked.is_locked();
        if is_member { Err(MembershipError::Member) } else { Ok(()) }
    }

    /// Starts to leave the cluster at a user's request. The node is drained first.
    pub(in crate::runtime) async fn begin_to_quit(&mut self, force: bool, reply: Reply) {
        let refusal = match &mut self.member {
            _ if self.quitting.is_some() || self.parting.is_some() => {
                Err(MembershipError::Failed("this node is leaving already".to_owned()))
            }
            None => self.leave_locked(force).await,
            Some(member) if member.membership.role() == Role::Manager && !force => Err(MembershipError::Manager),
            Some(member) => {
                member.depart(QUIT_WAIT);
                self.quitting = Some(reply);
                return;
            }
        };
        let _ = reply.send(refusal);
    }

    /// Leaves the cluster if a user asked for it and the node is drained.
    pub(in crate::runtime) async fn quit_if_due(&mut self) {
        let is_due = self.member.as_ref().is_none_or(|member| member.may_end().is_some());
        let Some(reply) = self.quitting.take_if(|_| is_due) else { return };
        if let Some(member) = &mut self.member {
            member.leave(false);
            member.perform().await;
            // The released leases have to be sent before the connections close.
            let _ = tokio::time::timeout(crate::runtime::FAREWELL, member.settle()).await;
        }
        self.part(Some(reply));
    }

    /// Ends the membership. All tasks are stopped and removed in the background.
    pub(in crate::runtime) fn part(&mut self, reply: Option<Reply>) {
        let Some(mut member) = self.member.take() else {
            reply.map(|reply| reply.send(Ok(())));
            return;
        };
        member.ingress.apply(BTreeMap::new(), BTreeMap::new());
        let containers = tokio::spawn(async move {
            member.agent.finish().await;
            shells::stop_all(&member.shells.driver).await;
            files::clear(member.shells.node, &BTreeSet::new());
            member.close().await;
        });
        self.parting = Some(Parting { containers, reply });
    }

    /// Deletes the cluster's data from the disk, now that nothing of it runs.
    pub(in crate::runtime) async fn parted(&mut self) {
        let Some(Parting { reply, .. }) = self.parting.take() else { return };
        if let Err(error) = self.forget().await {
            tracing::error!(%error, "failed to remove the cluster's data from the disk");
        }
        reply.map(|reply| reply.send(Ok(())));
    }
}
