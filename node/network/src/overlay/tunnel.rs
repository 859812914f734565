//! The fallback path, which always works: tunnels IP packets between two nodes' routers over their encrypted link, and
//! needs no additional open port.
//!
//! Each node opens a stream to every node that it sends to. Each packet on it is preceded by its length in two bytes,
//! big-endian, and by the offload header (see [`super::tun`]). Packets are dropped when queues are full, as in any
//! network, so that senders slow down. A packet that begins with [`SIGNAL`] is a message about faster paths.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use shoal_control::limits::token_bucket::TokenBucket;
use shoal_control::network::overlay::Plan;
use shoal_control::network::overlay::backlog::Backlog;
use shoal_control::network::overlay::paths::{Candidate, Event};
use shoal_protocol::network::overlay_path::Signal;
use shoal_protocol::{NodeId, Time, codec};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, BufWriter, Interest};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::links::{Incoming, LinksCell, Outgoing};
use super::metrics::OverlayMetrics;
use super::tun::{self, HEADER_BYTES};
use crate::kernel::route_mtu;

/// Maximum number of packets queued for one node: 8 MiB if all have the maximum size.
const QUEUE_MAX: usize = 128;

/// Time without packets after which a stream is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Delay before a failed stream to a node is reopened. Packets for the node are dropped meanwhile.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Size of the buffers for reading from and writing to a stream, in bytes.
const BUFFER_BYTES: usize = 128 * 1024;

/// First byte of a signal. No version of IP begins with it.
const SIGNAL: u8 = 0;

/// Rate limit for the signals of one node: a burst, then one per interval. Further ones are dropped.
const SIGNAL_BURST: u32 = 16;
const SIGNAL_INTERVAL: Duration = Duration::from_millis(250);

/// Minimum interval between two reports that packets for a node use the stream.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The state shared by the tasks that carry packets.
pub(super) struct Streams {
    /// Runtime of these tasks, whose threads are in the host's network namespace.
    runtime: Handle,
    plans: watch::Receiver<Arc<Plan>>,
    links: LinksCell,
    metrics: OverlayMetrics,
    /// Accepts signals and traffic reports. Both are repeated, so they may be dropped.
    paths: mpsc::Sender<Event>,
    queues: Mutex<BTreeMap<NodeId, (mpsc::Sender<Bytes>, Backlog)>>,
    signal_limits: Mutex<BTreeMap<NodeId, TokenBucket>>,
    started: Instant,
}

impl Streams {
    pub(super) fn new(
        runtime: Handle,
        plans: watch::Receiver<Arc<Plan>>,
        links: LinksCell,
        metrics: OverlayMetrics,
        paths: mpsc::Sender<Event>,
    ) -> Self {
        Self {
            runtime,
            plans,
            links,
            metrics,
            paths,
            queues: Mutex::default(),
            signal_limits: Mutex::default(),
            started: Instant::now(),
        }
    }

    /// Queues a packet for a node, and opens a stream if there is none.
    fn send(&self, node: NodeId, packet: Bytes) {
        let mut queues = self.queues.lock();
        let (queue, backlog) = queues
            .entry(node)
            .or_insert_with(|| (mpsc::channel(1).0, Backlog::default()));

        if queue.is_closed() {
            let (sender, packets) = mpsc::channel(QUEUE_MAX);
            *queue = sender;
            self.runtime.spawn(send_to_node(
                packets,
                node,
                self.links.clone(),
                self.metrics.clone(),
            ));
        }

        let waiting = QUEUE_MAX - queue.capacity();
        let is_admitted = waiting < QUEUE_MAX && backlog.admit(packet.len(), waiting, self.now());
        if !is_admitted || queue.try_send(packet).is_err() {
            self.metrics.congested.inc();
        }
    }

    fn now(&self) -> Time {
        Time(0) + self.started.elapsed()
    }

    /// Forwards a signal, together with the addresses at which its sender may be reachable. Ignores a signal that this
    /// version cannot decode.
    fn receive_signal(&self, from: NodeId, frame: &[u8]) {
        if !self.admit_signal(from) {
            return;
        }
        let (Ok(signal), Some(links)) = (codec::decode_lenient(frame), self.links.get()) else {
            return;
        };

        let mut candidates = Vec::new();
        for address in links.addresses(from) {
            if let Ok(mtu) = route_mtu(address) {
                candidates.push(Candidate { address, mtu });
            }
        }
        let _ = self.paths.try_send(Event::Signal(from, signal, candidates));
    }

