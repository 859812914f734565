//! Pulls images from registries. A pulled image becomes an archive first, and is then stored like any other archive.
//!
//! The archive has the registry's manifests, so that the image is found by their digests, and only the layers that this
//! node lacks. Pulls of one image at the same time with the same credentials are one pull, which ends when nobody waits
//! for it any more. A pull that fails or ends early leaves no image, but what it has received is kept for a while.
//! It goes sooner if the disk is short of room.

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
use shoal_network::room::Room;
use shoal_protocol::NodeId;
use shoal_protocol::image::Reference;
use shoal_protocol::registry_auth::RegistryAuth;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use self::download_cache::Layers;
use self::negative_cache::Refusals;
pub use self::peers::Neighbours;
use self::peers::Sharing;
use self::progress::Stages;
pub use self::progress::{LayerStage, LayerState, PullState, sum_progress};
use crate::error::ImageError;
use crate::registry::{Descriptor, Document, Insecure, Registries, RegistryError, Repository};
use crate::store::{ARCHIVE_BYTES_MAX, Config, ImageStore};

mod download_cache;
mod negative_cache;
mod peers;
mod progress;

/// Time limit for pulling an image. When it passes, the task is rejected and tried on another node.
pub const PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Pulls at the same time: from all registries, and from one; further ones wait. Docker receives three layers at a
/// time.
const PULLS: Limits = Limits::new(12, 3);
/// Upper bound on indexes within each other; images below more are refused. The store reads as many.
const INDEXES_MAX: usize = 3;

/// A layer that is received and unpacked takes so many times its compressed size, as a rule.
const ROOM_FACTOR: u64 = 5;

/// A failed pull. There is no image of it.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PullError {
    /// The registry did not deliver the image.
    #[error(transparent)]
    Registry(Arc<RegistryError>),
    /// The image could not be stored.
    #[error(transparent)]
    Store(Arc<ImageError>),
    /// The pull exceeded its time limit.
    #[error("it was not pulled within {} minutes", PULL_TIMEOUT.as_secs() / 60)]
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
type Wanted = (String, [u8; 32]);
type Pulling = BoxFuture<'static, Result<(), PullError>>;

/// A pull in progress: how far it is, and its end.
type Running = (watch::Receiver<PullState>, Shared<Pulling>);
/// The same for those who do not wait for it.
type Known = (watch::Receiver<PullState>, WeakShared<Pulling>);

/// The pulls of a node, from registries into its store.
pub struct Puller {
    registries: Arc<Registries>,
    images: Arc<ImageStore>,
    layers: Arc<Layers>,
    sharing: Sharing,
    refusals: Refusals,
    room: Room<String>,
    /// The pulls in progress. Each ends with the last caller that waits for it.
    running: Mutex<BTreeMap<Wanted, Known>>,
}

impl Puller {
    /// Creates the pulls into a store. Registries in `insecure` need neither a valid certificate nor TLS.
    pub fn new(images: Arc<ImageStore>, insecure: Vec<Insecure>) -> Arc<Self> {
        let layers = Layers::new(images.clone());
        let refusals = Refusals::default();
        let room = Room::new(PULLS);
        Arc::new(Self {
            registries: Arc::new(Registries::new(insecure)),
            sharing: Sharing::new(images.clone()),
            images,
            layers,
            refusals,
            room,
            running: Mutex::default(),
        })
    }

    pub fn registries(&self) -> &Arc<Registries> {
        &self.registries
    }

    pub fn sharing(&self) -> &Sharing {
        &self.sharing
    }

    /// Pulls an image, or waits for the pull of it that is in progress.
    #[cfg(test)]
    pub async fn pull(self: &Arc<Self>, image: &str, auth: Option<&RegistryAuth>) -> Result<(), PullError> {
        let (_, end) = self.start(image, auth)?;
        end.await
    }

