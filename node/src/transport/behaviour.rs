//! A libp2p behaviour that opens and accepts streams on particular connections.
//!
//! `libp2p-stream` is similar, but opens streams on any connection to a peer, and drops inbound streams while another
//! one waits. Here nodes are admitted per connection, and no tunnel of a burst may be lost. Inbound streams are
//! therefore events that name their connection, and outbound ones are requested for a connection.

use std::collections::VecDeque;
use std::fmt;
use std::future::{Ready, ready};
use std::io;
use std::task::{Context, Poll};

use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::core::upgrade::{InboundUpgrade, OutboundUpgrade, UpgradeInfo};
use libp2p::swarm::handler::{
    ConnectionEvent, DialUpgradeError, FullyNegotiatedInbound, FullyNegotiatedOutbound,
    StreamUpgradeError,
};
use libp2p::swarm::{
    ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId, FromSwarm,
    NetworkBehaviour, NotifyHandler, Stream, StreamProtocol, SubstreamProtocol, ToSwarm,
};
use libp2p::{Multiaddr, PeerId};
use tokio::sync::oneshot;

/// Upper bound on inbound streams of one connection that wait for the event loop. More are dropped, which the opener
/// notices.
const INBOUND_WAITING_MAX: usize = 512;

/// Receives the opened stream with its protocol, or the error.
pub(super) type OpenReply = oneshot::Sender<io::Result<(Stream, StreamProtocol)>>;

/// A request to open a stream with the first of these protocols that the peer supports.
pub(super) struct Open {
    protocols: Vec<StreamProtocol>,
    reply: OpenReply,
}

/// A stream that a peer opened.
pub(super) struct Inbound {
    pub(super) connection: ConnectionId,
    pub(super) protocol: StreamProtocol,
    pub(super) stream: Stream,
}

/// The network behaviour: accepts streams of the given protocols and opens streams on request.
pub(super) struct Streams {
    accepted: Vec<StreamProtocol>,
    requests: VecDeque<(PeerId, ConnectionId, Open)>,
    arrived: VecDeque<Inbound>,
}

impl Streams {
    /// Creates a behaviour that accepts streams of these protocols.
    pub(super) fn new(accepted: Vec<StreamProtocol>) -> Self {
        Self {
            accepted,
            requests: VecDeque::new(),
            arrived: VecDeque::new(),
        }
    }

    /// Replaces the protocols that later connections accept.
    pub(super) fn set_accepted(&mut self, accepted: Vec<StreamProtocol>) {
        self.accepted = accepted;
    }

    /// Opens a stream on a connection, with the first of these protocols that the peer supports. If the connection ends
    /// first, the sender of the reply is dropped.
    ///
    /// The last protocol is selected optimistically if the peer rejects all others, so that data can follow without
    /// delay.
    pub(super) fn open(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        protocols: Vec<StreamProtocol>,
        reply: OpenReply,
    ) {
        self.requests
            .push_back((peer, connection, Open { protocols, reply }));
    }

    fn handler(&self) -> Handler {
        Handler {
            accepted: self.accepted.clone(),
            requests: VecDeque::new(),
            arrived: VecDeque::new(),
        }
    }
}

impl NetworkBehaviour for Streams {
    type ConnectionHandler = Handler;
    type ToSwarm = Inbound;

