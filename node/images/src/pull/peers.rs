//! Takes layers from other nodes, and sends them this node's, so that a cluster asks its registry for each layer once.
//!
//! A node names a layer by the digest of its content, which it has from the image's configuration. That always comes
//! from the registry: so a node without the right to pull an image gets none of its layers, and no node can make
//! another one run something else. A layer that is still arriving here goes on as it comes, so nobody waits until it is
//! unpacked.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use shoal_control::quota::Limits;
use shoal_network::room::Room;
use shoal_protocol::NodeId;
use shoal_protocol::image::is_digest;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};

use super::progress::{LayerStage, Stages};
use crate::archive::compression::decompress;
use crate::archive::stream::{Files, stream_from_writer};
use crate::archive::tar_split::Hashing;
use crate::archive::unpack::LAYER_BYTES_MAX;
use crate::registry::Descriptor;
use crate::store::ImageStore;
use crate::temp_file::Incoming;

/// Upper bound on the layers that this node sends at once, to all nodes and to one. Further ones are asked for
/// elsewhere.
const SENT: Limits = Limits { total: 12, each: 4, own: 0 };

/// Time in which a pull begins here that has begun on another node.
const BEGINS_WITHIN: Duration = Duration::from_secs(3);

/// Another node is left for the registry if it sends less than so many bytes in this time.
const PATIENCE: Duration = Duration::from_secs(10);
const PROGRESS_BYTES: u64 = 10 << 20;

/// Number of bytes that are read at once.
const PIECE_BYTES: u64 = 256 << 10;

/// The other nodes of the cluster, from which a pull takes layers before it asks the registry.
#[async_trait]
pub trait Neighbours: Send + Sync {
    /// Returns the nodes to ask for the layers of an image, the best one first.
    async fn to_ask(&self, image: &str) -> Vec<NodeId>;

    /// Asks a node for a layer; `None` if it does not send it.
    async fn layer(&self, node: NodeId, diff_id: &str) -> Option<Files>;
}

/// How much of a layer has arrived.
#[derive(Clone, Default)]
struct Arrival {
    file: Option<Arc<Incoming>>,
    bytes: u64,
    is_whole: bool,
}

/// The exchange of layers with other nodes.
pub struct Sharing {
    images: Arc<ImageStore>,
    neighbours: OnceLock<Arc<dyn Neighbours>>,
    /// The layers that pulls are about to receive, by the digest of their content.
    arrivals: watch::Sender<BTreeMap<String, watch::Sender<Arrival>>>,
    sent: Room<NodeId>,
}

/// A layer that a pull receives. Other nodes can have it until this is dropped.
pub(super) struct Expected<'a> {
    pub(super) blob: &'a Descriptor,
    diff_id: &'a str,
    stages: &'a Stages,
    arrival: watch::Sender<Arrival>,
    sharing: &'a Sharing,
}

impl Expected<'_> {
    /// Notes that a file has the first bytes of the layer.
    pub(super) fn has(&self, file: &Arc<Incoming>, bytes: u64) {
        self.stages.set(&self.blob.digest, LayerStage::Receiving(bytes.min(self.blob.size)));
        self.arrival.send_replace(Arrival { file: Some(file.clone()), bytes, is_whole: false });
    }

    /// Notes that a file has all of the layer.
    pub(super) fn is_in(&self, file: &Arc<Incoming>) -> io::Result<()> {
        self.stages.set(&self.blob.digest, LayerStage::Received);
        let bytes = file.file.metadata()?.len();
        self.arrival.send_replace(Arrival { file: Some(file.clone()), bytes, is_whole: true });
        Ok(())
    }

    /// Receives the layer from the first of `nodes` that sends it. Takes those that do not out of the list.
    pub(super) async fn receive(&self, nodes: &mut Vec<NodeId>) -> Option<Arc<Incoming>> {
        while let Some(node) = nodes.first().copied() {
            match self.receive_from(node).await {
                Ok(file) => return Some(file),
                Err(error) => tracing::info!(%node, layer = self.diff_id, %error, "got no layer from another node"),
            }
            self.arrival.send_replace(Arrival::default());
            nodes.remove(0);
        }
        None
    }

    async fn receive_from(&self, node: NodeId) -> io::Result<Arc<Incoming>> {
        let Sharing { images, neighbours, .. } = self.sharing;
        let asked = neighbours.get().ok_or(io::ErrorKind::NotConnected)?.layer(node, self.diff_id);
        let mut pieces = timeout(PATIENCE, asked).await?.ok_or(io::ErrorKind::NotFound)?;
        // A layer that was compressed in a hurry is larger than the registry's.
        let bytes_max = self.blob.size.saturating_mul(3).saturating_add(PIECE_BYTES).min(images.free_bytes());
        let file = Arc::new(images.temp_file().map_err(io::Error::other)?);
        let mut bytes = 0;
        let mut goal = PROGRESS_BYTES;
        let mut deadline = Instant::now() + PATIENCE;
        while let Some(piece) = timeout_at(deadline, pieces.next()).await?.transpose()? {
            let target = file.clone();
            let at = bytes;
            bytes += piece.len() as u64;
            if bytes > bytes_max {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            spawn_blocking(move || target.file.write_all_at(&piece, at)).await??;
            self.has(&file, bytes);
            if bytes >= goal {
                (goal, deadline) = (bytes + PROGRESS_BYTES, Instant::now() + PATIENCE);
            }
        }
        // Nodes that get it from here check it at the same time.
        self.is_in(&file)?;
        let checked = file.clone();
        let digests = (self.blob.digest.clone(), self.diff_id.to_owned());
        spawn_blocking(move || check(&checked, &digests)).await??;
        Ok(file)
    }
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        // The map and this have a sender each. Further ones belong to other pulls.
        self.sharing.arrivals.send_modify(|all| {
            if self.arrival.sender_count() <= 2 {
                all.remove(self.diff_id);
            }
            self.arrival = watch::Sender::default();
        });
    }
}