    /// Begins to pull an image, or joins the pull of it that is in progress.
    pub fn start(self: &Arc<Self>, image: &str, auth: Option<&RegistryAuth>) -> Result<Running, PullError> {
        let reference = Reference::parse(image).ok_or_else(|| RegistryError::Name(image.to_owned()))?;
        let reference = reference.with_default_tag();
        let wanted = (reference.to_string(), fingerprint(auth));
        let mut running = self.running.lock();
        running.retain(|_, (_, pulling)| pulling.upgrade().is_some_and(|pulling| pulling.peek().is_none()));
        if let Some((state, pulling)) = running.get(&wanted)
            && let Some(pulling) = pulling.upgrade()
        {
            return Ok((state.clone(), pulling));
        }
        let this = Arc::clone(self);
        let auth = auth.cloned();
        let stages = Stages::default();
        let state = stages.watch();
        // This is a task of its own, so that it goes on while the caller that began it does other things.
        let work = tokio::spawn(async move { this.pull_alone(&reference, auth.as_ref(), &stages).await });
        let pulling = AbortOnDropHandle::new(work)
            .map(|ended| ended.unwrap_or_else(|error| Err(failed(io::Error::other(error)).into())));
        let pulling = pulling.boxed().shared();
        running.extend(pulling.downgrade().map(|weak| (wanted, (state.clone(), weak))));
        Ok((state, pulling))
    }

    async fn pull_alone(
        &self,
        reference: &Reference,
        auth: Option<&RegistryAuth>,
        stages: &Stages,
    ) -> Result<(), PullError> {
        let _place = self.room.acquire(reference.registry().to_owned()).await;
        self.layers.keep_within_limits(); // also if nobody waits for the end of this pull
        let pull = async {
            let mut repository = self.registries.repository(reference, auth);
            let found = Found::at(&mut repository, reference).await?;
            if let Some(error) = self.refusals.get(&found.manifest_digest, Instant::now()) {
                return Err(PullError::Store(error));
            }
            let nodes = self.sharing.to_ask(&reference.to_string()).await;
            self.receive_and_store(found, nodes, &mut repository, stages).await
        };
        let pulled = tokio::time::timeout(PULL_TIMEOUT, pull).await.unwrap_or(Err(PullError::TimedOut));
        match &pulled {
            Ok(()) => tracing::info!(image = %reference, "pulled an image"),
            Err(error) => {
                tracing::warn!(image = %reference, %error, "failed to pull an image");
                self.layers.keep_within_limits();
            }
        }
        pulled
    }

    /// Receives the layers that this node lacks, from other nodes or else from the registry, and stores the image.
    async fn receive_and_store(
        &self,
        found: Found,
        mut nodes: Vec<NodeId>,
        repository: &mut Repository<'_>,
        stages: &Stages,
    ) -> Result<(), PullError> {
        let Found { manifest_digest, digest, source, layers, diff_ids, layout } = found;
        let incoming = self.images.temp_file()?;

        layout.write(&incoming.file).map_err(failed)?;
        stages.begin(&digest, &layers);
        let mut expected = Vec::new();
        let mut present = Vec::new();
        // A user who pulls an image again gets the recipes that version 0.1 did not write, if there is room.
        let is_repeated = diff_ids.iter().all(|diff_id| self.images.has_layer(diff_id));
        for (layer, diff_id) in layers.iter().zip(&diff_ids) {
            let wants_recipe = is_repeated && layer.size < self.images.free_bytes() / ROOM_FACTOR;
            let hold = if wants_recipe { self.images.hold_with_recipe(diff_id) } else { self.images.hold(diff_id) };
            if let Some(hold) = hold {
                stages.set(&layer.digest, LayerStage::Present);
                present.push((diff_id, hold));
            } else {
                expected.push(self.sharing.expect(layer, diff_id, stages));
            }
        }
        let mut blobs = BTreeMap::new();
        for layer in &expected {
            let file = self.layers.get(layer, &mut nodes, repository).await?;
            layer.is_in(&file).map_err(failed)?;
            blobs.insert(path(&layer.blob.digest), file);
        }
        let images = Arc::clone(&self.images);
        let loaded = tokio::task::spawn_blocking(move || images.load_with_blobs(incoming, &blobs, Some(&source))).await;
        match loaded.map_err(|error| failed(io::Error::other(error)))? {
            Ok(_) => {
                stages.end();
                self.layers.forget(repository.registry(), expected.iter().map(|layer| layer.blob));
                Ok(())
            }
            Err(error) => {
                let error = Arc::new(error);
                // The content is at fault, unless a layer that was there has been removed in the meantime.
                let is_whole = present.iter().all(|(diff_id, _)| self.images.has_layer(diff_id));
                if is_whole && matches!(*error, ImageError::Invalid(_)) {
                    self.refusals.remember(&manifest_digest, &error, Instant::now());
                }
                Err(PullError::Store(error))
            }
        }
    }
}