    fn handle_established_inbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(self.handler())
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(self.handler())
    }

    fn on_swarm_event(&mut self, _: FromSwarm<'_>) {}

    fn on_connection_handler_event(
        &mut self,
        _: PeerId,
        connection: ConnectionId,
        event: Negotiated,
    ) {
        let Negotiated { protocol, stream } = event;
        self.arrived.push_back(Inbound {
            connection,
            protocol,
            stream,
        });
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Inbound, Open>> {
        if let Some((peer_id, connection, event)) = self.requests.pop_front() {
            return Poll::Ready(ToSwarm::NotifyHandler {
                peer_id,
                handler: NotifyHandler::One(connection),
                event,
            });
        }

        match self.arrived.pop_front() {
            Some(inbound) => Poll::Ready(ToSwarm::GenerateEvent(inbound)),
            None => Poll::Pending,
        }
    }
}

/// The part of the behaviour that handles one connection.
pub(super) struct Handler {
    accepted: Vec<StreamProtocol>,
    requests: VecDeque<Open>,
    arrived: VecDeque<Negotiated>,
}

/// A stream that the peer opened on this connection.
pub(super) struct Negotiated {
    protocol: StreamProtocol,
    stream: Stream,
}

impl ConnectionHandler for Handler {
    type FromBehaviour = Open;
    type ToBehaviour = Negotiated;
    type InboundProtocol = Protocols;
    type OutboundProtocol = Protocols;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = OpenReply;

    fn listen_protocol(&self) -> SubstreamProtocol<Protocols, ()> {
        SubstreamProtocol::new(Protocols(self.accepted.clone()), ())
    }

    fn connection_keep_alive(&self) -> bool {
        true // The event loop decides which connections end, and when.
    }

    fn poll(
        &mut self,
        _: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Protocols, OpenReply, Negotiated>> {
        if let Some(Open { protocols, reply }) = self.requests.pop_front() {
            let protocol = SubstreamProtocol::new(Protocols(protocols), reply);
            return Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol });
        }

        match self.arrived.pop_front() {
            Some(negotiated) => Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(negotiated)),
            None => Poll::Pending,
        }
    }

    fn on_behaviour_event(&mut self, open: Open) {
        self.requests.push_back(open);
    }

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<'_, Protocols, Protocols, (), OpenReply>,
    ) {
        // If the receiver of a reply is gone, the stream is dropped here, which closes it.
        match event {
            ConnectionEvent::FullyNegotiatedInbound(FullyNegotiatedInbound {
                protocol: (stream, protocol),
                ..
            }) => {
                self.arrived.push_back(Negotiated { protocol, stream });
                self.arrived.truncate(INBOUND_WAITING_MAX);
            }
            ConnectionEvent::FullyNegotiatedOutbound(FullyNegotiatedOutbound {
                protocol,
                info,
            }) => {
                let _ = info.send(Ok(protocol));
            }
            ConnectionEvent::DialUpgradeError(DialUpgradeError { info, error }) => {
                let error = match error {
                    StreamUpgradeError::Timeout => io::ErrorKind::TimedOut.into(),
                    StreamUpgradeError::NegotiationFailed => io::ErrorKind::Unsupported.into(),
                    StreamUpgradeError::Io(error) => error,
                    StreamUpgradeError::Apply(never) => match never {},
                };
                let _ = info.send(Err(error));
            }
            _ => {} // The enum is non-exhaustive and foreign; the other events are irrelevant here.
        }
    }
}

/// An upgrade that negotiates one of several protocols and returns the plain stream.
pub(super) struct Protocols(Vec<StreamProtocol>);

impl UpgradeInfo for Protocols {
    type Info = StreamProtocol;
    type InfoIter = std::vec::IntoIter<StreamProtocol>;

    fn protocol_info(&self) -> Self::InfoIter {
        self.0.clone().into_iter()
    }
}

impl InboundUpgrade<Stream> for Protocols {
    type Output = (Stream, StreamProtocol);
    type Error = !;
    type Future = Ready<Result<Self::Output, !>>;

    fn upgrade_inbound(self, stream: Stream, protocol: StreamProtocol) -> Self::Future {
        ready(Ok((stream, protocol)))
    }
}

impl OutboundUpgrade<Stream> for Protocols {
    type Output = (Stream, StreamProtocol);
    type Error = !;
    type Future = Ready<Result<Self::Output, !>>;

    fn upgrade_outbound(self, stream: Stream, protocol: StreamProtocol) -> Self::Future {
        ready(Ok((stream, protocol)))
    }
}

impl fmt::Debug for Open {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Open({:?})", self.protocols)
    }
}

impl fmt::Debug for Inbound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Inbound({}, {})", self.connection, self.protocol)
    }
}

impl fmt::Debug for Negotiated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Negotiated({})", self.protocol)
    }
}
