//! Searches a peer's seeds for its cluster, and responds to the other peers that do the same. The search ends when it
//! has a join token, or when [`shoal_control::membership::bootstrap`] decides that this node bootstraps the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow::{self, Break, Continue};
use std::path::PathBuf;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use shoal_control::membership::bootstrap::{Answer, Bootstrap};
use shoal_identity::PeerSecret;
use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::JoinToken;
use tokio::sync::mpsc;

use crate::addresses::{Addresses, Machine};
use crate::config::credentials;
use crate::runtime::readiness::NotReadyReason;
use crate::runtime::{clock, machine};
use crate::transport::{
    self, PeerResponse, Seed, SeedError, Standing, TransportEvent, TransportHandle,
};

/// Delay between two rounds of queries. Seeds allow each address one failed attempt per second.
const ROUND_DELAY: Duration = Duration::from_secs(1);

/// Upper bound on the addresses that are queried in a round. With more seeds, a node can join but not bootstrap.
const ADDRESSES_MAX: usize = 64;

/// Upper bound on how many of the managers that one worker names are queried.
const MANAGERS_MAX: usize = 3;

/// The configuration of a peer, and what it remembers from one search to the next.
#[derive(Clone)]
pub(super) struct Peer {
    /// The file with the cluster secret. Each round reads it again, so that an operator can correct it.
    pub(super) secret_file: PathBuf,
    /// The number of founders; `None` if this node only joins.
    pub(super) expected: Option<usize>,
    /// The manager that an earlier search has found. A node that has seen its cluster never creates another.
    pub(super) last_manager: Option<SocketAddr>,
}

/// The outcome of a search.
pub(super) enum Found {
    /// A manager has given this node a token.
    Cluster {
        manager: SocketAddr,
        token: JoinToken,
    },
    /// No seed is in a cluster, and this node must create one.
    Nothing {
        /// Another seed that has responded.
        seed: SocketAddr,
        secret: PeerSecret,
    },
}

/// A search in progress.
pub(super) struct Search<'a> {
    pub(super) peer: &'a Peer,
    pub(super) seeds: &'a [String],
    pub(super) transport: &'a TransportHandle,
    /// Tells users what the node waits for.
    pub(super) reason: &'a NotReadyReason,
}

/// The side of a search that responds to other nodes.
struct Responder<'a> {
    bootstrap: Bootstrap,
    may_found: bool,
    /// The cluster secret of this round; `None` if its file could not be read.
    secret: Option<PeerSecret>,
    events: &'a mut mpsc::Receiver<TransportEvent>,
}

