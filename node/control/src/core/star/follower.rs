//! The part of a spoke in a star: it follows one manager, its *home*, which passes on the statuses and the health of
//! the other nodes. `relay.rs` is the manager's part.
//!
//! The spoke chooses its home and asks again and again, so the two need not agree on who is linked to whom, and a lost
//! message costs seconds only. It keeps its home for as long as that answers.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::seq::IteratorRandom;
use shoal_protocol::message::{Absence, PeerMessage};
use shoal_protocol::{NodeId, Now, Time};

use crate::core::Control;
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

impl Control {
    /// Chooses a home if this node is a spoke without one, and asks it if that is due.
    pub(crate) fn follow(&mut self, now: Now) {
        if !self.nodes.is_spoke() {
            self.following = Following::default();
            return;
        }
        let roles = self.roles();
        let is_fit = |node: &NodeId| {
            roles.is_manager(*node) && self.nodes.health(*node) == Health::Alive && !self.strays.ignores(*node)
        };
        if !self.following.home.as_ref().is_some_and(is_fit) {
            let fit: Vec<NodeId> = self.nodes.managers().filter(is_fit).collect();
            self.following = Following { home: fit.into_iter().choose(&mut self.random), ..Following::default() };
            // Statuses may have been lost between the two homes.
            self.following.home.into_iter().for_each(|home| self.repair.doubt(home));
        }
        if let Some(home) = self.following.home.filter(|_| self.following.ask_at <= now.time) {
            self.following.ask_at = now.time + FOLLOW_EVERY;
            self.outbox.send(home, PeerMessage::Follow { seen: self.following.seen });
        }
    }

    /// Takes the list of absent nodes, if it is the home's.
    pub(crate) fn handle_absent(&mut self, from: NodeId, number: u64, nodes: BTreeMap<NodeId, Absence>, now: Now) {
        if self.following.home == Some(from) {
            self.following.seen = number;
            self.nodes.tell_view(view::Event::Reported(nodes), now.time);
        }
    }
}
