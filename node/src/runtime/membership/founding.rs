//! Looks for the cluster of a peer among its seeds, and answers the other peers that do the same. It ends when it has
//! a join token, or when [`shoal_control::founding`] decides that this node founds the cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use shoal_control::founding::{Answer, Founding};
use shoal_identity::PeerSecret;
use shoal_protocol::NodeId;
use shoal_protocol::token::JoinToken;
use tokio::sync::mpsc;

use crate::runtime::clock;
use crate::runtime::readiness::NotReadyReason;
use crate::transport::{self, Seed, Standing, TransportEvent, TransportHandle};

/// Pause between two rounds of questions. Seeds allow an address one failed attempt a second.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Upper bound on the addresses that are asked in a round. With more seeds a node can join, but found nothing.
const ADDRESSES_MAX: usize = 64;

/// Upper bound on the managers that are asked of those which one worker names.
const MANAGERS_MAX: usize = 3;

/// The configuration of a peer.
#[derive(Clone)]
pub(super) struct Peer {
    pub(super) secret: PeerSecret,
    /// The number of founders; `None` if this node only joins.
    pub(super) expected: Option<usize>,
}

/// The end of a search.
pub(super) enum Found {
    /// A manager at this address has given this node the token.
    Cluster(SocketAddr, JoinToken),
    /// No seed is in a cluster, and this node has to found one.
    Nothing,
}

/// A search in progress.
pub(super) struct Search<'a> {
    pub(super) peer: &'a Peer,
    pub(super) seeds: &'a [String],
    pub(super) transport: &'a TransportHandle,
    /// Tells users what the node waits for.
    pub(super) reason: &'a NotReadyReason,
}

impl Search<'_> {
    /// Asks the seeds until there is an outcome. `events` are those of the transport.
    pub(super) async fn run(
        &self,
        me: NodeId,
        events: &mut mpsc::Receiver<TransportEvent>,
    ) -> Found {
        let mut founding = Founding::new(me, self.peer.expected);
        loop {
            let (resolved, unresolved) = self
                .while_answering(self.resolve(), &founding, events)
                .await;
            let addresses = founding.begin_round(resolved, clock::now().time);
            let mut answers = match self
                .while_answering(self.ask_all(addresses), &founding, events)
                .await
            {
                Continue(answers) => answers,
                Break(found) => return found,
            };

            // There may be a cluster behind a name that does not resolve.
            if unresolved.is_some() {
                answers.clear();
            }
            let Err(wait) = founding.end_round(&answers) else {
                tracing::info!(
                    founders = founding.found().len(),
                    "no seed is in a cluster; founding one"
                );
                return Found::Nothing;
            };

            let reason = unresolved.unwrap_or_else(|| wait.to_string());
            if self.reason.get().as_ref() != Some(&reason) {
                tracing::info!("{reason}");
                self.reason.set(Some(reason));
            }
            self.while_answering(tokio::time::sleep(ROUND_PAUSE), &founding, events)
                .await;
        }
    }

    /// Waits for `work`, and answers other peers meanwhile.
    async fn while_answering<T>(
        &self,
        work: impl Future<Output = T>,
        founding: &Founding,
        events: &mut mpsc::Receiver<TransportEvent>,
    ) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(event) = events.recv() => {
                    if let TransportEvent::Peer { request, reply } = event {
                        let _ = reply.send(request.answer(&self.peer.secret, Standing::Waiting(founding.found().clone())));
                    }
                }
            }
        }
    }

    /// Returns the addresses of the seeds, and why any of them has none.
    async fn resolve(&self) -> (Vec<SocketAddr>, Option<String>) {
        let is_ipv4 = self.transport.advertise_address().is_ipv4();
        let mut addresses = Vec::new();
        let mut unresolved = None;
        for seed in self.seeds {
            match transport::resolve(seed).await {
                Ok(mut found) => {
                    // A name may also have addresses of a family on which the nodes do not listen.
                    if found.iter().any(|address| address.is_ipv4() == is_ipv4) {
                        found.retain(|address| address.is_ipv4() == is_ipv4);
                    }
                    addresses.extend(found);
                }
                Err(error) => {
                    unresolved = Some(format!(
                        "waiting for the seed {seed}: failed to resolve it: {error}"
                    ))
                }
            }
        }
        (addresses, unresolved)
    }

    /// Returns the answers of all seeds, or breaks off with the first cluster that one of them leads to.
    async fn ask_all(
        &self,
        addresses: Vec<SocketAddr>,
    ) -> ControlFlow<Found, BTreeMap<SocketAddr, Answer>> {
        let ask = |address| async move { (address, self.ask(address).await) };
        let mut asked: FuturesUnordered<_> =
            addresses.into_iter().take(ADDRESSES_MAX).map(ask).collect();
        let mut answers = BTreeMap::new();
        while let Some((address, answer)) = asked.next().await {
            answers.insert(address, answer?);
        }
        Continue(answers)
    }

    async fn ask(&self, address: SocketAddr) -> ControlFlow<Found, Answer> {
        let managers = match self.transport.ask_seed(address, &self.peer.secret).await {
            Ok(Seed::Me) => return Continue(Answer::Me),
            Ok(Seed::Peer(node, Standing::Waiting(found))) => {
                return Continue(Answer::Waiting { node, found });
            }
            Ok(Seed::Peer(_, Standing::Member(token))) => return with_token(address, &token),
            Ok(Seed::Worker(managers)) => managers,
            Err(error) => return Continue(Answer::Unknown(error.to_string())),
        };

        for manager in managers.into_iter().take(MANAGERS_MAX) {
            if let Ok(Seed::Peer(_, Standing::Member(token))) =
                self.transport.ask_seed(manager, &self.peer.secret).await
            {
                return with_token(manager, &token);
            }
        }
        Continue(Answer::Unknown(
            "it is a worker, and names no manager that has this cluster secret".to_owned(),
        ))
    }
}

fn with_token(address: SocketAddr, token: &str) -> ControlFlow<Found, Answer> {
    match token.parse() {
        Ok(token) => Break(Found::Cluster(address, token)),
        Err(error) => Continue(Answer::Unknown(format!("its answer is {error}"))),
    }
}
