//! Joins a cluster: new nodes with a token or the cluster secret, and members whose certificate has expired.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use shoal_identity::{Membership, NodeKey};
use shoal_protocol::ClusterId;
use shoal_protocol::credentials::token::JoinToken;
use shoal_protocol::spec::Availability;
use tokio::sync::{mpsc, oneshot};

use super::bootstrap::{Found, Peer, Search};
use super::{InitialState, StoredState, departure, failed, wall_clock};
use crate::config::credentials::{self, CredentialError};
use crate::runtime::Daemon;
use crate::runtime::command::{MembershipError, Reply};
use crate::runtime::member::EVENTS_MAX;
use crate::runtime::readiness::NotReadyReason;
use crate::transport::{
    self, JoinError, JoinRefusal, JoinReply, TransportConfig, TransportEvent, TransportHandle,
};

/// Delay between two attempts to join with `--join`.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// An attempt to join that is in progress.
pub(in crate::runtime) struct PendingJoin {
    result: oneshot::Receiver<JoinResult>,
    reply: Option<Reply>,
}

/// The parameters of an attempt to join.
#[derive(Clone)]
struct Attempt {
    /// Reused for all attempts: an earlier attempt may have been admitted even though its response came too late.
    key: NodeKey,
    seeds: Vec<String>,
    credential: Credential,
    /// Whether the node accepts tasks. Has no effect on a node that is already a member.
    availability: Availability,
    /// The stored membership whose certificate has expired; `None` for a new node.
    stored: Option<Arc<StoredState>>,
    /// True to retry until the node has joined.
    retries: bool,
}

/// The credential with which a node is admitted.
#[derive(Clone)]
enum Credential {
    Token(JoinToken),
    /// The cluster secret, with which the node searches for a manager that gives it a token.
    Secret(Peer),
    /// The token that the manager at this address has given for the cluster secret.
    Invitation(Peer, SocketAddr, JoinToken),
}

/// The outcome of a successful attempt.
enum Entry {
    Admitted(
        TransportHandle,
        mpsc::Receiver<TransportEvent>,
        Box<JoinReply>,
    ),
    /// The search of this peer has finished.
    Searched(Peer, Found),
}

/// The result of an attempt to join.
pub(in crate::runtime) struct JoinResult {
    attempt: Attempt,
    outcome: Result<Entry, Failure>,
    reply: Option<Reply>,
}

/// The reason why an attempt to join failed.
struct Failure {
    /// The error with all its causes.
    reason: String,
    /// True if the cluster has removed this node's identity.
    is_banned: bool,
    /// True if a retry with the same token cannot succeed.
    is_final: bool,
}

impl Attempt {
    async fn run(
        &self,
        config: TransportConfig,
        reason: &NotReadyReason,
    ) -> Result<Entry, Failure> {
        let (events, mut receiver) = mpsc::channel(EVENTS_MAX);
        let transport = transport::spawn(config, events)
            .await
            .map_err(|error| Failure::new(&error))?;

        let (seeds, token) = match &self.credential {
            Credential::Token(token) => (self.seeds.clone(), token),
            Credential::Invitation(_, manager, token) => (vec![manager.to_string()], token),
            Credential::Secret(peer) => {
                let search = Search {
                    peer,
                    seeds: &self.seeds,
                    transport: &transport,
                    reason,
                };
                let found = search.run(self.key.node_id(), &mut receiver).await;
                // The next step starts the transport again, with the address that the node then advertises.
                transport.shutdown().await;
                return Ok(Entry::Searched(peer.clone(), found));
            }
        };

        match transport.join(&seeds, token, self.availability).await {
            Ok(joined) => Ok(Entry::Admitted(transport, receiver, Box::new(joined))),
            Err(error) => {
                transport.shutdown().await;
                Err(Failure::new(&error))
            }
        }
    }
}

