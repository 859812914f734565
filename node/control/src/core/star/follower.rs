//! The part of a spoke in a star: it follows one manager, its *home*, which passes on the statuses and the health of
//! the other nodes. `relay.rs` is the manager's part.
//!
//! The spoke chooses its home and asks again and again, so the two need not agree on who is linked to whom, and a lost
//! message costs seconds only. It keeps its home for as long as that answers.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use shoal_protocol::message::{Absence, PeerMessage};
use shoal_protocol::{NodeId, Time};

use crate::core::membership::nodes::Nodes;
use crate::core::outbox::Outbox;
use crate::core::replication::sync_sessions::Repair;
use crate::view::{self, Health};

/// Interval at which a spoke tells its home that it follows.
pub(crate) const FOLLOW_EVERY: Duration = Duration::from_secs(3);

/// The manager that this node follows.
#[derive(Debug, Default)]
pub(crate) struct Following {
    home: Option<NodeId>,
    /// Number of the home's last list of absent nodes; 0 if none has arrived.
    seen: u64,
    ask_at: Time,
}

impl Following {
    /// Chooses an upstream among the live managers for which `is_trusted` holds, if this node is a spoke without one.
    /// Renews the subscription when that is due.
    pub(crate) fn update(
        &mut self,
        nodes: &Nodes,
        is_trusted: impl Fn(NodeId) -> bool,
        random: &mut StdRng,
        repair: &mut Repair,
        outbox: &mut Outbox,
        now: Time,
    ) {
        if !nodes.is_spoke() {
            *self = Self::default();
            return;
        }
        let is_fit = |node: &NodeId| is_trusted(*node) && nodes.health(*node) == Health::Alive;
        if !self.home.as_ref().is_some_and(is_fit) {
            let eligible: Vec<NodeId> = nodes.managers().filter(is_fit).collect();
            *self = Self { home: eligible.into_iter().choose(random), ..Self::default() };
            // Statuses may have been lost during the change.
            self.home.into_iter().for_each(|home| repair.doubt(home));
        }
        if let Some(home) = self.home.filter(|_| self.ask_at <= now) {
            self.ask_at = now + FOLLOW_EVERY;
            outbox.send(home, PeerMessage::Follow { seen: self.seen });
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
        if self.home == Some(from) {
            self.seen = number;
            nodes.tell_view(view::Event::Reported(absent), now);
        }
    }
}
