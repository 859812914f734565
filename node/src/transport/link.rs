//! A link: the control stream to an admitted peer, its bounded queues, and the two tasks that read and write it.
//!
//! Links to the same node never overlap: the reader of a link waits for that of its predecessor before it reports
//! anything. The owner therefore always sees a node's `Up`, messages and `Down` in this order.
//!
//! A link that is replaced *drains*: its connection stays until its tunnels and API calls have ended, since it may only
//! be waiting for TCP's next retransmission.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use libp2p::swarm::ConnectionId;
use libp2p::{PeerId, StreamProtocol};
use parking_lot::Mutex;
use shoal_identity::Certificate;
use shoal_protocol::codec::{self, CodecError, FRAME_BYTES_MAX};
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::{Level, NodeId};
use shoal_semaphore::Limits;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::activity::Activity;
use super::bypass::Bypass;
use super::protocols::{DATAGRAMS, PACKETS};
use super::silence::{
    GracePeriod, HEALTHY_SILENCE_MAX, SILENCE_MAX, SILENCE_STEP, Silence, Verdict,
};
use super::socket::{SocketInfo, Sockets};
use super::stream::{LinkTie, PeerStream};
use super::wire::{self, LENGTH_BYTES};
use super::{Priority, TransportEvent};

/// Upper bound on frames in each of a peer's two queues. More are dropped.
const QUEUE_FRAMES_MAX: usize = 1024;

/// Queued bytes for one peer at which high-priority messages are dropped.
const QUEUE_BYTES_MAX: usize = 16 << 20;

/// Queued bytes for one peer at which bulk messages are dropped.
const BULK_BYTES_MAX: usize = 8 << 20;

/// Number of bytes that are gathered for one write to the stream.
const BATCH_BYTES: usize = 64 << 10;

/// Size of the read buffer, unless a longer frame is arriving.
const READ_BYTES: usize = 8 << 10;

/// Interval after which a keep-alive is sent on an idle link.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Limits on the streams that one side may open besides the control stream, in total and per node. Both sides together
/// stay below Yamux's limit, which would close the connection.
pub(super) const STREAMS: Limits = Limits::new(24_576, 1536);

/// The peer of a link, as it presented itself in the handshake.
#[derive(Debug, Clone, Copy)]
pub(super) struct Peer {
    /// The verified certificate.
    pub(super) certificate: Certificate,
    /// Random number of the peer's process, which changes when it restarts.
    pub(super) incarnation: u64,
    /// Address that the peer advertises.
    pub(super) advertise: SocketAddr,
    /// True if this node dialled the peer.
    pub(super) dialled: bool,
}

/// A link to an admitted node.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) connection: ConnectionId,
    pub(super) peer_id: PeerId,
    /// Address at the other end of the connection; the relay's if there is one.
    pub(super) remote: SocketAddr,
    pub(super) relay: Option<NodeId>,
    /// Random number that distinguishes this link from others to the same node.
    pub(super) serial: u64,
    /// The peer, as it was when the link began.
    pub(super) peer: Peer,
    /// The highest level that both nodes support.
    pub(super) level: Level,
    /// The certificate that the peer presented last.
    certificate: Mutex<Certificate>,
    high: mpsc::Sender<Queued>,
    bulk: mpsc::Sender<Queued>,
    queued: Arc<AtomicUsize>,
    closing: CancellationToken,
    /// Cancelled when the link is replaced or closed.
    pub(super) retired: CancellationToken,
    pub(super) bypass: Bypass,
    replaced: AtomicBool,
    activity: Arc<Activity>,
    grace_period: Mutex<GracePeriod>,
    stalled: AtomicBool,
    obsolete: AtomicBool,
    /// When the last stream was opened on the link; `None` if none was.
    last_stream: Mutex<Option<Instant>>,
    pub(super) started: Instant,
    last_read_ms: AtomicU64,
    /// Round-trip time of the last ping in microseconds; 0 before the first reply.
    round_trip_us: AtomicU64,
}

/// A frame in a queue. Dropping it subtracts its size from the queued bytes.
#[derive(Debug)]
struct Queued {
    frame: Bytes,
    budget: Arc<AtomicUsize>,
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.budget.fetch_sub(self.frame.len(), Ordering::Relaxed);
    }
}

/// The receiving ends of a link's queues.
pub(super) struct Queues {
    high: mpsc::Receiver<Queued>,
    bulk: mpsc::Receiver<Queued>,
}