impl Failure {
    fn new(error: &(dyn std::error::Error + 'static)) -> Self {
        let join_error = error.downcast_ref::<JoinError>();
        let is_banned = matches!(
            join_error,
            Some(JoinError::Refused {
                reason: JoinRefusal::Banned,
                ..
            })
        );
        let is_final = join_error.is_some_and(JoinError::is_final);

        Self {
            reason: with_causes(error),
            is_banned,
            is_final,
        }
    }
}

/// Waits for the result of the attempt in progress.
pub(in crate::runtime) async fn wait_for_join(pending: &mut Option<PendingJoin>) -> JoinResult {
    let Some(attempt) = pending else {
        return std::future::pending().await;
    };

    match (&mut attempt.result).await {
        Ok(mut joined) => {
            joined.reply = attempt.reply.take();
            *pending = None;
            joined
        }
        // The attempt's task ended without a result, as after a panic.
        Err(_) => {
            *pending = None;
            std::future::pending().await
        }
    }
}

impl Daemon {
    /// Starts to join for a user who waits for the result.
    pub(in crate::runtime) fn join_for_client(
        &mut self,
        request: shoal_api::JoinOptions,
        reply: Reply,
    ) -> Result<(), (Reply, MembershipError)> {
        if let Err(error) = self.ensure_no_membership() {
            return Err((reply, error));
        }

        let shoal_api::JoinOptions {
            seeds,
            token,
            availability,
            addresses,
        } = request;
        if let Err(error) = self.choose_addresses(addresses) {
            return Err((reply, error));
        }
        let token = match token.parse::<JoinToken>() {
            Ok(token) => token,
            Err(error) => return Err((reply, MembershipError::Invalid(error.to_string()))),
        };

        let attempt = Attempt {
            key: NodeKey::generate(),
            seeds,
            credential: Credential::Token(token),
            availability,
            stored: None,
            retries: false,
        };
        self.spawn_join(attempt, Some(reply), Duration::ZERO);
        Ok(())
    }

    /// Starts to join for the flag `--join`, and retries until that succeeds. With `stored`, the node returns as the
    /// same member.
    pub(in crate::runtime) fn join(&mut self, token: JoinToken, stored: Option<StoredState>) {
        let key = match &stored {
            Some(stored) => stored.key.clone(),
            None => NodeKey::generate(),
        };

        let attempt = Attempt {
            key,
            seeds: self.config.join.clone(),
            credential: Credential::Token(token),
            availability: Availability::Active,
            stored: stored.map(Arc::new),
            retries: true,
        };
        self.spawn_join(attempt, None, Duration::ZERO);
    }

    /// Starts to look for the cluster whose secret is in a file, and joins or creates it. A node that has left that
    /// cluster does not rejoin it.
    pub(in crate::runtime) fn join_as_peer(
        &mut self,
        secret_file: PathBuf,
    ) -> Result<(), CredentialError> {
        let secret = credentials::secret(&secret_file)?;
        if departure::prevents_joining(&self.config, &secret) {
            return Ok(());
        }

        let peer = Peer {
            secret_file,
            expected: self.config.bootstrap_expect,
            last_manager: None,
        };
        let attempt = Attempt {
            key: NodeKey::generate(),
            seeds: self.config.join.clone(),
            credential: Credential::Secret(peer),
            availability: Availability::Active,
            stored: None,
            retries: true,
        };

        self.pending_start
            .missing()
            .set(Some("looking for its seeds".to_owned()));
        self.spawn_join(attempt, None, Duration::ZERO);
        Ok(())
    }

    fn spawn_join(&mut self, attempt: Attempt, reply: Option<Reply>, delay: Duration) {
        let (listen, advertise) = match attempt.credential {
            Credential::Token(_) | Credential::Invitation(..) => {
                (self.addresses.listen, self.addresses.advertised)
            }
            // Unless one is configured, the address to advertise follows from the search.
            Credential::Secret(_) => {
                let listen = self.config.listen_addr;
                (listen, self.config.advertised(None).unwrap_or(listen))
            }
        };
        let config = TransportConfig {
            key: attempt.key.clone(),
            listen,
            advertise,
            membership: None,
            clock: wall_clock,
        };

        let (sender, result) = oneshot::channel();
        let reason = self.pending_start.missing();
        self.links.runtime().spawn(async move {
            tokio::time::sleep(delay).await;
            let outcome = attempt.run(config, &reason).await;
            // The daemon may have exited meanwhile.
            let _ = sender.send(JoinResult {
                attempt,
                outcome,
                reply: None,
            });
        });
        self.pending_join = Some(PendingJoin { result, reply });
    }

