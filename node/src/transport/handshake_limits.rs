//! Denial-of-service limits on unfinished handshakes and on connections that are not admitted yet.
//!
//! Each source address has a limited share, and members' addresses have a separate pool, so other hosts cannot lock
//! members out. Members' failed handshakes are rate limited, so that they cannot exhaust this node's CPU.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, FromSwarm, ListenFailure, NetworkBehaviour, THandlerInEvent,
    ToSwarm, dummy,
};
use libp2p::{Multiaddr, PeerId};
use shoal_control::limits::token_bucket::TokenBucket;
use shoal_control::network::connections::client_key;
use shoal_protocol::Time;
use shoal_semaphore::{FairSemaphore, Limits, Permit};

use super::multiaddr::socket_address;

/// Limits on unfinished handshakes, in total and per address or IPv6 /64. They apply separately to members and to other
/// hosts. Further connections are refused.
const HANDSHAKES: Limits = Limits::new(64, 32);

/// Burst and refill interval for members' handshakes that yield no link. Further ones are refused.
const MEMBER_RATE: (u32, Duration) = (256, Duration::from_millis(20));

/// Maximum number of nodes that have proved their key but are not admitted yet. When there are more, one of their
/// connections is closed.
const UNADMITTED_MAX: usize = 32;

/// A connection from a node that is not admitted yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unadmitted<K> {
    pub(super) id: K,
    pub(super) source: IpAddr,
    /// True if the node asks to join.
    pub(super) is_joining: bool,
}

/// Returns the connection to evict if there are too many. `unadmitted` is ordered from oldest to newest.
///
/// It is the oldest connection of the address that has the most, but connections that ask to join are evicted last.
/// Among addresses with equally many, those of members are evicted last.
pub(super) fn choose_victim<K: Copy>(
    unadmitted: &[Unadmitted<K>],
    is_member: impl Fn(IpAddr) -> bool,
) -> Option<K> {
    if unadmitted.len() <= UNADMITTED_MAX {
        return None;
    }

    let victim = unadmitted.iter().min_by_key(|connection| {
        (
            Reverse(count_from(unadmitted, connection.source)),
            is_member(connection.source),
            connection.is_joining,
        )
    });
    victim.map(|connection| connection.id)
}

/// Returns the number of connections from the same address or IPv6 /64 as `source`.
fn count_from<K>(unadmitted: &[Unadmitted<K>], source: IpAddr) -> usize {
    unadmitted
        .iter()
        .filter(|other| client_key(other.source) == client_key(source))
        .count()
}

/// A libp2p behaviour that refuses connections while too many handshakes are unfinished.
#[derive(Debug)]
pub(super) struct HandshakeLimits {
    pending: BTreeMap<ConnectionId, Permit<IpAddr>>,
    other_permits: FairSemaphore<IpAddr>,
    member_permits: FairSemaphore<IpAddr>,
    members: BTreeSet<IpAddr>,
    /// The rate limit for members' handshakes. Successful ones are refunded.
    member_rate: TokenBucket,
    /// The origin of the rate limit's clock.
    started: Instant,
}

impl Default for HandshakeLimits {
    fn default() -> Self {
        let member_rate = TokenBucket::new(MEMBER_RATE.0, MEMBER_RATE.1);
        Self {
            pending: BTreeMap::new(),
            other_permits: FairSemaphore::new(HANDSHAKES),
            member_permits: FairSemaphore::new(HANDSHAKES),
            members: BTreeSet::new(),
            member_rate,
            started: Instant::now(),
        }
    }
}

/// One address, or all addresses together, have too many unfinished handshakes.
#[derive(Debug, thiserror::Error)]
#[error("too many concurrent handshakes")]
struct TooMany;

impl HandshakeLimits {
    /// Replaces the addresses of members.
    pub(super) fn set_members(&mut self, addresses: impl Iterator<Item = IpAddr>) {
        self.members = addresses.map(client_key).collect();
    }

    /// Returns true if a member has this address.
    pub(super) fn is_member(&self, source: IpAddr) -> bool {
        self.members.contains(&client_key(source))
    }

    /// Records that a connection from this address has become a link.
    pub(super) fn succeeded(&mut self, source: IpAddr) {
        if self.is_member(source) {
            self.member_rate.refund();
        }
    }

    fn try_start(&mut self, id: ConnectionId, source: IpAddr) -> Result<(), TooMany> {
        let source = client_key(source);
        let is_member = self.members.contains(&source);
        let permits = if is_member {
            &self.member_permits
        } else {
            &self.other_permits
        };

        let permit = permits.try_acquire(source).ok_or(TooMany)?;
        if is_member && !self.member_rate.take(Time(0) + self.started.elapsed()) {
            return Err(TooMany);
        }

        self.pending.insert(id, permit);
        Ok(())
    }
}

