//! Joins a cluster: new nodes with a token or the cluster secret, and members whose certificate has expired.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_identity::{Membership, NodeKey, PeerSecret};
use shoal_protocol::spec::Availability;
use shoal_protocol::token::{InvalidToken, JoinToken};
use tokio::sync::{mpsc, oneshot};

use super::founding::{Found, Peer, Search};
use super::{InitialState, StoredState, wall_clock};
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
    /// Kept for all attempts: an earlier attempt may have been admitted though its response came too late.
    key: NodeKey,
    seeds: Vec<String>,
    credential: Credential,
    /// Tells if the node takes tasks. Has no effect on a node that is already a member.
    availability: Availability,
    /// The stored membership whose certificate has expired; `None` for a new node.
    stored: Option<Arc<StoredState>>,
    /// True to retry until the node has joined.
    retries: bool,
}

/// What admits a node.
#[derive(Clone)]
enum Credential {
    Token(JoinToken),
    /// The cluster secret, for which a manager gives the node a token.
    Secret(Peer),
}

/// How an attempt has succeeded.
enum Entry {
    Admitted(
        TransportHandle,
        mpsc::Receiver<TransportEvent>,
        Box<JoinReply>,
    ),
    /// There is no cluster yet, and this node founds it with this secret.
    Founds(PeerSecret),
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
        &mut self,
        config: TransportConfig,
        reason: &NotReadyReason,
    ) -> Result<Entry, Failure> {
        let (events, mut receiver) = mpsc::channel(EVENTS_MAX);
        let transport = transport::spawn(config, events)
            .await
            .map_err(|error| Failure::new(&error))?;

        let (seeds, token) = match &mut self.credential {
            Credential::Token(token) => (self.seeds.clone(), token.clone()),
            Credential::Secret(peer) => {
                let search = Search {
                    peer,
                    seeds: &self.seeds,
                    transport: &transport,
                    reason,
                };
                let Found::Cluster(address, token) =
                    search.run(self.key.node_id(), &mut receiver).await
                else {
                    transport.shutdown().await;
                    return Ok(Entry::Founds(peer.secret.clone()));
                };
                // A node that has seen a cluster never founds another.
                peer.expected = None;
                (vec![address.to_string()], token)
            }
        };

        match transport.join(&seeds, &token, self.availability).await {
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
        let refused = error.downcast_ref::<JoinError>();
        let is_banned = matches!(
            refused,
            Some(JoinError::Refused {
                reason: JoinRefusal::Banned,
                ..
            })
        );
        let is_final = error
            .downcast_ref::<JoinError>()
            .is_some_and(JoinError::is_final);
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
        match token.parse::<JoinToken>() {
            Ok(token) => {
                let key = NodeKey::generate();
                let attempt = Attempt {
                    key,
                    seeds,
                    credential: Credential::Token(token),
                    availability,
                    stored: None,
                    retries: false,
                };
                self.spawn_join(attempt, Some(reply), Duration::ZERO);
                Ok(())
            }
            Err(error) => Err((reply, MembershipError::Invalid(error.to_string()))),
        }
    }

    /// Starts to join for the flag `--join`, and retries until that succeeds. With `stored`, the node returns as the
    /// same member.
    pub(in crate::runtime) fn join(
        &mut self,
        token: &str,
        stored: Option<StoredState>,
    ) -> Result<(), InvalidToken> {
        let seeds = self.config.join.clone();
        let token = token.parse()?;
        let key = stored
            .as_ref()
            .map_or_else(NodeKey::generate, |stored| stored.key.clone());
        let availability = Availability::Active;
        let stored = stored.map(Arc::new);
        self.spawn_join(
            Attempt {
                key,
                seeds,
                credential: Credential::Token(token),
                availability,
                stored,
                retries: true,
            },
            None,
            Duration::ZERO,
        );
        Ok(())
    }

    /// Starts to look for the cluster that has this secret, and joins or founds it.
    pub(in crate::runtime) fn join_as_peer(&mut self, secret: PeerSecret) {
        let expected = self.config.bootstrap_expect;
        let attempt = Attempt {
            key: NodeKey::generate(),
            seeds: self.config.join.clone(),
            credential: Credential::Secret(Peer { secret, expected }),
            availability: Availability::Active,
            stored: None,
            retries: true,
        };
        self.pending_start
            .missing()
            .set(Some("looking for its seeds".to_owned()));
        self.spawn_join(attempt, None, Duration::ZERO);
    }

    fn spawn_join(&mut self, mut attempt: Attempt, reply: Option<Reply>, delay: Duration) {
        let (sender, result) = oneshot::channel();
        let config = TransportConfig {
            key: attempt.key.clone(),
            listen: self.addresses.listen,
            advertise: self.addresses.advertised,
            membership: None,
            clock: wall_clock,
        };
        let reason = self.pending_start.missing();
        self.links.runtime().spawn(async move {
            tokio::time::sleep(delay).await;
            let outcome = attempt.run(config, &reason).await;
            // The daemon may have ended meanwhile.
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
            mut attempt,
            outcome,
            reply,
        } = joined;
        if matches!(attempt.credential, Credential::Secret(_)) {
            let failure = outcome
                .as_ref()
                .err()
                .map(|failure| format!("failed to join: {}", failure.reason));
            self.pending_start.missing().set(failure);
        }
        let result = match outcome {
            Ok(Entry::Founds(secret)) => {
                self.init(shoal_api::InitOptions::default(), Some(secret))
                    .await
            }
            Ok(Entry::Admitted(handle, receiver, answer)) => {
                let Attempt {
                    key, seeds, stored, ..
                } = attempt;
                match initial_state(key, *answer, stored, seeds, (handle, receiver)) {
                    Ok(start) => self
                        .start_member(start, true)
                        .await
                        .map_err(|error| MembershipError::Failed(format!("{error:#}"))),
                    Err(error) => Err(error),
                }
            }
            Err(Failure {
                reason,
                is_banned,
                is_final,
            }) => {
                tracing::warn!(%reason, "failed to join");
                // Resume without the token: managers admit a node that they still list. Also, the certificate may only
                // have seemed expired because of a wrong clock.
                let can_resume = |stored: &mut Arc<StoredState>| {
                    is_final || stored.needs_token().is_ok_and(|needed| !needed)
                };
                if let Some(stored) = attempt.stored.take_if(can_resume).and_then(Arc::into_inner) {
                    let resumed = self.resume(stored).await;
                    return log_failure(
                        resumed.map_err(|error| MembershipError::Failed(format!("{error:#}"))),
                    );
                }
                if attempt.retries {
                    // An earlier attempt was admitted without this node knowing it, and then removed. So the node needs
                    // a new identity.
                    let needs_new_key = is_banned && attempt.stored.is_none();
                    let key = if needs_new_key {
                        NodeKey::generate()
                    } else {
                        attempt.key
                    };
                    self.spawn_join(Attempt { key, ..attempt }, None, RETRY_DELAY);
                }
                Err(MembershipError::Invalid(reason))
            }
        };
        if let Some(reply) = reply {
            let _ = reply.send(result);
        } else if self.pending_join.is_none() {
            log_failure(result);
        }
    }
}

fn log_failure(result: Result<(), MembershipError>) {
    if let Err(error) = result {
        tracing::error!(%error, "failed to become a member");
    }
}

/// Returns the initial state of an admitted node. A returning member keeps all its stored state.
fn initial_state(
    key: NodeKey,
    answer: JoinReply,
    stored: Option<Arc<StoredState>>,
    seeds: Vec<String>,
    transport: (TransportHandle, mpsc::Receiver<TransportEvent>),
) -> Result<InitialState, MembershipError> {
    let named = answer
        .peers
        .into_iter()
        .map(|(node, address)| (node, BTreeSet::from([address])));
    let membership = answer.membership;
    let mut start = InitialState {
        key,
        membership,
        records: Vec::new(),
        leases: None,
        catalog: None,
        left_behind: None,
        restarted: false,
        addresses: named.collect(),
        transport: Some(transport),
        seeds,
    };
    if let Some(stored) = stored {
        let cluster = |membership: &Membership| {
            membership
                .cluster()
                .map_err(|error| MembershipError::Invalid(error.to_string()))
        };
        if cluster(&start.membership)? != cluster(&stored.membership)? {
            let text = "the token is for another cluster than the one that this node is in: move its data directory away";
            return Err(MembershipError::Invalid(text.to_owned()));
        }
        (start.records, start.restarted) = (stored.records.clone(), true);
        (start.leases, start.catalog) = (stored.leases.clone(), stored.catalog.clone());
        start.left_behind = stored.left_behind.clone();
        for (node, addresses) in &stored.addresses {
            start.addresses.entry(*node).or_default().extend(addresses);
        }
    }
    Ok(start)
}

/// Returns an error's text, followed by those of its causes.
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
