//! Peer-to-peer exchange of layers, so that a cluster downloads each layer from its registry once.
//!
//! A node requests a layer by its diff ID, which it takes from the image's configuration. The configuration comes from
//! the registry, or from a peer that knows that the node needs the image. So no other node can obtain the layers, and a
//! peer cannot substitute other content. A layer that is still downloading is forwarded as it arrives.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use shoal_fs::TempFile;
use shoal_protocol::NodeId;
use shoal_protocol::image::is_digest;
use shoal_semaphore::{FairSemaphore, Limits};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};

use super::progress::{LayerStage, Progress};
use crate::archive::compression::decompress;
use crate::archive::stream::{TarStream, stream_from_writer};
use crate::archive::tar_split::HashingWriter;
use crate::archive::unpack::LAYER_BYTES_MAX;
use crate::registry::Descriptor;
use crate::store::ImageStore;

/// Upper bound on the layers that this node sends at once, to all nodes and to one. Further requests are refused.
const UPLOAD_LIMITS: Limits = Limits {
    total: 12,
    per_source: 4,
    local_reserve: 0,
};

/// How long a peer's request waits for this node's own pull to start.
const PULL_START_TIMEOUT: Duration = Duration::from_secs(3);

/// A peer is abandoned if it sends less than `PROGRESS_BYTES` within `STALL_TIMEOUT`.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const PROGRESS_BYTES: u64 = 10 << 20;

/// Number of bytes that are read at once.
const CHUNK_BYTES: u64 = 256 << 10;

/// The other nodes of the cluster, which a pull asks for layers before it asks the registry.
#[async_trait]
pub trait LayerPeers: Send + Sync {
    /// Returns the nodes to ask for the layers of an image, the best one first.
    async fn peers_for(&self, image: &str) -> Vec<NodeId>;

    /// Returns the nodes that probably have the whole image with this digest or ID, the best one first.
    async fn holders(&self, digest: &str) -> Vec<NodeId>;

    /// Asks a node for the [documents](ImageStore::documents) of an image; `None` if it does not send them.
    async fn documents(&self, node: NodeId, digest: &str) -> Option<Vec<String>>;

    /// Asks a node for a layer; `None` if it does not send it.
    async fn layer(&self, node: NodeId, diff_id: &str) -> Option<TarStream>;
}

/// How much of a layer has arrived.
#[derive(Clone, Default)]
struct Transfer {
    file: Option<Arc<TempFile>>,
    bytes: u64,
    is_complete: bool,
}

/// The exchange of layers with other nodes.
pub struct PeerExchange {
    images: Arc<ImageStore>,
    peers: OnceLock<Arc<dyn LayerPeers>>,
    /// The layers that pulls are about to receive, by the digest of their content.
    transfers: watch::Sender<BTreeMap<String, watch::Sender<Transfer>>>,
    uploads: FairSemaphore<NodeId>,
}

/// A layer that a pull is downloading. Peers can request it until this is dropped.
pub(super) struct PendingLayer<'a> {
    pub(super) blob: &'a Descriptor,
    diff_id: &'a str,
    progress: &'a Progress,
    transfer: watch::Sender<Transfer>,
    exchange: &'a PeerExchange,
}