    /// Counts a signal against its sender's rate limit, and reports whether it is within the limit.
    fn admit_signal(&self, from: NodeId) -> bool {
        self.signal_limits
            .lock()
            .entry(from)
            .or_insert_with(|| TokenBucket::new(SIGNAL_BURST, SIGNAL_INTERVAL))
            .take(self.now())
    }
}

/// The tasks that carry packets. Dropping this stops them.
pub(super) struct Tunnel {
    streams: Arc<Streams>,
    tun: Arc<AsyncFd<OwnedFd>>,
    sending: JoinHandle<()>,
    /// The latest incoming stream of each node.
    receiving: BTreeMap<NodeId, JoinHandle<()>>,
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.sending.abort();
        for task in self.receiving.values() {
            task.abort();
        }
    }
}

impl Tunnel {
    /// Opens the interface for packets to other nodes. The router still has to bring it up.
    pub(super) fn start(streams: Arc<Streams>) -> io::Result<Self> {
        let entered = streams.runtime.enter();
        // SAFETY: the descriptor is owned, so it stays open and the same for as long as it is registered.
        let tun = Arc::new(unsafe { AsyncFd::register(tun::open()?) }.map_err(io::Error::from)?);
        let sending = tokio::spawn(dispatch(tun.clone(), streams.clone()));
        drop(entered);

        Ok(Self {
            streams,
            tun,
            sending,
            receiving: BTreeMap::new(),
        })
    }

    /// Stops the tasks that use the interface, so that it is released as soon as this is dropped.
    pub(super) async fn close(&mut self) {
        for task in self.receiving.values_mut().chain([&mut self.sending]) {
            task.abort();
            let _ = task.await;
        }
    }

    /// Reopens the interface if another process has removed it.
    pub(super) fn repair(&mut self) -> io::Result<()> {
        if self.sending.is_finished() {
            tracing::debug!("reopening the TUN interface");
            *self = Self::start(self.streams.clone())?;
        }
        Ok(())
    }

    /// Sends a signal to a node. It is dropped like a packet if the node cannot be reached.
    pub(super) fn send_signal(&self, node: NodeId, signal: &Signal) {
        let frame =
            codec::encode(signal).expect("a signal is far smaller than the limit of a frame");
        let packet = [&[0; HEADER_BYTES][..], &[SIGNAL], &frame].concat();
        self.streams.send(node, packet.into());
    }

    /// Receives the packets that another node sends on a stream, which replaces its earlier one.
    pub(super) fn receive(&mut self, from: NodeId, stream: Incoming) {
        let tun = self.tun.clone();
        let streams = self.streams.clone();
        let receiving = self.streams.runtime.spawn(async move {
            if let Err(error) = receive(from, stream, &tun, &streams).await {
                tracing::debug!(node = %from, %error, "a stream of packets ended");
            }
        });

        if let Some(earlier) = self.receiving.insert(from, receiving) {
            earlier.abort();
        }
    }
}

/// Forwards the router's packets to the nodes that own the destination addresses.
async fn dispatch(tun: Arc<AsyncFd<OwnedFd>>, streams: Arc<Streams>) {
    let mut buffer = vec![0; HEADER_BYTES + usize::from(u16::MAX)];
    let mut reported: BTreeMap<NodeId, Instant> = BTreeMap::new();

    loop {
        // Yields to the links' tasks during a flood of packets.
        tokio::task::consume_budget().await;

        let read = async {
            // When the interface is removed, the kernel reports an error and nothing to read.
            tun.ready(Interest::READABLE | Interest::ERROR)
                .await?
                .try_io(|tun| Ok(rustix::io::read(tun, &mut buffer[..])?))
                .map_err(|_| io::ErrorKind::WouldBlock.into())
        };
        let length = match read.await {
            Ok(Ok(length)) => length,
            Err(error) if io::Error::kind(&error) == io::ErrorKind::WouldBlock => continue,
            Err(error) | Ok(Err(error)) => {
                tracing::error!(%error, "failed to read packets for other nodes");
                return;
            }
        };

        let Some((_, to)) = addresses(&buffer[HEADER_BYTES.min(length)..length]) else {
            continue;
        };
        let Some(node) = streams.plans.borrow().node_of(to) else {
            continue;
        };
        streams.send(node, Bytes::copy_from_slice(&buffer[..length]));

        let is_report_due = reported
            .get(&node)
            .is_none_or(|last| last.elapsed() >= REPORT_INTERVAL);
        if is_report_due {
            reported.insert(node, Instant::now());
            let _ = streams.paths.try_send(Event::Traffic(node));
        }
    }
}

