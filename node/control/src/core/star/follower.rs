//! A spoke's subscription to one manager, its *upstream*, which relays the statuses and the health of other nodes.
//! `relay.rs` is the manager's side.
//!
//! The spoke chooses its upstream and renews the subscription periodically, so the two need not agree on the topology
//! and a lost message costs only seconds. It keeps its upstream for as long as that is alive.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use shoal_protocol::peer::message::{Absence, PeerMessage};
use shoal_protocol::{NodeId, Time};
use tracing::debug;

use crate::core::membership::nodes::Nodes;
use crate::core::outbox::Outbox;
use crate::core::replication::sync_sessions::SyncSessions;
use crate::membership::view::{self, Health};

/// Interval at which a spoke renews its subscription.
pub(crate) const FOLLOW_INTERVAL: Duration = Duration::from_secs(3);

/// The manager that this node follows.
#[derive(Debug, Default)]
pub(crate) struct Follower {
    upstream: Option<NodeId>,
    /// Sequence number of the upstream's last list of absent nodes; 0 if none has arrived.
    seen: u64,
    renew_at: Time,
}

impl Follower {
    /// Chooses an upstream among the live managers for which `is_trusted` holds, if this node is a spoke without one.
    /// Renews the subscription when that is due.
    pub(crate) fn update(
        &mut self,
        nodes: &Nodes,
        is_trusted: impl Fn(NodeId) -> bool,
        random: &mut StdRng,
        sessions: &mut SyncSessions,
        outbox: &mut Outbox,
        now: Time,
    ) {
        if !nodes.is_spoke() {
            *self = Self::default();
            return;
        }

        let is_eligible = |node: &NodeId| {
            is_trusted(*node)
                && nodes.topology().is_hub(*node)
                && nodes.health(*node) == Health::Alive
        };
        if !self.upstream.as_ref().is_some_and(is_eligible) {
            let eligible: Vec<NodeId> = nodes.managers().filter(is_eligible).collect();
            *self = Self {
                upstream: eligible.into_iter().choose(random),
                ..Self::default()
            };
            if let Some(upstream) = self.upstream {
                debug!(%upstream, "following a manager");
                // Statuses may have been lost during the change.
                sessions.skip_next_debounce(upstream);
            }
        }

        if let Some(upstream) = self.upstream
            && self.renew_at <= now
        {
            self.renew_at = now + FOLLOW_INTERVAL;
            outbox.send(upstream, PeerMessage::Follow { seen: self.seen });
        }
    }

    /// Passes a list of absent nodes to the view, if the upstream sent it.
    pub(crate) fn handle_absent(
        &mut self,
        from: NodeId,
        number: u64,
        absent: BTreeMap<NodeId, Absence>,
        nodes: &mut Nodes,
        now: Time,
    ) {
        if self.upstream == Some(from) {
            self.seen = number;
            nodes.handle_view_event(view::Event::Reported(absent), now);
        }
    }
}
