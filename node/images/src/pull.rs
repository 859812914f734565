//! Pulls images from registries and from peers. A pulled image is first written as an archive, and then stored like any
//! other archive.
//!
//! The archive has the registry's manifests, so that the image is found by their digests, and only the layers that this
//! node lacks. Concurrent pulls of an image with the same credentials are merged into one, which is cancelled when its
//! last caller is dropped. A failed pull leaves no image, but its downloads are cached for a while if disk space
//! allows.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use shoal_protocol::NodeId;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::{Reference, is_digest};
use shoal_semaphore::{FairSemaphore, Limits};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use self::download_cache::DownloadCache;
use self::negative_cache::NegativeCache;
pub use self::peers::LayerPeers;
use self::peers::{PeerExchange, PendingLayer};
use self::progress::Progress;
pub use self::progress::{LayerStage, LayerState, PullState, sum_progress};
use self::remote_image::{Documents, RemoteImage, blob_path, digest_of};
use crate::error::ImageError;
use crate::registry::{Descriptor, Registries, RegistryError, RegistrySettings, Repository};
use crate::store::{ImageStore, LayerPin};

mod download_cache;
mod negative_cache;
mod peers;
mod progress;
mod remote_image;

/// Timeout for pulling an image. When it expires, the task is rejected and retried on another node.
pub const PULL_TIMEOUT: Duration = Duration::from_mins(30);

/// Upper bounds on concurrent pulls, in total and for one registry; further ones wait. Docker downloads three layers at
/// a time.
const PULL_LIMITS: Limits = Limits::new(12, 3);

/// Typical disk space for downloading and unpacking a layer, as a multiple of its compressed size.
const DISK_SPACE_FACTOR: u64 = 5;

/// A failed pull. No image was stored.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PullError {
    /// The registry did not deliver the image.
    #[error(transparent)]
    Registry(Arc<RegistryError>),
    /// The image could not be stored.
    #[error(transparent)]
    Store(Arc<ImageError>),
    /// No other node delivered the image.
    #[error("no other node sent the image")]
    NoPeer,
    /// The pull exceeded its time limit.
    #[error("the pull timed out after {} minutes", PULL_TIMEOUT.as_secs() / 60)]
    TimedOut,
}

impl From<RegistryError> for PullError {
    fn from(error: RegistryError) -> Self {
        Self::Registry(Arc::new(error))
    }
}

impl From<ImageError> for PullError {
    fn from(error: ImageError) -> Self {
        Self::Store(Arc::new(error))
    }
}

/// A reference, and a fingerprint of the credentials for it; `None` for a pull from peers.
type PullKey = (String, Option<[u8; 32]>);
type PullFuture = BoxFuture<'static, Result<(), PullError>>;

/// The progress and the result of a running pull.
type PullHandle = (watch::Receiver<PullState>, Shared<PullFuture>);
/// A handle that does not keep the pull running.
type WeakPullHandle = (watch::Receiver<PullState>, WeakShared<PullFuture>);

/// Pulls images from registries into the store.
pub struct Puller {
    registries: Arc<Registries>,
    images: Arc<ImageStore>,
    downloads: Arc<DownloadCache>,
    peer_exchange: PeerExchange,
    failures: NegativeCache,
    permits: FairSemaphore<String>,
    /// The pulls in progress. Each is cancelled when the last caller stops waiting for it.
    running: Mutex<BTreeMap<PullKey, WeakPullHandle>>,
}

impl Puller {
    /// Creates a puller.
    pub fn new(images: Arc<ImageStore>, settings: RegistrySettings) -> Arc<Self> {
        Arc::new(Self {
            registries: Arc::new(Registries::new(settings)),
            downloads: DownloadCache::new(images.clone()),
            peer_exchange: PeerExchange::new(images.clone()),
            images,
            failures: NegativeCache::default(),
            permits: FairSemaphore::new(PULL_LIMITS),
            running: Mutex::default(),
        })
    }