/// Sends packets to one node until there have been none for [`IDLE_TIMEOUT`].
async fn send_to_node(
    mut packets: mpsc::Receiver<Bytes>,
    node: NodeId,
    links: LinksCell,
    metrics: OverlayMetrics,
) {
    let sent = async {
        let links = links.get().ok_or(io::ErrorKind::NotConnected)?;
        let mut stream = BufWriter::with_capacity(BUFFER_BYTES, links.open(node).await?);

        while let Ok(Some(packet)) = timeout(IDLE_TIMEOUT, packets.recv()).await {
            // Only a write reveals that the stream's link has closed, and there may be a new link by now.
            let flush = packets.is_empty();
            if write_packet(&mut stream, &packet, flush).await.is_err() {
                stream = BufWriter::with_capacity(BUFFER_BYTES, links.open(node).await?);
                write_packet(&mut stream, &packet, true).await?;
            }
            metrics.sent.count(packet.len() - HEADER_BYTES);
        }

        stream.shutdown().await
    };

    if let Err(error) = sent.await {
        tracing::debug!(%node, %error, "failed to send packets to another node");
        tokio::time::sleep(RECONNECT_DELAY).await;
        metrics.unreachable.inc_by(packets.len() as u64);
    }
}

async fn write_packet(
    stream: &mut BufWriter<Outgoing>,
    packet: &[u8],
    flush: bool,
) -> io::Result<()> {
    let length = u16::try_from(packet.len() - HEADER_BYTES).map_err(io::Error::other)?;
    stream.write_u16(length).await?;
    stream.write_all(packet).await?;
    if flush { stream.flush().await } else { Ok(()) }
}

/// Forwards a node's packets to the router. Packets whose source address does not belong to that node are dropped.
async fn receive(
    from: NodeId,
    stream: Incoming,
    tun: &AsyncFd<OwnedFd>,
    streams: &Streams,
) -> io::Result<()> {
    let Streams { plans, metrics, .. } = streams;
    let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
    let mut buffer = vec![0; HEADER_BYTES + usize::from(u16::MAX)];

    loop {
        let length = match stream.read_u16().await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            length => HEADER_BYTES + usize::from(length?),
        };
        stream.read_exact(&mut buffer[..length]).await?;

        let source = addresses(&buffer[HEADER_BYTES..length]).map(|(source, _)| source);
        if source.is_some_and(|source| plans.borrow().node_of(source) == Some(from)) {
            // The kernel rejects malformed packets, and those for which it has no buffer space.
            let _ = rustix::io::write(tun.get_ref(), &buffer[..length]);
            metrics.received.count(length - HEADER_BYTES);
        } else if let [SIGNAL, frame @ ..] = &buffer[HEADER_BYTES..length] {
            streams.receive_signal(from, frame);
        } else {
            metrics.forged.inc();
        }
    }
}

/// Returns the source and destination of an IPv4 (RFC 791) or IPv6 (RFC 8200) packet.
fn addresses(packet: &[u8]) -> Option<(IpAddr, IpAddr)> {
    match packet.first()? >> 4 {
        4 => address_at::<4>(packet, 12).zip(address_at::<4>(packet, 16)),
        6 => address_at::<16>(packet, 8).zip(address_at::<16>(packet, 24)),
        _ => None,
    }
}

/// Reads the address of `N` bytes at an offset of a packet.
fn address_at<const N: usize>(packet: &[u8], offset: usize) -> Option<IpAddr>
where
    IpAddr: From<[u8; N]>,
{
    let octets = packet.get(offset..)?.first_chunk::<N>()?;
    Some(IpAddr::from(*octets))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    #[test]
    fn source_and_destination_are_parsed() {
        let mut packet = vec![0; 40];
        packet[0] = 0x45;
        packet[12..20].copy_from_slice(&[10, 0, 1, 2, 10, 0, 1, 9]);
        assert_eq!(
            addresses(&packet[..20]),
            Some(([10, 0, 1, 2].into(), [10, 0, 1, 9].into()))
        );
        assert_eq!(addresses(&packet[..19]), None);
        packet[0] = 0x60;
        let from: Ipv6Addr = "fd00:1::a00:102".parse().unwrap();
        let to: Ipv6Addr = "fd00:1::a00:109".parse().unwrap();
        packet[8..40].copy_from_slice(&[from.octets(), to.octets()].concat());
        assert_eq!(addresses(&packet), Some((from.into(), to.into())));
        assert_eq!(addresses(&packet[..39]), None);
        packet[0] = 0x50;
        assert_eq!((addresses(&packet), addresses(&[])), (None, None));
    }
}
