//! Pulls images from registries. A pulled image becomes an archive first, and is then stored like any other archive.
//!
//! The archive has the registry's manifests, so that the image is found by their digests, and only the layers that this
//! node lacks. Concurrent pulls of an image with the same credentials are merged into one, which is cancelled when its
//! last caller is dropped. A failed pull leaves no image, but its downloads are cached for a while if disk space
//! allows.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use shoal_control::quota::Limits;
use shoal_network::fair_semaphore::FairSemaphore;
use shoal_protocol::NodeId;
use shoal_protocol::image::Reference;
use shoal_protocol::registry_auth::RegistryAuth;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use self::download_cache::DownloadCache;
use self::negative_cache::NegativeCache;
pub use self::peers::LayerPeers;
use self::peers::PeerExchange;
use self::progress::Progress;
pub use self::progress::{LayerStage, LayerState, PullState, sum_progress};
use crate::error::ImageError;
use crate::registry::{
    Descriptor, Document, InsecureRegistry, Registries, RegistryError, Repository,
};
use crate::store::{ARCHIVE_BYTES_MAX, Config, ImageStore};

mod download_cache;
mod negative_cache;
mod peers;
mod progress;

/// Timeout for pulling an image. When it passes, the task is rejected and tried on another node.
pub const PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Upper bounds on concurrent pulls, in total and for one registry; further ones wait. Docker downloads three layers at
/// a time.
const PULL_LIMITS: Limits = Limits::new(12, 3);
/// Upper bound on the depth of nested indexes; deeper images are refused. The store has the same limit.
const INDEX_DEPTH_MAX: usize = 3;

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

/// A reference, and a fingerprint of the credentials for it.
type PullKey = (String, [u8; 32]);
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
    /// The pulls in progress. Each ends with the last caller that waits for it.
    running: Mutex<BTreeMap<PullKey, WeakPullHandle>>,
}