impl Queues {
    /// Takes the next frame without waiting, high priority first.
    fn try_recv(&mut self) -> Option<Queued> {
        self.high.try_recv().or_else(|_| self.bulk.try_recv()).ok()
    }
}

/// A peer's violation of the protocol on the control stream.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Violation {
    #[error("a frame of {length} bytes is over the limit of {FRAME_BYTES_MAX}")]
    FrameTooLarge { length: usize },
    #[error(transparent)]
    Malformed(CodecError),
}

/// What the reader of a link needs when the link falls silent.
pub(super) struct Watch<F> {
    pub(super) sockets: Sockets,
    /// Called repeatedly while the link is stalled.
    pub(super) redial: F,
}

impl Link {
    /// Creates a link and the queues for [`Link::run`].
    pub(super) fn new(
        connection: ConnectionId,
        peer_id: PeerId,
        remote: SocketAddr,
        relay: Option<NodeId>,
        peer: Peer,
        level: Level,
    ) -> (Arc<Self>, Queues) {
        let (high, high_queue) = mpsc::channel(QUEUE_FRAMES_MAX);
        let (bulk, bulk_queue) = mpsc::channel(QUEUE_FRAMES_MAX);
        let closing = CancellationToken::new();

        let link = Self {
            connection,
            peer_id,
            remote,
            relay,
            serial: rand::random(),
            peer,
            level,
            certificate: Mutex::new(peer.certificate),
            high,
            bulk,
            queued: Arc::default(),
            retired: closing.child_token(),
            closing,
            bypass: Bypass::default(),
            activity: Arc::default(),
            grace_period: Mutex::default(),
            stalled: AtomicBool::new(false),
            obsolete: AtomicBool::new(false),
            replaced: AtomicBool::new(false),
            last_stream: Mutex::default(),
            started: Instant::now(),
            last_read_ms: AtomicU64::new(0),
            round_trip_us: AtomicU64::new(0),
        };

        let queues = Queues {
            high: high_queue,
            bulk: bulk_queue,
        };
        (Arc::new(link), queues)
    }

    pub(super) fn node(&self) -> NodeId {
        self.peer.certificate.node
    }

    /// Returns the address that was dialled, or else the source with the advertised port; `None` behind a relay.
    pub(super) fn observed_address(&self) -> Option<SocketAddr> {
        if self.relay.is_some() {
            return None;
        }

        let port = if self.peer.dialled {
            self.remote.port()
        } else {
            self.peer.advertise.port()
        };
        Some(SocketAddr::new(self.remote.ip(), port))
    }

    /// Returns what the kernel knows of the connection; `None` behind a relay.
    pub(super) fn socket(&self, sockets: &Sockets) -> Option<SocketInfo> {
        if self.relay.is_some() {
            return None;
        }
        sockets.info(self.remote, self.started)
    }

    /// Returns the certificate that the peer presented last.
    pub(super) fn certificate(&self) -> Certificate {
        *self.certificate.lock()
    }

    /// Records that the peer has presented a new certificate.
    pub(super) fn set_certificate(&self, certificate: Certificate) {
        *self.certificate.lock() = certificate;
    }