impl PendingLayer<'_> {
    /// Records that `file` holds the first `bytes` of the layer.
    pub(super) fn mark_received(&self, file: &Arc<TempFile>, bytes: u64) {
        self.progress.set(
            &self.blob.digest,
            LayerStage::Receiving(bytes.min(self.blob.size)),
        );
        self.transfer.send_replace(Transfer {
            file: Some(file.clone()),
            bytes,
            is_complete: false,
        });
    }

    /// Records that `file` holds the whole layer.
    pub(super) fn mark_complete(&self, file: &Arc<TempFile>) -> io::Result<()> {
        self.progress.set(&self.blob.digest, LayerStage::Received);
        let bytes = file.file.metadata()?.len();
        self.transfer.send_replace(Transfer {
            file: Some(file.clone()),
            bytes,
            is_complete: true,
        });
        Ok(())
    }

    /// Receives the layer from the first of `nodes` that sends it. Removes those that fail from the list.
    pub(super) async fn receive(&self, nodes: &mut Vec<NodeId>) -> Option<Arc<TempFile>> {
        while let Some(node) = nodes.first().copied() {
            match self.download_from(node).await {
                Ok(file) => return Some(file),
                Err(error) => {
                    tracing::info!(
                        %node,
                        layer = self.diff_id,
                        %error,
                        "failed to download a layer from a peer; trying the next source"
                    );
                }
            }
            self.transfer.send_replace(Transfer::default());
            nodes.remove(0);
        }
        None
    }

    async fn download_from(&self, node: NodeId) -> io::Result<Arc<TempFile>> {
        let PeerExchange { images, peers, .. } = self.exchange;
        let request = peers
            .get()
            .ok_or(io::ErrorKind::NotConnected)?
            .layer(node, self.diff_id);
        let mut chunks = timeout(STALL_TIMEOUT, request)
            .await?
            .ok_or(io::ErrorKind::NotFound)?;

        // Peers use zstd level 1, so their blob may be larger than the registry's.
        let bytes_max = self
            .blob
            .size
            .saturating_mul(3)
            .saturating_add(CHUNK_BYTES)
            .min(images.free_bytes());
        let file = Arc::new(images.temp_file().map_err(io::Error::other)?);

        let mut bytes = 0;
        let mut next_checkpoint = PROGRESS_BYTES;
        let mut deadline = Instant::now() + STALL_TIMEOUT;
        while let Some(chunk) = timeout_at(deadline, chunks.next()).await?.transpose()? {
            let target = file.clone();
            let offset = bytes;
            bytes += chunk.len() as u64;
            if bytes > bytes_max {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            spawn_blocking(move || target.file.write_all_at(&chunk, offset)).await??;
            self.mark_received(&file, bytes);

            if bytes >= next_checkpoint {
                next_checkpoint = bytes + PROGRESS_BYTES;
                deadline = Instant::now() + STALL_TIMEOUT;
            }
        }

        // Marked complete first, so that downstream peers verify it in parallel.
        self.mark_complete(&file)?;
        let received = file.clone();
        let blob_digest = self.blob.digest.clone();
        let diff_id = self.diff_id.to_owned();
        spawn_blocking(move || verify_digest(&received, &blob_digest, &diff_id)).await??;
        Ok(file)
    }
}

impl Drop for PendingLayer<'_> {
    fn drop(&mut self) {
        // The map and `self` each hold a sender. Any others belong to other pulls.
        self.exchange.transfers.send_modify(|all| {
            if self.transfer.sender_count() <= 2 {
                all.remove(self.diff_id);
            }
            self.transfer = watch::Sender::default();
        });
    }
}

impl PeerExchange {
    pub(super) fn new(images: Arc<ImageStore>) -> Self {
        Self {
            images,
            peers: OnceLock::new(),
            transfers: watch::Sender::default(),
            uploads: FairSemaphore::new(UPLOAD_LIMITS),
        }
    }

    /// Enables the exchange with peers. Only the first call has an effect.
    pub fn set_peers(&self, peers: Arc<dyn LayerPeers>) {
        let _ = self.peers.set(peers);
    }

