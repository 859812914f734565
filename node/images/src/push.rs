//! Pushes images to registries. A pushed image keeps its identifier. Its layers are compressed again, so their digests
//! in the registry may differ from those that they came with. Source: Docker, "Image Manifest Version 2, Schema 2".

use std::io::{self, BufWriter, Seek, Write};
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use serde_json::json;
use sha2::{Digest, Sha256};
use shoal_fs::TempFile;
use shoal_protocol::image::Reference;
use shoal_protocol::registry_auth::RegistryAuth;
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;

use crate::archive::tar_split::HashingWriter;
use crate::error::ImageError;
use crate::registry::{Descriptor, Registries, RegistryError, Repository};
use crate::store::{ExportedImage, ImageStore};

const MANIFEST_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";
const CONFIG_TYPE: &str = "application/vnd.docker.container.image.v1+json";
const LAYER_TYPE: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";

/// Number of bytes that are read and sent at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Upper bound on the steps of a push that wait for its client.
const STEPS_MAX: usize = 16;

/// A progress event of a push. Layers are named by their diff IDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushStep {
    Preparing(String),
    Sending {
        layer: String,
        bytes: u64,
        total: u64,
    },
    Sent(String),
    /// The registry had the layer before.
    Present(String),
    /// The registry has the image under a tag, with a manifest of this digest and size.
    Tagged {
        tag: String,
        digest: String,
        bytes: usize,
    },
}

/// A failed push. The registry may have some of the blobs and tags.
#[derive(Debug, thiserror::Error)]
pub enum PushError {
    /// The image was named by its ID or digest.
    #[error("an image is pushed by its name and tag: use 'shoal tag' first")]
    Untagged,
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Store(#[from] ImageError),
}

/// Starts to push an image, or all tags of a repository, and returns its progress. Dropping the stream cancels the
/// push.
pub fn push(
    images: Arc<ImageStore>,
    registries: Arc<Registries>,
    image: &str,
    auth: Option<RegistryAuth>,
) -> Result<BoxStream<'static, Result<PushStep, PushError>>, ImageError> {
    let exported = images.export(&[image.to_owned()])?;
    let (steps, mut receiver) = mpsc::channel(STEPS_MAX);
    let push = Push {
        registries,
        images,
        auth,
        steps,
    };
    tokio::spawn(async move {
        let push_all = async {
            for image in &exported {
                if let Err(error) = push.image(image).await {
                    return drop(push.steps.send(Err(error)).await);
                }
            }
        };
        tokio::select! {
            () = push_all => {}
            () = push.steps.closed() => {}
        }
    });
    Ok(stream::poll_fn(move |context| receiver.poll_recv(context)).boxed())
}

/// A push in progress.
struct Push {
    registries: Arc<Registries>,
    images: Arc<ImageStore>,
    auth: Option<RegistryAuth>,
    steps: mpsc::Sender<Result<PushStep, PushError>>,
}

impl Push {
    /// Pushes an image under each of its tags, which are all of one repository.
    async fn image(&self, image: &ExportedImage) -> Result<(), PushError> {
        let references: Vec<Reference> = image
            .tags
            .iter()
            .filter_map(|tag| Reference::parse(tag))
            .collect();
        let first = references.first().ok_or(PushError::Untagged)?;
        let mut repository = self
            .registries
            .repository(first, self.auth.as_ref())
            .for_push();
        // The smallest blob comes first, so that a refusal does not wait for the compression of a layer.
        let content = Bytes::from(image.details.config.clone());
        let config = descriptor(
            CONFIG_TYPE,
            (image.details.info.id.clone(), content.len() as u64),
        );
        if !repository.has_blob(&config.digest).await? {
            repository
                .put_blob(&config, || stream::iter([Ok(content.clone())]).boxed())
                .await?;
        }
        let mut layers = Vec::new();
        for (layer, _) in &image.details.layers {
            layers.push(self.layer(&mut repository, layer).await?);
        }
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": layers});
        let manifest = Bytes::from(manifest.to_string());
        let digest = format!("sha256:{}", hex::encode(Sha256::digest(&manifest)));
        for tag in references.iter().map(Reference::version) {
            repository
                .put_manifest(tag, MANIFEST_TYPE, manifest.clone())
                .await?;
            let images = self.images.clone();
            let guard = self.images.lock_changes().await;
            let id = image.details.info.id.clone();
            let source = first.pinned_by(&digest);
            let record = move || {
                images
                    .record_push(&id, &source, &guard)
                    .map_err(io::Error::other)
            };
            blocking("failed to record the image's digest", record).await?;
            self.report(PushStep::Tagged {
                tag: tag.to_owned(),
                digest: digest.clone(),
                bytes: manifest.len(),
            })
            .await;
        }
        Ok(())
    }

    async fn layer(
        &self,
        repository: &mut Repository<'_>,
        layer: &str,
    ) -> Result<Descriptor, PushError> {
        let images = self.images.clone();
        let name = layer.to_owned();
        let what = "failed to compress a layer";
        self.report(PushStep::Preparing(name.clone())).await;
        let (compressed, blob) = blocking(what, move || compress(&images, &name)).await?;
        if repository.has_blob(&blob.digest).await? {
            self.report(PushStep::Present(layer.to_owned())).await;
            return Ok(blob);
        }
        let content = || {
            let file = compressed
                .file
                .try_clone()
                .and_then(|mut file| file.rewind().map(|()| file));
            let chunks = file.map(|file| {
                ReaderStream::with_capacity(tokio::fs::File::from_std(file), CHUNK_BYTES)
            });
            let steps = self.steps.clone();
            let name = layer.to_owned();
            let total = blob.size;
            let mut bytes = 0;
            let count = move |chunk: &Bytes| {
                bytes += chunk.len() as u64;
                // A slow client only misses a progress update.
                let _ = steps.try_send(Ok(PushStep::Sending {
                    layer: name.clone(),
                    bytes,
                    total,
                }));
            };
            stream::iter([chunks])
                .try_flatten()
                .inspect_ok(count)
                .boxed()
        };
        repository.put_blob(&blob, content).await?;
        self.report(PushStep::Sent(layer.to_owned())).await;
        Ok(blob)
    }

    async fn report(&self, step: PushStep) {
        // The push ends if its client is gone.
        let _ = self.steps.send(Ok(step)).await;
    }
}

/// Compresses a layer into a file: a registry wants its digest and its size first.
fn compress(images: &ImageStore, layer: &str) -> io::Result<(TempFile, Descriptor)> {
    let compressed = images.temp_file().map_err(io::Error::other)?;
    let mut out = GzEncoder::new(
        HashingWriter::new(BufWriter::new(&compressed.file)),
        Compression::default(),
    );
    images.write_layer(layer, &mut out)?;
    let mut out = out.finish()?;
    out.flush()?;
    let blob = descriptor(LAYER_TYPE, out.finish());
    Ok((compressed, blob))
}

fn descriptor(media_type: &str, (digest, size): (String, u64)) -> Descriptor {
    Descriptor {
        media_type: media_type.to_owned(),
        digest,
        size,
        platform: None,
    }
}

/// Runs disk I/O on a blocking thread. `what` begins its error message.
async fn blocking<T: Send + 'static>(
    what: &str,
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ImageError> {
    let result = tokio::task::spawn_blocking(call)
        .await
        .unwrap_or_else(|error| Err(error.into()));
    result.map_err(|error| ImageError::io(what, error))
}
