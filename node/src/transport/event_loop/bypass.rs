//! Dials and admits the [bypass](crate::transport::bypass) of a link.
//!
//! It needs no certificates: Noise has authenticated the key of a linked node, and the bypass ends with that link. Its
//! first frame has the incarnations of both ends, so that no message crosses a restart.

use std::io;
use std::sync::Arc;

use libp2p::PeerId;
use libp2p::swarm::ConnectionId;
use shoal_protocol::NodeId;
use tokio::time::timeout;

use super::connection::State;
use super::dial::Dial;
use super::{ADMISSION_TIMEOUT, EventLoop, TaskEvent};
use crate::transport::link::Link;
use crate::transport::protocols::LEASES;
use crate::transport::stream::PeerStream;
use crate::transport::wire;

impl EventLoop {
    pub(super) fn dial_bypass(&mut self, node: NodeId) {
        if let Some(link) = self.shared.link(node)
            && let Some(address) = link.observed_address()
        {
            self.dial(address, Dial::Bypass);
        }
    }

    pub(super) fn open_bypass(&mut self, id: ConnectionId, peer: PeerId, node: NodeId) {
        let Some(link) = self.shared.link(node) else {
            return self.close(id);
        };

        let incarnations = (self.shared.incarnation, link.peer.incarnation);
        let opening = self.open(id, peer, vec![LEASES]);
        self.run_bypass(id, link, async move {
            let (stream, _) = opening.await.map_err(|_| io::ErrorKind::NotConnected)??;
            let mut stream = PeerStream::new(stream);
            wire::write(&mut stream, &incarnations).await?;
            Ok(stream)
        });
    }

    pub(super) fn accept_bypass(&mut self, id: ConnectionId, node: NodeId, mut stream: PeerStream) {
        let Some(link) = self.shared.link(node) else {
            return self.close(id);
        };

        let expected = (link.peer.incarnation, self.shared.incarnation);
        self.run_bypass(id, link, async move {
            let incarnations: (u64, u64) = wire::read(&mut stream).await?;
            if incarnations == expected {
                Ok(stream)
            } else {
                Err(wire::invalid("one end has restarted"))
            }
        });
    }

    fn run_bypass(
        &mut self,
        id: ConnectionId,
        link: Arc<Link>,
        setup: impl Future<Output = io::Result<PeerStream>> + Send + 'static,
    ) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        connection.state = State::Bypass;
        connection.deadline = None;

        let events = self.events.clone();
        let task_events = self.task_events.clone();
        tokio::spawn(async move {
            let run = async {
                let stream = timeout(ADMISSION_TIMEOUT, setup).await??;
                link.bypass.run(link.node(), stream, &events).await
            };
            if let Some(Err(error)) = link.retired.run_until_cancelled(run).await {
                tracing::debug!(node = %link.node(), %error, "the bypass connection for leases failed");
            }
            let _ = task_events.send(TaskEvent::Close(id)).await;
        });
    }
}