    /// Returns the round-trip time of the last ping; `None` before the first reply.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        match self.round_trip_us.load(Ordering::Relaxed) {
            0 => None,
            micros => Some(Duration::from_micros(micros)),
        }
    }

    /// Records the round-trip time of a ping.
    pub(super) fn record_round_trip(&self, round_trip: Duration) {
        self.round_trip_us
            .store((round_trip.as_micros() as u64).max(1), Ordering::Relaxed);
    }

    /// Sets the silence after which the link is closed.
    pub(super) fn set_grace_period(&self, grace_period: GracePeriod) {
        *self.grace_period.lock() = grace_period;
    }

    /// Returns true if the link is silent or obsolete, and stays open only until another connection works.
    pub(super) fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed) || self.obsolete.load(Ordering::Relaxed)
    }

    /// Records whether the link's underlying path is gone: its source address, or the link to its relay.
    pub(super) fn set_obsolete(&self, is_obsolete: bool) {
        self.obsolete.store(is_obsolete, Ordering::Relaxed);
    }

    /// Queues a frame. Returns false and drops the frame if the queue is full.
    pub(super) fn send(&self, frame: Bytes, priority: Priority) -> bool {
        let (queue, limit) = match priority {
            Priority::High => (&self.high, QUEUE_BYTES_MAX),
            Priority::Bulk => (&self.bulk, BULK_BYTES_MAX),
        };

        let before = self.queued.fetch_add(frame.len(), Ordering::Relaxed);
        let queued = Queued {
            frame,
            budget: self.queued.clone(),
        };
        before < limit && queue.try_send(queued).is_ok()
    }

    /// Ends the link. The owner gets a `Down` event.
    pub(super) fn close(&self) {
        self.closing.cancel();
    }

    /// Records that a stream was opened. Streams of packets do not drain, as their senders simply open new ones.
    pub(super) fn register_stream(&self, protocol: &StreamProtocol) -> LinkTie {
        *self.last_stream.lock() = Some(Instant::now());
        let ended = if [PACKETS, DATAGRAMS].contains(protocol) {
            &self.retired
        } else {
            &self.closing
        };
        LinkTie {
            ended: ended.clone(),
            activity: self.activity.clone(),
        }
    }

    /// Returns true if a stream was opened within this time.
    pub(super) fn has_stream_within(&self, time: Duration) -> bool {
        self.last_stream
            .lock()
            .is_some_and(|at| at.elapsed() < time)
    }

    /// Drains the link because another one to the same process replaces it. The owner gets no event.
    pub(super) fn replace(&self, successor: &Self) {
        successor.set_grace_period(*self.grace_period.lock());
        if self.relay == successor.relay
            && let Some(round_trip) = self.round_trip()
        {
            successor.record_round_trip(round_trip);
        }
        self.replaced.store(true, Ordering::SeqCst);
        self.retired.cancel();
    }

    /// Returns true if a new connection to the same node replaces this link.
    ///
    /// A connection from a restarted process always does, and any connection replaces a link that seems dead. Otherwise
    /// direct wins over relayed. Among equals, the newer wins if the same side dialled or has moved, as that side has
    /// given up the older. If both sides dialled simultaneously, both keep the one that the lower node ID dialled.
    pub(super) fn yields_to(
        &self,
        new: &Peer,
        remote: SocketAddr,
        relay: Option<NodeId>,
        own: NodeId,
    ) -> bool {
        let has_restarted = new.incarnation != self.peer.incarnation;
        if has_restarted || self.is_stalled() || self.silence() > HEALTHY_SILENCE_MAX {
            return true;
        }

        if relay.is_some() != self.relay.is_some() {
            return relay.is_none();
        }

        let has_moved = (relay.is_some() || remote.ip() != self.remote.ip())
            && self.started.elapsed() > SILENCE_MAX;
        let same_side_dialled = new.dialled == self.peer.dialled;
        let lower_id_dialled = new.dialled == (own < new.certificate.node);
        has_moved || same_side_dialled || lower_id_dialled
    }

    /// Spawns the link's tasks. The returned task ends after the link's last event was delivered, and returns true if
    /// that was `Down`.
    pub(super) fn run<E, F>(
        self: &Arc<Self>,
        stream: PeerStream,
        queues: Queues,
        predecessor: Option<JoinHandle<bool>>,
        events: mpsc::Sender<TransportEvent>,
        watch: Watch<impl Fn() + Send + Sync + 'static>,
        ended: E,
    ) -> JoinHandle<bool>
    where
        E: FnOnce(Arc<Link>, Option<Violation>) -> F + Send + 'static,
        F: Future<Output = ()> + Send,
    {
        let (mut reader, writer) = tokio::io::split(stream);
        let link = self.clone();
        let writing = tokio::spawn(link.clone().write(writer, queues));

        tokio::spawn(async move {
            let is_new = match predecessor {
                Some(predecessor) => predecessor.await.unwrap_or(true),
                None => true,
            };
            if is_new {
                let _ = events.send(link.up_event()).await;
            }

            let violation = link
                .retired
                .run_until_cancelled(link.read(&mut reader, &events, watch))
                .await
                .and_then(Result::err);

            // The end of a link that still works must not reach the peer before the start of its successor.
            let is_in_use = link.has_streams() || link.relay.is_some();
            if link.replaced.load(Ordering::SeqCst) && is_in_use && violation.is_none() {
                tokio::spawn(async move {
                    link.closing
                        .run_until_cancelled(link.drain(&mut reader))
                        .await;
                    link.close();
                    writing.abort();
                    ended(link, None).await;
                });
                return false;
            }

            link.close();
            writing.abort();
            let node = link.peer.certificate.node;
            ended(link.clone(), violation).await;
            let is_down = !link.replaced.load(Ordering::SeqCst);
            if is_down {
                let _ = events.send(TransportEvent::Down { node }).await;
            }
            is_down
        })
    }

    fn up_event(&self) -> TransportEvent {
        TransportEvent::Up {
            node: self.node(),
            granted: self.peer.certificate.granted,
            address: self.peer.advertise,
            incarnation: self.peer.incarnation,
        }
    }

    /// Reads messages until the stream ends or stays silent for too long. Fails only if the peer violates the protocol.
    async fn read(
        &self,
        reader: &mut ReadHalf<PeerStream>,
        events: &mpsc::Sender<TransportEvent>,
        Watch { sockets, redial }: Watch<impl Fn()>,
    ) -> Result<(), Violation> {
        let from = self.peer.certificate.node;
        let mut buffer = BytesMut::new();
        let mut silence = Silence::default();

        loop {
            buffer.reserve(READ_BYTES);
            let started = Instant::now();
            let read = tokio::select! {
                read = tokio::time::timeout(SILENCE_STEP, reader.read_buf(&mut buffer)) => Some(read),
                () = self.activity.reported() => None,
            };
            let has_read = read.is_some();

            match read {
                // Data has arrived on another stream of the link.
                None => {
                    let event = TransportEvent::DataReceived { from };
                    if events.send(event).await.is_err() {
                        return Ok(());
                    }
                }
                Some(Err(_elapsed)) => {
                    let is_acknowledged = self
                        .socket(&sockets)
                        .is_some_and(|socket| socket.ack_wait < SILENCE_STEP);
                    match silence.step(
                        started.elapsed(),
                        is_acknowledged,
                        *self.grace_period.lock(),
                    ) {
                        Verdict::Wait => {}
                        Verdict::Redial => {
                            self.stalled.store(true, Ordering::Relaxed);
                            redial();
                        }
                        Verdict::Close => {
                            tracing::debug!(node = %from, "closing a link that has been silent for too long");
                            return Ok(());
                        }
                    }
                    continue;
                }
                Some(Ok(Err(_) | Ok(0))) => return Ok(()),
                Some(Ok(Ok(_))) => {}
            }

            silence = Silence::default();
            self.stalled.store(false, Ordering::Relaxed);
            self.last_read_ms
                .store(self.started.elapsed().as_millis() as u64, Ordering::Relaxed);

            // A ping may be waiting behind bulk data, so the keep-alive of a link in use counts as its response.
            let is_keepalive = buffer[..] == [0; LENGTH_BYTES] && self.has_streams();
            while let Some(received) = take_message(&mut buffer)? {
                if events.send(received.into_event(from)).await.is_err() {
                    return Ok(());
                }
            }

            let has_partial_message = has_read && !buffer.is_empty();
            if is_keepalive || has_partial_message {
                self.activity.record();
            }
        }
    }

    /// Returns once the streams of a replaced link have ended, or its connection has. Late messages are discarded, as
    /// newer ones have overtaken them.
    async fn drain(&self, reader: &mut ReadHalf<PeerStream>) {
        // TCP doubles its timeout, so a connection stalls for up to twice as long as the outage.
        let limit = self.grace_period.lock().limit() * 2;
        let mut discarded = vec![0; READ_BYTES];
        let mut used_at = Instant::now();

        // The last bytes of a stream may still be in transit after it was dropped here.
        while used_at.elapsed() < limit {
            let Ok(Ok(1..)) = tokio::time::timeout(limit, reader.read(&mut discarded)).await else {
                return;
            };
            if self.has_streams() {
                used_at = Instant::now();
            }
        }
    }

    pub(super) fn has_streams(&self) -> bool {
        self.streams() > 0
    }

    /// Returns the number of open streams other than the control stream.
    pub(super) fn streams(&self) -> usize {
        Arc::strong_count(&self.activity) - 1
    }

    async fn write(self: Arc<Self>, mut writer: WriteHalf<PeerStream>, mut queues: Queues) {
        // The peer learns of the stream only with its first bytes, so an empty frame is sent at once.
        let mut batch = BytesMut::from(&[0; LENGTH_BYTES][..]);
        loop {
            if writer.write_all(&batch).await.is_err() || writer.flush().await.is_err() {
                return self.close();
            }
            batch.clear();
            if batch.capacity() > BATCH_BYTES * 4 {
                batch = BytesMut::new();
            }

            let mut next = tokio::select! {
                biased;
                queued = queues.high.recv() => queued,
                queued = queues.bulk.recv() => queued,
                () = tokio::time::sleep(KEEPALIVE_INTERVAL) => {
                    batch.extend_from_slice(&[0; LENGTH_BYTES]);
                    None
                }
            };

            while let Some(queued) = next {
                batch.extend_from_slice(&wire::length(&queued.frame));
                batch.extend_from_slice(&queued.frame);
                next = if batch.len() < BATCH_BYTES {
                    queues.try_recv()
                } else {
                    None
                };
            }
        }
    }

    /// Returns the time since data last arrived.
    fn silence(&self) -> Duration {
        let last_read = Duration::from_millis(self.last_read_ms.load(Ordering::Relaxed));
        self.started.elapsed().saturating_sub(last_read)
    }
}