    /// Handles the result of an attempt to join.
    pub(in crate::runtime) async fn handle_join_result(&mut self, joined: JoinResult) {
        let JoinResult {
            attempt,
            outcome,
            reply,
        } = joined;
        let is_peer = !matches!(attempt.credential, Credential::Token(_));

        let result = match outcome {
            Ok(Entry::Searched(peer, found)) => self.finish_search(attempt, peer, found).await,
            Ok(Entry::Admitted(transport, events, response)) => {
                self.start_admitted(attempt, *response, (transport, events))
                    .await
            }
            Err(failure) => self.handle_failure(attempt, failure).await,
        };

        if is_peer {
            self.show_progress_of_peer(&result);
        }
        // Without a waiting user, only a final failure is logged here. One that is retried already had a warning.
        if let Some(reply) = reply {
            let _ = reply.send(result);
        } else if self.pending_join.is_none()
            && let Err(error) = result
        {
            tracing::error!(%error, "failed to become a member");
        }
    }

    /// Joins the cluster that a peer has found, or creates one.
    async fn finish_search(
        &mut self,
        attempt: Attempt,
        mut peer: Peer,
        found: Found,
    ) -> Result<(), MembershipError> {
        match found {
            Found::Nothing { seed, secret } => {
                self.choose_addresses_towards(seed.ip())?;
                self.init(shoal_api::InitOptions::default(), Some(secret))
                    .await
            }
            Found::Cluster { manager, token } => {
                self.choose_addresses_towards(manager.ip())?;
                peer.last_manager = Some(manager);
                let attempt = Attempt {
                    credential: Credential::Invitation(peer, manager, token),
                    ..attempt
                };
                self.spawn_join(attempt, None, Duration::ZERO);
                Ok(())
            }
        }
    }

    async fn start_admitted(
        &mut self,
        attempt: Attempt,
        response: JoinReply,
        transport: (TransportHandle, mpsc::Receiver<TransportEvent>),
    ) -> Result<(), MembershipError> {
        let start = initial_state(
            attempt.key,
            response,
            attempt.stored,
            attempt.seeds,
            transport,
        )?;
        self.start_member(start, true).await.map_err(failed)
    }

    /// Resumes the stored membership, retries, or gives up.
    async fn handle_failure(
        &mut self,
        mut attempt: Attempt,
        failure: Failure,
    ) -> Result<(), MembershipError> {
        tracing::warn!(reason = %failure.reason, "failed to join");

        // Resume without the token: managers admit a node that they still list. Also, the certificate may only have
        // seemed expired because of a wrong clock.
        let resumable = attempt
            .stored
            .take_if(|stored| failure.is_final || stored.needs_token().is_ok_and(|needed| !needed));
        if let Some(stored) = resumable.and_then(Arc::into_inner) {
            tracing::debug!("resuming the stored membership without the token");
            return self.resume(stored).await.map_err(failed);
        }
        if !attempt.retries {
            return Err(MembershipError::Invalid(failure.reason));
        }

        // An earlier attempt was admitted without this node knowing it, and then removed. So the node needs a new
        // identity.
        if failure.is_banned && attempt.stored.is_none() {
            tracing::debug!(
                "the cluster has removed this node's identity; retrying with a new one"
            );
            attempt.key = NodeKey::generate();
        }

        let mut reason = failure.reason;
        attempt.credential = match attempt.credential {
            // The operator may have corrected the token's file.
            Credential::Token(token) => {
                Credential::Token(credentials::token(&self.config).unwrap_or(token))
            }
            Credential::Secret(peer) => Credential::Secret(peer),
            // The manager or its token may be gone by now, so the peer searches again.
            Credential::Invitation(peer, manager, _) => {
                reason = format!(
                    "the existing cluster at {manager} has not admitted it: {reason}; if that cluster has lost its \
                     quorum for good, run 'shoal recover' there"
                );
                Credential::Secret(peer)
            }
        };

        self.spawn_join(attempt, None, RETRY_DELAY);
        Err(MembershipError::Invalid(reason))
    }