/// An image in a registry, without its layers.
struct Found {
    manifest_digest: String,
    /// The digest that the registry gave for the reference: that of an index, or the same.
    digest: String,
    /// Its name with that digest.
    source: String,
    layers: Vec<Descriptor>,
    diff_ids: Vec<String>,
    layout: Layout,
}

impl Found {
    /// Asks for the manifest and the configuration of the image for this machine.
    async fn at(repository: &mut Repository<'_>, reference: &Reference) -> Result<Self, PullError> {
        let invalid = |reason: String| RegistryError::Invalid { registry: reference.registry().to_owned(), reason };
        let mut layout = Layout::default();
        let (top, mut document, bytes) = repository.manifest(reference.version()).await?;
        layout.add(&top.digest, bytes);
        let mut manifest_digest = top.digest.clone();
        let mut indexes = 0;
        let manifest = loop {
            let index = match document {
                Document::Manifest(manifest) => break manifest,
                Document::Index(_) if indexes == INDEXES_MAX => {
                    return Err(invalid(format!("it has more than {INDEXES_MAX} indexes within each other")).into());
                }
                Document::Index(index) => index,
            };
            indexes += 1;
            let entry = index.for_this_machine().ok_or_else(|| {
                let own = crate::manifest::platform_architecture();
                RegistryError::Missing(format!("no matching manifest for linux/{own} in the manifest list entries"))
            })?;
            let (descriptor, inner, bytes) = repository.manifest(&entry.digest).await?;
            layout.add(&descriptor.digest, bytes);
            (manifest_digest, document) = (descriptor.digest, inner);
        };
        manifest.check().map_err(invalid)?;
        let bytes = manifest.layers.iter().fold(0u64, |sum, layer| sum.saturating_add(layer.size));
        if bytes > ARCHIVE_BYTES_MAX {
            return Err(invalid(format!("the image of {bytes} bytes exceeds {ARCHIVE_BYTES_MAX} bytes")).into());
        }
        let config = repository.document(&manifest.config).await?;
        let parsed: Config = serde_json::from_slice(&config)
            .map_err(|error| invalid(format!("cannot read the configuration of the image: {error}")))?;
        layout.add(&manifest.config.digest, config);
        let diff_ids = parsed.diff_ids().to_vec();
        if diff_ids.len() != manifest.layers.len() {
            let named = diff_ids.len();
            let present = manifest.layers.len();
            return Err(invalid(format!("the image names {named} layers, its manifest {present}")).into());
        }
        layout.name(&top, reference);
        let source = reference.pinned_by(&top.digest);
        let digest = top.digest;
        Ok(Self { manifest_digest, digest, source, layers: manifest.layers, diff_ids, layout })
    }
}

/// Returns a hash by which credentials are told apart without storing them.
fn fingerprint(auth: Option<&RegistryAuth>) -> [u8; 32] {
    let json = auth.and_then(|auth| serde_json::to_vec(auth).ok()).map(zeroize::Zeroizing::new);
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
        self.0.insert(path(digest), bytes);
    }

    /// Adds the index, which has the image under its reference.
    fn name(&mut self, top: &Descriptor, reference: &Reference) {
        let mut entry = json!(top);
        // An image that was requested by digest gets no tag, as with Docker.
        if reference.digest.is_none() {
            entry["annotations"] = json!({"io.containerd.image.name": reference.to_string()});
        }
        let index: Value = json!({"schemaVersion": 2, "manifests": [entry]});
        self.0.insert("index.json".to_owned(), index.to_string().into());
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

/// Returns the place of a blob in an image layout.
fn path(digest: &str) -> String {
    format!("blobs/sha256/{}", digest.trim_start_matches("sha256:"))
}

#[cfg(test)]
mod tests;