impl Puller {
    /// Creates a puller. Registries in `insecure` need neither a valid certificate nor TLS.
    pub fn new(images: Arc<ImageStore>, insecure: Vec<InsecureRegistry>) -> Arc<Self> {
        Arc::new(Self {
            registries: Arc::new(Registries::new(insecure)),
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
        let (_, end) = self.start(image, auth)?;
        end.await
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
        let key = (reference.to_string(), fingerprint(auth));
        let mut running = self.running.lock();
        running.retain(|_, (_, future)| {
            future
                .upgrade()
                .is_some_and(|future| future.peek().is_none())
        });
        if let Some((state, future)) = running.get(&key)
            && let Some(future) = future.upgrade()
        {
            return Ok((state.clone(), future));
        }
        let this = Arc::clone(self);
        let auth = auth.cloned();
        let progress = Progress::default();
        let state = progress.watch();
        // Spawned, so that the pull continues while its caller is not polling it.
        let work =
            tokio::spawn(async move { this.run(&reference, auth.as_ref(), &progress).await });
        let future = AbortOnDropHandle::new(work).map(|result| {
            result.unwrap_or_else(|error| Err(failed(io::Error::other(error)).into()))
        });
        let future = future.boxed().shared();
        running.extend(future.downgrade().map(|weak| (key, (state.clone(), weak))));
        Ok((state, future))
    }

    async fn run(
        &self,
        reference: &Reference,
        auth: Option<&RegistryAuth>,
        progress: &Progress,
    ) -> Result<(), PullError> {
        let _permit = self.permits.acquire(reference.registry().to_owned()).await;
        self.downloads.enforce_limits(); // here too, because a cancelled pull never reaches its end
        let pull = async {
            let mut repository = self.registries.repository(reference, auth);
            let image = RemoteImage::fetch(&mut repository, reference).await?;
            if let Some(error) = self.failures.get(&image.manifest_digest, Instant::now()) {
                return Err(PullError::Store(error));
            }
            let nodes = self.peer_exchange.peers_for(&reference.to_string()).await;
            self.download_and_store(image, nodes, &mut repository, progress)
                .await
        };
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

    /// Downloads the layers that this node lacks, from other nodes or else from the registry, and stores the image.
    async fn download_and_store(
        &self,
        image: RemoteImage,
        mut nodes: Vec<NodeId>,
        repository: &mut Repository<'_>,
        progress: &Progress,
    ) -> Result<(), PullError> {
        let RemoteImage {
            manifest_digest,
            digest,
            source,
            layers,
            diff_ids,
            layout,
        } = image;
        let archive = self.images.temp_file()?;

        layout.write(&archive.file).map_err(failed)?;
        progress.start(&digest, &layers);
        let mut pending = Vec::new();
        let mut present = Vec::new();
        // A user who pulls an image again gets the tar-split data that version 0.1 did not write, if there is room.
        let is_repeated = diff_ids
            .iter()
            .all(|diff_id| self.images.has_layer(diff_id));
        for (layer, diff_id) in layers.iter().zip(&diff_ids) {
            let needs_tar_split =
                is_repeated && layer.size < self.images.free_bytes() / DISK_SPACE_FACTOR;
            let pin = if needs_tar_split {
                self.images.pin_exportable(diff_id)
            } else {
                self.images.pin(diff_id)
            };
            if let Some(pin) = pin {
                progress.set(&layer.digest, LayerStage::Present);
                present.push((diff_id, pin));
            } else {
                pending.push(self.peer_exchange.expect(layer, diff_id, progress));
            }
        }
        let mut blobs = BTreeMap::new();
        for layer in &pending {
            let file = self.downloads.get(layer, &mut nodes, repository).await?;
            layer.mark_complete(&file).map_err(failed)?;
            blobs.insert(blob_path(&layer.blob.digest), file);
        }
        let images = Arc::clone(&self.images);
        let loaded = tokio::task::spawn_blocking(move || {
            images.load_with_blobs(archive, &blobs, Some(&source))
        })
        .await;
        match loaded.map_err(|error| failed(io::Error::other(error)))? {
            Ok(_) => {
                progress.finish();
                self.downloads.forget(
                    repository.registry(),
                    pending.iter().map(|layer| layer.blob),
                );
                Ok(())
            }
            Err(error) => {
                let error = Arc::new(error);
                // The content is at fault, unless a layer that was there has been removed in the meantime.
                let is_complete = present
                    .iter()
                    .all(|(diff_id, _)| self.images.has_layer(diff_id));
                if is_complete && matches!(*error, ImageError::Invalid(_)) {
                    self.failures
                        .insert(&manifest_digest, &error, Instant::now());
                }
                Err(PullError::Store(error))
            }
        }
    }
}

/// An image in a registry, without its layers.
struct RemoteImage {
    manifest_digest: String,
    /// The digest that the registry gave for the reference: that of an index, or the same.
    digest: String,
    /// Its name with that digest.
    source: String,
    layers: Vec<Descriptor>,
    diff_ids: Vec<String>,
    layout: Layout,
}

impl RemoteImage {
    /// Fetches the manifest and the configuration of the image for this machine.
    async fn fetch(
        repository: &mut Repository<'_>,
        reference: &Reference,
    ) -> Result<Self, PullError> {
        let invalid = |reason: String| RegistryError::Invalid {
            registry: reference.registry().to_owned(),
            reason,
        };
        let mut layout = Layout::default();
        let (root, mut document, bytes) = repository.manifest(reference.version()).await?;
        layout.add(&root.digest, bytes);
        let mut manifest_digest = root.digest.clone();
        let mut indexes = 0;
        let manifest = loop {
            let index = match document {
                Document::Manifest(manifest) => break manifest,
                Document::Index(_) if indexes == INDEX_DEPTH_MAX => {
                    return Err(invalid(format!(
                        "image index is nested deeper than {INDEX_DEPTH_MAX} levels"
                    ))
                    .into());
                }
                Document::Index(index) => index,
            };
            indexes += 1;
            let entry = index.for_this_platform().ok_or_else(|| {
                let architecture = crate::manifest::platform_architecture();
                RegistryError::Missing(format!(
                    "no matching manifest for linux/{architecture} in the manifest list entries"
                ))
            })?;
            let (descriptor, inner, bytes) = repository.manifest(&entry.digest).await?;
            layout.add(&descriptor.digest, bytes);
            (manifest_digest, document) = (descriptor.digest, inner);
        };
        manifest.check().map_err(invalid)?;
        let bytes = manifest
            .layers
            .iter()
            .fold(0u64, |sum, layer| sum.saturating_add(layer.size));
        if bytes > ARCHIVE_BYTES_MAX {
            return Err(invalid(format!(
                "the image of {bytes} bytes exceeds {ARCHIVE_BYTES_MAX} bytes"
            ))
            .into());
        }
        let config = repository.document(&manifest.config).await?;
        let parsed: Config = serde_json::from_slice(&config).map_err(|error| {
            invalid(format!("failed to parse the image configuration: {error}"))
        })?;
        layout.add(&manifest.config.digest, config);
        let diff_ids = parsed.diff_ids().to_vec();
        if diff_ids.len() != manifest.layers.len() {
            let named = diff_ids.len();
            let present = manifest.layers.len();
            return Err(invalid(format!(
                "the image names {named} layers, its manifest {present}"
            ))
            .into());
        }
        layout.name(&root, reference);
        let source = reference.pinned_by(&root.digest);
        let digest = root.digest;
        Ok(Self {
            manifest_digest,
            digest,
            source,
            layers: manifest.layers,
            diff_ids,
            layout,
        })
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

/// The documents of an image layout with one image. Source: OCI image specification 1.1, "Image Layout".
#[derive(Default)]
struct Layout(BTreeMap<String, Bytes>);

impl Layout {
    fn add(&mut self, digest: &str, bytes: Bytes) {
        self.0.insert(blob_path(digest), bytes);
    }

    /// Adds the index, which has the image under its reference.
    fn name(&mut self, root: &Descriptor, reference: &Reference) {
        let mut entry = json!(root);
        // An image that was requested by digest gets no tag, as with Docker.
        if reference.digest.is_none() {
            entry["annotations"] = json!({"io.containerd.image.name": reference.to_string()});
        }
        let index: Value = json!({"schemaVersion": 2, "manifests": [entry]});
        self.0
            .insert("index.json".to_owned(), index.to_string().into());
    }

    fn write(&self, file: &File) -> io::Result<()> {
        let mut archive = tar::Builder::new(file);
        for (path, bytes) in &self.0 {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o600);
            archive.append_data(&mut header, path, &bytes[..])?;
        }
        archive.finish()
    }
}

/// Returns the path of a blob in an image layout.
fn blob_path(digest: &str) -> String {
    format!("blobs/sha256/{}", digest.trim_start_matches("sha256:"))
}

#[cfg(test)]
mod tests;
