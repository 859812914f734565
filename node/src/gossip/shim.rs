//! A transport for chitchat that exposes its messages as bytes.
//!
//! chitchat 0.13 does not export its wire codec, which only its own UDP socket can use. So two sockets on the loopback
//! interface do the encoding. Outgoing messages go from chitchat's socket to this module's and come out as bytes.
//! Incoming bytes go the other way and come out decoded. Both sockets check the sender of each datagram, since any
//! local process may send some.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use chitchat::ChitchatEnvelope;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport, UdpSocket};
use parking_lot::Mutex;
use shoal_protocol::NodeId;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

/// Timeout for a datagram between the two loopback sockets. If it expires, the message is considered undecodable.
const LOOPBACK_TIMEOUT: Duration = Duration::from_millis(100);

/// Size of the largest datagram over IPv4.
const DATAGRAM_BYTES_MAX: usize = 65_507;

const LOOPBACK: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

type Frame = (NodeId, Vec<u8>);

/// Returns the address by which chitchat identifies a partner: its ID, with port 0. Real addresses are ambiguous, as
/// nodes behind different NATs may have the same one.
pub(super) fn address_of(node: NodeId) -> SocketAddr {
    (Ipv6Addr::from_bits(node.0), 0).into()
}

fn node_at(address: SocketAddr) -> Option<NodeId> {
    let SocketAddr::V6(address) = address else {
        return None;
    };
    (address.port() == 0).then(|| NodeId(address.ip().to_bits()))
}

/// The transport, from which chitchat opens its only socket.
pub(super) struct Shim {
    advertise: SocketAddr,
    channels: Mutex<Option<(mpsc::Receiver<Frame>, mpsc::Sender<Frame>)>>,
    is_paused: Arc<AtomicBool>,
    /// Notified after chitchat has processed a message.
    processed: Arc<Notify>,
}

impl Shim {
    pub(super) fn new(
        advertise: SocketAddr,
        channels: (mpsc::Receiver<Frame>, mpsc::Sender<Frame>),
        is_paused: Arc<AtomicBool>,
        processed: Arc<Notify>,
    ) -> Self {
        Self {
            advertise,
            channels: Mutex::new(Some(channels)),
            is_paused,
            processed,
        }
    }
}

#[async_trait]
impl Transport for Shim {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let channels = self.channels.lock().take();
        let (inbound, outbound) = channels.context("the transport was opened before")?;

        let codec = UdpSocket::open(LOOPBACK).await?;
        let codec_address = codec.local_addr()?;
        let raw = tokio::net::UdpSocket::bind(LOOPBACK)
            .await
            .context("failed to bind a loopback socket")?;
        // A connected socket receives datagrams from its peer only.
        raw.connect(codec_address)
            .await
            .context("failed to connect two loopback sockets")?;
        let raw_address = raw
            .local_addr()
            .context("failed to read a socket's address")?;

        Ok(Box::new(ShimSocket {
            advertise: self.advertise,
            codec,
            raw,
            raw_address,
            inbound,
            outbound,
            is_paused: self.is_paused.clone(),
            processed: self.processed.clone(),
            decoding: None,
            decoded: VecDeque::new(),
            buffer: vec![0; DATAGRAM_BYTES_MAX],
        }))
    }
}

struct ShimSocket {
    advertise: SocketAddr,
    codec: UdpSocket,
    raw: tokio::net::UdpSocket,
    raw_address: SocketAddr,
    inbound: mpsc::Receiver<Frame>,
    outbound: mpsc::Sender<Frame>,
    is_paused: Arc<AtomicBool>,
    processed: Arc<Notify>,
    /// The sender of the frame that is being decoded. It is a field because `recv` may be cancelled midway.
    decoding: Option<NodeId>,
    decoded: VecDeque<RecvOutcome>,
    buffer: Vec<u8>,
}

#[async_trait]
impl Socket for ShimSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.advertise)
    }

    async fn send(
        &mut self,
        to: SocketAddr,
        envelope: ChitchatEnvelope,
    ) -> anyhow::Result<SendOutcome> {
        // The exchanges that chitchat starts by itself go to real addresses, regardless of links, and are dropped here.
        let Some(to) = node_at(to) else {
            return Ok(SendOutcome { num_bytes_sent: 0 });
        };
        if self.is_paused.load(Ordering::Relaxed) {
            return Ok(SendOutcome { num_bytes_sent: 0 });
        }

        // Returning an error would stop gossip permanently, so a failure only drops this message.
        let sent = match self.codec.send(self.raw_address, envelope).await {
            Ok(sent) => sent,
            Err(error) => {
                tracing::warn!(%error, "failed to encode a gossip message: the cluster may be too large");
                return Ok(SendOutcome { num_bytes_sent: 0 });
            }
        };

        if let Ok(Ok(bytes)) = timeout(LOOPBACK_TIMEOUT, self.raw.recv(&mut self.buffer)).await {
            let _ = self.outbound.try_send((to, self.buffer[..bytes].to_vec()));
        }
        Ok(sent)
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        // chitchat asks for the next message once it has processed the previous one.
        self.processed.notify_one();

        loop {
            if let Some(outcome) = self.decoded.pop_front() {
                return Ok(outcome);
            }

            let from = match self.decoding {
                Some(from) => from,
                None => {
                    let (from, bytes) = self.inbound.recv().await.context("gossip was stopped")?;
                    if self.raw.try_send(&bytes).is_err() {
                        continue; // The frame is too long, or the socket's buffer is full.
                    }
                    self.decoding = Some(from);
                    from
                }
            };

            let outcome = timeout(LOOPBACK_TIMEOUT, self.codec.recv()).await;
            match outcome {
                // The datagram comes from another local process.
                Ok(Ok(outcome)) if outcome.from_addr != self.raw_address => {}
                Ok(Ok(outcome)) => {
                    self.decoding = None;
                    self.decoded.push_back(RecvOutcome {
                        from_addr: address_of(from),
                        ..outcome
                    });
                }
                Ok(Err(error)) => return Err(error),
                Err(_) => {
                    self.decoding = None;
                    tracing::debug!(node = %from, "failed to decode a gossip message");
                }
            }
        }
    }
}