/// A complete message.
#[derive(Debug, PartialEq)]
enum Received {
    Known(Box<PeerMessage>),
    /// The number of a message kind from a newer version. It is safe to skip.
    Unknown(u32),
}

impl Received {
    fn into_event(self, from: NodeId) -> TransportEvent {
        match self {
            Self::Known(message) => TransportEvent::Message {
                from,
                message: *message,
            },
            Self::Unknown(number) => TransportEvent::Unknown { from, number },
        }
    }
}

/// Removes the next complete message from the front of the buffer; `None` if more has to be read.
fn take_message(buffer: &mut BytesMut) -> Result<Option<Received>, Violation> {
    while let Some(length) = buffer.first_chunk::<LENGTH_BYTES>() {
        let length = u32::from_be_bytes(*length) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(Violation::FrameTooLarge { length });
        }
        if buffer.len() < LENGTH_BYTES + length {
            buffer.reserve((LENGTH_BYTES + length - buffer.len()).min(BATCH_BYTES));
            return Ok(None);
        }

        // An empty frame is a keep-alive, and is skipped.
        buffer.advance(LENGTH_BYTES);
        if length > 0 {
            let frame = buffer.split_to(length);
            return match codec::decode_lenient(&frame) {
                Ok(message) => Ok(Some(Received::Known(message))),
                Err(CodecError::UnknownVariant { number }) => Ok(Some(Received::Unknown(number))),
                Err(error) => Err(Violation::Malformed(error)),
            };
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use shoal_protocol::WallTime;

    use super::*;

    #[test]
    fn frames_are_taken_whole_and_in_order() {
        let mut buffer = BytesMut::new();
        let frame = codec::encode(&PeerMessage::Gossip(vec![7; 100])).unwrap();
        buffer.extend_from_slice(&[0; LENGTH_BYTES]);
        buffer.extend_from_slice(&wire::length(&frame));
        buffer.extend_from_slice(&frame[..50]);
        assert_eq!(take_message(&mut buffer), Ok(None));
        buffer.extend_from_slice(&frame[50..]);
        assert_eq!(
            take_message(&mut buffer),
            Ok(Some(Received::Known(
                PeerMessage::Gossip(vec![7; 100]).into()
            )))
        );
        assert_eq!(take_message(&mut buffer), Ok(None));
        assert!(buffer.is_empty());
    }

    #[test]
    fn a_kind_of_message_that_was_added_later_is_skipped() {
        let known = PeerMessage::Ping {
            digest: 5,
            clock: WallTime(0),
        };
        let ping = codec::encode(&known).unwrap();
        let later = [codec::VERSION, 99, 1, 2, 3];
        let grown = [ping.as_slice(), &[0, 1, 2]].concat();
        let mut buffer = BytesMut::new();
        for frame in [&later[..], &grown] {
            buffer.extend_from_slice(&wire::length(frame));
            buffer.extend_from_slice(frame);
        }
        assert_eq!(take_message(&mut buffer), Ok(Some(Received::Unknown(99))));
        assert_eq!(
            take_message(&mut buffer),
            Ok(Some(Received::Known(known.into())))
        );
        assert!(buffer.is_empty());
    }

    #[test]
    fn oversized_and_malformed_frames_are_violations() {
        let mut buffer = BytesMut::from(&u32::MAX.to_be_bytes()[..]);
        assert!(take_message(&mut buffer).is_err());
        let mut buffer = BytesMut::from(&[0, 0, 0, 2, 1, 255][..]);
        assert!(take_message(&mut buffer).is_err());
    }
}
