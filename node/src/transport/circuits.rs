//! A libp2p transport whose connections are circuits: streams that a relay joins to each other.
//!
//! Noise, Yamux and the handshake run on a circuit as on a TCP connection, so the relay can neither read nor forge
//! anything. The event loop opens and accepts the streams, and passes them to this transport.

use std::collections::VecDeque;
use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use libp2p::Multiaddr;
use libp2p::core::transport::{DialOpts, ListenerId, Transport, TransportError, TransportEvent};
use parking_lot::Mutex;
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};

use super::stream::PeerStream;

/// Upper bound on inbound circuits that wait for the `Swarm`. More are dropped, and their nodes dial again.
const INBOUND_MAX: usize = 64;

type Circuit = Compat<PeerStream>;

/// The transport. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Circuits(Arc<Mutex<Pending>>);

#[derive(Default)]
struct Pending {
    outbound: Option<BoxFuture<'static, io::Result<Circuit>>>,
    inbound: VecDeque<(Multiaddr, Circuit)>,
    waker: Option<Waker>,
}

impl Circuits {
    /// Sets the circuit that the next dial of a circuit address returns.
    pub(super) fn prepare_dial(
        &self,
        opening: impl Future<Output = io::Result<PeerStream>> + Send + 'static,
    ) {
        self.0.lock().outbound = Some(opening.map_ok(TokioAsyncReadCompatExt::compat).boxed());
    }

    /// Passes on a circuit that another node has opened.
    pub(super) fn accept(&self, address: Multiaddr, stream: PeerStream) {
        let mut pending = self.0.lock();
        pending.inbound.push_back((address, stream.compat()));
        pending.inbound.truncate(INBOUND_MAX);
        if let Some(waker) = pending.waker.take() {
            waker.wake();
        }
    }
}

impl Transport for Circuits {
    type Output = Circuit;
    type Error = io::Error;
    type ListenerUpgrade = Ready<io::Result<Circuit>>;
    type Dial = BoxFuture<'static, io::Result<Circuit>>;

    fn listen_on(
        &mut self,
        _: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        Err(TransportError::MultiaddrNotSupported(address))
    }

    fn remove_listener(&mut self, _: ListenerId) -> bool {
        false
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        _: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        if super::multiaddr::relay_of(&address).is_none() {
            return Err(TransportError::MultiaddrNotSupported(address));
        }

        let circuit = self.0.lock().outbound.take();
        circuit.ok_or(TransportError::MultiaddrNotSupported(address))
    }

    fn poll(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        let mut pending = self.0.lock();
        let Some((address, circuit)) = pending.inbound.pop_front() else {
            pending.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };

        Poll::Ready(TransportEvent::Incoming {
            listener_id: ListenerId::next(),
            upgrade: ready(Ok(circuit)),
            local_addr: Multiaddr::empty(),
            send_back_addr: address,
        })
    }
}
