//! Encodes messages and queues them on links.

use bytes::Bytes;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::{Level, NodeId, codec};

use super::link::Link;
use super::{Priority, TransportHandle, bypass};

/// Number of streams at which a link counts as busy even if its socket is empty, as it is before a burst or after the
/// daemon has waited for the CPU.
const BUSY_STREAMS_MIN: usize = 4;

impl TransportHandle {
    /// Queues a message for a linked node. Returns false and drops the message if there is no link, if the queue is
    /// full, or if the node runs a version that does not know such a message. Never waits.
    pub fn send(&self, to: NodeId, message: &PeerMessage, priority: Priority) -> bool {
        self.shared
            .link(to)
            .is_some_and(|link| self.send_on(&link, message, priority))
    }

    /// Like [`TransportHandle::send`], but drops the message if the peer has restarted since `incarnation`. Otherwise a
    /// lagging caller could deliver a reply to a new process that has lost the unsaved state behind the request.
    pub fn send_to_incarnation(
        &self,
        to: NodeId,
        incarnation: u64,
        message: &PeerMessage,
        priority: Priority,
    ) -> bool {
        let link = self
            .shared
            .link(to)
            .filter(|link| link.peer.incarnation == incarnation);
        link.is_some_and(|link| self.send_on(&link, message, priority))
    }

    /// Queues a message for several nodes, like [`TransportHandle::send`]. It is encoded only once.
    pub fn send_all(&self, to: &[NodeId], message: &PeerMessage) {
        let Some(frame) = encode(message) else {
            return;
        };
        let needed = message.level();
        for node in to {
            let Some(link) = self.shared.link(*node) else {
                continue;
            };
            if link.level < needed {
                continue;
            }

            link.send(frame.clone(), Priority::High);
            self.copy_to_bypass(&link, message);
        }
    }

    fn send_on(&self, link: &Link, message: &PeerMessage, priority: Priority) -> bool {
        // The highest level that a message can have is that of this version.
        if link.level < Level::CURRENT && message.level() > link.level {
            let node = link.peer.certificate.node;
            tracing::debug!(%node, level = %link.level, "dropped a message that the peer's version cannot read");
            return false;
        }

        self.copy_to_bypass(link, message);
        encode(message).is_some_and(|frame| link.send(frame, priority))
    }

    /// Copies a lease renewal to the bypass if the link is busy. The end that dialled the link also dials the bypass.
    fn copy_to_bypass(&self, link: &Link, message: &PeerMessage) {
        let Some(renewal) = bypass::renewal(message) else {
            return;
        };

        if link.peer.dialled && link.bypass.take_dial() {
            self.shared.change(|changes| {
                changes.bypasses.insert(link.node());
            });
        }

        let is_busy = link.streams() >= BUSY_STREAMS_MIN
            || self
                .shared
                .socket_of(link)
                .is_some_and(|socket| socket.has_backlog);
        if is_busy {
            link.bypass.send(renewal);
        }
    }
}

/// Encodes a message. One that is too large for a frame is a bug in this node: it is logged and not sent.
fn encode(message: &PeerMessage) -> Option<Bytes> {
    match codec::encode(message) {
        Ok(frame) => Some(frame.into()),
        Err(error) => {
            tracing::error!(%error, "failed to encode a message for other nodes");
            None
        }
    }
}
