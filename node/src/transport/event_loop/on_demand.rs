//! Links to far members: opened for the first stream, and closed a minute after the last one began, if none is
//! open.

use std::time::{Duration, Instant};

use shoal_protocol::NodeId;
use tokio::sync::oneshot;

use super::Service;

/// Time for which a link is kept after a stream was opened on it.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// Interval at which unused links are looked for. A link is closed when it is found twice, so that the other node has
/// heard by then if the two are no neighbours any more.
const LOOK_EVERY: Duration = Duration::from_secs(3);

impl Service {
    /// Dials a far member, and keeps `reply` until that has ended. Other nodes are dialled anyway, or not at all.
    pub(super) fn link_on_demand(&mut self, node: NodeId, reply: oneshot::Sender<()>) {
        if self.shared.link(node).is_none() && self.dialer.ask_for(node, self.time()) {
            let waiting = self.awaited.entry(node).or_default();
            waiting.retain(|caller| !caller.is_closed());
            waiting.push(reply);
            self.dial_members();
        }
    }

    /// Closes the links to far members that nothing uses, if it is time to look for them.
    ///
    /// Only the node that dialled a link closes it. So if the other one wants to keep it, that dials once, and the link
    /// stays.
    pub(super) fn close_unused(&mut self, now: Instant) {
        if now < self.unused_check {
            return;
        }
        self.unused_check = now + LOOK_EVERY;
        self.awaited.retain(|_, waiting| waiting.iter().any(|caller| !caller.is_closed()));
        let before = std::mem::take(&mut self.unused);
        for link in self.shared.links().into_iter().filter(|link| link.peer.dialled) {
            let node = link.peer.certificate.node;
            let has_streams = || self.shared.opened.has(&node) || self.shared.accepted.has(&node);
            if !self.dialer.is_far(node) || link.has_carried_within(KEPT_FOR) || has_streams() {
                continue;
            }
            self.unused.insert(node);
            if before.contains(&node) {
                link.close();
            }
        }
    }
}
