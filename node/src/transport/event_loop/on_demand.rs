//! On-demand links, for members outside this node's permanent set (*far* members). A link is dialled for its first
//! stream, and closed once no stream is open and none was opened for a minute.

use std::time::{Duration, Instant};

use shoal_protocol::NodeId;
use tokio::sync::oneshot;

use super::EventLoop;

/// Time for which a link is kept after a stream was opened on it.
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
    /// Only the node that dialled a link closes it. A peer that wants to keep the link dials back once and then
    /// controls it.
    pub(super) fn close_unused(&mut self, now: Instant) {
        if now < self.unused_check {
            return;
        }
        self.unused_check = now + CHECK_INTERVAL;
        self.link_waiters
            .retain(|_, waiting| waiting.iter().any(|caller| !caller.is_closed()));
        let before = std::mem::take(&mut self.unused);
        for link in self
            .shared
            .links()
            .into_iter()
            .filter(|link| link.peer.dialled)
        {
            let node = link.peer.certificate.node;
            let has_streams =
                || self.shared.opened.is_held_by(&node) || self.shared.accepted.is_held_by(&node);
            if !self.dialer.is_on_demand(node)
                || link.has_stream_within(IDLE_TIMEOUT)
                || has_streams()
            {
                continue;
            }
            self.unused.insert(node);
            if before.contains(&node) {
                link.close();
            }
        }
    }
}
