//! Derives the topology from the replicated state: which members this node monitors, connects to and admits.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::{VOTERS_MAX, VoterSet};
use shoal_protocol::{Level, NodeId, Time};

use super::nodes::Nodes;
use super::roles::Roles;
use crate::core::diagnostics;
use crate::core::event::{Action, Trust};
use crate::core::outbox::Outbox;
use crate::membership::topology::{FALLBACK_MESH_MAX, Topology};
use crate::membership::view::{self, Health};
use crate::state::store::Store;

/// Time without any hub after which a spoke links to all nodes. They need the links before they cover for the hubs.
const FALLBACK_AFTER: Duration = Duration::from_secs(10);

/// Tracks whether the view and the transport have the current topology.
#[derive(Debug)]
pub(crate) struct TopologyTracker {
    mesh_limit: usize,
    /// The hubs of the star; empty if the cluster is small enough for a mesh.
    hubs: BTreeSet<NodeId>,
    /// The time since which none of the hubs has been alive.
    hubs_lost_at: Option<Time>,
    /// True while this node links to all others for that reason.
    is_falling_back: bool,
    /// False while a joining node may not have received the record of the cluster's level yet.
    expects_level: bool,
    /// The last [`Trust`] that was sent to the shells.
    trust: Trust,
    /// True if the view's list of members may be out of date.
    are_members_stale: bool,
    /// True if the shells' lists of nodes to connect to and to admit may be out of date.
    are_links_stale: bool,
}

impl TopologyTracker {
    pub(crate) fn new(mesh_limit: usize, store: &Store) -> Self {
        Self {
            mesh_limit,
            expects_level: store.cluster().is_some(),
            hubs: BTreeSet::new(),
            hubs_lost_at: None,
            is_falling_back: false,
            trust: Trust::default(),
            are_members_stale: true,
            are_links_stale: true,
        }
    }

    /// Schedules an update of the view's members, because their records have changed.
    pub(crate) fn mark_members(&mut self) {
        self.are_members_stale = true;
    }

    /// Schedules an update of the links, because records or voters have changed.
    pub(crate) fn mark_links(&mut self) {
        self.are_links_stale = true;
    }

    /// Records that this node has caught up, so that a missing level is no longer one that has yet to arrive.
    pub(crate) fn expect_level(&mut self) {
        if !std::mem::replace(&mut self.expects_level, true) {
            self.mark_links();
        }
    }

    /// Returns true if the cluster's level is too old for this version.
    ///
    /// A daemon of the previous release follows the rules of that level, while this one assumes those of
    /// [`Level::OLDEST`]. So the two must not be linked, although their protocols would allow it.
    pub(crate) fn is_level_outdated(&self, store: &Store) -> bool {
        store.has_outdated_level() && (self.expects_level || store.stored_level().is_some())
    }

    /// Tracks whether this node reaches any hub, and schedules the resulting change between star and mesh.
    pub(crate) fn watch_hubs(&mut self, nodes: &Nodes, now: Time) {
        let is_any_alive = self
            .hubs
            .iter()
            .any(|hub| nodes.health(*hub) == Health::Alive);
        if self.hubs.is_empty() || is_any_alive {
            self.hubs_lost_at = None;
        } else {
            self.hubs_lost_at.get_or_insert(now);
        }

        let is_falling_back = self
            .hubs_lost_at
            .is_some_and(|at| now.since(at) >= FALLBACK_AFTER);
        if is_falling_back != self.is_falling_back {
            tracing::info!(
                are_lost = is_falling_back,
                "reachability of the cluster's hubs changed"
            );
            self.is_falling_back = is_falling_back;
            self.mark_members();
        }
    }

    /// Returns whether [`TopologyTracker::update_links`] has something to do.
    pub(crate) fn are_links_stale(&self) -> bool {
        self.are_links_stale
    }

    /// Tells the view which nodes are members and how they are linked, if that may have changed. Returns whether it may
    /// have.
    pub(crate) fn update_members(
        &mut self,
        store: &Store,
        nodes: &mut Nodes,
        voters: &VoterSet,
        now: Time,
    ) -> bool {
        if !std::mem::take(&mut self.are_members_stale) {
            return false;
        }

        let planned = self.plan(store, nodes, voters);
        self.hubs.clone_from(planned.hubs());
        let topology = self.with_fallback(planned, store);
        if topology != *nodes.topology() {
            self.are_links_stale = true;
            nodes.handle_view_event(view::Event::Members(topology), now);
        }
        true
    }

    /// Tells the shells which nodes to connect to and which ones to admit, if that may have changed.
    pub(crate) fn update_links(
        &mut self,
        store: &Store,
        nodes: &Nodes,
        voters: &VoterSet,
        outbox: &mut Outbox,
    ) {
        if !std::mem::take(&mut self.are_links_stale) {
            return;
        }

        outbox.push(nodes.peers_action(store));
        let trust = self.current_trust(store, nodes, voters);
        if trust != self.trust {
            if self.is_level_outdated(store) && trust.level != self.trust.level {
                tracing::warn!("{}", diagnostics::outdated_level());
            }
            self.trust.clone_from(&trust);
            outbox.push(Action::Trust(trust));
        }
    }

    /// Returns the name of a table that differs from a fresh computation although it is not marked as stale.
    pub(crate) fn find_outdated(
        &self,
        store: &Store,
        nodes: &Nodes,
        voters: &VoterSet,
    ) -> Option<&'static str> {
        if !self.are_members_stale
            && *nodes.topology() != self.with_fallback(self.plan(store, nodes, voters), store)
        {
            return Some("topology");
        }
        if !self.are_links_stale && self.trust != self.current_trust(store, nodes, voters) {
            return Some("admitted nodes");
        }
        None
    }

    fn current_trust(&self, store: &Store, nodes: &Nodes, voters: &VoterSet) -> Trust {
        let mut trust = Roles::new(store, nodes, voters).trust();
        if self.is_level_outdated(store) {
            trust.level = Level::CURRENT;
        }
        trust
    }

    /// Returns the mesh or star that follows from the replicated state.
    fn plan(&self, store: &Store, nodes: &Nodes, voters: &VoterSet) -> Topology {
        let roles = Roles::new(store, nodes, voters);
        let members: BTreeSet<NodeId> = store.listed().chain([nodes.me()]).collect();

        let mut hubs = BTreeSet::new();
        for &node in &members {
            let has_manager_spec = store
                .node_spec(node)
                .is_some_and(|spec| spec.role == Role::Manager);
            // A demoted manager stays a hub while it votes. This node's certificate may be newer than its record.
            if has_manager_spec
                || roles.is_voter(node)
                || (node == nodes.me() && roles.is_manager(node))
            {
                hubs.insert(node);
            }
        }
        // Among peers every node is a manager, and a star needs few hubs.
        if hubs.len() > VOTERS_MAX {
            hubs.retain(|node| roles.is_voter(*node));
        }

        Topology::new(members, self.mesh_limit, |node| hubs.contains(&node))
    }

    /// Replaces a star whose hubs are lost with a mesh, if the cluster is small enough.
    fn with_fallback(&self, topology: Topology, store: &Store) -> Topology {
        // The extra links serve only to cover for lost nodes, which the cluster's settings may forbid.
        if self.is_falling_back && topology.size() <= FALLBACK_MESH_MAX && store.covers_lost_nodes()
        {
            return topology.members().collect();
        }
        topology
    }
}