    /// Updates the reason that the API gives while a peer is not in a cluster.
    fn show_progress_of_peer(&self, result: &Result<(), MembershipError>) {
        let reason = self.pending_start.missing();
        // An attempt is pending if the search has found a cluster and the join follows, or if a failure is retried.
        match result {
            Ok(()) if self.pending_join.is_some() => {}
            Ok(()) => reason.set(None),
            Err(error) if self.pending_join.is_some() => {
                reason.set(Some(format!("failed to join: {error}")))
            }
            Err(error) => reason.set(Some(format!("{error}; fix that, and restart shoald"))),
        }
    }
}

/// Returns the initial state of an admitted node. A returning member keeps all its stored state.
fn initial_state(
    key: NodeKey,
    response: JoinReply,
    stored: Option<Arc<StoredState>>,
    seeds: Vec<String>,
    transport: (TransportHandle, mpsc::Receiver<TransportEvent>),
) -> Result<InitialState, MembershipError> {
    let addresses = response
        .peers
        .into_iter()
        .map(|(node, address)| (node, BTreeSet::from([address])))
        .collect();
    let mut start = InitialState {
        key,
        membership: response.membership,
        records: Vec::new(),
        leases: None,
        catalog: None,
        left_behind: None,
        restarted: false,
        addresses,
        transport: Some(transport),
        seeds,
    };
    let Some(stored) = stored else {
        return Ok(start);
    };

    if cluster_of(&start.membership)? != cluster_of(&stored.membership)? {
        let text = "the token is for a different cluster than the one this node is in; move its data directory away";
        return Err(MembershipError::Invalid(text.to_owned()));
    }

    // The node may have granted leases that have not expired yet, as after any restart.
    start.restarted = true;
    start.records = stored.records.clone();
    start.leases = stored.leases.clone();
    start.catalog = stored.catalog.clone();
    start.left_behind = stored.left_behind.clone();
    for (node, addresses) in &stored.addresses {
        start.addresses.entry(*node).or_default().extend(addresses);
    }
    Ok(start)
}

fn cluster_of(membership: &Membership) -> Result<ClusterId, MembershipError> {
    membership
        .cluster()
        .map_err(|error| MembershipError::Invalid(error.to_string()))
}

/// Returns an error's message, followed by those of its causes.
fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |error| error.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use shoal_control::core::bootstrap;
    use shoal_identity::create_cluster;
    use shoal_protocol::{NodeId, WallTime};

    use super::*;

    const OTHER: NodeId = NodeId(9);

    fn address(port: u16) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, port).into()
    }

    /// Returns the stored state of a worker whose certificate was issued at `made`.
    fn stored(key: &NodeKey, made: WallTime) -> StoredState {
        let (membership, cluster) = create_cluster(key, &Default::default(), made).unwrap();
        let (records, leases) =
            bootstrap::first_records(key.node_id(), Availability::Active, cluster, made).unwrap();
        let addresses = [(OTHER, BTreeSet::from([address(1)]))].into();
        let membership = Membership {
            manager_key: None,
            ..membership
        };
        StoredState {
            key: key.clone(),
            membership,
            records,
            leases: Some(leases),
            catalog: None,
            left_behind: None,
            addresses,
        }
    }

    #[tokio::test]
    async fn a_rejoining_member_keeps_its_stored_state() {
        let key = NodeKey::generate();
        let listen = address(0);
        let (events, _) = mpsc::channel(1);
        let config = TransportConfig {
            key: key.clone(),
            listen,
            advertise: listen,
            membership: None,
            clock: wall_clock,
        };
        let handle = transport::spawn(config, events).await.unwrap();
        let stored = Arc::new(stored(&key, WallTime(0)));
        let begin = |membership: &Membership| {
            let answer = JoinReply {
                membership: membership.clone(),
                peers: vec![(OTHER, address(2))],
            };
            initial_state(
                key.clone(),
                answer,
                Some(stored.clone()),
                Vec::new(),
                (handle.clone(), mpsc::channel(1).1),
            )
        };
        let start = begin(&stored.membership).unwrap();
        assert_eq!(
            (start.records, start.leases),
            (stored.records.clone(), stored.leases.clone())
        );
        assert!(start.restarted, "it may have granted leases that still run");
        assert_eq!(
            start.addresses[&OTHER],
            BTreeSet::from([address(1), address(2)])
        );
        let (foreign, _) = create_cluster(&key, &Default::default(), WallTime(0)).unwrap();
        assert!(
            matches!(begin(&foreign), Err(MembershipError::Invalid(_))),
            "nothing of it goes to another cluster"
        );
    }

    #[test]
    fn only_a_worker_with_an_expired_certificate_needs_a_token() {
        let key = NodeKey::generate();
        assert!(stored(&key, WallTime(0)).needs_token().unwrap());
        assert!(!stored(&key, wall_clock()).needs_token().unwrap());
        let (manager, _) = create_cluster(&key, &Default::default(), WallTime(0)).unwrap();
        assert!(
            !StoredState {
                membership: manager,
                ..stored(&key, WallTime(0))
            }
            .needs_token()
            .unwrap()
        );
    }
}