    pub fn registries(&self) -> &Arc<Registries> {
        &self.registries
    }

    pub fn peer_exchange(&self) -> &PeerExchange {
        &self.peer_exchange
    }

    /// Pulls an image, or waits for the pull of it that is in progress.
    #[cfg(test)]
    pub async fn pull(
        self: &Arc<Self>,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<(), PullError> {
        let (_, result) = self.start(image, auth)?;
        result.await
    }

    /// Starts to pull an image, or joins the pull of it that is in progress.
    pub fn start(
        self: &Arc<Self>,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<PullHandle, PullError> {
        let reference =
            Reference::parse(image).ok_or_else(|| RegistryError::Name(image.to_owned()))?;
        let reference = reference.with_default_tag();
        let key = (reference.to_string(), Some(fingerprint(auth)));

        let (this, auth) = (Arc::clone(self), auth.cloned());
        Ok(self.share(key, |progress| async move {
            this.run(&reference, auth.as_ref(), &progress).await
        }))
    }

    /// Like [`Puller::start`], but asks only other nodes. `pin` identifies the content: it is a reference with a
    /// digest, or the ID of an image, which then gets the `tag`.
    pub fn start_from_peers(self: &Arc<Self>, pin: &str, tag: Option<&str>) -> PullHandle {
        let this = Arc::clone(self);
        let image = pin.to_owned();
        let tag = tag.and_then(Reference::parse);

        self.share((pin.to_owned(), None), |progress| async move {
            let pull = this.pull_from_peers(&image, tag.as_ref(), &progress);
            tokio::time::timeout(PULL_TIMEOUT, pull)
                .await
                .unwrap_or(Err(PullError::TimedOut))
        })
    }

    /// Returns the pull with this key that is in progress, or starts `pull`.
    fn share<F>(&self, key: PullKey, pull: impl FnOnce(Progress) -> F) -> PullHandle
    where
        F: Future<Output = Result<(), PullError>> + Send + 'static,
    {
        let mut running = self.running.lock();
        running.retain(|_, (_, future)| {
            future
                .upgrade()
                .is_some_and(|future| future.peek().is_none())
        });

        if let Some((state, future)) = running.get(&key)
            && let Some(future) = future.upgrade()
        {
            return (state.clone(), future);
        }

        let progress = Progress::default();
        let state = progress.watch();
        // Spawned, so that the pull continues while its caller is not polling it.
        let work = tokio::spawn(pull(progress));
        let future = AbortOnDropHandle::new(work).map(|result| {
            result.unwrap_or_else(|error| Err(failed(io::Error::other(error)).into()))
        });

        let future = future.boxed().shared();
        if let Some(weak) = future.downgrade() {
            running.insert(key, (state.clone(), weak));
        }
        (state, future)
    }

    async fn run(
        &self,
        reference: &Reference,
        auth: Option<&RegistryAuth>,
        progress: &Progress,
    ) -> Result<(), PullError> {
        let _permit = self.permits.acquire(reference.registry().to_owned()).await;
        self.downloads.enforce_limits(); // also here, because a cancelled pull never reaches the call below

        let pull = self.pull_from_registries(reference, auth, progress);
        let pulled = tokio::time::timeout(PULL_TIMEOUT, pull)
            .await
            .unwrap_or(Err(PullError::TimedOut));

        match &pulled {
            Ok(()) => tracing::info!(image = %reference, "pulled an image"),
            Err(error) => {
                tracing::warn!(image = %reference, %error, "failed to pull an image");
                self.downloads.enforce_limits();
            }
        }
        pulled
    }

    /// Pulls from the first mirror that delivers the image, or else from its registry.
    async fn pull_from_registries(
        &self,
        reference: &Reference,
        auth: Option<&RegistryAuth>,
        progress: &Progress,
    ) -> Result<(), PullError> {
        for mirror in self.registries.mirrors(reference) {
            match self.pull_from(mirror, reference, progress).await {
                Err(PullError::Registry(error)) => {
                    tracing::info!(image = %reference, %error, "failed to pull from a mirror; trying the next source");
                }
                pulled => return pulled,
            }
        }

        let repository = self.registries.repository(reference, auth);
        self.pull_from(repository, reference, progress).await
    }

    async fn pull_from(
        &self,
        mut repository: Repository<'_>,
        reference: &Reference,
        progress: &Progress,
    ) -> Result<(), PullError> {
        let image =
            RemoteImage::fetch(Documents::Registry(&mut repository), reference.version()).await?;
        let nodes = self.peer_exchange.peers_for(&reference.to_string()).await;
        self.download_and_store(
            image,
            Names::of(reference),
            nodes,
            Some(&mut repository),
            progress,
        )
        .await
    }

    /// Pulls an image from other nodes. Nothing that they send is trusted: each document and each layer must match a
    /// digest that is reachable from `pin`.
    async fn pull_from_peers(
        &self,
        pin: &str,
        tag: Option<&Reference>,
        progress: &Progress,
    ) -> Result<(), PullError> {
        let reference = if is_digest(pin) {
            None
        } else {
            Reference::parse(pin)
        };
        let digest = shoal_control::storage::images::digest_of(pin);
        let nodes = self.peer_exchange.holders(digest).await;

        for &node in &nodes {
            let Some(documents) = self.peer_exchange.documents(node, digest).await else {
                continue;
            };

            // An image without a registry has no manifest, so the peer generates one.
            let root = match (&reference, documents.first()) {
                (None, Some(manifest)) => digest_of(manifest.as_bytes()),
                (Some(_), _) | (None, None) => digest.to_owned(),
            };
            let image = match RemoteImage::fetch(Documents::sent(documents), &root).await {
                Ok(image) if reference.is_some() || image.id == digest => image,
                Ok(_) | Err(_) => {
                    tracing::info!(
                        %node,
                        image = pin,
                        "a peer did not send the documents of an image for this machine"
                    );
                    continue;
                }
            };

            let _permit = self.permits.acquire(String::new()).await;
            let names = match &reference {
                Some(reference) => Names::of(reference),
                None => Names {
                    tag,
                    repository: None,
                },
            };
            let mut sources = vec![node];
            sources.extend(nodes.iter().filter(|other| **other != node));
            self.download_and_store(image, names, sources, None, progress)
                .await?;
            tracing::info!(image = pin, %node, "pulled an image from a peer");
            return Ok(());
        }
        Err(PullError::NoPeer)
    }

    /// Downloads the layers that this node lacks, from other `nodes` or else from the `repository`, and stores the
    /// image.
    async fn download_and_store(
        &self,
        image: RemoteImage,
        names: Names<'_>,
        mut nodes: Vec<NodeId>,
        mut repository: Option<&mut Repository<'_>>,
        progress: &Progress,
    ) -> Result<(), PullError> {
        if let Some(error) = self.failures.get(&image.manifest_digest, Instant::now()) {
            return Err(PullError::Store(error));
        }

        let archive = self.images.temp_file()?;
        image
            .write_layout(names.tag, &archive.file)
            .map_err(failed)?;

        let RemoteImage {
            manifest_digest,
            root,
            id,
            layers,
            diff_ids,
            mut documents,
        } = image;
        let source = names
            .repository
            .map(|reference| reference.pinned_by(&root.digest));
        // Only the manifests of a registry are kept. The configuration is stored with the image.
        documents.retain(|digest, _| source.is_some() && *digest != id);

        progress.start(&root.digest, &layers);
        let (pending, present) = self.partition_layers(&layers, &diff_ids, progress);
        let mut blobs = BTreeMap::new();
        for layer in &pending {
            let file = match &mut repository {
                Some(repository) => self.downloads.get(layer, &mut nodes, repository).await?,
                None => layer.receive(&mut nodes).await.ok_or(PullError::NoPeer)?,
            };
            layer.mark_complete(&file).map_err(failed)?;
            blobs.insert(blob_path(&layer.blob.digest), file);
        }

        let images = Arc::clone(&self.images);
        let loaded = tokio::task::spawn_blocking(move || {
            images.load_with_blobs(archive, &blobs, source.as_deref())?;
            images.keep_manifests(&documents);
            Ok(())
        })
        .await
        .map_err(|error| failed(io::Error::other(error)))?;
        if let Err(error) = loaded {
            let error = Arc::new(error);
            self.remember_failure(&manifest_digest, &error, &present);
            return Err(PullError::Store(error));
        }

        progress.finish();
        if let Some(repository) = repository {
            self.downloads.forget(
                repository.registry(),
                pending.iter().map(|layer| layer.blob),
            );
        }
        Ok(())
    }

    /// Splits layers into those to download, which peers can request from now on, and those that the store has.
    fn partition_layers<'a>(
        &'a self,
        layers: &'a [Descriptor],
        diff_ids: &'a [String],
        progress: &'a Progress,
    ) -> (Vec<PendingLayer<'a>>, Vec<PresentLayer<'a>>) {
        // Pulling an image again adds the tar-split data that version 0.1 did not write, if there is disk space for it.
        let is_repeated = diff_ids
            .iter()
            .all(|diff_id| self.images.has_layer(diff_id));

        let mut pending = Vec::new();
        let mut present = Vec::new();
        for (layer, diff_id) in layers.iter().zip(diff_ids) {
            let needs_tar_split =
                is_repeated && layer.size < self.images.free_bytes() / DISK_SPACE_FACTOR;
            let pin = if needs_tar_split {
                self.images.pin_exportable(diff_id)
            } else {
                self.images.pin(diff_id)
            };

            if let Some(pin) = pin {
                progress.set(&layer.digest, LayerStage::Present);
                present.push(PresentLayer { diff_id, _pin: pin });
            } else {
                pending.push(self.peer_exchange.expect(layer, diff_id, progress));
            }
        }
        (pending, present)
    }

    /// Adds an image to the negative cache if its content caused the failure to store it.
    fn remember_failure(
        &self,
        manifest_digest: &str,
        error: &Arc<ImageError>,
        present: &[PresentLayer<'_>],
    ) {
        // The content is not at fault if a layer that was present has been removed in the meantime.
        let is_complete = present
            .iter()
            .all(|layer| self.images.has_layer(layer.diff_id));
        if is_complete && matches!(**error, ImageError::Invalid(_)) {
            tracing::debug!(
                manifest = manifest_digest,
                "caching the failure of an invalid image"
            );
            self.failures.insert(manifest_digest, error, Instant::now());
        }
    }
}

/// A layer that a pull need not download. It stays in the store until this is dropped.
struct PresentLayer<'a> {
    diff_id: &'a str,
    _pin: LayerPin,
}

/// The names under which a pull stores an image.
#[derive(Clone, Copy)]
struct Names<'a> {
    tag: Option<&'a Reference>,
    /// Its repository at a registry; `None` for an image that was loaded from an archive on another node.
    repository: Option<&'a Reference>,
}

impl<'a> Names<'a> {
    fn of(reference: &'a Reference) -> Self {
        // As in Docker, an image that was requested by digest gets no tag.
        Self {
            tag: reference.digest.is_none().then_some(reference),
            repository: Some(reference),
        }
    }
}

/// Returns a hash that distinguishes credentials without storing them.
fn fingerprint(auth: Option<&RegistryAuth>) -> [u8; 32] {
    let json = auth
        .and_then(|auth| serde_json::to_vec(auth).ok())
        .map(zeroize::Zeroizing::new);
    Sha256::digest(json.as_deref().map_or(&[][..], Vec::as_slice)).into()
}

fn failed(error: io::Error) -> ImageError {
    ImageError::io("failed to store the archive", error)
}

#[cfg(test)]
mod tests;