impl Search<'_> {
    /// Asks the seeds until there is an outcome. `events` are those of the transport.
    pub(super) async fn run(
        &self,
        me: NodeId,
        events: &mut mpsc::Receiver<TransportEvent>,
    ) -> Found {
        let expected = self.peer.expected;
        let mut responder = Responder {
            bootstrap: Bootstrap::new(me, expected, clock::now().time),
            may_found: expected.is_some(),
            secret: None,
            events,
        };

        loop {
            let obstacle = match self.round(&mut responder).await {
                Break(found) => return found,
                Continue(obstacle) => obstacle,
            };
            if self.reason.get().as_ref() != Some(&obstacle) {
                tracing::info!("{obstacle}");
                self.reason.set(Some(obstacle));
            }
            responder
                .respond_during(tokio::time::sleep(ROUND_DELAY))
                .await;
        }
    }

    /// Asks each seed once. Returns the outcome, or what prevents one.
    async fn round(&self, responder: &mut Responder<'_>) -> ControlFlow<Found, String> {
        let secret = credentials::secret(&self.peer.secret_file);
        responder.secret = secret.as_ref().ok().cloned();
        let secret = match secret {
            Ok(secret) => secret,
            Err(error) => return Continue(error.to_string()),
        };
        // Repeated in each round, so that a node that has seen its cluster never bootstraps another.
        if let Some(manager) = self.peer.last_manager {
            responder.bootstrap.on_member(manager, clock::now().time);
        }

        // Interfaces may come up after the daemon, so they are read in each round too.
        let machine = machine::addresses();
        let (resolved, unresolved) = responder.respond_during(self.resolve(&machine)).await;
        let addresses = responder.bootstrap.begin_round(resolved, clock::now().time);
        let asked = self.ask_all(addresses, &secret, &machine);
        let mut answers = responder.respond_during(asked).await?;

        // There may be a cluster behind a name that does not resolve.
        if unresolved.is_some() {
            answers.clear();
        }
        if let Err(wait) = responder.bootstrap.end_round(&answers, clock::now().time) {
            return Continue(unresolved.unwrap_or_else(|| wait.to_string()));
        }

        let founders = responder.bootstrap.found().len();
        tracing::info!(founders, "no seed is in a cluster; creating one");

        // The route to this seed decides which address the node advertises. A seed on loopback says nothing about how
        // other machines reach this one, so it is the last choice.
        let seed = answers
            .into_iter()
            .filter(|(_, answer)| *answer != Answer::Me)
            .map(|(address, _)| address)
            .min_by_key(|address| address.ip().is_loopback())
            .expect("a cluster has at least two founders");
        Break(Found::Nothing { seed, secret })
    }

    /// Returns the addresses of the seeds, and an error message if any of them does not resolve.
    async fn resolve(&self, machine: &Machine) -> (Vec<SocketAddr>, Option<String>) {
        // Only the family of this address matters. It is unspecified until the node has chosen one to advertise.
        let mut own = self.transport.advertise_address().ip();
        if own.is_unspecified() {
            own = machine.route.unwrap_or(own);
        }

        let mut addresses = Vec::new();
        let mut unresolved = None;
        for seed in self.seeds {
            match transport::resolve(seed).await {
                Ok(mut found) => {
                    // A name may also have addresses of a family on which the nodes do not listen.
                    if found
                        .iter()
                        .any(|address| address.is_ipv4() == own.is_ipv4())
                    {
                        found.retain(|address| address.is_ipv4() == own.is_ipv4());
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

    /// Returns the responses of all seeds, or breaks with the first cluster that is found through one of them.
    async fn ask_all(
        &self,
        addresses: BTreeSet<SocketAddr>,
        secret: &PeerSecret,
        machine: &Machine,
    ) -> ControlFlow<Found, BTreeMap<SocketAddr, Answer>> {
        let own = Addresses {
            listen: self.transport.listen_address(),
            advertised: self.transport.advertise_address(),
        };
        let has_own_seed = addresses
            .iter()
            .any(|address| own.routes_here(*address, machine));

        let mut answers = BTreeMap::new();
        let mut asked = FuturesUnordered::new();
        for address in addresses.into_iter().take(ADDRESSES_MAX) {
            if own.routes_here(address, machine) {
                answers.insert(address, Answer::Me);
            } else {
                asked.push(async move { (address, self.ask(address, secret).await) });
            }
        }

        while let Some((address, answer)) = asked.next().await {
            let answer = match answer {
                // A seed that leads to a cluster ends the round without waiting for the others.
                Ok(answer) => answer?,
                Err(SeedError::Exchange(error)) => Answer::Unknown(error.to_string()),
                Err(SeedError::Unreachable(error)) => {
                    let may_be_own = !has_own_seed && self.peer.expected.is_some();
                    Answer::Unknown(explain_unreachable(&error, address, may_be_own))
                }
            };
            answers.insert(address, answer);
        }
        Continue(answers)
    }

    async fn ask(
        &self,
        address: SocketAddr,
        secret: &PeerSecret,
    ) -> Result<ControlFlow<Found, Answer>, SeedError> {
        let (node, found, may_found) = match self.transport.ask_seed(address, secret).await? {
            Seed::Me => return Ok(Continue(Answer::Me)),
            Seed::Worker(managers) => return Ok(self.ask_managers(managers, secret).await),
            Seed::Peer(_, Standing::Member(token)) => return Ok(with_token(address, &token)),
            Seed::Peer(node, Standing::Waiting(found)) => (node, found, true),
            Seed::Peer(node, Standing::JoinsOnly(found)) => (node, found, false),
        };
        Ok(Continue(Answer::Waiting {
            node,
            found,
            may_found,
        }))
    }

    /// Asks the managers that a worker has named.
    async fn ask_managers(
        &self,
        managers: Vec<SocketAddr>,
        secret: &PeerSecret,
    ) -> ControlFlow<Found, Answer> {
        for manager in managers.into_iter().take(MANAGERS_MAX) {
            if let Ok(Seed::Peer(_, Standing::Member(token))) =
                self.transport.ask_seed(manager, secret).await
            {
                return with_token(manager, &token);
            }
        }
        Continue(Answer::Unknown(
            "it is a worker, and names no manager that has this cluster secret".to_owned(),
        ))
    }
}

impl Responder<'_> {
    /// Waits for `work`, and responds to other nodes meanwhile.
    async fn respond_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(event) = self.events.recv() => self.handle(event),
            }
        }
    }

    fn handle(&mut self, event: TransportEvent) {
        if let TransportEvent::MemberCalled { address } = event {
            return self.bootstrap.on_member(address, clock::now().time);
        }
        let TransportEvent::Peer { request, reply } = event else {
            return;
        };

        let found = self.bootstrap.found().clone();
        let response = match &self.secret {
            Some(secret) if self.may_found => request.answer(secret, Standing::Waiting(found)),
            Some(secret) => request.answer(secret, Standing::JoinsOnly(found)),
            None => PeerResponse::Refused("it cannot read its cluster secret".to_owned()),
        };
        let _ = reply.send(response);
    }
}

/// Returns the cause and the fix for a seed that cannot be reached. `may_be_own` is true if this node could be a
/// seed, but has none of their addresses.
fn explain_unreachable(error: &io::Error, address: SocketAddr, may_be_own: bool) -> String {
    let port = address.port();
    let mut text = match error.kind() {
        io::ErrorKind::ConnectionRefused => format!(
            "no daemon responds there (connection refused); start shoald there with the same 'join', and open TCP \
             port {port}"
        ),
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => format!(
            "no daemon responds there ({}); check the address, and that the machine and its network are up",
            error.kind()
        ),
        _ => format!(
            "no daemon responds there; check the address, that the machine is up, and that TCP port {port} is open"
        ),
    };

    if may_be_own {
        text.push_str("; if NAT forwards that address to this machine, set it as advertise-addr");
    }
    text
}

fn with_token(manager: SocketAddr, token: &str) -> ControlFlow<Found, Answer> {
    match token.parse() {
        Ok(token) => Break(Found::Cluster { manager, token }),
        Err(error) => Continue(Answer::Unknown(format!("its response is {error}"))),
    }
}