    /// Registers a layer that a pull is about to download, so that peers can request it.
    pub(super) fn expect<'a>(
        &'a self,
        blob: &'a Descriptor,
        diff_id: &'a str,
        progress: &'a Progress,
    ) -> PendingLayer<'a> {
        let mut transfer = watch::Sender::default();
        self.transfers
            .send_modify(|all| transfer = all.entry(diff_id.to_owned()).or_default().clone());
        PendingLayer {
            blob,
            diff_id,
            progress,
            transfer,
            exchange: self,
        }
    }

    /// Returns the nodes to ask for the layers of an image.
    pub(super) async fn peers_for(&self, image: &str) -> Vec<NodeId> {
        let Some(peers) = self.peers.get() else {
            return Vec::new();
        };
        peers.peers_for(image).await
    }

    pub(super) async fn holders(&self, digest: &str) -> Vec<NodeId> {
        match self.peers.get() {
            Some(peers) => peers.holders(digest).await,
            None => Vec::new(),
        }
    }

    pub(super) async fn documents(&self, node: NodeId, digest: &str) -> Option<Vec<String>> {
        timeout(STALL_TIMEOUT, self.peers.get()?.documents(node, digest))
            .await
            .ok()?
    }

    /// Returns the documents of an image for another node, or `None` if this node lacks them or does not share images.
    pub async fn send_documents(&self, digest: &str) -> Option<Vec<String>> {
        if self.peers.get().is_none() || !is_digest(digest) {
            return None;
        }

        let (images, digest) = (self.images.clone(), digest.to_owned());
        spawn_blocking(move || images.documents(&digest))
            .await
            .ok()?
    }

    /// Returns a layer for another node, or `None` if this node neither has it nor is pulling it, or does not share
    /// images.
    pub async fn send(&self, diff_id: &str, to: NodeId) -> Option<TarStream> {
        if self.peers.get().is_none() || !is_digest(diff_id) {
            return None;
        }
        let Some(permit) = self.uploads.try_acquire(to) else {
            tracing::debug!(node = %to, layer = diff_id, "refusing to send a layer: too many uploads");
            return None;
        };

        let mut chunks = timeout(PULL_START_TIMEOUT, self.wait_for_layer(diff_id))
            .await
            .ok()??;

        let (sender, mut receiver) = mpsc::channel(1);
        // A stalled receiver loses its permit. It gets a truncated layer, which fails its digest check.
        tokio::spawn(async move {
            while let Ok(Some(chunk)) = timeout(STALL_TIMEOUT, chunks.next()).await {
                if sender.send_timeout(chunk, STALL_TIMEOUT).await.is_err() {
                    break;
                }
            }
            drop(permit);
        });
        Some(stream::poll_fn(move |context| receiver.poll_recv(context)).boxed())
    }

    /// Waits until a layer is in the store or being pulled, and returns its content.
    async fn wait_for_layer(&self, diff_id: &str) -> Option<TarStream> {
        let mut transfers = self.transfers.subscribe();
        loop {
            let arriving = transfers
                .borrow_and_update()
                .get(diff_id)
                .map(watch::Sender::subscribe);
            if let Some(chunks) = self.stored(diff_id) {
                return Some(chunks);
            }
            if let Some(transfer) = arriving {
                return Some(follow(transfer));
            }

            transfers.changed().await.ok()?;
        }
    }

    fn stored(&self, diff_id: &str) -> Option<TarStream> {
        let pin = self.images.pin_exportable(diff_id)?;
        let images = self.images.clone();
        let diff_id = diff_id.to_owned();
        Some(stream_from_writer(move |out| {
            let _pin = pin;
            let mut compressed = zstd::Encoder::new(out, 1)?;
            images.write_layer(&diff_id, &mut compressed)?;
            compressed.finish().map(drop)
        }))
    }
}

/// Streams a layer as it arrives. Fails if its pull ends, or restarts the download.
fn follow(transfer: watch::Receiver<Transfer>) -> TarStream {
    let follower = Follower {
        transfer,
        file: None,
        offset: 0,
    };
    stream::try_unfold(follower, Follower::next_chunk).boxed()
}

/// A reader of a layer that is still downloading.
struct Follower {
    transfer: watch::Receiver<Transfer>,
    /// The file of the previous chunks.
    file: Option<Arc<TempFile>>,
    offset: u64,
}

impl Follower {
    async fn next_chunk(mut self) -> io::Result<Option<(Bytes, Self)>> {
        let offset = self.offset;
        let Transfer { file, bytes, .. } = self
            .transfer
            .wait_for(|transfer| transfer.bytes > offset || transfer.is_complete)
            .await
            .map_err(io::Error::other)?
            .clone();

        let file = match (file, &self.file) {
            (Some(file), None) => file,
            (Some(file), Some(previous)) if Arc::ptr_eq(previous, &file) => file,
            _ => return Err(io::Error::other("the download of the layer was restarted")),
        };
        if bytes <= offset {
            return Ok(None);
        }

        let source = file.clone();
        let mut chunk = vec![0; (bytes - offset).min(CHUNK_BYTES) as usize];
        let chunk = spawn_blocking(move || {
            source
                .file
                .read_exact_at(&mut chunk, offset)
                .map(|()| chunk)
        })
        .await??;

        self.file = Some(file);
        self.offset += chunk.len() as u64;
        Ok(Some((Bytes::from(chunk), self)))
    }
}

/// Fails unless a file is the registry's blob, or has the same content with a different compression.
fn verify_digest(received: &TempFile, blob_digest: &str, diff_id: &str) -> io::Result<()> {
    let mut file = &received.file;
    if digest(file)? == blob_digest {
        return Ok(());
    }

    file.rewind()?;
    let (_, content) = decompress(file)?;
    if digest(content)? == diff_id {
        Ok(())
    } else {
        Err(io::Error::other("the layer does not match its digest"))
    }
}

/// Returns the digest of up to [`LAYER_BYTES_MAX`] bytes.
fn digest(from: impl Read) -> io::Result<String> {
    let mut from = io::BufReader::with_capacity(1 << 16, from.take(LAYER_BYTES_MAX));
    let mut hashing = HashingWriter::new(io::sink());
    io::copy(&mut from, &mut hashing)?;
    Ok(hashing.finish().0)
}
