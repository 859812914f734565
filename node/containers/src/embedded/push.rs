//! Pushes images to registries. A pushed image keeps its identifier. Its layers are compressed again, so their digests
//! in the registry may differ from those that they came with. Source: Docker, "Image Manifest Version 2, Schema 2".

use std::io::{self, BufWriter, Seek, Write};
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::stream::{self, StreamExt, TryStreamExt};
use serde_json::json;
use sha2::{Digest, Sha256};
use shoal_protocol::image::Reference;
use shoal_protocol::registry_auth::RegistryAuth;
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;

use super::images::{Exported, ImageStore, Incoming};
use super::inventory::blocking;
use super::recipe::Hashing;
use super::registry::{Descriptor, Registries, RegistryError, Repository};
use crate::driver::DriverError;
use crate::driver::images::PushStep;

const MANIFEST_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";
const CONFIG_TYPE: &str = "application/vnd.docker.container.image.v1+json";
const LAYER_TYPE: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";

/// Number of bytes that are read and sent at once.
const PIECE_BYTES: usize = 1 << 20;

/// The push of one user.
pub(super) struct Push<'a> {
    pub(super) registries: &'a Registries,
    pub(super) images: Arc<ImageStore>,
    pub(super) auth: Option<RegistryAuth>,
    pub(super) steps: mpsc::Sender<Result<PushStep, DriverError>>,
}

impl Push<'_> {
    /// Pushes an image under each of its tags, which are all of one repository.
    pub(super) async fn image(&self, image: &Exported) -> Result<(), DriverError> {
        let references: Vec<Reference> = image.tags.iter().filter_map(|tag| Reference::parse(tag)).collect();
        let Some(first) = references.first() else {
            return Err(DriverError::Invalid(
                "an image is pushed by its name and tag: use 'shoal tag' first".to_owned(),
            ));
        };
        let mut repository = self.registries.repository(first, self.auth.as_ref()).for_pushing();
        // The smallest blob comes first, so that a refusal does not wait for the compression of a layer.
        let content = Bytes::from(image.details.config.clone());
        let config = descriptor(CONFIG_TYPE, (image.details.info.id.clone(), content.len() as u64));
        if !repository.has_blob(&config.digest).await.map_err(refused)? {
            repository.put_blob(&config, || stream::iter([Ok(content.clone())]).boxed()).await.map_err(refused)?;
        }
        let mut layers = Vec::new();
        for (layer, _) in &image.details.layers {
            layers.push(self.layer(&mut repository, layer).await?);
        }
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": layers});
        let manifest = Bytes::from(manifest.to_string());
        let digest = format!("sha256:{}", hex::encode(Sha256::digest(&manifest)));
        for tag in references.iter().map(Reference::version) {
            repository.put_manifest(tag, MANIFEST_TYPE, manifest.clone()).await.map_err(refused)?;
            let images = self.images.clone();
            let changing = self.images.changing().await;
            let id = image.details.info.id.clone();
            let source = first.pinned_by(&digest);
            let note = move || images.note_pushed(&id, &source, &changing).map_err(io::Error::other);
            blocking("failed to note the image's digest", note).await?;
            self.report(PushStep::Tagged { tag: tag.to_owned(), digest: digest.clone(), bytes: manifest.len() }).await;
        }
        Ok(())
    }

    async fn layer(&self, repository: &mut Repository<'_>, layer: &str) -> Result<Descriptor, DriverError> {
        let images = self.images.clone();
        let name = layer.to_owned();
        let what = "failed to compress a layer";
        self.report(PushStep::Preparing(name.clone())).await;
        let (compressed, blob) = blocking(what, move || compress(&images, &name)).await?;
        if repository.has_blob(&blob.digest).await.map_err(refused)? {
            self.report(PushStep::Present(layer.to_owned())).await;
            return Ok(blob);
        }
        let content = || {
            let file = compressed.file.try_clone().and_then(|mut file| file.rewind().map(|()| file));
            let pieces = file.map(|file| ReaderStream::with_capacity(tokio::fs::File::from_std(file), PIECE_BYTES));
            let steps = self.steps.clone();
            let name = layer.to_owned();
            let total = blob.size;
            let mut bytes = 0;
            let count = move |piece: &Bytes| {
                bytes += piece.len() as u64;
                // A client that is behind misses nothing but a figure.
                let _ = steps.try_send(Ok(PushStep::Sending { layer: name.clone(), bytes, total }));
            };
            stream::iter([pieces]).try_flatten().inspect_ok(count).boxed()
        };
        repository.put_blob(&blob, content).await.map_err(refused)?;
        self.report(PushStep::Sent(layer.to_owned())).await;
        Ok(blob)
    }

    async fn report(&self, step: PushStep) {
        // The push ends if its client is gone.
        let _ = self.steps.send(Ok(step)).await;
    }
}

/// Compresses a layer into a file: a registry wants its digest and its size first.
fn compress(images: &ImageStore, layer: &str) -> io::Result<(Incoming, Descriptor)> {
    let compressed = images.incoming().map_err(io::Error::other)?;
    let mut out = GzEncoder::new(Hashing::new(BufWriter::new(&compressed.file)), Compression::default());
    images.write_layer(layer, &mut out)?;
    let mut out = out.finish()?;
    out.flush()?;
    let blob = descriptor(LAYER_TYPE, out.finish());
    Ok((compressed, blob))
}

fn descriptor(media_type: &str, (digest, size): (String, u64)) -> Descriptor {
    Descriptor { media_type: media_type.to_owned(), digest, size, platform: None }
}

fn refused(error: RegistryError) -> DriverError {
    DriverError::Refused(error.to_string())
}
