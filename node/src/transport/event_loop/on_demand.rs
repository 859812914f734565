//! On-demand links, for members outside this node's permanent set (*far* members). A link is dialled for its first
//! stream, and closed once no stream is open and none was opened for a minute.

use std::time::{Duration, Instant};

use shoal_protocol::NodeId;
use tokio::sync::oneshot;

use super::EventLoop;
use crate::transport::link::Link;

/// How long a link is kept after a stream was opened on it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval of the check for unused links. A link is closed on the second check in a row, which gives the peer time to
/// learn that the two are no longer neighbours.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

impl EventLoop {
    /// Dials a far member, and drops `reply` when the attempt ends. Does nothing for other nodes.
    pub(super) fn link_on_demand(&mut self, node: NodeId, reply: oneshot::Sender<()>) {
        if self.shared.link(node).is_none() && self.dialer.request_dial(node, self.time()) {
            let waiting = self.link_waiters.entry(node).or_default();
            waiting.retain(|caller| !caller.is_closed());
            waiting.push(reply);
            self.dial_members();
        }
    }

    /// Closes unused links to far members, if the check is due.
    ///
    /// Only the node that dialled a link closes it. A peer that wants to keep the link dials back once, and then
    /// controls it.
    pub(super) fn close_unused(&mut self, now: Instant) {
        if now < self.unused_check {
            return;
        }
        self.unused_check = now + CHECK_INTERVAL;
        self.link_waiters
            .retain(|_, waiting| waiting.iter().any(|caller| !caller.is_closed()));

        let unused_before = std::mem::take(&mut self.unused);
        for link in self.shared.links() {
            let node = link.node();
            if !link.peer.dialled || !self.dialer.is_on_demand(node) || self.is_in_use(&link) {
                continue;
            }

            self.unused.insert(node);
            if unused_before.contains(&node) {
                tracing::debug!(%node, "closing an unused on-demand link");
                link.close();
            }
        }
    }

    /// Returns true if a stream was recently opened on a link, or one to or from its node is still open.
    fn is_in_use(&self, link: &Link) -> bool {
        let node = link.node();
        link.has_stream_within(IDLE_TIMEOUT)
            || self.shared.opened.is_held_by(&node)
            || self.shared.accepted.is_held_by(&node)
    }
}
