//! Replaces a stalled link as soon as a new connection works, as after an outage or a change of address.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;

use shoal_protocol::NodeId;

use super::EventLoop;
use super::connection::State;
use crate::transport::link::Link;

/// Upper bound on the draining (replaced) links to one node. While that many are in use, a stalled link has to recover
/// or time out.
const DRAINING_MAX: usize = 3;

impl EventLoop {
    /// Probes a node whose link is stalled. If it responds, the probe's connection becomes the link.
    pub(super) fn redial(&mut self, node: NodeId) {
        let Some(link) = self.shared.link(node).filter(|link| self.may_replace(link)) else {
            return;
        };

        if link.relay.is_some() {
            self.dial_relayed(node);
        } else {
            let address = if link.peer.dialled {
                link.remote
            } else {
                link.peer.advertise
            };
            self.probe(node, address, None);
        }
    }

    /// Redials the links whose source address was removed from this machine, before the other end considers them dead.
    pub(super) fn check_local_addresses(&mut self) {
        let mut checked = BTreeMap::new();
        for link in self.shared.links() {
            let Some(socket) = self.shared.socket_of(&link) else {
                continue;
            };

            let is_gone = *checked
                .entry(socket.local)
                .or_insert_with(|| !is_local(socket.local));
            link.set_obsolete(is_gone);
            if is_gone {
                self.redial(link.node());
            }
        }
    }

    /// Returns true if a direct connection would be better than a link.
    pub(super) fn may_replace(&self, link: &Link) -> bool {
        let in_use = self
            .links_with(link.node())
            .filter(|link| link.has_streams());
        (link.is_stalled() || link.relay.is_some()) && in_use.count() <= DRAINING_MAX
    }

    /// Closes the oldest unused predecessor of a new link, if it has too many.
    pub(super) fn trim_draining(&self, new: &Link) {
        if self.predecessors(new).count() <= DRAINING_MAX {
            return;
        }
        if let Some(unused) = self.predecessors(new).find(|link| !link.has_streams()) {
            unused.close();
        }
    }

    /// Closes the replaced links to a node that no longer has a link. It might mistake one of them for the current one.
    pub(super) fn close_draining(&self, node: NodeId) {
        for link in self.links_with(node) {
            link.close();
        }
    }

    /// Returns the other links to the node of a new link.
    fn predecessors(&self, new: &Link) -> impl Iterator<Item = &Arc<Link>> {
        self.links_with(new.node())
            .filter(|link| link.connection != new.connection)
    }

    fn links_with(&self, node: NodeId) -> impl Iterator<Item = &Arc<Link>> {
        self.connections.values().filter_map(move |connection| {
            let State::Linked(link) = &connection.state else {
                return None;
            };
            (link.peer.certificate.node == node).then_some(link)
        })
    }
}

fn is_local(ip: IpAddr) -> bool {
    !UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}
