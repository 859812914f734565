//! Pushes images to registries. A pushed image keeps its identifier. Its layers are recompressed, so their digests in
//! the registry may differ from those that they were pulled with. Source: Docker, "Image Manifest Version 2, Schema 2".

use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use serde_json::json;
use sha2::{Digest, Sha256};
use shoal_fs::TempFile;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::Reference;
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;

use crate::archive::stream::TarStream;
use crate::archive::tar_split::HashingWriter;
use crate::error::ImageError;
use crate::registry::{Descriptor, Registries, RegistryError, Repository};
use crate::store::{ExportedImage, ImageStore};

const MANIFEST_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";
const CONFIG_TYPE: &str = "application/vnd.docker.container.image.v1+json";
const LAYER_TYPE: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";

/// Number of bytes that are read and sent at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Upper bound on the progress events that are buffered for the client.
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
    /// The registry already had the layer.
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
    #[error("an image can only be pushed by its name and tag; run 'shoal tag' to give it one")]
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
        tokio::select! {
            () = push.run(&exported) => {}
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
    /// Pushes images in order, and stops after reporting the first error.
    async fn run(&self, images: &[ExportedImage]) {
        for image in images {
            if let Err(error) = self.image(image).await {
                let _ = self.steps.send(Err(error)).await;
                return;
            }
        }
    }

    /// Pushes an image under each of its tags, which all belong to one repository.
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
            self.record(&image.details.info.id, first.pinned_by(&digest))
                .await?;
            self.report(PushStep::Tagged {
                tag: tag.to_owned(),
                digest: digest.clone(),
                bytes: manifest.len(),
            })
            .await;
        }
        Ok(())
    }

    /// Records in the store that a registry has the image `id` as `source`.
    async fn record(&self, id: &str, source: String) -> Result<(), ImageError> {
        let images = self.images.clone();
        let id = id.to_owned();
        let guard = self.images.lock_changes().await;

        blocking("failed to record the image's digest", move || {
            images
                .record_push(&id, &source, &guard)
                .map_err(io::Error::other)
        })
        .await
    }

    async fn layer(
        &self,
        repository: &mut Repository<'_>,
        layer: &str,
    ) -> Result<Descriptor, PushError> {
        let images = self.images.clone();
        let name = layer.to_owned();
        self.report(PushStep::Preparing(name.clone())).await;
        let (compressed, blob) = blocking("failed to compress a layer", move || {
            compress(&images, &name)
        })
        .await?;

        if repository.has_blob(&blob.digest).await? {
            self.report(PushStep::Present(layer.to_owned())).await;
            return Ok(blob);
        }

        repository
            .put_blob(&blob, || {
                self.upload_body(&compressed.file, layer, blob.size)
            })
            .await?;
        self.report(PushStep::Sent(layer.to_owned())).await;
        Ok(blob)
    }

    /// Streams a compressed layer from its start, and reports the progress.
    fn upload_body(&self, file: &File, layer: &str, total: u64) -> TarStream {
        let chunks = match rewound_clone(file) {
            Ok(file) => ReaderStream::with_capacity(tokio::fs::File::from_std(file), CHUNK_BYTES),
            Err(error) => return stream::iter([Err(error)]).boxed(),
        };

        let steps = self.steps.clone();
        let layer = layer.to_owned();
        let mut bytes = 0;
        chunks
            .inspect_ok(move |chunk| {
                bytes += chunk.len() as u64;
                // A slow client only misses a progress update.
                let _ = steps.try_send(Ok(PushStep::Sending {
                    layer: layer.clone(),
                    bytes,
                    total,
                }));
            })
            .boxed()
    }

    async fn report(&self, step: PushStep) {
        // If the client is gone, the push is cancelled anyway.
        let _ = self.steps.send(Ok(step)).await;
    }
}

fn rewound_clone(file: &File) -> io::Result<File> {
    let mut file = file.try_clone()?;
    file.rewind()?;
    Ok(file)
}

/// Compresses a layer into a file, because a registry needs its digest and size before its content.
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
