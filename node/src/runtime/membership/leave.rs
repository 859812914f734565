//! Leaves a cluster: drains the node, stops its containers, then deletes the cluster's data. This may take minutes, and
//! the API is served meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_containers::driver::secrets;
use shoal_protocol::credentials::token::Role;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::departure;
use crate::runtime::command::{LoopHandle, MembershipError, Reply};
use crate::runtime::member::Member;
use crate::runtime::{Daemon, FLUSH_TIMEOUT, shells};

/// Time that a leaving node waits for its tasks to move. It is shorter than the timeout of the API's clients.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Upper bound on the time to stop all containers, including one that is still being created.
pub(in crate::runtime) const CLEANUP_TIMEOUT: Duration = Duration::from_mins(8);

/// Time for a demotion that another manager has just acknowledged to arrive here.
const DEMOTION_ARRIVAL: Duration = Duration::from_secs(2);
/// Timeout for a demoted manager to step down, and the interval at which that is checked.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(30);
const DEMOTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits while this node is a manager that is about to step down, so that `leave` may follow `node demote` at once.
pub(in crate::runtime) async fn wait_for_demotion(event_loop: &LoopHandle) {
    let started = Instant::now();
    loop {
        let limit = event_loop.read_member(|member| Ok(demotion_timeout(member)));
        if started.elapsed() >= limit.await.unwrap_or_default() {
            return;
        }
        sleep(DEMOTION_POLL_INTERVAL).await;
    }
}

/// Returns how long to wait for this node to step down: not at all if it is a worker or the only node.
fn demotion_timeout(member: &Member) -> Duration {
    let store = member.control.store();
    if member.membership.role() == Role::Worker || store.listed().count() == 1 {
        return Duration::ZERO;
    }

    // If the node's record already says worker, only the new certificate is missing. Otherwise there may be no demotion
    // at all, so the wait is short.
    match store.node_spec(member.control.me()).map(|spec| spec.role) {
        Some(Role::Worker) => DEMOTION_TIMEOUT,
        Some(Role::Manager) | None => DEMOTION_ARRIVAL,
    }
}

/// The progress of leaving a cluster.
#[derive(Default)]
pub(in crate::runtime) enum LeavePhase {
    /// The node is not leaving.
    #[default]
    Idle,
    /// A user has asked the node to leave. It stays a member while its tasks move to other nodes.
    Draining { reply: Reply },
    /// The member has stopped, and its containers are being removed. A node that was removed from its cluster starts
    /// here, without a user to reply to.
    StoppingContainers {
        cleanup: JoinHandle<()>,
        reply: Option<Reply>,
    },
}

impl LeavePhase {
    pub(in crate::runtime) fn is_stopping_containers(&self) -> bool {
        matches!(self, Self::StoppingContainers { .. })
    }

    /// Waits until the containers have stopped. Never completes in another phase. Cancel safe.
    pub(in crate::runtime) async fn containers_stopped(&mut self) {
        match self {
            // An error is a panic, which was logged. The cluster's data has to be deleted anyway.
            Self::StoppingContainers { cleanup, .. } => drop(cleanup.await),
            Self::Idle | Self::Draining { .. } => std::future::pending().await,
        }
    }

    /// Resets the phase, and returns the reply channel of the waiting user, if there is one.
    fn take_reply(&mut self) -> Option<Reply> {
        match std::mem::take(self) {
            Self::Idle => None,
            Self::Draining { reply } => Some(reply),
            Self::StoppingContainers { reply, .. } => reply,
        }
    }
}

impl Daemon {
    /// Fails unless this node may begin a membership.
    pub(super) fn ensure_no_membership(&self) -> Result<(), MembershipError> {
        if self.leave.is_stopping_containers() {
            let text = "this node has just left a cluster, and its containers are still stopping; try again shortly";
            return Err(MembershipError::Failed(text.to_owned()));
        }

        let is_member =
            self.member.is_some() || self.pending_join.is_some() || self.locked.is_locked();
        if is_member {
            Err(MembershipError::Member)
        } else {
            Ok(())
        }
    }

    /// Starts to leave the cluster at a user's request. The node is drained first.
    pub(in crate::runtime) async fn start_leave(&mut self, force: bool, reply: Reply) {
        if !matches!(self.leave, LeavePhase::Idle) {
            let text = "this node is already leaving its cluster";
            let _ = reply.send(Err(MembershipError::Failed(text.to_owned())));
            return;
        }

        let result = match &mut self.member {
            None => self.leave_locked(force).await,
            Some(member) if member.membership.role() == Role::Manager && !force => {
                Err(MembershipError::Manager)
            }
            Some(member) => {
                member.start_drain(DRAIN_TIMEOUT);
                self.leave = LeavePhase::Draining { reply };
                return;
            }
        };
        let _ = reply.send(result);
    }

    /// Leaves the cluster if a user asked for it and the node is drained.
    pub(in crate::runtime) async fn leave_if_drained(&mut self) {
        let is_due = self
            .member
            .as_ref()
            .is_none_or(|member| member.drain_outcome().is_some());
        if !is_due || !matches!(self.leave, LeavePhase::Draining { .. }) {
            return;
        }

        let reply = self.leave.take_reply();
        if let Some(member) = &mut self.member {
            member.announce_leave(false);
            member.perform_actions().await;
            // The released leases have to be sent before the connections close.
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, member.run_until_cancelled()).await;
        }
        self.stop_member(reply);
    }

    /// Leaves the cluster after it has removed this node. A user who is waiting for a drain gets the reply immediately.
    pub(in crate::runtime) fn handle_removal(&mut self) {
        confirm(self.leave.take_reply());
        self.stop_member(None);
    }

    /// Ends the membership. All tasks are stopped and removed in the background.
    fn stop_member(&mut self, reply: Option<Reply>) {
        let Some(mut member) = self.member.take() else {
            confirm(reply);
            return;
        };

        // Empty route tables close the published ports.
        member.ingress.apply(BTreeMap::new(), BTreeMap::new());
        let cleanup = tokio::spawn(async move {
            // A container that is still being created would otherwise appear after the cleanup and be left behind.
            member.agent.finish().await;
            shells::stop_all(&member.shells.driver).await;
            if let Err(error) = member.shells.return_path.remove().await {
                tracing::warn!(%error, "failed to remove the routing for published ports");
            }
            secrets::clear(member.shells.node, &BTreeSet::new());
            member.close().await;
        });
        self.leave = LeavePhase::StoppingContainers { cleanup, reply };
    }

    /// Deletes the cluster's data from the disk, now that nothing of it runs.
    pub(in crate::runtime) async fn finish_leave(&mut self) {
        let reply = self.leave.take_reply();
        // Recorded first, so that a peer does not join again if the daemon dies right after the deletion.
        departure::record(&self.config);

        let Err(error) = self.delete_cluster_data().await else {
            confirm(reply);
            return;
        };
        tracing::error!(%error, "failed to remove the cluster's data from the disk");
        if let Some(reply) = reply {
            let text = format!(
                "this node has stopped its tasks, but failed to delete the cluster's data, so it rejoins at its next \
                 start: {error}; fix the disk, restart shoald and run 'shoal leave --force'"
            );
            let _ = reply.send(Err(MembershipError::Failed(text)));
        }
    }
}

/// Reports success to the waiting user, if there is one.
fn confirm(reply: Option<Reply>) {
    if let Some(reply) = reply {
        let _ = reply.send(Ok(()));
    }
}