impl NetworkBehaviour for HandshakeLimits {
    type ConnectionHandler = dummy::ConnectionHandler;
    type ToSwarm = !;

    fn handle_pending_inbound_connection(
        &mut self,
        id: ConnectionId,
        _: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<(), ConnectionDenied> {
        let source = socket_address(remote).ok_or_else(|| ConnectionDenied::new(TooMany))?;
        self.try_start(id, source.ip())
            .map_err(ConnectionDenied::new)
    }

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<dummy::ConnectionHandler, ConnectionDenied> {
        self.pending.remove(&id);
        Ok(dummy::ConnectionHandler)
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<dummy::ConnectionHandler, ConnectionDenied> {
        Ok(dummy::ConnectionHandler)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        if let FromSwarm::ListenFailure(ListenFailure { connection_id, .. }) = event {
            self.pending.remove(&connection_id);
        }
    }

    fn on_connection_handler_event(&mut self, _: PeerId, _: ConnectionId, event: !) {
        match event {}
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<!, THandlerInEvent<Self>>> {
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: [u8; 4] = [10, 0, 0, 1];

    fn stranger(id: usize, source: impl Into<IpAddr>) -> Unadmitted<usize> {
        Unadmitted {
            id,
            source: source.into(),
            is_joining: false,
        }
    }

    #[test]
    fn the_address_with_most_connections_loses_the_oldest() {
        let alone = |id: usize| stranger(id, [10, 1, 0, u8::try_from(id).unwrap()]);
        let greedy = |id| stranger(id, [10, 9, 9, 9]);
        let joins = |id| Unadmitted {
            is_joining: true,
            ..greedy(id)
        };
        let member = |id| stranger(id, MEMBER);
        for (name, unadmitted, want) in [
            (
                "room for all",
                (0..32).map(greedy).collect::<Vec<_>>(),
                None,
            ),
            (
                "one address has all",
                (0..33).map(greedy).collect(),
                Some(0),
            ),
            (
                "one address has all but one",
                [alone(0)].into_iter().chain((1..33).map(greedy)).collect(),
                Some(1),
            ),
            (
                "one asks to join",
                [joins(0)].into_iter().chain((1..33).map(greedy)).collect(),
                Some(1),
            ),
            ("many addresses", (0..33).map(alone).collect(), Some(0)),
            (
                "a member's is the oldest",
                [member(0)].into_iter().chain((1..33).map(alone)).collect(),
                Some(1),
            ),
            (
                "a member's address has most",
                [alone(0)].into_iter().chain((1..33).map(member)).collect(),
                Some(1),
            ),
        ] {
            assert_eq!(
                choose_victim(&unadmitted, |source| source == IpAddr::from(MEMBER)),
                want,
                "{name}"
            );
        }
    }

    #[test]
    fn handshakes_of_other_hosts_cannot_starve_members() {
        let mut handshakes = HandshakeLimits::default();
        handshakes.set_members([IpAddr::from(MEMBER)].into_iter());
        let mut ids = (0..).map(ConnectionId::new_unchecked);
        let mut begin = |source: [u8; 4], count: usize| {
            (0..count)
                .filter(|_| {
                    handshakes
                        .try_start(ids.next().unwrap(), source.into())
                        .is_ok()
                })
                .count()
        };
        assert_eq!(begin([10, 9, 9, 9], 400), HANDSHAKES.per_source);
        assert_eq!(begin([10, 1, 0, 1], 1), 1, "another address has its share");
        assert_eq!(
            (2..200)
                .map(|last| begin([10, 1, 0, last], 1))
                .sum::<usize>(),
            HANDSHAKES.total - 33
        );
        assert_eq!(begin(MEMBER, 400), HANDSHAKES.per_source);
    }

    #[test]
    fn failed_handshakes_of_members_are_rate_limited() {
        let mut handshakes = HandshakeLimits::default();
        handshakes.set_members([IpAddr::from(MEMBER)].into_iter());
        let mut ids = (0..).map(ConnectionId::new_unchecked);
        let mut connect = |succeeds: bool| {
            let id = ids.next().unwrap();
            let begun = handshakes.try_start(id, MEMBER.into()).is_ok();
            handshakes.pending.remove(&id);
            if succeeds {
                handshakes.succeeded(MEMBER.into());
            }
            begun
        };
        assert!((0..1000).all(|_| connect(true)), "links cost nothing");
        let begun = (0..10_000).filter(|_| connect(false)).count();
        assert!((256..1000).contains(&begun), "{begun}");
    }
}
