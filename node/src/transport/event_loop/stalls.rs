//! Replaces a stalled link as soon as a new connection works, as after an outage or a change of a NAT's address.

use std::sync::Arc;

use shoal_protocol::NodeId;

use super::EventLoop;
use super::connection::State;
use crate::transport::link::Link;

/// Upper bound on the replaced links to one node that drain. With that many, a stalled link has to recover or time out.
const DRAINING_MAX: usize = 3;

impl EventLoop {
    /// Probes a node whose link is stalled. If it answers, the probe's connection becomes the link.
    pub(super) fn redial(&mut self, node: NodeId) {
        if let Some(link) = self.shared.link(node).filter(|link| self.may_replace(link)) {
            self.probe(node, if link.peer.dialled { link.remote } else { link.peer.advertise }, None);
        }
    }

    pub(super) fn may_replace(&self, link: &Link) -> bool {
        link.is_stalled() && self.links_with(link.peer.certificate.node).count() <= DRAINING_MAX
    }

    /// Closes the replaced links to a node that has no link any more. It might take one of them for the present one.
    pub(super) fn close_draining(&self, node: NodeId) {
        self.links_with(node).for_each(|link| link.close());
    }

    fn links_with(&self, node: NodeId) -> impl Iterator<Item = &Arc<Link>> {
        self.connections.values().filter_map(move |connection| {
            let State::Linked(link) = &connection.state else { return None };
            (link.peer.certificate.node == node).then_some(link)
        })
    }
}