impl Sharing {
    pub(super) fn new(images: Arc<ImageStore>) -> Self {
        Self { images, neighbours: OnceLock::new(), arrivals: watch::Sender::default(), sent: Room::new(SENT) }
    }

    /// Sets the way to other nodes. Only the first call has an effect.
    pub fn set_peers(&self, neighbours: Arc<dyn Neighbours>) {
        let _ = self.neighbours.set(neighbours);
    }

    pub(super) fn expect<'a>(&'a self, blob: &'a Descriptor, diff_id: &'a str, stages: &'a Stages) -> Expected<'a> {
        let mut arrival = watch::Sender::default();
        self.arrivals.send_modify(|all| arrival = all.entry(diff_id.to_owned()).or_default().clone());
        Expected { blob, diff_id, stages, arrival, sharing: self }
    }

    /// Returns the nodes to ask for the layers of an image.
    pub(super) async fn to_ask(&self, image: &str) -> Vec<NodeId> {
        let Some(neighbours) = self.neighbours.get() else { return Vec::new() };
        neighbours.to_ask(image).await
    }

    /// Returns a layer for another node; `None` if this one neither has it nor is about to, or shares nothing.
    pub async fn send(&self, diff_id: &str, to: NodeId) -> Option<Files> {
        self.neighbours.get().filter(|_| is_digest(diff_id))?;
        let mut arrivals = self.arrivals.subscribe();
        let place = self.sent.try_take(to)?;
        let find = async {
            loop {
                let arriving = arrivals.borrow_and_update().get(diff_id).map(watch::Sender::subscribe);
                if let Some(pieces) = self.stored(diff_id).or_else(|| arriving.map(follow)) {
                    return Some(pieces);
                }
                arrivals.changed().await.ok()?;
            }
        };
        let mut pieces = timeout(BEGINS_WITHIN, find).await.ok()??;
        let (sender, mut taken) = mpsc::channel(1);
        // A node that takes no more gives its place back. It gets a part, which has the wrong digest.
        tokio::spawn(async move {
            while let Ok(Some(piece)) = timeout(PATIENCE, pieces.next()).await
                && sender.send_timeout(piece, PATIENCE).await.is_ok()
            {}
            drop(place);
        });
        Some(stream::poll_fn(move |context| taken.poll_recv(context)).boxed())
    }

    fn stored(&self, diff_id: &str) -> Option<Files> {
        let held = self.images.hold_with_recipe(diff_id)?;
        let images = self.images.clone();
        let diff_id = diff_id.to_owned();
        Some(stream_from_writer(move |out| {
            let _held = held;
            let mut compressed = zstd::Encoder::new(out, 1)?;
            images.write_layer(&diff_id, &mut compressed)?;
            compressed.finish().map(drop)
        }))
    }
}

/// Streams a layer as it arrives. Fails if its pull ends, or begins with another file.
fn follow(arrival: watch::Receiver<Arrival>) -> Files {
    let next = async |(mut arrival, known, at): (watch::Receiver<Arrival>, Option<Arc<Incoming>>, u64)| {
        let has_more = |arrival: &Arrival| arrival.bytes > at || arrival.is_whole;
        let Arrival { file, bytes, .. } = arrival.wait_for(has_more).await.map_err(io::Error::other)?.clone();
        let file = file.filter(|file| known.as_ref().is_none_or(|known| Arc::ptr_eq(known, file)));
        let file = file.ok_or_else(|| io::Error::other("the layer began again"))?;
        if bytes <= at {
            return Ok(None);
        }
        let source = file.clone();
        let mut piece = vec![0; (bytes - at).min(PIECE_BYTES) as usize];
        let piece = spawn_blocking(move || source.file.read_exact_at(&mut piece, at).map(|()| piece)).await??;
        let at = at + piece.len() as u64;
        Ok(Some((Bytes::from(piece), (arrival, Some(file), at))))
    };
    stream::try_unfold((arrival, None, 0), next).boxed()
}

/// Fails unless a file is the registry's blob, or has the same content in another form.
fn check(received: &Incoming, (blob, diff_id): &(String, String)) -> io::Result<()> {
    let digest = |from: &mut dyn Read| {
        let mut hashing = Hashing::new(io::sink());
        io::copy(&mut io::BufReader::with_capacity(1 << 16, from.take(LAYER_BYTES_MAX)), &mut hashing)
            .map(|_| hashing.finish().0)
    };
    let mut file = &received.file;
    if digest(&mut file)? == *blob {
        return Ok(());
    }
    file.rewind()?;
    if digest(&mut decompress(file)?.1)? == *diff_id { Ok(()) } else { Err(io::Error::other("it has another digest")) }
}
