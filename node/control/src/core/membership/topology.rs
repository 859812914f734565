//! Derives the topology from the replicated state: which members this node monitors, connects to and admits.

use shoal_protocol::lease::VoterSet;
use shoal_protocol::token::Role;
use shoal_protocol::{Level, Time};

use super::nodes::Nodes;
use super::roles::Roles;
use crate::core::event::{Action, Trust};
use crate::core::outbox::Outbox;
use crate::store::Store;
use crate::topology::Topology;
use crate::view;

/// Tracks whether the view and the transport have the current topology.
#[derive(Debug)]
pub(crate) struct TopologyTracker {
    mesh_limit: usize,
    /// The last [`Trust`] that the shells got.
    trust: Trust,
    /// True if the view may have to learn of other members.
    are_members_stale: bool,
    /// True if the shells may have to connect to other nodes, or admit others.
    are_links_stale: bool,
}

impl TopologyTracker {
    pub(crate) fn new(mesh_limit: usize) -> Self {
        Self {
            mesh_limit,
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
        let roles = Roles::new(store, nodes, voters);
        let level = store.level();
        let is_manager = |node| {
            let is_named = store
                .node_spec(node)
                .is_some_and(|spec| spec.role == Role::Manager);
            is_named || roles.is_voter(node) || node == nodes.me() && roles.is_manager(node)
        };
        let reads = |node| {
            store
                .node_status(node)
                .and_then(|status| Level::from_version(&status.version))
                .unwrap_or(level)
        };
        let is_older = |node| level < Level::STAR && reads(node) < Level::STAR;
        let topology = Topology::new(
            store.listed().chain([nodes.me()]).collect(),
            self.mesh_limit,
            is_manager,
            is_older,
        );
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
        let trust = Roles::new(store, nodes, voters).trust();
        if trust != self.trust {
            self.trust.clone_from(&trust);
            outbox.push(Action::Trust(trust));
        }
    }
}
