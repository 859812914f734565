//! Dispatches the streams that another node opens on its link, by protocol.

use std::io;
use std::sync::Arc;

use libp2p::swarm::{Stream, StreamProtocol};
use tokio::sync::mpsc;

use super::EventLoop;
use crate::transport::link::Link;
use crate::transport::protocols::{
    self, API, DATAGRAMS, HELLO, PACKETS, RELAY_HOP, RELAY_STOP, RENEW, SECRET, TRUNK, TUNNEL,
};
use crate::transport::state::SharedState;
use crate::transport::stream::PeerStream;
use crate::transport::wire::Purpose;
use crate::transport::{Refusal, TransportEvent, handshake, join, secret};

impl EventLoop {
    pub(super) fn on_link_stream(
        &mut self,
        link: &Arc<Link>,
        public_key: [u8; 32],
        protocol: &StreamProtocol,
        stream: Stream,
    ) {
        let from = link.peer.certificate.node;
        let Some(permit) = self.shared.accepted.try_acquire(from) else {
            return;
        };

        let tie = link.register_stream(protocol);
        let is_framed = protocols::FRAMED.contains(protocol);
        let mut stream = PeerStream::on_link(stream, tie, permit, is_framed);

        match protocol {
            protocol if *protocol == TUNNEL => {
                self.emit(from, TransportEvent::Tunnel { from, stream })
            }
            protocol if *protocol == TRUNK => self.emit(from, TransportEvent::Trunk { stream }),
            protocol if *protocol == DATAGRAMS => {
                self.emit(from, TransportEvent::Datagrams { from, stream })
            }
            protocol if *protocol == PACKETS => {
                self.emit(from, TransportEvent::Packets { from, stream })
            }
            protocol if *protocol == API => self.emit(from, TransportEvent::Api { from, stream }),
            protocol if *protocol == RELAY_HOP && link.relay.is_none() => {
                self.on_hop_stream(from, stream)
            }
            protocol if *protocol == RELAY_STOP && link.relay.is_none() => {
                self.on_stop_stream(link, stream)
            }
            protocol if *protocol == RENEW => {
                let shared = self.shared.clone();
                let events = self.events.clone();
                tokio::spawn(async move {
                    let _ = join::serve_renewal(&shared, public_key, &events, &mut stream).await;
                });
            }
            protocol if *protocol == HELLO => {
                let shared = self.shared.clone();
                let events = self.events.clone();
                let link = link.clone();
                tokio::spawn(async move {
                    let _ = serve_refresh(&shared, &link, &public_key, &events, &mut stream).await;
                });
            }
            protocol if *protocol == SECRET => {
                let shared = self.shared.clone();
                let events = self.events.clone();
                let limit = self.secrets.clone();
                tokio::spawn(async move {
                    if let Err(error) =
                        secret::serve(&shared, from, &events, &limit, &mut stream).await
                    {
                        tracing::debug!(node = %from, %error, "failed to serve a request for a secret");
                    }
                });
            }
            _ => {} // A link has no use for a join, a second control stream or a circuit within a circuit.
        }
    }
}

/// Handles a new certificate that a linked node presents. If it is invalid, the link continues with the old one until
/// that expires.
async fn serve_refresh(
    shared: &SharedState,
    link: &Link,
    public_key: &[u8; 32],
    events: &mpsc::Sender<TransportEvent>,
    stream: &mut PeerStream,
) -> io::Result<()> {
    let handshake::Greeting { purpose, peer, .. } =
        handshake::read_hello(shared, public_key, stream).await?;
    if purpose != Purpose::Refresh {
        return handshake::reply(shared, Some(Refusal::Duplicate), stream).await;
    }

    match peer {
        Err(refusal) => handshake::reply(shared, Some(refusal), stream).await,
        Ok(peer) => {
            link.set_certificate(peer.certificate);
            let node = peer.certificate.node;
            let granted = peer.certificate.granted;
            let _ = events
                .send(TransportEvent::Refreshed { node, granted })
                .await;
            handshake::reply(shared, None, stream).await
        }
    }
}
